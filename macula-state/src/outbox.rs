//! The queue of outgoing messages for one peer. Queued deltas of the same object are coalesced.

use std::collections::BTreeMap;

use super::message::Message;
use super::object::{Delta, ObjectId};
use crate::content::DeltaPayload;

/// Maximum size of a coalesced delta.
const COALESCED_BYTES_MAX: usize = 256 << 10;

/// Queue size in bytes at which further deltas are dropped and the peer is told to resynchronize. Other
/// messages are still queued until the outbox reaches twice this size.
const BYTES_MAX: usize = 4 << 20;

/// A queued delta, possibly coalesced from several.
#[derive(Debug)]
struct QueuedDelta {
    change: Delta,
    is_forwarded: bool,
    bytes: usize,
}

impl QueuedDelta {
    /// Converts the delta to messages, splitting it if it is large.
    fn into_messages(self, id: &ObjectId) -> Vec<Message> {
        let Self { change, is_forwarded, .. } = self;
        let message = |change| Message::Changed { id: id.clone(), change, is_forwarded };
        change.split().into_iter().map(message).collect()
    }
}

#[derive(Debug)]
pub(crate) struct Outbox {
    changes: BTreeMap<ObjectId, QueuedDelta>,
    /// Other messages, which are sent after the deltas.
    messages: Vec<Message>,
    /// Whether deltas were dropped.
    has_missed: bool,
    /// Sequence number of the latest `Save` request.
    save: u64,
    /// The durability that the latest `Save` request asks for, if it has yet to be sent.
    unsent_save: Option<Durability>,
    bytes: usize,
}

impl Outbox {
    /// Creates an empty outbox. `run` is included in the numbers of its `Save` requests, so that
    /// acknowledgements meant for an earlier outbox are ignored.
    pub(crate) fn new(run: u32) -> Self {
        Self {
            changes: BTreeMap::new(),
            messages: Vec::new(),
            has_missed: false,
            save: u64::from(run) << 32,
            unsent_save: None,
            bytes: 0,
        }
    }

    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) const fn is_full(&self) -> bool {
        self.bytes >= BYTES_MAX
    }

    /// Queues a delta. If the outbox is full, queues `Missed` instead and returns `false`.
    pub(crate) fn change(&mut self, id: &ObjectId, change: &Delta, is_forwarded: bool) -> bool {
        if self.is_full() {
            self.miss();
            return false;
        }
        let bytes = change.bytes() + 64;
        let new = || QueuedDelta { change: change.clone(), is_forwarded, bytes };
        let Some(waiting) = self.changes.get_mut(id) else {
            self.bytes += bytes;
            self.changes.insert(id.clone(), new());
            return true;
        };
        if waiting.bytes + bytes <= COALESCED_BYTES_MAX && waiting.change.add(change) {
            waiting.is_forwarded &= is_forwarded;
            let coalesced_bytes = match waiting.change.part {
                // Use an upper bound, since measuring all rows each time would be too slow.
                DeltaPayload::Rows(_) => waiting.bytes + bytes,
                // The new value replaces the earlier ones.
                DeltaPayload::Register(_) | DeltaPayload::Counter(_) => waiting.change.bytes() + 64,
            };
            self.bytes = self.bytes - waiting.bytes + coalesced_bytes;
            waiting.bytes = coalesced_bytes;
        } else {
            self.bytes += bytes;
            let waited = std::mem::replace(waiting, new());
            self.messages.extend(waited.into_messages(id));
        }
        true
    }

    /// Returns the value of a register's queued delta.
    pub(crate) fn queued_value(&self, id: &ObjectId) -> Option<&bytes::Bytes> {
        self.changes.get(id)?.change.register()?.raw()
    }

    pub(crate) fn remove_change(&mut self, id: &ObjectId) {
        self.bytes -= self.changes.remove(id).map_or(0, |queued| queued.bytes);
    }

    /// Queues a `Missed` message, which makes the peer resynchronize.
    pub(crate) fn miss(&mut self) {
        self.bytes += if self.has_missed { 0 } else { 16 };
        self.has_missed = true;
    }

    /// Returns whether the outbox is so full that it drops all messages, not only deltas.
    pub(crate) const fn is_overfull(&self) -> bool {
        self.bytes >= 2 * BYTES_MAX
    }

    /// Queues a message behind all queued deltas, or drops it if the outbox is overfull.
    pub(crate) fn push(&mut self, message: Message) {
        if self.is_overfull() {
            return;
        }
        self.bytes += message.bytes();
        let message = match self.messages.last_mut() {
            Some(last) => last.add(message),
            None => Some(message),
        };
        self.messages.extend(message);
    }

    /// Requests an acknowledgement that everything queued has been persisted. Returns the request's number.
    pub(crate) fn want_saved(&mut self) -> u64 {
        self.want_stored(Durability::Synced)
    }

    /// Like [`want_saved`](Self::want_saved), for at least this `durability`.
    pub(crate) fn want_stored(&mut self, durability: Durability) -> u64 {
        if self.unsent_save.is_none() {
            self.save += 1;
            self.bytes += 16;
        }
        self.unsent_save = self.unsent_save.max(Some(durability));
        self.save
    }

    /// Returns whether `number` belongs to a `Save` request from this outbox.
    pub(crate) const fn has_requested(&self, number: u64) -> bool {
        number >> 32 == self.save >> 32 && number <= self.save
    }

    /// Takes all queued messages, in sending order.
    pub(crate) fn take(&mut self) -> Vec<Message> {
        let changes = std::mem::take(&mut self.changes).into_iter();
        let changes = changes.flat_map(|(id, waiting)| waiting.into_messages(&id));
        let missed = std::mem::take(&mut self.has_missed).then_some(Message::Missed);
        let skip_sync = (self.unsent_save == Some(Durability::Written)).then_some(Message::SkipSync);
        let save = self.unsent_save.take().map(|_| Message::Save(self.save));
        self.bytes = 0;
        changes.chain(std::mem::take(&mut self.messages)).chain(missed).chain(skip_sync).chain(save).collect()
    }
}

/// The extent to which a change must be stored before it is acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Durability {
    /// The operating system has the change, which therefore survives a crash of the process. It is synced within
    /// seconds.
    Written,
    /// The change survives a power loss.
    Synced,
}

#[cfg(test)]
#[path = "outbox_test.rs"]
mod tests;
