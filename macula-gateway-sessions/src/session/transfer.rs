//! Fetches the messages that another gateway has for a session and this one lacks.
//!
//! ```text
//!   receiver                                      holder
//!     summary ◀─────────────────────────────────── ends here if nothing is missing
//!     queue ◀───────────────────────────────────── ends here if neither has a spill
//!     spill, newest page first, then the queue ◀── inserted before the receiver's spill, which is then sorted
//! ```
//!
//! A handover, a new replica, a returning gateway and a departure all use this transfer. It deletes nothing on the holder,
//! which [compares](super::synchronize) the copies itself, so it can fail or be repeated at any point.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use macula::NodeId;
use macula::pubsub::Trie;
use macula_proto::erase::boxed;
use parking_lot::MutexGuard;
use tokio::time::{sleep, timeout};

use super::comparison::Duties;
use super::queue::Pushed;
use super::replication::{Part, Snapshot, Summary};
use super::sessions::Sessions;
use super::state::{Session, SessionState};
use super::subscriptions::Changes;
use super::transfers::Turn;
use crate::bugs::SessionBug;
use crate::delivery::{Delivery, Incoming, SessionName};
use crate::protocol::{Holdings, Shortfall, merged, remove_covered};
use crate::store::{SavedDelivery, SpillOffset};

/// Number of consecutive failed requests after which a transfer ends.
const ATTEMPTS_MAX: usize = 3;
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// How long a restarted gateway waits for the mesh before it delivers from an incomplete spill.
const RESUME_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a summary waits for messages that a full session holds up. It exceeds the wait for a silent client.
const ROUTING_TIMEOUT: Duration = Duration::from_secs(35);

struct Transfer<'a> {
    sessions: &'a Sessions,
    session: &'a Arc<Session>,
    holder: NodeId,
    /// Whether the holder has offered the messages, which it may have queued without knowing the current subscriptions.
    is_offer: bool,
    turn: Turn,
    /// The spans under which the holder lists its messages.
    listed: Holdings,
    /// Keys of the holder's messages, newest first.
    keys: Vec<u64>,
    /// Number of messages that were added to the spill.
    inserted: u64,
    /// The messages that the holder has dropped since it gave up the session.
    dropped: Shortfall,
}

/// The receiver's side.
impl Sessions {
    /// Fetches from `holder` what this gateway lacks of a session, and returns whether that has succeeded. Not cancel-safe.
    pub(super) async fn transfer(&self, session: &Arc<Session>, holder: NodeId) -> bool {
        self.run_transfer(session, holder, false).await.is_some()
    }

    /// Runs the transfers of a handover, and counts the messages in `shortfall` that none has brought. `has_owner` means that
    /// one of the holders had the whole session.
    pub(super) async fn finish_handover(
        &self,
        session: &Arc<Session>,
        holders: &[NodeId],
        mut shortfall: Shortfall,
        has_owner: bool,
    ) {
        let mut is_complete = true;
        for holder in holders {
            match self.run_transfer(session, *holder, false).await {
                Some(dropped) => shortfall.merge(dropped),
                None => is_complete = false,
            }
        }
        let inventoried = if shortfall.is_empty() { None } else { session.inventoried().await };
        let mut state = inventoried.unwrap_or_else(|| session.state.lock());
        state.sort_queue();
        if !has_owner {
            state.count_shortfall(&shortfall);
        } else if is_complete && !shortfall.is_empty() && state.ownership.is_owner() {
            // Neither owner had room for them, so they are dropped for good, as without a move.
            let lost = shortfall.missing(&state.queue.accounted());
            let spans = Vec::from_iter(lost.spans());
            let state = &mut *state;
            state.loss_counter().track(lost);
            state.stored.complete(&mut state.queue, &spans);
            if !spans.is_empty() {
                state.replicate_losses();
            }
        }
    }

    /// Returns the messages that a former owner has dropped, or `None` if the transfer has failed.
    async fn run_transfer(
        &self,
        session: &Arc<Session>,
        holder: NodeId,
        is_offer: bool,
    ) -> Option<Shortfall> {
        let turn = session.state.lock().pending.transfers.turn();
        let _guard = turn.clone().lock_owned().await;
        let mut transfer = Transfer { is_offer, ..Transfer::new(self, session, holder, turn) };
        let is_complete = transfer.run().await.is_some();
        tracing::debug!(client = %session.name.label(), gateway = %holder.short(), is_complete, "fetched a session's messages");
        is_complete.then_some(transfer.dropped)
    }

