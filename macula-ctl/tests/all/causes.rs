//! `trace` reports each cause of a failed delivery or call, with a fix.

#![cfg(target_os = "linux")]

use std::fs;

use crate::support::{NodeProcess, Stream, User};
use crate::typed::{ctl_prints, eventually_prints};

/// Starts `node`, which runs the traces, and `b`.
fn two(user: &User, realms: [&[&str]; 2]) -> [NodeProcess; 2] {
    let node = user.start("node", realms[0]);
    let b = user.start("b", &[&["--join", &node.addr()], realms[1]].concat());
    ["node", "b"].iter().for_each(|name| user.wait_for_members(name, 2));
    [node, b]
}

fn at_b(user: &User, args: &[&str]) -> Stream {
    user.stream(&[&["--node", "b"], args].concat(), "Ctrl-C")
}

fn enforce(user: &User, node: &str, policy: &str) {
    fs::write(user.home().join(format!("{node}.toml")), policy).unwrap();
    ctl_prints(user, &format!("--node {node} config set security.policy_file {node}.toml"), 0, &[]);
}

#[test]
fn isolated_node_and_wrong_realm_are_reported() {
    let user = User::new();
    let _node = user.start("node", &["--realm", "one", "--realm", "two"]);
    for args in ["trace publish home.temp 1", "trace call text.upper"] {
        ctl_prints(&user, args, 4, &["why: this node knows no other member", "try: `macula_ctl check`"]);
    }
    let outside = ["not in realm `three`, but in `one`, `two`", "start the node with `--realm three`"];
    ctl_prints(&user, "trace publish home.temp 1 --realm three", 10, &outside);
}

#[test]
fn filter_realm_and_pattern_mismatches_are_reported() {
    let user = User::new();
    let realms = ["--realm", "one", "--realm", "two", "--realm", "three"];
    let _nodes = two(&user, [&realms[..4], &realms]);
    let mut warm = at_b(&user, &["subscribe", "home.temp", "--filter", "json.t > 10", "-o", "ndjson"]);
    let _others = [
        at_b(&user, &["subscribe", "garden.rain", "--realm", "two"]),
        at_b(&user, &["subscribe", "cellar.flood", "--realm", "three"]),
        at_b(&user, &["subscribe", "attic.*"]),
    ];
    let cold = r#"trace publish home.temp '{"t":1}'"#;
    let filtered = "with the filter `json.t > 10`";
    eventually_prints(
        &user,
        cold,
        10,
        &["no, filtered", filtered, "no node received it, although there are subscribers"],
    );
    eventually_prints(
        &user,
        "trace publish garden.rain",
        4,
        &["no, another realm", "use that realm: `--realm two`"],
    );
    eventually_prints(&user, "trace publish cellar.flood", 4, &["start this node with `--realm three` too"]);
    eventually_prints(
        &user,
        "trace publish attic.a.b",
        4,
        &["no, another name", "`*` stands for one segment"],
    );
    eventually_prints(
        &user,
        "trace publish zzz.qqq",
        4,
        &["a name similar to `zzz.qqq`", "macula_ctl subscriptions"],
    );

    let _all = user.stream(&["subscribe", "home.temp"], "Ctrl-C");
    eventually_prints(&user, cold, 10, &[filtered, "1 node received it, but not all subscribers"]);
    eventually_prints(&user, r#"trace publish home.temp '{"t":11}'"#, 0, &["2 nodes received it"]);
    assert_eq!(warm.json()["payload"]["t"], 11, "the other messages were filtered out");
}

#[test]
fn failing_hung_and_overloaded_handlers_are_reported() {
    let user = User::new();
    let _nodes = two(&user, [&[], &[]]);
    let _fails = at_b(&user, &["serve", "job.fails", "--exec", "false"]);
    let hang =
        |name| at_b(&user, &["serve", name, "--concurrency", "1", "--exec", "tail", "--", "-f", "/dev/null"]);
    let offers = [hang("job.late"), hang("job.full")];
    eventually_prints(
        &user,
        "trace call job.fails",
        7,
        &["why: the handler failed", "see the provider's output or log"],
    );
    let late = ["why: no result within 300ms", "wait longer with `--timeout`"];
    eventually_prints(&user, "trace call job.late --to b --timeout 300ms", 5, &late);

    let mut waits = user.command(&["--node", "b", "call", "job.full", "--timeout", "2m"]).spawn().unwrap();
    eventually_prints(&user, "--node b registrations", 0, &["job.full default 1 1"]);
    let full = ["queue is full", "why: node `b` is at its limit", "serve --concurrency"];
    eventually_prints(&user, "trace call job.full --dry-run", 10, &full);
    eventually_prints(&user, "trace call job.full", 8, &full);
    for offer in offers {
        offer.signal("TERM");
        assert_eq!(offer.wait(), Some(0));
    }
    assert_eq!(waits.wait().unwrap().code(), Some(10), "its provider was stopped");
}

#[test]
fn policy_of_either_node_is_reported() {
    let user = User::new();
    let _nodes = two(&user, [&[], &[]]);
    let _wanted =
        [at_b(&user, &["subscribe", "home.temp"]), at_b(&user, &["serve", "text.same", "--exec", "cat"])];
    enforce(&user, "b", "[everybody]\nsubscribe = [\"home.#\"]\nregister = [\"#\"]\n");
    for (args, rule) in
        [("publish home.temp", "publish = [\"home.temp\"]"), ("call text.same", "call = [\"text.same\"]")]
    {
        let theirs = ["no, forbidden", "why: the policy of node `b` forbids it", rule];
        eventually_prints(&user, &format!("trace {args}"), 6, &theirs);
        eventually_prints(&user, &format!("trace {args} --dry-run"), 6, &theirs);
        ctl_prints(
            &user,
            &format!("--node b trace {args}"),
            6,
            &["why: this node's policy forbids it", rule],
        );
    }
    eventually_prints(
        &user,
        "trace call other.thing",
        4,
        &["node `b` did not list its procedures, because its policy forbids"],
    );

    enforce(&user, "node", "[everybody]\npublish = [\"#\"]\n");
    eventually_prints(
        &user,
        "trace publish home.temp",
        6,
        &["may not subscribe to `home.temp`", "subscribe = ["],
    );
}

#[test]
fn hung_node_is_reported() {
    let user = User::new();
    let [_node, b] = two(&user, [&[], &[]]);
    let _wanted = at_b(&user, &["subscribe", "jobs.new", "--group", "workers"]);
    eventually_prints(&user, "trace publish jobs.new", 0, &["accepted for queue group `workers`"]);
    b.signal("STOP");
    let printed = user.ctl(&["trace", "publish", "jobs.new", "--timeout", "300ms"]);
    // The second reason applies once the node has been declared dead.
    let reasons = ["why: no member of queue group `workers` was reached", "why: node `b`"];
    assert!(
        printed.code() != 0 && reasons.iter().any(|reason| printed.stdout().contains(reason)),
        "{printed:?}"
    );
}
