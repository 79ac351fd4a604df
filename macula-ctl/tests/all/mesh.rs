//! Creating and operating a closed mesh.

use std::fs;
use std::time::{Duration, Instant};

use macula_testkit::blocking::wait_until;

use crate::support::{NodeProcess, User, alive};

/// Starts the first node of a closed mesh, on a reserved port.
fn first(user: &User) -> NodeProcess {
    let made = user.ctl(&["mesh", "create", "home"]);
    assert_eq!(made.code(), 0, "{}", made.stderr());
    user.start_reserved("node", &[])
}

fn ticket(user: &User, args: &[&str]) -> String {
    let made = user.ctl(&[&["invite"], args].concat());
    assert_eq!(made.code(), 0, "{}", made.stderr());
    made.stdout().trim().to_owned()
}

/// Starts a node that must fail, and returns its exit code and error output.
fn refusal(user: &User, name: &str, join: &str) -> (i32, String) {
    let started = user.ctl(&["start", "--name", name, "--listen", "127.0.0.1:0", "--join", join]);
    (started.code(), started.stderr())
}

#[test]
fn closed_mesh_admits_valid_tickets_and_explains_bad_ones() {
    let user = User::new();
    let issuer = first(&user);
    let good = ticket(&user, &["--role", "sensor"]);
    let b = user.start("b", &["--join", &good]);
    user.wait_for_members("node", 2);
    let certificate = user.json(&["--node", "b", "cert", "show"]);
    assert_eq!(certificate["roles"][0], "sensor");

    // Restart with the same arguments, like a service manager. The ticket is spent, but the node has a
    // certificate.
    b.kill();
    let b = user.start("b", &["--join", &good]);
    user.wait_for(&["--node", "b", "members"], "both", |members| alive(members).len() == 2);
    drop(b);

    let late = ticket(&user, &["--expires", "1ms"]);
    let withdrawn = ticket(&user, &[]);
    assert_eq!(user.ctl(&["invite", "withdraw", &withdrawn]).code(), 0);
    let mistyped = format!("{}a", &good[..good.len() - 1]);
    let mistyped = if mistyped == good { format!("{}b", &good[..good.len() - 1]) } else { mistyped };
    for (ticket, code, expected) in [
        (&good, 6, "used up"),
        (&late, 6, "has expired"),
        (&withdrawn, 6, "was withdrawn"),
        (&mistyped, 2, "mistyped or cut short"),
    ] {
        let (found, printed) = refusal(&user, "c", ticket);
        assert!(printed.contains(expected) && found == code, "{expected}: {found}: {printed}");
        assert!(!printed.contains(&ticket[10..30]), "the error reveals the ticket: {printed}");
    }
    // A ticket stays valid after being presented to the wrong mesh.
    let other = User::new();
    let _other = other.start("node", &[]);
    assert_eq!(other.ctl(&["mesh", "create", "elsewhere"]).code(), 0);
    let kept = ticket(&user, &[]);
    assert_eq!(other.ctl(&["mesh", "join", &kept]).code(), 9);
    drop(user.start("c", &["--join", &kept]));
    let stranger = user.start("stranger", &["--join", &issuer.addr()]);
    user.wait_for(&["--node", "stranger", "status"], "refused", |status| {
        status["join_failure"]
            .as_str()
            .is_some_and(|why| why.contains("does not lead to a configured authority"))
    });
    drop(stranger);
    assert_eq!(user.json(&["mesh", "show"])["closed"], true);
}

#[test]
fn reformatted_ticket_is_accepted_and_never_printed() {
    let user = User::new();
    let _first = first(&user);
    let ticket = ticket(&user, &[]);
    let _b = user.start("b", &["--join", &format!("> “{}\n> {}”.", &ticket[..60], &ticket[60..])]);
    user.wait_for_members("b", 2);
    for args in [
        &["config", "list"][..],
        &["config", "get", "bootstrap.ticket"],
        &["config", "set", "bootstrap.seeds", &ticket],
        &["seeds", "add", &ticket],
        &["cert", "revoke", &ticket],
        &["status", &ticket],
        &["check", &ticket],
        &["-o", "json", &ticket],
    ] {
        let outcome = user.ctl(&[&["--node", "b"], args].concat());
        let printed = outcome.stdout() + &outcome.stderr();
        assert!(printed.contains("ticket") && !printed.contains(&ticket[10..30]), "{args:?}: {printed}");
    }
}

#[test]
fn running_mesh_is_closed_without_a_restart() {
    let user = User::new();
    let first = user.start("node", &[]);
    let seed = first.addr();
    let _b = user.start("b", &["--join", &seed]);
    let _c = user.start("c", &["--join", &seed]);
    user.wait_for_members("node", 3);
    let made = user.ctl(&["mesh", "create", "home"]);
    assert!(made.code() == 0 && made.stderr().contains("2 members have no certificate yet"), "{made:?}");
    assert_eq!(user.json(&["mesh", "show"])["closed"], false);
    let ticket = ticket(&user, &["--count", "2"]);
    assert_eq!(user.ctl(&["--node", "b", "mesh", "join", &ticket]).code(), 0);
    let refused = user.ctl(&["mesh", "close"]);
    assert!(refused.code() == 9 && refused.stderr().contains("1 node is"), "{refused:?}");
    assert_eq!(user.ctl(&["--node", "c", "mesh", "join", &ticket]).code(), 0);
    wait_until("all have certificates", || user.ctl(&["mesh", "close"]).code() == 0);
    user.wait_for(&["--node", "c", "mesh", "show"], "closed", |mesh| mesh["closed"] == true);
    user.wait_for_members("c", 3);
    let (code, printed) = refusal(&user, "d", "macula1tooshort");
    assert!(code == 2 && printed.contains("macula1tooshort"), "{printed}");
}

