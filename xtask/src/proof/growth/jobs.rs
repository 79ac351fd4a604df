//! The workloads of the scaling scenario. Each starts new nodes, verifies its results, and returns the
//! combined resource usage of the nodes.

use std::io;
use std::process::Command;

use macula_testkit::mqtt::{Client, Options};

use crate::command::output;
use crate::mesh::Mesh;
use crate::proof::application::append;
use crate::proof::mesh::TIMEOUT;
use crate::proof::rig::Rig;
use crate::proof::usage::Usage;

/// Payload size for all jobs except [`payload`].
const MESSAGE_BYTES: usize = 64;

/// Number of messages in flight. Even the largest payloads stay below a node's limit of 4 MiB unacknowledged
/// per peer.
const WINDOW: usize = 16;

/// Number of messages in the [`payload`] job.
const PAYLOADS: usize = 2_000;

const ENTRY_BYTES: usize = 256;
const ENTRIES_PER_APPEND: usize = 50;

/// Simulates `count` members that join through three seeds, converge, and run for another 30 seconds.
pub(super) fn members(rig: &Rig, count: usize) -> Result<Usage, String> {
    Ok(rig.simulate("join", count)?.usage)
}

/// Publishes one message to each of `count` topics, all matched by a single subscription.
pub(super) fn topics(rig: &Rig, count: usize) -> Result<Usage, String> {
    between_gateways(rig, |publisher, addr| {
        let mut subscriber = Client::connect(addr, "subscriber", Options::CLEAN)?;
        subscriber.subscribe("growth/#", 0)?;
        deliver(publisher, &mut [subscriber], (0..count).map(topic).collect(), MESSAGE_BYTES)
    })
}

/// Subscribes one client to `count` separate topics and delivers one message on each.
pub(super) fn subscriptions(rig: &Rig, count: usize) -> Result<Usage, String> {
    subscribe_to_each(rig, count, Options::CLEAN)
}

/// Like [`subscriptions`], but with a persistent session.
pub(super) fn persistent_subscriptions(rig: &Rig, count: usize) -> Result<Usage, String> {
    subscribe_to_each(rig, count, Options::PERSISTENT)
}

/// Appends `count` entries to a log with three voters and reads them through another node.
pub(super) fn log_entries(rig: &Rig, count: usize) -> Result<Usage, String> {
    let mesh = Mesh::direct(rig, 3, &[])?;
    mesh.bootstrap_group()?;
    let before = mesh.usage()?;
    let entries: Vec<_> = (0..count).map(|number| format!("{number:x<ENTRY_BYTES$}")).collect();
    for batch in entries.chunks(ENTRIES_PER_APPEND) {
        append(&mesh.nodes[0].admin(), "growth", batch, TIMEOUT)?;
    }
    if mesh.read_log(rig, 1, "growth")? != entries {
        return Err("the log does not match the appended entries".into());
    }
    Ok(mesh.usage()?.since(before))
}

/// Connects `count` clients that each subscribe to their own topic and receive one message.
pub(super) fn clients(rig: &Rig, count: usize) -> Result<Usage, String> {
    // The default soft limit is often 1,024 open files. If raising it fails, connecting reports the cause.
    let mut raise = Command::new("prlimit");
    raise.args([format!("--pid={}", std::process::id()), format!("--nofile={}:", count + 1_024)]);
    let _ = output(raise);
    between_gateways(rig, |publisher, addr| {
        let connect = |number| {
            let mut client = Client::connect(addr, &format!("client-{number}"), Options::CLEAN)?;
            client.subscribe(&topic(number), 0).map(|()| client)
        };
        let mut clients = (0..count).map(connect).collect::<Result<Vec<_>, _>>()?;
        deliver(publisher, &mut clients, (0..count).map(topic).collect(), MESSAGE_BYTES)
    })
}

/// Delivers [`PAYLOADS`] messages of `bytes` bytes to one subscriber.
pub(super) fn payload(rig: &Rig, bytes: usize) -> Result<Usage, String> {
    between_gateways(rig, |publisher, addr| {
        let mut subscriber = Client::connect(addr, "subscriber", Options::CLEAN)?;
        subscriber.subscribe(&topic(0), 0)?;
        deliver(publisher, &mut [subscriber], vec![topic(0); PAYLOADS], bytes)
    })
}

fn subscribe_to_each(rig: &Rig, count: usize, options: Options<'_>) -> Result<Usage, String> {
    between_gateways(rig, |publisher, addr| {
        let mut subscriber = Client::connect(addr, "subscriber", options)?;
        let topics: Vec<_> = (0..count).map(topic).collect();
        topics.iter().try_for_each(|topic| subscriber.subscribe(topic, 0))?;
        deliver(publisher, &mut [subscriber], topics, MESSAGE_BYTES)
    })
}

/// Starts two nodes and runs `job` with a client of the first and the MQTT address of the second.
fn between_gateways(
    rig: &Rig,
    job: impl FnOnce(&mut Client, &str) -> io::Result<()>,
) -> Result<Usage, String> {
    let mesh = Mesh::direct(rig, 2, &[("MACULA_GATEWAY_MQTT", "127.0.0.1:0")])?;
    let addr = |at| {
        let status = mesh.get(at, "/v1/status")?;
        status["doors"][0]["addr"]
            .as_str()
            .map(str::to_owned)
            .ok_or_else(|| "a node has no MQTT port".to_owned())
    };
    let failed = |error: io::Error| format!("an MQTT client failed: {error}");
    let mut publisher = Client::connect(&addr(0)?, "publisher", Options::CLEAN).map_err(failed)?;
    let second = addr(1)?;
    let before = mesh.usage()?;
    job(&mut publisher, &second).map_err(failed)?;
    Ok(mesh.usage()?.since(before))
}

/// Publishes one message to each of `topics`, and expects the subscribers to receive them in round-robin
/// order.
fn deliver(
    publisher: &mut Client,
    subscribers: &mut [Client],
    topics: Vec<String>,
    bytes: usize,
) -> io::Result<()> {
    let payload = "x".repeat(bytes);
    let mut turns = (0..subscribers.len()).cycle();
    for window in topics.chunks(WINDOW) {
        window.iter().try_for_each(|topic| publisher.start_publish(topic, payload.as_bytes(), false))?;
        for at in turns.by_ref().take(window.len()) {
            if subscribers[at].receive()?.1 != payload {
                return Err(io::Error::other("received a payload that was not published"));
            }
        }
        window.iter().try_for_each(|_| publisher.finish_publish().map(drop))?;
    }
    Ok(())
}

fn topic(number: usize) -> String {
    format!("growth/device-{number}/value")
}
