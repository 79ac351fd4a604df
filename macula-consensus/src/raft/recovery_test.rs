//! Interrupted recoveries, after which the old group continues.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;

use super::super::recovery::rebuild;
use super::*;
use crate::objects::Epoch;
use crate::{LogStore, Slot, StoreError, Write};
use macula_consensus_store::Batch;

/// A store that fails after `writes_max` writes.
struct Filling {
    disk: MemoryStore,
    writes: AtomicUsize,
    writes_max: usize,
}

impl LogStore for Filling {
    fn begin(&self, group: GroupId) -> Result<(), StoreError> {
        self.disk.begin(group)
    }

    fn room(&self) -> impl Future<Output = ()> + Send {
        self.disk.room()
    }

    fn write(&self, batch: Batch) -> Result<(), StoreError> {
        if self.writes.fetch_add(1, SeqCst) >= self.writes_max {
            return Err(StoreError::Failed("it is full".into()));
        }
        self.disk.write(batch)
    }

    fn slot(&self, group: GroupId, slot: Slot) -> Result<Option<Bytes>, StoreError> {
        self.disk.slot(group, slot)
    }

    fn bounds(&self, group: GroupId) -> Result<Option<(u64, u64)>, StoreError> {
        self.disk.bounds(group)
    }

    fn entries(
        &self,
        group: GroupId,
        from: u64,
        end: u64,
        bytes_max: usize,
    ) -> Result<Vec<(u64, Bytes)>, StoreError> {
        self.disk.entries(group, from, end, bytes_max)
    }

    fn log_entries(
        &self,
        group: GroupId,
        log: u128,
        from: u64,
        end: u64,
        bytes_max: usize,
    ) -> Result<Vec<(u64, Bytes)>, StoreError> {
        self.disk.log_entries(group, log, from, end, bytes_max)
    }

    fn logs(&self, group: GroupId) -> Result<Vec<u128>, StoreError> {
        self.disk.logs(group)
    }

    fn groups(&self) -> Result<Vec<(GroupId, Bytes)>, StoreError> {
        self.disk.groups()
    }
}

impl Mesh {
    /// Makes a member append Raft log entries that are never replicated, then crashes it.
    async fn die_with_entries(&mut self, at: usize, appender: &Appender) {
        let group = self.members[at].group().clone();
        let others: Vec<_> =
            self.members.iter().map(Member::node).filter(|id| *id != group.me().node).collect();
        self.network.partition_sides(&[group.me().node], &others);
        let writer = appender.writer;
        let sequence = WriterSequence(appender.sequence + 1);
        let entries = vec![Bytes::from(vec![0xff; 20 * 1024]); 10];
        let append =
            client_command(appender.by, Request::Append { log: log_name(), writer, sequence, entries });
        let before = group.status().last;
        let proposing = group.clone();
        tokio::spawn(async move { proposing.propose(&append).await });
        group.wait_until(TIMEOUT, |status| status.last > before).await.unwrap();
        self.kill(at).await;
        self.network.heal_all();
    }
}

/// An interrupted recovery may have written application log entries that the rest of the group never
/// committed.
#[tokio::test(start_paused = true)]
async fn interrupted_recovery_leaves_no_uncommitted_entries_behind() {
    for writes_max in 0.. {
        let mut mesh = Mesh::founded(50, 3).await;
        let mut appender = Appender::open(&mesh).await;
        for _ in 0..50 {
            appender.append_large(&mesh).await;
        }
        let lost = mesh.leader().await;
        let me = mesh.members[lost].group().me();
        mesh.die_with_entries(lost, &appender).await;
        let disk = mesh.members[lost].disk.clone();
        let filling = Arc::new(Filling { disk, writes: AtomicUsize::new(0), writes_max });
        let part = Write::Set(Slot::Part, Bytes::new());
        if rebuild(&filling, GROUP, me, Epoch(1), part).await.is_ok() {
            assert!(writes_max > 2, "the recovery should write several pages before its final write");
            return;
        }
        for _ in 0..15 {
            appender.append_large(&mesh).await;
        }
        mesh.give_logs_up().await;
        mesh.start(lost).await;
        let leader = mesh.leader().await;
        mesh.all_have(mesh.members[leader].group().status().applied.unwrap()).await;
        let [found, expected] = [lost, leader].map(|at| entries(mesh.members[at].group()));
        assert!(found == expected, "after {writes_max} writes");
    }
}
