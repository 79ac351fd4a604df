//! `backup` and `restore` with real processes.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::thread;

use macula_testkit::blocking::wait_until;
use serde_json::Value;

use crate::support::User;

#[track_caller]
fn run(user: &User, args: &[&str]) -> String {
    let outcome = user.ctl(args);
    assert_eq!(outcome.code(), 0, "{args:?}: {}", outcome.stderr());
    outcome.stdout().trim().to_owned()
}

#[track_caller]
fn assert_fails(user: &User, args: &[&str], code: i32, cause: &str) {
    let outcome = user.ctl(args);
    assert!(
        outcome.code() == code && outcome.stderr().contains(cause),
        "{}: {}",
        outcome.code(),
        outcome.stderr()
    );
}

fn path(user: &User, name: &str) -> String {
    user.home().join(name).display().to_string()
}

fn needs_backup(user: &User, node: &str) -> bool {
    let checks = user.ctl(&["--node", node, "check", "--production", "-o", "json"]).stdout();
    serde_json::from_str::<Vec<Value>>(&checks).unwrap().iter().any(|check| check["check"] == "backup")
}

#[test]
fn a_backup_under_load_has_everything_that_was_acknowledged() {
    let old = User::with_relaxed_timing();
    let node = old.start("node", &[]);
    run(&old, &["subscribe", "--durable", "archive", "meter.#", "--count", "0"]);
    let file = path(&old, "node.tar.gz");
    let acknowledged = AtomicU64::new(0);
    let is_done = AtomicBool::new(false);
    let before = thread::scope(|scope| {
        scope.spawn(|| {
            for number in (1..1_000).take_while(|_| !is_done.load(SeqCst)) {
                run(&old, &["publish", "meter.hall", &number.to_string(), "--ack", "--retain"]);
                run(&old, &["log", "append", "orders", &number.to_string()]);
                acknowledged.store(number, SeqCst);
            }
        });
        wait_until("some writes are acknowledged", || acknowledged.load(SeqCst) >= 5);
        let before = acknowledged.load(SeqCst);
        assert_eq!(old.ctl_with(&["user", "add", "dismissed"], b"a long secret\n").code(), 0);
        run(&old, &["token", "create", "leaked"]);
        run(&old, &["backup", &file]);
        is_done.store(true, SeqCst);
        before
    });
    #[cfg(unix)]
    assert_eq!(crate::support::mode(file.as_ref()), 0o600);
    let id = node.id();
    node.kill();

    let new = User::with_relaxed_timing();
    run(&new, &["restore", &file]);
    let node = new.start("node", &[]);
    assert_eq!(node.id(), id);
    let payloads = |args: &[&str]| -> Vec<u64> {
        let payload = |line: &str| line.split_whitespace().last()?.parse().ok();
        run(&new, args).lines().filter_map(payload).collect()
    };
    let expected: Vec<u64> = (1..=before).collect();
    assert_eq!(
        payloads(&["subscribe", "--durable", "archive", "meter.#", "--count", &before.to_string()]),
        expected
    );
    assert!(payloads(&["retained", "meter.hall"])[0] >= before);
    assert!(std::fs::read(&file).unwrap().starts_with(b"\x1f\x8b"));
    let health = new.ctl(&["health"]).stdout();
    assert!(["macula_ctl resume", "dismissed", "leaked"].iter().all(|it| health.contains(it)), "{health}");
    assert_eq!([(); 2].map(|()| new.json(&["resume"])["resumed"] == true), [true, false]);
    assert!(
        run(&new, &["log", "read", "orders"]).lines().count() as u64 > before,
        "a heading and the entries"
    );
    run(&new, &["log", "append", "orders", "later"]);
}

#[test]
fn a_restored_server_revives_neither_tickets_nor_revoked_nodes() {
    let user = User::new();
    let server = user.start_reserved("cloud", &[]);
    run(&user, &["--node", "cloud", "mesh", "create", "field"]);
    let ticket = run(&user, &["--node", "cloud", "invite", "--count", "2"]);
    let _home = user.start("home", &["--join", &ticket]);
    assert!(needs_backup(&user, "cloud"));
    let file = path(&user, "cloud.tar");
    run(&user, &["--node", "cloud", "backup", &file]);
    assert!(!needs_backup(&user, "cloud"));

    let stolen = user.start("stolen", &["--join", &ticket]);
    let stolen_id = stolen.id();
    stolen.kill();
    run(&user, &["--node", "cloud", "cert", "revoke", &stolen_id]);
    let is_revoked = |mesh: &Value| mesh["revoked"][0] == stolen_id.as_str();
    user.wait_for(&["--node", "home", "mesh", "show"], "the home knows the revocation", is_revoked);
    let addr = server.addr();
    server.kill();
    run(&user, &["--node", "cloud", "backup", &path(&user, "crashed.tar")]);

    assert_fails(&user, &["restore", &file], 9, "already holds a node");
    let directory = path(&user, "rebuilt");
    assert_eq!(user.json(&["restore", &file, "--data-dir", &directory])["withdrawn_tickets"], 1);
    let _server = user.launch(
        "cloud",
        &["start", "--name", "cloud", "--listen", &addr, "--data-dir", &directory, "-o", "ndjson"],
        &[],
    );
    user.wait_for(&["--node", "cloud", "mesh", "show"], "the server learns the revocation", is_revoked);
    let _third = user.start("third", &[]);
    assert!(user.ctl(&["--node", "third", "mesh", "join", &ticket]).stderr().contains("withdrawn"));
    assert!(!needs_backup(&user, "cloud"));
    run(&user, &["--node", "cloud", "cert", "rotate"]);
    assert!(needs_backup(&user, "cloud"));
    run(&user, &["--node", "cloud", "cert", "export", "--key", &path(&user, "authority")]);
    assert!(!needs_backup(&user, "cloud"));
}

