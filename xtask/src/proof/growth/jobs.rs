//! The jobs whose growth is measured. Each starts new nodes, checks that its work was done, and returns what all of
//! them together used for it.

use std::process::Command;

use super::mqtt::{Client, Session};
use crate::command::output;
use crate::proof::application::append;
use crate::proof::mesh::{Mesh, PATIENCE};
use crate::proof::rig::Rig;
use crate::proof::usage::Usage;

/// The size of a message, unless that is what grows.
const MESSAGE_BYTES: usize = 64;

/// Messages that are under way at once. The largest ones stay below the 4 MiB that a node leaves unacknowledged at a peer.
const WINDOW: usize = 16;

/// Messages of the job whose payload grows.
const PAYLOADS: usize = 2_000;

const ENTRY_BYTES: usize = 256;
const ENTRIES_PER_APPEND: usize = 50;

/// Members join through three seeds until each knows all, and run for another 30 simulated seconds.
pub(super) fn members(rig: &Rig, count: usize) -> Result<Usage, String> {
    Ok(rig.simulate("join", count)?.usage)
}

/// One message goes to each topic, and one subscription matches all of them.
pub(super) fn topics(rig: &Rig, count: usize) -> Result<Usage, String> {
    between_gateways(rig, |publisher, addr| {
        let mut subscriber = Client::connect(addr, "subscriber", Session::Clean)?;
        subscriber.subscribe("growth/#")?;
        deliver(publisher, &mut [subscriber], (0..count).map(topic).collect(), MESSAGE_BYTES)
    })
}

/// One client subscribes to each topic by itself, and gets one message on each.
pub(super) fn subscriptions(rig: &Rig, count: usize) -> Result<Usage, String> {
    subscribe_to_each(rig, count, Session::Clean)
}

/// The same, in a session that outlives its connection and its node.
pub(super) fn lasting_subscriptions(rig: &Rig, count: usize) -> Result<Usage, String> {
    subscribe_to_each(rig, count, Session::Lasting)
}

/// Entries are appended to one log of three voters, and read at another node.
pub(super) fn log_entries(rig: &Rig, count: usize) -> Result<Usage, String> {
    let mesh = Mesh::start(rig, 3, &[])?;
    mesh.found_group()?;
    let before = mesh.usage()?;
    let entries: Vec<_> = (0..count).map(|number| format!("{number:x<ENTRY_BYTES$}")).collect();
    for batch in entries.chunks(ENTRIES_PER_APPEND) {
        append(&mesh.nodes[0].admin(), "growth", batch, PATIENCE)?;
    }
    if mesh.read_log(rig, 1, "growth")? != entries {
        return Err("the log differs from what was appended".into());
    }
    Ok(mesh.usage()?.since(before))
}

/// Each client connects, subscribes to a topic of its own, and gets one message.
pub(super) fn clients(rig: &Rig, count: usize) -> Result<Usage, String> {
    // Many systems allow 1,024 open files until a process asks for more. If this fails, connecting says what is lacking.
    let mut raise = Command::new("prlimit");
    raise.args([format!("--pid={}", std::process::id()), format!("--nofile={}:", count + 1_024)]);
    let _ = output(raise);
    between_gateways(rig, |publisher, addr| {
        let connect = |number| {
            let mut client = Client::connect(addr, &format!("client-{number}"), Session::Clean)?;
            client.subscribe(&topic(number)).map(|()| client)
        };
        let mut clients = (0..count).map(connect).collect::<Result<Vec<_>, _>>()?;
        deliver(publisher, &mut clients, (0..count).map(topic).collect(), MESSAGE_BYTES)
    })
}

/// A fixed number of messages of this size go to one subscriber.
pub(super) fn payload(rig: &Rig, bytes: usize) -> Result<Usage, String> {
    between_gateways(rig, |publisher, addr| {
        let mut subscriber = Client::connect(addr, "subscriber", Session::Clean)?;
        subscriber.subscribe(&topic(0))?;
        deliver(publisher, &mut [subscriber], vec![topic(0); PAYLOADS], bytes)
    })
}

fn subscribe_to_each(rig: &Rig, count: usize, session: Session) -> Result<Usage, String> {
    between_gateways(rig, |publisher, addr| {
        let mut subscriber = Client::connect(addr, "subscriber", session)?;
        let topics: Vec<_> = (0..count).map(topic).collect();
        topics.iter().try_for_each(|topic| subscriber.subscribe(topic))?;
        deliver(publisher, &mut [subscriber], topics, MESSAGE_BYTES)
    })
}

/// Starts two nodes. The job gets a client of the first, and the MQTT address of the second.
fn between_gateways(
    rig: &Rig,
    job: impl FnOnce(&mut Client, &str) -> Result<(), String>,
) -> Result<Usage, String> {
    let mesh = Mesh::start(rig, 2, &[("MACULA_GATEWAY_MQTT", "127.0.0.1:0")])?;
    let addr = |at| {
        let status = mesh.get(at, "/v1/status")?;
        status["doors"][0]["addr"]
            .as_str()
            .map(str::to_owned)
            .ok_or_else(|| "a node has no MQTT port".to_owned())
    };
    let mut publisher = Client::connect(&addr(0)?, "publisher", Session::Clean)?;
    let second = addr(1)?;
    let before = mesh.usage()?;
    job(&mut publisher, &second)?;
    Ok(mesh.usage()?.since(before))
}

/// Publishes one message to each of `topics`. The subscribers get them in turn.
fn deliver(
    publisher: &mut Client,
    subscribers: &mut [Client],
    topics: Vec<String>,
    bytes: usize,
) -> Result<(), String> {
    let payload = vec![b'x'; bytes];
    let mut turns = (0..subscribers.len()).cycle();
    for window in topics.chunks(WINDOW) {
        window.iter().try_for_each(|topic| publisher.publish(topic, &payload))?;
        for at in turns.by_ref().take(window.len()) {
            if subscribers[at].receive()? != payload {
                return Err("a message differs from what was published".into());
            }
        }
        window.iter().try_for_each(|_| publisher.await_confirmation())?;
    }
    Ok(())
}

fn topic(number: usize) -> String {
    format!("growth/device-{number}/value")
}
