//! What a loss of power leaves, at any moment, and what damage does.

use proptest::prelude::*;
use proptest::sample::Index;

use super::opened::{JournalPlace, Opened};
use super::tests::{GROUPS, Written, batches, content, vote};
use super::*;
use crate::storage::disk::{Disk, JOURNAL, TABLES};

/// A short journal, so that there are many checkpoints.
const OPTIONS: StoreOptions =
    StoreOptions { cache_bytes: 1 << 20, waiting_bytes_max: 1 << 20, journal_bytes_max: 4_096 };

fn on(disk: &Disk, metrics: &StoreMetrics) -> Result<RedbStore, StoreError> {
    let journal = JournalPlace::At(Box::new(disk.file(JOURNAL)), None);
    Opened::on_backends(disk.file(TABLES), journal, OPTIONS, metrics).map(RedbStore::of_opened)
}

fn reopened(disk: &Disk) -> Result<RedbStore, StoreError> {
    on(disk, &StoreMetrics::default())
}

/// Writes each batch, and returns what a store has after none, one, two … of them. Some are waited for.
async fn write_all(store: RedbStore, disk: &Disk, batches: Vec<Written>) -> Vec<Vec<tests::Content>> {
    let model = MemoryStore::default();
    let mut after_each = vec![content(&model)];
    for (number, (group, writes, waits)) in batches.into_iter().enumerate() {
        write_durably(&model, GROUPS[group], writes.clone()).await.unwrap();
        after_each.push(content(&model));
        let (told, done) = tokio::sync::oneshot::channel();
        let disk = disk.clone();
        let done_now: Done = Box::new(move |result| {
            result.unwrap();
            disk.tell(number + 1);
            let _ = told.send(());
        });
        let batch = Batch { group: GROUPS[group], writes, urgent: waits, done: Some(done_now) };
        store.write(batch).unwrap();
        if waits {
            done.await.unwrap();
        }
    }
    after_each
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    /// After a loss of power there is a first part of what was written, with all that was said to be on the disk: whenever it
    /// goes, and if it goes again while the store is put together.
    #[test]
    fn a_loss_of_power_takes_nothing_that_was_acknowledged(
        batches in batches(),
        cuts in proptest::collection::vec((any::<Index>(), any::<Index>(), any::<u64>()), 6),
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let disk = Disk::default();
        let store = reopened(&disk).unwrap();
        // A file gets its name when it is whole, so the power can only go later.
        let made = disk.events();
        let after_each = runtime.block_on(write_all(store, &disk, batches));
        for (cut, second_cut, seed) in cuts {
            let (after, told) = disk.power_cut(made + cut.index(disk.events() - made + 1), seed);
            let kept = content(&reopened(&after).unwrap());
            let found = after_each.iter().skip(told).any(|content| *content == kept);
            prop_assert!(found, "acknowledged: {told}, kept: {kept:?}");
            let (again, _) = after.power_cut(second_cut.index(after.events() + 1), seed);
            prop_assert_eq!(content(&reopened(&again).unwrap()), kept);
        }
    }
}

/// A disk on which the power went after three votes, each in a record of its own.
async fn three_votes() -> Disk {
    let disk = Disk::default();
    let store = reopened(&disk).unwrap();
    let mut events = 0;
    for text in ["first", "second", "third"] {
        let (told, done) = tokio::sync::oneshot::channel();
        let noted = disk.clone();
        let done_now: Done = Box::new(move |_| told.send(noted.events()).unwrap());
        let batch = Batch { group: GROUPS[0], writes: vote(text), urgent: true, done: Some(done_now) };
        store.write(batch).unwrap();
        events = done.await.unwrap();
    }
    disk.power_cut(events, 0).0
}

fn kept_vote(disk: &Disk) -> Result<Option<Bytes>, StoreError> {
    reopened(disk)?.slot(GROUPS[0], Slot::Vote)
}

#[tokio::test]
async fn a_torn_end_is_left_out_and_damage_before_it_is_not() {
    const RECORD_BYTES: usize = 512;
    let torn = three_votes().await;
    // The first one has no batches.
    torn.file(JOURNAL).flip(3 * RECORD_BYTES + 40);
    assert_eq!(kept_vote(&torn).unwrap(), Some(Bytes::from_static(b"second")));
    // In the length as in the content: what is behind is found all the same.
    for at in [4, RECORD_BYTES + 4, RECORD_BYTES + 40, 2 * RECORD_BYTES + 4, 2 * RECORD_BYTES + 40] {
        let damaged = three_votes().await;
        damaged.file(JOURNAL).flip(at);
        let refused = kept_vote(&damaged);
        assert!(
            matches!(&refused, Err(StoreError::Damaged(why)) if why.contains("byte")),
            "{at}: {refused:?}"
        );
    }
    assert_eq!(kept_vote(&three_votes().await).unwrap(), Some(Bytes::from_static(b"third")));
}

#[tokio::test]
async fn a_batch_costs_one_sync_and_one_that_is_longer_than_the_journal_is_kept_too() {
    let disk = Disk::default();
    let metrics = StoreMetrics::default();
    let store = on(&disk, &metrics).unwrap();
    let before = (disk.syncs(TABLES), disk.syncs(JOURNAL));
    write_durably(&store, GROUPS[0], vote("short")).await.unwrap();
    assert_eq!((disk.syncs(TABLES), disk.syncs(JOURNAL)), (before.0, before.1 + 1));
    assert_eq!(metrics.syncs.get(), 1);
    let long = Bytes::from(vec![7; 3 * OPTIONS.journal_bytes_max as usize]);
    write_durably(&store, GROUPS[0], vec![Write::Set(Slot::Image, long.clone())]).await.unwrap();
    let syncs = disk.syncs(TABLES) + disk.syncs(JOURNAL) - before.0 - before.1;
    assert_eq!(metrics.syncs.get(), syncs as u64, "each is counted");
    let (after, _) = disk.power_cut(disk.events(), 0);
    let after = reopened(&after).unwrap();
    assert_eq!(after.slot(GROUPS[0], Slot::Image).unwrap(), Some(long));
    assert_eq!(after.slot(GROUPS[0], Slot::Vote).unwrap(), Some(Bytes::from_static(b"short")));
}