    /// Sorts in the messages of a snapshot that has a whole backlog, and returns whether that has succeeded.
    pub(super) async fn queue_snapshot(&self, session: &Arc<Session>, snapshot: Snapshot) -> bool {
        let turn = session.state.lock().pending.transfers.turn();
        let _guard = turn.clone().lock_owned().await;
        Transfer::new(self, session, self.node().node_id(), turn).queue_all(snapshot).await.is_some()
    }

    /// Finishes the handover that a restart has interrupted. The spill must be paused.
    pub(super) async fn resume_fetching(self, session: Arc<Session>, holders: Vec<NodeId>) {
        if timeout(RESUME_TIMEOUT, self.node().arrived()).await.is_ok() {
            for holder in &holders {
                self.transfer(&session, *holder).await;
            }
        }
        session.state.lock().end_fetching(&holders);
    }

    /// Merges the messages that `holder` has delivered or dropped, and returns whether it has answered.
    pub(super) async fn learn_completed(&self, session: &Session, holder: NodeId) -> bool {
        let Ok(found) = self.replication().fetch(holder, &session.name, Part::Summary).await else {
            return false;
        };
        let mut state = session.state.lock();
        if let Some(summary) = found.filter(|it| !it.record.precedes(state.ownership.claim().clean_start)) {
            state.merge_completed(&summary);
        }
        true
    }

    /// Handles a replica's report that it has something which this gateway, the owner, lacks.
    pub(super) fn on_offer(&self, replica: NodeId, name: &SessionName, is_predecessor: bool) {
        let Some(session) = self.known(name) else { return };
        let state = session.state.lock();
        if !state.ownership.is_owner() || !state.is_persistent() {
            return;
        }
        // The replica repeats its offer.
        let is_busy = state.is_receiving();
        drop(state);
        if is_predecessor {
            self.adopt_predecessor(&session, replica);
        }
        if !is_busy {
            let sessions = self.clone();
            tokio::spawn(boxed(async move { sessions.accept_offer(&session, replica).await }));
        }
    }

    /// Fetches the offered messages, and counts those that a former owner has dropped instead. Publishers have not stored
    /// them for this gateway if only that owner had their subscription.
    async fn accept_offer(&self, session: &Arc<Session>, holder: NodeId) -> Option<()> {
        let dropped = self.run_transfer(session, holder, true).await.filter(|it| !it.is_empty())?;
        session.inventoried().await?.count_shortfall(&dropped.without_unlisted());
        Some(())
    }
}

impl<'a> Transfer<'a> {
    fn new(sessions: &'a Sessions, session: &'a Arc<Session>, holder: NodeId, turn: Turn) -> Self {
        Self {
            sessions,
            session,
            holder,
            is_offer: false,
            turn,
            listed: Holdings::default(),
            keys: Vec::new(),
            inserted: 0,
            dropped: Shortfall::default(),
        }
    }

    async fn queue_all(&mut self, mut snapshot: Snapshot) -> Option<()> {
        drop(self.session.inventoried().await?);
        {
            let mut state = self.state()?;
            state.merge_completed(&snapshot);
            let bytes = snapshot.queue.iter().map(|saved| saved.delivery.message.payload.bytes.len()).sum();
            let fits =
                snapshot.queue.len() <= state.queue.limits.messages && state.queue.limits.bytes >= bytes;
            if state.spill.is_empty() && (fits || !state.spill.can_prepend(&state.stored)) {
                self.merge_queue(&mut state, &snapshot);
                return Some(());
            }
            state.spill.can_prepend(&state.stored).then_some(())?;
            state.spill.pause();
            state.spill_queue_after(&snapshot.queue);
        }
        snapshot.queue.reverse();
        let copied = self.prepend(snapshot.queue, None);
        self.sort_and_resume_spill();
        copied
    }

