//! Admin API requests used by the scenarios: numbered messages, numbered calls and log appends.

use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use serde_json::json;

use super::mesh::{TIMEOUT, wait};
use crate::admin::Admin;
use crate::mesh::Mesh;
use crate::mesh::traffic::{self, PROCEDURE, lock};

const TOPIC: &str = "proof.numbers";

/// The numbers that a subscriber has received, excluding the zeros that [`attach`] sends as probes.
pub(super) type Received = Arc<Mutex<Vec<u64>>>;

/// Subscribes and serves on every node but the first, and waits until the first node reaches them.
pub(super) fn attach(mesh: &Mesh) -> Result<Vec<Received>, String> {
    let mut all = Vec::new();
    for node in &mesh.nodes[1..] {
        let messages = node.admin().lines(&format!("/v1/subscribe?pattern={TOPIC}"), TIMEOUT)?;
        let received = Received::default();
        all.push(received.clone());
        thread::spawn(move || {
            traffic::each(messages, |event| {
                lock(&received).extend(event["payload"].as_u64().filter(|number| *number > 0));
            });
        });
        traffic::offer(&node.admin())?;
    }
    let first = mesh.nodes[0].admin();
    let reaches = || publish(&first, 0, TIMEOUT) == Ok(all.len()) && call(&first, 0, TIMEOUT).is_ok();
    wait("the first node reaches the others", reaches)?;
    Ok(all)
}

/// Publishes a number, and returns how many nodes acknowledged it before the deadline.
pub(super) fn publish(node: &Admin, number: u64, deadline: Duration) -> Result<usize, String> {
    let body =
        json!({"topic": TOPIC, "encoding": "json", "payload": number, "within_ms": deadline.as_millis()});
    let answer = node.request("POST", "/v1/publish-acknowledged", &body.to_string(), deadline + TIMEOUT)?;
    Ok(answer["taken"].as_array().map_or(0, Vec::len))
}

/// Calls the echo procedure. An error reported by the node starts with its error code.
pub(super) fn call(node: &Admin, number: u64, deadline: Duration) -> Result<(), String> {
    let body = json!({"procedure": PROCEDURE, "encoding": "json", "payload": number, "timeout_ms": deadline.as_millis()});
    let answer = node.request("POST", "/v1/call", &body.to_string(), deadline + TIMEOUT)?;
    if answer["payload"] == number { Ok(()) } else { Err(format!("wrong reply: {answer}")) }
}

/// Appends entries to a log. `Ok` means that the group has acknowledged them.
pub(super) fn append(node: &Admin, log: &str, entries: &[String], timeout: Duration) -> Result<(), String> {
    let entries: Vec<_> = entries.iter().map(|entry| json!({"encoding": "text", "payload": entry})).collect();
    node.request("POST", "/v1/logs/append", &json!({"log": log, "entries": entries}).to_string(), timeout)
        .map(drop)
}
