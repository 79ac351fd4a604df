use serde_json::{from_value, json};

use super::*;

#[test]
fn relayed_path_names_its_relay_and_reason() {
    names::note("relay2345678", Some("cloud"));
    let path = json!({ "path": "relayed", "via": "relay2345678", "rtt_ms": 31.25, "path_reason": "why" });
    let path: NodePath = from_value(path).unwrap();
    assert_eq!([path_cell(&path).1, rtt_cell(&path).1], ["via:cloud", "31.2 ms"]);
    let ids = ["a", "b", "c", "d", "e", "f", "g"].map(String::from);
    let notes = notes(ids.iter().map(|id| (id, &path)));
    assert_eq!(notes, ["no direct path to a, b, c, d, e and 2 more: why"]);
}

#[test]
fn silent_path_is_not_shown_as_working() {
    let path: NodePath = from_value(json!({ "path": "direct", "rtt_ms": 1.5, "is_silent": true })).unwrap();
    assert_eq!([path_cell(&path).1, rtt_cell(&path).1], ["silent", "-"]);
}

#[test]
fn older_node_reports_no_paths() {
    let path: NodePath = from_value(json!({})).unwrap();
    assert_eq!([path_cell(&path).1, rtt_cell(&path).1], ["-", "-"]);
    assert!(status_facts(&from_value(json!({})).unwrap(), &[]).is_empty());
}
