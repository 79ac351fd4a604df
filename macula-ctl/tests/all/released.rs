//! Data written by a release still opens, and its routes and metrics still exist.
//!
//! The files in `tests/released` are named after the release's commit. Run `record.sh` there to record a new
//! release.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::Command;

use macula_testkit::{TIMEOUT, blocking, reserve_addr};
use serde_json::{Value, json};

use crate::gateway::Device;
use crate::support::{NodeProcess, User, connect_admin};

/// Nodes in the `fb0b506` data: three voters that lost power together after committing 203 entries to the log
/// `orders` and 5,000 to `numbers`.
const NODES: [(&str, &str); 3] = [
    ("a", "4wquu6kgqzwoiopet6nkzkzdwnc5i6qiubuh5gajcuodjlq4n37a"),
    ("b", "jbipxwpycz3ufindnpbksfvaj5xx5t77bx4tdglzkzwuvb5iwqjq"),
    ("c", "wzltoh3kxatl367co3fuxpwre6jzgze4r2yuhnq62rmxfev464vq"),
];

/// Reads all entries of a log.
fn entries(user: &User, node: &str, log: &str) -> Vec<String> {
    let mut entries: Vec<String> = Vec::new();
    loop {
        let from = entries.len().to_string();
        let page = user.json(&["--node", node, "log", "read", log, "--from", &from]);
        let page = page.as_array().unwrap();
        if page.is_empty() {
            return entries;
        }
        assert_eq!(page[0]["offset"], entries.len());
        entries.extend(page.iter().map(|entry| entry["payload"].as_str().unwrap().to_owned()));
    }
}

fn unpacked(user: &User, commit: &str) -> PathBuf {
    let archive = format!("{}/tests/released/data-{commit}.tar.gz", env!("CARGO_MANIFEST_DIR"));
    let directory = user.home().join("released");
    std::fs::create_dir(&directory).unwrap();
    let status = Command::new("tar").arg("-xzf").arg(archive).arg("-C").arg(&directory).status().unwrap();
    assert!(status.success());
    directory
}

fn start(user: &User, directory: &Path, name: &str, seed: Option<&NodeProcess>) -> NodeProcess {
    let data = directory.join(name).display().to_string();
    let seed = seed.map(NodeProcess::addr);
    let join = seed.iter().flat_map(|seed| ["--join", seed]);
    user.start(name, &["--data-dir", &data].into_iter().chain(join).collect::<Vec<_>>())
}

