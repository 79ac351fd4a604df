//! Member names, tags and membership events.

use std::io::{BufRead, BufReader, Read, Write};
use std::path::Path;

use crate::support::{AdminStream, User, connect_admin};
use macula_testkit::blocking::wait_until;
use serde_json::{Value, json};

/// Sends a raw HTTP/1.0 request, so that the node closes the connection after the response.
fn request(socket: &Path, head: &str, body: &str) -> BufReader<AdminStream> {
    let mut stream = connect_admin(socket);
    let kind = "Content-Type: application/json";
    write!(stream, "{head} HTTP/1.0\r\nHost: n\r\n{kind}\r\nContent-Length: {}\r\n\r\n{body}", body.len())
        .unwrap();
    BufReader::new(stream)
}

/// Finds a member's row by id.
fn row<'a>(members: &'a Value, id: &str) -> Option<&'a Value> {
    members.as_array().unwrap().iter().find(|row| row["id"] == id)
}

#[test]
fn tag_changes_reach_other_nodes() {
    let user = User::new();
    let a = user.start("a", &["--tag", "zone=eu-west", "--tag", "role=edge"]);
    let _b = user.start("b", &["--join", &a.addr()]);
    let seen = |tags: Value| {
        let is_so = |members: &Value| row(members, &a.id()).is_some_and(|row| row["tags"] == tags);
        user.wait_for(&["--node", "b", "members"], &format!("tagged {tags}"), is_so);
    };
    seen(json!({ "zone": "eu-west", "role": "edge" }));
    let table = user.ctl(&["--node", "b", "members"]).stdout();
    assert!(table.contains("role=edge,zone=eu-west"), "{table}");
    let alive_for = |members: &Value| row(members, &a.id()).and_then(|row| row["since_s"].as_u64());
    user.wait_for(&["--node", "b", "members"], "a member age of 3 s", |members| {
        alive_for(members) >= Some(3)
    });

    let set = user.ctl(&["--node", "a", "tags", "set", "zone=eu-north", "rack=7"]);
    assert_eq!(set.code(), 0, "{}", set.stderr());
    seen(json!({ "zone": "eu-north", "role": "edge", "rack": "7" }));
    assert!(
        alive_for(&user.json(&["--node", "b", "members"])) >= Some(3),
        "a tag change does not reset the member's age"
    );
    let left = user.json(&["--node", "a", "tags", "remove", "role", "rack"]);
    assert_eq!(left, json!([{ "name": "zone", "value": "eu-north" }]));
    seen(json!({ "zone": "eu-north" }));
    assert_eq!(user.json(&["--node", "a", "tags", "list"]), left);
    let entry = user.json(&["--node", "a", "config", "get", "node.tags"]);
    assert_eq!(
        (&entry["value"], &entry["source"]),
        (&json!(["zone=eu-north"]), &json!("changed at run time"))
    );
    assert_eq!(user.ctl(&["--node", "a", "config", "set", "node.tags", "k=1,l=2"]).code(), 0);
    seen(json!({ "k": "1", "l": "2" }));
}

#[test]
fn invalid_tags_are_rejected() {
    let user = User::new();
    let _a = user.start("a", &["--tag", "zone=eu-west"]);
    let too_long = format!("zone={}", "x".repeat(509));
    let comma = "zone=a,b";
    for (args, code, rule) in [
        (&["set", too_long.as_str()][..], 2, "names and values must have at most 512 bytes in total"),
        (&["set", "role=edge", comma], 2, "',' is not allowed in the value of `zone`"),
        (&["set", "my zone=x"], 2, "' ' is not allowed in the name of `my zone=x`"),
        (&["set", "zone"], 2, "expected NAME=VALUE"),
        (&["remove", "zone", "role"], 4, "this node has no tag `role`"),
        (&["set"], 2, "<NAME=VALUE>"),
    ] {
        let outcome = user.ctl(&[&["--node", "a", "tags"], args].concat());
        assert_eq!(outcome.code(), code, "{args:?}: {}", outcome.stderr());
        assert!(outcome.stderr().contains(rule), "{args:?}: {}", outcome.stderr());
    }
    assert_eq!(user.json(&["--node", "a", "tags", "list"]), json!([{ "name": "zone", "value": "eu-west" }]));
    let start = user.ctl(&["start", "--name", "b", "--tag", "a=1", "--tag", "a=2"]);
    assert_eq!(start.code(), 2, "{}", start.stderr());
    assert!(start.stderr().contains("no name may be given twice"), "{}", start.stderr());
}

