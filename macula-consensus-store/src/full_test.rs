//! Tests of the store on a full disk.

use macula_storage::ReservedSpace;
use macula_storage::disk::{Disk, JOURNAL, TABLES};

use super::opened::{JournalLocation, OpenStore};
use super::reserve::Reserve;
use super::tests::{GROUPS, vote};
use super::*;
use crate::region::Region;

const OPTIONS: StoreOptions =
    StoreOptions { cache_bytes: 1 << 20, waiting_bytes_max: 1 << 20, journal_bytes_max: 128 << 10 };

const LOG: u128 = 3;

const ROOM: usize = 6 << 20;

const ENTRY_BYTES: usize = 8_000;

/// Returns a store that opens on first use and can be reopened after a failure.
fn on(disk: &Disk) -> RedbStore {
    let disk = disk.clone();
    let reserve = Reserve::new(disk.clone());
    RedbStore::opened_by(move || {
        let journal = Box::new(Region::with_reserve(&reserve, disk.file(JOURNAL)));
        let journal = JournalLocation::At(journal, Some(reserve.clone()));
        OpenStore::on_backends(
            Region::with_reserve(&reserve, disk.file(TABLES)),
            journal,
            OPTIONS,
            &StoreMetrics::default(),
        )
    })
}

async fn put(store: &RedbStore, offset: u64) -> Result<(), StoreError> {
    let entry = Bytes::from(vec![offset as u8; ENTRY_BYTES]);
    write_durably(store, GROUPS[0], vec![Write::LogPut { log: LOG, offset, entry }]).await
}

fn count(store: &RedbStore) -> u64 {
    store.log_entries(GROUPS[0], LOG, 0, u64::MAX, usize::MAX).unwrap().len() as u64
}

/// Appends entries until the disk is full, and returns their number.
async fn fill(store: &RedbStore) -> u64 {
    let mut count = 0;
    while !store.is_disk_full() {
        put(store, count).await.unwrap();
        count += 1;
    }
    count
}

/// Makes small writes until the store no longer reports a full disk.
async fn wait_for_space(store: &RedbStore) {
    for _ in 0..200_000 {
        if !store.is_disk_full() {
            return;
        }
        write_durably(store, GROUPS[0], vote("more")).await.unwrap();
    }
    panic!("the disk stays full");
}

#[tokio::test]
async fn log_can_be_read_and_trimmed_on_a_full_disk() {
    let disk = Disk::default();
    disk.set_room(ROOM);
    let store = on(&disk);
    let first = fill(&store).await;
    assert!(first as usize * ENTRY_BYTES > ROOM / 3, "{first} entries");
    for _ in 0..500 {
        write_durably(&store, GROUPS[0], vote("kept")).await.unwrap();
    }
    assert_eq!(count(&store), first);
    // The retained entries are in the middle or at the end of the file.
    let kept = first / 4;
    write_durably(&store, GROUPS[0], vec![Write::LogTrim { log: LOG, below: first - kept }]).await.unwrap();
    wait_for_space(&store).await;
    for offset in first..first + first / 3 {
        put(&store, offset).await.unwrap();
    }
    assert!(!store.is_disk_full(), "trimming must free disk space");
    assert_eq!(count(&store), kept + first / 3);
    assert_eq!(store.slot(GROUPS[0], Slot::Vote).unwrap().unwrap(), "more");
}

#[tokio::test]
async fn store_opens_on_a_full_disk_and_recovers() {
    let disk = Disk::default();
    disk.set_room(ROOM);
    let store = on(&disk);
    for offset in 0..200 {
        put(&store, offset).await.unwrap();
    }
    drop(store);
    // An earlier run used part of the reserve.
    disk.hold(disk.wanted() / 2).unwrap();
    disk.take_rest();
    let store = on(&disk);
    assert_eq!(store.slot(GROUPS[0], Slot::Vote).unwrap(), None);
    assert!(store.is_disk_full());
    assert_eq!(count(&store), 200);
    write_durably(&store, GROUPS[0], vote("kept")).await.unwrap();
    disk.set_room(2 * ROOM);
    wait_for_space(&store).await;
    put(&store, 200).await.unwrap();
}

#[tokio::test]
async fn store_recovers_after_exhausting_its_reserve() {
    let disk = Disk::default();
    disk.set_room(ROOM);
    let store = on(&disk);
    store.begin(GROUPS[0]).unwrap();
    put(&store, 0).await.unwrap();
    // Other programs immediately take any space that the reserve releases.
    disk.set_room(0);
    let mut kept = 1;
    let rejected = loop {
        match put(&store, kept).await {
            Ok(()) => kept += 1,
            Err(rejected) => break rejected,
        }
    };
    assert!(rejected.is_full() && rejected.to_string().contains("free some space"), "{rejected}");
    disk.set_room(2 * ROOM);
    store.begin(GROUPS[0]).unwrap();
    assert!(count(&store) >= kept);
    wait_for_space(&store).await;
    put(&store, kept).await.unwrap();
}

#[tokio::test]
async fn file_shrinks_after_a_trim_on_a_disk_with_space() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("groups.redb");
    let store = RedbStore::open(&path, OPTIONS, StoreMetrics::default()).unwrap();
    for offset in 0..400 {
        put(&store, offset).await.unwrap();
    }
    write_durably(&store, GROUPS[0], vec![Write::LogTrim { log: LOG, below: 390 }]).await.unwrap();
    macula_testkit::wait_until("the file shrinks", || {
        macula_storage::allocated_bytes(&path.metadata().unwrap()) < 1 << 20
    })
    .await;
    store.readable().await;
    assert_eq!(count(&store), 10);
}

/// A disk without free space.
#[derive(Debug)]
struct Full;

impl ReservedSpace for Full {
    fn wanted(&self) -> u64 {
        0
    }

    fn held(&self) -> u64 {
        0
    }

    fn hold(&self, _bytes: u64) -> std::io::Result<()> {
        Ok(())
    }

    fn free(&self) -> std::io::Result<u64> {
        Ok(0)
    }
}

#[tokio::test]
async fn file_is_not_copied_without_enough_space() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("groups.redb");
    let store = RedbStore::open(&path, OPTIONS, StoreMetrics::default()).unwrap();
    write_durably(&store, GROUPS[0], vote("kept")).await.unwrap();
    drop(store);
    let reserve = Reserve::new(Full);
    reserve.is_unsynced.store(true, std::sync::atomic::Ordering::Relaxed);
    let location = location::StoreLocation::found(&path, reserve);
    let rejected = file::renew(location, OPTIONS).unwrap_err().to_string();
    // The file is not sparse on Windows.
    let mebibytes = if cfg!(windows) { 2 } else { 1 };
    assert!(rejected.contains(&format!("needs {mebibytes} MiB of free space")), "{rejected}");
    assert!(!directory.path().join("groups.redb.new").exists());
}
