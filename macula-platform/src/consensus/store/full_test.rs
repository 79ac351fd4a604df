//! Disks that logs fill, and others.

use super::opened::{JournalPlace, Opened};
use super::reserve::Reserve;
use super::tests::{GROUPS, vote};
use super::*;
use crate::storage::Ground;
use crate::storage::disk::{Disk, JOURNAL, TABLES};

const OPTIONS: StoreOptions =
    StoreOptions { cache_bytes: 1 << 20, waiting_bytes_max: 1 << 20, journal_bytes_max: 128 << 10 };

const LOG: u128 = 3;

/// In bytes.
const ROOM: usize = 6 << 20;

const ENTRY_BYTES: usize = 8_000;

/// A store that is opened when it is needed, and again after a failure.
fn on(disk: &Disk) -> RedbStore {
    let (disk, reserve) = (disk.clone(), Reserve::new(disk.clone()));
    RedbStore::opened_by(move || {
        let journal = Box::new(reserve.back(disk.file(JOURNAL)));
        let journal = JournalPlace::At(journal, Some(reserve.clone()));
        Opened::on_backends(reserve.back(disk.file(TABLES)), journal, OPTIONS, &StoreMetrics::default())
    })
}

async fn put(store: &RedbStore, offset: u64) -> Result<(), StoreError> {
    let entry = Bytes::from(vec![offset as u8; ENTRY_BYTES]);
    write_durably(store, GROUPS[0], vec![Write::LogPut { log: LOG, offset, entry }]).await
}

fn count(store: &RedbStore) -> u64 {
    store.log_entries(GROUPS[0], LOG, 0, u64::MAX, usize::MAX).unwrap().len() as u64
}

/// Adds entries until the disk is full, and returns how many.
async fn fill(store: &RedbStore) -> u64 {
    let mut count = 0;
    while !store.is_disk_full() {
        put(store, count).await.unwrap();
        count += 1;
    }
    count
}

/// Writes little things until the disk is not full any more.
async fn until_there_is_room(store: &RedbStore) {
    for _ in 0..200_000 {
        if !store.is_disk_full() {
            return;
        }
        write_durably(store, GROUPS[0], vote("more")).await.unwrap();
    }
    panic!("the disk stays full");
}

#[tokio::test]
async fn a_log_that_fills_the_disk_can_be_read_and_shortened_and_then_goes_on() {
    let disk = Disk::default();
    disk.set_room(ROOM);
    let store = on(&disk);
    let first = fill(&store).await;
    assert!(first as usize * ENTRY_BYTES > ROOM / 3, "{first} entries");
    for _ in 0..500 {
        write_durably(&store, GROUPS[0], vote("kept")).await.unwrap();
    }
    assert_eq!(count(&store), first);
    // What is left is in the middle of the file, or at its end.
    let kept = first / 4;
    write_durably(&store, GROUPS[0], vec![Write::LogTrim { log: LOG, below: first - kept }]).await.unwrap();
    until_there_is_room(&store).await;
    for offset in first..first + first / 3 {
        put(&store, offset).await.unwrap();
    }
    assert!(!store.is_disk_full(), "what was removed made room");
    assert_eq!(count(&store), kept + first / 3);
    assert_eq!(store.slot(GROUPS[0], Slot::Vote).unwrap().unwrap(), "more");
}

#[tokio::test]
async fn a_store_is_opened_and_read_without_a_free_byte_and_goes_on_once_there_is_room() {
    let disk = Disk::default();
    disk.set_room(ROOM);
    let store = on(&disk);
    for offset in 0..200 {
        put(&store, offset).await.unwrap();
    }
    drop(store);
    // Some of the reserve was given before.
    disk.hold(disk.wanted() / 2).unwrap();
    disk.take_rest();
    let store = on(&disk);
    assert_eq!(store.slot(GROUPS[0], Slot::Vote).unwrap(), None);
    assert!(store.is_disk_full());
    assert_eq!(count(&store), 200);
    write_durably(&store, GROUPS[0], vote("kept")).await.unwrap();
    disk.set_room(2 * ROOM);
    until_there_is_room(&store).await;
    put(&store, 200).await.unwrap();
}

#[tokio::test]
async fn a_store_whose_reserve_is_used_up_goes_on_by_itself_once_there_is_room() {
    let disk = Disk::default();
    disk.set_room(ROOM);
    let store = on(&disk);
    store.begin(GROUPS[0]).unwrap();
    put(&store, 0).await.unwrap();
    // Whatever the reserve gives, others take.
    disk.set_room(0);
    let mut kept = 1;
    let refused = loop {
        match put(&store, kept).await {
            Ok(()) => kept += 1,
            Err(refused) => break refused,
        }
    };
    assert!(refused.is_full() && refused.to_string().contains("free some space"), "{refused}");
    disk.set_room(2 * ROOM);
    store.begin(GROUPS[0]).unwrap();
    assert!(count(&store) >= kept);
    until_there_is_room(&store).await;
    put(&store, kept).await.unwrap();
}

/// A disk on which nothing is free.
#[derive(Debug)]
struct Full;

impl Ground for Full {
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
async fn a_store_is_not_copied_where_there_is_no_room_for_it() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("groups.redb");
    let store = RedbStore::open(&path, OPTIONS, StoreMetrics::default()).unwrap();
    write_durably(&store, GROUPS[0], vote("kept")).await.unwrap();
    drop(store);
    let reserve = Reserve::new(Full);
    reserve.is_unsynced.store(true, std::sync::atomic::Ordering::Relaxed);
    let home = file::Home::found(&path, reserve);
    let refused = file::renew(home, OPTIONS).unwrap_err().to_string();
    assert!(refused.contains("needs 1 MiB of free space"), "{refused}");
    assert!(!directory.path().join("groups.redb.new").exists());
}
