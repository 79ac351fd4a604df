//! Keeps one publisher from filling the disk through a capture.
//!
//! A publisher must leave as much space free as its messages may take, up to [`RESERVE_BYTES_MAX`]. Otherwise its messages
//! wait in its own outbox, while those of the others are still captured.

use macula_proto::NodeId;

use super::ledger::Ledger;
use super::record::{Origin, Reader, ReaderId, node_key};

/// Disk space per captured byte, at worst.
const DISK_FACTOR: u64 = 4;

/// Free space above which no publisher is held back.
const RESERVE_BYTES_MAX: u64 = 1 << 30;

/// Size up to which a publisher's messages are not the cause of a full disk.
const NEGLIGIBLE_BYTES: u64 = 1 << 20;

impl Reader {
    /// Counts a received message towards its publisher's share, if this is a capture.
    pub(super) fn charge(&mut self, origin: &Origin, bytes: usize) {
        if self.destination.is_capture()
            && let Some(source) = self.sources.get_mut(&origin.source_key())
        {
            source.captured_bytes = source.captured_bytes.saturating_add(bytes as u64);
        }
    }
}

impl Ledger {
    /// Returns whether a capture holds back the messages of `publisher`.
    pub(crate) fn fills_share(&self, reader: &Reader, publisher: &NodeId) -> bool {
        let captured = reader.sources.get(&node_key(publisher.as_bytes())).map_or(0, |it| it.captured_bytes);
        captured > NEGLIGIBLE_BYTES
            && self.free_bytes_after(reader) <= captured.saturating_mul(DISK_FACTOR).min(RESERVE_BYTES_MAX)
    }

    /// Reduces all shares of a capture in proportion, so that they add up to its backlog and the `log_bytes` that retention has
    /// left. A log does not count if the disk has room for its `log_bytes_max`.
    pub(crate) fn fit_shares(&mut self, id: ReaderId, log_bytes: u64, log_bytes_max: u64) {
        self.space.wants_check = true;
        let free_bytes = self.reader(id).map_or(0, |reader| self.free_bytes_after(reader));
        let Some(reader) = self.state.readers.get_mut(&id) else { return };
        let is_bounded = log_bytes_max.saturating_sub(log_bytes).saturating_mul(DISK_FACTOR) < free_bytes;
        let kept = u128::from(reader.queued_bytes()) + if is_bounded { 0 } else { u128::from(log_bytes) };
        let total: u128 = reader.sources.values().map(|source| u128::from(source.captured_bytes)).sum();
        for source in reader.sources.values_mut().filter(|_| total > kept) {
            source.captured_bytes = (u128::from(source.captured_bytes).saturating_mul(kept) / total) as u64;
        }
    }

    pub(crate) fn set_capture_free_bytes(&mut self, free_bytes: Option<u64>) {
        self.space.capture_free_bytes = free_bytes.unwrap_or(u64::MAX);
    }

    /// Returns the space that is left once a capture's backlog is in its log.
    fn free_bytes_after(&self, reader: &Reader) -> u64 {
        let pending = reader.queued_bytes().saturating_mul(DISK_FACTOR);
        self.space
            .available_bytes
            .saturating_sub(self.disk_bytes)
            .min(self.space.capture_free_bytes)
            .saturating_sub(pending)
    }
}
