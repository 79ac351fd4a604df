//! Slow disks, full disks and large snapshots.

use std::pin::pin;

use futures_util::FutureExt as _;

use macula_testkit::wait_until_within;

use super::*;
use crate::objects::Refusal;
use crate::{LogStore as _, Write};
use macula_consensus_store::Batch;

impl Mesh {
    fn slow(&self, sync_time: Duration) {
        self.members.iter().for_each(|member| member.disk.set_sync_time(sync_time));
    }

    /// Snapshots all running members and purges their logs, so that an absent member needs a snapshot.
    pub(super) async fn give_logs_up(&self) {
        for (_, member) in self.running() {
            let last = member.group().status().applied;
            member.group().write_image().await.unwrap();
            member.group().wait_until(TIMEOUT, |status| status.image >= last).await.unwrap();
            member.group().shorten_log(last.unwrap()).await.unwrap();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn leader_is_elected_with_one_second_syncs() {
    for (seed, millis) in [(30, 200), (31, 500), (32, 1_000)] {
        let mut mesh = Mesh::new(seed, 3).await;
        mesh.slow(Duration::from_millis(millis));
        let voters = mesh.members.iter().map(|member| member.group().me()).collect();
        mesh.members[0].group().found(voters).await.unwrap();
        let mut appender = Appender::open(&mesh).await;
        appender.append(&mesh).await;
        for round in 0..3 {
            let leader = mesh.leader().await;
            mesh.kill(leader).await;
            let died = tokio::time::Instant::now();
            appender.append(&mesh).await;
            let took = died.elapsed();
            assert!(
                took <= Duration::from_millis(1_000 + 12 * millis),
                "{millis} ms, round {round}: {took:?}"
            );
            mesh.start(leader).await;
        }
        all_have_what_was_acknowledged(&mesh, &appender).await;
    }
}

#[tokio::test(start_paused = true)]
async fn elections_succeed_with_mixed_disk_speeds() {
    for (seed, slow) in [(33, vec![0]), (34, vec![1, 2]), (35, vec![0, 2])] {
        let mut mesh = Mesh::founded(seed, 3).await;
        slow.iter().for_each(|at: &usize| mesh.members[*at].disk.set_sync_time(Duration::from_millis(800)));
        let mut appender = Appender::open(&mesh).await;
        for round in 0..4 {
            let leader = mesh.leader().await;
            mesh.kill(leader).await;
            let died = tokio::time::Instant::now();
            appender.append(&mesh).await;
            assert!(
                died.elapsed() <= Duration::from_secs(10),
                "{slow:?}, round {round}: {:?}",
                died.elapsed()
            );
            mesh.start(leader).await;
        }
        all_have_what_was_acknowledged(&mesh, &appender).await;
    }
}

#[tokio::test(start_paused = true)]
async fn leader_survives_busy_slow_disks() {
    let mesh = Mesh::founded(36, 3).await;
    let mut appender = Appender::open(&mesh).await;
    mesh.slow(Duration::from_millis(700));
    let leader = mesh.leader().await;
    let term = mesh.members[leader].group().status().term;
    for _ in 0..40 {
        appender.append(&mesh).await;
    }
    assert_eq!(mesh.members[leader].group().status().term, term);
}

/// Half the size of the log in these tests, in bytes.
const HALF: u64 = 600 * 1024;

impl Appender {
    pub(super) async fn append_large(&mut self, mesh: &Mesh) {
        self.sequence += 1;
        let log = log_name();
        let writer = self.writer;
        let sequence = WriterSequence(self.sequence);
        let entries = vec![Bytes::from(vec![self.sequence as u8; 20 * 1024])];
        let answer =
            Self::insist(mesh, &client_command(self.by, Request::Append { log, writer, sequence, entries }))
                .await;
        assert!(matches!(answer, Answer::Appended { .. }), "{answer:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn snapshot_transfers_only_missing_entries() {
    for is_damaged in [false, true] {
        let mut mesh = Mesh::founded(37, 3).await;
        let mut appender = Appender::open(&mesh).await;
        for _ in 0..60 {
            appender.append_large(&mesh).await;
        }
        let leader = mesh.leader().await;
        mesh.all_have(mesh.members[leader].group().status().applied.unwrap()).await;
        let away = (leader + 1) % 3;
        mesh.kill(away).await;
        for _ in 0..5 {
            appender.append_large(&mesh).await;
        }
        mesh.give_logs_up().await;
        let disk = mesh.members[away].disk.clone();
        if is_damaged {
            let log = disk.logs(GROUP).unwrap()[0];
            let writes = vec![Write::LogTrim { log, below: 30 }];
            disk.write(Batch { group: GROUP, writes, urgent: true, done: None }).unwrap();
        }
        let before = disk.metrics().bytes.get();
        mesh.start(away).await;
        mesh.all_have(mesh.members[leader].group().status().applied.unwrap()).await;
        assert_eq!(entries(mesh.members[away].group()), entries(mesh.members[leader].group()));
        let written = disk.metrics().bytes.get() - before;
        assert_eq!(written > HALF, is_damaged, "{written} bytes");
    }
}

#[tokio::test(start_paused = true)]
async fn full_disk_purges_the_log_behind_the_snapshot() {
    let mesh = Mesh::founded(39, 3).await;
    let mut appender = Appender::open(&mesh).await;
    for _ in 0..30 {
        appender.append_large(&mesh).await;
    }
    let leader = mesh.leader().await;
    mesh.all_have(mesh.members[leader].group().status().applied.unwrap()).await;
    let [full, other] = [leader, (leader + 1) % 3].map(|at| mesh.members[at].disk.clone());
    let stored = |disk: &MemoryStore| disk.entries(GROUP, 0, u64::MAX, usize::MAX).unwrap().len();
    full.set_full(true);
    wait_until_within(TIMEOUT, "the log on the full disk is purged", || stored(&full) == 0).await;
    assert!(stored(&other) >= 30);
    appender.append(&mesh).await;
    mesh.all_have(mesh.members[leader].group().status().applied.unwrap()).await;
}

#[tokio::test(start_paused = true)]
async fn deleting_a_log_purges_the_copies_of_its_entries() {
    let mesh = Mesh::founded(40, 3).await;
    let mut appender = Appender::open(&mesh).await;
    for _ in 0..60 {
        appender.append_large(&mesh).await;
    }
    let stored = |member: &Member| member.disk.entries(GROUP, 0, u64::MAX, usize::MAX).unwrap().len();
    tokio::time::sleep(TIMEOUT).await;
    assert!(mesh.members.iter().all(|member| stored(member) >= 60));
    Appender::insist(&mesh, &client_command(appender.by, Request::DropLog { log: log_name() })).await;
    wait_until_within(TIMEOUT, "all logs are purged", || {
        mesh.members.iter().all(|member| stored(member) == 0)
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn leader_survives_a_temporarily_unreadable_disk() {
    let mut mesh = Mesh::founded(38, 3).await;
    let mut appender = Appender::open(&mesh).await;
    let leader = mesh.leader().await;
    let away = (leader + 1) % 3;
    mesh.kill(away).await;
    appender.append(&mesh).await;
    mesh.give_logs_up().await;
    let term = mesh.members[leader].group().status().term;
    let disk = mesh.members[leader].disk.clone();
    disk.set_compacted(true);
    mesh.start(away).await;
    // Duration of the simulated compaction.
    tokio::time::sleep(Duration::from_secs(3)).await;
    let [led, lacks] = [leader, away].map(|at| mesh.members[at].group().status());
    assert!(
        led.is_leader() && lacks.applied < led.applied,
        "catch-up must stall while the disk is unreadable: {lacks:?}"
    );
    disk.set_compacted(false);
    mesh.all_have(led.applied.unwrap()).await;
    assert_eq!(mesh.members[leader].group().status().term, term);
}

#[tokio::test(start_paused = true)]
async fn append_refused_on_a_full_disk_is_not_applied_later() {
    let mesh = Mesh::founded(40, 1).await;
    let Appender { by, writer, .. } = Appender::open(&mesh).await;
    let group = mesh.members[0].group();
    let disk = &mesh.members[0].disk;
    let log = log_name();
    let sequence = WriterSequence(1);
    let entries = vec![entry(0)];
    let append = client_command(by, Request::Append { log, writer, sequence, entries });
    disk.set_faults(MemoryFaults { stalls: true, ..MemoryFaults::default() });
    let mut first = pin!(group.propose(&append));
    assert!(first.as_mut().now_or_never().is_none(), "the proposal must wait for the disk");
    disk.set_full(true);
    disk.set_faults(MemoryFaults::default());
    // The caller times out and retries while the first attempt is still pending.
    for answer in [group.propose(&append).await, first.await] {
        assert_eq!(answer.unwrap(), Answer::from(Refusal::DiskFull));
    }
}
