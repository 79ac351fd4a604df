//! Elections, locks and logs between real processes, including crashes.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::path::Path;
use std::process::Stdio;

use crate::support;
use crate::support::{NodeProcess, User, connect_admin};
use macula_testkit::blocking::wait_until;
use serde_json::{Value, json};

/// Starts a mesh of these nodes. The first creates the group, and all become voters once it is used.
fn voters(user: &User, names: &[&str]) -> Vec<NodeProcess> {
    let first = user.start(names[0], &[]);
    let join = first.addr();
    let mut nodes = vec![first];
    nodes.extend(names[1..].iter().map(|name| user.start(name, &["--join", &join])));
    names.iter().for_each(|name| user.wait_for_members(name, names.len()));
    for name in names {
        let appended = user.json(&["--node", name, "log", "append", "warm-up", name]);
        assert_eq!(appended["count"], 1);
    }
    user.wait_for(&["--node", names[0], "raft", "status"], "all nodes as voters", |groups| {
        groups[0]["voters"].as_array().unwrap().len() == names.len()
    });
    nodes
}

/// Sends a raw POST request and waits for the response.
fn post(socket: &Path, path: &str, body: &Value) {
    let mut stream = connect_admin(socket);
    let body = body.to_string();
    let head = format!("POST {path} HTTP/1.0\r\nHost: n\r\nContent-Type: application/json");
    write!(stream, "{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len()).unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    assert_eq!(answer.split(' ').nth(1), Some("200"), "{answer}");
}

/// Returns the name of the group's leader.
fn group_leader<'a>(user: &User, names: &[&'a str]) -> &'a str {
    let leads = |name: &&&str| user.json(&["--node", name, "raft", "status"])[0]["role"] == "leader";
    names.iter().find(leads).expect("the group has a leader")
}

#[test]
fn acknowledged_entries_survive_killing_each_node() {
    let user = User::new();
    let names = ["a", "b", "c"];
    let mut nodes = voters(&user, &names);
    let mut expected = Vec::new();
    let mut tail = user.stream(&["--node", "a", "log", "tail", "orders", "-o", "ndjson"], "");
    let append = |node: &str, expected: &mut Vec<Value>| {
        let entry = format!("entry {}", expected.len());
        let appended = user.json(&["--node", node, "log", "append", "orders", &entry]);
        assert_eq!(appended["first"], expected.len(), "entries are appended once and in order");
        expected.push(json!(entry));
    };
    for name in names {
        append(name, &mut expected);
    }
    let read: Vec<Value> = (0..3).map(|_| tail.json()["payload"].clone()).collect();
    assert_eq!(read, expected);
    drop(tail);
    for at in 0..names.len() {
        let addr = nodes[(at + 1) % names.len()].addr();
        nodes.remove(at).kill();
        let others: Vec<_> = names.iter().filter(|name| **name != names[at]).collect();
        for name in &others {
            append(name, &mut expected);
        }
        nodes.insert(at, user.start(names[at], &["--join", &addr]));
        append(names[at], &mut expected);
    }
    for name in names {
        let read = user.json(&["--node", name, "log", "read", "orders"]);
        let read: Vec<_> = read.as_array().unwrap().iter().map(|entry| entry["payload"].clone()).collect();
        assert_eq!(read, expected, "at {name}");
    }
}

