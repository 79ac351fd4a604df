//! Tests of [`RedbStore`] on a simulated disk and on real files.

use macula_storage::disk::{Disk, TABLES};
use proptest::prelude::*;

use super::opened::OpenStore;
use super::reserve::Reserve;
use super::*;
use crate::location::StoreLocation;

pub(crate) const GROUPS: [GroupId; 2] = [GroupId(1), GroupId(u128::MAX)];

/// Opens a store on a single file, with a small journal to force frequent checkpoints.
fn on(disk: &Disk) -> Result<RedbStore, StoreError> {
    let options = StoreOptions { cache_bytes: 1 << 20, journal_bytes_max: 4_096, ..StoreOptions::default() };
    RedbStore::on_backend(disk.file(TABLES), options, StoreMetrics::default())
}

/// A group's slots, Raft log entries and application log entries.
pub(crate) type Content = (GroupId, Vec<Option<Bytes>>, Vec<(u64, Bytes)>, Vec<(u128, u64, Bytes)>);

/// Reads all data of the test groups.
pub(crate) fn content(store: &impl LogStore) -> Vec<Content> {
    let slots = [Slot::Vote, Slot::Committed, Slot::Purged, Slot::Image, Slot::Part];
    let of = |group| {
        let slots = slots.iter().map(|slot| store.slot(group, *slot).unwrap()).collect();
        let entries = store.entries(group, 0, u64::MAX, usize::MAX).unwrap();
        let logs = store.logs(group).unwrap().into_iter().flat_map(|log| {
            let entries = store.log_entries(group, log, 0, u64::MAX, usize::MAX).unwrap();
            entries.into_iter().map(move |(offset, entry)| (log, offset, entry))
        });
        (group, slots, entries, logs.collect())
    };
    GROUPS.into_iter().map(of).collect()
}

fn write() -> impl Strategy<Value = Write> {
    let bytes = || proptest::collection::vec(any::<u8>(), 0..64).prop_map(Bytes::from);
    let log = || prop_oneof![Just(3u128), Just(1 << 64)];
    prop_oneof![
        bytes().prop_map(|value| Write::Set(Slot::Vote, value)),
        bytes().prop_map(|value| Write::Set(Slot::Part, value)),
        (0u64..20, bytes()).prop_map(|(index, entry)| Write::Append(index, entry)),
        (0u64..20).prop_map(Write::Truncate),
        (0u64..20).prop_map(Write::Purge),
        (log(), 0u64..20, bytes()).prop_map(|(log, offset, entry)| Write::LogPut { log, offset, entry }),
        (log(), 0u64..25).prop_map(|(log, below)| Write::LogTrim { log, below }),
        Just(Write::Forget),
    ]
}

/// A group's index in [`GROUPS`], its writes, and whether the test waits for them.
pub(crate) type Written = (usize, Vec<Write>, bool);

pub(crate) fn batches() -> impl Strategy<Value = Vec<Written>> {
    let batch = (0..GROUPS.len(), proptest::collection::vec(write(), 1..6), any::<bool>());
    proptest::collection::vec(batch, 1..12)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// [`MemoryStore`] serves as the model for [`RedbStore`].
    #[test]
    fn redb_store_matches_memory_store(batches in batches()) {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let disk = Disk::default();
        let stored = on(&disk).unwrap();
        let modelled = MemoryStore::default();
        runtime.block_on(async {
            for (group, writes, _) in batches {
                write_durably(&stored, GROUPS[group], writes.clone()).await.unwrap();
                write_durably(&modelled, GROUPS[group], writes).await.unwrap();
                assert_eq!(content(&stored), content(&modelled));
            }
        });
        drop(stored);
        prop_assert_eq!(content(&on(&disk).unwrap()), content(&modelled));
    }
}

#[tokio::test]
async fn failed_write_stops_further_writes() {
    let disk = Disk::default();
    let store = on(&disk).unwrap();
    let append = |index| vec![Write::Append(index, Bytes::from_static(b"entry"))];
    write_durably(&store, GROUPS[0], append(1)).await.unwrap();
    disk.set_fails(true);
    let rejected = write_durably(&store, GROUPS[0], append(2)).await;
    assert!(matches!(rejected, Err(StoreError::Failed(_))), "{rejected:?}");
    disk.set_fails(false);
    let rejected = write_durably(&store, GROUPS[0], append(3)).await;
    assert!(
        matches!(rejected, Err(StoreError::Failed(_))),
        "a failed sync must not be retried: {rejected:?}"
    );
    let kept = on(&disk.power_cut(disk.events(), 1).0).unwrap();
    assert_eq!(kept.bounds(GROUPS[0]).unwrap(), Some((1, 1)));
}

