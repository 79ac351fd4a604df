//! Backups that are copied over newer files, and what only looks like that.

use std::path::{Path, PathBuf};
use std::time::Duration;

use ::redb::{TableDefinition, TableHandle as _};

use super::damage_tests::{JOURNAL, TABLES, copy, open};
use super::tests::GROUPS;
use super::*;

const STAMP: &str = "groups.redb.stamp";

fn part(text: &'static str) -> Vec<Write> {
    vec![Write::Set(Slot::Part, Bytes::from_static(text.as_bytes()))]
}

/// Writes to a store, and waits until that is stamped.
async fn write(folder: &Path, store: &RedbStore, text: &'static str) {
    let stamp = || std::fs::read(folder.join(STAMP)).ok();
    let before = stamp();
    write_durably(store, GROUPS[0], part(text)).await.unwrap();
    let stamped = tokio::time::timeout(Duration::from_secs(10), async {
        while stamp().is_none_or(|stamp| Some(stamp) == before) {
            // tidy: allow(sleep): the store's thread writes a stamp by the machine's clock
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    });
    stamped.await.unwrap();
}

/// A store that was used after it was copied, and the copy.
async fn backed_up(folder: &Path, is_used_after: bool) -> (PathBuf, PathBuf) {
    let live = folder.join("live");
    std::fs::create_dir(&live).unwrap();
    let store = open(&live).unwrap();
    write(&live, &store, "first").await;
    let backup = copy(&live, folder.join("backup"));
    if is_used_after {
        write(&live, &store, "acknowledged later").await;
    }
    (live, backup)
}

/// Writes what is in the files of the backup into those that are there, as `cp` does.
fn copy_over(backup: &Path, live: &Path, names: &[&str]) {
    for name in names {
        std::fs::copy(backup.join(name), live.join(name)).unwrap();
    }
}

fn doubt(folder: &Path) -> Option<Arc<str>> {
    open(folder).unwrap().doubt(GROUPS[0])
}

#[tokio::test]
async fn a_backup_that_is_copied_over_newer_files_is_doubted_until_it_is_trusted() {
    for names in [&[TABLES, JOURNAL, STAMP][..], &[TABLES, JOURNAL]] {
        let folder = tempfile::tempdir().unwrap();
        let (live, backup) = backed_up(folder.path(), true).await;
        copy_over(&backup, &live, names);
        assert!(doubt(&live).unwrap().contains("copied over newer files"), "{names:?}");
        let store = open(&live).unwrap();
        assert!(store.doubt(GROUPS[0]).is_some(), "still");
        store.trust(GROUPS[0]).unwrap();
        drop(store);
        assert_eq!(doubt(&live), None, "{names:?}");
    }
}

#[tokio::test]
async fn a_backup_of_a_store_that_was_closed_is_told_from_what_was_written_since() {
    let folder = tempfile::tempdir().unwrap();
    let (live, _) = backed_up(folder.path(), true).await;
    let closed = copy(&live, folder.path().join("closed"));
    write(&live, &open(&live).unwrap(), "after that").await;
    copy_over(&closed, &live, &[TABLES, JOURNAL]);
    assert!(doubt(&live).is_some());
}

#[tokio::test]
async fn files_that_take_the_place_of_newer_ones_are_a_copy() {
    let folder = tempfile::tempdir().unwrap();
    let (live, backup) = backed_up(folder.path(), true).await;
    for name in [TABLES, JOURNAL, STAMP] {
        std::fs::rename(backup.join(name), live.join(name)).unwrap();
    }
    assert!(doubt(&live).unwrap().contains("is a copy"));
}

/// It has no stamp, and does not know what one is.
#[tokio::test]
async fn a_backup_of_an_earlier_version_is_noticed_as_well() {
    let folder = tempfile::tempdir().unwrap();
    let (live, backup) = backed_up(folder.path(), true).await;
    let tables = ::redb::Database::open(backup.join(TABLES)).unwrap();
    let transaction = tables.begin_write().unwrap();
    let known: Vec<_> = transaction.list_tables().unwrap().collect();
    assert!(known.iter().any(|table| table.name() == "stamps"));
    transaction.delete_table(TableDefinition::<(), [u64; 5]>::new("stamps")).unwrap();
    transaction.delete_table(TableDefinition::<(), u64>::new("birth")).unwrap();
    transaction.commit().unwrap();
    drop(tables);
    copy_over(&backup, &live, &[TABLES, JOURNAL]);
    assert!(doubt(&live).is_some());
}

#[tokio::test]
async fn a_store_that_lacks_nothing_is_not_doubted() {
    let folder = tempfile::tempdir().unwrap();
    let (live, backup) = backed_up(folder.path(), false).await;
    // What a process leaves that is killed.
    copy_over(&backup, &live, &[TABLES, JOURNAL, STAMP]);
    assert_eq!(doubt(&live), None);
    for text in ["second", "third"] {
        write(&live, &open(&live).unwrap(), text).await;
        assert_eq!(doubt(&live), None, "opened twice, and not written to");
        assert_eq!(doubt(&live), None);
    }
    // After a loss of power a new stamp may be empty. And people remove files that they do not know.
    std::fs::write(live.join(STAMP), "").unwrap();
    assert_eq!(doubt(&live), None);
    std::fs::remove_file(live.join(STAMP)).unwrap();
    assert_eq!(doubt(&live), None);
    let moved = folder.path().join("moved");
    write(&live, &open(&live).unwrap(), "fourth").await;
    std::fs::rename(&live, &moved).unwrap();
    assert_eq!(doubt(&moved), None);
}

#[tokio::test]
async fn a_store_that_cannot_be_stamped_takes_batches_and_is_not_doubted() {
    let folder = tempfile::tempdir().unwrap();
    let (live, _) = backed_up(folder.path(), true).await;
    // Whatever the reason is.
    std::fs::create_dir(live.join("groups.redb.stamp.new")).unwrap();
    for text in ["second", "third"] {
        let store = open(&live).unwrap();
        write_durably(&store, GROUPS[0], part(text)).await.unwrap();
        drop(store);
        assert_eq!(doubt(&live), None);
    }
}
