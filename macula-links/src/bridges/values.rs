//! Makes the retained values of both sides converge on each connection. A sans-IO state machine.
//!
//! ```text
//!   both backlogs ──► subscribe, and receive the broker's values ──► send the local values
//! ```
//!
//! Without a session, the bridge has to subscribe first. If it has a backlog, it ignores the values that this brings.
//!
//! A *shared* topic is one that both sides may change. If its values differ, the broker's counts as newer, unless the
//! local one may never have reached the broker, or the broker has gone back to a value that the bridge sent earlier.

use std::collections::{HashMap, HashSet};

use macula_gateway_core::hash::hash;

use super::publication::{Publication, digest};

/// Maximum number of pings that a phase waits for the broker's retained messages to stop.
const ROUNDS_MAX: u32 = 50;

/// Number of sent values at which their record starts over.
const SENT_MAX: usize = 16_384;

/// The exchange of retained values. It outlives connections.
pub(super) struct Values {
    has_shared: bool,
    phase: Phase,
    /// Number of pings in this phase.
    rounds: u32,
    round: Round,
    /// Whether the local values have to be sent once the broker's have arrived.
    is_owed: bool,
    /// Whether an exchange has been completed since this process started the bridge.
    has_exchanged: bool,
    has_session: bool,
    /// Whether the subscriptions have to be repeated for the broker's values.
    has_ignored_values: bool,
    /// Hash of each value that either side has sent on this connection, by the hash of its topic.
    reported: HashMap<u64, u64>,
    /// Hashes of the shared values that the broker has accepted.
    sent: HashSet<u64>,
    /// Hashes of the shared topics that the broker's clients have changed.
    foreign: HashSet<u64>,
    /// Hashes of the shared topics whose latest change was dropped.
    unsent: HashSet<u64>,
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
    pub(super) fn new(has_shared: bool) -> Self {
        Self {
            has_shared,
            phase: Phase::Done,
            rounds: 0,
            round: Round::Idle,
            is_owed: false,
            has_exchanged: false,
            has_session: false,
            has_ignored_values: false,
            reported: HashMap::new(),
            sent: HashSet::new(),
            foreign: HashSet::new(),
            unsent: HashSet::new(),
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
        self.has_session = has_session;
        self.reported = HashMap::new();
    }

    /// Moves to the next phase if this one is complete.
    pub(super) fn advance(&mut self, progress: Progress) {
        if self.phase == Phase::Sending && progress.has_sent_backlog {
            self.enter(if self.has_shared { Phase::Settling } else { Phase::Receiving });
            return;
        }
        if matches!(self.phase, Phase::Sending | Phase::Done) {
            return;
        }
        let is_complete = self.round == Round::Quiet || self.rounds >= ROUNDS_MAX || !self.has_shared;
        if !is_complete && self.round == Round::Idle && progress.has_received {
            self.round = Round::Wanted;
        } else if is_complete && self.phase == Phase::Subscribing {
            self.enter(Phase::Sending);
        } else if is_complete && self.phase == Phase::Settling {
            self.enter(Phase::Receiving);
        } else if is_complete {
            self.enter(Phase::Done);
            self.has_exchanged = true;
            self.unsent.clear();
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

    /// Returns whether the broker is sending its values of shared topics.
    pub(super) fn is_receiving(&self) -> bool {
        self.phase == Phase::Receiving
    }

    /// Returns whether to send the local values now.
    pub(super) fn take_request(&mut self) -> bool {
        (self.phase == Phase::Done || !self.has_shared) && std::mem::take(&mut self.is_owed)
    }

    /// Records that a change of a retained value has not reached the broker as such.
    pub(super) fn dropped(&mut self, change: &Publication) {
        self.is_owed = true;
        self.reported.remove(&hash(&[change.topic.as_bytes()]));
        if change.shared_change.is_some() {
            self.unsent.insert(hash(&[change.topic.as_bytes()]));
        }
    }

    /// Records that the broker has accepted a shared value.
    pub(super) fn accepted(&mut self, change: &Publication) {
        if self.sent.len() >= SENT_MAX {
            self.sent.clear();
        }
        self.sent.insert(change.digest());
    }

    /// Records a retained message on a shared topic. Returns whether it yields to a value that was published locally.
    ///
    /// `is_tracked` tells that the bridge would know of a local change from before this process.
    pub(super) fn received(&mut self, topic: &str, payload: &[u8], is_tracked: bool) -> bool {
        let key = hash(&[topic.as_bytes()]);
        if self.phase != Phase::Receiving || payload.is_empty() {
            self.foreign.insert(key);
            return false;
        }
        let digest = digest(topic, payload);
        self.reported.insert(key, digest);
        let is_own = self.sent.contains(&digest) && !self.foreign.contains(&key);
        is_own || self.unsent.contains(&key) || !(self.has_exchanged || is_tracked)
    }

    /// Returns whether the broker needs a local value. One that `is_imported` only returns to a broker that may have
    /// lost it.
    pub(super) fn is_needed(&self, value: &Publication, is_imported: bool) -> bool {
        let reported = self.reported.get(&hash(&[value.topic.as_bytes()]));
        if is_imported {
            value.shared_change.is_some() && !self.has_session && reported.is_none()
        } else {
            reported != Some(&value.digest())
        }
    }

    /// Records that a retained message is being sent. The value is not needed again if its arrival will be confirmed.
    pub(super) fn changed(&mut self, change: &Publication) {
        let digest = if change.needs_receipt() { change.digest() } else { 0 };
        self.reported.insert(hash(&[change.topic.as_bytes()]), digest);
    }

    pub(super) fn needs_ping(&self) -> bool {
        self.round == Round::Wanted
    }

    pub(super) fn pinged(&mut self) {
        if self.round == Round::Wanted {
            self.round = Round::Pinged { is_quiet: true };
            self.rounds += 1;
        }
    }

    pub(super) const fn ponged(&mut self) {
        if let Round::Pinged { is_quiet } = self.round {
            self.round = if is_quiet { Round::Quiet } else { Round::Idle };
        }
    }

    const fn enter(&mut self, phase: Phase) {
        self.phase = phase;
        self.rounds = 0;
        self.round = Round::Idle;
    }
}
