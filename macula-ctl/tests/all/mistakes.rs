//! Invalid arguments and setups are rejected with a suggested fix.

#![cfg(target_os = "linux")]

use std::fs;
use std::io::{self, Read as _, Write as _};
use std::net::TcpListener;
use std::os::unix::net::UnixListener;
use std::thread;

use crate::support::User;
use crate::typed::{ctl_prints, prints};

#[test]
fn invalid_node_selection_is_rejected() {
    let user = User::new();
    let long = "x".repeat(120);
    prints(&user, &format!("touch plain {long}"), 0, &[]);
    ctl_prints(&user, "--node ./gone.sock status", 3, &["no node is running behind ./gone.sock"]);
    ctl_prints(&user, "--node ./plain/node.sock status", 3, &["Not a directory"]);
    ctl_prints(&user, &format!("--node ./{long} status"), 3, &["is longer than 107 bytes"]);
    ctl_prints(&user, "context set ./plain", 2, &["./plain: not a socket"]);

    let node = user.start("edge", &[]);
    ctl_prints(&user, &format!("context set {}", node.addr()), 0, &[]);
    ctl_prints(&user, "status", 0, &[&node.id()]);
    ctl_prints(&user, "stop --all -o ndjson", 0, &[r#"{"node":"edge","stopped":true}"#]);
    ctl_prints(&user, "status", 3, &["no node of this machine and user listens on", "context clear"]);
    fs::write(user.home().join(".config/macula/context"), b"\xff\xfe\xfd").unwrap();
    ctl_prints(&user, "status", 2, &["save it as UTF-8", "`macula_ctl context clear` removes"]);
    ctl_prints(&user, "context clear", 0, &[]);
    ctl_prints(&user, "status", 3, &["no node `node` is running"]);
}

#[test]
fn port_or_socket_in_use_is_reported() {
    let user = User::new();
    let node = user.start("node", &[]);
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap();
    let start = |variable: &str| format!("{variable} macula_ctl start --name b");
    prints(&user, &start(&format!("MACULA_ADMIN_HTTP={port}")), 9, &["`admin.http`", "choose another port"]);
    ctl_prints(&user, &format!("config set admin.http {port}"), 9, &["`admin.http`", "choose another port"]);
    let socket = format!("MACULA_ADMIN_SOCKET={}", node.socket().display());
    prints(&user, &start(&socket), 9, &["another node is listening on this socket"]);
    prints(&user, "touch plain", 0, &[]);
    let below_a_file = "MACULA_ADMIN_SOCKET=$HOME/plain/b.sock";
    prints(&user, &start(below_a_file), 1, &["a file is where the directory should be"]);
    assert_eq!(user.json(&["status"])["id"], node.id(), "the running node keeps its socket");
}

#[test]
fn invalid_setting_is_reported_with_its_source() {
    let user = User::new();
    prints(&user, "echo junk > junk.pem && touch plain", 0, &[]);
    for (args, code) in [("start", 2), ("check 'no address'", 1)] {
        let line = format!("MACULA_NODE_REALMS='A B' macula_ctl {args}");
        prints(
            &user,
            &line,
            code,
            &["environment variable MACULA_NODE_REALMS", "docs/reference/configuration.md"],
        );
    }
    ctl_prints(&user, "check 'no address'", 1, &["dns failure", "give an address as host:port"]);
    ctl_prints(&user, "start --advertise 127.0.0.1:0", 2, &["--advertise \"127.0.0.1:0\"", "invalid port"]);
    let file = "[quic]\nca_file = \"junk.pem\"\ncert_file = \"junk.pem\"\nkey_file = \"junk.pem\"\n";
    fs::write(user.home().join("node.toml"), file).unwrap();
    let errors = ["node.toml:2: `quic.ca_file`", "neither PEM nor DER", "node.toml:4: `quic.key_file`"];
    ctl_prints(&user, "config check node.toml", 2, &errors);
    prints(&user, "MACULA_NODE_DATA_DIR=plain macula_ctl config check", 2, &["plain is not a directory"]);
}

#[test]
fn unusable_arguments_and_input_are_rejected() {
    let user = User::new();
    let _node = user.start("node", &[]);
    prints(&user, "touch plain", 0, &[]);
    ctl_prints(&user, "state add guests ann", 0, &[]);
    for (args, words) in [
        ("call text.same - --parts", "stdin cannot be both the arguments and the parts"),
        ("lock run stock -- ./none", "pass an executable program"),
        ("serve text.same --exec plain", "`--exec ./plain` for the file in this directory"),
        ("serve text.same --exec no-such-program", "pass the path of an executable file"),
        ("state get guests --raw", "--raw only works for a single value"),
        ("bench pubsub --publishers 0 --subscribers 0", "neither publishers nor subscribers"),
        ("bench pubsub --realm 'A B'", "lists the realms of a node"),
        (&format!("config get {}", "x".repeat(70_000)), "an argument is too long"),
    ] {
        ctl_prints(&user, args, 2, &[words]);
    }
    let given = |input: &[u8], args: &str, code, words: &[&str]| {
        fs::write(user.home().join("input"), input).unwrap();
        ctl_prints(&user, &format!("{args} < input"), code, words);
    };
    given(&vec![b'x'; 2 << 20], "publish home.photo -", 2, &["split larger data into parts"]);
    given(b"\xff\xfe\xfd", "config check -", 2, &["stdin is not text"]);
    given(
        &vec![b'x'; macula::coordination::APPEND_BYTES_MAX + 1],
        "log append notes",
        2,
        &["store large content elsewhere"],
    );
    given(b"caf\xe9\n", "log append notes", 0, &["another encoding than UTF-8", "appended at offset 0"]);
}

/// Serves a fixed response on the socket `name`, imitating an unrelated program.
fn other_program(user: &User, name: &str, status: &str, body: &str) {
    let listener = UnixListener::bind(user.home().join(name)).unwrap();
    let answer = format!("HTTP/1.1 {status}\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    thread::spawn(move || {
        for mut client in listener.incoming().flatten() {
            // Wait for a request, since some clients only probe the socket.
            if client.read(&mut [0]).is_ok_and(|read| read == 1) {
                let _ = client.write_all(answer.as_bytes());
                let _ = io::copy(&mut client, &mut io::sink());
            }
        }
    });
}

#[test]
fn foreign_socket_is_reported() {
    let user = User::new();
    other_program(&user, "pages.sock", "200 OK", "<html>");
    other_program(&user, "proxy.sock", "502 Bad Gateway", "no upstream");
    ctl_prints(&user, "--node ./pages.sock status", 1, &["cannot parse the response", "macula_ctl nodes"]);
    ctl_prints(&user, "--node ./proxy.sock status", 1, &["502 Bad Gateway: no upstream"]);
    ctl_prints(&user, "stop ./proxy.sock", 1, &["`./proxy.sock` may not have stopped"]);
}

#[test]
fn misspelled_rules_and_filters_are_reported_before_and_after_the_start() {
    let user = User::new();
    let write = |name: &str, text: &str| fs::write(user.home().join(name), text).unwrap();
    let policy =
        |deny: &str| format!("[everybody]\nsubscribe = ['#']\ndeny_publish = ['{deny}']\npublish = ['#']\n");
    let broker = macula_testkit::reserve_addr();
    write("policy.toml", &policy("home/*/camera"));
    write(
        "links.toml",
        &format!("[bridge.cloud]\nurl = 'mqtt://{broker}'\ntopics = [{{ filter = 'sensors.*' }}]\n"),
    );
    write("macula.toml", "[security]\npolicy_file = 'policy.toml'\n[gateway]\nlinks_file = 'links.toml'\n");
    let rule = "write `home/+/camera`";
    let filter = "write `sensors/+`";
    ctl_prints(&user, "authz check policy.toml", 0, &["policy.toml:3", rule]);
    ctl_prints(&user, "config check macula.toml", 0, &[rule, filter]);

    let _node = user.start("node", &["--config", user.home().join("macula.toml").to_str().unwrap()]);
    user.wait_for_log("node", rule);
    user.wait_for_log("node", filter);
    assert!(user.ctl(&["check"]).stdout().contains("home/+/camera"));
    assert!(user.ctl(&["health", "-o", "json"]).stdout().contains(filter));
    write("policy.toml", &policy("home/%u/camera"));
    user.wait_for_log("node", "write `home/{user}/camera`");
}

#[test]
fn config_check_reads_the_users_file_and_the_links_file() {
    let user = User::new();
    let write = |name: &str, text: &str| fs::write(user.home().join(name), text).unwrap();
    let check = |code, words: &[&str]| ctl_prints(&user, "config check macula.toml", code, words);
    write("macula.toml", "[gateway]\nusers_file = 'users'\nlinks_file = 'links.toml'\nmqt = 1883\n");
    check(2, &["`gateway.users_file`", "links.toml cannot be read", "`gateway.mqt`", "has 3 errors"]);

    write("macula.toml", "[gateway]\nusers_file = 'users'\nlinks_file = 'links.toml'\n");
    write("users", "# comment\nanna\n");
    write(
        "links.toml",
        "[garden]\nurl = 'http://garden'\nuser = 'house'\npassword_file = 'garden.password'\n",
    );
    check(2, &["users:2: missing `:`", "garden.password cannot be read", "has 1 error"]);
    write("garden.password", "secret\n");
    check(0, &["users:2: missing `:`", "macula.toml is valid"]);

    // A node also loads the links file in its data directory.
    write("macula.toml", "[node]\ndata_dir = '~'\n");
    write("links.toml", "[garden]\nsent = 1\n");
    check(2, &["links.toml:2: unknown key `sent`"]);
}
