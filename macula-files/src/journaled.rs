//! Files whose small changes are appended to a journal, so that the cost of a change does not grow with the file.
//!
//! ```text
//!   FILE.journal:  record │ record │ …
//!   record:        length of the change (4, little-endian) │ checksum (8) │ change
//! ```
//!
//! The checksum also covers the file's content, so a journal never applies to another version of the file.

use std::fs;
use std::io::{self, ErrorKind, Write as _};
use std::path::{Path, PathBuf};

use sha2::{Digest as _, Sha256};

use crate::sys::{private_options, sync_data};
use crate::upgrade::is_confirmed;
use crate::write::{create, replace_own, sync_directory};

/// Size below which a file is always replaced, since an append writes a few pages too.
const JOURNALED_BYTES_MIN: u64 = 16 << 10;

const CHECKSUM_BYTES: usize = 8;

/// A file of this program, and the changes since it was last replaced. All methods block on disk I/O.
///
/// The caller defines the format of a change. Losing the journal must be no worse than finding an older file. Earlier
/// releases ignore it, so the caller replaces a file that [has one](Self::has_journal) when the node starts.
///
/// ```
/// # use macula_files::JournaledFile;
/// # let directory = tempfile::tempdir()?;
/// let mut file = JournaledFile::new(directory.path().join("names"), directory.path());
/// if !file.append(b"ben\n") {
///     file.replace(b"anna\nben\n")?;
/// }
///
/// let content = std::fs::read(file.path())?;
/// assert_eq!([content.clone(), file.changes(&content).concat()].concat(), b"anna\nben\n");
/// # Ok::<(), std::io::Error>(())
/// ```
#[derive(Debug)]
pub struct JournaledFile {
    path: PathBuf,
    data_dir: PathBuf,
    /// `None` until the file has been replaced, and after a failure.
    written: Option<Written>,
}

#[derive(Debug)]
struct Written {
    /// The state after hashing the file's content.
    hasher: Sha256,
    file_bytes: u64,
    journal_bytes: u64,
}

impl JournaledFile {
    /// Creates a handle to the file at `path`, which need not exist and lies within `data_dir`.
    pub fn new(path: impl Into<PathBuf>, data_dir: &Path) -> Self {
        Self { path: path.into(), data_dir: data_dir.into(), written: None }
    }

    /// Returns the path of the file itself.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns whether the file has a journal.
    pub fn has_journal(&self) -> bool {
        self.journal().exists()
    }

    /// Returns the changes that follow `content`, which was read from the file, up to the first damaged one.
    pub fn changes(&self, content: &[u8]) -> Vec<Vec<u8>> {
        let path = self.journal();
        let journal = match fs::read(&path) {
            Ok(journal) => journal,
            Err(error) => {
                if error.kind() != ErrorKind::NotFound {
                    tracing::warn!(path = %path.display(), %error, "cannot read a journal; starting without it");
                }
                return Vec::new();
            }
        };
        let hasher = Sha256::new_with_prefix(content);
        let mut changes = Vec::new();
        let mut rest = &journal[..];
        while let Some((change, later)) = split_record(&hasher, rest) {
            changes.push(change.to_vec());
            rest = later;
        }
        if !rest.is_empty() {
            tracing::warn!(path = %path.display(), bytes = rest.len(), "ignoring the invalid end of a journal");
        }
        changes
    }

    /// Appends a change to the journal, and waits until it is on disk.
    ///
    /// Returns `false` if the caller has to [`replace`](Self::replace) the file instead. That is the case for the first
    /// write, for a small file, once the journal is as large as the file, after any failure, and until an upgrade
    /// [is confirmed](is_confirmed).
    #[must_use]
    pub fn append(&mut self, change: &[u8]) -> bool {
        let Some((mut written, length)) = self.written.take().zip(u32::try_from(change.len()).ok()) else {
            return false;
        };
        let record = [&length.to_le_bytes()[..], &checksum(&written.hasher, change), change].concat();
        let journal_bytes = written.journal_bytes + record.len() as u64;
        let is_worthwhile = written.file_bytes >= JOURNALED_BYTES_MIN && journal_bytes <= written.file_bytes;
        if !is_worthwhile || !is_confirmed(&self.data_dir) {
            return false;
        }
        if let Err(error) = self.write_record(&written, &record) {
            tracing::debug!(path = %self.path.display(), %error, "could not append to a file's journal");
            return false;
        }
        written.journal_bytes = journal_bytes;
        self.written = Some(written);
        true
    }

