use super::*;

#[test]
fn only_abandoned_directories_are_deleted() {
    let parent = tempfile::tempdir().unwrap();
    let in_use = ScratchDir::create(parent.path()).unwrap();
    let ScratchDir { directory, _lock: lock } = ScratchDir::create(parent.path()).unwrap();
    let abandoned = directory.keep();
    // A child that another test is spawning may hold a copy of the descriptor.
    if cfg!(unix) {
        lock.unlock().unwrap();
    }
    drop(lock);
    let unrelated = parent.path().join("macula-dev-notes");
    fs::create_dir(&unrelated).unwrap();

    let _next = ScratchDir::create(parent.path()).unwrap();
    assert!(!abandoned.exists());
    assert!(in_use.path().exists() && unrelated.exists());
}
