//! What is kept of the objects and of logs where it comes from two sides.

use std::sync::Arc;

use bytes::Bytes;
use macula_proto::wire;
use openraft::RaftSnapshotBuilder as _;
use openraft::storage::RaftStateMachine as _;

use super::codec::position_in;
use super::state::{Image, LogEntries, State};
use super::types::{Position, SnapshotMeta, StoredMembership};
use crate::consensus::objects::{LogId, Objects};
use crate::consensus::{GroupId, MemoryStore};

const GROUP: GroupId = GroupId(7);

fn at(index: u64) -> Option<Position> {
    Some(position_in(wire::RaftPosition { term: 1, index }))
}

/// The leader sends an image of the objects as they were there.
async fn install(state: &mut State<MemoryStore>, index: u64) {
    let meta = SnapshotMeta { last_log_id: at(index), last_membership: StoredMembership::default() };
    state.install_snapshot(&meta, Image(Objects::default().encode().into())).await.unwrap();
}

/// openraft builds images beside everything else, and gives the log up to the newest one up.
#[tokio::test]
async fn an_image_that_is_ready_late_replaces_no_newer_one() {
    let mut state = State::new(GROUP, Arc::new(MemoryStore::default()));
    install(&mut state, 10).await;
    let mut late = state.get_snapshot_builder().await;
    install(&mut state, 100).await;
    late.build_snapshot().await.unwrap();
    let kept = state.get_current_snapshot().await.unwrap().unwrap();
    assert_eq!(kept.meta.last_log_id, at(100));
    state.applied = at(110);
    state.get_snapshot_builder().await.build_snapshot().await.unwrap();
    let kept = state.get_current_snapshot().await.unwrap().unwrap();
    assert_eq!(kept.meta.last_log_id, at(110));
}

#[tokio::test]
async fn what_a_leader_sent_counts_as_far_as_nothing_is_missing() {
    let log_entries = LogEntries::new(GROUP, Arc::new(MemoryStore::default()));
    let log = LogId::default();
    assert_eq!(log_entries.known_until(log, 3), 3);
    for offset in 5..8 {
        log_entries.take(log, offset, Bytes::new()).await.unwrap();
    }
    assert_eq!([3, 5, 6, 9].map(|end| log_entries.known_until(log, end)), [3, 8, 8, 9]);
    log_entries.take(log, 10, Bytes::new()).await.unwrap();
    assert_eq!(
        [5, 10].map(|end| log_entries.known_until(log, end)),
        [5, 11],
        "what came before may be another leader's"
    );
}