#[cfg(unix)]
#[test]
fn next_candidate_leads_with_a_higher_token_after_a_crash() {
    let user = User::new();
    let names = ["a", "b", "c"];
    let mut nodes = voters(&user, &names);
    // Avoid the group's leader, so that only the election holder fails.
    let leader = group_leader(&user, &names);
    let others: Vec<&str> = names.into_iter().filter(|name| *name != leader).collect();
    let campaign = |node: &str| {
        user.stream(
            &["--node", node, "election", "campaign", "matchmaking", "--value", node, "-o", "ndjson"],
            "",
        )
    };
    let leads = |stream: &mut support::Stream| loop {
        let view = stream.json();
        if view["is_leader"] == true {
            return view["token"].as_str().unwrap().parse::<macula::coordination::FencingToken>().unwrap();
        }
    };
    let mut first = campaign(others[0]);
    let token = leads(&mut first);
    let twice = user.ctl(&["--node", others[0], "election", "campaign", "matchmaking"]);
    assert_eq!(twice.code(), 9, "a node cannot campaign twice: {}", twice.stderr());
    let mut second = campaign(others[1]);
    user.wait_for(&["--node", leader, "election", "list"], "one waiting candidate", |elections| {
        elections[0]["waiting"] == 1
    });
    let mut observer =
        user.stream(&["--node", leader, "election", "observe", "matchmaking", "-o", "ndjson"], "");
    assert_eq!(observer.json()["value"]["payload"], others[0]);
    let at = names.iter().position(|name| *name == others[0]).unwrap();
    nodes.remove(at).kill();
    assert!(leads(&mut second) > token);
    while observer.json()["value"]["payload"] != others[1] {}
    // A graceful stop hands the leadership over.
    second.signal("INT");
    user.wait_for(&["--node", leader, "election", "list"], "no leader", |elections| elections == &json!([]));
}

#[test]
fn leadership_is_transferred_and_a_member_replaced() {
    let user = User::new();
    let names = ["a", "b", "c"];
    let nodes = voters(&user, &names);
    let fourth = user.start("d", &["--join", &nodes[0].addr()]);
    user.wait_for_members("a", 4);
    let id = |name: &str| user.json(&["--node", name, "status"])["id"].as_str().unwrap().to_owned();
    let manage = |args: &[&str]| {
        let done = user.ctl(&[&["--node", "d", "raft"], args].concat());
        assert_eq!(done.code(), 0, "{args:?}: {}", done.stderr());
        done.stderr().to_owned()
    };
    for name in ["b", "c", "a"] {
        manage(&["transfer", &id(name)]);
        assert_eq!(group_leader(&user, &names), name);
    }
    // Remove the leader. The others continue, and the fourth node replaces it.
    manage(&["remove", &id("a")]);
    let voters = |user: &User| -> Vec<Value> {
        user.json(&["--node", "b", "raft", "status"])[0]["voters"].as_array().unwrap().clone()
    };
    user.wait_for(&["--node", "b", "raft", "status"], "the fourth node as a voter", |groups| {
        groups[0]["voters"].as_array().unwrap().contains(&json!(id("d")))
    });
    assert!(!voters(&user).contains(&json!(id("a"))), "{:?}", voters(&user));
    assert_eq!(user.json(&["--node", "a", "log", "append", "orders", "by a client"])["count"], 1);
    assert!(manage(&["add", &id("a")]).contains("an even number of voters"));
    drop(fourth);
}

#[cfg(target_os = "linux")]
#[test]
fn lock_serialises_programs_with_increasing_tokens() {
    let user = User::with_relaxed_timing();
    let names = ["a", "b", "c"];
    let _nodes = voters(&user, &names);
    let file = user.home().join("tokens");
    let script = user.script(
        "job.sh",
        &format!(
            "#!/bin/sh\nmkdir {0}.busy || exit 9\necho $MACULA_LOCK_TOKEN >> {0}\nrmdir {0}.busy\n",
            file.display()
        ),
    );
    let script = script.display().to_string();
    std::thread::scope(|scope| {
        for name in names {
            let user = &user;
            let script = &script;
            scope.spawn(move || {
                for _ in 0..5 {
                    let run = user.ctl(&["--node", name, "lock", "run", "inventory", "--", script]);
                    assert_eq!(run.code(), 0, "{}", run.stderr());
                }
            });
        }
    });
    let tokens: Vec<macula::coordination::FencingToken> =
        std::fs::read_to_string(&file).unwrap().lines().map(|token| token.parse().unwrap()).collect();
    assert_eq!(tokens.len(), 15);
    assert!(tokens.is_sorted_by(|a, b| a < b), "{tokens:?}");
    for (ends, code) in [("exit 37", 37), ("kill -TERM $$", 143)] {
        let failed = user.ctl(&["--node", "a", "lock", "run", "inventory", "--", "sh", "-c", ends]);
        assert_eq!(failed.code(), code, "the program's exit code is passed on: {}", failed.stderr());
    }
    let held = user.script("held.sh", "#!/bin/sh\necho held\nexec tail -f /dev/null\n").display().to_string();
    let holder = user.stream(&["--node", "a", "lock", "run", "inventory", "--", &held], "");
    user.wait_for(&["--node", "b", "lock", "list"], "the lock as held", |locks| locks[0]["holders"] == 1);
    let refused = user.ctl(&["--node", "b", "lock", "run", "inventory", "--try", "--", &script]);
    assert_eq!(refused.code(), 9, "{}", refused.stderr());
    drop(holder);
    user.wait_for(&["--node", "b", "lock", "list"], "the lock as free", |locks| locks == &json!([]));
}

