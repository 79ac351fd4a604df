//! Interactions between local state and snapshots received from the leader.

use std::sync::Arc;

use bytes::Bytes;
use macula_proto::wire;
use openraft::RaftSnapshotBuilder as _;
use openraft::storage::RaftStateMachine as _;

use super::codec::position_in;
use super::state::{Image, LogEntries, State};
use super::types::{Position, SnapshotMeta, StoredMembership};
use crate::objects::{LogId, Objects};
use crate::{GroupId, MemoryStore};

const GROUP: GroupId = GroupId(7);

fn at(index: u64) -> Option<Position> {
    Some(position_in(wire::RaftPosition { term: 1, index }))
}

/// Installs a leader's snapshot at `index`.
async fn install(state: &mut State<MemoryStore>, index: u64) {
    let meta = SnapshotMeta { last_log_id: at(index), last_membership: StoredMembership::default() };
    state.install_snapshot(&meta, Image(Objects::default().encode().into())).await.unwrap();
}

/// openraft builds snapshots concurrently, and purges the log up to the newest one.
#[tokio::test]
async fn late_snapshot_does_not_replace_a_newer_one() {
    let mut state = State::new(GROUP, Arc::new(MemoryStore::default()));
    install(&mut state, 10).await;
    let mut late = state.get_snapshot_builder().await;
    install(&mut state, 100).await;
    late.build_snapshot().await.unwrap();
    let durable = state.get_current_snapshot().await.unwrap().unwrap();
    assert_eq!(durable.meta.last_log_id, at(100));
    state.applied = at(110);
    state.get_snapshot_builder().await.build_snapshot().await.unwrap();
    let durable = state.get_current_snapshot().await.unwrap().unwrap();
    assert_eq!(durable.meta.last_log_id, at(110));
}

#[tokio::test]
async fn received_entries_are_trusted_only_without_gaps() {
    let log_entries = LogEntries::new(GROUP, Arc::new(MemoryStore::default()));
    let log = LogId::default();
    assert_eq!(log_entries.extend_trusted_end(log, 3), 3);
    for offset in 5..8 {
        log_entries.take(log, offset, Bytes::new()).await.unwrap();
    }
    assert_eq!([3, 5, 6, 9].map(|end| log_entries.extend_trusted_end(log, end)), [3, 8, 8, 9]);
    log_entries.take(log, 10, Bytes::new()).await.unwrap();
    assert_eq!(
        [5, 10].map(|end| log_entries.extend_trusted_end(log, end)),
        [5, 11],
        "entries before a gap may be from another leader"
    );
}
