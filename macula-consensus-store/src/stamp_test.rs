//! Tests that backups copied over newer files are detected, without false positives.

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

/// Writes to a store and waits for the stamp to change.
async fn write(folder: &Path, store: &RedbStore, text: &'static str) {
    let stamp = || std::fs::read(folder.join(STAMP)).ok();
    let before = stamp();
    write_durably(store, GROUPS[0], part(text)).await.unwrap();
    let has_changed = || stamp().is_some_and(|stamp| Some(stamp) != before);
    macula_testkit::wait_until_within(Duration::from_secs(10), "the stamp changes", has_changed).await;
}

/// Returns the directories of a store and of its backup. If `is_used_after` is set, the store is written to
/// again after the backup.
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

/// Overwrites the live files in place, as `cp` does.
fn copy_over(backup: &Path, live: &Path, names: &[&str]) {
    for name in names {
        std::fs::copy(backup.join(name), live.join(name)).unwrap();
    }
}

fn doubt(folder: &Path) -> Option<Arc<str>> {
    open(folder).unwrap().doubt(GROUPS[0])
}

#[tokio::test]
async fn marked_store_is_suspect_although_its_creation_time_is_unchanged() {
    let folder = tempfile::tempdir().unwrap();
    let (live, _) = backed_up(folder.path(), false).await;
    assert_eq!(doubt(&live), None);
    mark_restored(&live.join(TABLES)).unwrap();
    assert!(doubt(&live).is_some());
}

#[tokio::test]
async fn restored_backup_is_suspect_until_trusted() {
    for names in [&[TABLES, JOURNAL, STAMP][..], &[TABLES, JOURNAL]] {
        let folder = tempfile::tempdir().unwrap();
        let (live, backup) = backed_up(folder.path(), true).await;
        copy_over(&backup, &live, names);
        assert!(doubt(&live).unwrap().contains("copied over newer files"), "{names:?}");
        let store = open(&live).unwrap();
        assert!(store.doubt(GROUPS[0]).is_some(), "the mark must survive reopening");
        store.trust(GROUPS[0]).unwrap();
        drop(store);
        assert_eq!(doubt(&live), None, "{names:?}");
    }
}

#[tokio::test]
async fn backup_of_a_closed_store_is_detected() {
    let folder = tempfile::tempdir().unwrap();
    let (live, _) = backed_up(folder.path(), true).await;
    let closed = copy(&live, folder.path().join("closed"));
    write(&live, &open(&live).unwrap(), "after that").await;
    copy_over(&closed, &live, &[TABLES, JOURNAL]);
    assert!(doubt(&live).is_some());
}

#[tokio::test]
async fn backup_renamed_over_newer_files_is_detected() {
    let folder = tempfile::tempdir().unwrap();
    let (live, backup) = backed_up(folder.path(), true).await;
    for name in [TABLES, JOURNAL, STAMP] {
        std::fs::rename(backup.join(name), live.join(name)).unwrap();
    }
    assert!(doubt(&live).unwrap().contains("is a copy"));
}

/// Stores from earlier releases have neither a stamp file nor the tables that record stamps.
#[tokio::test]
async fn backup_from_an_earlier_version_is_detected() {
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
async fn complete_store_is_not_suspect() {
    let folder = tempfile::tempdir().unwrap();
    let (live, backup) = backed_up(folder.path(), false).await;
    // The files now look like those of a killed process.
    copy_over(&backup, &live, &[TABLES, JOURNAL, STAMP]);
    assert_eq!(doubt(&live), None);
    for text in ["second", "third"] {
        write(&live, &open(&live).unwrap(), text).await;
        assert_eq!(doubt(&live), None, "reopening without writes is not suspect");
        assert_eq!(doubt(&live), None);
    }
    // A power loss may leave the stamp empty, and operators may delete it.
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
async fn stamp_failure_does_not_affect_the_store() {
    let folder = tempfile::tempdir().unwrap();
    let (live, _) = backed_up(folder.path(), true).await;
    // A directory at the staging path makes every stamp fail.
    std::fs::create_dir(live.join("groups.redb.stamp.new")).unwrap();
    for text in ["second", "third"] {
        let store = open(&live).unwrap();
        write_durably(&store, GROUPS[0], part(text)).await.unwrap();
        drop(store);
        assert_eq!(doubt(&live), None);
    }
}

#[tokio::test]
async fn write_just_before_closing_is_stamped() {
    let folder = tempfile::tempdir().unwrap();
    let (live, _) = backed_up(folder.path(), false).await;
    let store = open(&live).unwrap();
    write(&live, &store, "second").await;
    let backup = copy(&live, folder.path().join("running"));
    write_durably(&store, GROUPS[0], part("third")).await.unwrap();
    drop(store);
    copy_over(&backup, &live, &[TABLES, JOURNAL, STAMP]);
    assert!(doubt(&live).is_some());
}