    async fn run(&mut self) -> Option<()> {
        let summary = self.fetch(Part::Summary).await?;
        self.merge_subscriptions(&summary)?;
        drop(self.session.inventoried().await?);
        {
            let mut state = self.state()?;
            state.merge_completed(&summary);
            if let Some(Summary { held, .. }) = &summary.summary {
                let mut missing = held.iter().collect();
                remove_covered(&mut missing, &state.queue.accounted());
                if missing.is_empty() {
                    return Some(());
                }
            }
        }
        self.listed = summary.summary.map(|summary| summary.held).unwrap_or_default();
        let first = self.fetch(Part::Queue).await?;
        {
            let mut state = self.state()?;
            state.merge_completed(&first);
            // In memory, the messages would overtake the spill. The holder keeps them until the next attempt.
            if !state.spill.is_empty() && !state.stored.is_writable() {
                return None;
            }
            if (first.spilled == 0 && state.spill.is_empty()) || !state.spill.can_prepend(&state.stored) {
                self.merge_queue(&mut state, &first);
                return (first.spilled == 0).then_some(());
            }
            state.spill.pause();
            state.spill_queue_after(&first.queue);
        }
        let copied = self.copy_to_spill(first).await;
        self.sort_and_resume_spill();
        copied
    }

    fn sort_and_resume_spill(&mut self) {
        let mut state = self.session.state.lock();
        if (1..state.spill.messages()).contains(&self.inserted) {
            self.keys.reverse();
            let state = &mut *state;
            state.stored.sort_spill(&mut state.queue, std::mem::take(&mut self.keys));
        }
        state.resume_spill();
    }

    async fn copy_to_spill(&mut self, mut snapshot: Snapshot) -> Option<()> {
        if snapshot.spilled > 0 {
            let front = self.state()?.spill.start();
            let mut before = SpillOffset::MAX;
            loop {
                let page = self.fetch(Part::Spill { before }).await?;
                let Some(start) = page.page_start.filter(|start| *start < before) else { break };
                before = start;
                self.prepend(page.queue, Some(front))?;
                self.sessions.host().is_stored().await.then_some(())?;
            }
            // Messages may have moved from the holder's spill to its queue.
            snapshot = self.fetch(Part::Queue).await?;
        }
        snapshot.queue.reverse();
        // These only pass through the spill on their way to the queue.
        self.prepend(snapshot.queue, None)
    }

    /// Inserts the messages that this gateway lacks before its spill. They start with the newest. `front` is where the
    /// spill began before the transfer, or `None` to ignore the quota.
    fn prepend(&mut self, messages: Vec<SavedDelivery>, front: Option<SpillOffset>) -> Option<()> {
        let mut state = self.state()?;
        for saved in messages {
            let message = saved.delivery.message.clone();
            self.keys.push(message.key());
            if !self.accept(&mut state, &saved) || SessionBug::SkipSpill.is_planted() {
                continue;
            }
            let transferred = front.map(|front| front.bytes.saturating_sub(state.spill.start().bytes));
            let SessionState { spill, queue, stored, .. } = &mut *state;
            if spill.prepend(queue, stored, saved.delivery.into(), transferred) {
                self.inserted += 1;
            } else {
                state.drop_unqueued(&message);
            }
        }
        Some(())
    }

    /// Adds the subscriptions that only the holder has, if this gateway is the owner.
    fn merge_subscriptions(&self, holder: &Snapshot) -> Option<()> {
        let mut changes = Changes::default();
        let mut state = self.state()?;
        if holder.record.precedes(state.ownership.claim().clean_start) {
            return None;
        }
        if state.ownership.is_owner() && state.merge_subscriptions(&holder.record, &mut changes) {
            state.changed();
            drop(state);
            self.sessions.host().subscriptions_changed(self.session, changes);
            self.sessions.adopt_predecessor(self.session, self.holder);
            tokio::spawn(boxed(self.sessions.clone().subscribe_all(vec![self.session.clone()])));
        }
        Some(())
    }

    async fn fetch(&mut self, part: Part) -> Option<Snapshot> {
        for _ in 0..ATTEMPTS_MAX {
            match self.sessions.replication().fetch(self.holder, &self.session.name, part).await {
                Ok(found) => {
                    let mut found = found?;
                    let mut state = self.state()?;
                    if self.is_offer {
                        Self::complete_unsubscribed(&mut state, &found.queue);
                    }
                    for message in found.queue.iter().map(|saved| &saved.delivery.message) {
                        if state.queue.remember().lacks(message) {
                            state.complete_resent(message);
                        }
                    }
                    self.dropped.merge(std::mem::take(&mut found.dropped));
                    return Some(found);
                }
                Err(_) => sleep(RETRY_DELAY).await,
            }
        }
        None
    }

