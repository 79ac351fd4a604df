//! A plugin's subscription, and the messages that wait for the guest.

use std::collections::VecDeque;
use std::num::NonZeroUsize;
use std::sync::Arc;

use futures_util::FutureExt as _;
use macula::plugin::PluginSpec;
use macula::pubsub::durable::{Delivery, DurableSubscription, OutboxPosition};
use macula::pubsub::{Feed, FeedHandle, FeedInterest, Pattern, Payload, PublicationTime, SubscribeOptions};
use macula::{Error, Message, NodeId};
use macula_proto::erase::boxed;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::task::AbortOnDropHandle;

use super::progress::{Position, Stream};
use super::{Failure, Plugin, or_pending, subscription_name};
use crate::monitor::Monitor;
use crate::sandbox::{Input, Sender};

/// Limits of the queue of live messages. Beyond them, the oldest messages are dropped and counted.
const QUEUE_MESSAGES: NonZeroUsize = NonZeroUsize::new(16_384).expect("not zero");
const QUEUE_BYTES: usize = 8 << 20;

/// Maximum number of messages that are taken from a subscription at once.
const READ_MESSAGES: usize = 256;
const READ_BYTES: usize = 1 << 20;

/// A message for the guest.
pub(super) struct Incoming {
    pub(super) input: Input,
    /// Whether the outputs are published with acknowledgements.
    pub(super) is_acknowledged: bool,
    /// The origin of a durable message.
    pub(super) position: Option<Position>,
    /// Whether durable messages were lost just before this one.
    pub(super) follows_gap: bool,
    pub(super) time: Option<PublicationTime>,
    /// A durable message, which is delivered again unless it is acknowledged.
    pub(super) receipt: Option<Message>,
}

impl Incoming {
    /// Returns the size of the payload and the headers, in bytes.
    pub(super) fn size(&self) -> usize {
        let payload = &self.input.payload;
        payload.bytes.len() + payload.headers.iter().map(|(_, value)| value.len()).sum::<usize>()
    }
}

pub(super) struct Source {
    kind: Kind,
    patterns: Vec<Pattern>,
    pending: VecDeque<Incoming>,
}

enum Kind {
    Live(Live),
    Durable { subscription: Option<Box<DurableSubscription>>, is_local: bool, has_gap: bool },
}

/// A feed, which a task on another thread empties into `queue`. That acknowledges each message at once, so that a
/// slow guest does not delay publishers.
struct Live {
    feed: FeedHandle,
    interests: Vec<FeedInterest>,
    queue: Arc<Queue>,
    _intake: AbortOnDropHandle<()>,
}

#[derive(Default)]
struct Queue {
    content: Mutex<QueueContent>,
    filled: Notify,
}

#[derive(Default)]
struct QueueContent {
    messages: VecDeque<Incoming>,
    bytes: usize,
}

impl Source {
    pub(super) fn new(plugin: &Plugin, spec: &PluginSpec) -> Self {
        let kind = match spec.durable {
            true => Kind::Durable { subscription: None, is_local: spec.local, has_gap: false },
            false => Kind::Live(Live::new(plugin, spec.local)),
        };
        Self { kind, patterns: Vec::new(), pending: VecDeque::new() }
    }

    /// Changes the patterns, and returns whether they differ from the previous ones.
    pub(super) async fn subscribe(&mut self, plugin: &Plugin, patterns: &[Pattern]) -> Result<bool, Error> {
        if self.patterns == patterns {
            return Ok(false);
        }
        match (&mut self.kind, patterns.split_first()) {
            (Kind::Live(live), _) => live.subscribe(plugin, patterns).await?,
            (Kind::Durable { .. }, None) => {}
            (Kind::Durable { subscription, is_local, .. }, Some((first, others))) => {
                let options =
                    SubscribeOptions::default().durable(&subscription_name(&plugin.monitor.name))?;
                let mut options = options.with_patterns(others.iter().cloned()).explicit_ack();
                options.is_announced = !*is_local;
                options.user = Some(format!("plugin:{}", plugin.monitor.name));
                let new = plugin.node.subscribe_durable(plugin.node.realm(), first.as_str(), options).await?;
                // The new consumer starts at the oldest unacknowledged message.
                self.pending.clear();
                *subscription = Some(Box::new(new));
            }
        }
        self.patterns = patterns.to_vec();
        Ok(true)
    }

    /// Waits until there is a message to [`pop`](Self::pop). Cancel-safe.
    pub(super) async fn ready(&mut self, plugin: &Plugin) -> Result<(), Failure> {
        while self.pending.is_empty() {
            match &mut self.kind {
                Kind::Live(live) => {
                    live.queue.take(&mut self.pending);
                    if self.pending.is_empty() {
                        live.queue.filled.notified().await;
                    }
                }
                Kind::Durable { subscription, has_gap, .. } => {
                    let subscription = or_pending(subscription.as_mut().map(std::future::ready)).await;
                    read_durable(plugin, subscription, has_gap, &mut self.pending).await?;
                }
            }
        }
        Ok(())
    }

