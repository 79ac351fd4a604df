//! Counts the messages that have not reached a session, and reports them to the operator.

use macula::Node;
use macula::pubsub::durable::{DropReason, LossJournal, Span};
use macula_gateway_clients::lazy_box::{Empty, LazyBox};

use super::stored::Stored;
use crate::delivery::SessionName;
use crate::protocol::{Completed, LostMessages, Reporter, Runs, uncovered};
use crate::store::SavedSession;

#[derive(Default)]
pub(super) struct Losses {
    /// Messages that this process has refused or evicted.
    pub(super) dropped: u64,
    /// The part of `dropped` that has not been reported to the client.
    pub(super) unreported: u64,
    /// Messages that publishers have dropped for this gateway, any of which may have been for this session.
    pub(super) missed: u64,
    /// The acknowledged messages for which the session's owners had no room.
    tracked: LazyBox<LostMessages>,
    /// Number of other messages that they have dropped.
    untracked: u64,
    journal: Option<Box<LossJournal>>,
    /// Whether the replicas have yet to learn of a change in `tracked`.
    has_tracked_news: bool,
    has_untracked_news: bool,
}

/// Changes a session's [`Losses`] together with its stored record and the node's list of losses.
pub(super) struct LossCounter<'a> {
    pub(super) losses: &'a mut Losses,
    pub(super) completed: Option<&'a Completed>,
    pub(super) node: &'a Node,
    pub(super) name: &'a SessionName,
    pub(super) stored: &'a Stored,
    /// A replica counts nothing, because its owner may have the messages.
    pub(super) is_replica: bool,
    /// The node lists only the losses of persistent sessions.
    pub(super) is_persistent: bool,
}

impl Empty for LostMessages {
    const EMPTY: &'static Self = &Self::NONE;
}

impl Losses {
    /// Counts messages that no other gateway can deliver or count.
    pub(super) const fn add(&mut self, count: usize) {
        self.add_local(count as u64);
        self.untracked = self.untracked.saturating_add(count as u64);
        self.has_untracked_news |= count > 0;
    }

    const fn add_local(&mut self, count: u64) {
        self.dropped = self.dropped.saturating_add(count);
        self.unreported = self.unreported.saturating_add(count);
    }

    /// Returns the number of messages that all of the session's owners have dropped.
    pub(super) fn total(&self) -> u64 {
        self.untracked.saturating_add(self.tracked.total())
    }

    pub(super) fn tracked(&self) -> &LostMessages {
        &self.tracked
    }

    /// Returns the value of [`SavedSession::lost`].
    pub(super) fn saved(&self) -> Option<Box<LostMessages>> {
        (!self.tracked.is_empty()).then(|| Box::new(self.tracked().clone()))
    }

    pub(super) fn journal(&self) -> Option<Box<LossJournal>> {
        self.journal.clone()
    }

    /// Adopts the number of untracked messages in another copy's record, if it is higher.
    pub(super) fn inherit(&mut self, record: &SavedSession) {
        self.untracked = self.untracked.max(record.untracked());
    }

    /// Adopts the owner's number of untracked messages.
    pub(super) const fn follow(&mut self, untracked: u64) {
        self.untracked = untracked;
    }

    /// Forgets the losses of a session that a clean start has ended. The node's list keeps them.
    pub(super) fn clear(&mut self) {
        self.tracked = LazyBox::new();
        self.untracked = 0;
    }

    /// Returns the number of untracked messages, if it has changed since the last call.
    pub(super) fn take_untracked_news(&mut self) -> Option<u64> {
        std::mem::take(&mut self.has_untracked_news).then_some(self.untracked)
    }

    /// Returns the losses that the replicas must receive together with the completed `spans`, if any.
    pub(super) fn take_tracked_news(&mut self, spans: &[Span]) -> Option<LostMessages> {
        let is_needed = std::mem::take(&mut self.has_tracked_news) || self.tracked.contains(spans);
        is_needed.then(|| self.tracked.excerpt(spans))
    }
}

impl LossCounter<'_> {
    pub(super) fn restore(&mut self, record: &SavedSession) {
        self.losses.inherit(record);
        if let Some(lost) = &record.lost {
            (*self.losses.tracked).clone_from(lost);
        }
        self.losses.journal.clone_from(&record.loss_journal);
        if let Some(journal) = &mut self.losses.journal {
            self.node.operator().proxy().replay_losses(&self.name.label(), journal);
        }
    }

    /// Counts and lists acknowledged messages that are not tracked by position.
    pub(super) fn lose(&mut self, count: usize, reason: DropReason) {
        if !self.is_replica {
            self.losses.add(count);
        }
        self.list(count as u64, reason);
    }

    /// Counts and lists the acknowledged `messages` for which the owner has no room, unless a gateway has done so already.
    pub(super) fn track(&mut self, messages: Runs) {
        let me = self.me();
        let added = self.losses.tracked.add(me, messages);
        self.losses.has_tracked_news = true;
        self.losses.add_local(added);
        self.list(added, DropReason::Full);
    }

    /// Adds to the losses that the node lists for its operator.
    pub(super) fn list(&mut self, messages: u64, reason: DropReason) {
        if messages > 0 && self.is_persistent && !self.is_replica {
            tracing::debug!(client = %self.name.label(), messages, ?reason, "lost acknowledged messages");
            self.changed(reason, 0_i64.saturating_add_unsigned(messages));
        }
    }

    /// Records that the messages within `span` are not lost after all.
    pub(super) fn recover(&mut self, span: Span) {
        if self.losses.tracked.overlaps(span) {
            let me = self.me();
            let change = self.losses.tracked.recover(me, span);
            self.losses.has_tracked_news = true;
            self.changed(DropReason::Full, change);
        }
    }

    /// Like [`recover`](Self::recover), for a span that may also be a repetition of one that was dropped.
    pub(super) fn recover_pending(&mut self, span: Span) {
        if let Some(completed) = self.completed.filter(|_| self.losses.tracked.overlaps(span)) {
            uncovered(span, completed.of(span.source)).into_iter().for_each(|pending| self.recover(pending));
        }
    }

    /// Merges another copy's losses, before its completed spans are added to this one's.
    pub(super) fn merge(&mut self, other: &LostMessages, other_completed: &[Span]) {
        let Some(completed) = self.completed else { return };
        if !other.is_empty() || !self.losses.tracked.is_empty() {
            let me = self.me();
            let before = self.losses.tracked.counts();
            let change = self.losses.tracked.merge(me, completed, other, other_completed);
            if change != 0 || self.losses.tracked.counts() != before {
                self.changed(DropReason::Full, change);
            }
        }
    }

    fn changed(&mut self, reason: DropReason, change: i64) {
        if change != 0 {
            let journal = self.losses.journal.get_or_insert_default();
            self.node.operator().proxy().adjust_loss(&self.name.label(), reason, change, journal);
        }
        self.stored.changed();
    }

    fn me(&self) -> Reporter {
        Reporter::new(
            self.node.node_id(),
            self.stored.id.0,
            self.node.operator().proxy().loss_list_generation(),
        )
    }
}