#[tokio::test]
async fn file_is_locked_and_corruption_is_detected() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("store");
    let open = || RedbStore::open(&path, StoreOptions::default(), StoreMetrics::default());
    let store = open().unwrap();
    assert!(!path.exists(), "the file must not exist before first use");
    let marker = Bytes::from_static(b"a value that can be found in the file");
    write_durably(&store, GROUPS[0], vec![Write::Set(Slot::Image, marker.clone())]).await.unwrap();
    let second = open();
    assert!(matches!(&second, Err(StoreError::Open { .. })), "{second:?}");
    drop(store);
    let mut bytes = std::fs::read(&path).unwrap();
    let places: Vec<_> =
        (0..bytes.len() - marker.len()).filter(|at| bytes[*at..].starts_with(&marker)).collect();
    for at in &places {
        bytes[*at] ^= 1;
    }
    assert!(!places.is_empty());
    std::fs::write(&path, bytes).unwrap();
    // Either opening or reading must fail.
    let read = open().and_then(|store| store.slot(GROUPS[0], Slot::Image));
    assert!(
        matches!(&read, Err(StoreError::Damaged(_) | StoreError::Open { .. } | StoreError::Failed(_))),
        "{read:?}"
    );
}

#[tokio::test]
async fn damage_anywhere_in_the_file_is_an_error_and_never_a_panic() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("groups.redb");
    let open = || RedbStore::open(&path, StoreOptions::default(), StoreMetrics::default());
    let store = open().unwrap();
    let kept = Bytes::from_static(b"kept");
    for group in GROUPS {
        write_durably(&store, group, vec![Write::Set(Slot::Image, kept.clone())]).await.unwrap();
    }
    drop(store);
    let whole = std::fs::read(&path).unwrap();
    let pages: Vec<_> = (0..whole.len()).step_by(4096).filter(|at| whole[*at..][..64] != [0; 64]).collect();
    let read = || {
        let store = open()?;
        store.groups()?;
        store.slot(GROUPS[0], Slot::Image)
    };
    for damaged in pages.iter().map(std::slice::from_ref).chain([&pages[1..], &pages[..]]) {
        let mut bytes = whole.clone();
        damaged.iter().for_each(|at| bytes[*at..][..64].fill(0xa5));
        std::fs::write(&path, &bytes).unwrap();
        let found = read();
        assert!(
            found.is_err() || found.as_ref().is_ok_and(|found| *found == Some(kept.clone())),
            "{found:?}"
        );
        assert!(damaged.len() == 1 || found.is_err());
    }
}

pub(crate) fn vote(text: &'static str) -> Vec<Write> {
    vec![Write::Set(Slot::Vote, Bytes::from_static(text.as_bytes()))]
}

fn location(path: &Path) -> StoreLocation {
    StoreLocation::found(path, Reserve::beside(path, 0))
}

#[tokio::test]
async fn partially_created_file_is_recreated() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("groups.redb");
    let open = || RedbStore::open(&path, StoreOptions::default(), StoreMetrics::default());
    // An interrupted creation must leave nothing at the final path.
    let killed = file::make(&location(&path), StoreOptions::default(), |_| Err::<(), _>(StoreError::Closed));
    assert!(matches!(killed, Err(StoreError::Open { .. })), "{killed:?}");
    assert!(!path.exists());
    // redb leaves a file of zeros if it is killed before writing its first page.
    let new = directory.path().join("groups.redb.new");
    std::fs::write(&new, vec![0; 1 << 20]).unwrap();
    let store = open().unwrap();
    write_durably(&store, GROUPS[0], vote("kept")).await.unwrap();
    assert!(!new.exists(), "the staging file must be gone");
    assert!(matches!(open(), Err(StoreError::Open { .. })), "the lock must survive the rename");
    drop(store);
    assert_eq!(open().unwrap().slot(GROUPS[0], Slot::Vote).unwrap(), Some(Bytes::from_static(b"kept")));
}

