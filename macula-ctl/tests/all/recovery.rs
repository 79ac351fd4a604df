//! Recovery of a Raft group that has lost its quorum or data.

#![cfg(target_os = "linux")]

use std::process::Command;
use std::time::{Duration, Instant};

use crate::support::{NodeProcess, User};
use macula::coordination::FencingToken;
use macula_testkit::blocking::wait_until;
use serde_json::{Value, json};

const NAMES: [&str; 3] = ["a", "b", "c"];

fn voters(user: &User) -> Vec<NodeProcess> {
    let first = user.start("a", &[]);
    let join = first.addr();
    let mut nodes = vec![first];
    nodes.extend(NAMES[1..].iter().map(|name| user.start(name, &["--join", &join])));
    NAMES.iter().for_each(|name| user.wait_for_members(name, 3));
    user.json(&["--node", "a", "log", "append", "warm-up", "a"]);
    all_vote(user, "a");
    nodes
}

fn all_vote(user: &User, node: &str) {
    user.wait_for(&["--node", node, "raft", "status"], "all nodes as voters", |groups| {
        groups[0]["voters"].as_array().unwrap().len() == 3
    });
}

fn status(user: &User, node: &str) -> Value {
    user.json(&["--node", node, "raft", "status"])[0].clone()
}

fn entries(user: &User, node: &str, log: &str) -> Vec<Value> {
    let read = user.json(&["--node", node, "log", "read", log]);
    read.as_array().unwrap().iter().map(|entry| entry["payload"].clone()).collect()
}

fn says_that_two_of_three_are_silent(user: &User, node: &str) {
    let lost = status(user, node);
    assert_eq!((&lost["leader"], &lost["has_majority"]), (&json!(null), &json!(false)), "{lost}");
    assert_eq!(lost["silent"].as_array().unwrap().len(), 2);
    let health = user.json(&["--node", node, "status"])["health"].to_string();
    assert!(health.contains("has no majority: 2 of its 3 voters are silent"), "{health}");
}

/// Runs a program under the lock and returns its fencing token.
fn token(user: &User, node: &str) -> FencingToken {
    let file = user.home().join("token");
    let text = format!("#!/bin/sh\necho $MACULA_LOCK_TOKEN > {}\n", file.display());
    let script = user.script("token.sh", &text).display().to_string();
    let run = user.ctl(&["--node", node, "lock", "run", "inventory", "--", &script]);
    assert_eq!(run.code(), 0, "{}", run.stderr());
    std::fs::read_to_string(file).unwrap().trim().parse().unwrap()
}

#[test]
fn last_voter_recovers_the_group_and_others_join() {
    let user = User::new();
    let mut nodes = voters(&user);
    let mut expected = Vec::new();
    for number in 0..12 {
        let entry = format!("entry {number}");
        user.json(&["--node", NAMES[number % 3], "log", "append", "orders", &entry]);
        expected.push(json!(entry));
    }
    let before = token(&user, "c");
    let held = user.script("held.sh", "#!/bin/sh\nexec tail -f /dev/null\n").display().to_string();
    let holder = user.stream(&["--node", "b", "lock", "run", "other", "--", &held], "");
    user.wait_for(&["--node", "a", "lock", "list"], "the lock as held", |locks| locks[0]["holders"] == 1);
    wait_until("all voters have applied the same index", || {
        let applied = NAMES.map(|name| status(&user, name)["applied"].clone());
        applied.iter().all(|index| *index == applied[0])
    });
    let group = status(&user, "a")["group"].as_str().unwrap().to_owned();
    let well = user.ctl(&["--node", "a", "raft", "recover", "--yes"]);
    assert_ne!(well.code(), 0, "a healthy group cannot be recovered: {}", well.stdout());
    assert!(user.ctl(&["--node", "a", "raft", "recover"]).stderr().contains("needs no recovery"));

    // Two of three voters crash, and one of them loses its disk.
    nodes.drain(1..).for_each(NodeProcess::kill);
    drop(holder);
    std::fs::remove_dir_all(user.home().join(".local/state/macula/b")).unwrap();
    user.wait_for_members("a", 1);
    says_that_two_of_three_are_silent(&user, "a");
    let unconfirmed = user.ctl(&["--node", "a", "raft", "recover"]);
    assert_eq!(unconfirmed.code(), 2, "{}", unconfirmed.stderr());
    let other = user.ctl(&["--node", "a", "raft", "recover", "--yes", "--group", "0123"]);
    assert_eq!(other.code(), 2, "{}", other.stderr());
    let recovered = user.json(&["--node", "a", "raft", "recover", "--yes", "--group", &group]);
    assert_eq!(recovered["replaced"], group.as_str());
    assert_eq!(recovered["lost"].as_array().unwrap().len(), 2);
    assert_eq!(entries(&user, "a", "orders"), expected);
    assert_eq!(user.json(&["--node", "a", "log", "append", "orders", "goes on"])["first"], 12);
    let recovering = status(&user, "a");
    assert_eq!(recovering["recovering"], true);
    assert!(recovering["grants_in_ms"].as_u64().is_some_and(|left| left <= 60_000), "{recovering}");

    // One node returns empty, and one with the old group on its disk.
    let join = nodes[0].addr();
    nodes.push(user.start("b", &["--join", &join]));
    nodes.push(user.start("c", &["--join", &join]));
    let kinship = |node: &str, kinship: &str| {
        user.wait_for(&["--node", node, "raft", "status"], kinship, |groups| {
            groups[0]["foreign"]["kinship"] == kinship
        })
    };
    kinship("c", "newer");
    assert_eq!(kinship("a", "older")[0]["foreign"]["node"], nodes[2].id());
    let health = user.json(&["--node", "c", "status"])["health"].to_string();
    assert!(health.contains("recovered from a lost quorum without this node"), "{health}");
    assert_ne!(
        user.ctl(&["--node", "c", "log", "append", "orders", "no"]).code(),
        0,
        "the replaced group rejects writes"
    );
    assert_eq!(user.ctl(&["--node", "c", "raft", "abandon", "--yes"]).code(), 0);
    all_vote(&user, "a");
    let after = token(&user, "b");
    assert!(after > before, "{after} after {before}");
    assert_eq!(after.epoch.0, recovered["epoch"].as_u64().unwrap());
    expected.push(json!("goes on"));
    for name in NAMES {
        assert_eq!(entries(&user, name, "orders"), expected, "at {name}");
    }
    let stored = status(&user, "c");
    assert_eq!((&stored["group"], &stored["foreign"]), (&recovered["group"], &Value::Null));
    // The recovered node crashes, and the others continue without it.
    nodes.remove(0).kill();
    assert_eq!(user.json(&["--node", "c", "log", "append", "orders", "without a"])["first"], 13);
}

