//! The `plugin` commands, and plugins on nodes that are updated, stopped and killed.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::thread;

use macula::plugin::{MODULE_BYTES_MAX, OBJECT_PREFIX};
use macula_testkit::blocking::wait_until;
use macula_testkit::{TIMEOUT, reserve_addr};
use serde_json::{Value, json};

use crate::support::{NodeProcess, Outcome, Stream, User};

const GUEST: &str = include_str!("plugins/guest.wat");

const ENABLED: (&str, &str) = ("MACULA_PLUGINS_ENABLED", "true");

/// Lets `plugin add` and `plugin rollback` wait for all reports on a busy machine.
const WAIT: &str = "--wait 30s";

/// Creates a user with the guest's module in `guest.wasm`.
fn user_with_guest() -> User {
    let user = User::new();
    fs::write(user.home().join("guest.wasm"), wat::parse_str(GUEST).unwrap()).unwrap();
    user
}

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

/// Runs a command line, and checks its exit code.
#[track_caller]
fn run(user: &User, line: &str, code: i32) -> Outcome {
    let outcome = user.ctl(&words(line));
    assert_eq!(outcome.code(), code, "{line}: {}{}", outcome.stdout(), outcome.stderr());
    outcome
}

#[track_caller]
fn assert_contains(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "`{part}` is missing:\n{text}");
    }
}

/// Starts a node with plugins enabled.
fn start(user: &User, name: &str, options: &str) -> NodeProcess {
    user.launch(name, &words(&format!("start --name {name} -o ndjson {options}")), &[ENABLED])
}

/// Waits until the plugin is in `condition` on `node`, as seen by the default node.
fn wait_for_condition(user: &User, node: &NodeProcess, condition: &str) {
    let is_reached = |plugin: &Value| plugin["conditions"][node.id()] == condition;
    user.wait_for(&words("plugin list relay"), &format!("{condition} on {}", node.name), is_reached);
}

fn subscribe(user: &User, options: &str) -> Stream {
    user.stream(&words(&format!("subscribe out -o ndjson {options}")), "subscribed to")
}

fn count_of(message: &Value) -> usize {
    message["headers"]["count"].as_str().unwrap().parse().unwrap()
}

/// Sends an HTTP/1.0 request, and returns the response's status and body.
fn http(addr: &str, line: &str, token: Option<&str>, body: &str) -> (u16, String) {
    let mut stream = TcpStream::connect(addr).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    let authorization = token.map(|token| format!("Authorization: Bearer {token}\r\n")).unwrap_or_default();
    let headers = format!("Host: {addr}\r\n{authorization}Content-Length: {}\r\n", body.len());
    stream.write_all(format!("{line} HTTP/1.0\r\n{headers}\r\n{body}").as_bytes()).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    (words(head)[1].parse().unwrap(), body.into())
}

/// Publishes 1, 2, 3 and so on to `raw.t` on the default node while `disturb` runs, and returns the last number.
///
/// Each message is repeated with the same id until it is acknowledged. `disturb` gets a function that waits for
/// a few more messages.
fn with_traffic(user: &User, disturb: impl FnOnce(&dyn Fn()) + Send) -> usize {
    let published = AtomicUsize::new(0);
    let wait_for_traffic = || {
        let before = published.load(Relaxed);
        wait_until("more messages are published", || published.load(Relaxed) >= before + 5);
    };
    thread::scope(|scope| {
        let disturber = scope.spawn(|| {
            wait_for_traffic();
            disturb(&wait_for_traffic);
            wait_for_traffic();
        });
        while !disturber.is_finished() {
            let number = published.load(Relaxed) + 1;
            let line = format!("publish raw.t {number} --ack --id {number}");
            wait_until("the message is acknowledged", || user.ctl(&words(&line)).code() == 0);
            published.store(number, Relaxed);
        }
    });
    published.into_inner()
}