#[tokio::test]
async fn file_is_rewritten_after_a_failed_sync() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("groups.redb");
    let options = StoreOptions::default();
    let location = location(&path);
    let open = || RedbStore::open(&path, options, StoreMetrics::default());
    let store = open().unwrap();
    write_durably(&store, GROUPS[0], vote("kept")).await.unwrap();
    drop(store);
    // A changed inode shows that the file was replaced, not rewritten in place.
    let inode = || macula_files::sys::FileId::at(&path).unwrap();
    let old = inode();
    assert!(!file::renew(location.clone(), options).unwrap().is_own);
    assert_eq!(old, inode(), "a rejected write needs no copy");
    location.reserve.is_unsynced.store(true, std::sync::atomic::Ordering::Relaxed);
    assert!(file::renew(location, options).unwrap().is_own);
    assert_ne!(old, inode());
    assert_eq!(open().unwrap().slot(GROUPS[0], Slot::Vote).unwrap(), Some(Bytes::from_static(b"kept")));
    assert_eq!(
        std::fs::read_dir(&directory).unwrap().count(),
        5,
        "expected only the database, journal, stamp, marker and reserve"
    );
}

#[test]
fn foreign_file_is_left_untouched() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("groups.redb");
    std::fs::write(&path, "a letter").unwrap();
    let rejected = RedbStore::open(&path, StoreOptions::default(), StoreMetrics::default());
    assert!(matches!(rejected, Err(StoreError::Open { .. })), "{rejected:?}");
    let rejected = file::make(&location(&path), StoreOptions::default(), |_| Ok(()));
    assert!(matches!(rejected, Err(StoreError::Open { .. })), "{rejected:?}");
    assert_eq!(std::fs::read(&path).unwrap(), b"a letter");
}

#[tokio::test]
async fn failed_creation_is_retried() {
    let directory = tempfile::tempdir().unwrap();
    let folder = directory.path().join("later");
    let store =
        RedbStore::open(&folder.join("groups.redb"), StoreOptions::default(), StoreMetrics::default())
            .unwrap();
    let rejected = write_durably(&store, GROUPS[0], vote("first")).await;
    assert!(matches!(rejected, Err(StoreError::Open { .. })), "{rejected:?}");
    std::fs::create_dir(&folder).unwrap();
    write_durably(&store, GROUPS[0], vote("first")).await.unwrap();
}

#[tokio::test]
async fn each_group_must_restart_after_a_failure() {
    let disk = Disk::default();
    let store = RedbStore::opened_by({
        let disk = disk.clone();
        move || OpenStore::on_backend(disk.file(TABLES), StoreOptions::default(), &StoreMetrics::default())
    });
    for group in GROUPS {
        store.begin(group).unwrap();
        write_durably(&store, group, vec![Write::Set(Slot::Part, Bytes::from_static(b"part"))])
            .await
            .unwrap();
    }
    disk.set_fails(true);
    assert!(write_durably(&store, GROUPS[0], vote("lost")).await.is_err());
    assert!(store.begin(GROUPS[0]).is_err(), "the disk is still full");
    assert!(store.groups().is_err(), "an unreadable store must not look empty");
    disk.set_fails(false);
    assert!(write_durably(&store, GROUPS[0], vote("behind a gap")).await.is_err());
    store.begin(GROUPS[0]).unwrap();
    assert_eq!(store.groups().unwrap().len(), 2);
    assert_eq!(store.slot(GROUPS[0], Slot::Vote).unwrap(), None);
    write_durably(&store, GROUPS[0], vote("kept")).await.unwrap();
    // The other group may also have lost batches.
    assert!(write_durably(&store, GROUPS[1], vote("behind a gap")).await.is_err());
    store.begin(GROUPS[1]).unwrap();
    write_durably(&store, GROUPS[1], vote("kept")).await.unwrap();
    store.close();
    assert!(matches!(write_durably(&store, GROUPS[0], vote("late")).await, Err(StoreError::Closed)));
}

#[tokio::test]
async fn slow_reopen_is_not_reported_as_damage() {
    let disk = Disk::default();
    let may_open = Arc::new(parking_lot::Mutex::new(()));
    let store = RedbStore::opened_by({
        let disk = disk.clone();
        let may_open = may_open.clone();
        move || {
            drop(may_open.lock());
            OpenStore::on_backend(disk.file(TABLES), StoreOptions::default(), &StoreMetrics::default())
        }
    })
    .without_reopen_timeout();
    write_durably(&store, GROUPS[0], vote("kept")).await.unwrap();
    disk.break_down();
    assert!(write_durably(&store, GROUPS[0], vote("lost")).await.unwrap_err().is_damage());
    disk.set_fails(false);
    let opening = may_open.lock();
    for _ in 0..2 {
        let rejected = store.begin(GROUPS[0]).unwrap_err();
        assert!(!rejected.is_damage(), "{rejected}");
    }
    let replaced = store.replace(Vec::new());
    assert!(matches!(replaced, Err(StoreError::Failed(_))), "the files may be intact: {replaced:?}");
    drop(opening);
    macula_testkit::blocking::wait_until("the store reopens", || store.begin(GROUPS[0]).is_ok());
    assert_eq!(store.slot(GROUPS[0], Slot::Vote).unwrap(), Some(Bytes::from_static(b"kept")));
}