#[test]
fn departed_node_reports_its_state() {
    let user = User::new();
    let a = user.start("a", &[]);
    assert_eq!(user.json(&["--node", "a", "status"])["mesh"], "alone");
    let _b = user.start("b", &["--join", &a.addr()]);
    user.wait_for_members("a", 2);
    user.wait_for(&["--node", "b", "status"], "joined", |status| status["mesh"] == "joined");
    // Wait long enough to distinguish the uptime from the time since leaving.
    user.wait_for(&["--node", "b", "status"], "up for 3 s", |status| status["uptime_s"].as_u64() >= Some(3));
    assert_eq!(user.ctl(&["--node", "b", "leave"]).code(), 0);
    let status = user.json(&["--node", "b", "status"]);
    assert_eq!((&status["mesh"], &status["members"]), (&json!("left"), &json!(1)));
    let shown = user.ctl(&["--node", "b", "status"]).stdout();
    assert!(shown.contains("left; `macula_ctl join ADDR`"), "{shown}");
    let own = user.json(&["--node", "b", "members"])[0].clone();
    let uptime = user.json(&["--node", "b", "status"])["uptime_s"].as_u64().unwrap();
    assert_eq!(own["state"], "left");
    assert!(own["since_s"].as_u64().unwrap() + 2 < uptime, "{own}: up for {uptime} s");
    assert_eq!(user.ctl(&["--node", "b", "join", &a.addr()]).code(), 0);
    assert_eq!(user.json(&["--node", "b", "status"])["mesh"], "joined");
}

#[test]
fn watch_reports_joins_and_departures() {
    let user = User::new();
    let a = user.start("a", &[]);
    let mut watch = user.stream(&["--node", "a", "members", "--watch", "-o", "ndjson"], "watching");
    let mut table = user.stream(&["--node", "a", "members", "--watch"], "watching");
    let first = watch.json();
    assert!(first["at_ms"].as_u64() > Some(1_700_000_000_000), "{first}");
    assert_eq!((&first["event"], &first["members"][0]["is_self"]), (&json!("members"), &json!(true)));
    assert!(table.line().trim_start().starts_with("ID "), "the list comes first");
    assert!(table.line().contains("(this node)"));
    let b = user.start("b", &["--join", &a.addr()]);
    let c = user.start("c", &["--join", &a.addr()]);
    let b_id = b.id();
    let c_id = c.id();
    let mut until = |event: &str, id: &str| loop {
        let seen = watch.json();
        if seen["event"] == event && seen["id"] == id {
            return seen;
        }
    };
    until("joined", &b_id);
    user.wait_for_members("b", 3);
    assert_eq!(user.ctl(&["--node", "b", "tags", "set", "zone=x"]).code(), 0);
    assert_eq!(until("updated", &b_id)["tags"]["zone"], "x");
    assert_eq!(user.ctl(&["--node", "b", "stop"]).code(), 0);
    assert_eq!(until("left", &b_id)["state"], "left");
    c.kill();
    until("suspected", &c_id);
    assert_eq!(until("confirmed", &c_id)["state"], "dead");

    let short: String = c_id.chars().take(10).collect();
    let dead = std::iter::repeat_with(|| table.line()).find(|line| line.contains("Z  confirmed dead"));
    assert!(dead.as_ref().is_some_and(|line| line.contains(&short)), "{dead:?}");
    let logged = |what: &str, id: &str| {
        let log = std::fs::read_to_string(user.log("a")).unwrap();
        log.lines().any(|line| line.contains(" INFO ") && line.contains(what) && line.contains(&id[..10]))
    };
    wait_until("both departures are logged", || logged("has left", &b_id) && logged("is dead", &c_id));

    assert_eq!(user.json(&["--node", "a", "members"]).as_array().unwrap().len(), 1);
    let all = user.json(&["--node", "a", "members", "--all"]);
    let states = [&b_id, &c_id].map(|id| row(&all, id).map(|row| row["state"].clone()));
    assert_eq!(states, [Some(json!("left")), Some(json!("dead"))], "{all:#}");
    assert_eq!(row(&all, &b_id).unwrap()["addrs"], json!([b.addr()]), "the last known address is kept");
    assert_eq!(user.ctl(&["members", "--all", "--watch"]).code(), 2);
    let _c = user.start("c", &["--join", &a.addr()]);
    wait_until("its return is logged", || logged("is back", &c_id));
}

