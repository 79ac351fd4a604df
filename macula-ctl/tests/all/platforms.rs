//! A mesh of two builds of `macula_ctl`. `cargo xtask cross` makes one of them an emulated ARM program.

use std::fs;

use macula_testkit::blocking::wait_for;
use macula_testkit::mqtt::{Client, Options};
use macula_testkit::reserve_addr;

use crate::support::User;

/// Runs a command line that must succeed, and returns its output.
#[track_caller]
fn run(user: &User, line: &str) -> String {
    let outcome = user.ctl(&line.split(' ').collect::<Vec<_>>());
    assert_eq!(outcome.code(), 0, "{line}: {}", outcome.stderr());
    outcome.stdout().trim_end().to_owned()
}

/// Repeats a command line until it prints `expected`.
#[track_caller]
fn wait_for_output(user: &User, line: &str, expected: &str) {
    wait_for(&format!("`{line}` prints {expected}"), || {
        let outcome = user.ctl(&line.split(' ').collect::<Vec<_>>());
        if outcome.stdout().trim_end() == expected { Ok(()) } else { Err(outcome) }
    });
}

#[test]
fn node_joins_a_native_mesh_and_serves_mqtt_and_a_plugin() {
    let native = User::native();
    let guest = User::new();
    let _native_node = native.start("native", &[]);
    run(&native, "context set native");
    run(&native, "mesh create home");
    let ticket = run(&native, "invite");
    let mqtt = reserve_addr().to_string();
    let start = ["start", "--name", "guest", "--listen", "127.0.0.1:0", "-o", "ndjson", "--join", &ticket];
    let env = [("MACULA_GATEWAY_MQTT", mqtt.as_str()), ("MACULA_PLUGINS_ENABLED", "true")];
    let _guest_node = guest.launch("guest", &start, &env);
    run(&guest, "context set guest");
    native.wait_for_members("native", 2);
    guest.wait_for_members("guest", 2);
    assert_eq!(guest.json(&["mesh", "show"])["closed"], true);

    for (name, from, to) in [("inward", &native, &guest), ("outward", &guest, &native)] {
        assert_messages(name, from, to);
        assert_calls(name, from, to);
        assert_state(name, from, to);
        assert_log(name, from, to);
    }
    assert_mqtt(&native, &mqtt);
    assert_plugin(&native);
}

/// Returns a text that spans many packets.
fn long_text() -> String {
    "0123456789é".repeat(20_000)
}

fn assert_messages(topic: &str, from: &User, to: &User) {
    let mut live = to.stream(&["subscribe", topic, "-o", "ndjson"], "subscribed");
    let mut durable = to.stream(&["subscribe", topic, "--durable", topic, "-o", "ndjson"], "subscribed");
    for payload in ["short".to_owned(), long_text()] {
        let published = from.ctl_with(&["publish", topic, "-", "--ack"], payload.as_bytes());
        assert_eq!(published.code(), 0, "{}", published.stderr());
        assert_eq!(live.json()["payload"], payload);
        assert_eq!(durable.json()["payload"], payload);
    }
}

fn assert_calls(procedure: &str, from: &User, to: &User) {
    let _serving = to.stream(&["serve", procedure, "--exec", "cat"], "serving");
    wait_for_output(from, &format!("call {procedure} hello"), "hello");
    let called = from.ctl_with(&["call", procedure, "-"], long_text().as_bytes());
    assert!(called.stdout().trim_end() == long_text(), "{}", called.stderr());
}

/// The counter exceeds 32 bits.
fn assert_state(name: &str, from: &User, to: &User) {
    run(from, &format!("state set {name} green"));
    wait_for_output(to, &format!("state get {name}"), "green");
    run(from, &format!("state incr {name}-bytes --by 5000000000"));
    run(to, &format!("state incr {name}-bytes"));
    for user in [from, to] {
        wait_for_output(user, &format!("state get {name}-bytes"), "5000000001");
    }
}

fn assert_log(log: &str, from: &User, to: &User) {
    run(from, &format!("log append {log} one two"));
    let entries = to.json(&["log", "read", log]);
    let payloads: Vec<_> = entries.as_array().unwrap().iter().map(|entry| &entry["payload"]).collect();
    assert_eq!(payloads, ["one", "two"]);
}

/// Checks both directions between the native node and a client of the guest's gateway.
fn assert_mqtt(native: &User, gateway: &str) {
    let mut device = Client::connect(gateway, "lamp", Options::PERSISTENT).unwrap();
    device.subscribe("lamp/set", 1).unwrap();
    run(native, "publish lamp.set on --ack");
    assert_eq!(device.receive().unwrap(), ("lamp/set".into(), "on".into()));

    let mut states = native.stream(&["subscribe", "lamp.state", "-o", "ndjson"], "subscribed");
    assert!(device.publish("lamp/state", b"bright", false).unwrap());
    assert_eq!(states.json()["payload"], "bright");
}

/// Deploys a plugin from the native node. Only the guest has plugins enabled.
fn assert_plugin(native: &User) {
    let module = wat::parse_str(include_str!("plugins/guest.wat")).unwrap();
    fs::write(native.home().join("guest.wasm"), module).unwrap();
    run(native, "plugin add relay ~/guest.wasm --on raw.# --serve echo --wait 0");
    wait_for_output(native, "call echo hello", "hello");

    let mut outputs = native.stream(&["subscribe", "out", "-o", "ndjson"], "subscribed");
    run(native, "publish raw.t 21 --ack");
    let output = outputs.json();
    assert_eq!(output["payload"], 21);
    assert_eq!(output["headers"]["count"], "000001");
}
