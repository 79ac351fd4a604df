//! The format in which sessions are transferred between gateways.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use macula::pubsub::Headers;
use macula::pubsub::proxy::expiry::{self, EXPIRES};
use macula_gateway_clients::clock;
use macula_gateway_clients::lazy_box::Empty as _;
use serde::{Deserialize, Serialize};

use crate::legacy::{self, LegacyShortfall};
use crate::protocol::{Completed, Holdings, LostMessages, Shortfall};
use crate::session::queue::Queue;
use crate::store::{
    SavedDelivery, SavedSession, SpillOffset, read_message, read_queued, write_message, write_queued,
};

/// Difference from which another gateway's time is put down to its clock, and not to the time in transit.
const SKEW_MIN: Duration = Duration::from_secs(10);

/// One gateway's view of a session.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Snapshot {
    pub record: SavedSession,
    /// Whether the session was restored from disk, in which case another gateway may have resumed it since.
    #[serde(default, rename = "is_doubtful")]
    pub(crate) may_be_stale: bool,
    /// Whether other gateways may have messages that it lacks.
    #[serde(default)]
    pub(crate) is_partial: bool,
    /// Whether the end of `queue` has not arrived.
    #[serde(skip)]
    pub(crate) is_prefix: bool,
    #[serde(skip)]
    pub queue: Vec<SavedDelivery>,
    /// The last delivery number that was assigned. Zero from older releases.
    #[serde(default)]
    pub(crate) last_number: u64,
    /// Number of further messages, which are on disk.
    #[serde(default)]
    pub(crate) spilled: u64,
    /// The offset of the oldest of those messages. If `queue` is a page of them, the offset of its oldest entry.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) page_start: Option<SpillOffset>,
    /// The messages for which a replica had no room. Only set in a handover, and by a former owner.
    #[serde(default, skip_serializing_if = "Shortfall::is_empty")]
    pub(crate) dropped: Shortfall,
    /// The same from an older release.
    #[serde(default, skip_serializing)]
    pub(crate) shortfall: LegacyShortfall,
    pub seen: Vec<u16>,
    /// Whether an unreachable gateway may have finished the exchanges in `seen`. Only set in a handover.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) may_have_rival: bool,
    /// Keys of recently completed messages.
    pub done: Vec<u64>,
    #[serde(default)]
    pub(crate) completed: Completed,
    /// Replaces `queue` on request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) summary: Option<Summary>,
    /// Whether this gateway has taken the snapshot.
    #[serde(skip)]
    pub(crate) is_own: bool,
    /// The ends of the owner's backlogs, which the client's next messages must follow. Only set in a handover.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) outbox_marks: Vec<u8>,
    /// The sender's clock in Unix seconds, if any message in `queue` expires by it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) sent_at: Option<u64>,
}

/// A description of a gateway's whole backlog for a session.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Summary {
    pub(crate) held: Holdings,
    pub(crate) numbers: Vec<Numbered>,
    /// Whether publishers have stored all of the session's messages for this gateway.
    pub(crate) is_self_sufficient: bool,
    /// Whether the messages are on disk, if the gateway has one.
    pub(crate) is_stored: bool,
}

/// A message's key, its delivery number, and whether the client has received it.
pub(crate) type Numbered = (u64, u64, bool);

/// A part of a session that a gateway can fetch.
#[derive(Clone, Copy)]
pub(crate) enum Part {
    Summary,
    Queue,
    /// The messages of one publisher in the queue.
    Publisher(macula::NodeId),
    /// The page of messages on disk that precedes an offset.
    Spill {
        before: SpillOffset,
    },
}

impl Snapshot {
    /// Returns the keys of the messages in `queue`.
    pub(crate) fn keys(&self) -> Vec<u64> {
        self.queue.iter().map(|saved| saved.delivery.message.key()).collect()
    }

    /// Returns whether the snapshot is whole, and from an owner that lacks no messages.
    pub(crate) const fn is_settled(&self) -> bool {
        !self.record.is_copy && !self.may_be_stale && !self.is_partial && !self.is_prefix
    }

    /// Returns whether the snapshot accounts for all messages of its gateway.
    pub(crate) const fn lists_all(&self) -> bool {
        self.summary.is_some() || (self.spilled == 0 && !self.is_prefix)
    }

    /// See [`Summary::is_self_sufficient`].
    pub(crate) fn is_self_sufficient(&self) -> bool {
        self.summary.as_ref().map_or(self.record.is_original, |summary| summary.is_self_sufficient)
    }

    /// See [`Summary::is_stored`].
    pub(crate) fn is_stored(&self) -> bool {
        self.summary.as_ref().is_none_or(|summary| summary.is_stored)
    }