    pub(super) fn pop(&mut self) -> Option<Incoming> {
        self.pending.pop_front()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// Acknowledges the leading messages that need no processing, and returns whether there were any.
    pub(super) fn discard_while(&mut self, is_done: impl Fn(&Incoming) -> bool) -> bool {
        let count = self.pending.iter().take_while(|message| is_done(message)).count();
        self.pending.drain(..count).filter_map(|message| message.receipt).for_each(|mut it| it.acknowledge());
        count > 0
    }

    /// Hands the durable messages that wait here back to the subscription, which delivers them again in order.
    pub(super) fn rewind(&mut self) {
        self.pending.clear();
    }

    /// Ends a live subscription, and returns whether it has left a message to pop.
    pub(super) fn take_remaining(&mut self) -> bool {
        let Kind::Live(live) = &mut self.kind else { return false };
        live.interests.clear();
        live.queue.take(&mut self.pending);
        !self.pending.is_empty()
    }

    /// Counts the live messages that will not be processed, including `held` ones that have left the source.
    pub(super) fn close(&mut self, plugin: &Plugin, held: u64) {
        let Kind::Live(live) = &self.kind else { return };
        let count = held + (self.pending.len() + live.queue.content.lock().messages.len()) as u64;
        if count > 0 {
            plugin.monitor.drop_messages(count, "because the plugin stopped");
        }
    }
}

/// Waits for a delivery, and then takes those that are ready.
async fn read_durable(
    plugin: &Plugin,
    subscription: &mut DurableSubscription,
    has_gap: &mut bool,
    pending: &mut VecDeque<Incoming>,
) -> Result<(), Error> {
    let mut next = Some(subscription.recv().await);
    let mut bytes = 0;
    while let Some(delivery) = next.take() {
        match delivery? {
            Delivery::Gap(gap) => {
                *has_gap = true;
                plugin.monitor.drop_messages(gap.messages, "because a backlog was full or had expired");
            }
            Delivery::Message(message) => {
                bytes += message.payload.len();
                let position =
                    OutboxPosition::of(&message, &plugin.node.node_id()).map(|position| Position {
                        stream: Stream { publisher: message.publisher, run: position.run },
                        sequence: position.sequence,
                    });
                pending.push_back(Incoming {
                    input: to_input(&message),
                    time: message.time,
                    is_acknowledged: true,
                    position,
                    follows_gap: std::mem::take(has_gap),
                    receipt: Some(message),
                });
            }
        }
        if pending.len() < READ_MESSAGES && bytes < READ_BYTES {
            next = subscription.recv().now_or_never();
        }
    }
    Ok(())
}

impl Live {
    fn new(plugin: &Plugin, is_local: bool) -> Self {
        let feed = plugin
            .node
            .feed(&SubscribeOptions { queue_messages: QUEUE_MESSAGES, ..SubscribeOptions::default() });
        // A topic that is denied to the node must not stop the plugin either.
        let handle = feed.handle().partial();
        let handle = if is_local { handle.unannounced() } else { handle };
        let queue = Arc::<Queue>::default();
        let only_from = is_local.then(|| plugin.node.node_id());
        let intake =
            plugin.runtime.spawn(boxed(intake(feed, only_from, queue.clone(), plugin.monitor.clone())));
        Self { feed: handle, interests: Vec::new(), queue, _intake: AbortOnDropHandle::new(intake) }
    }

    async fn subscribe(&mut self, plugin: &Plugin, patterns: &[Pattern]) -> Result<(), Error> {
        let mut added = Vec::new();
        for pattern in patterns {
            if self.interests.iter().all(|interest| interest.pattern() != pattern) {
                added.push(
                    plugin.node.subscribe_into(&self.feed, plugin.node.realm(), pattern.as_str()).await?,
                );
            }
        }
        self.interests.retain(|interest| patterns.contains(interest.pattern()));
        self.interests.append(&mut added);
        Ok(())
    }
}

async fn intake(mut feed: Feed, only_from: Option<NodeId>, queue: Arc<Queue>, monitor: Arc<Monitor>) {
    let mut messages = Vec::new();
    let mut lagged = 0;
    while feed.recv_many(&mut messages, READ_MESSAGES).await > 0 {
        let wanted =
            messages.drain(..).filter(|message| only_from.is_none_or(|node| node == message.publisher));
        let mut dropped = queue.extend(wanted.map(|message| Incoming {
            input: to_input(&message),
            time: message.time,
            is_acknowledged: message.is_awaited(),
            position: None,
            follows_gap: false,
            receipt: None,
        }));
        let previously = std::mem::replace(&mut lagged, feed.lagged());
        dropped += lagged - previously;
        if dropped > 0 {
            monitor.drop_messages(dropped, "because the plugin is too slow: speed it up, or use `--durable`");
        }
    }
}

impl Queue {
    /// Appends messages, and returns the number of old ones that had to make room.
    fn extend(&self, messages: impl Iterator<Item = Incoming>) -> u64 {
        let mut content = self.content.lock();
        let mut dropped = 0;
        for message in messages {
            while (content.messages.len() >= QUEUE_MESSAGES.get() || content.bytes > QUEUE_BYTES)
                && let Some(oldest) = content.messages.pop_front()
            {
                content.bytes -= oldest.size();
                dropped += 1;
            }
            content.bytes += message.size();
            content.messages.push_back(message);
        }
        drop(content);
        self.filled.notify_one();
        dropped
    }

    /// Moves the oldest messages to `pending`, if that is empty.
    fn take(&self, pending: &mut VecDeque<Incoming>) {
        if !pending.is_empty() {
            return;
        }
        let mut content = self.content.lock();
        let remaining_bytes = content.bytes.saturating_sub(READ_BYTES);
        while pending.len() < READ_MESSAGES
            && content.bytes >= remaining_bytes
            && let Some(message) = content.messages.pop_front()
        {
            content.bytes -= message.size();
            pending.push_back(message);
        }
        if content.messages.is_empty() {
            content.messages.shrink_to(4 * READ_MESSAGES);
        }
    }
}

fn to_input(message: &Message) -> Input {
    let payload = Payload {
        bytes: message.payload.clone(),
        content_type: message.content_type.clone(),
        headers: message.headers.clone(),
    };
    Input {
        topic: Some(message.topic.clone()),
        payload,
        is_retained: message.is_last_value(),
        sender: Sender::Node(message.publisher),
    }
}
