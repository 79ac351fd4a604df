use super::*;

fn blob(name: &str, content: &'static [u8]) -> (BlobKey, BlobRef, Bytes) {
    let blob = BlobRef::of(content);
    (BlobKey::of(&name.parse().unwrap(), &blob), blob, Bytes::from_static(content))
}

#[tokio::test]
async fn blobs_survive_reopening_and_damaged_ones_are_dropped() {
    let folder = tempfile::tempdir().unwrap();
    let directory = folder.path().join("state.blobs").join("default");
    let open = || Arc::new(BlobStore::open(Some(directory.clone()), 100));
    let (key, reference, content) = blob("a", b"picture");
    open().write(key, content.clone(), None).await.unwrap();
    fs::write(directory.join("interrupted.tmp"), "x").unwrap();

    let store = open();
    assert_eq!((store.bytes(), store.read(key, reference).await), (7, Some(content)));
    assert!(!store.contains(blob("b", b"picture").0), "blobs are not shared between registers");
    fs::write(directory.join(key.file_name()), "pictura").unwrap();
    assert_eq!(store.read(key, reference).await, None);
    assert_eq!((store.bytes(), fs::read_dir(&directory).unwrap().count()), (0, 0));
}

#[tokio::test]
async fn a_full_store_accepts_only_replacements() {
    let store = Arc::new(BlobStore::open(None, 10));
    let (old, _, content) = blob("a", b"morning");
    store.write(old, content, None).await.unwrap();
    let (new, _, content) = blob("a", b"evening");
    let refusal = store.write(new, content.clone(), None).await.unwrap_err();
    assert!(refusal.to_string().contains("7 of 10 bytes"), "{refusal}");
    store.write(new, content, Some(old)).await.unwrap();
}

#[tokio::test]
async fn a_collection_spares_referenced_and_pinned_blobs() {
    let store = Arc::new(BlobStore::open(None, 100));
    let keys = ["referenced", "pinned.before", "pinned.during", "garbage"].map(|name| blob(name, b"x").0);
    for key in keys {
        store.write(key, Bytes::from_static(b"x"), None).await.unwrap();
    }
    let before = store.pin(keys[1]);
    store.begin_collection();
    drop(before);
    assert!(store.spare(&BTreeSet::from([keys[0]])));
    drop(store.pin(keys[2]));
    store.finish_collection().await;
    assert_eq!(keys.map(|key| store.contains(key)), [true, true, true, false]);
}

/// Windows is left out because its files are not sparse.
#[cfg(unix)]
#[test]
fn blobs_may_total_more_than_4_gib() {
    let folder = tempfile::tempdir().unwrap();
    for name in ["a", "b"] {
        let file = fs::File::create(folder.path().join(blob(name, b"").0.file_name())).unwrap();
        file.set_len(3 << 30).unwrap();
    }
    let store = BlobStore::open(Some(folder.path().to_owned()), 7 << 30);
    assert_eq!(store.bytes(), 6 << 30);
    assert!(store.has_room(1 << 30, None) && !store.has_room((1 << 30) + 1, None));
}
