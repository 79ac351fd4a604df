//! Moves messages between a session's queue and its spill.

use std::time::Duration;

use macula::Message;
use macula::config::WhenFull;
use macula::pubsub::durable::DropReason;
use tokio::time::{Instant, sleep};

use crate::delivery::Incoming;
use crate::session::queue::{Admission, Pushed};
use crate::session::state::{Session, SessionState};
use crate::store::{SessionWriter, SpillEntry, SpillPage};

/// How long the gateway's durable subscription waits for a client without room to drain a tenth of its queue. The
/// wait blocks other sessions too, so a slower client loses messages instead.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);

/// Interval at which a session without room is checked again.
const CATCH_UP_INTERVAL: Duration = Duration::from_millis(10);

/// Upper bound on what the topic and the headers add to the payload of an entry.
const ENTRY_MARGIN_BYTES: usize = 32 * 1024;

/// Backlog size up to which an offline client loses nothing to a disk that is nearly full.
const PROTECTED_BYTES: u64 = 64 * 1024;

impl SessionState {
    /// Stores a message for which the queue has no room, and returns whether that was possible.
    pub(in crate::session) fn spill(&mut self, mut incoming: Incoming, message: &Message) -> bool {
        let Some(writer) = self.stored.writer.clone().filter(SessionWriter::is_writable) else {
            return false;
        };
        self.queue.remember().identify(&mut incoming.message);
        let receipt = self.receipt(&incoming.message, incoming.qos, message);
        let entry = SpillEntry::new(incoming.clone());
        let has_quota = self.spill.charge.account().check(self.spill.quota_for(entry.size()), 100).is_ok();
        if !has_quota && self.losses.tracked().contains(&self.queue.remember().spans_of(&incoming.message)) {
            // It has made room for the queued messages once, and must not displace them now.
            return false;
        }
        if !has_quota && !self.spill.is_in_use() {
            return self.replace_oldest(incoming, message);
        }
        if !has_quota || self.is_short_of_disk() {
            while self.spill.cursor.freed_bytes < entry.size() {
                let Some(bytes) = self.drop_oldest() else { return false };
                self.spill.cursor.freed_bytes += bytes;
            }
            self.spill.cursor.freed_bytes -= entry.size();
            if !self.spill.is_in_use() && self.queue_anyway(incoming.clone(), message) {
                return true;
            }
        }
        let spill = &mut self.spill;
        if spill.is_empty() && spill.cursor.refill_at.is_some() {
            spill.cursor.refill_at = Some(self.queue.len() / 2);
        }
        let offset = spill.cursor.entries.end;
        spill.cursor.entries.end = offset.after(entry.size());
        spill.charge.set(spill.bytes());
        writer.spill(offset, entry, receipt);
        self.queue.remember().spilled(&incoming.message);
        self.refill_from_spill();
        true
    }

    /// Queues a message in place of the oldest ones, for a session that gets no disk space at all.
    fn replace_oldest(&mut self, incoming: Incoming, message: &Message) -> bool {
        while self.drop_oldest().is_some() {
            if self.queue_anyway(incoming.clone(), message) {
                return true;
            }
        }
        false
    }

    /// Queues a message if the queue's own limits allow it, and returns whether the session has it.
    fn queue_anyway(&mut self, incoming: Incoming, message: &Message) -> bool {
        let promised = message.is_awaited().then(|| message.clone());
        match self.queue.offer(incoming, Admission::Queue) {
            Pushed::Refused => return false,
            Pushed::Known => {
                self.stored.writer.iter().zip(promised).for_each(|(writer, it)| writer.promise(it));
            }
            Pushed::Queued { evicted, .. } => {
                self.losses.add(evicted);
                self.store_newest(promised);
            }
        }
        true
    }

    /// Returns whether the backlog must not grow, because its client is offline and the disk is nearly full.
    pub(in crate::session) fn is_short_of_disk(&self) -> bool {
        self.presence.is_offline()
            && self
                .stored
                .writer
                .as_ref()
                .is_some_and(|writer| writer.headroom_bytes() == 0 && writer.is_writable())
            && self.queue.bytes() as u64 + self.spill.bytes() >= PROTECTED_BYTES
            && !self.refuses_when_full()
    }

    pub(in crate::session) fn refuses_when_full(&self) -> bool {
        self.replication.node().operator().config().durable.when_full == WhenFull::Refuse
    }

    /// Drops the oldest sixteenth of the queue, except for deliveries in flight. Returns the space that they would take in
    /// the spill, or `None` if there are none or the configuration forbids it.
    fn drop_oldest(&mut self) -> Option<usize> {
        if self.refuses_when_full() {
            return None;
        }
        let in_flight = self.queue.in_flight();
        let oldest = self.queue.to_confirm().take(in_flight + self.queue.len().div_ceil(16));
        let last = oldest.map(|(delivery, _)| delivery.number).max()?;
        let dropped = self.queue.discard(|delivery| (1..=last).contains(&delivery.number));
        let mut bytes = None;
        for delivery in dropped {
            // If the disk turns out to be completely full, the publisher must be refused.
            self.stored.writer.iter().for_each(|writer| writer.superseded(delivery.number));
            self.give_up_message(delivery.message.clone());
            if !self.ownership.is_copy() {
                self.abandon(&delivery);
            }
            *bytes.get_or_insert(0) += SpillEntry::new(delivery.into()).size();
        }
        self.missed_message();
        self.refill_from_spill();
        bytes
    }

