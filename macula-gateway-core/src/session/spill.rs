//! Continues a persistent session's queue on disk when it is full in memory.
//!
//! ```text
//!   router ──► queue in memory ──► client
//!      │            ▲ when it is half empty
//!      └─► spill on disk, which takes all QoS 1 and 2 messages until it is empty again
//! ```
//!
//! The owner and each replica spill independently, and snapshots contain only the queue. A gateway that comes later
//! [copies](super::transfer) the spill. Duplicates are detected when a message moves to the queue.
//!
//! When the spill has used up its quota, or the disk is nearly full, the oldest messages of the queue make room.
//!
//! By default, a full session loses messages instead of refusing their publishers. Any client can leave a
//! session on `#` behind, which would otherwise stop all QoS 1 traffic until it expires. A durable
//! subscription is created on purpose and needs a right, so it does refuse them.

use std::ops::Range;
use std::time::Duration;

use macula::Message;
use macula::config::WhenFull;
use macula::pubsub::durable::DropReason;
use tokio::time::{Instant, sleep};

use super::queue::{Admission, Pushed};
use super::state::{Session, SessionState};
use crate::delivery::Incoming;
use crate::lazy_box::{Empty, LazyBox};
use crate::quota::Charge;
use crate::store::{Receipt, SessionWriter, SpillEntry, SpillOffset, SpillPage};

/// How long the gateway's durable subscription waits for a client without room to drain a tenth of its queue. The
/// wait blocks other sessions too, so a slower client loses messages instead.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);

/// Interval at which a session without room is checked again.
const CATCH_UP_INTERVAL: Duration = Duration::from_millis(10);

/// Upper bound on what the topic and the headers add to the payload of an entry.
const ENTRY_MARGIN_BYTES: usize = 32 * 1024;

/// Backlog size up to which an offline client loses nothing to a disk that is nearly full.
const PROTECTED_BYTES: u64 = 64 * 1024;

/// The part of a session's queue that is only on disk.
#[derive(Debug)]
pub(super) struct Spill {
    cursor: LazyBox<Cursor>,
    charge: Charge,
}

/// The position of a spill's reader and writer.
#[derive(Debug, Clone)]
struct Cursor {
    entries: Range<SpillOffset>,
    /// Queue length at which the next page is read, or `None` while a read is in progress.
    refill_at: Option<usize>,
    /// The end of `entries` when the latest read was requested.
    requested_end: SpillOffset,
    /// Whether the front has changed since then.
    is_read_outdated: bool,
    /// Number of transfers that may add older entries, and suspend reading until then.
    pauses: u32,
    /// Size of the messages that were dropped to make room, less that of those that have taken their place.
    freed_bytes: usize,
}

impl Empty for Cursor {
    const EMPTY: &'static Self = &Self {
        entries: SpillOffset::START..SpillOffset::START,
        refill_at: Some(usize::MAX),
        requested_end: SpillOffset::START,
        is_read_outdated: false,
        pauses: 0,
        freed_bytes: 0,
    };
}

impl Default for Cursor {
    fn default() -> Self {
        Self::EMPTY.clone()
    }
}

impl Spill {
    pub(super) const fn new(charge: Charge) -> Self {
        Self { cursor: LazyBox::new(), charge }
    }

    /// Adopts the entries of an earlier run.
    pub(super) fn restore(&mut self, entries: Range<SpillOffset>) {
        if !entries.is_empty() {
            self.cursor.entries = entries;
            self.charge.set(self.bytes());
        }
    }

    /// Returns whether new messages must go to the spill, because older ones are in it or on their way.
    pub(super) fn is_in_use(&self) -> bool {
        !self.is_empty() || self.is_paused()
    }

    /// Suspends reading until [`SessionState::resume_spill`].
    pub(super) fn pause(&mut self) {
        self.cursor.pauses += 1;
        self.cursor.is_read_outdated = true;
    }

    pub(super) fn is_paused(&self) -> bool {
        self.cursor.pauses > 0
    }

    /// Returns the size that the spill may reach with the quota that other sessions leave.
    pub(super) fn bytes_max(&self) -> u64 {
        let account = self.charge.account();
        account.limit().saturating_sub(account.used().saturating_sub(self.bytes())) / 2
    }

    pub(super) fn is_empty(&self) -> bool {
        self.cursor.entries.is_empty()
    }

    /// Returns whether there are offsets before the first entry, which an older release may not have left.
    pub(super) fn can_prepend(&self) -> bool {
        self.start().messages > u32::MAX.into()
    }

    pub(super) fn start(&self) -> SpillOffset {
        self.cursor.entries.start
    }

    pub(super) fn messages(&self) -> u64 {
        self.cursor.entries.end.messages - self.cursor.entries.start.messages
    }

    pub(super) fn bytes(&self) -> u64 {
        self.cursor.entries.end.bytes - self.cursor.entries.start.bytes
    }