#[test]
fn node_has_one_kind_of_certificate() {
    let user = User::new();
    drop(first(&user));
    let file = user.home().join("node.toml");
    fs::write(&file, "[quic]\ncert_file = \"a.pem\"\nkey_file = \"a.key\"\n").unwrap();
    let started = user.ctl(&["start", "--listen", "127.0.0.1:0", "--config", file.to_str().unwrap()]);
    let printed = started.stderr();
    let directory = format!("node{}mesh", std::path::MAIN_SEPARATOR);
    assert!(printed.contains("quic.cert_file") && printed.contains(&directory), "{printed}");
}

#[test]
fn revoked_node_is_excluded_until_readmitted() {
    let user = User::new();
    let issuer = first(&user);
    let pass = ticket(&user, &["--count", "2"]);
    let _b = user.start("b", &["--join", &pass]);
    let c = user.start("c", &["--join", &pass]);
    ["node", "b", "c"].iter().for_each(|node| user.wait_for_members(node, 3));
    let begun = Instant::now();
    let revoked = user.ctl(&["cert", "revoke", "c"]);
    assert_eq!(revoked.code(), 0, "{}", revoked.stderr());
    ["node", "b"].iter().for_each(|node| user.wait_for_members(node, 2));
    assert!(begun.elapsed() < Duration::from_secs(5), "{:?}", begun.elapsed());

    wait_until("a call names the revocation", || {
        user.ctl(&["--node", "c", "call", "echo", "x"]).stderr().contains("this node is revoked")
    });

    let id = c.id();
    c.kill();
    let _c = user.start("c", &["--join", &issuer.addr()]);
    user.wait_for(&["--node", "c", "status"], "refused", |status| {
        status["join_failure"].as_str().is_some_and(|why| why.contains("revoked"))
    });
    wait_until("the refusal is logged", || {
        let log = fs::read_to_string(user.log("node")).unwrap();
        log.lines().any(|line| line.contains("revoked") && line.contains(&id[..10]))
    });
    assert_eq!(alive(&user.json(&["--node", "b", "members"])).len(), 2);
    for args in [&["mesh", "join", &pass][..], &["join", &issuer.addr()], &["cert", "renew"]] {
        let refused = user.ctl(&[&["--node", "c"], args].concat());
        assert!(refused.code() == 6 && refused.stderr().contains("revoked"), "{refused:?}");
    }

    assert_eq!(user.ctl(&["cert", "revoke", "--undo", &id[..10]]).code(), 0);
    wait_until("the node can rejoin", || user.ctl(&["--node", "c", "join", &issuer.addr()]).code() == 0);
    user.wait_for_members("b", 3);
}

/// In Kubernetes, all pods share one ticket and get a new address on each restart.
#[test]
fn ticket_works_at_a_seed_after_its_issuer_moved() {
    let user = User::new();
    let issuer = first(&user);
    let ticket = ticket(&user, &[]);
    let before = issuer.addr();
    issuer.kill();
    let successor = ["start", "--name", "successor", "--listen", &before, "-o", "ndjson"];
    let _successor = user.launch("successor", &successor, &[]);
    let issuer = user.start("node", &["--join", &ticket]);
    let log = user.wait_for_log("node", "node is up");
    assert!(!log.contains("could not use the ticket"), "the issuer tried to redeem its own ticket: {log}");

    let _b = user.start("b", &["--join", &ticket, "--join", &issuer.addr()]);
    user.wait_for_members("node", 2);
}

#[test]
fn nodes_joining_by_ticket_found_no_second_group() {
    let user = User::new();
    let _issuer = first(&user);
    let ticket = ticket(&user, &["--count", "2"]);
    // This setting makes a node look for its group at startup.
    let start = |name| {
        let args = ["start", "--name", name, "--listen", "127.0.0.1:0", "--join", &ticket, "-o", "ndjson"];
        user.launch(name, &args, &[("MACULA_PLATFORM_FOUNDERS_EXPECTED", "3")])
    };
    let _others = [start("b"), start("c")];
    for (number, name) in (0..).zip(["node", "b", "c"]) {
        assert_eq!(user.json(&["--node", name, "log", "append", "orders", name])["first"], number);
    }
}

#[test]
fn invite_shows_the_advertised_addresses() {
    let user = User::new();
    let _node = user.start("node", &["--advertise", "192.168.7.7:4100"]);
    assert_eq!(user.ctl(&["mesh", "create", "home"]).code(), 0);
    let made = user.ctl(&["invite"]);
    assert_eq!(made.stdout().split_whitespace().count(), 1);
    let said = made.stderr();
    assert!(said.contains("192.168.7.7:4100") && said.contains("`node.advertise`"), "{said}");

    assert_eq!(user.ctl(&["config", "set", "node.advertise", "192.0.2.7:4100"]).code(), 0);
    let made = user.json(&["invite"]);
    assert_eq!(made["addrs"], serde_json::json!(["192.0.2.7:4100"]));
    assert_eq!(made["relay_addrs"], serde_json::json!([]));
    assert_eq!(made["private"], false);
}
