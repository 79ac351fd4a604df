//! Tests that damaged, missing or foreign files are never mistaken for a new or intact store.

use std::path::{Path, PathBuf};

use super::tests::{GROUPS, vote};
use super::*;

pub(crate) const TABLES: &str = "groups.redb";
pub(crate) const JOURNAL: &str = "groups.redb.journal";

pub(crate) fn open(folder: &Path) -> Result<RedbStore, StoreError> {
    RedbStore::open(&folder.join(TABLES), StoreOptions::default(), StoreMetrics::default())
}

fn stored_vote(folder: &Path) -> Result<Option<Bytes>, StoreError> {
    open(folder)?.slot(GROUPS[0], Slot::Vote)
}

/// Copies the store's files in their current state.
pub(crate) fn copy(from: &Path, to: PathBuf) -> PathBuf {
    std::fs::create_dir(&to).unwrap();
    let files = std::fs::read_dir(from).unwrap().map(Result::unwrap);
    // Skip the reserve, which is large and holds no data, and the staged stamp, which may be renamed at any
    // moment.
    let left_out = ["groups.redb.reserve", "groups.redb.stamp.new"];
    for file in files.filter(|file| !left_out.iter().any(|name| file.path().ends_with(name))) {
        std::fs::copy(file.path(), to.join(file.file_name())).unwrap();
    }
    to
}

/// Returns three directories, with the files of a store that was killed in its first run, killed in its
/// second run, and closed cleanly.
async fn states(folder: &Path) -> [PathBuf; 3] {
    let live = folder.join("live");
    std::fs::create_dir(&live).unwrap();
    let store = open(&live).unwrap();
    write_durably(&store, GROUPS[0], vote("first")).await.unwrap();
    let new = copy(&live, folder.join("new"));
    drop(store);
    let store = open(&live).unwrap();
    write_durably(&store, GROUPS[0], vote("second")).await.unwrap();
    let killed = copy(&live, folder.join("killed"));
    drop(store);
    [new, killed, copy(&live, folder.join("closed"))]
}

/// Returns damaged variants of a file, in which `None` stands for a deleted file.
fn damages(whole: &[u8]) -> [Option<Vec<u8>>; 6] {
    let cut = |bytes: usize| Some(whole[..bytes].to_vec());
    [None, cut(0), Some(vec![0; whole.len()]), cut(512), cut(whole.len() / 2), cut(whole.len() - 512)]
}

#[tokio::test]
async fn missing_or_truncated_files_are_rejected() {
    let folder = tempfile::tempdir().unwrap();
    let [new, killed, closed] = states(folder.path()).await;
    let kept = [(&new, "first"), (&killed, "second"), (&closed, "second")];
    for (number, (state, vote)) in kept.into_iter().enumerate() {
        for name in [TABLES, JOURNAL] {
            let whole = std::fs::read(state.join(name)).unwrap();
            for (kind, damaged) in damages(&whole).into_iter().enumerate() {
                let copy = copy(state, folder.path().join(format!("{number}-{name}-{kind}")));
                match damaged {
                    Some(bytes) => std::fs::write(copy.join(name), bytes).unwrap(),
                    None => std::fs::remove_file(copy.join(name)).unwrap(),
                }
                let found = stored_vote(&copy);
                if *state == closed && name == JOURNAL {
                    assert_eq!(found.unwrap().unwrap(), vote.as_bytes(), "a closed store needs no journal");
                    continue;
                }
                // The end of the database file may be unused.
                let is_whole = name == TABLES && matches!(&found, Ok(Some(kept)) if *kept == vote.as_bytes());
                let is_refused =
                    found.as_ref().is_err_and(|why| why.is_damage() && why.to_string().contains(name));
                assert!(is_refused || is_whole, "{state:?}, {name}, {kind}: {found:?}");
            }
        }
        assert_eq!(stored_vote(state).unwrap().unwrap(), vote.as_bytes(), "an undamaged copy must open");
    }
}

#[tokio::test]
async fn deleted_store_is_reported_until_its_marker_is_removed() {
    let folder = tempfile::tempdir().unwrap();
    let [_, killed, _] = states(folder.path()).await;
    std::fs::remove_file(killed.join(TABLES)).unwrap();
    std::fs::remove_file(killed.join(JOURNAL)).unwrap();
    assert!(matches!(open(&killed), Err(StoreError::Damaged(why)) if why.contains("missing")));
    std::fs::remove_file(killed.join("groups.redb.made")).unwrap();
    assert_eq!(stored_vote(&killed).unwrap(), None, "removing every file resets the store");
}

#[tokio::test]
async fn foreign_or_outdated_journal_is_rejected() {
    let folder = tempfile::tempdir().unwrap();
    let [new, killed, _] = states(folder.path()).await;
    let others = folder.path().join("others");
    std::fs::create_dir(&others).unwrap();
    let [_, other, _] = states(&others).await;
    for from in [new, other] {
        let copy = copy(&killed, folder.path().join(format!("swapped-{}", from.ends_with("new"))));
        std::fs::copy(from.join(JOURNAL), copy.join(JOURNAL)).unwrap();
        let rejected = stored_vote(&copy);
        assert!(matches!(&rejected, Err(StoreError::Damaged(why)) if why.contains(JOURNAL)), "{rejected:?}");
    }
}