    /// Returns the session's state, unless the transfer has been cancelled.
    fn state(&self) -> Option<MutexGuard<'a, SessionState>> {
        let state = self.session.state.lock();
        state.pending.transfers.is_valid(&self.turn).then_some(state)
    }

    /// Records a message from another gateway, and returns whether the caller has to store it.
    fn accept(
        &self,
        state: &mut SessionState,
        SavedDelivery { delivery, is_received }: &SavedDelivery,
    ) -> bool {
        let is_lacking = state.queue.remember().lacks(&delivery.message);
        state.queue.remember().received(&delivery.message, &self.listed);
        // A replica needs the message to finish the exchange.
        if is_lacking && *is_received && !state.ownership.is_copy() {
            state.complete_message(&delivery.message);
            return false;
        }
        state.complete_duplicate(&delivery.message);
        is_lacking
    }

    /// Merges another gateway's queue with the unsent deliveries.
    fn merge_queue(&self, state: &mut SessionState, holder: &Snapshot) {
        let lacking = holder.queue.iter().filter(|saved| self.accept(state, saved));
        let lacking: Vec<Delivery> = lacking.map(|saved| saved.delivery.clone()).collect();
        if !lacking.is_empty() {
            state.requeue(lacking, &holder.keys());
        }
    }

    /// Completes the offered messages for subscriptions that the client has ended (MQTT 5, section 3.10.4).
    fn complete_unsubscribed(state: &mut SessionState, offered: &[SavedDelivery]) {
        if !state.revisions.has_unsubscribed() || !state.ownership.is_owner() {
            return;
        }
        let mut patterns = Trie::new();
        for (pattern, _) in state.subscriptions.keys() {
            patterns.insert(pattern, (), ());
        }
        for message in offered.iter().map(|saved| &saved.delivery.message) {
            let mut is_wanted = message.mesh_group().is_some();
            patterns.matching(&message.topic, |(), ()| is_wanted = true);
            if !is_wanted && state.queue.remember().lacks(message) {
                state.complete_message(message);
            }
        }
    }
}

impl SessionState {
    /// Returns whether a transfer to this gateway is in progress.
    pub(super) fn is_receiving(&self) -> bool {
        self.spill.is_paused() || self.pending.transfers.is_running()
    }

    /// Resumes the spill after the transfers of a handover. A node that is stopping leaves them to its next run.
    pub(super) fn end_fetching(&mut self, holders: &[NodeId]) {
        if !self.replication.node().closed().is_cancelled() {
            self.pending.transfers.spills_fetched(holders);
            self.stored.changed();
            self.resume_spill();
        }
    }

    /// Restores each publisher's order among the unsent deliveries, which an adopted backlog may have followed.
    fn sort_queue(&mut self) {
        let unsent: Vec<_> = self.queue.to_confirm().map(|(it, _)| it).filter(|it| is_movable(it)).collect();
        let sorted = merged(&unsent, |delivery| &delivery.message, &[]);
        if sorted.iter().zip(&unsent).any(|(new, old)| new.number != old.number) {
            self.requeue(Vec::new(), &[]);
        }
    }

    /// Queues `all` together with the unsent deliveries, in [merged] order.
    pub(super) fn requeue(&mut self, mut all: Vec<Delivery>, template: &[u64]) {
        let mut unsent = self.queue.discard(is_movable);
        sort_by_number(&mut unsent);
        all.extend_from_slice(&unsent);
        for delivery in merged(&all, |delivery| &delivery.message, template) {
            if let Pushed::Queued { .. } = self.queue.adopt(delivery.into()) {
                self.store_newest(None);
            }
        }
        self.stored.supersede(&unsent);
        self.presence.wake();
    }

    /// Moves the unsent deliveries to the paused spill, except those with which another gateway's `queue` begins.
    pub(super) fn spill_queue_after(&mut self, queue: &[SavedDelivery]) {
        if !self.spill.can_prepend(&self.stored) {
            return;
        }
        let common =
            queue.iter().map(|saved| &saved.delivery.message).take_while(|it| self.queue.has_had(it));
        let common: BTreeSet<u64> = common.map(|message| message.key()).collect();
        let mut unsent = self.queue.discard(|it| is_movable(it) && !common.contains(&it.message.key()));
        sort_by_number(&mut unsent);
        for delivery in unsent.iter().rev() {
            self.spill.prepend(&mut self.queue, &self.stored, delivery.clone().into(), None);
        }
        self.stored.supersede(&unsent);
    }
}

fn sort_by_number(deliveries: &mut [Delivery]) {
    deliveries.sort_by_key(|delivery| delivery.number);
}

/// Returns whether a delivery can get another place and number.
fn is_movable(delivery: &Delivery) -> bool {
    delivery.number > 0 && !delivery.repeated && !delivery.is_retained_value()
}