#[test]
fn three_released_voters_keep_all_acknowledged_entries() {
    let user = User::new();
    let directory = unpacked(&user, "fb0b506");
    let a = start(&user, &directory, "a", None);
    let nodes = [start(&user, &directory, "b", Some(&a)), start(&user, &directory, "c", Some(&a)), a];
    for node in &nodes {
        assert!(NODES.contains(&(node.name.as_str(), node.id().as_str())), "{} has another id", node.name);
    }
    user.wait_for(&["--node", "a", "raft", "status"], "led", |groups| groups[0]["leader"].is_string());
    let appended = user.ctl(&["--node", "b", "log", "append", "orders", "after"]);
    assert_eq!(appended.code(), 0, "{}", appended.stderr());
    let orders = entries(&user, "a", "orders");
    let numbered = (1..=200).map(|order| format!(r#"{{"order":{order}}}"#));
    let expected = ["one", "two", "three"].map(String::from).into_iter().chain(numbered);
    assert_eq!(orders, expected.chain(["after".into()]).collect::<Vec<_>>());
    let numbers = entries(&user, "c", "numbers");
    assert_eq!(numbers, (1..=5_000).map(|number: u32| number.to_string()).collect::<Vec<_>>());
}

/// Starts a node with its recorded data directory and these variables.
fn launch(user: &User, directory: &Path, name: &str, env: &[(&str, &str)]) -> NodeProcess {
    let data = directory.join(name).display().to_string();
    let args = ["start", "--name", name, "--listen", "127.0.0.1:0", "-o", "ndjson", "--data-dir", &data];
    user.launch(name, &args, env)
}

/// Starts the nodes `a` and `b` in a release's data, which `record.sh` filled and then killed. Node `a` opens all
/// plain listeners.
fn start_closed_mesh(user: &User, directory: &Path) -> [NodeProcess; 2] {
    let env = [
        ("MACULA_GATEWAY_MQTT", "0"),
        ("MACULA_GATEWAY_HTTP", "0"),
        ("MACULA_GATEWAY_SESSION_EXPIRY_MAX", "3650d"),
        ("MACULA_ADMIN_HTTP", "0"),
        ("MACULA_PLUGINS_ENABLED", "true"),
    ];
    let a = launch(user, directory, "a", &env);
    let b = start(user, directory, "b", Some(&a));
    user.wait_for_members("a", 2);
    [a, b]
}

/// Starts all nodes in a release's data: `a`, `b`, and `cloud`, to which `a` has a link and a bridge.
fn start_linked_meshes(user: &User, commit: &str) -> [NodeProcess; 3] {
    let directory = unpacked(user, commit);
    let http = reserve_addr().to_string();
    let mqtt = reserve_addr().to_string();
    let cloud =
        launch(user, &directory, "cloud", &[("MACULA_GATEWAY_HTTP", &http), ("MACULA_GATEWAY_MQTT", &mqtt)]);
    let links = format!(
        "[cloud]\nurl = 'http://{http}'\nsend = ['meter.#']\nreceive = ['commands.#']\nprefix_there = 'linked'\n\
         [bridge.cloud]\nurl = 'mqtt://{mqtt}'\n\
         topics = [{{ filter = 'meter/#', qos = 1, prefix_there = 'bridged/' }}]\n"
    );
    std::fs::write(directory.join("a/links.toml"), links).unwrap();
    let [a, b] = start_closed_mesh(user, &directory);
    [a, b, cloud]
}

/// Returns the address of one of node `a`'s gateway listeners.
fn listener(user: &User, key: &str) -> String {
    let status = user.json(&["--node", "a", "status"]);
    let listener = status["doors"].as_array().unwrap().iter().find(|listener| listener["key"] == key);
    listener.unwrap()["addr"].as_str().unwrap().to_owned()
}

/// Sends a request without a body, and returns the whole response.
fn request(mut stream: impl Read + Write, line: &str, headers: &str) -> String {
    stream.write_all(format!("{line} HTTP/1.0\r\nHost: localhost\r\n{headers}\r\n").as_bytes()).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response
}

fn status(response: &str) -> u16 {
    response.split(' ').nth(1).unwrap().parse().unwrap()
}

#[test]
fn mesh_of_09837065_keeps_state_retained_values_log_and_tickets() {
    let user = User::new();
    let _nodes = start_closed_mesh(&user, &unpacked(&user, "09837065"));
    assert_mesh_data(&user);
}

#[test]
fn mesh_of_5d18abd9_keeps_state_retained_values_log_and_tickets() {
    assert_mesh_data_and_blob("5d18abd9");
}

/// The retained values are only in `state.redb.journal`.
#[test]
fn mesh_of_b024921c_keeps_state_retained_values_log_and_tickets() {
    assert_mesh_data_and_blob("b024921c");
}

#[test]
fn mesh_of_91fb3ceb_keeps_state_retained_values_log_and_tickets() {
    assert_mesh_data_and_blob("91fb3ceb");
}

#[test]
fn mesh_of_0ac59d83_keeps_state_retained_values_log_and_tickets() {
    assert_mesh_data_and_blob("0ac59d83");
}

fn assert_mesh_data_and_blob(commit: &str) {
    let user = User::new();
    let _nodes = start_linked_meshes(&user, commit);
    assert_mesh_data(&user);
    for node in ["a", "b"] {
        let mut values = user.stream(
            &["--node", node, "subscribe", "camera.picture", "--retained", "-o", "ndjson"],
            "subscribed",
        );
        assert_eq!(values.json()["payload"], "0123456789".repeat(10_000), "the blob at {node}");
    }
}

/// Checks the shared state, retained values, log and tickets that `record.sh` stores.
fn assert_mesh_data(user: &User) {
    let text = |payload: &str| json!({ "encoding": "text", "payload": payload });
    let retained: BTreeSet<_> = (1..=49).map(|n| (format!("room.{n}"), format!("value {n}"))).collect();
    for node in ["a", "b"] {
        let objects = user.json(&["--node", node, "state", "list"]);
        let names: Vec<_> = objects.as_array().unwrap().iter().map(|object| &object["name"]).collect();
        assert_eq!(names, ["colour", "present", "room", "visits"], "at {node}");
        assert_eq!(objects[0]["payload"], "green");
        assert_eq!(objects[1]["elements"], json!([text("ada"), text("eve")]));
        assert_eq!(objects[2]["fields"][0]["payload"], "21.5");
        assert_eq!(objects[3]["count"], 7);

        let found = user.json(&["--node", node, "retained", "room.#"]);
        let field = |value: &Value, name: &str| value[name].as_str().unwrap().to_owned();
        let values = found["values"].as_array().unwrap().iter();
        let values: BTreeSet<_> =
            values.map(|value| (field(value, "topic"), field(value, "payload"))).collect();
        assert_eq!(values, retained, "at {node}");
    }
    user.wait_for(&["--node", "a", "raft", "status"], "led", |groups| groups[0]["leader"].is_string());
    assert_eq!(entries(user, "b", "orders"), ["one", "two", "three"]);
    assert_eq!(user.json(&["--node", "a", "mesh", "show"])["closed"], true);
    assert_eq!(user.json(&["--node", "b", "cert", "show"])["roles"], json!(["sensor"]));
    let tickets = user.json(&["--node", "a", "invite", "list"]);
    assert!(tickets.as_array().unwrap().iter().any(|ticket| ticket["count"] == 3), "{tickets}");
}

#[test]
fn gateway_of_09837065_keeps_users_tokens_and_queued_messages() {
    let user = User::new();
    let _nodes = start_closed_mesh(&user, &unpacked(&user, "09837065"));
    assert_gateway_data(&user, 100);
}

/// Messages 1 to 60 were queued in memory, the next 40 on disk, and the last ten in the outbox of `b`.
#[test]
fn gateway_of_5d18abd9_keeps_users_tokens_and_queued_messages() {
    let user = User::new();
    let _nodes = start_linked_meshes(&user, "5d18abd9");
    assert_gateway_data(&user, 110);
}

#[test]
fn gateway_of_b024921c_keeps_users_tokens_and_queued_messages() {
    let user = User::new();
    let _nodes = start_linked_meshes(&user, "b024921c");
    assert_gateway_data(&user, 110);
}

#[test]
fn gateway_of_91fb3ceb_keeps_users_tokens_and_queued_messages() {
    let user = User::new();
    let _nodes = start_linked_meshes(&user, "91fb3ceb");
    assert_gateway_data(&user, 110);
}

#[test]
fn gateway_of_0ac59d83_keeps_users_tokens_and_queued_messages() {
    let user = User::new();
    let _nodes = start_linked_meshes(&user, "0ac59d83");
    assert_gateway_data(&user, 110);
}

/// Checks the user and the token that `record.sh` creates, and that each session has `queued` messages.
fn assert_gateway_data(user: &User, queued: u32) {
    let mqtt = listener(user, "gateway.mqtt");
    for client_id in ["away", "stalled"] {
        let (mut device, is_session_present) =
            Device::resume(&mqtt, client_id, Some(("anna", "a long secret")));
        assert!(is_session_present, "{client_id}");
        for n in 1..=queued {
            let (topic, payload) = device.receive();
            assert_eq!((topic.as_str(), payload), ("queued/reading", n.to_string()), "{client_id}");
        }
    }

    let console = user.json(&["--node", "a", "console", "--print"]);
    let addr = console["url"].as_str().unwrap().split('/').nth(2).unwrap().to_owned();
    let token = std::fs::read_to_string(user.home().join("released/token")).unwrap();
    let get = |token: &str| {
        let stream = TcpStream::connect(&addr).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        status(&request(stream, "GET /v1/status", &format!("Authorization: Bearer {token}\r\n")))
    };
    assert_eq!(get(token.trim()), 200);
    assert_eq!(get("another"), 401);
}

/// Checks that a durable subscription yields these numbers next, without a gap or a duplicate. Returns the messages.
#[track_caller]
fn assert_backlog(
    user: &User,
    node: &str,
    name: &str,
    pattern: &str,
    numbers: RangeInclusive<u32>,
) -> Vec<Value> {
    let count = numbers.clone().count();
    let is_complete = |list: &Value| {
        let subscription = list.as_array().unwrap().iter().find(|subscription| subscription["name"] == name);
        subscription.is_some_and(|subscription| subscription["messages"].as_u64() >= Some(count as u64))
    };
    user.wait_for(&["--node", node, "durable", "list"], &format!("{count} messages in {name}"), is_complete);
    let subscribe = ["--node", node, "subscribe", "--durable", name, pattern, "-o", "ndjson"];
    let mut subscriber = user.stream(&subscribe, "subscribed");
    let messages: Vec<Value> = numbers.clone().map(|_| subscriber.json()).collect();
    // The bridge's messages have no content type, so their payloads are strings.
    let number = |message: &Value| message["payload"].to_string().trim_matches('"').parse::<u32>().ok();
    let found: Vec<_> = messages.iter().map(number).collect();
    assert_eq!(found, numbers.map(Some).collect::<Vec<_>>(), "{name}");
    messages
}

#[test]
fn backlogs_of_5d18abd9_reach_every_kind_of_destination_once() {
    assert_every_backlog("5d18abd9");
}

#[test]
fn backlogs_of_b024921c_reach_every_kind_of_destination_once() {
    assert_every_backlog("b024921c");
}

#[test]
fn backlogs_of_91fb3ceb_reach_every_kind_of_destination_once() {
    assert_every_backlog("91fb3ceb");
}

#[test]
fn backlogs_of_0ac59d83_reach_every_kind_of_destination_once() {
    assert_every_backlog("0ac59d83");
}

/// Every destination had readings 1 to 10. Readings 11 to 20 were also in the queues of the link and the bridge, and 21
/// to 30 only in the outbox of `b`.
fn assert_every_backlog(commit: &str) {
    let user = User::new();
    let _nodes = start_linked_meshes(&user, commit);
    // A new reading must follow the stored ones, and shows that none of those arrives twice.
    user.json(&["--node", "b", "publish", "meter.kitchen", "31", "--ack"]);

    assert_backlog(&user, "a", "archive", "meter.#", 6..=31);
    assert_backlog(&user, "cloud", "linked", "linked.#", 1..=31);
    assert_backlog(&user, "cloud", "bridged", "bridged.#", 1..=31);
    assert_backlog(&user, "a", "commands", "commands.#", 1..=10);

    // The plugin counts its inputs in its state.
    let outputs = assert_backlog(&user, "a", "outputs", "out", 1..=31);
    assert_eq!(outputs[30]["headers"]["count"], "000031");
    assert_eq!(outputs[30]["headers"]["label"], "first");

    user.wait_for(&["--node", "a", "raft", "status"], "led", |groups| groups[0]["leader"].is_string());
    let read = ["--node", "a", "log", "read", "readings"];
    let log = user.wait_for(&read, "all readings", |entries| entries.as_array().unwrap().len() >= 31);
    let captured: Vec<&Value> = log.as_array().unwrap().iter().map(|entry| &entry["payload"]).collect();
    assert_eq!(json!(captured), json!((1..=31).collect::<Vec<u32>>()));

    let is_drained = |backlog: &Value| backlog["messages"] == 0 && backlog["dropped"] == 0;
    user.wait_for(&["--node", "b", "outbox"], "no backlog", |outbox| {
        outbox["backlogs"].as_array().unwrap().iter().all(is_drained)
    });
}

#[test]
fn site_of_b024921c_keeps_its_saved_configuration_and_deployed_policy() {
    assert_site_settings("b024921c");
}

#[test]
fn site_of_91fb3ceb_keeps_its_saved_configuration_and_deployed_policy() {
    assert_site_settings("91fb3ceb");
}

#[test]
fn site_of_0ac59d83_keeps_its_saved_configuration_and_deployed_policy() {
    assert_site_settings("0ac59d83");
}

/// The node runs alone, so that it cannot get the policy from another member.
fn assert_site_settings(commit: &str) {
    let user = User::new();
    let _b = launch(&user, &unpacked(&user, commit), "b", &[]);
    for (key, value) in [
        ("security.policy_from_mesh", json!(true)),
        ("admin.remote", json!("off")),
        ("node.tags", json!(["zone=garden"])),
    ] {
        let entry = user.json(&["--node", "b", "config", "get", key]);
        assert_eq!((&entry["value"], &entry["source"]), (&value, &json!("saved")), "{key}");
    }
    assert_deployed_policy(&user, "b");
}

fn assert_deployed_policy(user: &User, node: &str) {
    assert_eq!(user.ctl(&["--node", node, "publish", "forbidden.topic", "1"]).code(), 6);
    assert_eq!(user.ctl(&["--node", node, "publish", "other.topic", "1"]).code(), 0);
}

#[test]
fn server_of_b024921c_keeps_absent_sites_and_losses() {
    assert_server_records("b024921c", "0.2.0");
}

#[test]
fn server_of_91fb3ceb_keeps_absent_sites_and_losses() {
    assert_server_records("91fb3ceb", "0.3.0");
}

#[test]
fn server_of_0ac59d83_keeps_absent_sites_and_losses() {
    assert_server_records("0ac59d83", "0.4.0");
}

fn assert_server_records(commit: &str, version: &str) {
    let user = User::new();
    let _a = launch(&user, &unpacked(&user, commit), "a", &[]);
    assert_absent_sites(&user, version);
    let losses = user.json(&["--node", "a", "durable", "losses"]);
    let [loss] = &losses.as_array().unwrap()[..] else { panic!("{losses}") };
    assert_eq!(json!([loss["name"], loss["reason"], loss["messages"]]), json!(["small", "full", 4]));
}

/// Checks what `a` remembers of the other sites while it runs alone.
fn assert_absent_sites(user: &User, version: &str) {
    let sites = user.json(&["--node", "a", "sites", "--cached"]);
    for (name, state) in [("b", "missing"), ("shed", "left")] {
        let site = sites.as_array().unwrap().iter().find(|site| site["name"] == name);
        let found = site.map(|site| json!([site["state"], site["version"], site["health"]]));
        assert_eq!(found, Some(json!([state, version, "healthy"])), "{name} in {sites}");
    }
}

#[test]
fn backup_of_b024921c_is_restored() {
    assert_restores("b024921c", "0.2.0");
}

#[test]
fn backup_of_91fb3ceb_is_restored() {
    assert_restores("91fb3ceb", "0.3.0");
}

#[test]
fn backup_of_0ac59d83_is_restored() {
    assert_restores("0ac59d83", "0.4.0");
}

/// The backup has format 1, and was taken when every destination had readings 1 to 10.
fn assert_restores(commit: &str, version: &str) {
    let user = User::new();
    let released = unpacked(&user, commit);
    let directory = user.home().join("restored");
    let backup = released.join("a.tar").display().to_string();
    user.json(&["restore", &backup, "--data-dir", &directory.join("a").display().to_string()]);
    let key = |directory: &Path| std::fs::read(directory.join("a/node.key")).unwrap();
    assert_eq!(key(&directory), key(&released));

    let _a = launch(&user, &directory, "a", &[]);
    assert_eq!(user.json(&["--node", "a", "mesh", "show"])["closed"], true);
    assert_eq!(user.json(&["--node", "a", "state", "list"])[0]["payload"], "green");
    assert_eq!(user.json(&["--node", "a", "retained", "room.#"])["values"].as_array().unwrap().len(), 49);
    assert_backlog(&user, "a", "archive", "meter.#", 6..=10);
    assert_deployed_policy(&user, "a");
    assert_absent_sites(&user, version);
}

/// The `macula_ctl` of 0.2.0 and 0.3.0 sends no `User-Agent`, and discards a backup with a later version.
#[test]
fn backup_has_a_version_that_a_released_client_accepts() {
    let user = User::new();
    let node = user.start("a", &[]);
    let mut stream = connect_admin(&node.socket());
    stream.write_all(b"GET /v1/backup HTTP/1.0\r\nHost: node\r\n\r\n").unwrap();
    let mut response = Vec::new();
    stream.read_to_end(&mut response).unwrap();
    let version = concat!("\"version\": \"0.2.0+", env!("CARGO_PKG_VERSION"), "\"");
    assert!(String::from_utf8_lossy(&response).contains(version));
}

/// Checks that each line of `routes` names a route. `connect` opens a connection to the API.
fn assert_routes<S: Read + Write>(routes: &str, connect: impl Fn() -> S) {
    for line in routes.lines() {
        let (method, path) = line.split_once(' ').unwrap();
        // No route supports TRACE, so the response lists the methods that the path allows.
        let response = request(connect(), &format!("TRACE {}", path.replace(['{', '}'], "")), "");
        assert_eq!(status(&response), 405, "{path}");
        let allowed = response.lines().find_map(|line| line.strip_prefix("allow: ")).unwrap_or_default();
        assert!(allowed.split(',').any(|allowed| allowed == method), "{line}: only {allowed}");
    }
    assert_eq!(status(&request(connect(), "TRACE /v1/none", "")), 404);
}

#[test]
fn every_released_route_and_metric_exists() {
    let user = User::new();
    let [a, _b, _cloud] = start_linked_meshes(&user, "0ac59d83");
    for routes in [
        include_str!("../released/routes-fb0b506.txt"),
        include_str!("../released/routes-09837065.txt"),
        include_str!("../released/routes-5d18abd9.txt"),
        include_str!("../released/routes-b024921c.txt"),
        include_str!("../released/routes-91fb3ceb.txt"),
        include_str!("../released/routes-0ac59d83.txt"),
    ] {
        assert_routes(routes, || connect_admin(&a.socket()));
    }
    let http = listener(&user, "gateway.http");
    for routes in [
        include_str!("../released/gateway-routes-09837065.txt"),
        include_str!("../released/gateway-routes-5d18abd9.txt"),
        include_str!("../released/gateway-routes-b024921c.txt"),
        include_str!("../released/gateway-routes-91fb3ceb.txt"),
        include_str!("../released/gateway-routes-0ac59d83.txt"),
    ] {
        assert_routes(routes, || TcpStream::connect(&http).unwrap());
    }

    // Labelled metrics only appear after their first event.
    let (mut device, _) =
        Device::resume(&listener(&user, "gateway.mqtt"), "away", Some(("anna", "a long secret")));
    device.receive();
    user.wait_for(&["--node", "a", "raft", "status"], "led", |groups| groups[0]["leader"].is_string());
    user.json(&["--node", "a", "log", "append", "orders", "four"]);
    let _subscriber = user.stream(&["--node", "b", "subscribe", "news"], "subscribed");
    user.json(&["--node", "a", "publish", "news", "today", "--ack"]);
    user.json(&["--node", "a", "publish", "flood", &"x".repeat(10_000), "--ack"]);
    assert_eq!(user.ctl(&["--node", "b", "stop"]).code(), 0);
    let names = concat!(
        include_str!("../released/metrics-09837065.txt"),
        include_str!("../released/metrics-5d18abd9.txt"),
        include_str!("../released/metrics-b024921c.txt"),
        include_str!("../released/metrics-91fb3ceb.txt"),
        include_str!("../released/metrics-0ac59d83.txt")
    );
    blocking::wait_for("all released metrics exist", || {
        let metrics = user.ctl(&["--node", "a", "metrics"]).stdout();
        let missing: Vec<_> =
            names.lines().filter(|name| !metrics.contains(&format!("# TYPE {name} "))).collect();
        if missing.is_empty() { Ok(()) } else { Err(missing) }
    });
}