#[cfg(target_os = "linux")]
#[test]
fn locked_program_gets_signals_and_is_killed_when_its_node_hangs() {
    let user = User::new();
    let names = ["a", "b", "c"];
    let nodes = voters(&user, &names);
    let job =
        "trap 'echo more' USR1; trap 'echo told; exit 21' TERM; echo held; while :; do sleep 0.05; done";
    let run = |node: &str| {
        let mut run = user.stream(&["--node", node, "lock", "run", "inventory", "--", "sh", "-c", job], "");
        assert_eq!(run.line(), "held");
        run
    };
    let mut reported = run("a");
    reported.signal("USR1");
    assert_eq!(reported.line(), "more");
    reported.signal("TERM");
    assert_eq!(reported.line(), "told");
    assert_eq!(reported.wait(), Some(21), "the program's own exit code");

    // Avoid the leader, so that the group continues without an election.
    let leader = group_leader(&user, &names);
    let at = names.iter().position(|name| *name != leader).unwrap();
    let hung = run(names[at]);
    let mut candidate =
        user.stream(&["--node", names[at], "election", "campaign", "matchmaking", "-o", "ndjson"], "");
    while candidate.json()["is_leader"] != true {}
    nodes[at].signal("STOP");
    assert_eq!(hung.wait(), Some(11), "the lock times out when the node stops responding");
    assert_eq!(candidate.json()["is_leader"], false, "the leadership times out too");
    let last = run(leader);
    // SIGKILL would leave its program running.
    last.signal("TERM");
    assert_eq!(last.wait(), Some(21));
    nodes[at].signal("CONT");
}

#[cfg(target_os = "linux")]
#[test]
fn lock_waiter_keeps_waiting_after_missing_its_turn() {
    let user = User::new();
    let names = ["a", "b", "c"];
    let nodes = voters(&user, &names);
    let leader = group_leader(&user, &names);
    let at = names.iter().position(|name| *name != leader).unwrap();
    let script =
        user.script("held.sh", "#!/bin/sh\necho held\nexec tail -f /dev/null\n").display().to_string();
    let run = |node: &str| user.stream(&["--node", node, "lock", "run", "inventory", "--", &script], "");
    let locks = |what: &str, is: &dyn Fn(&Value) -> bool| {
        user.wait_for(&["--node", leader, "lock", "list"], what, |locks| is(&locks[0]))
    };
    let mut holder = run(leader);
    assert_eq!(holder.line(), "held");
    let mut waiting = run(names[at]);
    locks("one waiter", &|lock| lock["waiting"] == 1);
    nodes[at].signal("STOP");
    drop(holder);
    locks("the lock as free after the hung waiter's session expired", &Value::is_null);
    let between = run(leader);
    locks("another holder", &|lock| lock["holders"] == 1);
    nodes[at].signal("CONT");
    locks("the waiter back in the queue", &|lock| lock["waiting"] == 1);
    drop(between);
    assert_eq!(waiting.line(), "held");
}