/// The holder's side.
impl Sessions {
    /// Returns a part of a session for another gateway.
    pub(super) async fn export(&self, receiver: NodeId, name: &SessionName, part: Part) -> Option<Snapshot> {
        let session = self.known(name)?;
        let mut snapshot = match part {
            Part::Summary => self.summary(&session).await?,
            Part::Queue => session.state.lock().snapshot(),
            Part::Publisher(id) => {
                self.router().caught_up().await;
                return Some(session.state.lock().messages_of(id));
            }
            Part::Spill { before } => session.spill_page(before).await?,
        };
        let state = session.state.lock();
        if state.ownership.follows() == Some(receiver) {
            if let Some(backlog) = state.queue.backlog().filter(|_| !matches!(part, Part::Spill { .. }))
                && state.replica.as_ref().is_some_and(|replica| replica.is_former_owner)
            {
                snapshot.dropped = backlog.shortfall().clone();
            }
            let duties = Duties::of(state.replica.as_deref(), &state.subscriptions);
            // A publisher's other messages go along, or they would be overtaken.
            let source = |saved: &SavedDelivery| saved.delivery.message.position.as_ref().map(|it| it.source);
            let forwarded = snapshot.queue.iter().filter(|saved| duties.must_forward(&saved.delivery));
            let sources: BTreeSet<_> = forwarded.map(source).collect();
            snapshot.queue.retain(|saved| sources.contains(&source(saved)));
        }
        if let Some(backlog) = state.queue.backlog() {
            snapshot.queue.retain(|saved| !backlog.is_in(&saved.delivery.message, backlog.completed()));
        }
        Some(snapshot)
    }

    async fn summary(&self, session: &Session) -> Option<Snapshot> {
        let settled = async {
            // A message that another member takes must not be transferred as well.
            session.offers_settled().await;
            // The receiver would otherwise take later messages from a copy that had no room for the unrouted ones.
            self.router().caught_up().await;
        };
        let _ = timeout(ROUTING_TIMEOUT, settled).await;
        let (mut snapshot, mut summary) = {
            let mut state = session.inventoried().await?;
            let mut snapshot = state.snapshot();
            if !state.ownership.is_owner() {
                snapshot.record.subscriptions = state.record().subscriptions;
            }
            let summary = Summary {
                held: state.queue.backlog()?.holdings(state.queue.messages()),
                numbers: state.subscriptions.replicated_numbers(&snapshot),
                is_self_sufficient: self.inbox().is_complete() && state.losses.missed == 0,
                is_stored: false,
            };
            (Snapshot { queue: Vec::new(), ..snapshot }, summary)
        };
        summary.is_stored = self.host().is_stored().await;
        snapshot.summary = Some(summary);
        Some(snapshot)
    }
}

impl Session {
    /// Locks the session once its backlog has a complete inventory.
    pub(super) async fn inventoried(&self) -> Option<MutexGuard<'_, SessionState>> {
        loop {
            let scan = {
                let mut state = self.state.lock();
                let scan = state.queue.remember().begin_scan(rand::random());
                match scan.filter(|_| !state.spill.is_empty()) {
                    Some(scan) => scan,
                    None => {
                        scan.into_iter().for_each(|scan| state.queue.remember().end_scan(scan));
                        return Some(state);
                    }
                }
            };
            let mut next = Some(SpillOffset::MAX);
            while let Some(before) = next {
                let page = self.spill_page(before).await?;
                let mut state = self.state.lock();
                page.queue
                    .iter()
                    .for_each(|saved| state.queue.remember().scanned(scan, &saved.delivery.message));
                next = page.page_start;
            }
            self.state.lock().queue.remember().end_scan(scan);
        }
    }

    /// Returns the entries of the spill that precede the offset `before`, newest first.
    pub(super) async fn spill_page(&self, before: SpillOffset) -> Option<Snapshot> {
        let writer = self.state.lock().stored.writer.clone()?;
        let page = writer.read_spill_before(before).await?;
        let saved = |Incoming { message, qos, retain, identifiers }| SavedDelivery {
            delivery: Delivery { number: 0, message, qos, retain, repeated: false, identifiers },
            is_received: false,
        };
        Some(Snapshot {
            page_start: page.last().map(|(span, _)| span.start),
            queue: page.into_iter().filter_map(|(_, incoming)| incoming.map(saved)).collect(),
            ..Snapshot::default()
        })
    }
}