#[tokio::test]
async fn journal_is_required_unless_closed_cleanly() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("groups.redb");
    let copy = directory.path().join("copy");
    let open = |path| RedbStore::open(path, StoreOptions::default(), StoreMetrics::default());
    let store = open(&path).unwrap();
    write_durably(&store, GROUPS[0], vote("kept")).await.unwrap();
    std::fs::copy(&path, &copy).unwrap();
    let rejected = open(&copy);
    assert!(
        matches!(&rejected, Err(StoreError::Open { path, .. }) if path.ends_with("copy.journal")),
        "{rejected:?}"
    );
    drop(store);
    std::fs::copy(&path, &copy).unwrap();
    assert_eq!(open(&copy).unwrap().slot(GROUPS[0], Slot::Vote).unwrap(), Some(Bytes::from_static(b"kept")));
}

#[tokio::test]
async fn journal_stays_within_its_size_limit() {
    const BYTES_MAX: u64 = 300_000;
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("groups.redb");
    let options = StoreOptions { journal_bytes_max: BYTES_MAX, ..StoreOptions::default() };
    let store = RedbStore::open(&path, options, StoreMetrics::default()).unwrap();
    let entry = Bytes::from(vec![7; 50_000]);
    for index in 0..20 {
        write_durably(&store, GROUPS[0], vec![Write::Append(index, entry.clone())]).await.unwrap();
        let journal = std::fs::metadata(directory.path().join("groups.redb.journal")).unwrap();
        assert!(journal.len() <= BYTES_MAX, "{index}: {}", journal.len());
    }
    assert_eq!(store.entries(GROUPS[0], 0, u64::MAX, usize::MAX).unwrap().len(), 20);
}

#[test]
fn unsupported_old_format_is_rejected() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("groups.redb");
    let old = ::redb::Database::create(&path).unwrap();
    let transaction = old.begin_write().unwrap();
    transaction.open_table(::redb::TableDefinition::<(u128, u64), &[u8]>::new("raft_log")).unwrap();
    transaction.commit().unwrap();
    drop(old);
    let rejected = RedbStore::open(&path, StoreOptions::default(), StoreMetrics::default());
    assert!(matches!(&rejected, Err(StoreError::Failed(why)) if why.contains("version")), "{rejected:?}");
}

/// Many entries share a table row, so checkpoints have to split rows.
#[tokio::test]
async fn multi_row_logs_can_be_read_trimmed_and_truncated() {
    let stored = on(&Disk::default()).unwrap();
    let modelled = MemoryStore::default();
    let entry = |index: u64| Bytes::from(vec![index as u8; 700 + index as usize]);
    let puts = |range: std::ops::Range<u64>| -> Vec<_> {
        range
            .flat_map(|at| {
                [Write::Append(at, entry(at)), Write::LogPut { log: 3, offset: at, entry: entry(at) }]
            })
            .collect()
    };
    let steps = [
        puts(1..200),
        vec![Write::Purge(17), Write::LogTrim { log: 3, below: 120 }],
        vec![Write::Truncate(90)],
        puts(90..130),
        vec![Write::Truncate(70), Write::Append(70, entry(7)), Write::Purge(69)],
        // After a restart, entries that were already applied are written again.
        puts(125..210),
    ];
    for writes in steps {
        write_durably(&stored, GROUPS[0], writes.clone()).await.unwrap();
        write_durably(&modelled, GROUPS[0], writes).await.unwrap();
        assert_eq!(content(&stored), content(&modelled));
        assert_eq!(stored.bounds(GROUPS[0]).unwrap(), modelled.bounds(GROUPS[0]).unwrap());
        let page = |store: &dyn Fn(u64) -> Vec<(u64, Bytes)>| (0..220).map(store).collect::<Vec<_>>();
        assert_eq!(
            page(&|from| stored.entries(GROUPS[0], from, 205, 2_500).unwrap()),
            page(&|from| modelled.entries(GROUPS[0], from, 205, 2_500).unwrap())
        );
    }
}