#[test]
fn independently_founded_groups_report_each_other() {
    let user = User::new();
    let a = user.start("a", &[]);
    let b = user.start("b", &[]);
    for name in ["a", "b"] {
        assert_eq!(user.json(&["--node", name, "log", "append", "notes", name])["first"], 0);
    }
    let joined = user.ctl(&["--node", "b", "join", &a.addr()]);
    assert_eq!(joined.code(), 0, "{}", joined.stderr());
    let foreign = |name: &str, other: &str| {
        user.wait_for(&["--node", name, "raft", "status"], "the other group", |groups| {
            groups[0]["foreign"]["node"] == other
        })
    };
    foreign("a", &b.id());
    let status = foreign("b", &a.id());
    let health = user.json(&["--node", "b", "status"])["health"].to_string();
    assert!(health.contains("two groups"), "{health}");
    let run = user.ctl(&["--node", "b", "lock", "run", "inventory", "--", "true"]);
    assert!(run.code() == 0 && run.stderr().contains("second group"), "{}", run.stderr());
    let mut tail = user.command(&["--node", "b", "log", "tail", "notes"]);
    let mut tail = tail.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut entries = BufReader::new(tail.stdout.take().unwrap()).lines();
    assert_eq!(entries.next().unwrap().unwrap(), "0  b");
    let abandoned = user.ctl(&["--node", "b", "raft", "abandon", "--yes"]);
    assert_eq!(abandoned.code(), 0);
    assert!(abandoned.stderr().contains(status[0]["group"].as_str().unwrap()), "{}", abandoned.stderr());
    user.wait_for(&["--node", "b", "raft", "status"], "the second group", |groups| {
        groups[0]["group"] == status[0]["foreign"]["group"]
    });
    let read = user.json(&["--node", "b", "log", "read", "notes"]);
    assert_eq!(read[0]["payload"], "a");
    assert_eq!(entries.next().unwrap().unwrap(), "0  a", "the tail rewinds");
    tail.kill().unwrap();
    let printed = String::from_utf8(tail.wait_with_output().unwrap().stderr).unwrap();
    assert!(printed.contains("recovered or abandoned"), "{printed}");
}

#[test]
fn group_is_abandoned_by_each_member_in_turn() {
    let user = User::new();
    let names = ["a", "b", "c"];
    let nodes = voters(&user, &names);
    let refused = user.ctl(&["--node", "a", "raft", "abandon", "--yes"]);
    assert_eq!(refused.code(), 2, "the group still needs this node: {}", refused.stderr());
    let _alone = user.start("alone", &[]);
    user.json(&["--node", "alone", "log", "append", "notes", "kept"]);
    let kept = user.json(&["--node", "alone", "raft", "status"])[0]["group"].clone();
    assert_eq!(user.ctl(&["--node", "alone", "join", &nodes[0].addr()]).code(), 0);
    for name in names {
        user.wait_for(&["--node", name, "raft", "status"], "the other group", |groups| {
            groups[0]["foreign"]["group"] == kept
        });
        assert_eq!(user.ctl(&["--node", name, "raft", "abandon", "--yes"]).code(), 0);
    }
    for name in names {
        user.wait_for(&["--node", name, "raft", "status"], "membership of the other group", |groups| {
            groups[0]["group"] == kept && groups[0]["voters"].as_array().unwrap().len() == 3
        });
        assert_eq!(user.json(&["--node", name, "log", "read", "notes"])[0]["payload"], "kept");
    }
}

#[cfg(target_os = "linux")]
#[test]
fn lines_are_appended_as_they_arrive() {
    let user = User::new();
    let _node = user.start("node", &[]);
    let mut append = user.command(&["log", "append", "live"]).stdin(Stdio::piped()).spawn().unwrap();
    let mut lines = append.stdin.take().unwrap();
    for line in ["one", "two"] {
        writeln!(lines, "{line}").unwrap();
        wait_until("the entry is appended before stdin closes", || {
            user.ctl(&["log", "read", "live"]).stdout().contains(line)
        });
    }
    drop(lines);
    let printed = append.wait_with_output().unwrap().stdout;
    assert_eq!(String::from_utf8(printed).unwrap(), "appended 2 entries from offset 0 on\n");

    let full = std::fs::OpenOptions::new().write(true).open("/dev/full").unwrap();
    let untold = user.command(&["log", "append", "live", "three"]).stdout(full).output().unwrap();
    let printed = String::from_utf8(untold.stderr).unwrap();
    assert!(
        printed.contains("appended 1 entry from offset 2 on; then:") && printed.contains("stdout"),
        "{printed}"
    );
}