    /// Returns the free quota that an entry of `bytes` requires. A session may only use half of what the others leave.
    fn quota_for(&self, bytes: usize) -> u64 {
        self.bytes() + 2 * bytes as u64
    }

    fn consume(&mut self, up_to: SpillOffset, writer: &SessionWriter) {
        self.cursor.entries.start = up_to;
        self.charge.set(self.bytes());
        writer.consume_spill(up_to);
    }
}

impl SessionState {
    /// Stores a message for which the queue has no room, and returns whether that was possible.
    pub(super) fn spill(&mut self, mut incoming: Incoming, message: &Message) -> bool {
        let Some(writer) = self.stored.writer.clone().filter(SessionWriter::is_writable) else {
            return false;
        };
        self.queue.remember().identify(&mut incoming.message);
        let receipt = self.receipt(&incoming.message, incoming.quality, message);
        let entry = SpillEntry::new(incoming.clone());
        let has_quota = self.spill.charge.account().check(self.spill.quota_for(entry.size()), 100).is_ok();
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
    pub(super) fn is_short_of_disk(&self) -> bool {
        self.attachment.is_none()
            && self
                .stored
                .writer
                .as_ref()
                .is_some_and(|writer| writer.headroom_bytes() == 0 && writer.is_writable())
            && self.queue.bytes() as u64 + self.spill.bytes() >= PROTECTED_BYTES
            && !self.refuses_when_full()
    }

    pub(super) fn refuses_when_full(&self) -> bool {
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
        self.lose_acknowledged(dropped.len(), DropReason::Full);
        let mut bytes = None;
        for delivery in dropped {
            match &self.stored.writer {
                Some(writer) if self.ownership.is_copy() => {
                    writer.taken(delivery.number);
                    self.give_up_message(delivery.message.clone());
                }
                _ => self.abandon(&delivery),
            }
            *bytes.get_or_insert(0) += SpillEntry::new(delivery.into()).size();
        }
        self.missed_message();
        self.refill_from_spill();
        bytes
    }

    /// Inserts a message before all others in a paused spill, and returns whether there was room. With `Admission::Always`,
    /// only the disk can lack room.
    pub(super) fn prepend_to_spill(&mut self, mut incoming: Incoming, admission: Admission) -> bool {
        self.queue.remember().identify(&mut incoming.message);
        let entry = SpillEntry::new(incoming.clone());
        let spill = &mut self.spill;
        let has_quota =
            admission == Admission::Always || spill.charge.account().has_room(spill.quota_for(entry.size()));
        let offset = spill.cursor.entries.start.before(entry.size()).filter(|_| has_quota);
        let Some((offset, writer)) = offset.zip(self.stored.writer.as_ref()) else { return false };
        spill.cursor.entries.start = offset;
        spill.charge.set(spill.bytes());
        writer.spill(offset, entry, Receipt::Publisher(None));
        self.queue.remember().spilled(&incoming.message);
        true
    }

    /// Ends a [pause](Spill::pause).
    pub(super) fn resume_spill(&mut self) {
        self.spill.cursor.pauses -= 1;
        self.spill.cursor.refill_at = self.spill.cursor.refill_at.map(|_| usize::MAX);
        self.refill_from_spill();
    }

    /// Requests the next page if the queue has become short enough.
    pub(super) fn refill_from_spill(&mut self) {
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

    /// Deletes all spilled messages.
    pub(super) fn clear_spill(&mut self) {
        if let Some(writer) = self.stored.writer.as_ref().filter(|_| !self.spill.is_empty()) {
            self.spill.consume(self.spill.cursor.entries.end, writer);
        }
    }

    /// Queues a message from the spill, and returns `false` if there is no room.
    fn queue_spilled(&mut self, incoming: Incoming) -> bool {
        if self.queue.has_had(&incoming.message) {
            self.skip_duplicate(&incoming.message);
            return true;
        }
        // The queue of an offline client is checked when it connects.
        if self.attachment.is_some() && !self.permissions.rights.may_deliver(&incoming.message.topic) {
            self.lose_acknowledged(1, DropReason::Forbidden);
            self.complete_message(&incoming.message);
            return true;
        }
        // Ignore the quota if the queue is empty, since nothing would trigger another read.
        let admission = if self.queue.len() == 0 { Admission::Queue } else { self.admission() };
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

    fn is_catching_up(&self) -> bool {
        self.attachment.is_some() && !self.is_slow && self.is_persistent()
    }

    /// Returns the number of messages in the queue and the spill.
    pub(super) fn backlog(&self) -> u64 {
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
            state.lose_acknowledged(unreadable as usize, DropReason::Disk);
            state.missed_message();
            state.queue.remember().forget_inventory();
        }
        state.spill.consume(consumed, &writer);
        let remaining = state.spill.messages();
        state.queue.remember().unspilled(remaining);
        state.spill.cursor.refill_at = Some(if is_full { state.queue.len() / 2 } else { usize::MAX });
        state.refill_from_spill();
        state.wake();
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
