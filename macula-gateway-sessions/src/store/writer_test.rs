use std::fs;

use redb::{Builder, ReadableDatabase as _, ReadableTableMetadata as _};

use super::*;

#[tokio::test]
async fn corrupt_file_is_quarantined_and_writing_continues() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("gateway.redb");
    drop(open_tables(&path).unwrap());
    let database = Some(Builder::new().set_cache_size(0).create(&path).unwrap());
    let writer = Writer { database, ..Writer::new(&path) };
    let mut pages = fs::read(&path).unwrap();
    pages[4096..].fill(0xff);
    fs::write(&path, pages).unwrap();

    let shared = Shared::start(writer).unwrap();
    shared.change(|pending| pending.seen.insert((SessionId(1), 7), true));
    tokio::time::timeout(Duration::from_secs(20), shared.written())
        .await
        .expect("the writer must survive the damage");
    shared.close().await;
    let database = Database::open(&path).unwrap();
    let seen = database.begin_read().unwrap().open_table(SEEN).unwrap();
    assert_eq!(seen.len().unwrap(), 1);
}

#[tokio::test]
async fn failed_writes_do_not_block_and_are_retried() {
    let directory = tempfile::tempdir().unwrap();
    let folder = directory.path().join("missing");
    let path = folder.join("gateway.redb");
    let (shared, _) = open(&path).unwrap();
    shared.change(|pending| pending.seen.insert((SessionId(1), 7), true));
    tokio::time::timeout(Duration::from_secs(20), shared.written())
        .await
        .expect("a failed write must not block callers");

    assert!(shared.failure().is_some() && !shared.is_writable());

    fs::create_dir(folder).unwrap();
    macula_testkit::wait_until("the write to be retried", || shared.failure().is_none()).await;
    shared.change(|pending| pending.seen.insert((SessionId(1), 8), true));
    shared.close().await;
    let database = Database::open(&path).unwrap();
    let seen = database.begin_read().unwrap().open_table(SEEN).unwrap();
    assert_eq!(seen.len().unwrap(), 2);
}
