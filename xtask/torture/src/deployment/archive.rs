//! The server's durable subscription and captured log.

use std::rc::Rc;
use std::time::{SystemTime, UNIX_EPOCH};

use macula::coordination::LogOffset;
use macula::pubsub::{SubscribeOptions, durable};
use macula::{Error, Node};
use macula_proto::{Name, PublicationTime};
use tokio::sync::mpsc::{Sender, channel};
use tokio::time::sleep;

use super::history::{Connection, Delivery, Ending, Role, SERVER, StatedTime};
use super::{POLL_INTERVAL, World};
use crate::sessions::history::now;

/// Number of messages that the consumer passes on in one turn of its machine before it waits.
const TURN_MESSAGES_MAX: usize = 4_096;

struct Received {
    topic: Name,
    payload: bytes::Bytes,
    time: Option<PublicationTime>,
}

/// Consumes the durable subscription whenever the server runs.
pub(super) async fn consume(world: Rc<World>) {
    let client = world.history.borrow_mut().add_client(Role::Archive, SERVER);
    loop {
        let (sender, mut receiver) = channel::<Received>(TURN_MESSAGES_MAX);
        let mut connection =
            Connection { ready: Some(now()), has_session: true, ..Connection::opened(now()) };
        world.history.borrow_mut().clients[client].connections.push(connection.clone());
        let recording = async {
            while let Some(received) = receiver.recv().await {
                world.note(format_args!("archive gets {:?}, dated {:?}", received.payload, received.time));
                world.history.borrow_mut().clients[client].deliveries.extend(received.delivery());
            }
        };
        tokio::select! {
            biased;
            () = recording => {}
            _ = world.hosts[SERVER].run(|node| read_subscription(node, sender)) => {}
        }
        connection.period.end = now();
        connection.ending = Some(Ending::Closed);
        *world.history.borrow_mut().clients[client].connections.last_mut().expect("it was added") =
            connection;
        sleep(POLL_INTERVAL).await;
    }
}

async fn read_subscription(node: Node, sender: Sender<Received>) -> Result<(), Error> {
    let options = SubscribeOptions::default().durable(Role::Archive.name())?;
    let mut subscription = node.subscribe_durable(node.realm(), "sites.#", options).await?;
    loop {
        if let durable::Delivery::Message(it) = subscription.recv().await? {
            // The receiver outlives the process.
            let _ = sender
                .send(Received { topic: it.topic.clone(), payload: it.payload.clone(), time: it.time })
                .await;
        }
    }
}

pub(super) async fn start_capture(world: &World) {
    let capture =
        |node: Node| async move { node.log(Role::Capture.name())?.capture("sites.*.meter.#").await };
    world.hosts[SERVER].run(capture).await.expect("the server is running").expect("the capture should start");
    let mut history = world.history.borrow_mut();
    let client = history.add_client(Role::Capture, SERVER);
    history.clients[client].connections.push(Connection { ready: Some(now()), ..Connection::opened(now()) });
}

/// Replaces the capture's deliveries with the current content of its log.
pub(super) async fn read_capture(world: &World) {
    match world.hosts[SERVER].run(read_log).await {
        Some(Ok(entries)) => {
            let mut history = world.history.borrow_mut();
            let capture =
                history.clients.iter_mut().find(|it| it.role == Role::Capture).expect("it was started");
            capture.deliveries = entries.iter().filter_map(Received::delivery).collect();
        }
        Some(Err(error)) => world.note(format_args!("cannot read the capture: {error}")),
        None => {}
    }
}

async fn read_log(node: Node) -> Result<Vec<Received>, Error> {
    let log = node.log(Role::Capture.name())?;
    let mut received = Vec::new();
    let mut next = LogOffset(0);
    loop {
        let entries = log.read(next).await?.entries;
        let Some(last) = entries.last() else { return Ok(received) };
        next = LogOffset(last.offset.0 + 1);
        for entry in &entries {
            received.extend(entry.message().map(|it| Received {
                topic: it.topic,
                payload: it.payload,
                time: it.time,
            }));
        }
    }
}

impl Received {
    /// Returns `None` for a message that clears a retained value.
    fn delivery(&self) -> Option<Delivery> {
        let start = SystemTime::now().duration_since(UNIX_EPOCH).ok()? - now();
        let stated = |time: PublicationTime| StatedTime {
            seconds: time.at.0 as f64 / 1e3 - start.as_secs_f64(),
            is_uncertain: time.is_uncertain,
        };
        Some(Delivery {
            message: str::from_utf8(&self.payload).ok()?.parse().ok()?,
            at: now(),
            topic: self.topic.to_string().replace('.', "/"),
            is_replay: false,
            time: self.time.map(stated),
        })
    }
}