    /// Drops the oldest messages until the spill is back at its size from before a transfer, unless the client takes them.
    fn shrink_spill(&mut self) {
        let Some(target) = self.spill.cursor.target_bytes else { return };
        let mut excess = self.spill.bytes().saturating_sub(target);
        if excess == 0 {
            self.spill.cursor.target_bytes = None;
        }
        while excess > 0
            && !self.is_catching_up()
            && let Some(bytes) = self.drop_oldest()
        {
            excess = excess.saturating_sub(bytes as u64);
            self.spill.cursor.refill_at = self.spill.cursor.refill_at.map(|_| usize::MAX);
        }
    }

    /// Ends a [pause](Spill::pause).
    pub(in crate::session) fn resume_spill(&mut self) {
        self.spill.cursor.pauses -= 1;
        self.spill.cursor.refill_at = self.spill.cursor.refill_at.map(|_| usize::MAX);
        self.refill_from_spill();
    }

    /// Requests the next page if the queue has become short enough.
    pub(in crate::session) fn refill_from_spill(&mut self) {
        if !self.spill.is_empty()
            && !self.spill.is_paused()
            && let Some(writer) = &self.stored.writer
            && self.spill.cursor.refill_at.take_if(|len| self.queue.len() <= *len).is_some()
        {
            self.spill.cursor.requested_end = self.spill.cursor.entries.end;
            self.spill.cursor.is_read_outdated = false;
            writer.read_spill(self.stored.session.clone());
        }
    }

    /// Queues a message from the spill, and returns `false` if there is no room.
    fn queue_spilled(&mut self, incoming: Incoming) -> bool {
        if self.queue.has_had(&incoming.message) {
            self.complete_duplicate(&incoming.message);
            return true;
        }
        // The queue of an offline client is checked when it connects.
        if self.presence.is_connected() && !self.permissions.rights.may_deliver(&incoming.message.topic) {
            self.loss_counter().lose(1, DropReason::Forbidden);
            self.complete_message(&incoming.message);
            return true;
        }
        // Ignore the quota if the queue is empty, since nothing would trigger another read.
        let admission = if self.queue.len() == 0 { Admission::Queue } else { self.presence.admission() };
        match self.queue.offer(incoming, admission) {
            Pushed::Refused => return false,
            Pushed::Known => {}
            Pushed::Queued { evicted, .. } => {
                self.losses.add(evicted);
                self.store_newest(None);
            }
        }
        true
    }

    /// Returns whether waiting can avoid a loss: the client is connected, or another gateway may have dropped the same
    /// messages already.
    fn is_catching_up(&self) -> bool {
        let awaits_peer =
            (self.ownership.is_unconfirmed() || self.spill.is_paused()) && !self.ownership.is_copy();
        (self.presence.is_connected() || awaits_peer) && !self.is_slow && self.is_persistent()
    }

    /// Returns the number of messages in the queue and the spill.
    pub(in crate::session) fn backlog(&self) -> u64 {
        self.queue.len() as u64 + self.spill.messages()
    }
}

impl Session {
    /// Moves as many messages of a page to the queue as fit.
    pub(crate) fn unspill(&self, page: SpillPage) {
        let mut state = self.state.lock();
        let Some(writer) = state.stored.writer.clone() else { return };
        if state.spill.cursor.is_read_outdated {
            state.spill.cursor.refill_at = Some(usize::MAX);
            return state.refill_from_spill();
        }
        let first = state.spill.cursor.entries.start;
        // The entries are missing if the file was damaged and replaced.
        let mut consumed = if page.is_empty() { state.spill.cursor.requested_end.max(first) } else { first };
        let mut read = 0;
        let mut is_full = false;
        for (span, incoming) in page.into_iter().filter(|(span, _)| span.start >= first) {
            if let Some(incoming) = incoming {
                is_full = !state.queue_spilled(incoming);
                if is_full {
                    break;
                }
                read += 1;
            }
            consumed = span.end;
        }
        let unreadable = consumed.messages - first.messages - read;
        if unreadable > 0 {
            tracing::error!(client = %self.name.id.escape_debug(), unreadable, "lost queued messages on disk");
            state.loss_counter().lose(unreadable as usize, DropReason::Disk);
            state.missed_message();
            state.queue.remember().forget_inventory();
        }
        state.spill.consume(consumed, &writer);
        writer.unspilled(&mut state.stored.repeatable);
        let remaining = state.spill.messages();
        state.queue.remember().unspilled(remaining);
        state.spill.cursor.refill_at = Some(if is_full { state.queue.len() / 2 } else { usize::MAX });
        if is_full || remaining == 0 {
            state.shrink_spill();
        }
        state.refill_from_spill();
        state.presence.wake();
    }

    /// Returns whether a message of `bytes` does not fit now, but is expected to soon.
    pub(crate) fn is_congested(&self, bytes: usize) -> bool {
        let state = self.state.lock();
        if state.is_persistent() && !state.can_hold() {
            return true;
        }
        if !state.spill.is_in_use() && state.queue.has_room(bytes) {
            return false;
        }
        let Some(writer) = &state.stored.writer else { return state.is_catching_up() };
        let has_quota =
            state.spill.charge.account().has_room(state.spill.quota_for(bytes + ENTRY_MARGIN_BYTES));
        // The oldest messages can make room only once they are in the queue, which a burst would otherwise empty.
        let is_refilling = state.spill.cursor.refill_at.is_none();
        !writer.is_writable() || (!has_quota && (is_refilling || state.is_catching_up()))
    }

    /// Waits until the client has completed a tenth of its queue, or is no longer expected to.
    pub async fn make_room(&self) {
        let deadline = Instant::now() + CATCH_UP_TIMEOUT;
        let target = {
            let state = self.state.lock();
            state.backlog() - state.queue.len().div_ceil(10) as u64
        };
        loop {
            sleep(CATCH_UP_INTERVAL).await;
            let mut state = self.state.lock();
            state.is_slow |= Instant::now() >= deadline;
            if state.backlog() <= target || !state.is_catching_up() {
                return;
            }
        }
    }
}