    /// Replaces the file as [`replace_own`] does, and removes its journal.
    ///
    /// # Errors
    /// Returns any I/O error.
    pub fn replace(&mut self, content: &[u8]) -> io::Result<()> {
        self.written = None;
        replace_own(&self.path, content)?;
        match fs::remove_file(self.journal()) {
            Ok(()) => sync_directory(&self.path)?,
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
        let hasher = Sha256::new_with_prefix(content);
        self.written = Some(Written { hasher, file_bytes: content.len() as u64, journal_bytes: 0 });
        Ok(())
    }

    fn write_record(&self, written: &Written, record: &[u8]) -> io::Result<()> {
        let changed = || io::Error::other("another program has changed it");
        if fs::metadata(&self.path)?.len() != written.file_bytes {
            return Err(changed());
        }
        if written.journal_bytes == 0 {
            return create(&self.journal(), record);
        }
        let mut journal = private_options().append(true).open(self.journal())?;
        if journal.metadata()?.len() != written.journal_bytes {
            return Err(changed());
        }
        journal.write_all(record)?;
        sync_data(&journal)
    }

    fn journal(&self) -> PathBuf {
        let mut path = self.path.clone().into_os_string();
        path.push(".journal");
        path.into()
    }
}

/// Returns the change in the first record of `journal`, and the later records.
fn split_record<'a>(hasher: &Sha256, journal: &'a [u8]) -> Option<(&'a [u8], &'a [u8])> {
    let (length, rest) = journal.split_first_chunk()?;
    let (stored, rest) = rest.split_first_chunk()?;
    let (change, later) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
    (*stored == checksum(hasher, change)).then_some((change, later))
}

fn checksum(hasher: &Sha256, change: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let digest = hasher.clone().chain_update(change).finalize();
    std::array::from_fn(|index| digest[index])
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;
    use crate::upgrade::{HOLD_FILE, TRIAL_FILE};

    const LARGE: [u8; JOURNALED_BYTES_MIN as usize] = [7; _];

    fn with_two_changes() -> (JournaledFile, TempDir) {
        let directory = tempfile::tempdir().unwrap();
        let mut file = JournaledFile::new(directory.path().join("file"), directory.path());
        file.replace(&LARGE).unwrap();
        assert!(file.append(b"one") && file.append(b"two"));
        (file, directory)
    }

    #[test]
    fn the_writes_for_a_growing_file_are_proportional_to_its_size() {
        let directory = tempfile::tempdir().unwrap();
        let mut file = JournaledFile::new(directory.path().join("file"), directory.path());
        let mut content = LARGE.to_vec();
        let mut written_bytes = 0;
        for number in 0..200 {
            let change = [number; 1_000];
            content.extend(change);
            if file.append(&change) {
                written_bytes += change.len();
            } else {
                file.replace(&content).unwrap();
                written_bytes += content.len();
            }
            let stored = fs::read(file.path()).unwrap();
            assert!([stored.clone(), file.changes(&stored).concat()].concat() == content);
        }
        assert!(written_bytes < 3 * content.len(), "{written_bytes}");
    }

    #[test]
    fn a_small_file_has_no_journal() {
        let (mut file, _directory) = with_two_changes();
        file.replace(&LARGE[1..]).unwrap();
        assert!(!file.append(b"three") && !file.has_journal());
    }

    #[test]
    fn a_journal_ends_at_a_torn_record_and_applies_only_to_its_own_file() {
        let (file, directory) = with_two_changes();
        assert_eq!(file.changes(&LARGE), [b"one", b"two"]);
        assert!(file.changes(&LARGE[1..]).is_empty());
        let journal = fs::read(file.journal()).unwrap();
        for at in journal.len() / 2..journal.len() {
            let mut flipped = journal.clone();
            flipped[at] ^= 1;
            for damaged in [&journal[..at], &flipped] {
                fs::write(file.journal(), damaged).unwrap();
                assert_eq!(file.changes(&LARGE), [b"one"], "byte {at}");
            }
        }
        let mut reopened = JournaledFile::new(file.path(), directory.path());
        assert!(!reopened.append(b"three"), "it would follow the torn record");
    }

    #[test]
    fn nothing_is_appended_until_an_upgrade_is_confirmed() {
        for name in [HOLD_FILE, TRIAL_FILE] {
            let (mut file, directory) = with_two_changes();
            fs::write(directory.path().join(name), "").unwrap();
            assert!(!file.append(b"three"));
            file.replace(&LARGE).unwrap();
            assert!(!file.append(b"four") && !file.has_journal());
        }
    }

    #[test]
    fn a_file_is_replaced_once_another_program_has_changed_it_or_its_journal() {
        for select in [|file: &JournaledFile| file.path.clone(), JournaledFile::journal] {
            for damage in [|path| fs::remove_file(path), |path: PathBuf| fs::write(path, "x")] {
                let (mut file, _directory) = with_two_changes();
                damage(select(&file)).unwrap();
                assert!(!file.append(b"three"));
                file.replace(&LARGE).unwrap();
                assert!(file.append(b"four"));
                assert_eq!(file.changes(&LARGE), [b"four"]);
            }
        }
    }
}
