//! Human-readable output of the commands.

#![cfg(target_os = "linux")]

use std::fs;

use macula_testkit::blocking::wait_until;

use crate::support::{NodeProcess, User};
use crate::typed::{Dialogue, ctl_prints, eventually_prints, prints};

/// Starts `node` and `b`, and returns them with their labels in tables.
fn two(user: &User) -> ([NodeProcess; 2], [String; 2]) {
    let node = user.start("node", &[]);
    let b = user.start("b", &["--join", &node.addr()]);
    ["node", "b"].iter().for_each(|name| user.wait_for_members(name, 2));
    let called = [&node, &b].map(|node| format!("{} {}", &node.id()[..10], node.name));
    ([node, b], called)
}

#[test]
fn connections_subscriptions_and_providers() {
    let user = User::new();
    let (nodes, [_, b]) = two(&user);
    let at = nodes[1].addr();
    let subscribe = ["--node", "b", "subscribe", "home.temp", "--group", "all", "--filter", "json.t > 10"];
    let _wanted = user.stream(&subscribe, "Ctrl-C");
    let offer = ["--node", "b", "serve", "text.same", "--concurrency", "3", "--exec", "cat"];
    let _offered = user.stream(&offer, "Ctrl-C");
    eventually_prints(&user, "peers", 0, &["ID REMOTE DIR RTT", &format!("{b} {at}")]);
    ctl_prints(&user, "peers", 0, &["AGENT PATH", " direct"]);
    ctl_prints(&user, "members", 0, &["TAGS NETWORK PATH RTT", "local direct", "local - -"]);
    ctl_prints(&user, "status", 0, &["network local", "paths 1 direct"]);
    eventually_prints(&user, "routing-table", 0, &["SHARED BITS CONTACTS", &format!("1 0 {b} {at} seen")]);
    ctl_prints(&user, "--node b subscriptions", 0, &["default home.temp all json.t > 10 0 0 0"]);
    eventually_prints(&user, "providers text.same", 0, &[&format!("{b} {at} 3 0 ready")]);
    eventually_prints(&user, "--node b providers text.same", 0, &[&format!("{b} {at} 3 0 this node")]);
    eventually_prints(
        &user,
        "lookup --procedure text.same --trace",
        0,
        &["ROUND AT ASKED", &format!("{b} {at}"), "1 record in"],
    );
    ctl_prints(&user, "config list", 0, &["node.name \"node\" program restart"]);
    ctl_prints(&user, &format!("--at {at} members"), 0, &[&format!("{b} {at} alive")]);
}

#[test]
fn elections_locks_and_group_members() {
    let user = User::new();
    let (nodes, [node, b]) = two(&user);
    let mut candidate = user.stream(&["election", "campaign", "boss", "--value", "hello"], "");
    while !candidate.line().starts_with("this node leads, token ") {}
    let mut observer = user.stream(&["--node", "b", "election", "observe", "boss"], "");
    while observer.line() != format!("{node} leads  hello") {}
    eventually_prints(&user, "--node b election list", 0, &[&format!("WAITING boss {node} hello")]);
    let listed = format!("stock exclusive {node} 1 0");
    ctl_prints(&user, "lock run stock -- macula_ctl lock list", 0, &[&listed]);
    ctl_prints(&user, "--node b election resign boss", 0, &["this node was not a candidate"]);
    ctl_prints(&user, "election resign boss", 0, &["this node resigned"]);
    assert_eq!((candidate.wait(), observer.line()), (Some(0), "nobody leads".into()));

    ctl_prints(&user, "raft members --realm other", 2, &["not in realm `other`"]);
    ctl_prints(&user, "raft remove node", 2, &[&format!("node {} (node) is the only voter", &node[..10])]);
    eventually_prints(&user, "raft members", 0, &["node leader", &format!("{} b learner", nodes[1].id())]);
    eventually_prints(&user, "raft add b", 0, &["the node becomes a voter once it has caught up"]);
    eventually_prints(&user, "raft members", 0, &[&format!("{} b voter", nodes[1].id())]);
    eventually_prints(&user, "raft abandon", 2, &["is a voter in a healthy group", "raft remove ID"]);
    eventually_prints(&user, "raft transfer b", 0, &[&format!("{b} leads")]);
}

#[test]
fn group_without_a_majority_suggests_recovery() {
    let user = User::new();
    let ([_node, other], [node, b]) = two(&user);
    ctl_prints(&user, "log append orders first", 0, &[]);
    eventually_prints(&user, "raft add b", 0, &[]);
    eventually_prints(&user, "raft members", 0, &["b voter"]);
    other.kill();
    eventually_prints(
        &user,
        "raft status",
        0,
        &["none: no majority", &b, "`macula_ctl raft recover` continues"],
    );
    eventually_prints(&user, "raft abandon", 2, &["may hold the only remaining copy"]);
    prints(
        &user,
        "echo no | macula_ctl raft abandon --force",
        2,
        &["Continue? [yes/no]", "nothing was changed"],
    );
    let printed = prints(
        &user,
        "echo yes | macula_ctl raft recover",
        0,
        &["[yes/no]", "only member, keeping everything up to"],
    );
    assert!(!printed.contains("waiting:"), "recovery does not wait for the group: {printed}");
    eventually_prints(&user, "raft status", 0, &["leader, recovering: grants in", &node]);
    ctl_prints(&user, "log read orders", 0, &["0 first"]);
}

