//! Remembers the topics that the broker refuses, so that they stop delaying the others. A sans-IO state machine.
//!
//! ```text
//!   suspected ──► each message is sent alone ──► refused again and again ──► most messages are dropped unsent
//!                            └── accepted: the topic is forgotten ◄── one is tried now and then ──┘
//! ```
//!
//! A topic is suspected once [trials](super::suspect) have proved a message on it to be refused, or once it has failed
//! twice while [overtaking](super::overtaking). Messages with QoS 0 get no trials, so their topic is suspected if it
//! preceded two closed connections.
//!
//! The broker may only have disliked some payloads. The number of messages that are dropped unsent is therefore limited
//! by the number of those before them, and a large message is not held against smaller ones.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use tokio::time::Instant;

use super::features::RETRY_AFTER;
use super::publication::{Publication, topic_key};
use super::topic_text::shown;

/// Number of failures that a message's trials count as.
const STRIKES_OF_TRIALS: u32 = 2;

/// Number of failures on a topic from which a single one proves a refusal.
const STRIKES_CERTAIN: u32 = 4;

/// Number of consecutive refused messages from which later ones are dropped unsent.
const REFUSALS_BEFORE_SKIPPING: u64 = 3;

/// Maximum time for which a topic's messages are dropped without trying one.
const SKIPPING_MAX: Duration = Duration::from_secs(600);

/// Largest payload that every broker is assumed to accept.
const SAFE_PAYLOAD_BYTES_MAX: usize = 1_024;

/// Time within which a closed connection counts against a message with QoS 0.
const RECENT: Duration = Duration::from_secs(3);

/// Time after its last refusal at which a topic is forgotten.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(24 * 60 * 60);

/// Maximum number of topics in each table.
const TOPICS_MAX: usize = 4_096;

/// Maximum number of topics that a warning names.
const NAMED_MAX: usize = 5;

/// The refused topics of a bridge, by their keys. They outlive connections.
#[derive(Default)]
pub(super) struct Refusals {
    topics: HashMap<u64, Record>,
    /// The time at which each topic last had a message without a receipt.
    recent: HashMap<u64, Instant>,
    /// The time at which each topic last preceded a closed connection.
    closes: HashMap<u64, Instant>,
    /// The topics on which the broker has accepted a message.
    accepted: HashSet<u64>,
    /// Number of signs that the broker accepts messages.
    progress: u64,
    /// Whether [`topics`](Self::topics) may have changed since it was last called.
    has_changed: bool,
}

struct Record {
    /// The topic as it is shown, once a message has been dropped.
    shown: String,
    /// Whether messages are sent alone. A broker that answers with a Reason Code does not need that.
    is_suspected: bool,
    /// Whether a message has failed ahead of its turn, which an outage may also explain.
    is_doubted: bool,
    /// Size from which the record applies to a payload.
    bytes_min: usize,
    strikes: u32,
    /// The value of [`Refusals::progress`] at the latest strike.
    progress: u64,
    refused: u64,
    /// Whether `refused` includes a message, and not only copies of the retained value.
    has_lost_message: bool,
    /// Number of further messages to drop unsent.
    skips: u64,
    failed_at: Instant,
}

/// The messages that were dropped on one topic.
pub(super) struct RefusedTopic {
    pub(super) shown: String,
    pub(super) messages: u64,
}

/// The conclusion from the failure of a message that was sent alone.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Blame {
    Unclear,
    Likely,
    Certain,
}

impl Refusals {
    /// Returns whether a message has to be sent alone, so that a failure points to it.
    pub(super) fn suspects(&self, publication: &Publication) -> bool {
        self.record_of(publication).is_some_and(|record| record.is_suspected)
    }

    /// Returns whether a topic is suspected because of its own messages, whatever their size.
    pub(super) fn suspects_topic(&self, topic: &str) -> bool {
        self.topics.get(&topic_key(topic)).is_some_and(Record::has_failed)
    }

    pub(super) fn was_accepted(&self, topic: &str) -> bool {
        self.accepted.contains(&topic_key(topic))
    }

    /// Returns whether no topic has failed since the broker last accepted a message on it.
    pub(super) fn is_empty(&self) -> bool {
        self.topics.is_empty()
    }

