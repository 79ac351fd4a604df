//! Makes the retained values of both sides converge on each connection. A sans-IO state machine.
//!
//! ```text
//!   both backlogs ──► subscribe, and receive the broker's values ──► send the local values that differ
//! ```
//!
//! Without a session, the bridge has to subscribe first. If it has a backlog, it ignores the values that this brings.
//!
//! A *shared* topic is one that both sides may change. If its values differ, the broker's counts as newer, unless the
//! local one may never have reached the broker, or the broker has gone back to a value that the bridge sent earlier.

use std::collections::{HashMap, HashSet};

use super::broker_view::BrokerView;
use super::history::History;
use super::publication::{Publication, digest, topic_key};

/// Maximum number of pings that a phase waits for the broker's retained messages to stop.
const ROUNDS_MAX: u32 = 50;

/// The exchange of retained values. It outlives connections.
pub(super) struct Values {
    pub(super) broker_view: BrokerView,
    has_incoming: bool,
    has_shared: bool,
    phase: Phase,
    /// Number of pings in this phase.
    rounds: u32,
    round: Round,
    /// Whether the local values have to be sent once the broker's have arrived.
    is_owed: bool,
    /// Whether an exchange has been completed since this process started the bridge.
    has_exchanged: bool,
    /// Whether the broker's backlog is known to have arrived.
    is_settled: bool,
    /// Whether the subscriptions have to be repeated for the broker's values.
    has_ignored_values: bool,
    /// Hash of each value that either side has sent on this connection, by the hash of its topic.
    reported: HashMap<u64, u64>,
    /// Hashes of the topics on which a retained message has arrived in this phase.
    copied: HashSet<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// A new session is subscribing. The values that arrive are older than the local backlog.
    Subscribing,
    /// The local backlog is being sent. The broker's values may still be replaced by it.
    Sending,
    /// The broker's backlog is arriving, which must not be mistaken for its current values.
    Settling,
    Receiving,
    Done,
}

/// The state of the ping that shows whether retained messages are still arriving.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Round {
    Idle,
    Wanted,
    Pinged { is_quiet: bool },
    Quiet,
}

/// The state of the other parts of the connection.
#[derive(Clone, Copy)]
pub(super) struct Progress {
    pub(super) has_sent_backlog: bool,
    /// Whether no subscription is unanswered, and all incoming messages are stored.
    pub(super) has_received: bool,
}

impl Values {
    pub(super) fn new(has_incoming: bool, has_shared: bool, history: History) -> Self {
        Self {
            broker_view: BrokerView::new(history),
            has_incoming,
            has_shared,
            phase: Phase::Done,
            rounds: 0,
            round: Round::Idle,
            is_owed: false,
            has_exchanged: false,
            is_settled: false,
            has_ignored_values: false,
            reported: HashMap::new(),
            copied: HashSet::new(),
        }
    }

    /// Starts a connection. Unless it `is_resumed`, the broker lacks the subscriptions, so they cannot wait.
    pub(super) fn begin(&mut self, is_resumed: bool, has_session: bool, has_backlog: bool) {
        self.has_ignored_values = self.has_shared && has_backlog && !has_session;
        self.enter(match (is_resumed, self.has_ignored_values) {
            (true, _) => Phase::Sending,
            (false, true) => Phase::Subscribing,
            (false, false) => Phase::Receiving,
        });
        self.is_owed = true;
        self.is_settled = !has_session;
        self.broker_view.begin();
        self.reported = HashMap::new();
    }

    /// Moves to the next phase if this one is complete.
    pub(super) fn advance(&mut self, progress: Progress) {
        if self.phase == Phase::Sending && progress.has_sent_backlog {
            self.enter(if self.has_incoming { Phase::Settling } else { Phase::Receiving });
            return;
        }
        if matches!(self.phase, Phase::Sending | Phase::Done) {
            return;
        }
        let is_complete = self.round == Round::Quiet || self.rounds >= ROUNDS_MAX || !self.has_incoming;
        if !is_complete && self.round == Round::Idle && progress.has_received {
            self.round = Round::Wanted;
        } else if is_complete && self.phase == Phase::Subscribing {
            self.enter(Phase::Sending);
        } else if is_complete && self.phase == Phase::Settling {
            self.is_settled = self.round == Round::Quiet;
            self.enter(Phase::Receiving);
        } else if is_complete {
            self.enter(Phase::Done);
            self.has_exchanged = true;
        }
    }

