//! `trace` names each thing that keeps a message or a call from arriving, and what helps.

use std::fs;

use crate::support::{NodeProcess, Stream, User};
use crate::typed::{says, soon_says};

/// `node`, which traces, and `b`.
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
    says(user, &format!("--node {node} config set security.policy_file {node}.toml"), 0, &[]);
}

#[test]
fn a_node_that_is_alone_or_in_another_realm() {
    let user = User::new();
    let _node = user.start("node", &["--realm", "one", "--realm", "two"]);
    for args in ["trace publish home.temp 1", "trace call text.upper"] {
        says(&user, args, 4, &["why: this node knows no other member", "try: `macula_ctl check`"]);
    }
    let outside = ["not in realm `three`, but in `one`, `two`", "start the node with `--realm three`"];
    says(&user, "trace publish home.temp 1 --realm three", 10, &outside);
}

#[test]
fn filters_realms_and_patterns() {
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
    soon_says(&user, cold, 10, &["no, filtered", filtered, "nobody took it, though somebody subscribes"]);
    soon_says(&user, "trace publish garden.rain", 4, &["no, another realm", "use that realm: `--realm two`"]);
    soon_says(&user, "trace publish cellar.flood", 4, &["start this node with `--realm three` too"]);
    soon_says(&user, "trace publish attic.a.b", 4, &["no, another name", "`*` stands for one segment"]);
    soon_says(
        &user,
        "trace publish zzz.qqq",
        4,
        &["has anything like `zzz.qqq`", "macula_ctl subscriptions"],
    );

    let _all = user.stream(&["subscribe", "home.temp"], "Ctrl-C");
    soon_says(&user, cold, 10, &[filtered, "1 node took it, but not everybody who subscribes"]);
    soon_says(&user, r#"trace publish home.temp '{"t":11}'"#, 0, &["2 nodes took it"]);
    assert_eq!(warm.json()["payload"]["t"], 11, "it got none of the others");
}

#[test]
fn handlers_that_fail_hang_or_are_full() {
    let user = User::new();
    let _nodes = two(&user, [&[], &[]]);
    let _fails = at_b(&user, &["serve", "job.fails", "--exec", "false"]);
    let hang =
        |name| at_b(&user, &["serve", name, "--concurrency", "1", "--exec", "tail", "--", "-f", "/dev/null"]);
    let offers = [hang("job.late"), hang("job.full")];
    soon_says(&user, "trace call job.fails", 7, &["why: the handler failed", "its program says more"]);
    let late = ["why: no result within 300ms", "wait for longer with `--timeout`"];
    soon_says(&user, "trace call job.late --to b --timeout 300ms", 5, &late);

    let mut waits = user.command(&["--node", "b", "call", "job.full", "--timeout", "2m"]).spawn().unwrap();
    soon_says(&user, "--node b registrations", 0, &["job.full default 1 1"]);
    let full = ["it is full", "why: node `b` is at its limit", "serve --concurrency"];
    soon_says(&user, "trace call job.full --dry-run", 10, &full);
    soon_says(&user, "trace call job.full", 8, &full);
    for offer in offers {
        offer.signal("TERM");
        assert_eq!(offer.wait(), Some(0));
    }
    assert_eq!(waits.wait().unwrap().code(), Some(10), "its provider was stopped");
}

#[test]
fn the_policy_of_either_node() {
    let user = User::new();
    let _nodes = two(&user, [&[], &[]]);
    let _wanted =
        [at_b(&user, &["subscribe", "home.temp"]), at_b(&user, &["serve", "text.same", "--exec", "cat"])];
    enforce(&user, "b", "[everybody]\nsubscribe = [\"home.#\"]\nregister = [\"#\"]\n");
    for (args, rule) in
        [("publish home.temp", "publish = [\"home.temp\"]"), ("call text.same", "call = [\"text.same\"]")]
    {
        let theirs = ["no, forbidden", "why: the policy of node `b` forbids it", rule];
        soon_says(&user, &format!("trace {args}"), 6, &theirs);
        soon_says(&user, &format!("trace {args} --dry-run"), 6, &theirs);
        says(&user, &format!("--node b trace {args}"), 6, &["why: this node's policy forbids it", rule]);
    }
    soon_says(
        &user,
        "trace call other.thing",
        4,
        &["node `b` does not say what it has, as its policy forbids"],
    );

    enforce(&user, "node", "[everybody]\npublish = [\"#\"]\n");
    soon_says(&user, "trace publish home.temp", 6, &["may not subscribe to `home.temp`", "subscribe = ["]);
}

#[test]
fn a_node_that_hangs() {
    let user = User::new();
    let [_node, b] = two(&user, [&[], &[]]);
    let _wanted = at_b(&user, &["subscribe", "jobs.new", "--group", "workers"]);
    soon_says(&user, "trace publish jobs.new", 0, &["taken for queue group `workers`"]);
    b.signal("STOP");
    let said = user.ctl(&["trace", "publish", "jobs.new", "--timeout", "300ms"]);
    // The second, once the node is known to be dead.
    let reasons = ["why: no member of queue group `workers` was reached", "why: node `b`"];
    assert!(said.code() != 0 && reasons.iter().any(|reason| said.stdout().contains(reason)), "{said:?}");
}