    /// Records that a message has failed ahead of its turn, which never drops one. Returns whether that is news.
    pub(super) fn doubt(&mut self, publication: &Publication, now: Instant) -> bool {
        let key = topic_key(&publication.topic);
        let Some(record) = self.topics.get_mut(&key) else {
            return self.record(key, bytes_min(publication), now).map(|it| it.is_doubted = true).is_some();
        };
        let is_news = !record.has_failed();
        record.is_doubted = true;
        record.is_suspected = true;
        is_news
    }

    /// Returns whether to drop a message unsent.
    pub(super) fn skips(&self, publication: &Publication, now: Instant) -> bool {
        self.record_of(publication).is_some_and(|it| it.skips > 0 && now < it.failed_at + SKIPPING_MAX)
    }

    /// Returns whether a refused message is only a copy of the value of a topic whose losses are counted already.
    pub(super) fn is_counted(&self, publication: &Publication) -> bool {
        self.topics.get(&topic_key(&publication.topic)).is_some_and(|record| record.includes(publication))
    }

    /// Records that a message was dropped unsent.
    pub(super) fn skipped(&mut self, publication: &Publication) {
        if let Some(record) = self.topics.get_mut(&topic_key(&publication.topic)) {
            record.skips = record.skips.saturating_sub(1);
            record.count(publication);
            self.has_changed = true;
        }
    }

    /// Records that a message has been written whose arrival will not be confirmed.
    pub(super) fn written(&mut self, publication: &Publication, now: Instant) {
        if self.recent.len() >= TOPICS_MAX {
            self.recent.clear();
        }
        self.recent.insert(topic_key(&publication.topic), now);
    }

    pub(super) fn accepted(&mut self, publication: &Publication) {
        self.progressed();
        let key = topic_key(&publication.topic);
        if self.accepted.len() >= TOPICS_MAX && !self.accepted.contains(&key) {
            self.accepted.clear();
        }
        self.accepted.insert(key);
        if let Some(record) = self.record_of(publication) {
            if record.is_doubted && record.is_suspected {
                // The broker has recovered, so the other topics may have failed for the same reason.
                self.topics.retain(|_, other| !other.is_doubted || other.refused > 0);
            }
            self.topics.remove(&key);
            self.closes.remove(&key);
            self.has_changed = true;
        }
    }

    /// Records that the broker has read messages without closing the connection.
    pub(super) const fn progressed(&mut self) {
        self.progress += 1;
    }

    /// Keeps the next closed connection from being held against the messages that were written so far.
    pub(super) fn forget_recent_messages(&mut self) {
        self.recent.clear();
    }

    /// Records that the broker has closed the connection.
    pub(super) fn closed(&mut self, now: Instant) {
        self.closes.retain(|_, at| *at + RETRY_AFTER > now);
        for (key, _) in std::mem::take(&mut self.recent).into_iter().filter(|(_, at)| *at + RECENT >= now) {
            // The topic is already suspected from some payload size on. One closed connection does not justify
            // extending the suspicion to all sizes.
            if self.topics.get(&key).is_some_and(|record| record.is_suspected) {
                continue;
            }
            if self.closes.contains_key(&key) {
                self.record(key, 0, now).into_iter().for_each(|record| record.is_suspected = true);
            } else if self.closes.len() < TOPICS_MAX {
                self.closes.insert(key, now);
            }
        }
    }

    /// Holds a failed connection against a message that was sent alone.
    pub(super) fn failed(&mut self, publication: &Publication, now: Instant) -> Blame {
        let Some(record) = self.topics.get_mut(&topic_key(&publication.topic)) else { return Blame::Unclear };
        // A broker that accepts nothing does not refuse a topic.
        let has_evidence = self.progress > record.progress || record.is_skipping();
        // Trials also find out whether the QoS or the retain flag is the cause.
        let needs_trials = publication.needs_receipt() && record.strikes < STRIKES_OF_TRIALS;
        if !has_evidence || needs_trials {
            return Blame::Unclear;
        }
        record.strikes = record.strikes.saturating_add(1);
        record.progress = self.progress;
        if record.strikes < STRIKES_CERTAIN && publication.needs_receipt() {
            return Blame::Likely;
        }
        self.refused(publication, now);
        Blame::Certain
    }