#[test]
fn an_isolated_copy_shows_its_data_and_keeps_its_saved_files() {
    let user = User::with_relaxed_timing();
    let hub = user.start("hub", &[]);
    let directory = path(&user, "site");
    let start = ["start", "--name", "site", "--listen", "127.0.0.1:0", "--join", &hub.addr(), "-o", "ndjson"];
    let _site = user.launch("site", &start, &[("MACULA_NODE_DATA_DIR", &directory)]);
    let links = std::path::Path::new(&directory).join("links.toml");
    std::fs::write(&links, "[garden]\nurl = \"http://127.0.0.1:1\"\nsend = [\"garden.#\"]\n").unwrap();
    run(&user, &["--node", "site", "config", "set", "gateway.links_file", links.to_str().unwrap(), "--save"]);
    run(&user, &["--node", "site", "publish", "door", "open", "--retain", "--ack"]);
    let file = path(&user, "site.tar");
    run(&user, &["--node", "site", "backup", &file]);
    std::fs::remove_file(&links).unwrap();

    run(&user, &["--node", "copy", "restore", &file]);
    let start = ["start", "--name", "copy", "--listen", "127.0.0.1:0", "--join", &hub.addr(), "-o", "ndjson"];
    let _copy = user.launch("copy", &start, &[("MACULA_NODE_ISOLATED", "true")]);
    wait_until("the link is held back", || {
        run(&user, &["--node", "copy", "links"]).contains("node.isolated")
    });
    assert!(run(&user, &["--node", "copy", "retained", "door"]).contains("open"));
    assert!(user.ctl(&["--node", "copy", "join", &hub.addr()]).stderr().contains("isolated"));
    assert_eq!(user.json(&["--node", "copy", "peers"]), serde_json::json!([]));
}

#[test]
fn a_stopped_node_is_backed_up_without_overwriting_anything() {
    let user = User::new();
    let file = path(&user, "node.tar");
    assert_fails(&user, &["backup", &file], 3, "holds no node");
    let directory = path(&user, "data");
    run(&user, &["mesh", "create", "field", "--data-dir", &directory]);
    let inside = format!("{directory}/node.tar");
    assert_fails(
        &user,
        &["backup", &inside, "--data-dir", &directory],
        2,
        "inside the node's data directory",
    );
    run(&user, &["backup", &file, "--data-dir", &directory]);
    assert_fails(&user, &["backup", &file, "--data-dir", &directory], 9, "--force");
    run(&user, &["backup", &file, "--data-dir", &directory, "--force"]);
    assert_eq!(user.json(&["restore", "--check", &file])["backup"]["has_authority_key"], true);

    let piped = user.command(&["backup", "-", "--data-dir", &directory]).output().unwrap().stdout;
    assert_eq!(user.ctl_with(&["restore", "--check", "-"], &piped).code(), 0);
    let truncated = user.ctl_with(&["restore", "-"], &piped[..piped.len() / 2]);
    assert!(truncated.code() == 2 && truncated.stderr().contains("truncated"), "{}", truncated.stderr());
}

#[test]
fn health_names_the_command_that_redirects_messages_to_a_rebuilt_server() {
    let user = User::new();
    let old = user.start_reserved("old", &[]);
    run(&user, &["--node", "old", "mesh", "create", "field"]);
    let ticket = run(&user, &["--node", "old", "invite"]);
    let home = user.start("home", &["--join", &ticket]);
    let key = path(&user, "authority");
    run(&user, &["--node", "old", "cert", "export", "--key", &key]);
    let consume = |node: &str, count: &str| {
        run(&user, &["--node", node, "subscribe", "--durable", "archive", "meter.#", "--count", count])
    };
    consume("old", "0");
    let is_known = |outbox: &Value| outbox["backlogs"][0]["name"] == "archive";
    user.wait_for(&["--node", "home", "outbox"], "the home knows the subscription", is_known);
    let id = old.id();
    run(&user, &["--node", "old", "stop"]);
    old.wait();
    run(&user, &["--node", "home", "publish", "meter.hall", "meanwhile", "--ack"]);

    run(&user, &["--node", "new", "mesh", "import", &key]);
    let _new = user.start("new", &["--join", &home.addr()]);
    consume("new", "0");
    let command = format!("durable move archive --from {}", &id[..10]);
    for node in ["home", "new"] {
        wait_until("health names the command", || {
            user.ctl(&["--node", node, "health"]).stdout().contains(&command)
        });
    }
    run(&user, &["--node", "new"].into_iter().chain(command.split(' ')).collect::<Vec<_>>());
    assert!(consume("new", "1").contains("meanwhile"));
}