    /// Encodes the other fields as JSON, followed by the number, entry and message of each delivery. Every part is
    /// length-prefixed.
    pub(crate) fn into_bytes(mut self) -> Bytes {
        let expires =
            self.queue.iter().any(|saved| saved.delivery.message.payload.headers.get(EXPIRES).is_some());
        self.sent_at = expires.then(|| clock::unix().as_secs());
        let mut bytes = BytesMut::new();
        let mut put = |part: &[u8]| {
            bytes.put_u32_le(part.len() as u32);
            bytes.put_slice(part);
        };
        put(&serde_json::to_vec(&self).expect("all map keys serialize as strings"));
        for SavedDelivery { delivery, is_received } in &self.queue {
            put(&delivery.number.to_le_bytes());
            put(&write_queued(delivery, *is_received, 0));
            put(&write_message(&delivery.message));
        }
        bytes.freeze()
    }

    /// Decodes a snapshot. Returns `None` if it is malformed or truncated.
    pub(super) fn read(bytes: Bytes) -> Option<Self> {
        Self::decode(bytes, false, Duration::ZERO)
    }

    /// Like [`read`](Self::read), for a snapshot that was encoded `age` ago.
    pub(crate) fn read_after(bytes: Bytes, age: Duration) -> Option<Self> {
        Self::decode(bytes, false, age)
    }

    /// Decodes the beginning of a snapshot. Returns `None` if its header is incomplete.
    pub(super) fn read_prefix(bytes: Bytes) -> Option<Self> {
        Self::decode(bytes, true, Duration::ZERO)
    }

    /// Returns whether `queue` reaches beyond the deliveries that the client may have seen, which come first.
    pub(crate) fn ends_with_unsent(&self) -> bool {
        self.queue.last().is_some_and(|saved| !saved.delivery.repeated && !saved.is_received)
    }

    fn decode(mut bytes: Bytes, is_prefix: bool, age: Duration) -> Option<Self> {
        let mut take = || {
            let len = bytes.try_get_u32_le().ok()? as usize;
            (len <= bytes.len()).then(|| bytes.split_to(len))
        };
        let mut snapshot: Self = serde_json::from_slice(&take()?).ok()?;
        while let Some(mut number) = take() {
            let rest = take().and_then(|entry| Some((entry, take()?)));
            if rest.is_none() && is_prefix {
                break;
            }
            let (entry, message) = rest?;
            let mut message = legacy::identified(read_message(message)?);
            if let Some(sent_at) = snapshot.sent_at {
                convert_expiry(
                    &mut message.payload.headers,
                    Duration::from_secs(sent_at),
                    clock::unix().saturating_sub(age),
                );
            }
            let message = std::sync::Arc::new(message);
            let (_, saved) = read_queued(number.try_get_u64_le().ok()?, &entry, |_| Some(message))?;
            snapshot.queue.push(saved);
        }
        snapshot.is_prefix = is_prefix;
        if snapshot.record.revisions.is_none() {
            if is_prefix {
                // An older release's ranges may include messages from the rest of its queue.
                snapshot.completed = Completed::default();
            }
            let queue = snapshot.queue.iter().map(|saved| &*saved.delivery.message);
            snapshot.completed = legacy::certain_spans(&snapshot.completed, queue);
            snapshot.dropped.merge(std::mem::take(&mut snapshot.shortfall).into());
        }
        Some(snapshot)
    }

    /// Returns the spans of the messages that this snapshot's gateway has, or that it or a replica's `queue` has completed.
    pub(crate) fn known_spans(&self, queue: &Queue) -> Holdings {
        let Some(backlog) = queue.backlog() else { return Holdings::default() };
        let mut known = self.summary.as_ref().map(|summary| summary.held.clone()).unwrap_or_default();
        known.extend(backlog.completed().iter().chain(self.completed.iter()));
        let keys: BTreeSet<u64> = self.keys().into_iter().collect();
        let common = queue.messages().filter(|message| keys.contains(&message.key()));
        known.extend(common.flat_map(|message| backlog.spans_of(message)));
        known
    }

    /// Returns the lost messages, unless the snapshot is from an older release, which does not track them.
    pub(crate) fn lost(&self) -> Option<&LostMessages> {
        self.record.revisions.as_ref().map(|_| self.record.lost.as_deref().unwrap_or(LostMessages::EMPTY))
    }
}

/// Converts a message's expiry between two clocks, given simultaneous readings `theirs` and `ours`.
fn convert_expiry(headers: &mut Headers, theirs: Duration, ours: Duration) {
    if let Some(expires) = expiry::read(headers, EXPIRES).filter(|_| theirs.abs_diff(ours) >= SKEW_MIN) {
        expiry::write(headers, EXPIRES, expires.saturating_add(ours).saturating_sub(theirs));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_keeps_its_lifetime_on_a_gateway_with_another_clock() {
        for (ours, expected) in [(5_003, 5_060), (9_000, 9_060), (100, 160)] {
            let mut headers = Headers::default();
            expiry::write(&mut headers, EXPIRES, Duration::from_secs(5_060));
            convert_expiry(&mut headers, Duration::from_secs(5_000), Duration::from_secs(ours));
            assert_eq!(expiry::read(&headers, EXPIRES), Some(Duration::from_secs(expected)));
        }
    }
}
