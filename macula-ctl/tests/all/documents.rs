//! JSON and NDJSON output of every command.

use std::collections::BTreeSet;

use crate::support::User;
use serde_json::Value;

/// Commands that do not print a single document, with the reason.
const OTHERS: [(&str, &str); 24] = [
    ("fleet-init", "deploys a policy, and is tested with sites"),
    ("fleet-join", "needs a server's site.toml, and is tested with sites"),
    ("import-mosquitto", "needs a broker's files, and is tested with them"),
    ("start", "one line when ready, which every test reads"),
    ("dev", "one row per node"),
    ("subscribe", "a line for each message"),
    ("serve", "a line once it is registered"),
    ("election-observe", "a line for each change"),
    ("election-campaign", "a line for each change"),
    ("log-consume", "a line for each entry"),
    ("log-tail", "a line for each entry"),
    ("state-watch", "a line for each change"),
    ("lock-run", "stdout belongs to the program"),
    ("ssh", "stdout belongs to OpenSSH"),
    ("forward", "a line once it listens"),
    ("sites-run", "needs sites, and is tested with them"),
    ("sites-export", "the formats of other programs"),
    ("completions", "a script"),
    ("metrics", "text formats only"),
    ("bench-pubsub", "slow; covered by the `bench` tests"),
    ("bench-rpc", "slow; covered by the `bench` tests"),
    ("bench-lookup", "slow; covered by the `bench` tests"),
    ("bench-log", "slow; covered by the `bench` tests"),
    ("bench-lock", "slow; covered by the `bench` tests"),
];

/// Arguments for all other commands, in a working order. `SILENT` stands for an address that never responds.
const COMMANDS: &[&str] = &[
    "status",
    "health",
    "check",
    "top",
    "events",
    "logs",
    "debug bundle",
    "members",
    "peers",
    "routing-table",
    "subscriptions",
    "trees",
    "registrations",
    "survey",
    "nodes",
    "lookup --topic a.b",
    "providers x.none",
    "publish a.b 1",
    "retained a.b",
    "durable list",
    "durable delete none",
    "durable move none --from node",
    "durable losses",
    "outbox",
    "outbox discard node none",
    "call x.none",
    "config list",
    "config get rpc.default_timeout",
    "config set rpc.default_timeout 5s",
    "config unset rpc.default_timeout",
    "restart",
    "resume",
    "config check none.toml",
    "authz check none.toml",
    "authz explain node publish a.b",
    "authz show",
    "authz deploy none.toml",
    "authz withdraw",
    "sites",
    "sites list",
    "sites retire none",
    "sites rename none other",
    "backup node.tar --force",
    "restore --check node.tar",
    "seeds add SILENT",
    "seeds list",
    "seeds remove SILENT",
    "tags set zone=x",
    "tags list",
    "tags remove zone",
    "log info",
    "log append notes one two",
    "log list",
    "log read notes",
    "log retain notes --entries 10",
    "log capture notes a.b",
    "log history notes",
    "history",
    "log share notes --yes",
    "log sites notes",
    "log delete-site notes none --yes",
    "log captures",
    "log stop-capture notes",
    "log consumers",
    "log delete-consumer notes none",
    "log delete notes --yes",
    "log read notes",
    "raft status",
    "raft members",
    "raft add node",
    "raft transfer",
    "raft remove none",
    "raft recover --yes --force",
    "raft abandon --yes --force",
    "election list",
    "election resign none",
    "lock list",
    "state set greeting hello",
    "state get greeting",
    "state add present ada",
    "state remove present ada",
    "state incr visits",
    "state list",
    "state delete greeting",
    "plugin new celsius",
    "plugin test none.wasm --tick",
    "plugin add none none.wasm --on a.b",
    "plugin list",
    "plugin logs none",
    "plugin rollback none",
    "plugin remove none",
    "context show",
    "context set node",
    "context clear",
    "man pages",
    "mesh show",
    "mesh create home",
    "mesh join none",
    "mesh close",
    "mesh open",
    "mesh rekey",
    "mesh import none.pem",
    "invite",
    "invite list",
    "invite withdraw none",
    "fleet image",
    "fleet diff",
    "fleet apply",
    "fleet show",
    "fleet waiting",
    "fleet approve none",
    "fleet replace none",
    "fleet adopt none",
    "fleet reset",
    "cert show",
    "cert renew",
    "cert rotate",
    "cert revoke none",
    "cert export",
    "cert passphrase --passphrase-file none",
    "cert unlock --passphrase-file none",
    "user add anna",
    "user list",
    "user remove anna",
    "clients",
    "clients disconnect anna",
    "links",
    "join SILENT",
    "leave",
    "stop",
];