#[test]
fn test_runs_a_module_without_a_node() {
    let user = user_with_guest();
    let test = |options: &str, code| run(&user, &format!("plugin test ~/guest.wasm {options}"), code);

    let options = "--topic raw/t --payload -3.5 --payload ! --payload b --tick --set label=x --header unit=F";
    let printed = test(options, 7);
    assert_contains(&printed.stdout(), &["info: ready\nout  -3.5\n", "units of fuel"]);
    assert_contains(&printed.stderr(), &["the plugin failed: trapped"]);
    let lines = test(&format!("{options} -o json"), 7).stdout();
    let runs: Vec<Value> = lines.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert_eq!(runs[1]["error"]["kind"], "trap");
    let headers = json!([["unit", "F"], ["count", "000002"], ["label", "x"]]);
    assert_eq!(runs[2]["outputs"][0]["headers"], headers, "the trap has not changed the state");
    assert_eq!(runs[3]["handler"], "on_tick");
    assert!(runs[3]["fuel"].as_u64().unwrap() > 0);

    assert_contains(&test("--call echo --payload hello", 0).stdout(), &["reply: hello"]);
    assert_contains(&test("--topic t --validate --payload {}", 0).stdout(), &["succeeded"]);
    assert_contains(&test("--topic t --validate --payload 1", 7).stderr(), &["expected a JSON object"]);
    assert_contains(&test("--tick --tag broken=1", 7).stderr(), &["no sensor attached"]);
    for options in ["", "--tick --payload 1", "--topic t --call c", "--topic a..b", "--tick --node b"] {
        test(options, 2);
    }

    let module = wat::parse_str(GUEST).unwrap();
    let no_handlers =
        wat::parse_str(r#"(module (memory (export "memory") 1) (func (export "macula_abi_1")))"#);
    for (name, content, code, cause) in [
        ("empty.wasm", &b""[..], 2, "not a binary WebAssembly module"),
        ("guest.wat", GUEST.as_bytes(), 2, "wat2wasm"),
        ("truncated.wasm", &module[..100], 7, "end-of-file"),
        ("idle.wasm", &no_handlers.unwrap(), 7, "on_tick"),
    ] {
        fs::write(user.home().join(name), content).unwrap();
        assert_contains(&run(&user, &format!("plugin test ~/{name} --tick"), code).stderr(), &[cause]);
    }
}

#[test]
fn plugin_is_added_updated_rolled_back_and_removed_on_one_node() {
    let user = user_with_guest();
    let node = user.start("node", &[]);
    let add = |label: &str| {
        let line =
            format!("plugin add relay ~/guest.wasm --on raw.# --serve echo --set label={label} {WAIT}");
        run(&user, &line, 0).stderr()
    };
    assert_contains(&add("first"), &["version 1", "this node only", "no node runs", "plugins.enabled true"]);
    run(&user, "plugin rollback relay", 4);
    run(&user, "config set plugins.enabled true", 0);
    wait_for_condition(&user, &node, "running");

    let mut outputs = subscribe(&user, "");
    let mut next_label = || {
        run(&user, "publish raw.t 1", 0);
        outputs.json()["headers"]["label"].clone()
    };
    assert_eq!(next_label(), "first");
    assert_contains(&add("second"), &["deployed as version 2", "running on 1 node (node)"]);
    assert_eq!(next_label(), "second");
    assert_contains(
        &run(&user, &format!("plugin rollback relay {WAIT}"), 0).stderr(),
        &["version 3", "running on"],
    );
    assert_eq!(next_label(), "first");
    assert_eq!(run(&user, "call echo hello", 0).stdout(), "hello\n");

    assert_contains(&run(&user, "plugin list", 0).stdout(), &["relay", "on raw.#, serve echo", "1 running"]);
    assert_contains(&run(&user, "plugin list relay", 0).stdout(), &["label=first", "INPUTS"]);
    assert_contains(&run(&user, "plugin logs relay", 0).stdout(), &["info     ready"]);
    assert_contains(
        &run(&user, "trace publish raw.t --dry-run", 0).stdout(),
        &["relay", "on raw.#", "1 running"],
    );
    assert_eq!(user.json(&words("trace call echo --dry-run"))["plugins"][0]["option"], "serve");
    assert!(!user.ctl(&words("trace publish other --dry-run")).stdout().contains("relay"));

    run(&user, "plugin remove relay", 0);
    assert_eq!(user.json(&words("plugin list")), json!([]));
    for line in ["plugin remove relay", "plugin list relay", "plugin rollback relay", "plugin logs other"] {
        run(&user, line, 4);
    }
    for options in
        ["relay ~/guest.wasm", "relay ~/guest.wasm --on a..b", "a/b ~/guest.wasm --on a", "relay ~/x --on a"]
    {
        run(&user, &format!("plugin add {options}"), 2);
    }
}

#[test]
fn largest_module_fits_through_the_admin_api() {
    let user = user_with_guest();
    let _node = user.launch(
        "node",
        &words("start --listen 127.0.0.1:0 -o ndjson"),
        &[ENABLED, ("MACULA_PLUGINS_MODULE_BYTES_MAX", "8MiB")],
    );
    // A custom section with an empty name pads the module. Its length is a four-byte LEB128 number.
    let mut module = wat::parse_str(GUEST).unwrap();
    let padding = MODULE_BYTES_MAX - module.len() - 5;
    let [a, b, c, d] = [0, 7, 14, 21].map(|shift| (padding >> shift) as u8 & 0x7f);
    module.extend([0, a | 0x80, b | 0x80, c | 0x80, d]);
    let path = user.home().join("large.wasm");

    module.resize(MODULE_BYTES_MAX, 0);
    fs::write(&path, &module).unwrap();
    let added = user.json(&words(&format!("plugin add relay ~/large.wasm --on raw.# {WAIT}")));
    assert_eq!(added["module_bytes"], MODULE_BYTES_MAX);

    module.push(0);
    fs::write(&path, &module).unwrap();
    assert_contains(
        &run(&user, "plugin add relay ~/large.wasm --on raw.#", 2).stderr(),
        &["larger than 8 MiB"],
    );
}

#[test]
fn settings_are_hidden_from_viewers_and_bug_reports() {
    let user = user_with_guest();
    run(&user, "mesh create home", 0);
    let _node = start(&user, "node", "--listen 127.0.0.1:0");
    run(&user, "config set admin.http 127.0.0.1:0", 0);
    run(&user, &format!("plugin add relay ~/guest.wasm --on raw.# --set key=hunter2 {WAIT}"), 0);
    let status = user.json(&["status"]);
    let addr = status["http"].as_str().unwrap().trim_start_matches("http://");
    let token =
        |role: &str| run(&user, &format!("token create {role} --role {role}"), 0).stdout().trim().to_owned();
    let viewer = token("viewer");
    let operator = token("operator");

    for line in ["GET /v1/plugins", "GET /v1/plugins/relay"] {
        assert_contains(&http(addr, line, Some(&viewer), "").1, &[r#""settings":{"key":"(hidden)"}"#]);
        assert_contains(&http(addr, line, Some(&operator), "").1, &[r#""settings":{"key":"hunter2"}"#]);
    }
    assert_eq!(http(addr, "GET /v1/plugins/relay/logs", Some(&viewer), "").0, 200);

    assert_eq!(user.json(&words("state list")), json!([]));
    let internal = user.json(&["state", "list", "$plugins."]);
    let object = internal[0]["name"].as_str().unwrap();
    for line in [
        format!("GET /v1/state?prefix={OBJECT_PREFIX}"),
        format!("GET /v1/state/get?name={object}"),
        format!("GET /v1/state/watch?name={object}"),
        "DELETE /v1/plugins/relay".into(),
    ] {
        assert_eq!(http(addr, &line, Some(&viewer), "").0, 403, "{line}");
    }
    assert!(!run(&user, "debug bundle -", 0).stdout().contains("hunter2"));
}

#[test]
fn closed_mesh_deploys_by_tag_and_updates_under_traffic() {
    let user = user_with_guest();
    run(&user, "mesh create home", 0);
    let issuer = start(&user, "node", &format!("--listen {}", reserve_addr()));
    let options = || {
        let ticket = run(&user, "invite", 0).stdout();
        format!("--listen {} --tag site=home --join {ticket}", reserve_addr())
    };
    let b_options = options();
    let c_options = options();
    let b = start(&user, "b", &b_options);
    let c = start(&user, "c", &c_options);
    user.wait_for_members("node", 3);
    let add = |label: &str| {
        format!("plugin add relay ~/guest.wasm --on raw.# --where site=home --set label={label} {WAIT}")
    };
    run(&user, &format!("--node b {}", add("first")), 6);

    // Node c misses the deployment, and catches up when it returns.
    run(&user, "stop c", 0);
    c.wait();
    assert_contains(&run(&user, &add("first"), 0).stderr(), &["running on 1 node (b)"]);
    let c = start(&user, "c", &c_options);
    wait_for_condition(&user, &c, "running");
    assert_eq!(user.json(&words("plugin list relay"))["nodes"].as_object().unwrap().len(), 2);
    assert_contains(&run(&user, "plugin logs relay --from c", 0).stdout(), &["ready"]);
    assert_contains(&run(&user, "plugin logs relay", 4).stderr(), &["--from NODE"]);

    let mut outputs = subscribe(&user, "");
    let published = with_traffic(&user, |wait_for_traffic| {
        assert_contains(&run(&user, &add("second"), 0).stderr(), &["running on 2 nodes (b, c)"]);
        wait_for_traffic();
        let rollback = run(&user, &format!("plugin rollback relay {WAIT}"), 0);
        assert_contains(&rollback.stderr(), &["version 3", "running on 2 nodes (b, c)"]);
    });
    let received: Vec<_> = (0..2 * published).map(|_| outputs.json()).collect();
    for node in [&b, &c] {
        let messages = || received.iter().filter(|message| message["publisher"] == node.id());
        let numbers: Vec<_> =
            messages().map(|message| (message["payload"].clone(), count_of(message))).collect();
        assert_eq!(numbers, (1..=published).map(|number| (json!(number), number)).collect::<Vec<_>>());
        let mut labels: Vec<_> = messages().map(|message| &message["headers"]["label"]).collect();
        labels.dedup();
        assert_eq!(labels, ["first", "second", "first"]);
    }

    // A version that fails on one node leaves the previous one running there.
    run(&user, "--node b tags set broken=yes", 0);
    let failed = run(&user, &add("third"), 7).stderr();
    assert_contains(&failed, &["running on 1 node (c)", "failed on 1 node (b)", "no sensor attached"]);
    let trace = run(&user, "trace publish raw.t --dry-run", 0).stdout();
    assert_contains(&trace, &["plugin relay: version 4 failed on b"]);

    // Node c starts the plugin from its disk while all other nodes are down.
    run(&user, "stop c", 0);
    wait_for_condition(&user, &c, "offline");
    c.wait();
    b.kill();
    issuer.kill();
    let _c = start(&user, "c", &c_options);
    let mut outputs = subscribe(&user, "--node c");
    run(&user, "--node c publish raw.t 1", 0);
    assert_eq!(outputs.json()["headers"]["label"], "third");
}

#[test]
fn durable_plugin_processes_each_message_once_through_kills() {
    let user = user_with_guest();
    let hub = user.start("node", &[]);
    let options = format!("--listen {} --join {}", reserve_addr(), hub.addr());
    let mut site = start(&user, "site", &options);
    user.wait_for_members("node", 2);
    run(&user, "subscribe out --durable sink --count 0", 0);
    run(&user, &format!("--node site plugin add relay ~/guest.wasm --on raw.# --durable {WAIT}"), 0);
    for node in ["node", "site"] {
        let are_known = |rows: &Value| rows.as_array().unwrap().len() == 2;
        user.wait_for(&["--node", node, "durable", "list", "--all"], "both subscriptions", are_known);
    }

    let mut last_site = None;
    let published = with_traffic(&user, |wait_for_traffic| {
        for _ in 0..4 {
            site.kill();
            wait_for_traffic();
            site = start(&user, "site", &options);
            let has_output = || user.metric("site", "macula_plugin_outputs_total", "relay") > 0.0;
            wait_until("the plugin has resumed", has_output);
        }
        last_site = Some(site);
    });

    // A copy of any earlier output would arrive before this one.
    run(&user, &format!("publish raw.t {} --ack", published + 1), 0);
    let mut outputs = subscribe(&user, "--durable sink");
    for number in 1..=published + 1 {
        let message = outputs.json();
        assert_eq!((&message["payload"], count_of(&message)), (&json!(number), number));
    }
}

#[test]
fn validator_checks_http_messages_from_the_first_one_after_a_restart() {
    let user = user_with_guest();
    let addr = reserve_addr().to_string();
    let arguments = words("start --listen 127.0.0.1:0 -o ndjson");
    let start = || user.launch("node", &arguments, &[ENABLED, ("MACULA_GATEWAY_HTTP", &addr)]);
    let node = start();
    run(&user, &format!("plugin add relay ~/guest.wasm --validate out {WAIT}"), 0);
    node.kill();

    let _node = start();
    let (status, body) = http(&addr, "POST /v1/topics/out", None, "21.5");
    assert_eq!(status, 400, "{body}");
    assert_contains(&body, &["plugin `relay` rejected the message: expected a JSON object"]);

    let mut messages = subscribe(&user, "");
    assert_eq!(http(&addr, "POST /v1/topics/out", None, "21.5").0, 400);
    assert_eq!(http(&addr, "POST /v1/topics/out", None, "{}").0, 200);
    assert_eq!(messages.json()["payload"].to_string().trim_matches('"'), "{}");
}
