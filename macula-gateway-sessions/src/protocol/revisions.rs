//! Tells a subscription that another gateway has never seen from one that the client has ended there.
//!
//! Each SUBSCRIBE gets a unique [`Revision`], and each copy of a session has a version vector of those that it has seen.
//! The subscriptions thus form an observed-remove set, and one that was confirmed on either side of a partition survives.

use std::collections::BTreeSet;

use macula_gateway_clients::lazy_box::Empty;
use serde::{Deserialize, Serialize};

use crate::bugs::SessionBug;

/// Number of authors above which those without a current subscription are forgotten.
const AUTHORS_MAX: usize = 8;

/// Time allowed for a client with a new session to repeat its subscriptions. Each can take seconds during an outage.
const RESUBSCRIBE_GRACE_MS: u64 = 30_000;

/// The identity of one SUBSCRIBE: a random author, and its count.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Revision(u32, u32);

/// The subscriptions that one copy of a session has seen.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Revisions {
    /// The latest revision of each author, with the most recent author last.
    seen: Vec<Revision>,
    /// The stamp of the connection at which the client was told that it has no session.
    since: u64,
    /// The stamp of the last connection that has subscribed.
    until: u64,
    /// Whether the client has ended a subscription in this session.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    has_unsubscribed: bool,
    /// The author under which this copy issues revisions.
    #[serde(skip)]
    author: u32,
}

impl Empty for Revisions {
    const EMPTY: &'static Self =
        &Self { seen: Vec::new(), since: 0, until: 0, has_unsubscribed: false, author: 0 };
}

impl Revisions {
    /// Creates the state of a session that begins with the connection `stamp`.
    pub(crate) fn since(stamp: u64) -> Self {
        Self { since: stamp, ..Self::default() }
    }

    /// Returns a new revision for the connection `stamp`. `new_author` must be random.
    pub(crate) fn issue(&mut self, stamp: u64, new_author: u32) -> Revision {
        if [0, u32::MAX].contains(&self.count(self.author)) {
            self.author = new_author;
        }
        let revision = Revision(self.author, self.count(self.author).saturating_add(1));
        self.observe(revision, stamp);
        revision
    }

    /// Records a revision of the connection `stamp`, unless an earlier one of its author is missing.
    pub(crate) fn observe(&mut self, revision: Revision, stamp: u64) {
        self.until = self.until.max(stamp);
        if self.count(revision.0).checked_add(1) == Some(revision.1) {
            self.add(revision);
        }
    }

    pub(crate) const fn record_unsubscribe(&mut self) {
        self.has_unsubscribed = true;
    }

    /// Returns whether other copies may have queued messages for a subscription after the client has ended it.
    pub(crate) const fn has_unsubscribed(&self) -> bool {
        self.has_unsubscribed
    }

    pub(crate) fn has_seen(&self, Revision(author, count): Revision) -> bool {
        self.count(author) >= count
    }

    /// Returns whether this copy has to add a subscription of the copy `other`. A client that was given a new session has
    /// repeated the earlier subscriptions that it still wants, unless that session has only just begun. It then inherits
    /// all of them, because their backlogs would be discarded before the client could ask for them.
    pub(crate) fn lacks(&self, revision: Option<Revision>, other: &Self, unix_ms: u64) -> bool {
        let may_resubscribe = unix_ms.abs_diff(self.since) < RESUBSCRIBE_GRACE_MS && !self.has_unsubscribed;
        revision.is_some_and(|revision| !self.has_seen(revision))
            && (other.until >= self.since || may_resubscribe)
            && !SessionBug::DropSubscriptions.is_planted()
    }

    /// Adds the revisions of another copy. `current` has those of the subscriptions that remain on either.
    pub(crate) fn merge(&mut self, other: &Self, current: impl Iterator<Item = Revision>) {
        other.seen.iter().for_each(|revision| self.add(*revision));
        self.until = self.until.max(other.until);
        self.trim(current);
    }

    /// Like [`merge`](Self::merge), for the copy that has served the client last.
    pub(crate) fn follow(&mut self, other: &Self, current: impl Iterator<Item = Revision>) {
        self.merge(other, current);
        self.since = other.since;
        self.has_unsubscribed = other.has_unsubscribed;
    }

    /// Forgets the oldest authors, except those of the `current` subscriptions. A copy that is older still may then bring
    /// back a subscription that has ended.
    fn trim(&mut self, current: impl Iterator<Item = Revision>) {
        if let Some(excess @ 1..) = self.seen.len().checked_sub(AUTHORS_MAX) {
            let used: BTreeSet<u32> = current.map(|Revision(author, _)| author).collect();
            self.seen.extract_if(..excess, |Revision(author, _)| !used.contains(author)).for_each(drop);
        }
    }

    fn count(&self, author: u32) -> u32 {
        self.seen.iter().find(|seen| seen.0 == author).map_or(0, |seen| seen.1)
    }

    fn add(&mut self, revision: Revision) {
        if !self.has_seen(revision) {
            self.seen.retain(|seen| seen.0 != revision.0);
            self.seen.push(revision);
        }
    }
}

#[cfg(test)]
#[path = "revisions_test.rs"]
mod tests;