#[test]
fn long_log_is_read_completely() {
    const ENTRIES: usize = 1_000;
    let user = User::new();
    let _node = user.start("node", &[]);
    let lines: String = (0..ENTRIES).map(|number| format!("entry {number}\n")).collect();
    assert_eq!(user.ctl_with(&["log", "append", "long", "-"], lines.as_bytes()).code(), 0);
    let offsets = |entries: &Value| {
        entries.as_array().unwrap().iter().map(|entry| entry["offset"].as_u64().unwrap()).collect::<Vec<_>>()
    };
    assert_eq!(offsets(&user.json(&["log", "read", "long"])), (0..ENTRIES as u64).collect::<Vec<_>>());
    let table = user.ctl(&["log", "read", "long"]).stdout();
    assert_eq!((table.lines().count(), table.matches("OFFSET").count()), (ENTRIES + 1, 1));
    let some = user.ctl(&["log", "read", "long", "--from", "10", "--count", "300", "-o", "json"]);
    assert_eq!(offsets(&serde_json::from_str(&some.stdout()).unwrap()), (10..310).collect::<Vec<_>>());
    assert!(some.stderr().contains("more entries follow: --from 310"), "{}", some.stderr());
    let last = user.ctl(&["log", "read", "long", "--from", "999", "--count", "1", "-o", "ndjson"]);
    assert_eq!((last.stdout().lines().count(), last.stderr()), (1, String::new()));
    assert_eq!(user.json(&["log", "read", "long", "--from", "1000"]), json!([]));
}

#[test]
fn reading_a_growing_log_terminates() {
    const LINES_MAX: usize = 100;
    let user = User::new();
    let _node = user.start("node", &[]);
    let lines = format!("{}\n", "x".repeat(20_000)).repeat(5);
    let grow = || assert_eq!(user.ctl_with(&["log", "append", "busy"], lines.as_bytes()).code(), 0);
    grow();
    let mut read =
        user.command(&["log", "read", "busy", "-o", "ndjson"]).stdout(Stdio::piped()).spawn().unwrap();
    // The command continues as its output is read.
    let lines = BufReader::new(read.stdout.take().unwrap()).lines();
    let count = lines.take(LINES_MAX).inspect(|_| grow()).count();
    read.wait().unwrap();
    assert!((6..LINES_MAX).contains(&count), "{count} lines");
}