#[test]
fn slow_watcher_sees_how_many_events_it_missed() {
    let user = User::new();
    let node = user.start("node", &[]);
    let mut idle = request(&node.socket(), "GET /v1/members/events", "");
    let mut line = String::new();
    while !line.starts_with('{') {
        line.clear();
        assert_ne!(idle.read_line(&mut line).unwrap(), 0);
    }
    const CHANGES: u64 = 6_000;
    let filler = "x".repeat(500);
    for n in 1..=CHANGES {
        let body = json!({ "set": { "n": n.to_string(), "f": filler } }).to_string();
        let mut answer = String::new();
        request(&node.socket(), "PATCH /v1/tags", &body).read_to_string(&mut answer).unwrap();
        assert!(answer.contains("200 OK"), "{answer}");
    }
    let mut got = 0;
    let mut lost = 0;
    let mut lists = 0;
    while got + lost < CHANGES {
        line.clear();
        assert_ne!(idle.read_line(&mut line).unwrap(), 0);
        let Ok(event) = serde_json::from_str::<Value>(&line) else { continue };
        match event["event"].as_str() {
            Some("updated") => got += 1,
            Some("lagged") => lost += event["lost"].as_u64().unwrap(),
            Some("members") => {
                lists += 1;
                assert_eq!(event["members"][0]["tags"]["n"], CHANGES.to_string(), "the list is fresh");
            }
            _ => {}
        }
    }
    assert_eq!(got + lost, CHANGES, "{got} read, {lost} reported as lost");
    assert!(lost > 0 && lists > 0, "{lost} lost, {lists} lists");
}

#[test]
fn duplicate_node_stands_by_until_it_has_its_own_key() {
    let user = User::new();
    let hub = user.start("hub", &[]);
    let dirs = [user.home().join("a"), user.home().join("b")];
    let start = |n: usize| {
        let name = ["a", "b"][n];
        user.start(name, &["--data-dir", dirs[n].to_str().unwrap(), "--join", &hub.addr()])
    };
    let original = start(0);
    user.wait_for_members("hub", 2);
    // If two nodes start within half a second, either may be treated as the original.
    user.wait_for(&["--node", "a", "status"], "one second of uptime", |status| {
        status["uptime_s"].as_u64() >= Some(1)
    });
    std::fs::create_dir(&dirs[1]).unwrap();
    std::fs::copy(dirs[0].join("node.key"), dirs[1].join("node.key")).unwrap();
    let copy = start(1);
    assert_eq!(original.id(), copy.id());
    let health = |node: &str| user.json(&["--node", node, "status"])["health"].as_str().unwrap().to_owned();
    wait_until("the copy stands by", || health("b").starts_with("unhealthy"));
    let reported = health("b");
    let key = dirs[1].join("node.key");
    for word in ["another process uses this node's key", &original.addr(), key.to_str().unwrap()] {
        assert!(reported.contains(word), "{reported}: no {word}");
    }
    assert_eq!((health("a").as_str(), health("hub").as_str()), ("healthy", "healthy"));
    let members = user.json(&["--node", "hub", "members"]).to_string();
    assert!(members.contains(&original.addr()) && !members.contains(&copy.addr()), "{members}");
    copy.kill();
    std::fs::remove_file(key).unwrap();
    let _own = start(1);
    user.wait_for_members("hub", 3);
}

#[test]
fn unambiguous_names_select_nodes() {
    let user = User::new();
    let other = User::new();
    let edge = user.start("edge", &[]);
    let core = user.start("core", &["--join", &edge.addr()]);
    let twin = other.start("edge", &["--join", &edge.addr()]);
    user.wait_for_members("core", 3);
    let members = user.json(&["--node", "core", "members"]);
    for (node, name) in [(&edge, "edge"), (&core, "core"), (&twin, "edge")] {
        assert_eq!(row(&members, &node.id()).unwrap()["name"], name);
    }
    let table = user.ctl(&["--node", "core", "members"]).stdout();
    assert!(table.lines().any(|line| line.contains(&twin.id()[..10]) && line.contains(" edge ")), "{table}");
    let serve = ["--node", "core", "serve", "x.cat", "--exec", "cat"];
    let _serving = user.stream(&serve, "serving x.cat");
    let call = |to: &str| user.ctl(&["--node", "edge", "call", "x.cat", "42", "--to", to]);
    assert_eq!(call("core").stdout().trim(), "42", "{}", call("core").stderr());
    let refused = call("edge");
    assert_eq!(refused.code(), 2, "{}", refused.stderr());
    assert!([&edge, &twin].iter().all(|node| refused.stderr().contains(&node.id())), "{}", refused.stderr());
}
