//! `config set --save`, `config unset` and `restart`.

use std::fs;
use std::net::TcpListener;

use serde_json::json;

use crate::support::User;

#[test]
fn saved_values_override_the_other_sources_until_they_are_unset() {
    let user = User::new();
    let file = user.home().join("macula.toml");
    fs::write(&file, "[quic]\nkeep_alive = \"9s\"\n").unwrap();
    let args = ["--config", file.to_str().unwrap(), "--tag", "zone=a"];
    let node = user.start("node", &args);
    let get = |key| {
        let entry = user.json(&["config", "get", key]);
        json!([entry["value"], entry["source"] == "saved"])
    };
    assert!(user.ctl(&["config", "set", "quic.keep_alive", "7s"]).stderr().contains("add `--save`"));
    let saved = user.ctl(&["config", "set", "quic.keep_alive", "7s", "node.tags", "zone=b", "--save"]);
    assert!(saved.stderr().contains("quic.keep_alive = \"7s\" from the next start"), "{saved:?}");
    assert_eq!([get("quic.keep_alive"), get("node.tags")], [json!(["9s", false]), json!([["zone=b"], true])]);

    user.json(&["restart"]);
    assert_eq!(user.json(&["status"])["pid"] == node.pid(), cfg!(unix), "Windows runs the node in a child");
    assert_eq!([get("quic.keep_alive"), get("node.tags")], [json!(["7s", true]), json!([["zone=b"], true])]);
    user.wait_for_log("node", "the saved value of `quic.keep_alive` overrides");
    user.json(&["config", "unset", "node.tags"]);
    assert_eq!(get("node.tags"), json!([["zone=a"], false]));

    fs::write(&file, "[quic]\nkeep_alive = soon\n").unwrap();
    let refusal = user.ctl(&["restart"]).stderr();
    assert!(
        refusal.contains("no longer valid") && refusal.contains(".toml:2") && !refusal.contains("soon"),
        "{refusal}"
    );
    user.json(&["stop"]);
    assert_eq!(node.wait(), Some(0));
    assert_eq!(user.json(&["config", "unset", "quic.keep_alive"]), json!({ "removed": ["quic.keep_alive"] }));
    let _node = user.start("node", &[]);
    assert_eq!(get("quic.keep_alive"), json!(["30s", false]));
}

#[test]
fn node_starts_without_a_saved_listener_whose_port_is_taken() {
    let user = User::new();
    let addr = macula_testkit::reserve_addr().to_string();
    let node = user.start("node", &[]);
    user.json(&["config", "set", "gateway.mqtt", &addr, "rpc.default_timeout", "2s", "--save"]);
    user.json(&["stop"]);
    node.wait();
    let _listener = TcpListener::bind(&addr).unwrap();
    let _node = user.start("node", &[]);
    assert!(user.ctl(&["health"]).stdout().contains("`gateway.mqtt` is not used"));
    assert_eq!(user.json(&["config", "get", "rpc.default_timeout"])["source"], "saved");

    // A value that cannot be applied is not saved either.
    assert_ne!(user.ctl(&["config", "set", "gateway.http", &addr, "--save"]).code(), 0);
    assert_eq!(user.json(&["config", "get", "gateway.http"]).get("next_start"), None);
}

#[test]
fn errors_do_not_quote_a_secret_file() {
    let user = User::new();
    let _node = user.start("node", &[]);
    let passphrase = user.home().join("passphrase");
    fs::write(&passphrase, "horse=battery:staple\n").unwrap();
    let key_file = user.home().join(".local/state/macula/node/node.key");
    let pem = fs::read_to_string(&key_file).unwrap();
    let key_bytes = &pem.lines().nth(1).unwrap()[24..40];
    for key in macula::config::KEYS.iter().filter(|key| matches!(key.kind, macula::config::Kind::Path)) {
        for file in [&passphrase, &key_file] {
            let set = user.ctl(&["config", "set", key.name, file.to_str().unwrap()]);
            let shown = set.stderr() + &user.ctl(&["health"]).stdout();
            assert!(!["horse", "battery", key_bytes].iter().any(|secret| shown.contains(secret)), "{shown}");
        }
    }
}
