//! [`Outbox`]: what is published here and is for the other mesh. It outlives connections.
//!
//! ```text
//!   feed: all patterns ──► waiting, while there is no connection ──► sent ──► taken there
//!                              │ full: the oldest are dropped          └── sent again on the next connection
//! ```

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::convert::Infallible;
use std::num::NonZeroUsize;
use std::sync::Arc;

use macula::pubsub::{Feed, FeedInterest, MESSAGE_ID, Pattern, SubscribeOptions};
use macula::{Error, Message, Node, Realm};
use tokio::task::JoinHandle;

use super::frame::{Header, LinkMessage};
use super::path::{self, Mark, Path};
use super::permit::Permit;
use super::status::Status;

/// Messages that the other end has and has not confirmed, at most.
const SENT_MAX: usize = 4_096;

/// The same in bytes; the last ones may exceed it.
const SENT_BYTES_MAX: usize = 16 * 1024 * 1024;

/// Messages that are taken from the feed at a time.
const BATCH: usize = 256;

/// Marks of the other mesh that are remembered.
const THERE_MAX: usize = 4_096;

/// A message that is not there yet.
struct Held {
    message: Message,
    /// As it was published: whoever waited for it may have been told that it is late.
    is_awaited: bool,
}

/// See the module.
pub(super) struct Outbox {
    node: Node,
    realm: Realm,
    feed: Feed,
    interests: Vec<FeedInterest>,
    waiting: VecDeque<Held>,
    waiting_bytes: usize,
    /// Whether the topic of the first one has no value any more.
    looking_up: Option<JoinHandle<bool>>,
    sent: BTreeMap<u64, Held>,
    sent_bytes: usize,
    /// Messages from this number on are to be sent again.
    again: Option<u64>,
    last: u64,
    /// Marks of nodes there: what has been there is not sent.
    there: HashSet<Mark>,
    /// Goes in front of topics there.
    prefix: String,
    permit: Arc<Permit>,
    status: Arc<Status>,
}

impl Outbox {
    /// Collects messages from now on.
    pub(super) async fn open(
        node: &Node,
        realm: &Realm,
        patterns: &[Pattern],
        prefix: &str,
        permit: &Arc<Permit>,
        status: &Arc<Status>,
    ) -> Result<Self, Error> {
        let feed = node.feed(&room(node));
        let mut interests = Vec::new();
        for pattern in patterns {
            interests.push(node.subscribe_into(feed.handle(), realm.clone(), pattern.as_str()).await?);
        }
        Ok(Self {
            node: node.clone(),
            realm: realm.clone(),
            feed,
            interests,
            waiting: VecDeque::new(),
            waiting_bytes: 0,
            looking_up: None,
            sent: BTreeMap::new(),
            sent_bytes: 0,
            again: None,
            last: 0,
            there: HashSet::new(),
            prefix: prefix.into(),
            permit: permit.clone(),
            status: status.clone(),
        })
    }

    /// There is another connection: what the last one may have lost is sent again. `knows_nothing`: the other end has not been told of
    /// earlier messages, so it gets the retained values, too.
    pub(super) async fn begin(&mut self, knows_nothing: bool) {
        self.again = self.sent.first_key_value().map(|(first, _)| *first);
        let mut all = Vec::new();
        for interest in self.interests.iter().filter(|_| knows_nothing) {
            let feed = self.feed.handle();
            let pattern = interest.pattern().as_str();
            if let Ok((values, _)) = self.node.retained_for(feed, self.realm.clone(), pattern).await {
                all.extend(values);
            }
        }
        self.hold(all);
    }

    /// Keeps what is published until something else is done, which has no connection.
    pub(super) async fn while_away<T>(&mut self, away: impl Future<Output = T>) -> T {
        tokio::select! {
            done = away => done,
            never = self.gather() => match never {},
        }
    }

    async fn gather(&mut self) -> Infallible {
        // Nobody who publishes is to wait for a link that may be down for hours.
        self.sent.values_mut().chain(&mut self.waiting).for_each(|held| held.message.decline());
        self.looking_up = None;
        loop {
            let count = self.fetch().await;
            if count == 0 {
                // The node stops.
                return std::future::pending().await;
            }
            self.waiting.iter_mut().rev().take(count).for_each(|held| held.message.decline());
            self.limit();
        }
    }

    /// Drops the oldest messages beyond what may wait.
    fn limit(&mut self) {
        let gateway = &self.node.operator().config().gateway;
        while self.waiting.len() > gateway.queue_messages_max || self.waiting_bytes > gateway.queue_bytes_max
        {
            let Some(oldest) = self.waiting.pop_front() else { break };
            self.waiting_bytes -= oldest.message.payload.len();
            self.status.dropped(1);
        }
        self.note();
    }

