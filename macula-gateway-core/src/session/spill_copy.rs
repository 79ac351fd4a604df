//! Copies the part of a session's backlog that another gateway has on disk.
//!
//! ```text
//!   the source's queue │ the source's spill, copied newest first │ messages that have arrived here meanwhile
//! ```
//!
//! This gateway subscribes first, and inserts the older entries before its own. Its spill therefore has no hole at any
//! time, even if the copy is interrupted. Reading from the spill is suspended until the copy ends. An interrupted copy
//! starts over after a restart, and when a gateway returns.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use macula::NodeId;
use macula::pubsub::durable::DropReason;
use macula_proto::erase::boxed;
use parking_lot::MutexGuard;
use tokio::time::{Instant, sleep};

use super::queue::Pushed;
use super::replication::Snapshot;
use super::sessions::Sessions;
use super::spill::Copying;
use super::state::{Session, SessionState};
use crate::delivery::{Delivery, Incoming, SessionName};
use crate::store::{SavedDelivery, SpillOffset};

/// Number of consecutive failed requests after which a copy ends.
const ATTEMPTS_MAX: usize = 5;
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Minimum interval between two copies that a departing owner causes.
const FORCED_COPY_INTERVAL: Duration = Duration::from_secs(60);

/// The size of a session's backlog on another gateway.
#[derive(Clone, Copy)]
pub(super) struct BacklogSize {
    pub(super) queued: u64,
    pub(super) spilled: u64,
}

impl BacklogSize {
    pub(super) const fn messages(self) -> u64 {
        self.queued.saturating_add(self.spilled)
    }
}

/// One copy of one session's spill.
pub(super) struct SpillCopy {
    sessions: Sessions,
    session: Arc<Session>,
    source: NodeId,
    id: u64,
}

impl Snapshot {
    pub(super) const fn backlog_size(&self) -> BacklogSize {
        BacklogSize { queued: self.queue.len() as u64, spilled: self.spilled }
    }
}

impl Sessions {
    /// Prepares to copy the spill of `source`, if this gateway lacks much of it. With `is_forced`, one missing message
    /// suffices, although the others are then stored twice.
    pub(super) fn plan_copy(
        &self,
        state: &mut SessionState,
        source: NodeId,
        size: BacklogSize,
        is_forced: bool,
    ) -> Option<SpillCopy> {
        let is_lacking = size.spilled > 0
            && state.backlog() < size.messages()
            && (is_forced || state.spill.messages() < size.spilled.div_ceil(2));
        is_lacking.then(|| self.prepare_copy(state, source, size.spilled))?
    }

    /// Starts an interrupted copy again, if there is one.
    pub(super) fn resume_copy(&self, state: &mut SessionState) {
        if let Some(copy) = state.spill.source().and_then(|source| self.prepare_copy(state, source, 1)) {
            copy.spawn();
        }
    }

    fn prepare_copy(&self, state: &mut SessionState, source: NodeId, remaining: u64) -> Option<SpillCopy> {
        if state.spill.copying().is_some() || state.stored.writer.is_none() {
            return None;
        }
        let id = rand::random();
        state.set_copying(Some(Copying { id, remaining }));
        state.set_spill_source(Some(source));
        Some(SpillCopy { sessions: self.clone(), session: state.stored.session.upgrade()?, source, id })
    }

    /// Returns the entries of a session's spill that precede the offset `before`, newest first.
    pub(super) async fn spill_page(&self, name: &SessionName, before: SpillOffset) -> Option<Snapshot> {
        let session = self.known(name)?;
        let writer = session.state.lock().stored.writer.clone()?;
        let page = writer.read_spill_before(before).await?;
        let state = session.state.lock();
        let saved = |Incoming { message, quality, retain, identifiers }| SavedDelivery {
            delivery: Delivery { number: 0, message, quality, retain, repeated: false, identifiers },
            is_received: false,
        };
        Some(Snapshot {
            page_start: page.last().map(|(span, _)| span.start),
            queue: page
                .into_iter()
                .filter_map(|(_, incoming)| Some(saved(state.unspilled(incoming?))))
                .collect(),
            ..Snapshot::default()
        })
    }

    /// Returns how many of the `messages` that a departing gateway has for a session are missing here, and starts to fetch
    /// them.
    pub(super) fn missing_from(&self, departing: NodeId, name: &SessionName, messages: u64) -> u64 {
        let Some(session) = self.known(name) else { return messages };
        let mut state = session.state.lock();
        if let Some(copying) = state.spill.copying() {
            return copying.remaining.max(1);
        }
        if state.ownership.follows() != Some(departing) {
            // The session has moved on, and this gateway or another one owns it.
            return if state.ownership.is_unconfirmed() { messages } else { 0 };
        }
        if state.stored.writer.is_none() {
            return messages;
        }
        let missing = messages.saturating_sub(state.backlog());
        let replica = state.replica();
        if missing > 0 && replica.forced_at.is_none_or(|at| at.elapsed() >= FORCED_COPY_INTERVAL) {
            replica.forced_at = Some(Instant::now());
            replica.wants_whole_spill = true;
            drop(state);
            self.resynchronize(session, false);
        }
        missing
    }
}