#[test]
fn users_file_is_edited_without_a_node() {
    let user = User::new();
    let add = |password: &str, args: &str| format!("echo {password} | macula_ctl user add {args}");
    let file = || fs::read_to_string(user.home().join("users")).unwrap();
    prints(&user, &add("first-secret", "ann --file users"), 0, &["user ann added"]);
    let before = file();
    let typed =
        Dialogue::begin(&user, "user add ann --file users").answer("Password of ann: ", "other-secret\r");
    typed.answer("Repeat to confirm: ", "other-secret\r").ends(0, "password of user ann changed");
    assert!(file() != before && !file().contains("secret"), "{}", file());
    prints(&user, &add("x", "a:b --file users"), 2, &["`a:b` is not a valid user name"]);
    prints(&user, &add("''", "bob --file users"), 2, &["the password is empty"]);
    assert_eq!(ctl_prints(&user, "user list --file users", 0, &[]), "USER ann");
    ctl_prints(&user, "user list --file .", 1, &["Is a directory"]);
    ctl_prints(&user, "user remove ann --file users", 0, &["user ann removed"]);
    ctl_prints(
        &user,
        "user remove ann --file users",
        4,
        &["no user `ann` in users", "`macula_ctl user list --file users`"],
    );
}

#[test]
fn two_groups_in_one_realm() {
    let user = User::new();
    let [node, b] = ["node", "b"].map(|name| user.start(name, &[]));
    ctl_prints(&user, "log append orders here", 0, &[]);
    ctl_prints(&user, "--node b log append orders there", 0, &[]);
    let other = user.json(&["--node", "b", "raft", "status"])[0]["group"].as_str().unwrap().to_owned();
    eventually_prints(&user, &format!("--node b join {}", node.addr()), 0, &[]);
    eventually_prints(
        &user,
        "raft status",
        0,
        &[&format!("{other} at {} b: one must be abandoned", &b.id()[..10])],
    );
}

#[test]
fn policy_warnings_and_errors() {
    let user = User::new();
    let _node = user.start("node", &[]);
    let file = user.home().join("policy.toml");
    ctl_prints(&user, "authz show", 0, &["there is no policy"]);
    fs::write(&file, "[everybody]\npublish = [\"home.#\"]\n[role.idle]\n").unwrap();
    ctl_prints(
        &user,
        "authz check - < policy.toml",
        0,
        &["allows nothing", "stdin is valid, with 2 warnings"],
    );
    ctl_prints(
        &user,
        "authz explain lamp publish home.a --policy policy.toml",
        2,
        &["is not the id of a node"],
    );
    ctl_prints(&user, "config set security.policy_file policy.toml", 0, &[]);
    ctl_prints(&user, "authz show", 0, &["rules 1", "shows 2 warnings"]);
    ctl_prints(&user, "authz explain node publish garden.a -o json", 6, &["\"allowed\": false"]);

    prints(&user, "echo '[' > next && mv next policy.toml", 0, &[]);
    eventually_prints(
        &user,
        "authz show",
        0,
        &["rules 1", "not in force the current file is invalid", "not valid TOML"],
    );
    eventually_prints(&user, "health", 0, &["policy warning the policy changed", "try: correct the file"]);
    let events = ["TIME LEVEL LAYER EVENT", "info node policy is in force", "warn node the policy changed"];
    eventually_prints(&user, "events --level info", 0, &events);
}

#[test]
fn top_switches_views_and_outlives_its_node() {
    let user = User::new();
    let ([node, b], _) = two(&user);
    let _wanted = user.stream(&["subscribe", "home.temp"], "Ctrl-C");
    let _offered = user.stream(&["serve", "text.same", "--exec", "cat"], "Ctrl-C");
    ctl_prints(&user, "top --once", 0, &["1 subscription 1 procedure"]);
    let top = Dialogue::begin(&user, "top").answer("[1 members]", "").answer(&b.addr(), "2");
    let top = top.answer("REMOTE", "\t").answer("home.temp", "\u{1b}[C").answer("text.same", "5");
    let top = top.answer("none known", "6").answer("LAYER", "");
    node.kill();
    top.answer("lost contact", "q").ends(0, "[6 events]");
}

#[test]
fn values_are_truncated_to_the_terminal_width() {
    let user = User::new();
    let _node = user.start("node", &[]);
    let long = "x".repeat(200);
    ctl_prints(&user, &format!("state set note {long}"), 0, &[]);
    ctl_prints(&user, "state list", 0, &[&long]);
    let narrow = "script --quiet --return --command 'stty cols 40 rows 20; macula_ctl state list' /dev/null";
    let shown = prints(&user, narrow, 0, &["note lww xxx", "x…"]);
    assert!(!shown.contains(&long[..40]), "{shown}");
}

#[test]
fn console_opens_a_browser_or_prints_its_link() {
    let user = User::new();
    let _node = user.start("node", &[]);
    let opened = user.home().join("opened");
    user.script("browser", "#!/bin/sh\necho \"$1\" > \"$HOME/opened\"\n");
    let printed = prints(&user, "BROWSER=$HOME/browser macula_ctl console", 0, &["is open in your browser"]);
    assert!(!printed.contains("#code="), "{printed}");
    wait_until("the browser has the address", || {
        fs::read_to_string(&opened)
            .is_ok_and(|url| url.starts_with("http://127.0.0.1:") && url.contains("#code="))
    });
    for before in ["BROWSER=$HOME/none", ""] {
        prints(&user, &format!("{before} macula_ctl console"), 0, &["#code=", "open this link", "ssh -L"]);
    }
    ctl_prints(&user, "token create ann --role viewer --expires 30m", 0, &["shown only once"]);
    ctl_prints(&user, "token create bob --role operator", 0, &[]);
    ctl_prints(&user, "token list", 0, &["ann viewer", "bob operator", "ago - -"]);
}

#[test]
fn lookup_benchmark_results() {
    let figures = ["looked up 30 keys among", "3 at a time", "failed 0", "nodes per key", "latency"];
    ctl_prints(&User::new(), "bench lookup --lookups 30 --in-flight 3 --alone", 0, &figures);
}