    pub(super) fn may_subscribe(&self) -> bool {
        matches!(self.phase, Phase::Subscribing | Phase::Receiving | Phase::Done)
    }

    /// Returns whether to repeat the subscriptions now.
    pub(super) fn take_repetition(&mut self) -> bool {
        self.is_receiving() && std::mem::take(&mut self.has_ignored_values)
    }

    /// Returns whether the values have been exchanged.
    pub(super) fn is_done(&self) -> bool {
        self.phase == Phase::Done
    }

    /// Returns whether to ignore a retained message from the broker. `is_unsent` tells that it lacks the topic's latest
    /// local change, which was not queued. Some brokers also send their values when they resume a session.
    pub(super) fn ignores(&mut self, payload: &[u8], is_unsent: bool) -> bool {
        if let Round::Pinged { is_quiet } = &mut self.round {
            *is_quiet = false;
        }
        (self.phase == Phase::Subscribing && !payload.is_empty()) || (is_unsent && !self.is_done())
    }

    /// Records a message that the broker may have queued.
    pub(super) fn arrived(&mut self) {
        if let (Phase::Settling, Round::Pinged { is_quiet }) = (self.phase, &mut self.round) {
            *is_quiet = false;
        }
    }

    /// Returns whether a retained message only answers the subscription. That yields one for each topic, so a new message
    /// that is mistaken for it leaves an equal one in its place.
    pub(super) fn take_copy(&mut self, topic: &str) -> bool {
        self.is_receiving() && self.is_settled && self.copied.insert(topic_key(topic))
    }

    /// Returns whether the broker is sending its values.
    pub(super) fn is_receiving(&self) -> bool {
        self.phase == Phase::Receiving
    }

    /// Returns whether to send the local values now.
    pub(super) fn take_request(&mut self) -> bool {
        (self.phase == Phase::Done || !self.has_shared) && std::mem::take(&mut self.is_owed)
    }

    /// Makes the local values due again.
    pub(super) const fn repeat(&mut self) {
        self.is_owed = true;
    }

    /// Records that a change of a retained value has not reached the broker as such.
    pub(super) fn dropped(&mut self, change: &Publication) {
        self.repeat();
        self.reported.remove(&topic_key(&change.topic));
        self.broker_view.dropped(&change.topic);
    }

    /// Records that the broker has a local value already.
    pub(super) fn agreed(&mut self, value: &Publication) {
        self.reported.insert(topic_key(&value.topic), value.digest());
        self.broker_view.agreed(&value.topic, value.digest());
    }

    /// Records a retained message on a shared topic. Returns whether it yields to a value that was published locally.
    ///
    /// `is_tracked` tells that the bridge would know of a local change from before this process.
    pub(super) fn received(&mut self, topic: &str, payload: &[u8], is_tracked: bool) -> bool {
        let digest = digest(topic, payload);
        if self.phase != Phase::Receiving || payload.is_empty() {
            self.broker_view.received(topic, true);
            self.broker_view.agreed(topic, digest);
            return false;
        }
        self.reported.insert(topic_key(topic), digest);
        self.broker_view.is_own(topic, digest)
            || self.broker_view.is_dropped(topic)
            || !(self.has_exchanged || is_tracked)
    }

    /// Returns the digest of the broker's value, if this connection has shown it.
    pub(super) fn reported(&self, topic: &str) -> Option<u64> {
        self.reported.get(&topic_key(topic)).copied()
    }

    /// Records that a retained message is being sent. The value is not needed again if its arrival will be confirmed.
    pub(super) fn changed(&mut self, change: &Publication) {
        if !change.is_clearing() {
            self.broker_view.history.replaced(topic_key(&change.topic));
        }
        if change.needs_receipt() {
            self.reported.insert(topic_key(&change.topic), change.digest());
        } else {
            self.reported.remove(&topic_key(&change.topic));
        }
    }

    pub(super) fn needs_ping(&self) -> bool {
        self.round == Round::Wanted
    }

    pub(super) fn pinged(&mut self) {
        self.broker_view.pinged();
        if self.round == Round::Wanted {
            self.round = Round::Pinged { is_quiet: true };
            self.rounds += 1;
        }
    }

    pub(super) fn ponged(&mut self) {
        self.broker_view.ponged();
        if let Round::Pinged { is_quiet } = self.round {
            self.round = if is_quiet { Round::Quiet } else { Round::Idle };
        }
    }

    fn enter(&mut self, phase: Phase) {
        self.copied = HashSet::new();
        self.phase = phase;
        self.rounds = 0;
        self.round = Round::Idle;
    }
}
