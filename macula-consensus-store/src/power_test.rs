//! Tests of recovery from power loss at arbitrary points, and from corruption.

use proptest::prelude::*;
use proptest::sample::Index;

use super::opened::{JournalLocation, OpenStore};
use super::tests::{GROUPS, Written, batches, content, vote};
use super::*;
use macula_storage::disk::{Disk, JOURNAL, TABLES};

/// Uses a small journal to force frequent checkpoints.
const OPTIONS: StoreOptions =
    StoreOptions { cache_bytes: 1 << 20, waiting_bytes_max: 1 << 20, journal_bytes_max: 4_096 };

fn on(disk: &Disk, metrics: &StoreMetrics) -> Result<RedbStore, StoreError> {
    let journal = JournalLocation::At(Box::new(disk.file(JOURNAL)), None);
    OpenStore::on_backends(disk.file(TABLES), journal, OPTIONS, metrics).map(RedbStore::of_opened)
}

fn reopened(disk: &Disk) -> Result<RedbStore, StoreError> {
    on(disk, &StoreMetrics::default())
}

/// Writes the batches, waiting for some of them, and returns the expected content after each prefix.
async fn write_all(store: RedbStore, disk: &Disk, batches: Vec<Written>) -> Vec<Vec<tests::Content>> {
    let model = MemoryStore::default();
    let mut after_each = vec![content(&model)];
    for (number, (group, writes, waits)) in batches.into_iter().enumerate() {
        write_durably(&model, GROUPS[group], writes.clone()).await.unwrap();
        after_each.push(content(&model));
        let (acked, done) = tokio::sync::oneshot::channel();
        let disk = disk.clone();
        let on_done: Done = Box::new(move |result| {
            result.unwrap();
            disk.acknowledge(number + 1);
            let _ = acked.send(());
        });
        let batch = Batch { group: GROUPS[group], writes, urgent: waits, done: Some(on_done) };
        store.write(batch).unwrap();
        if waits {
            done.await.unwrap();
        }
    }
    after_each
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    /// A prefix of the batches survives, including every acknowledged one, even if power fails again during
    /// recovery.
    #[test]
    fn acknowledged_batches_survive_power_loss(
        batches in batches(),
        cuts in proptest::collection::vec((any::<Index>(), any::<Index>(), any::<u64>()), 6),
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let disk = Disk::default();
        let store = reopened(&disk).unwrap();
        // A real file gets its final name only once it is initialized, so an earlier power loss is
        // irrelevant.
        let made = disk.events();
        let after_each = runtime.block_on(write_all(store, &disk, batches));
        for (cut, second_cut, seed) in cuts {
            let (after, acked) = disk.power_cut(made + cut.index(disk.events() - made + 1), seed);
            let kept = content(&reopened(&after).unwrap());
            let found = after_each.iter().skip(acked).any(|content| *content == kept);
            prop_assert!(found, "acknowledged: {acked}, kept: {kept:?}");
            let (again, _) = after.power_cut(second_cut.index(after.events() + 1), seed);
            prop_assert_eq!(content(&reopened(&again).unwrap()), kept);
        }
    }
}

/// Returns a disk that lost power after three votes, each written as a separate record.
async fn three_votes() -> Disk {
    let disk = Disk::default();
    let store = reopened(&disk).unwrap();
    let mut events = 0;
    for text in ["first", "second", "third"] {
        let (acked, done) = tokio::sync::oneshot::channel();
        let metadata = disk.clone();
        let on_done: Done = Box::new(move |_| acked.send(metadata.events()).unwrap());
        let batch = Batch { group: GROUPS[0], writes: vote(text), urgent: true, done: Some(on_done) };
        store.write(batch).unwrap();
        events = done.await.unwrap();
    }
    disk.power_cut(events, 0).0
}

fn stored_vote(disk: &Disk) -> Result<Option<Bytes>, StoreError> {
    reopened(disk)?.slot(GROUPS[0], Slot::Vote)
}

