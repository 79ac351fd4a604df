//! Asks the broker for the retained values of single topics. A sans-IO state machine.
//!
//! ```text
//!   waiting ──► SUBSCRIBE between two pings ──► the value, or silence ──► UNSUBSCRIBE and a ping
//! ```
//!
//! A wildcard would also fetch other clients' topics, and AWS IoT Core sends no retained messages for one. MQTT does not
//! say that a topic has no value, so silence is all that a lookup can report then.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use macula_mqtt::QoS;
use macula_mqtt::codec::client::BridgedFilter;
use macula_mqtt::codec::{Outbox, Version};
use tokio::time::Instant;

use super::features::RETRY_AFTER;
use super::filters::Filters;
use super::overdue::{ANSWER_TIMEOUT, Wait};

/// Maximum number of open lookups. AWS IoT Core allows 50 subscriptions.
pub(super) const OPEN_MAX: usize = 32;

/// The lowest Packet Identifier of a lookup, which is above those of messages and filters.
const PACKET_ID_MIN: u16 = 0x8000;

/// Time by which a value may follow both the SUBACK and the answer to the ping.
const GRACE: Duration = Duration::from_secs(1);

/// The same for a broker whose values have always come before the answer to the ping.
const PROMPT_GRACE: Duration = Duration::from_millis(50);

/// Number of closed connections at which the lookup of one topic is given up.
const TOPIC_CLOSES_MAX: u8 = 2;

/// All lookups are given up after this many closed connections without an answer in between, or once they have been
/// closed on this many topics.
const CLOSES_MAX: u8 = 3;
const CLOSING_TOPICS_MAX: usize = 8;

/// The end of a lookup that has found no value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Miss {
    /// The broker granted the subscription. It has no value, or does not reveal it.
    Silent,
    Unavailable,
}

/// The lookups of a bridge. They outlive connections.
pub(super) struct Lookups {
    version: Version,
    waiting: VecDeque<String>,
    open: Vec<Open>,
    /// The subscriptions that have served their purpose, until the broker has read their UNSUBSCRIBE.
    closing: Vec<Closing>,
    misses: VecDeque<(String, Miss)>,
    last_packet_id: u16,
    /// Whether values arrive before the answer to the ping, once one has arrived.
    is_prompt: Option<bool>,
    closes: u8,
    /// Number of connections that were closed while each topic had the oldest unanswered lookup.
    closes_by_topic: HashMap<String, u8>,
    given_up_at: Option<Instant>,
}

struct Open {
    topic: String,
    packet_id: u16,
    /// Whether the topic is one of the bridge's own filters, whose subscription must stay.
    is_permanent: bool,
    /// Whether the broker has answered the ping ahead of it, so that no earlier packet can have closed the connection.
    is_reached: bool,
    /// The wait for the SUBACK, until it has arrived.
    wait: Option<Wait>,
    stage: Stage,
    /// The time of the SUBACK or of the answer to the ping, whichever came last.
    heard_at: Instant,
}

struct Closing {
    topic: String,
    stage: Stage,
    /// Whether it is left over from an earlier connection.
    is_repeated: bool,
}

/// The progress of a request towards the broker.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Unsent,
    Sent,
    Pinged,
    Read,
}

impl Lookups {
    pub(super) fn new(version: Version) -> Self {
        Self {
            version,
            waiting: VecDeque::new(),
            open: Vec::new(),
            closing: Vec::new(),
            misses: VecDeque::new(),
            last_packet_id: PACKET_ID_MIN,
            is_prompt: None,
            closes: 0,
            closes_by_topic: HashMap::new(),
            given_up_at: None,
        }
    }

    /// Starts a connection, and forgets the unfinished lookups. A session may still have their subscriptions.
    pub(super) fn begin(&mut self, has_session: bool, now: Instant) {
        if self.given_up_at.take_if(|at| *at + RETRY_AFTER <= now).is_some() {
            self.closes_by_topic.clear();
        }
        while !self.open.is_empty() {
            self.close(0);
        }
        // Repeat an UNSUBSCRIBE only once, since the broker may close the connection on its topic.
        self.closing.retain(|it| has_session && !(it.is_repeated && it.stage != Stage::Unsent));
        for closing in &mut self.closing {
            closing.stage = Stage::Unsent;
            closing.is_repeated = true;
        }
        self.waiting.clear();
        self.misses.clear();
    }

