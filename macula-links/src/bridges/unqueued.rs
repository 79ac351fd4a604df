//! Receives the messages that a bridge forwards only while it is connected. They never touch the disk.
//!
//! Their changes of retained values are remembered, so that the broker still ends up with the current ones.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use macula::Message;
use macula::pubsub::clearing::is_clearing;
use macula::pubsub::{Pattern, PublicationTime, RetainedEntry};
use macula_gateway_core::hash::hash;
use macula_gateway_core::message::QOS_HEADER;
use macula_mqtt::topics;
use macula_proto::erase::boxed;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::config::Bridge;
use crate::context::LinkContext;
use crate::frame::{Header, LinkMessage};
use crate::lifetime;
use crate::path::Stamp;
use crate::source::{BATCH, subscribe_live};

/// Delay before subscribing is tried again, and interval at which a changed policy is noticed.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Time for which the first connection waits for the changes from before the start.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(10);

/// Capacity of the channel, which allocates as it fills. The limits of the gateway's queues usually apply first.
const MESSAGES_MAX: usize = 1 << 24;

/// Number of changed topics at which their record starts over.
const CHANGES_MAX: usize = 65_536;

/// The unqueued messages of a bridge. Dropping it ends the subscription.
pub(super) struct Unqueued {
    messages: mpsc::Receiver<Received>,
    shared: Arc<Mutex<Shared>>,
    /// Number of waiting messages from before this connection.
    backlog: usize,
    /// Closed once the changes from before the start are known.
    recovered: Option<oneshot::Receiver<()>>,
    task: Option<AbortOnDropHandle<()>>,
}

struct Received {
    message: LinkMessage,
    /// The value of [`Shared::outages`] on arrival.
    outages: u64,
}

#[derive(Default)]
struct Shared {
    is_connected: bool,
    outages: u64,
    /// Number and total size of the messages in the channel.
    messages: usize,
    bytes: usize,
    /// The topics whose latest change of the retained value was not queued, by the hash of their local name.
    changes: HashMap<u64, Change>,
    /// Number of `changes` that the broker lacks.
    unsent: usize,
}

#[derive(Clone, Copy)]
pub(super) struct Change {
    is_clearing: bool,
    /// The time at which it was passed on to a connection.
    pub(super) passed_at: Option<Instant>,
    /// Whether the broker has it.
    pub(super) is_sent: bool,
}

impl Unqueued {
    /// The changes since `watermark`, a Unix time in milliseconds, count as unsent.
    pub(super) fn start(bridge: &Arc<Bridge>, link: &Arc<LinkContext>, watermark: Option<u64>) -> Self {
        let (done, recovered) = oneshot::channel();
        let (sender, messages) = mpsc::channel(MESSAGES_MAX);
        let shared = Arc::<Mutex<Shared>>::default();
        let is_needed =
            bridge.mappings.0.iter().any(|mapping| mapping.is_out && !bridge.queues(mapping, false));
        let collecting = collect(
            bridge.clone(),
            link.clone(),
            shared.clone(),
            sender,
            watermark.map(|since| (since, done)),
        );
        Self {
            messages,
            shared,
            backlog: 0,
            recovered: Some(recovered),
            task: is_needed.then(|| AbortOnDropHandle::new(tokio::spawn(boxed(collecting)))),
        }
    }

    /// Returns whether any mapping has unqueued messages.
    pub(super) const fn is_used(&self) -> bool {
        self.task.is_some()
    }

    /// Waits until the changes from before the start are known.
    pub(super) async fn recovered(&mut self) {
        if let Some(recovered) = self.recovered.take() {
            let _ = timeout(RECOVERY_TIMEOUT, recovered).await;
        }
    }

    pub(super) fn connect(&mut self) {
        let mut shared = self.shared.lock();
        shared.is_connected = true;
        self.backlog = shared.messages;
    }

    /// Returns whether messages from before this connection are waiting.
    pub(super) const fn has_backlog(&self) -> bool {
        self.backlog > 0
    }

    /// Returns whether the broker has all changes of retained values.
    pub(super) fn is_settled(&self) -> bool {
        self.shared.lock().unsent == 0
    }

    /// Drops the messages that are waiting, and further ones until the next connection.
    pub(super) fn disconnect(&self) {
        let mut shared = self.shared.lock();
        shared.is_connected = false;
        shared.outages += 1;
    }

    /// Returns the next message to send, and counts those that are not. Cancel-safe.
    pub(super) async fn next(&mut self, link: &LinkContext) -> LinkMessage {
        loop {
            let Some(Received { message, outages }) = self.messages.recv().await else {
                return std::future::pending().await;
            };
            self.backlog = self.backlog.saturating_sub(1);
            let mut shared = self.shared.lock();
            shared.messages -= 1;
            shared.bytes -= message.payload.len();
            let is_latest_clearing = message.is_cleared
                && shared.changes.get(&key(&message.topic)).is_some_and(|change| change.is_clearing);
            if outages == shared.outages || is_latest_clearing {
                return message;
            }
            link.status.dropped(1);
        }
    }

    /// Returns the latest change of a local topic's retained value, unless it was queued.
    pub(super) fn change(&self, topic: &str) -> Option<Change> {
        self.shared.lock().changes.get(&key(topic)).copied()
    }

    /// Records that the broker has a change of this local topic, or will never accept it.
    pub(super) fn sent(&self, topic: &str) {
        let Shared { changes, unsent, .. } = &mut *self.shared.lock();
        if let Some(change) = changes.get_mut(&key(topic)) {
            *unsent -= usize::from(!std::mem::replace(&mut change.is_sent, true));
        }
    }
}