#[tokio::test]
async fn writes_fail_after_files_are_deleted_or_replaced() {
    let folder = tempfile::tempdir().unwrap();
    for (number, replaces) in [false, true].into_iter().enumerate() {
        let live = folder.path().join(number.to_string());
        std::fs::create_dir(&live).unwrap();
        let store = open(&live).unwrap();
        write_durably(&store, GROUPS[0], vote("kept")).await.unwrap();
        let backup = copy(&live, folder.path().join(format!("{number}-backup")));
        // Rename first, because the writer thread could create a file while the directory is being deleted.
        let gone = folder.path().join(format!("{number}-gone"));
        std::fs::rename(&live, &gone).unwrap();
        std::fs::remove_dir_all(&gone).unwrap();
        if replaces {
            std::fs::rename(&backup, &live).unwrap();
        }
        // The store must notice this without any write.
        let limit = std::time::Duration::from_secs(10);
        macula_testkit::wait_until_within(limit, "the store fails", || store.failure().is_some()).await;
        let rejected = write_durably(&store, GROUPS[0], vote("lost")).await;
        assert!(matches!(rejected, Err(StoreError::Displaced { .. })), "{rejected:?}");
        let again = store.begin(GROUPS[0]);
        assert!(matches!(again, Err(StoreError::Displaced { .. })), "must not reopen other files: {again:?}");
    }
}

fn damaged(folder: &Path) -> RedbStore {
    std::fs::write(folder.join(TABLES), vec![0; 4_096]).unwrap();
    let store =
        RedbStore::open_when_possible(&folder.join(TABLES), StoreOptions::default(), StoreMetrics::default());
    let why = store.failure().unwrap();
    assert!(why.is_damage() && why.to_string().contains(TABLES), "{why}");
    assert!(store.groups().is_err(), "an unreadable store must not look empty");
    store
}

#[tokio::test]
async fn damaged_store_is_quarantined_only_once() {
    let folder = tempfile::tempdir().unwrap();
    let [_, killed, _] = states(folder.path()).await;
    let journal = std::fs::read(killed.join(JOURNAL)).unwrap();
    let store = damaged(&killed);
    let part = Bytes::from_static(b"part");
    let aside = store.replace(vec![(GROUPS[1], part.clone())]).unwrap();
    assert_eq!(std::fs::read(&aside).unwrap(), vec![0; 4_096]);
    assert_eq!(std::fs::read(format!("{aside}.journal")).unwrap(), journal);
    assert!(store.failure().is_none());
    let stranger = write_durably(&store, GROUPS[0], vote("of before")).await;
    assert!(stranger.is_err(), "groups must restart after a replacement");
    store.begin(GROUPS[0]).unwrap();
    write_durably(&store, GROUPS[0], vote("new")).await.unwrap();
    drop(store);
    assert_eq!(stored_vote(&killed).unwrap().unwrap(), "new".as_bytes());
    assert_eq!(open(&killed).unwrap().groups().unwrap(), [(GROUPS[1], part)]);
    assert_eq!(open(&killed).unwrap().doubt(GROUPS[1]), None, "the new store is not a copy");

    let again = damaged(&killed);
    let rejected = again.replace(Vec::new());
    assert!(
        matches!(&rejected, Err(StoreError::Lost(why)) if why.contains("`rm ") && why.contains(&aside)),
        "{rejected:?}"
    );
    std::fs::remove_file(&aside).unwrap();
    std::fs::remove_file(format!("{aside}.journal")).unwrap();
    again.replace(Vec::new()).unwrap();
}

#[tokio::test]
async fn interrupted_replacement_is_repeated() {
    let folder = tempfile::tempdir().unwrap();
    let [_, killed, _] = states(folder.path()).await;
    // Simulate a crash after each of the renames.
    for moved in [&[TABLES][..], &[TABLES, JOURNAL]] {
        let copy = copy(&killed, folder.path().join(format!("moved-{}", moved.len())));
        for (name, aside) in moved.iter().zip(["groups.redb.damaged", "groups.redb.damaged.journal"]) {
            std::fs::rename(copy.join(name), copy.join(aside)).unwrap();
        }
        std::fs::write(copy.join("groups.redb.new"), "half of it").unwrap();
        let path = copy.join(TABLES);
        let store = RedbStore::open_when_possible(&path, StoreOptions::default(), StoreMetrics::default());
        assert!(store.failure().unwrap().is_damage(), "{moved:?}");
        let part = (GROUPS[0], Bytes::from_static(b"part"));
        store.replace(vec![part.clone()]).unwrap();
        assert_eq!(store.groups().unwrap(), [part]);
        drop(store);
        assert_eq!(
            std::fs::read_dir(&copy).unwrap().count(),
            6,
            "expected two stores, two journals, the marker and the reserve"
        );
    }
}

#[tokio::test]
async fn copy_is_detected_after_a_delayed_open() {
    let folder = tempfile::tempdir().unwrap();
    let live = folder.path().join("live");
    std::fs::create_dir(&live).unwrap();
    let original = open(&live).unwrap();
    let part = vec![Write::Set(Slot::Part, Bytes::from_static(b"part"))];
    write_durably(&original, GROUPS[0], part).await.unwrap();
    let copy = copy(&live, folder.path().join("copy"));
    let path = copy.join(TABLES);
    let journal = copy.join(JOURNAL);
    std::fs::rename(&journal, copy.join("elsewhere")).unwrap();
    let store = RedbStore::open_when_possible(&path, StoreOptions::default(), StoreMetrics::default());
    assert!(store.failure().is_some());
    std::fs::rename(copy.join("elsewhere"), &journal).unwrap();
    store.begin(GROUPS[0]).unwrap();
    assert_eq!(store.groups().unwrap().len(), 1);
    assert!(store.doubt(GROUPS[0]).is_some());
}