impl SpillCopy {
    pub(super) fn spawn(self) {
        tokio::spawn(boxed(async move {
            if self.run().await.is_none() {
                let client = self.session.name.label();
                tracing::warn!(%client, gateway = %self.source.short(), "could not copy all of a session's backlog");
            }
            // The next read deletes entries, which must not include those that are still being written.
            self.sessions.is_stored().await;
            if let Some(mut state) = self.state() {
                if state.spill.source().is_some() {
                    state.queue.history.iter_mut().for_each(|history| history.close_spans());
                }
                state.set_copying(None);
                state.wake();
            }
        }));
    }

    /// Returns the session's state, unless the copy has been cancelled.
    fn state(&self) -> Option<MutexGuard<'_, SessionState>> {
        let state = self.session.state.lock();
        state.spill.copying().is_some_and(|copying| copying.id == self.id).then_some(state)
    }

    async fn run(&self) -> Option<()> {
        // A pending deletion would also apply to the entries that are inserted below it.
        self.sessions.is_stored().await.then_some(())?;
        let first = self.fetch(None).await?;
        self.state()?.keep_only(first);
        let mut before = SpillOffset::MAX;
        // The offset of the oldest message that had room, once one had none.
        let mut full_at = None;
        while full_at.is_none() {
            let page = self.fetch(Some(before)).await?;
            let Some(start) = page.page_start.filter(|start| *start < before) else { break };
            before = start;
            let rejected = self.state()?.prepend_page(page);
            full_at = (rejected > 0).then(|| start.messages.saturating_add(rejected));
            self.sessions.is_stored().await.then_some(())?;
        }
        // Entries may have moved from the source's spill to its queue.
        let last = self.fetch(None).await?;
        self.state()?.finish_copy(last, full_at);
        full_at.is_none().then_some(())
    }

    /// Fetches the source's snapshot, or the page of its spill that precedes an offset.
    async fn fetch(&self, before: Option<SpillOffset>) -> Option<Snapshot> {
        let replication = self.sessions.replication();
        for _ in 0..ATTEMPTS_MAX {
            let fetched = match before {
                Some(before) => replication.fetch_spill(self.source, &self.session.name, before).await,
                None => replication.fetch(self.source, &self.session.name).await,
            };
            match fetched {
                Ok(Some(found)) => return Some(found),
                Ok(None) => {
                    // The source no longer has the session.
                    self.state()?.set_spill_source(None);
                    return None;
                }
                Err(_) => sleep(RETRY_DELAY).await,
            }
        }
        None
    }
}

impl SessionState {
    /// Moves a replica's messages that are not in the source's queue to the spill, since they are newer than those that
    /// will be copied.
    fn keep_only(&mut self, source: Snapshot) {
        if self.ownership.follows().is_none() {
            return;
        }
        let older: BTreeSet<u64> = source.queue.iter().map(|saved| saved.delivery.message.key()).collect();
        self.merge_source(source);
        let newer: Vec<Delivery> = self.queue.to_confirm().map(|(delivery, _)| delivery.clone()).collect();
        let mut moved = BTreeSet::new();
        for delivery in newer.into_iter().rev().filter(|it| !older.contains(&it.message.key())) {
            let number = delivery.number;
            let position = delivery.message.position;
            if !self.prepend_to_spill(delivery.into()) {
                break;
            }
            position.into_iter().for_each(|position| self.queue.dropped(position));
            moved.insert(number);
        }
        for delivery in self.queue.discard(|delivery| moved.contains(&delivery.number)) {
            self.stored.writer.iter().for_each(|writer| writer.taken(delivery.number));
        }
    }

    /// Inserts a page before the spill's entries, and returns the number of messages that had no room.
    fn prepend_page(&mut self, page: Snapshot) -> u64 {
        let offered = page.queue.len() as u64;
        let Some(copying) = self.spill.copying() else { return offered };
        let inserted = page.queue.into_iter().map(|saved| self.prepend_to_spill(saved.delivery.into()));
        let copied = inserted.take_while(|has_room| *has_room).count() as u64;
        let remaining = copying.remaining.max(offered) - copied;
        self.set_copying(Some(Copying { remaining, ..copying }));
        offered - copied
    }

    /// Merges the source's final snapshot, and accounts for its spilled messages before the offset `full_at` and for
    /// those that it has dropped.
    fn finish_copy(&mut self, mut source: Snapshot, full_at: Option<u64>) {
        let uncopied =
            full_at.zip(source.page_start).map_or(0, |(end, start)| end.saturating_sub(start.messages));
        let shortfall = std::mem::take(&mut source.shortfall);
        self.merge_source(source);
        self.set_spill_source(None);
        match &mut self.replica {
            Some(replica) => replica.shortfall.uncopied = uncopied,
            None => {
                self.lose_acknowledged(uncopied as usize, DropReason::Full);
                self.count_shortfall(shortfall);
            }
        }
    }

    /// Adds the messages of the source's queue that this gateway has not had.
    fn merge_source(&mut self, source: Snapshot) {
        if self.ownership.follows().is_some() && !source.record.is_copy {
            self.merge_owner(source, false);
            return;
        }
        for SavedDelivery { delivery, .. } in source.queue {
            let is_completed = delivery.message.position.is_some_and(|it| self.queue.has_completed(it));
            if !is_completed && matches!(self.queue.adopt(delivery.into()), Pushed::Queued { .. }) {
                self.store_newest(None);
            }
        }
    }
}
