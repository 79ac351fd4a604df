//! Determines which application log entries a follower already has, so that a snapshot transfer can skip
//! them.
//!
//! ```text
//! leader ── RAFT_HELD: which of offsets 0..70,000? ──▶ follower
//!        ◀─ RAFT_HELD: 0..50,000, still reading ──────
//!        ◀─ RAFT_HELD: 0..64,300 ─────────────────────
//! ```
//!
//! Committed entries never change, so neither an interrupted transfer nor a long absence requires resending
//! them. A follower reports the entries that its state machine has applied, and those that a leader has sent
//! in a snapshot since startup. Any other entries, and unreadable ones, count as missing.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use macula_proto::sort::CollectTree as _;
use macula_proto::{Frame, FrameKind, wire};
use macula_transport::{StreamRx, StreamTx, Transport};

use super::codec::group_parts;
use super::error::ServeError;
use super::state::{LogEntries, View};
use super::types::VoterId;
use crate::objects::{LogId, LogInfo};
use crate::{GroupId, LogStore};

/// Logs smaller than this many bytes are sent in full, since querying the follower would take about as long.
pub(super) const ASKED_BYTES_MIN: u64 = 256 * 1024;

/// Number of bytes read between progress reports to the leader.
const PROGRESS_INTERVAL_BYTES: usize = 8 * 1024 * 1024;

/// Number of bytes per read.
const PAGE_BYTES: usize = 256 * 1024;

/// Timeout for the follower's next progress report.
const PAGE_MAX: Duration = Duration::from_secs(30);

/// Asks a follower for the end offset of its contiguous prefix of `log`. Returns `None` if the follower does
/// not answer.
pub(super) async fn fetch<T: Transport>(
    transport: &T,
    group: GroupId,
    follower: VoterId,
    log: &LogInfo,
) -> Option<u64> {
    let (group_high, group_low) = group_parts(group);
    let storage = follower.storage;
    let (log, from, end) = (Some(log.id.to_wire()), log.first.0, log.next.0);
    let question = wire::RaftHeld { group_high, group_low, storage, log, from, end, is_reading: false };
    let frame = Frame::new(FrameKind::RAFT_HELD, &question, Bytes::new()).ok()?;
    let (mut tx, mut rx) = transport.stream(follower.node, frame).await.ok()?;
    tx.finish().ok()?;
    loop {
        let answer = tokio::time::timeout(PAGE_MAX, rx.recv()).await.ok()?.ok()??;
        let answer: wire::RaftHeld = answer.header().ok()?;
        if !answer.is_reading {
            return Some(answer.end.clamp(from, end));
        }
    }
}

/// Serves [`ask`] on the follower.
pub(super) async fn serve<S: LogStore>(
    log_entries: &LogEntries<S>,
    view: &View,
    storage: u64,
    first: Frame,
    tx: &mut impl StreamTx,
    rx: &mut impl StreamRx,
) -> Result<(), ServeError> {
    let logs = view.objects.read().logs(None, usize::MAX);
    let counted: BTreeMap<LogId, u64> = logs.into_iter().map(|log| (log.id, log.next.0)).collect_tree();
    let mut next = Some(first);
    while let Some(frame) = next {
        if frame.kind() != FrameKind::RAFT_HELD {
            return Err(ServeError::Misplaced(frame.kind()));
        }
        let request: wire::RaftHeld = frame.header()?;
        if request.storage != storage {
            return Err(ServeError::OtherStore(request.storage));
        }
        let log = LogId::from_wire(request.log);
        let counted = counted.get(&log).copied().unwrap_or(0);
        let known = log_entries.extend_trusted_end(log, counted.max(request.from)).min(request.end);
        // A shared log has gaps of its own.
        let is_shared = view.objects.read().share_rules(log).is_some();
        let mut at = if is_shared { known } else { request.from };
        let mut read = 0;
        loop {
            let end = contiguous_end(log_entries, log, at, known, &mut read);
            let is_reading = end > at && end < known;
            at = end;
            if !is_reading || read >= PROGRESS_INTERVAL_BYTES {
                read = 0;
                let answer = wire::RaftHeld { end, is_reading, ..Default::default() };
                tx.send(Frame::new(FrameKind::RAFT_HELD, &answer, Bytes::new())?).await?;
            }
            if !is_reading {
                break;
            }
            // Reading from the store blocks the runtime thread, so let other tasks run.
            tokio::task::yield_now().await;
        }
        next = rx.recv().await?;
    }
    Ok(tx.finish()?)
}

/// Reads one page and returns the end of the gapless run starting at `from`. Adds the bytes to `read`.
fn contiguous_end<S: LogStore>(
    log_entries: &LogEntries<S>,
    log: LogId,
    from: u64,
    end: u64,
    read: &mut usize,
) -> u64 {
    let page = log_entries.read(log, from, end, PAGE_BYTES).unwrap_or_default();
    let mut next = from;
    for (offset, entry) in page {
        if offset != next {
            break;
        }
        next += 1;
        *read += entry.len();
    }
    next
}
