//! The format in which sessions are transferred between gateways.

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use macula::pubsub::durable::SpanSet;
use serde::{Deserialize, Serialize};

use crate::session::shortfall::Shortfall;
use crate::store::{
    SavedDelivery, SavedSession, SpillOffset, read_message, read_queued, write_message, write_queued,
};

/// One gateway's view of a session.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Snapshot {
    pub record: SavedSession,
    /// Whether the session was restored from disk, in which case another gateway may have resumed it since.
    #[serde(default, rename = "is_doubtful")]
    pub(crate) may_be_stale: bool,
    /// Whether other gateways may have messages that it lacks.
    #[serde(default)]
    pub(crate) is_partial: bool,
    #[serde(skip)]
    pub queue: Vec<SavedDelivery>,
    /// Number of further messages, which are on disk.
    #[serde(default)]
    pub(crate) spilled: u64,
    /// The offset of the oldest of those messages. If `queue` is a page of them, the offset of its oldest entry.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) page_start: Option<SpillOffset>,
    /// The messages for which a replica had no room.
    #[serde(default, skip_serializing_if = "Shortfall::is_empty")]
    pub(in crate::session) shortfall: Shortfall,
    pub seen: Vec<u16>,
    /// Keys of recently completed messages.
    pub done: Vec<u64>,
    /// Ranges within which this gateway has queued every message.
    #[serde(default)]
    pub queued: SpanSet,
    /// Ranges within which every message is completed or in `queue`.
    #[serde(default)]
    pub completed: SpanSet,
    /// The ends of the owner's backlogs, which the client's next messages must follow. Only set in a handover.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) outbox_marks: Vec<u8>,
}

impl Snapshot {
    /// Encodes the other fields as JSON, followed by the number, entry and message of each delivery. Every part is
    /// length-prefixed.
    pub(super) fn into_bytes(self) -> Bytes {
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
    pub(super) fn read(mut bytes: Bytes) -> Option<Self> {
        let mut take = || {
            let len = bytes.try_get_u32_le().ok()? as usize;
            (len <= bytes.len()).then(|| bytes.split_to(len))
        };
        let mut snapshot: Self = serde_json::from_slice(&take()?).ok()?;
        while let Some(mut number) = take() {
            let entry = take()?;
            let message = take()?;
            let message = std::sync::Arc::new(read_message(message)?);
            let (_, saved) = read_queued(number.try_get_u64_le().ok()?, &entry, |_| Some(message))?;
            snapshot.queue.push(saved);
        }
        Some(snapshot)
    }
}
