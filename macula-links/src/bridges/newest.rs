//! Selects the newest messages of each mapping with `queue_messages_max` from a backlog. A sans-IO state machine.
//!
//! The queue can only be read in order, so a mapping's messages are held back until enough later ones have displaced
//! them, or the backlog ends.

use std::collections::{BTreeMap, VecDeque};

/// Limits on the postponed messages. The outbox hands out little more than this without confirmations.
const POSTPONED_MAX: usize = 3_000;
const POSTPONED_BYTES_MAX: usize = 8 * 1024 * 1024;

#[derive(Default)]
pub(super) struct Newest {
    /// The position at which the backlog ends, while it is being read.
    backlog_end: Option<u64>,
    /// The postponed messages by the index of their mapping, oldest first.
    postponed: BTreeMap<usize, VecDeque<Postponed>>,
    count: usize,
    bytes: usize,
}

pub(super) struct Postponed {
    /// The message's number in the outbox.
    pub(super) number: u64,
    /// Its position in the queue on disk.
    pub(super) position: Option<u64>,
    pub(super) bytes: usize,
    /// A clearing message is never dropped, because no later copy of the current values could replace it.
    pub(super) is_clearing: bool,
}

/// The fate of a message that is no longer postponed.
pub(super) enum Released {
    Sent(u64),
    Displaced(u64),
}

impl Newest {
    pub(super) const fn begin(&mut self, backlog_end: u64) {
        self.backlog_end = Some(backlog_end);
    }

    /// Returns the position at which the backlog ends, unless it has been read.
    pub(super) const fn backlog_end(&self) -> Option<u64> {
        self.backlog_end
    }

    /// Holds a message of a mapping that keeps `limit` messages, and returns an older one that makes room for it.
    pub(super) fn hold(&mut self, mapping: usize, limit: u64, message: Postponed) -> Option<Released> {
        self.count += 1;
        self.bytes += message.bytes;
        let postponed = self.postponed.entry(mapping).or_default();
        postponed.push_back(message);
        let is_excess = postponed.len() as u64 > limit;
        let oldest = postponed
            .pop_front_if(|_| is_excess || self.count > POSTPONED_MAX || self.bytes > POSTPONED_BYTES_MAX)?;
        self.count -= 1;
        self.bytes -= oldest.bytes;
        // Without room to read further, assume that the rest of the backlog belongs to this mapping.
        let later =
            oldest.position.zip(self.backlog_end).map_or(0, |(position, end)| end.saturating_sub(position));
        Some(if (is_excess || later >= limit) && !oldest.is_clearing {
            Released::Displaced(oldest.number)
        } else {
            Released::Sent(oldest.number)
        })
    }

    /// Ends the backlog, and returns the numbers of the postponed messages in order.
    pub(super) fn finish(&mut self) -> Vec<u64> {
        let postponed = std::mem::take(self).postponed;
        postponed.into_values().flatten().map(|message| message.number).collect()
    }
}
