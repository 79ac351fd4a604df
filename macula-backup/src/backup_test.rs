use std::fs;
#[cfg(unix)]
use std::os::unix::fs::PermissionsExt as _;

use macula_transport::Identity;
use sha2::{Digest as _, Sha256};
use tempfile::TempDir;

use super::*;
use crate::{BackupReader, RestoreOptions, Restored};

fn config(directory: &Path) -> Config {
    let config = Config::builder().set("node.data_dir", directory.display());
    config.set("gateway.users_file", "/etc/macula/users").build().unwrap()
}

/// Returns a temporary directory and the backup of a stopped node in it that has these files besides its key.
fn backup_of(names: &[&str]) -> (TempDir, Vec<u8>) {
    let temp = tempfile::tempdir().unwrap();
    let data = DataDir::open(temp.path().join("old")).unwrap();
    Identity::load_or_create(data.key_file()).unwrap();
    for name in names {
        let path = data.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, name).unwrap();
    }
    drop(data);
    let mut file = Vec::new();
    Backup::of_stopped(&config(&temp.path().join("old"))).unwrap().write_to(&mut file).unwrap();
    (temp, file)
}

fn restore(file: &[u8], target: &Path) -> Result<Restored, BackupError> {
    BackupReader::open(file)?.restore(target, RestoreOptions::default())
}

fn verify(file: &[u8]) -> Result<Manifest, BackupError> {
    BackupReader::open(file)?.verify()
}

/// Builds an archive with valid checksums from a manifest and entries with any name and type.
fn archive(manifest: &Manifest, entries: &[(&str, tar::EntryType)]) -> Vec<u8> {
    let mut builder = tar::Builder::new(Vec::new());
    let mut checksums = Vec::new();
    let mut append = |name: &str, kind, content: &[u8]| {
        let mut header = tar::Header::new_gnu();
        let path = format!("macula-backup/{name}");
        header.as_old_mut().name[..path.len()].copy_from_slice(path.as_bytes());
        header.set_entry_type(kind);
        header.set_size(content.len() as u64);
        header.set_mode(0o600);
        header.set_cksum();
        builder.append(&header, content).unwrap();
        format::checksum_line(Path::new(name), Sha256::new_with_prefix(content))
    };
    let json = serde_json::to_vec(&Manifest { files: entries.len() as u64, ..manifest.clone() }).unwrap();
    checksums.extend(append("manifest.json", tar::EntryType::Regular, &json));
    for (name, kind) in entries {
        checksums.extend(append(name, *kind, b""));
    }
    append("SHA256SUMS", tar::EntryType::Regular, &checksums);
    builder.into_inner().unwrap()
}

#[test]
fn unknown_files_are_restored_and_transient_ones_are_not() {
    let name = if cfg!(windows) { "name" } else { "name\\with\nbreak" };
    let long = format!("deep/{}/{name}", "x".repeat(200));
    let (temp, file) = backup_of(&["later.json", &long, "state.redb.reserve"]);
    let target = temp.path().join("new/node");
    let manifest = restore(&file, &target).unwrap().manifest;
    assert_eq!(manifest.files, 3);
    let external: Vec<_> = manifest.external_files.into_iter().map(|file| file.path).collect();
    assert_eq!(external, [std::path::absolute("/etc/macula/users").unwrap()]);
    assert_eq!(fs::read_to_string(target.join(&long)).unwrap(), long);
    #[cfg(unix)]
    assert_eq!(fs::metadata(target.join("node.key")).unwrap().permissions().mode() & 0o777, 0o600);
    let mut names: Vec<_> = fs::read_dir(&target).unwrap().map(|it| it.unwrap().file_name()).collect();
    names.sort();
    assert_eq!(names, ["deep", "later.json", "lock", "node.key", "restored.json"]);
}

#[test]
fn every_truncation_and_every_changed_byte_is_detected() {
    let (_temp, file) = backup_of(&["a"]);
    for length in 1..file.len() {
        let error = verify(&file[..length]).unwrap_err();
        assert!(matches!(error, BackupError::Truncated(at) if at == length as u64), "{length}: {error}");
        let mut changed = file.clone();
        changed[length] ^= 1;
        assert!(verify(&changed).is_err(), "byte {length}");
    }
    assert!(verify(&[file.as_slice(), &[0; 9_000]].concat()).is_ok());
    assert!(verify(&file.repeat(2)).unwrap_err().to_string().contains("other data follows"));
}