    /// Records that trials have proved a message to be refused.
    pub(super) fn proved(&mut self, publication: &Publication, now: Instant) {
        let progress = self.progress;
        self.accepted.remove(&topic_key(&publication.topic));
        if let Some(record) = self.record(topic_key(&publication.topic), bytes_min(publication), now) {
            record.is_suspected = true;
            record.strikes = record.strikes.saturating_add(1).max(STRIKES_OF_TRIALS);
            record.progress = progress;
        }
        self.refused(publication, now);
    }

    /// Counts a message that the broker does not accept.
    pub(super) fn refused(&mut self, publication: &Publication, now: Instant) {
        self.has_changed = true;
        let Some(record) = self.record(topic_key(&publication.topic), bytes_min(publication), now) else {
            return;
        };
        if record.refused == 0 {
            record.shown = shown(&publication.topic);
            record.bytes_min = bytes_min(publication);
        }
        record.count(publication);
        record.failed_at = now;
        if record.is_skipping() {
            record.skips = 2 * record.refused;
        }
    }

    /// Forgets the topics that have not been refused for a long time.
    pub(super) fn expire(&mut self, now: Instant) {
        let before = self.topics.len();
        self.topics.retain(|_, record| record.failed_at + FORGOTTEN_AFTER > now);
        self.has_changed |= self.topics.len() < before;
    }

    /// Returns the topics with several refused messages, worst first, unless nothing has changed since the last call.
    pub(super) fn topics(&mut self) -> Option<Vec<RefusedTopic>> {
        std::mem::take(&mut self.has_changed).then(|| {
            let repeated = self.topics.values().filter(|record| record.refused > 1);
            let mut topics: Vec<_> =
                repeated.map(|it| RefusedTopic { shown: it.shown.clone(), messages: it.refused }).collect();
            macula_proto::sort::by(&mut topics, |one, other| {
                (other.messages, &one.shown).cmp(&(one.messages, &other.shown))
            });
            topics
        })
    }

    fn record_of(&self, publication: &Publication) -> Option<&Record> {
        if self.topics.is_empty() {
            return None;
        }
        self.topics.get(&topic_key(&publication.topic)).filter(|it| publication.payload.len() >= it.bytes_min)
    }

    /// Returns a topic's record, which then applies from `bytes_min` on, or `None` if there is no room for it.
    fn record(&mut self, key: u64, bytes_min: usize, now: Instant) -> Option<&mut Record> {
        if self.topics.len() >= TOPICS_MAX && !self.topics.contains_key(&key) {
            return None;
        }
        let record = self.topics.entry(key).or_insert_with(|| Record {
            shown: String::new(),
            is_suspected: false,
            is_doubted: false,
            bytes_min,
            strikes: 0,
            progress: self.progress,
            refused: 0,
            has_lost_message: false,
            skips: 0,
            failed_at: now,
        });
        record.bytes_min = record.bytes_min.min(bytes_min);
        Some(record)
    }
}

impl Record {
    const fn includes(&self, publication: &Publication) -> bool {
        publication.is_value && self.has_lost_message
    }

    fn count(&mut self, publication: &Publication) {
        self.refused += u64::from(!self.includes(publication));
        self.has_lost_message |= !publication.is_value;
    }

    const fn has_failed(&self) -> bool {
        self.is_suspected && (self.is_doubted || self.strikes > 0)
    }

    const fn is_skipping(&self) -> bool {
        self.strikes >= STRIKES_CERTAIN && self.refused >= REFUSALS_BEFORE_SKIPPING
    }
}

/// Describes refused topics for an operator.
pub(super) fn warning(topics: &[RefusedTopic]) -> Option<String> {
    let named = topics.iter().take(NAMED_MAX).map(|it| format!("`{}` ({} dropped)", it.shown, it.messages));
    let named = named.reduce(|all, next| format!("{all}, {next}"))?;
    let others = match topics.len().saturating_sub(NAMED_MAX) {
        0 => String::new(),
        count => format!(" and {count} more"),
    };
    Some(format!(
        "the broker refuses messages on {named}{others}: allow them there, or list them in `exclude`"
    ))
}

fn bytes_min(publication: &Publication) -> usize {
    Some(publication.payload.len()).filter(|bytes| *bytes > SAFE_PAYLOAD_BYTES_MAX).unwrap_or(0)
}
