//! The store's files after crashes, orderly stops and failed writes.

use std::fs;

use redb::{ReadableDatabase as _, TableDefinition};
use tempfile::TempDir;

use super::*;

const DATABASE: &str = "gateway.redb";
const JOURNAL: &str = "gateway.redb.journal";

/// Returns a writer whose database has one session.
fn start() -> (TempDir, Writer) {
    let directory = tempfile::tempdir().unwrap();
    let mut writer = Writer::new(&directory.path().join(DATABASE));
    let add_session = |writer: &mut Writer, database: &mut Database| {
        let transaction = database.begin_write()?;
        let record = br#"{"user":"anna","id":"a","expires_after_secs":9}"#;
        transaction.open_table(SESSIONS)?.insert(1, record.as_slice())?;
        writer.journal.commit(transaction, None)
    };
    writer.with_database(add_session).unwrap();
    (directory, writer)
}

/// Replaces the session's previous packet with `packet`.
fn write(writer: &mut Writer, packet: u16) {
    let mut batch = Pending::default();
    batch.seen.insert((SessionId(1), packet - 1), false);
    batch.seen.insert((SessionId(1), packet), true);
    writer.write(&batch).unwrap();
}

/// Returns the files as a killed process would leave them.
fn crash(directory: &TempDir) -> TempDir {
    let copy = tempfile::tempdir().unwrap();
    for file in [DATABASE, JOURNAL] {
        fs::copy(directory.path().join(file), copy.path().join(file)).unwrap();
    }
    copy
}

fn packets(directory: &TempDir) -> Vec<u16> {
    open_tables(&directory.path().join(DATABASE)).unwrap().loaded.sessions.remove(0).seen
}

fn format(directory: &TempDir) -> u64 {
    let database = Database::open(directory.path().join(DATABASE)).unwrap();
    let table = database.begin_read().unwrap().open_table(TableDefinition::<(), u64>::new("format")).unwrap();
    table.get(()).unwrap().unwrap().value()
}

#[test]
fn writes_survive_a_crash_before_and_after_a_fold() {
    let (directory, mut writer) = start();
    let database = fs::read(&writer.path).unwrap();
    for packet in 1..=515 {
        write(&mut writer, packet);
        if !(3..511).contains(&packet) {
            let crashed = crash(&directory);
            assert_eq!(packets(&crashed), [packet]);
            assert_eq!(packets(&crashed), [packet], "the database now contains the journal");
            assert_eq!(fs::read(&writer.path).unwrap() == database, packet <= 512, "{packet}");
        }
    }
}

#[test]
fn the_journal_creates_the_table_of_routed_messages() {
    let (directory, mut writer) = start();
    let mut batch = Pending::default();
    batch.routed.insert(7, [1, 2, 3, 4]);
    writer.write(&batch).unwrap();
    let routed = open_tables(&crash(&directory).path().join(DATABASE)).unwrap().loaded.routed;
    assert_eq!(routed[&7], [1, 2, 3, 4]);
}

#[test]
fn the_journal_continues_after_a_compaction_and_ends_sessions() {
    let (directory, mut writer) = start();
    write(&mut writer, 1);
    assert!(writer.with_database(|writer, database| writer.compactor.compact(database)).unwrap());
    write(&mut writer, 2);
    assert_eq!(packets(&crash(&directory)), [2]);
    let mut batch = Pending::default();
    batch.end(SessionId(1));
    writer.write(&batch).unwrap();
    assert!(open_tables(&crash(&directory).path().join(DATABASE)).unwrap().loaded.sessions.is_empty());
}

#[tokio::test]
async fn older_releases_can_open_the_database_only_once_it_is_complete() {
    let (directory, mut writer) = start();
    write(&mut writer, 1);
    let crashed = crash(&directory);
    assert_eq!(format(&crashed), 3);
    open(&crashed.path().join(DATABASE)).unwrap().0.close().await;
    writer.close();
    for stopped in [directory, crashed] {
        fs::remove_file(stopped.path().join(JOURNAL)).unwrap();
        assert_eq!((format(&stopped), packets(&stopped)), (2, vec![1]));
    }
}

#[test]
fn the_journal_waits_for_the_confirmation_of_an_upgrade() {
    let (earlier, mut writer) = start();
    write(&mut writer, 1);
    let directory = crash(&earlier);
    let hold = directory.path().join(macula::data_dir::upgrade::HOLD_FILE);
    fs::write(&hold, "").unwrap();
    let mut writer = Writer::new(&directory.path().join(DATABASE));
    write(&mut writer, 5);
    write(&mut writer, 9);
    let crashed = crash(&directory);
    assert_eq!((format(&crashed), packets(&crashed)), (2, vec![1, 5, 9]));

    fs::remove_file(hold).unwrap();
    write(&mut writer, 10);
    assert_eq!(format(&crash(&directory)), 3);
}

#[test]
fn a_stale_journal_is_not_replayed() {
    let (directory, mut writer) = start();
    write(&mut writer, 1);
    let stale = fs::read(directory.path().join(JOURNAL)).unwrap();
    write(&mut writer, 2);
    writer.close();
    fs::write(directory.path().join(JOURNAL), stale).unwrap();
    assert_eq!(packets(&directory), [2]);
}

#[test]
fn replay_ends_at_a_damaged_record() {
    let (directory, mut writer) = start();
    (1..=3).for_each(|packet| write(&mut writer, packet));
    let crashed = crash(&directory);
    let mut journal = fs::read(crashed.path().join(JOURNAL)).unwrap();
    journal[512 + 30] ^= 1;
    fs::write(crashed.path().join(JOURNAL), journal).unwrap();
    assert_eq!(packets(&crashed), [1]);
}

#[test]
fn a_write_that_the_journal_fails_to_take_is_committed() {
    let (directory, mut writer) = start();
    write(&mut writer, 1);
    fs::remove_file(directory.path().join(JOURNAL)).unwrap();
    write(&mut writer, 5);
    write(&mut writer, 9);
    assert_eq!(packets(&crash(&directory)), [1, 5, 9]);
}