#[test]
fn a_failed_restore_names_the_cause_and_leaves_nothing() {
    let (temp, file) = backup_of(&["payload"]);
    let manifest = verify(&file).unwrap();
    let mut damaged = file.clone();
    damaged[file.chunks(512).position(|block| block.starts_with(b"payload")).unwrap() * 512] = b'P';
    let regular = tar::EntryType::Regular;
    for (input, cause) in [
        (damaged, "data/payload does not match its checksum"),
        (file[..file.len() - 2_000].to_vec(), "truncated"),
        (Vec::new(), "it is empty"),
        (b"\x1f\x8b\x08".to_vec(), "truncated"),
        (b"BZh".to_vec(), "bzip2"),
        (b"hello".repeat(200), "not a tar archive"),
        (archive(&Manifest { format: 2, ..manifest.clone() }, &[]), "newer release"),
        (archive(&Manifest { version: "99.0.0".into(), ..manifest.clone() }, &[]), "Macula 99.0.0"),
        (archive(&manifest, &[("data/../../../escaped", regular)]), "unexpected entry"),
        (archive(&manifest, &[("data/restore.verified/a", regular)]), "unexpected entry"),
        (archive(&manifest, &[("data/link", tar::EntryType::Symlink)]), "unexpected entry"),
        (archive(&manifest, &[("data/a", regular), ("data/a", regular)]), "exists"),
    ] {
        let error = restore(&input, &temp.path().join("new/node")).unwrap_err().to_string();
        assert!(error.contains(cause), "{cause}: {error}");
        assert_eq!(fs::read_dir(temp.path()).unwrap().count(), 1, "{cause}");
    }
}

#[test]
fn a_compressed_backup_is_verified_to_its_last_byte() {
    let (_temp, file) = backup_of(&["a"]);
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(&file).unwrap();
    let mut compressed = encoder.finish().unwrap();
    assert_eq!(verify(&compressed).unwrap(), verify(&file).unwrap());
    for length in 2..compressed.len() {
        assert!(matches!(verify(&compressed[..length]), Err(BackupError::Truncated(_))), "{length}");
    }
    *compressed.last_mut().unwrap() ^= 1;
    assert!(matches!(verify(&compressed), Err(BackupError::Damaged(_))));
}

#[test]
fn a_stopped_node_is_backed_up_under_its_last_name() {
    let (temp, _) = backup_of(&[]);
    let name = |directory: &Path| Backup::of_stopped(&config(directory)).unwrap().manifest.node_name;
    let directory = temp.path().join("macula/server");
    fs::create_dir(temp.path().join("macula")).unwrap();
    fs::rename(temp.path().join("old"), &directory).unwrap();
    assert_eq!(name(&directory), "server");
    DataDir::open(&directory).unwrap().record_name("cloud");
    assert_eq!(name(&directory), "cloud");
}

#[test]
fn names_are_the_same_on_every_system() {
    let (_temp, file) = backup_of(&["links/garden"]);
    let text = String::from_utf8_lossy(&file);
    assert!(text.contains("macula-backup/data/links/garden\0") && text.contains("  data/links/garden\n"));
}

#[cfg(windows)]
#[test]
fn names_with_another_meaning_on_windows_are_refused() {
    let (temp, file) = backup_of(&[]);
    for name in [r"data/a\b", "data/a:stream", "data/C:", "data/a."] {
        let input = archive(&verify(&file).unwrap(), &[(name, tar::EntryType::Regular)]);
        let error = restore(&input, &temp.path().join("new")).unwrap_err().to_string();
        assert!(error.contains("not a valid file name"), "{name}: {error}");
    }
}

#[test]
fn a_restore_overwrites_nothing() {
    let (temp, file) = backup_of(&[]);
    assert!(matches!(restore(&file, &temp.path().join("old")), Err(BackupError::HoldsNode(_))));
    assert!(matches!(restore(&file, temp.path()), Err(BackupError::NotEmpty(_))));
    let volume = temp.path().join("volume");
    fs::create_dir_all(volume.join("lost+found")).unwrap();
    restore(&file, &volume).unwrap();
}

#[test]
fn a_missing_node_is_not_created_by_its_backup() {
    let temp = tempfile::tempdir().unwrap();
    for directory in [temp.path(), &temp.path().join("missing")] {
        assert!(matches!(Backup::of_stopped(&config(directory)), Err(BackupError::NoNode(_))));
    }
    assert_eq!(fs::read_dir(temp.path()).unwrap().count(), 0);
}

#[test]
fn backup_of_a_later_release_is_intact_but_not_restorable() {
    let manifest = verify(&backup_of(&[]).1).unwrap();
    for version in ["99.0.0", "0.2.0+99.0.0"] {
        let file = archive(&Manifest { version: version.into(), ..manifest.clone() }, &[]);
        assert_eq!(BackupReader::open(&file[..]).unwrap().verify_integrity().unwrap().version, "99.0.0");
        assert!(matches!(verify(&file), Err(BackupError::Newer(_))), "{version}");
    }
}
