//! What scenarios do at a node, by its admin API: numbered messages and calls, and appends.

use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use serde_json::json;

use super::mesh::{Mesh, PATIENCE, wait};
use crate::admin::Admin;
use crate::chaos::traffic::{self, PROCEDURE, lock};

const TOPIC: &str = "proof.numbers";

/// The numbers that a subscriber has received, without the 0 of [`attach`].
pub(super) type Received = Arc<Mutex<Vec<u64>>>;

/// Has all nodes but the first subscribe and answer calls, and waits until the first one reaches them.
pub(super) fn attach(mesh: &Mesh) -> Result<Vec<Received>, String> {
    let mut all = Vec::new();
    for node in &mesh.nodes[1..] {
        let messages = node.admin().lines(&format!("/v1/subscribe?pattern={TOPIC}"), PATIENCE)?;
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
    let reaches = || publish(&first, 0, PATIENCE) == Ok(all.len()) && call(&first, 0, PATIENCE).is_ok();
    wait("the first node reaches the others", reaches)?;
    Ok(all)
}

/// Publishes a number, and returns how many nodes acknowledged it before the deadline.
pub(super) fn publish(node: &Admin, number: u64, deadline: Duration) -> Result<usize, String> {
    let body =
        json!({"topic": TOPIC, "encoding": "json", "payload": number, "within_ms": deadline.as_millis()});
    let answer = node.ask("POST", "/v1/publish-acknowledged", &body.to_string(), deadline + PATIENCE)?;
    Ok(answer["taken"].as_array().map_or(0, Vec::len))
}

/// Calls the procedure that returns its argument. An error of the node begins with its code.
pub(super) fn call(node: &Admin, number: u64, deadline: Duration) -> Result<(), String> {
    let body = json!({"procedure": PROCEDURE, "encoding": "json", "payload": number, "timeout_ms": deadline.as_millis()});
    let answer = node.ask("POST", "/v1/call", &body.to_string(), deadline + PATIENCE)?;
    if answer["payload"] == number { Ok(()) } else { Err(format!("a wrong answer: {answer}")) }
}

/// Appends entries to a log. `Ok` means that the group has acknowledged them.
pub(super) fn append(node: &Admin, log: &str, entries: &[String], patience: Duration) -> Result<(), String> {
    let entries: Vec<_> = entries.iter().map(|entry| json!({"encoding": "text", "payload": entry})).collect();
    node.ask("POST", "/v1/logs/append", &json!({"log": log, "entries": entries}).to_string(), patience)
        .map(drop)
}