#[test]
fn impossible_requests_fail_before_the_prompt() {
    let user = User::new();
    let _node = user.start("node", &[]);
    for command in [&["raft", "recover"][..], &["raft", "abandon", "--force"], &["log", "delete", "orders"]] {
        let refused = user.ctl(command);
        assert_eq!(refused.code(), 4, "{}", refused.stderr());
        assert!(!refused.stderr().contains("[yes/no]"), "{}", refused.stderr());
    }
}

/// One entry in a voter's store is corrupted while the voter is down.
#[test]
fn voter_recovers_from_a_corrupted_store() {
    let user = User::new();
    let mut nodes = voters(&user);
    let entry = "an entry that can be found";
    user.json(&["--node", "a", "log", "append", "orders", entry]);
    let store = user.home().join(".local/state/macula/c/groups.redb");
    let offsets = |bytes: &[u8]| -> Vec<usize> {
        let found = bytes.windows(entry.len()).enumerate().filter(|(_, part)| *part == entry.as_bytes());
        found.map(|(at, _)| at).collect()
    };
    wait_until("the entry is in the store file", || !offsets(&std::fs::read(&store).unwrap()).is_empty());
    nodes.pop().unwrap().kill();
    let mut bytes = std::fs::read(&store).unwrap();
    offsets(&bytes).into_iter().for_each(|at| bytes[at] ^= 1);
    std::fs::write(&store, &bytes).unwrap();

    let _c = user.start("c", &["--join", &nodes[0].addr()]);
    let begun = Instant::now();
    token(&user, "c");
    assert!(begun.elapsed() <= Duration::from_secs(10), "{:?}", begun.elapsed());
    user.wait_for(&["--node", "b", "raft", "status"], "all nodes as voters", |groups| {
        groups[0]["voters"].as_array().unwrap().len() == 3 && groups[0]["silent"] == json!([])
    });
    user.wait_for(&["--node", "c", "status"], "a healthy node", |status| status["health"] == "healthy");
    assert_eq!(entries(&user, "c", "orders"), [json!(entry)]);
    assert!(store.with_extension("redb.damaged").exists(), "the damaged store is preserved");
}

/// The only other voter with the last entry is down when the restored voter starts.
#[test]
fn restoring_an_old_backup_loses_no_entries() {
    let user = User::new();
    let mut nodes = voters(&user);
    let state = user.home().join(".local/state/macula");
    let copy = |from: &str, to: &str| {
        // The copy can fail if the node replaces a file in the meantime.
        wait_until("the backup is complete", || {
            let copied = Command::new("cp").arg("-r").arg(state.join(from)).arg(state.join(to)).status();
            copied.unwrap().success()
        });
    };
    copy("b/.", "backup");
    nodes.pop().unwrap().kill();
    user.json(&["--node", "a", "log", "append", "orders", "acknowledged"]);
    // Writes made right after the backup are stamped with a delay.
    let stamp = |node: &str| std::fs::read(state.join(node).join("groups.redb.stamp")).ok();
    wait_until("the store is stamped", || stamp("b") != stamp("backup"));
    nodes.pop().unwrap().kill();
    copy("backup/.", "b");
    nodes.pop().unwrap().kill();

    let c = user.start("c", &[]);
    let _b = user.start("b", &["--join", &c.addr()]);
    user.wait_for(&["--node", "b", "status"], "the latest entries", |status| {
        status["health"].to_string().contains("copied over newer files")
    });
    let _a = user.start("a", &["--join", &c.addr()]);
    user.wait_for(&["--node", "b", "status"], "the node as a voter", |status| status["health"] == "healthy");
    user.json(&["--node", "c", "log", "append", "orders", "after that"]);
    assert_eq!(entries(&user, "b", "orders"), [json!("acknowledged"), json!("after that")]);
}
