use std::fs::Permissions;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown, symlink};
use std::time::Duration;

use super::*;

const SERVICE: u32 = 65_534;

fn names(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory).unwrap();
    let mut names: Vec<_> = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

/// Returns the owner, group and mode of a file.
fn access(path: &Path) -> (u32, u32, u32) {
    let metadata = fs::metadata(path).unwrap();
    (metadata.uid(), metadata.gid(), metadata.mode() & 0o7777)
}

#[test]
fn replacing_keeps_the_mode_and_touches_no_other_file() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("users.txt");
    for other in ["users.new", "users.txt.new"] {
        fs::write(directory.path().join(other), "unrelated").unwrap();
    }
    replace(&path, b"first").unwrap();
    assert_eq!(access(&path).2, 0o600);
    fs::set_permissions(&path, Permissions::from_mode(0o440)).unwrap();
    let reader = File::open(&path).unwrap();
    replace(&path, b"2nd").unwrap();
    assert_eq!(fs::read(&path).unwrap(), b"2nd");
    assert_eq!(io::read_to_string(reader).unwrap(), "first", "a reader sees one version");
    assert_eq!(access(&path).2, 0o440);
    assert_eq!(names(directory.path()), ["users.new", "users.txt", "users.txt.new"]);
    assert_eq!(fs::read(directory.path().join("users.new")).unwrap(), b"unrelated");
}

#[test]
fn symbolic_links_are_followed_even_to_a_missing_file() {
    let directory = tempfile::tempdir().unwrap();
    let at = |name: &str| directory.path().join(name);
    fs::create_dir(at("real")).unwrap();
    symlink("real/users", at("inner")).unwrap();
    symlink(at("inner"), at("outer")).unwrap();
    for content in ["created", "replaced"] {
        replace(&at("outer"), content.as_bytes()).unwrap();
        assert_eq!(fs::read_to_string(at("real/users")).unwrap(), content);
        assert!(at("outer").is_symlink() && at("inner").is_symlink());
    }
    let _lock = lock_directory(&at("outer")).unwrap();
    assert!(File::open(at("real")).unwrap().try_lock().is_err());
    symlink("loop", at("loop")).unwrap();
    assert!(replace(&at("loop"), b"").is_err());
    assert!(replace(&at("real"), b"").unwrap_err().to_string().contains("not a regular file"));
}

#[test]
fn creating_never_replaces() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("node.key");
    create(&path, b"first").unwrap();
    assert_eq!(create(&path, b"second").unwrap_err().kind(), ErrorKind::AlreadyExists);
    assert_eq!(fs::read(&path).unwrap(), b"first");
    assert_eq!(names(directory.path()), ["node.key"]);
}

#[test]
fn overwriting_in_place_leaves_nothing_of_longer_content() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("users");
    fs::write(&path, "anna\nben\n").unwrap();
    overwrite(&path, b"ben\n").unwrap();
    assert_eq!(fs::read(&path).unwrap(), b"ben\n");
}

#[test]
#[ignore = "needs root"]
fn owners_are_preserved_or_inherited_from_the_directory_needs_root() {
    let directory = tempfile::tempdir().unwrap();
    chown(directory.path(), Some(SERVICE), Some(SERVICE)).expect("this test needs root");
    let users = directory.path().join("users");
    let key = directory.path().join("node.key");
    replace(&users, b"anna").unwrap();
    create(&key, b"key").unwrap();
    assert_eq!([access(&users), access(&key)], [(SERVICE, SERVICE, 0o600); 2]);
    chown(&users, Some(0), Some(SERVICE)).unwrap();
    fs::set_permissions(&users, Permissions::from_mode(0o640)).unwrap();
    replace(&users, b"ben").unwrap();
    assert_eq!(access(&users), (0, SERVICE, 0o640));
}

#[cfg(any(target_os = "linux", target_os = "macos"))]
#[test]
fn replacing_keeps_extended_attributes() {
    use rustix::fs::{XattrFlags, getxattr, setxattr};
    // The temporary directory may be a tmpfs, which lacks user attributes before Linux 6.6.
    let directory = tempfile::tempdir_in(std::env::current_exe().unwrap().parent().unwrap()).unwrap();
    let path = directory.path().join("users");
    fs::write(&path, "anna").unwrap();
    setxattr(&path, "user.label", b"house", XattrFlags::empty()).unwrap();
    replace(&path, b"ben").unwrap();
    let mut value = [0_u8; 5];
    getxattr(&path, "user.label", &mut value[..]).unwrap();
    assert_eq!(&value, b"house");
}

#[test]
fn a_digest_does_not_wait_for_a_pipe() {
    let directory = tempfile::tempdir().unwrap();
    let pipe = directory.path().join("node.key");
    assert!(std::process::Command::new("mkfifo").arg(&pipe).status().unwrap().success());
    let (sender, digested) = std::sync::mpsc::sync_channel(1);
    std::thread::spawn(move || sender.send(digest(&pipe)));
    assert_eq!(digested.recv_timeout(Duration::from_secs(10)), Ok(None));
}