    /// The next messages for the other end. Waits while it has as many as it may have. Cancel-safe.
    pub(super) async fn next(&mut self) -> Vec<LinkMessage> {
        if let Some(first) = self.again.take() {
            let again: Vec<(&u64, &Held)> = self.sent.range(first..).take(BATCH).collect();
            self.again = again.last().map(|(number, _)| **number + 1).filter(|next| *next <= self.last);
            let passed = again.into_iter().filter_map(|(number, held)| {
                path_of(&held.message, &self.realm).map(|path| self.passed(*number, held, &path))
            });
            return passed.collect();
        }
        let has_room = self.sent.len() < SENT_MAX && self.sent_bytes < SENT_BYTES_MAX;
        if !has_room || self.waiting.is_empty() && self.fetch().await == 0 {
            return std::future::pending().await;
        }
        let mut passed = Vec::new();
        while let Some(Held { message: next, .. }) = self.waiting.front()
            && self.sent_bytes < SENT_BYTES_MAX
            && passed.len() < BATCH
        {
            let may_clear = next.payload.is_empty() && !next.is_last_value();
            if may_clear && !passed.is_empty() {
                break;
            }
            let is_cleared = may_clear && self.has_no_value().await;
            passed.extend(self.send_next().map(|next| LinkMessage { is_cleared, ..next }));
        }
        self.status.sent(passed.len() as u64);
        self.note();
        passed
    }

    /// Has more messages wait. Returns how many; zero stands for the end of the node. Cancel-safe.
    async fn fetch(&mut self) -> usize {
        let mut messages = Vec::new();
        let count = self.feed.recv_many(&mut messages, BATCH).await;
        self.hold(messages);
        count
    }

    fn hold(&mut self, messages: Vec<Message>) {
        for mut message in messages {
            // It must not pass even if the right is granted again.
            if !self.permit.may_queue(&message.topic) {
                message.decline();
                self.status.refused();
                continue;
            }
            self.waiting_bytes += message.payload.len();
            self.waiting.push_back(Held { is_awaited: message.is_awaited(), message });
        }
    }

    /// Whether the topic of the next message has no value any more: then the message says so. Cancel-safe.
    async fn has_no_value(&mut self) -> bool {
        let Some(Held { message: next, .. }) = self.waiting.front() else { return false };
        let look_up = || {
            let node = self.node.clone();
            let realm = self.realm.clone();
            let topic = next.topic.clone();
            tokio::spawn(async move {
                let found = node.retained(realm, topic.as_str()).await;
                found.is_ok_and(|found| found.values.is_empty() && found.failed == 0)
            })
        };
        let has_none = self.looking_up.get_or_insert_with(look_up).await.unwrap_or(false);
        self.looking_up = None;
        has_none
    }

    /// The message that has waited longest, unless it has been there or has taken too many links.
    fn send_next(&mut self) -> Option<LinkMessage> {
        let held = self.waiting.pop_front()?;
        let bytes = held.message.payload.len();
        self.waiting_bytes -= bytes;
        let path = path_of(&held.message, &self.realm);
        self.status.dropped(u64::from(path.is_none()));
        let path = path.filter(|path| !path.marks().iter().any(|mark| self.there.contains(mark)))?;
        self.last += 1;
        let passed = self.passed(self.last, &held, &path);
        self.sent_bytes += bytes;
        self.sent.insert(self.last, held);
        Some(passed)
    }

    /// As the other end gets it.
    fn passed(&self, number: u64, Held { message, is_awaited }: &Held, path: &Path) -> LinkMessage {
        let header = |name: &str, value| Header { name: name.into(), value };
        let others = message.headers.iter().filter(|(name, _)| *name != path::HEADER);
        let mut headers: Vec<Header> = others.map(|(name, value)| header(name, value.clone())).collect();
        headers.push(header(path::HEADER, path.header().into()));
        // Nodes give their subscriptions a message of this id once, whichever links it comes by.
        if message.id().is_none() {
            let publisher = Mark::of(&message.publisher, &self.realm);
            let id = format!("{publisher}.{:x}.{:x}", message.epoch, message.sequence);
            headers.push(header(MESSAGE_ID, id.into()));
        }
        LinkMessage {
            number,
            topic: format!("{}{}", self.prefix, message.topic),
            payload: message.payload.clone(),
            content_type: message.content_type.to_string(),
            headers,
            is_awaited: *is_awaited,
            is_retained: message.is_last_value(),
            is_value: message.is_retained,
            is_cleared: false,
        }
    }

    /// All who want a message there have it, or somebody missed it.
    pub(super) fn confirm(&mut self, number: u64, is_taken: bool) {
        let Some(Held { mut message, .. }) = self.sent.remove(&number) else { return };
        self.sent_bytes -= message.payload.len();
        if !is_taken {
            message.decline();
        }
    }

    /// Something that came from the other mesh was published there by the last node of its path.
    pub(super) fn came(&mut self, path: &Path) {
        if self.there.len() > THERE_MAX {
            self.there.clear();
        }
        self.there.extend(path.marks().last());
    }

    fn note(&self) {
        self.status.set_waiting(self.waiting.len(), self.feed.lagged());
    }
}

/// Where a message has been, the node that published it here included; `None`: too far.
fn path_of(message: &Message, realm: &Realm) -> Option<Path> {
    let path = message.headers.get(path::HEADER).map(|header| Path::read(header)).unwrap_or_default();
    path.and(Mark::of(&message.publisher, realm))
}

/// As much as may wait for any client.
fn room(node: &Node) -> SubscribeOptions {
    let gateway = &node.operator().config().gateway;
    let number = |number: usize| NonZeroUsize::new(number).unwrap_or(NonZeroUsize::MIN);
    SubscribeOptions {
        queue_messages: number(gateway.queue_messages_max),
        queue_bytes: number(gateway.queue_bytes_max),
        ..SubscribeOptions::default()
    }
}