#[tokio::test]
async fn torn_last_record_is_ignored_but_earlier_damage_is_reported() {
    const RECORD_BYTES: usize = 512;
    let torn = three_votes().await;
    // The journal's first record is empty, so the third vote is in the fourth.
    torn.file(JOURNAL).flip(3 * RECORD_BYTES + 40);
    assert_eq!(stored_vote(&torn).unwrap(), Some(Bytes::from_static(b"second")));
    // The valid records after a damaged one are found, whether its length or its body is corrupt.
    for at in [4, RECORD_BYTES + 4, RECORD_BYTES + 40, 2 * RECORD_BYTES + 4, 2 * RECORD_BYTES + 40] {
        let damaged = three_votes().await;
        damaged.file(JOURNAL).flip(at);
        let rejected = stored_vote(&damaged);
        assert!(
            matches!(&rejected, Err(StoreError::Damaged(why)) if why.contains("byte")),
            "{at}: {rejected:?}"
        );
    }
    assert_eq!(stored_vote(&three_votes().await).unwrap(), Some(Bytes::from_static(b"third")));
}

#[tokio::test]
async fn small_batch_needs_one_sync_and_oversized_batch_is_durable() {
    let disk = Disk::default();
    let metrics = StoreMetrics::default();
    let store = on(&disk, &metrics).unwrap();
    let image = |byte| Bytes::from(vec![byte; 3 * OPTIONS.journal_bytes_max as usize]);
    // redb has a sync of its own when a new database outgrows its first size.
    write_durably(&store, GROUPS[0], vec![Write::Set(Slot::Image, image(6))]).await.unwrap();
    let before = (disk.syncs(TABLES), disk.syncs(JOURNAL), metrics.syncs.get());
    write_durably(&store, GROUPS[0], vote("short")).await.unwrap();
    assert_eq!((disk.syncs(TABLES), disk.syncs(JOURNAL)), (before.0, before.1 + 1));
    assert_eq!(metrics.syncs.get(), before.2 + 1);
    let long = image(7);
    write_durably(&store, GROUPS[0], vec![Write::Set(Slot::Image, long.clone())]).await.unwrap();
    let syncs = disk.syncs(TABLES) + disk.syncs(JOURNAL) - before.0 - before.1;
    assert_eq!(metrics.syncs.get() - before.2, syncs as u64, "every sync must be counted");
    let (after, _) = disk.power_cut(disk.events(), 0);
    let after = reopened(&after).unwrap();
    assert_eq!(after.slot(GROUPS[0], Slot::Image).unwrap(), Some(long));
    assert_eq!(after.slot(GROUPS[0], Slot::Vote).unwrap(), Some(Bytes::from_static(b"short")));
}

/// Raft follows each append with batches that are not urgent: the commit index and the applied entry.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn small_append_writes_about_one_page() {
    const APPENDS: u64 = 400;
    let folder = tempfile::tempdir().unwrap();
    let metrics = StoreMetrics::default();
    let path = folder.path().join("groups.redb");
    let store = RedbStore::open(&path, StoreOptions::default(), metrics.clone()).unwrap();
    write_durably(&store, GROUPS[0], vote("first")).await.unwrap();
    // A backup fills the page cache with large folios.
    std::fs::read(folder.path().join("groups.redb.journal")).unwrap();
    let before = bytes_written_by_writer(&store).await;
    for index in 0..APPENDS {
        let entry = Bytes::from(vec![7; 250]);
        write_durably(&store, GROUPS[0], vec![Write::Append(index, entry.clone())]).await.unwrap();
        let writes = vec![Write::LogPut { log: 1, offset: index, entry }];
        store.write(Batch { group: GROUPS[0], writes, urgent: false, done: None }).unwrap();
    }
    let per_append = (bytes_written_by_writer(&store).await - before) / APPENDS;
    assert!(per_append <= 8_000, "{per_append} bytes");
    assert!(metrics.syncs.get() < APPENDS + APPENDS / 10, "{} syncs", metrics.syncs.get());
}

/// Returns the kernel's count for the writer thread, on which the callbacks run.
#[cfg(target_os = "linux")]
async fn bytes_written_by_writer(store: &RedbStore) -> u64 {
    let (sender, counters) = tokio::sync::oneshot::channel();
    let done: Done = Box::new(move |_| drop(sender.send(std::fs::read_to_string("/proc/thread-self/io"))));
    store.write(Batch { group: GROUPS[0], writes: Vec::new(), urgent: true, done: Some(done) }).unwrap();
    let counters = counters.await.unwrap().unwrap();
    counters.lines().find_map(|line| line.strip_prefix("write_bytes: ")).unwrap().parse().unwrap()
}