#[cfg(target_os = "linux")]
#[test]
fn log_retention_is_set_and_the_log_deleted() {
    let user = User::new();
    let _node = user.start("node", &[]);
    let entries: Vec<String> = (0..200).map(|number| format!("entry {number}")).collect();
    let append: Vec<&str> =
        ["log", "append", "events"].into_iter().chain(entries.iter().map(|entry| &**entry)).collect();
    user.json(&append);
    let prompted = user.ctl_in_terminal("log retain events --entries 10", "no\n");
    assert!(
        prompted.code() == 2 && prompted.stdout().contains("about 190 of its 200 entries"),
        "{prompted:?}"
    );
    let few = user.ctl_in_terminal("log retain events --age 3600", "");
    assert!(few.code() == 0 && few.stdout().contains("keeps entries younger than 1h"), "{few:?}");
    let kept = user.json(&["log", "retain", "events", "--entries", "10", "--age", "30d"]);
    assert_eq!((&kept["entries"], &kept["age_ms"]), (&json!(10), &json!(30_u64 * 24 * 60 * 60 * 1_000)));
    let again = user.ctl(&["log", "retain", "events"]);
    assert!(again.stdout().contains("the newest 10 entries"), "{}", again.stdout());
    let limits = &user.json(&["log", "list"])[0]["retention"];
    assert_eq!((&limits["entries"], &limits["bytes"]), (&json!(10), &json!(null)));
    // Entries from one append are deleted together.
    for _ in 0..12 {
        user.json(&["log", "append", "events", "one more"]);
    }
    let first = || user.json(&["log", "read", "events"])[0]["offset"].as_u64().unwrap();
    let before = first();
    assert!((200..=202).contains(&before), "{before}");
    let kept = user.json(&["log", "retain", "events", "--entries", "5"]);
    assert!(first() > before && kept["deleted"] == first() - before, "{kept}");
    let mut tail =
        user.stream(&["log", "tail", "events", "--from", "3", "-o", "ndjson"], "deleted from offset 3 on");
    assert_eq!(tail.json()["skipped"], first() - 3, "skipped entries are reported");
    assert_eq!(tail.json()["skipped"], Value::Null);
    user.json(&["log", "retain", "events", "--entries", "0", "--age", "0"]);
    let listed = user.ctl(&["log", "list"]);
    assert!(listed.stdout().contains("everything"), "the limits are lifted: {}", listed.stdout());
    assert_eq!(user.ctl(&["log", "retain", "nothing"]).code(), 4, "there is no such log");
    assert_eq!(user.ctl(&["log", "delete", "events"]).code(), 2, "deleting needs confirmation");
    assert_eq!(user.ctl(&["log", "delete", "events", "--yes"]).code(), 0);
    assert_eq!(user.json(&["log", "list"]), json!([]));
    assert_eq!(user.ctl(&["log", "delete", "events", "--yes"]).code(), 4, "the log is already deleted");
}

#[cfg(unix)]
#[test]
fn candidacy_and_campaign_command_end_together() {
    let user = User::new();
    let _node = user.start("node", &[]);
    let campaign = |value: &str| {
        let args = ["election", "campaign", "matchmaking", "--value", value, "-o", "ndjson"];
        let mut campaign = user.stream(&args, "");
        while campaign.json()["is_leader"] != true {}
        campaign
    };
    let first = campaign("first");
    assert_eq!(user.ctl(&["election", "resign", "matchmaking"]).code(), 0);
    assert_eq!(first.wait(), Some(0), "another command resigned the candidacy");
    let second = campaign("second");
    assert_eq!(user.json(&["election", "list"])[0]["value"]["payload"], "second");
    second.signal("INT");
    user.wait_for(&["election", "list"], "no leader", |elections| elections == &json!([]));
}

#[cfg(target_os = "linux")]
#[test]
fn streaming_commands_report_node_loss_in_their_exit_code() {
    let user = User::new();
    let job = user.script("held.sh", "#!/bin/sh\necho held\nexec tail -f /dev/null\n").display().to_string();
    for is_killed in [false, true] {
        let node = user.start("node", &[]);
        let mut run = user.stream(&["lock", "run", "inventory", "--", &job], "");
        assert_eq!(run.line(), "held");
        let mut campaign = user.stream(&["election", "campaign", "matchmaking", "-o", "ndjson"], "");
        while campaign.json()["is_leader"] != true {}
        if is_killed {
            node.kill();
        } else {
            assert_eq!(user.ctl(&["stop"]).code(), 0);
        }
        assert_eq!((run.wait(), campaign.wait()), (Some(12), Some(3)), "killed: {is_killed}");
    }
}

#[test]
fn lists_include_all_pages() {
    let user = User::new();
    let a = user.start("a", &[]);
    let b = user.start("b", &["--join", &a.addr()]);
    user.wait_for_members("b", 2);
    // One node may create 200 logs, and a page holds 256.
    for (node, logs) in [(&a, 0..130), (&b, 130..260)] {
        for log in logs {
            let body =
                json!({ "log": format!("log.{log}"), "entries": [{ "encoding": "text", "payload": "x" }] });
            post(&node.socket(), "/v1/logs/append", &body);
        }
    }
    assert_eq!(user.json(&["--node", "a", "log", "list"]).as_array().unwrap().len(), 260);
}