/// Arguments for the access and trace commands, which run first.
const ACCESS: [&str; 7] = [
    "console --print",
    "console --close",
    "token create ada",
    "token list",
    "token revoke ada",
    "trace publish a.b 1",
    "trace call x.none",
];

/// Lists all leaf commands, using the names of their man pages.
fn commands(user: &User) -> BTreeSet<String> {
    let pages = user.home().join("man");
    assert_eq!(user.ctl(&["man", pages.to_str().unwrap()]).code(), 0);
    let names = std::fs::read_dir(pages).unwrap().map(|page| {
        let page = page.unwrap().file_name().into_string().unwrap();
        page.trim_end_matches(".1").trim_start_matches("macula_ctl").trim_start_matches('-').to_owned()
    });
    let names: BTreeSet<_> = names.filter(|name| !name.is_empty()).collect();
    let is_group = |name: &String| names.iter().any(|other| other.starts_with(&format!("{name}-")));
    names.iter().filter(|name| !is_group(name)).cloned().collect()
}

#[test]
fn every_command_prints_json() {
    let user = User::new();
    let known = |name: &String| {
        let mut lines = ACCESS.iter().chain(COMMANDS);
        let is_run = lines.any(|line| format!("{} ", line.replace(' ', "-")).starts_with(name.as_str()));
        is_run || OTHERS.iter().any(|(other, _)| other == name)
    };
    let unknown: Vec<_> = commands(&user).into_iter().filter(|name| !known(name)).collect();
    assert!(unknown.is_empty(), "commands without a JSON output test: {unknown:?}");
    let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let silent = silent.local_addr().unwrap().to_string();
    let mut node = None;
    for format in ["json", "ndjson"] {
        // The previous command stopped the node.
        drop(node.replace(user.start("node", &[])));
        for line in ACCESS.iter().chain(COMMANDS) {
            let line = line.replace("SILENT", &silent);
            let args: Vec<_> = line.split(' ').chain(["-o", format]).collect();
            let outcome = user.command(&args).current_dir(user.home()).output().unwrap();
            let printed = String::from_utf8(outcome.stdout).unwrap();
            let is_read = match format {
                "json" => serde_json::from_str::<Value>(&printed).is_ok(),
                _ => printed.lines().all(|line| serde_json::from_str::<Value>(line).is_ok()),
            };
            assert!(is_read, "{line}: {printed}{}", String::from_utf8_lossy(&outcome.stderr));
        }
    }
}

#[test]
fn failures_are_printed_as_json() {
    let user = User::new();
    for (args, code, exit) in [
        (&["status"][..], "no_node", 3),
        (&["status", "--nonsense"], "invalid", 2),
        (&["nonsense"], "invalid", 2),
        (&["start", "--name", "a b"], "invalid", 2),
        (&["--node", "a", "nodes"], "invalid", 2),
    ] {
        let outcome = user.ctl(&[args, &["-o", "json"]].concat());
        let error = serde_json::from_str::<Value>(&outcome.stdout()).unwrap()["error"].clone();
        assert_eq!((&error["code"], &error["exit_code"]), (&code.into(), &exit.into()), "{args:?}: {error}");
        assert_eq!(outcome.code(), exit, "{args:?}");
        assert!(!error["message"].as_str().unwrap().is_empty() && !outcome.stderr().is_empty(), "{args:?}");
        assert_eq!(user.ctl(args).stdout(), "", "{args:?}: table output reports errors on stderr");
    }
}
