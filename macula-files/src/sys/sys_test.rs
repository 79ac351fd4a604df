use std::fs;
use std::io::ErrorKind;

use super::*;

#[test]
fn id_follows_a_file_and_not_its_name() {
    let directory = tempfile::tempdir().unwrap();
    let [first, second] = ["first", "second"].map(|name| directory.path().join(name));
    let open = File::create(&first).unwrap();
    let id = FileId::of(&open).unwrap();
    rename(&first, &second).unwrap();
    assert_eq!(FileId::at(&first).unwrap_err().kind(), ErrorKind::NotFound);
    assert_eq!(FileId::at(&second).unwrap(), id);
    fs::write(&first, "").unwrap();
    assert_ne!(FileId::at(&first).unwrap(), id);
    assert_ne!(FileId::at(directory.path()).unwrap(), id);
}

#[test]
fn generation_survives_renaming_and_overwriting() {
    let directory = tempfile::tempdir().unwrap();
    let [path, new] = ["file", "new"].map(|name| directory.path().join(name));
    fs::write(&path, "old").unwrap();
    fs::write(&new, "new").unwrap();
    let expected = file_generation(&new);
    rename(&new, &path).unwrap();
    fs::write(&path, "newer").unwrap();
    assert_eq!((file_generation(&path), file_generation(&new)), (expected, None));
}

/// Linux would give two files the same creation time within one tick of its clock.
#[cfg(any(windows, target_vendor = "apple"))]
#[test]
fn copy_under_a_reused_name_is_another_generation() {
    let directory = tempfile::tempdir().unwrap();
    let [path, moved] = ["file", "moved"].map(|name| directory.path().join(name));
    fs::write(&path, "old").unwrap();
    rename(&path, &moved).unwrap();
    fs::copy(&moved, &path).unwrap();
    assert_ne!(file_generation(&path).unwrap(), file_generation(&moved).unwrap());
}

#[test]
fn reads_and_writes_are_positioned() {
    // NTFS would fill a gap of 5 GiB with zeros.
    let offset = if cfg!(windows) { 5 << 10 } else { 5 << 30 };
    let file = tempfile::tempfile().unwrap();
    write_all_at(&file, b"far", offset).unwrap();
    write_all_at(&file, b"near", 0).unwrap();
    let mut read = [0; 3];
    read_exact_at(&file, &mut read, offset).unwrap();
    assert_eq!((&read, file.metadata().unwrap().len()), (b"far", offset + 3));
    assert_eq!(read_exact_at(&file, &mut read, offset + 1).unwrap_err().kind(), ErrorKind::UnexpectedEof);
}

#[test]
fn missing_directory_can_be_neither_synced_nor_measured() {
    let directory = tempfile::tempdir().unwrap();
    sync_directory(directory.path()).unwrap();
    let space = DiskSpace::of(directory.path()).unwrap();
    assert!(space.free_bytes <= space.total_bytes, "{space:?}");
    let missing = directory.path().join("missing");
    assert_eq!(sync_directory(&missing).unwrap_err().kind(), ErrorKind::NotFound);
    assert_eq!(DiskSpace::of(&missing).unwrap_err().kind(), ErrorKind::NotFound);
}

#[test]
fn new_files_and_directories_are_private() {
    let directory = tempfile::tempdir().unwrap();
    let inner = directory.path().join("a/b");
    crate::create_private(&inner).unwrap();
    assert!(!is_shared(&inner).unwrap() && !is_shared(&directory.path().join("a")).unwrap());
    let key = directory.path().join("key");
    crate::create(&key, b"first").unwrap();
    assert_eq!(crate::create(&key, b"second").unwrap_err().kind(), ErrorKind::AlreadyExists);
    assert!(!is_shared(&key).unwrap());
    crate::replace(&key, b"third").unwrap();
    assert!(!is_shared(&key).unwrap());
    assert_eq!(fs::read(&key).unwrap(), b"third");
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 2);
}

#[test]
fn locked_directory_serialises_changes() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("tally");
    let add = || {
        let _lock = crate::lock_directory(&path).unwrap();
        let tally = fs::read_to_string(&path).unwrap_or_default();
        crate::replace(&path, format!("{tally}|").as_bytes()).unwrap();
    };
    std::thread::scope(|scope| (0..8).for_each(|_| drop(scope.spawn(add))));
    assert_eq!(fs::read(&path).unwrap().len(), 8);
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
}

#[cfg(unix)]
#[test]
fn only_an_unsupported_sync_falls_back_to_fsync() {
    use rustix::io::Errno;
    let file = tempfile::tempfile().unwrap();
    for unsupported in [Errno::NOTSUP, Errno::NOTTY, Errno::INVAL] {
        os::or_plain_sync(&file, Err(unsupported.into())).unwrap();
    }
    for failure in [Errno::IO, Errno::NOSPC] {
        let error = os::or_plain_sync(&file, Err(failure.into())).unwrap_err();
        assert_eq!(error.raw_os_error(), Some(failure.raw_os_error()));
    }
}

#[cfg(target_os = "linux")]
#[test]
fn file_system_without_syncs_fails_for_a_file_but_not_for_a_directory() {
    sync_all(&File::open("/proc/self/status").unwrap()).unwrap_err();
    sync_directory(Path::new("/proc/self")).unwrap();
}