#[test]
fn log_rejects_a_stale_fencing_token() {
    let user = User::new();
    let _node = user.start("node", &[]);
    let append = |token: &str| user.ctl(&["log", "append", "ledger", "--token", token, "entry"]);
    let grant = || user.ctl(&["lock", "run", "till", "--", "printenv", "MACULA_LOCK_TOKEN"]).stdout();
    let old = grant().trim().to_owned();
    let new = grant().trim().to_owned();
    assert_eq!(append(&old).code(), 0);
    assert_eq!(append("1798761600.123").code(), 9, "a token that was never issued");
    assert_eq!(append(&new).code(), 0, "the next holder");
    let refused = append(&old);
    assert_eq!(refused.code(), 9, "{}", refused.stderr());
    assert!(refused.stderr().contains(&format!("{old} is older than {new}")), "{}", refused.stderr());
    assert_eq!(append("seventeen").code(), 2);
    assert_eq!(user.json(&["log", "read", "ledger"]).as_array().unwrap().len(), 2);
}

#[cfg(target_os = "linux")]
#[test]
fn leaving_releases_locks_and_vote_until_rejoining() {
    let user = User::new();
    let nodes = voters(&user, &["a", "b", "c"]);
    user.json(&["--node", "c", "log", "append", "orders", "before"]);
    let held = user.script("held.sh", "#!/bin/sh\nexec tail -f /dev/null\n").display().to_string();
    let _holder = user.stream(&["--node", "c", "lock", "run", "inventory", "--", &held], "");
    user.wait_for(&["--node", "a", "lock", "list"], "the lock as held", |locks| locks[0]["holders"] == 1);

    assert_eq!(user.ctl(&["--node", "c", "leave"]).code(), 0);
    let taken = user.ctl(&["--node", "a", "lock", "run", "--try", "inventory", "--", "true"]);
    assert_eq!(taken.code(), 0, "{}", taken.stderr());
    let voters_are = |count: usize| {
        user.wait_for(&["--node", "a", "raft", "status"], "the expected number of voters", |groups| {
            groups[0]["voters"].as_array().unwrap().len() == count && groups[0]["silent"] == json!([])
        })
    };
    voters_are(2);
    assert_eq!(user.json(&["--node", "a", "status"])["health"], "healthy");
    let refused = user.ctl(&["--node", "c", "log", "append", "orders", "from outside"]);
    assert_eq!(refused.code(), 10, "{}", refused.stderr());
    for shown in [refused.stderr(), user.ctl(&["--node", "c", "raft", "status"]).stderr()] {
        assert!(shown.contains("`macula_ctl join ADDR`"), "{shown}");
    }
    let health = user.json(&["--node", "c", "status"])["health"].to_string();
    assert!(health.contains("has left the mesh"), "{health}");

    user.json(&["--node", "c", "join", &nodes[0].addr()]);
    voters_are(3);
    assert_eq!(user.json(&["--node", "c", "log", "append", "orders", "after"])["first"], 1);
    user.wait_for(&["--node", "c", "status"], "a healthy node", |status| status["health"] == "healthy");
}

/// The expected number of founders is wrong if pods are added or removed before the group's first use.
#[test]
fn expected_founders_create_their_group_before_first_use() {
    let user = User::new();
    let start = |name, seed: &str| {
        let args = ["start", "--name", name, "--listen", "127.0.0.1:0", "--join", seed, "-o", "ndjson"];
        user.launch(name, &args, &[("MACULA_PLATFORM_FOUNDERS_EXPECTED", "2")])
    };
    let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let a = start("a", &silent.local_addr().unwrap().to_string());
    let _b = start("b", &a.addr());
    let group = |name| {
        let is_founded = |groups: &Value| groups[0]["group"].is_string();
        user.wait_for(&["--node", name, "raft", "status"], "a group", is_founded)[0]["group"].clone()
    };
    assert_eq!(group("a"), group("b"));
}