async fn collect(
    bridge: Arc<Bridge>,
    link: Arc<LinkContext>,
    shared: Arc<Mutex<Shared>>,
    sender: mpsc::Sender<Received>,
    recovery: Option<(u64, oneshot::Sender<()>)>,
) {
    let patterns = bridge.mappings.patterns(|mapping| mapping.is_out && !bridge.queues(mapping, false));
    // The bridge reports a missing right itself.
    let (mut feed, _interests) = loop {
        match subscribe_live(&link, &patterns).await {
            Ok(subscribed) => break subscribed,
            Err(_) => sleep(RETRY_DELAY).await,
        }
    };
    if let Some((watermark, _done)) = recovery {
        let changes = changes_since(&bridge, &link, &patterns, watermark).await;
        let mut shared = shared.lock();
        for change in changes {
            shared.record(&change, true);
            if change.is_cleared {
                shared.send(change, &sender);
            }
        }
    }
    let stamp = Stamp::of(&link.name);
    let mut messages = Vec::new();
    let mut lagged = 0;
    while feed.recv_many(&mut messages, BATCH).await > 0 {
        let config = link.hub.node.operator().config();
        let mut dropped = feed.lagged() - std::mem::replace(&mut lagged, feed.lagged());
        let mut shared = shared.lock();
        for message in messages.drain(..) {
            let Some((_, mapping)) = bridge.mappings.outgoing(&topics::topic(message.topic.as_str())) else {
                continue;
            };
            let is_wanted = !bridge.queues(mapping, message.is_awaited()) && !stamp.is_on(&message.headers);
            let message = lifetime::export(convert(&message), lifetime::of(&message));
            if message.is_retained || message.is_cleared {
                shared.record(&message, is_wanted);
            }
            if !is_wanted {
                continue;
            }
            let has_room = shared.messages < config.gateway.queue_messages_max.min(MESSAGES_MAX)
                && shared.bytes < config.gateway.queue_bytes_max;
            // No later copy of the current values could replace a clearing message, so it waits for the connection.
            if has_room && (shared.is_connected || message.is_cleared && !link.status.is_standby()) {
                shared.send(message, &sender);
            } else {
                dropped += 1;
            }
        }
        link.status.dropped(dropped);
    }
}

/// Returns the unqueued local changes of retained values from `watermark` on, without their payloads.
async fn changes_since(
    bridge: &Bridge,
    link: &LinkContext,
    patterns: &[Pattern],
    watermark: u64,
) -> Vec<LinkMessage> {
    let stamp = Stamp::of(&link.name);
    let mut entries = BTreeMap::new();
    for pattern in patterns {
        let found = link.hub.node.operator().retained_entries(link.realm.clone(), pattern.as_str()).await;
        entries.extend(found.unwrap_or_default().by_topic);
    }
    let changes = entries.into_iter().filter_map(|(topic, entry)| {
        let (at, value) = match entry {
            RetainedEntry::Value(value) => (value.published_at?, Some(value)),
            RetainedEntry::Deferred(value) => {
                let value = value.without_payload();
                (value.published_at?, Some(value))
            }
            RetainedEntry::Cleared(at) => (at, None),
        };
        let (_, mapping) = bridge.mappings.outgoing(&topics::topic(topic.as_str()))?;
        let is_awaited = value.as_ref().is_some_and(|value| value.headers.get(QOS_HEADER).is_some());
        let is_imported = value.as_ref().is_some_and(|value| stamp.is_on(&value.headers));
        (at.0 >= watermark && !is_imported && !bridge.queues(mapping, is_awaited)).then(|| LinkMessage {
            topic: topic.to_string(),
            is_retained: value.is_some(),
            is_cleared: value.is_none(),
            ..LinkMessage::default()
        })
    });
    changes.collect()
}

impl Shared {
    fn send(&mut self, message: LinkMessage, sender: &mpsc::Sender<Received>) {
        self.messages += 1;
        self.bytes += message.payload.len();
        let outages = self.outages.wrapping_sub(u64::from(!self.is_connected));
        let _ = sender.try_send(Received { message, outages });
    }

    fn record(&mut self, message: &LinkMessage, is_unqueued: bool) {
        let previous = self.changes.remove(&key(&message.topic));
        self.unsent -= usize::from(previous.is_some_and(|change| !change.is_sent));
        if !is_unqueued {
            return;
        }
        if self.changes.len() >= CHANGES_MAX {
            self.changes.clear();
            self.unsent = 0;
        }
        self.unsent += 1;
        let passed_at = self.is_connected.then(Instant::now);
        self.changes.insert(
            key(&message.topic),
            Change { is_clearing: message.is_cleared, passed_at, is_sent: false },
        );
    }
}

fn convert(message: &Message) -> LinkMessage {
    let headers =
        message.headers.iter().map(|(name, value)| Header { name: name.into(), value: value.clone() });
    LinkMessage {
        topic: message.topic.to_string(),
        payload: message.payload.clone(),
        content_type: message.content_type.to_string(),
        headers: headers.collect(),
        is_awaited: message.is_awaited(),
        is_retained: message.is_last_value(),
        is_cleared: !message.is_last_value() && is_clearing(message),
        time: message.time.map_or(0, PublicationTime::to_wire),
        ..LinkMessage::default()
    }
}

fn key(topic: &str) -> u64 {
    hash(&[topic.as_bytes()])
}