    pub(super) fn request(&mut self, topic: String) {
        if self.is_given_up() || self.closes_by_topic.get(&topic) >= Some(&TOPIC_CLOSES_MAX) {
            self.misses.push_back((topic, Miss::Unavailable));
        } else {
            self.waiting.push_back(topic);
        }
    }

    /// Ends the lookups that the broker has not answered in time. `is_reading` is `false` while its packets are not read.
    pub(super) fn check(&mut self, is_reading: bool, now: Instant) {
        for open in self.open.iter_mut().filter(|_| !is_reading) {
            open.wait = open.wait.map(|wait| wait.restarted(now));
            open.heard_at = now;
        }
        if self.open.iter().any(|open| open.wait.is_some_and(|wait| wait.is_overdue(now))) {
            self.give_up(now);
        }
        while let Some(index) =
            self.open.iter().position(|open| self.silent_at(open).is_some_and(|at| at <= now))
        {
            let topic = self.close(index);
            self.misses.push_back((topic, Miss::Silent));
        }
    }

    /// Ends the subscriptions that have served their purpose.
    pub(super) fn unsubscribe(&mut self, out: &mut Outbox) {
        for closing in self.closing.iter_mut().filter(|closing| closing.stage == Stage::Unsent) {
            out.request_unsubscription(self.version, next_id(&mut self.last_packet_id), &closing.topic);
            closing.stage = Stage::Sent;
        }
    }

    /// Returns whether [`subscribe`](Self::subscribe) would start a lookup.
    pub(super) fn is_due(&self) -> bool {
        self.open.len() < OPEN_MAX && !self.waiting.is_empty()
    }

    /// Starts the waiting lookups. Call this right after writing a ping.
    pub(super) fn subscribe(&mut self, filters: &Filters, out: &mut Outbox, now: Instant) {
        while self.open.len() < OPEN_MAX
            && let Some(topic) = self.next_topic()
        {
            // A broker may choose any matching subscription for a message, so this one must not lower its QoS.
            let qos = filters.matching(&topic).into_iter().max().unwrap_or(QoS::AtMostOnce);
            let packet_id = next_id(&mut self.last_packet_id);
            out.request_subscription(self.version, packet_id, BridgedFilter { filter: &topic, qos });
            self.open.push(Open {
                is_permanent: filters.has(&topic),
                topic,
                packet_id,
                is_reached: false,
                wait: Some(Wait::new(ANSWER_TIMEOUT, out.len(), now)),
                stage: Stage::Sent,
                heard_at: now,
            });
        }
    }

    /// Handles a SUBACK.
    pub(super) fn answered(&mut self, packet_id: u16, code: u8, now: Instant) {
        let Some(index) = self.open.iter().position(|open| open.packet_id == packet_id) else { return };
        self.closes = 0;
        self.closes_by_topic.remove(&self.open[index].topic);
        if code < 0x80 {
            self.open[index].wait = None;
            self.open[index].heard_at = now;
        } else {
            self.misses.push_back((self.open.remove(index).topic, Miss::Unavailable));
        }
    }

    /// Handles a retained value. Returns whether it ends a lookup.
    pub(super) fn found(&mut self, topic: &str) -> bool {
        let Some(index) = self.open.iter().position(|open| open.topic == topic) else { return false };
        self.closes = 0;
        self.closes_by_topic.remove(topic);
        self.is_prompt = Some(self.is_prompt != Some(false) && self.open[index].stage != Stage::Read);
        self.close(index);
        true
    }

    pub(super) fn is_open(&self, topic: &str) -> bool {
        self.open.iter().any(|open| open.topic == topic)
    }

    /// Returns whether a further lookup would delay no other.
    pub(super) fn has_room(&self) -> bool {
        self.open.len() + self.waiting.len() < OPEN_MAX
    }

