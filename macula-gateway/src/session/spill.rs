//! Continues a persistent session's queue on disk when it is full in memory.
//!
//! ```text
//!   router ──► queue in memory ──► client
//!      │            ▲ when it is half empty
//!      └─► spill on disk, which takes all QoS 1 and 2 messages until it is empty again
//! ```
//!
//! The owner and each replica spill independently, and snapshots contain only the queue. Duplicates are detected when a
//! message moves to the queue.

use std::ops::Range;
use std::time::Duration;

use macula::Message;
use tokio::time::{Instant, sleep};

use super::Incoming;
use super::queue::{Admission, Pushed};
use super::state::{Session, State};
use crate::lazy_box::{Empty, LazyBox};
use crate::quota::Charge;
use crate::store::{SessionWriter, SpillEntry, SpillOffset, SpillPage};

/// How long the gateway's durable subscription waits for a client without room to drain a tenth of its queue. The
/// wait blocks other sessions too, so a slower client loses messages instead.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);

/// Interval at which a session without room is checked again.
const CATCH_UP_INTERVAL: Duration = Duration::from_millis(10);

/// Upper bound on what the topic and the headers add to the payload of an entry.
const ENTRY_MARGIN_BYTES: usize = 32 * 1024;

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
    /// Whether this gateway may have spilled messages that the owner has yet to fetch.
    is_unshared: bool,
}

impl Empty for Cursor {
    const EMPTY: &'static Self = &Self {
        entries: SpillOffset::ZERO..SpillOffset::ZERO,
        refill_at: Some(usize::MAX),
        requested_end: SpillOffset::ZERO,
        is_unshared: false,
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
        self.cursor.is_unshared = !entries.is_empty();
        self.cursor.entries = entries;
        self.charge.set(self.bytes());
    }

    pub(super) fn is_empty(&self) -> bool {
        self.cursor.entries.is_empty()
    }

    pub(super) fn messages(&self) -> u64 {
        self.cursor.entries.end.messages - self.cursor.entries.start.messages
    }

    pub(super) fn bytes(&self) -> u64 {
        self.cursor.entries.end.bytes - self.cursor.entries.start.bytes
    }

    /// Returns whether a replica must keep the session, because the owner may need its messages.
    pub(super) fn is_unshared(&self) -> bool {
        self.cursor.is_unshared
    }

    /// Records whether the owner lacks any message in the replica's queue.
    pub(super) fn compared_with_owner(&mut self, has_more: bool) {
        self.cursor.is_unshared &= has_more || !self.is_empty();
    }

    /// Records that the owner no longer has the session.
    pub(super) fn session_ended(&mut self) {
        self.cursor.is_unshared = false;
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

impl State {
    /// Appends a message to the spill, and returns whether that was possible.
    pub(super) fn spill(&mut self, incoming: Incoming, message: &Message) -> bool {
        let Some(writer) = self.writer.as_ref().filter(|writer| writer.is_writable()) else { return false };
        let entry = SpillEntry::new(incoming);
        let spill = &mut self.spill;
        if spill.charge.account().check(spill.quota_for(entry.size()), 100).is_err() {
            return false;
        }
        if spill.is_empty() && spill.cursor.refill_at.is_some() {
            spill.cursor.refill_at = Some(self.queue.len() / 2);
        }
        let offset = spill.cursor.entries.end;
        spill.cursor.entries.end = offset.after(entry.size());
        spill.charge.set(spill.bytes());
        spill.cursor.is_unshared = true;
        writer.spill(offset, entry, message.is_awaited().then(|| message.clone()));
        self.refill_from_spill();
        true
    }

    /// Requests the next page if the queue has become short enough.
    pub(super) fn refill_from_spill(&mut self) {
        if !self.spill.is_empty()
            && let Some(writer) = &self.writer
            && self.spill.cursor.refill_at.take_if(|len| self.queue.len() <= *len).is_some()
        {
            self.spill.cursor.requested_end = self.spill.cursor.entries.end;
            writer.read_spill(self.me.clone());
        }
    }

    /// Deletes all spilled messages.
    pub(super) fn clear_spill(&mut self) {
        self.spill.session_ended();
        if let Some(writer) = self.writer.as_ref().filter(|_| !self.spill.is_empty()) {
            self.spill.consume(self.spill.cursor.entries.end, writer);
        }
    }

    /// Queues a message from the spill, and returns `false` if there is no room.
    fn queue_spilled(&mut self, incoming: Incoming) -> bool {
        let incoming = self.adapted(incoming);
        // Ignore the quota if the queue is empty, since nothing would trigger another read.
        let admission = if self.queue.len() == 0 { Admission::Queue } else { self.admission() };
        match self.queue.offer(incoming, admission) {
            Pushed::Refused => return false,
            Pushed::Known => {}
            Pushed::Queued { evicted, .. } => {
                self.lose(evicted);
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
        let Some(writer) = state.writer.clone() else { return };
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
            state.lose(unreadable as usize);
            state.missed_message();
        }
        state.spill.consume(consumed, &writer);
        state.spill.cursor.refill_at = Some(if is_full { state.queue.len() / 2 } else { usize::MAX });
        state.refill_from_spill();
        state.wake();
    }

    /// Returns whether a message of `bytes` does not fit now, but is expected to soon.
    pub(crate) fn is_congested(&self, bytes: usize) -> bool {
        let state = self.state.lock();
        if state.spill.is_empty() && state.queue.has_room(bytes) {
            return false;
        }
        let Some(writer) = &state.writer else { return state.is_catching_up() };
        let has_quota =
            state.spill.charge.account().has_room(state.spill.quota_for(bytes + ENTRY_MARGIN_BYTES));
        if has_quota { !writer.is_writable() } else { state.is_catching_up() }
    }

    /// Waits until the client has completed a tenth of its queue, or is no longer expected to.
    pub(crate) async fn make_room(&self) {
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
