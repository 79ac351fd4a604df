//! Outcomes of join attempts, which show operators how a node joined or why it has not.

use std::collections::BTreeMap;

use macula_proto::Timestamp;

use super::plan::BootstrapTarget;
use crate::{JoinError, SeedOrigin};

/// A bootstrap target and the outcome of the last attempt to join through it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TargetStatus {
    /// The seed, saved peer or multicast address.
    pub target: BootstrapTarget,
    /// The target as text: `host:port`, a domain, or the id of a peer without a known address.
    pub addr: String,
    /// The source of the target.
    pub origin: SeedOrigin,
    /// The last finished attempt, if any.
    pub last: Option<Attempt>,
    /// Whether the node joined its mesh through this target. False for all targets if this node was the one
    /// being joined.
    pub has_joined: bool,
}

/// A finished join attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Attempt {
    /// Time at which the attempt finished.
    pub at: Timestamp,
    /// The reason for the failure, or `None` on success.
    pub failure: Option<String>,
}

/// The last join attempt for each target, and the target through which the node joined.
#[derive(Debug, Default)]
pub(super) struct JoinHistory {
    attempts: BTreeMap<BootstrapTarget, Attempt>,
    /// The target through which the node joined. It is stored separately from `attempts`, because it may be
    /// removed from the bootstrap plan after the join.
    joined_through: Option<(BootstrapTarget, Attempt)>,
    /// The last failure that was logged for each target since its last success.
    logged: BTreeMap<BootstrapTarget, String>,
}

impl JoinHistory {
    /// Records the outcome of an attempt. The caller must limit the number of targets.
    pub(super) fn record(&mut self, now: Timestamp, target: BootstrapTarget, failure: Option<String>) {
        if failure.is_none() {
            self.logged.remove(&target);
        }
        self.attempts.insert(target, Attempt { at: now, failure });
    }

    pub(super) fn forget(&mut self, target: &BootstrapTarget) {
        self.attempts.remove(target);
        self.logged.remove(target);
    }

    /// Returns whether a failure should be logged: the first of a series, or a response that differs from the
    /// last one logged. A line for every retry would wear out the disk in a long outage.
    pub(super) fn is_news(&mut self, target: &BootstrapTarget, error: &JoinError) -> bool {
        let text = error.to_string();
        let is_news = self.logged.get(target).is_none_or(|logged| !error.is_unanswered() && *logged != text);
        if is_news {
            self.logged.insert(target.clone(), text);
        }
        is_news
    }

    /// Records the target through which the node joined, unless one is already recorded.
    pub(super) fn record_join(&mut self, now: Timestamp, target: &BootstrapTarget) {
        self.joined_through.get_or_insert_with(|| (target.clone(), Attempt { at: now, failure: None }));
    }

    /// Forgets the target through which the node joined. Called when the node has lost all its peers.
    pub(super) fn clear_join(&mut self) {
        self.joined_through = None;
    }

    pub(super) fn joined_through(&self) -> Option<&BootstrapTarget> {
        self.joined_through.as_ref().map(|(target, _)| target)
    }

    pub(super) fn tried(&self) -> impl Iterator<Item = &BootstrapTarget> {
        self.attempts.keys()
    }

    pub(super) fn status(&self, target: BootstrapTarget, addr: String, origin: SeedOrigin) -> TargetStatus {
        let joined_through =
            self.joined_through.as_ref().filter(|(joined_through, _)| *joined_through == target);
        let last = self.attempts.get(&target).or(joined_through.map(|(_, attempt)| attempt)).cloned();
        TargetStatus { addr, origin, last, has_joined: joined_through.is_some(), target }
    }
}