    /// Returns whether the broker has an additional subscription to `topic` because of a lookup.
    pub(super) fn is_subscribed(&self, topic: &str) -> bool {
        self.open.iter().any(|open| open.topic == topic && open.wait.is_none() && !open.is_permanent)
            || self.closing.iter().any(|it| it.topic == topic)
    }

    pub(super) fn next_miss(&mut self) -> Option<(String, Miss)> {
        self.misses.pop_front()
    }

    /// Returns whether a lookup is unanswered although the broker has processed all packets before it.
    pub(super) fn is_pending(&self) -> bool {
        self.open.iter().any(|open| open.wait.is_some() && open.is_reached)
    }

    /// Records that the broker has closed the connection.
    pub(super) fn closed(&mut self, now: Instant) {
        let Some(oldest) = self.open.iter().find(|open| open.wait.is_some() && open.is_reached) else {
            return;
        };
        *self.closes_by_topic.entry(oldest.topic.clone()).or_default() += 1;
        self.closes = self.closes.saturating_add(1);
        if self.closes >= CLOSES_MAX || self.closes_by_topic.len() >= CLOSING_TOPICS_MAX {
            self.give_up(now);
            self.closing.clear();
        }
    }

    /// Returns whether the broker does not tolerate lookups.
    pub(super) const fn is_given_up(&self) -> bool {
        self.given_up_at.is_some()
    }

    /// Returns when to call [`check`](Self::check) again at the latest.
    pub(super) fn wake_at(&self, now: Instant) -> Option<Instant> {
        self.open
            .iter()
            .filter_map(|open| open.wait.map(|wait| wait.wake_at(now)).or(self.silent_at(open)))
            .min()
    }

    pub(super) fn needs_ping(&self, now: Instant) -> bool {
        self.open.iter().any(|it| it.stage == Stage::Sent || it.wait.is_some_and(|wait| wait.needs_ping(now)))
            || self.closing.iter().any(|closing| closing.stage == Stage::Sent)
    }

    pub(super) fn pinged(&mut self) {
        self.open.iter_mut().filter_map(|open| open.wait.as_mut()).for_each(Wait::pinged);
        let open = self.open.iter_mut().map(|open| &mut open.stage);
        let stages = open.chain(self.closing.iter_mut().map(|closing| &mut closing.stage));
        stages.filter(|stage| **stage == Stage::Sent).for_each(|stage| *stage = Stage::Pinged);
    }

    pub(super) fn ponged(&mut self, now: Instant) {
        for open in &mut self.open {
            open.is_reached = true;
            open.wait.iter_mut().for_each(|wait| wait.ponged(now));
            if open.stage == Stage::Pinged {
                open.stage = Stage::Read;
                open.heard_at = now;
            }
        }
        self.closing.retain(|closing| closing.stage != Stage::Pinged);
    }

    /// Removes the next waiting topic. Those that may have closed a connection come last.
    fn next_topic(&mut self) -> Option<String> {
        let index = self.waiting.iter().position(|topic| !self.closes_by_topic.contains_key(topic));
        self.waiting.remove(index.unwrap_or(0))
    }

    /// Returns the time from which a lookup counts as silent, if the broker has handled it.
    fn silent_at(&self, open: &Open) -> Option<Instant> {
        let grace = if self.is_prompt == Some(true) { PROMPT_GRACE } else { GRACE };
        (open.wait.is_none() && open.stage == Stage::Read).then(|| open.heard_at + grace)
    }

    /// Ends an open lookup, and returns its topic.
    fn close(&mut self, index: usize) -> String {
        let Open { topic, is_permanent, .. } = self.open.remove(index);
        if !is_permanent {
            self.closing.push(Closing { topic: topic.clone(), stage: Stage::Unsent, is_repeated: false });
        }
        topic
    }

    fn give_up(&mut self, now: Instant) {
        self.given_up_at = Some(now);
        while !self.open.is_empty() {
            let topic = self.close(0);
            self.misses.push_back((topic, Miss::Unavailable));
        }
        self.misses.extend(self.waiting.drain(..).map(|topic| (topic, Miss::Unavailable)));
    }
}

const fn next_id(last: &mut u16) -> u16 {
    *last = last.wrapping_add(1) | PACKET_ID_MIN;
    *last
}
