//! Data directories that other releases have used.

use std::fs;

use tempfile::TempDir;

use super::upgrade::{HOLD_FILE, end_trial, is_confirmed, record_start};
use super::{BACKUP_SCRATCH, DataDir, DataDirError};

fn directory_with(file: &str, content: &str) -> TempDir {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join(file), content).unwrap();
    directory
}

/// Returns whether the upgrade is confirmed after a start.
fn start(directory: &TempDir) -> bool {
    let data = DataDir::open(directory.path()).unwrap();
    record_start(data.path()).unwrap();
    data.record_name("van");
    is_confirmed(data.path())
}

#[test]
fn a_new_node_has_no_trial() {
    let directory = directory_with("node.key", "");
    assert_eq!([start(&directory), start(&directory)], [true, true]);
}

#[test]
fn a_trial_outlasts_restarts_and_is_not_repeated() {
    for (file, content) in [("node.name", "van"), ("release", "99.0.0 1\n"), ("release", "\0\0\0")] {
        let directory = directory_with(file, content);
        assert_eq!([start(&directory), start(&directory)], [false, false], "{content:?}");
        end_trial(directory.path()).unwrap();
        assert!(start(&directory), "{content:?}");
    }
}

#[test]
fn a_hold_outlasts_the_trial() {
    let directory = directory_with(HOLD_FILE, "");
    end_trial(directory.path()).unwrap();
    assert!(!start(&directory));
}

#[test]
fn data_of_a_newer_release_is_refused_and_left_alone() {
    for content in ["99.0.0 3\n", "\u{feff}99.0.0\t3\r\n", "99.0.0 3 further words"] {
        let directory = directory_with("release", content);
        fs::create_dir(directory.path().join(BACKUP_SCRATCH)).unwrap();
        let error = DataDir::open(directory.path()).unwrap_err();
        assert!(matches!(&error, DataDirError::Newer { version, .. } if version == "99.0.0"), "{error}");
        assert!(directory.path().join(BACKUP_SCRATCH).exists() && !directory.path().join("lock").exists());
    }
}

#[test]
fn a_raised_format_outlasts_an_upgrade() {
    let directory = directory_with("release", "0.4.9 1\n");
    macula_files::upgrade::raise_format(directory.path()).unwrap();
    start(&directory);
    assert_eq!(macula_files::upgrade::read_release(directory.path()).unwrap().1, 2);
}

#[test]
fn withdrawn_passwords_are_forgotten_only_after_a_release_that_ignores_them() {
    for (release, is_kept) in [("0.4.0 1\n", false), ("99.0.0 1\n", true)] {
        let directory = directory_with("release", release);
        let files = ["withdrawn-users.json", "withdrawn-users.json.copy"].map(|it| directory.path().join(it));
        files.iter().for_each(|file| fs::write(file, "").unwrap());
        start(&directory);
        assert_eq!(files.map(|file| file.exists()), [is_kept; 2], "{release}");
    }
}
