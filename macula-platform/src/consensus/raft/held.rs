//! What a follower has of applications' logs before it gets an image: only the rest is sent.
//!
//! ```text
//!   leader ── RAFT_HELD: of this log, what do you have from 0 to 70,000? ──▶ follower, which reads it
//!          ◀── RAFT_HELD: all before 50,000, and I am still reading ───────
//!          ◀── RAFT_HELD: all before 64,300 ───────────────────────────────
//! ```
//!
//! An entry never changes once it is committed. So what was sent before a connection broke need not be sent again, nor what a member has that
//! was away for long: what its objects count, and what a leader sent since it was started. Whatever else is on its disk, and what cannot be
//! read any more, counts as missing.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use macula_proto::{Frame, FrameKind, wire};
use macula_transport::{StreamRx, StreamTx, Transport};

use super::codec::group_parts;
use super::server::ServeError;
use super::state::{LogEntries, View};
use super::types::VoterId;
use crate::consensus::objects::{LogId, LogInfo};
use crate::consensus::{GroupId, LogStore};

/// Of a smaller log, all is sent: to ask takes about as long.
pub(super) const ASKED_BYTES_MIN: u64 = 256 * 1024;

/// So much is read before the leader is told how far it is, in bytes.
const TOLD_EACH: usize = 8 * 1024 * 1024;

/// The same is read at a time.
const PAGE_BYTES: usize = 256 * 1024;

/// How long a follower may take to read so much.
const PAGE_MAX: Duration = Duration::from_secs(30);

/// Asks a follower up to which offset it has a log, from its first entry on. `None`: it does not answer such questions.
pub(super) async fn ask<T: Transport>(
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

/// Answers such questions, at the follower.
pub(super) async fn serve<S: LogStore>(
    log_entries: &LogEntries<S>,
    view: &View,
    storage: u64,
    first: Frame,
    tx: &mut impl StreamTx,
    rx: &mut impl StreamRx,
) -> Result<(), ServeError> {
    let logs = view.objects.read().logs(None, usize::MAX);
    let counted: BTreeMap<LogId, u64> = logs.into_iter().map(|log| (log.id, log.next.0)).collect();
    let mut next = Some(first);
    while let Some(frame) = next {
        if frame.kind() != FrameKind::RAFT_HELD {
            return Err(ServeError::Misplaced(frame.kind()));
        }
        let asked: wire::RaftHeld = frame.header()?;
        if asked.storage != storage {
            return Err(ServeError::OtherStore(asked.storage));
        }
        let log = LogId::from_wire(asked.log);
        let counted = counted.get(&log).copied().unwrap_or(0);
        let known = log_entries.known_until(log, counted.max(asked.from)).min(asked.end);
        let mut at = asked.from;
        let mut read = 0;
        loop {
            let end = whole_until(log_entries, log, at, known, &mut read);
            let is_reading = end > at && end < known;
            at = end;
            if !is_reading || read >= TOLD_EACH {
                read = 0;
                let answer = wire::RaftHeld { end, is_reading, ..Default::default() };
                tx.send(Frame::new(FrameKind::RAFT_HELD, &answer, Bytes::new())?).await?;
            }
            if !is_reading {
                break;
            }
            // The disk was read on the thread that serves all others.
            tokio::task::yield_now().await;
        }
        next = rx.recv().await?;
    }
    Ok(tx.finish()?)
}

/// Up to where a page of a log has each entry, from this one on; `read` counts the bytes.
fn whole_until<S: LogStore>(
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
