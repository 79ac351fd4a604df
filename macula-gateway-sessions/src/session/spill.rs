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

mod driver;

use std::ops::Range;

use macula_gateway_clients::lazy_box::{Empty, LazyBox};
use macula_gateway_clients::quota::Charge;

use super::queue::Queue;
use super::stored::Stored;
use crate::delivery::Incoming;
use crate::store::{Receipt, SessionWriter, SpillEntry, SpillOffset};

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
    /// The size to which the spill has to shrink again, after a transfer has exceeded the session's share of the quota.
    target_bytes: Option<u64>,
}

impl Empty for Cursor {
    const EMPTY: &'static Self = &Self {
        entries: SpillOffset::START..SpillOffset::START,
        refill_at: Some(usize::MAX),
        requested_end: SpillOffset::START,
        is_read_outdated: false,
        pauses: 0,
        freed_bytes: 0,
        target_bytes: None,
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

    /// Returns whether entries can be inserted before the first, where an older release may have left no offsets.
    pub(super) fn can_prepend(&self, stored: &Stored) -> bool {
        self.start().messages > u32::MAX.into() && stored.is_writable()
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

    /// Returns whether a transfer that has brought `transferred` bytes may add an entry of `bytes`.
    ///
    /// The oldest messages are known only after sorting. Each transfer therefore gets a share of its own until then.
    fn admit_transferred(&mut self, transferred: u64, bytes: u64) -> bool {
        let share = self.bytes_max();
        let fits = transferred + bytes <= share && self.charge.account().has_room(bytes);
        if fits && self.bytes() + bytes > share {
            let target = self.bytes().max(share);
            self.cursor.target_bytes.get_or_insert(target);
        }
        fits
    }

    fn consume(&mut self, up_to: SpillOffset, writer: &SessionWriter) {
        self.cursor.entries.start = up_to;
        self.charge.set(self.bytes());
        writer.consume_spill(up_to);
    }

    /// Deletes all spilled messages.
    pub(super) fn clear(&mut self, stored: &Stored) {
        if let Some(writer) = stored.writer.as_ref().filter(|_| !self.is_empty()) {
            self.consume(self.cursor.entries.end, writer);
        }
    }

    /// Inserts a message before all others in a paused spill, and returns whether there was room. `transferred` is the size of
    /// the transfer's earlier messages, or `None` to ignore the quota.
    pub(super) fn prepend(
        &mut self,
        queue: &mut Queue,
        stored: &Stored,
        mut incoming: Incoming,
        transferred: Option<u64>,
    ) -> bool {
        queue.remember().identify(&mut incoming.message);
        let entry = SpillEntry::new(incoming.clone());
        let has_quota = transferred.is_none_or(|bytes| self.admit_transferred(bytes, entry.size() as u64));
        let offset = self.cursor.entries.start.before(entry.size()).filter(|_| has_quota);
        let Some((offset, writer)) = offset.zip(stored.writer.as_ref()) else { return false };
        self.cursor.entries.start = offset;
        self.charge.set(self.bytes());
        writer.spill(offset, entry, Receipt::Publisher(None));
        queue.remember().spilled(&incoming.message);
        true
    }
}
