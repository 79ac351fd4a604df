use std::io::{Read as _, Write as _};

use macula_files::sys::write_all_at;
use redb::{ReadableDatabase as _, ReadableTable as _, TableDefinition};

use super::*;
use crate::{create_verified, open_verified};

const ROWS: TableDefinition<'static, u64, &[u8]> = TableDefinition::new("rows");

fn draft(root: &Path) -> io::Result<SnapshotDraft> {
    SnapshotDraft::new(root, &root.join("scratch"), |path| path == Path::new("scratch"))
}

fn contents(snapshot: &Snapshot) -> BTreeMap<String, Vec<u8>> {
    let read = |(path, mut file): (&Path, SnapshotFile<'_>)| {
        let mut content = Vec::new();
        file.read_to_end(&mut content).unwrap();
        (path.display().to_string().replace(std::path::MAIN_SEPARATOR, "/"), content)
    };
    snapshot.files().map(read).collect()
}

#[test]
fn replacing_deleting_and_appending_do_not_affect_a_snapshot() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    fs::create_dir(root.join("sub")).unwrap();
    for name in ["replaced", "sub/deleted", "appended", "deleted early"] {
        fs::write(root.join(name), "old").unwrap();
    }
    let draft = draft(root).unwrap();
    fs::remove_file(root.join("deleted early")).unwrap();
    fs::write(root.join("created early"), "old").unwrap();
    let snapshot = draft.freeze().unwrap();
    macula_files::replace(&root.join("replaced"), b"new").unwrap();
    fs::remove_dir_all(root.join("sub")).unwrap();
    File::options().append(true).open(root.join("appended")).unwrap().write_all(b"er").unwrap();
    let old =
        ["appended", "created early", "replaced", "sub/deleted"].map(|name| (name.into(), b"old".into()));
    assert_eq!(contents(&snapshot), old.into());
    drop(snapshot);
    assert!(!root.join("scratch").exists());
}

#[cfg(unix)]
#[test]
fn links_are_followed_and_special_files_are_skipped() {
    use std::os::unix::fs::symlink;
    use std::os::unix::net::UnixListener;

    let directory = tempfile::tempdir().unwrap();
    let root = directory.path().join("root");
    fs::create_dir(&root).unwrap();
    fs::write(directory.path().join("outside"), "content").unwrap();
    symlink("../outside", root.join("link")).unwrap();
    symlink("missing", root.join("dangling")).unwrap();
    symlink(".", root.join("cycle")).unwrap();
    let _socket = UnixListener::bind(root.join("socket")).unwrap();
    let snapshot = draft(&root).unwrap().freeze().unwrap();
    assert_eq!(contents(&snapshot), [("link".into(), b"content".into())].into());
    assert_eq!(draft(&root).unwrap_err().kind(), ErrorKind::AlreadyExists);
    assert!(root.join("scratch").exists(), "a refused snapshot must leave the first one alone");
}

#[test]
fn a_leftover_scratch_directory_does_not_block_a_snapshot() {
    let root = tempfile::tempdir().unwrap();
    fs::create_dir(root.path().join("scratch")).unwrap();
    fs::write(root.path().join("scratch/1"), "old").unwrap();
    fs::write(root.path().join("file"), "new").unwrap();
    let snapshot = draft(root.path()).unwrap().freeze().unwrap();
    assert_eq!(contents(&snapshot), [("file".into(), b"new".into())].into());
}

#[test]
fn changes_in_place_between_reads_do_not_affect_a_snapshot() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("file");
    let old: Vec<u8> = (0..50_001_u32).map(|at| (at % 251) as u8).collect();
    fs::write(&path, &old).unwrap();
    let file = File::options().write(true).open(&path).unwrap();
    let id = FileId::of(&file).unwrap();
    let snapshot = draft(directory.path()).unwrap().freeze().unwrap();
    let (_, mut frozen) = snapshot.files().next().unwrap();
    let mut read = Vec::new();
    for start in [30_000, 100, 5_000, 8_191, 29_000, 49_999] {
        change_in_place(id, start..start + 700, || write_all_at(&file, &[0xff; 700], start)).unwrap();
        (&mut frozen).take(3_333).read_to_end(&mut read).unwrap();
    }
    change_in_place(id, 10..u64::MAX, || file.set_len(10)).unwrap();
    frozen.read_to_end(&mut read).unwrap();
    assert!(read == old);
}

/// Windows is left out because its files are not sparse.
#[cfg(unix)]
#[test]
fn blocks_beyond_4_gib_are_preserved() {
    const FAR: u64 = (4 << 30) + 5_000;
    let directory = tempfile::tempdir().unwrap();
    let file = File::create_new(directory.path().join("file")).unwrap();
    write_all_at(&file, b"old", FAR).unwrap();
    let snapshot = draft(directory.path()).unwrap().freeze().unwrap();
    change_in_place(FileId::of(&file).unwrap(), FAR..FAR + 3, || write_all_at(&file, b"new", FAR)).unwrap();
    let (_, mut frozen) = snapshot.files().next().unwrap();
    assert_eq!(frozen.metadata().len(), FAR + 3);
    frozen.skip_to(FAR);
    let mut end = Vec::new();
    frozen.read_to_end(&mut end).unwrap();
    assert_eq!(end, b"old");
}

#[test]
fn an_open_database_cannot_be_opened_again() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("rows.redb");
    let database = create_verified(&path).unwrap();
    assert!(matches!(open_verified(&path), Err(redb::Error::DatabaseAlreadyOpen)));
    drop(database);
    open_verified(&path).unwrap();
}

#[test]
fn a_block_that_cannot_be_saved_fails_the_snapshot_and_not_the_writer() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("file");
    fs::write(&path, "old").unwrap();
    let snapshot = draft(directory.path()).unwrap().freeze().unwrap();
    let link = fs::read_dir(directory.path().join("scratch")).unwrap().next().unwrap().unwrap().path();
    fs::create_dir(link.with_extension("saved")).unwrap();
    change_in_place(FileId::at(&path).unwrap(), 0..3, || fs::write(&path, "new")).unwrap();
    let error = snapshot.files().next().unwrap().1.read_to_end(&mut Vec::new()).unwrap_err();
    assert!(error.to_string().contains("cannot preserve"), "{error}");
}

#[test]
fn a_database_can_be_rewritten_and_compacted_while_its_snapshot_is_read() {
    let directory = tempfile::tempdir().unwrap();
    let mut database = create_verified(&directory.path().join("rows.redb")).unwrap();
    let fill = |database: &redb::Database, rows: u64, byte: u8| {
        let transaction = database.begin_write().unwrap();
        transaction.delete_table(ROWS).unwrap();
        for row in 0..rows {
            transaction.open_table(ROWS).unwrap().insert(row, [byte; 2_000].as_slice()).unwrap();
        }
        transaction.commit().unwrap();
    };
    fill(&database, 500, 1);
    let snapshot = draft(directory.path()).unwrap().freeze().unwrap();
    for byte in 2..5 {
        fill(&database, 50, byte);
    }
    database.compact().unwrap();

    let copy = directory.path().join("copy.redb");
    fs::write(&copy, &contents(&snapshot)["rows.redb"]).unwrap();
    let copy = open_verified(&copy).unwrap();
    let rows = copy.begin_read().unwrap().open_table(ROWS).unwrap();
    assert_eq!(rows.iter().unwrap().filter(|row| row.as_ref().unwrap().1.value() == [1; 2_000]).count(), 500);
}
