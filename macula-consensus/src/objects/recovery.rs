//! Per-log records of quorum-loss recoveries.

use bytes::Bytes;

use super::codec::{self, CodecError};
use super::position::{Epoch, LogOffset};

/// Maximum number of recoveries recorded per log. Beyond that, the oldest two are merged.
pub(super) const RECOVERIES_MAX: usize = 8;

/// A quorum-loss recovery as recorded by a log. Acknowledged entries may have been lost, and their offsets
/// reused.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LogRecovery {
    /// The epoch that the recovery started.
    pub epoch: Epoch,
    /// First offset that may have changed.
    pub from: LogOffset,
}

impl LogRecovery {
    /// Returns the first offset that may differ between two states of a log. A restored backup can undo a recovery.
    pub(crate) fn first_change(before: &[Self], after: &[Self]) -> Option<LogOffset> {
        let first_unshared = |own: &[Self], other: &[Self]| {
            let unshared =
                own.iter().rev().take_while(|it| other.iter().all(|other| other.epoch != it.epoch));
            unshared.map(|recovery| recovery.from).min()
        };
        first_unshared(before, after).into_iter().chain(first_unshared(after, before)).min()
    }
}

pub(crate) fn pack(recoveries: &[LogRecovery]) -> Bytes {
    codec::pack(recoveries.iter().map(|recovery| (recovery.epoch.0, recovery.from.0)))
}

/// Decodes the output of [`pack`].
///
/// # Errors
/// [`CodecError::CutShort`] if the last record is incomplete.
pub(crate) fn unpack(packed: &Bytes) -> Result<Vec<LogRecovery>, CodecError> {
    let read = |epoch, from| LogRecovery { epoch: Epoch(epoch), from: LogOffset(from) };
    codec::unpack(packed, "recoveries", read)
}

/// Appends a recovery, merging the oldest two if the list is full.
pub(super) fn note(recoveries: &mut Vec<LogRecovery>, recovery: LogRecovery) {
    recoveries.push(recovery);
    if recoveries.len() > RECOVERIES_MAX {
        let oldest = recoveries.remove(0);
        // Keep the lower offset, so that readers rewind too far rather than not far enough.
        recoveries[0].from = recoveries[0].from.min(oldest.from);
    }
}

#[cfg(test)]
#[path = "recovery_test.rs"]
mod tests;
