//! A small file that records how far the store was written, to detect a backup copied over newer files.
//!
//! Overwriting the store's file with a backup does not change its [generation](file_generation). The stamp, however,
//! is a new file each time: it is written as `groups.redb.stamp.new` and then renamed. It contains an id that is
//! chosen each time the store is opened, the journal position and its own generation.
//!
//! - If an older stamp is restored, the generation in it differs from that of the file.
//! - If the stamp is not restored with the other files, it refers to an id or a record that the backup lacks.
//!
//! A restore goes undetected if it loses only the writes since the last stamp. The store is therefore stamped at its
//! first write, once a minute while it is busy, when it becomes idle and when it is closed.
//!
//! Stamps are not synced. A power loss may leave an older stamp, which is also valid, or an empty one, which
//! is ignored.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::Instant;

use macula_files::sys::{file_generation, sync_all};
use macula_storage::{discard_staged, staging_path, with_suffix};

use crate::clock::now;
use crate::journal::JournalPosition;
use crate::upkeep::UPKEEP_INTERVAL;

/// Suffix of the stamp file.
const STAMP: &str = ".stamp";

/// Explanation in the file, for operators.
const TEXT: &str = "This file is used to detect a backup that was copied over newer files.";

/// Content of a stamp file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Stamp {
    /// Random id, chosen each time the store is opened.
    pub opening: u64,
    /// All journal records before this number were synced.
    pub record: u64,
    /// The [generation](file_generation) of the file, or 0 if the file system does not record it.
    pub generation: u64,
}

/// A stamp read from disk, with the actual generation of its file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StampFile {
    pub stamp: Stamp,
    /// Whether the generation written in the file differs from the actual one.
    pub is_copy: bool,
}

/// The stamps that a store accepts as its own.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct AcceptedStamps {
    /// The stamp that was found when the store was last opened. It remains on disk if no new stamp can be
    /// written.
    pub before: Stamp,
    /// The id in all stamps written since the store was last opened.
    pub opening: u64,
    /// Id of the journal that later stamps refer to.
    pub journal: u64,
}

impl AcceptedStamps {
    /// Returns the stored representation.
    pub(crate) const fn numbers(self) -> [u64; 5] {
        let Self { before, opening, journal } = self;
        [before.opening, before.record, before.generation, opening, journal]
    }

    pub(crate) const fn of([before, record, generation, opening, journal]: [u64; 5]) -> Self {
        Self { before: Stamp { opening: before, record, generation }, opening, journal }
    }

    /// Returns whether a store whose journal ends at `end` contains everything written before the stamp.
    pub(crate) fn covers(&self, found: &StampFile, end: JournalPosition) -> bool {
        // After a clean shutdown, the tables contain the whole journal and a new journal is started.
        let is_reached = end.journal != self.journal || found.stamp.record <= end.number;
        let is_own = !found.is_copy && found.stamp.opening == self.opening;
        (is_own && is_reached) || found.stamp == self.before
    }
}

/// Reads a store's stamp. Returns `None` if it is missing or invalid.
pub(crate) fn find(store: &Path) -> Option<StampFile> {
    let path = with_suffix(store, STAMP);
    let text = fs::read_to_string(&path).ok()?;
    let actual = file_generation(&path).unwrap_or(0);
    let (numbers, _) = text.split_once('\n')?;
    let numbers: Vec<u64> =
        numbers.split(' ').map(|number| u64::from_str_radix(number, 16).ok()).collect::<Option<_>>()?;
    let [opening, record, recorded] = *numbers else { return None };
    let is_copy = recorded != 0 && actual != 0 && recorded != actual;
    Some(StampFile { stamp: Stamp { opening, record, generation: actual }, is_copy })
}

/// Removes the stamp of a store that is being replaced.
pub(crate) fn remove(store: &Path) -> io::Result<()> {
    match fs::remove_file(with_suffix(store, STAMP)) {
        Err(cause) if cause.kind() != io::ErrorKind::NotFound => Err(cause),
        _ => Ok(()),
    }
}

/// Marks the closed [`RedbStore`](super::RedbStore) at `store` as restored from a backup, also on a file system that
/// records no creation times. Its voters then confirm their data with their groups before they vote.
///
/// # Errors
/// The system's error if the mark cannot be written.
#[allow(clippy::disallowed_methods, reason = "the random number is only an identifier")]
pub fn mark_restored(store: &Path) -> io::Result<()> {
    let stamper = Stamper::new(store, rand::random());
    stamper.write(0)?;
    sync_all(&File::options().write(true).open(&stamper.path)?)
}

/// Updates the stamp of an open store.
#[derive(Debug)]
pub(crate) struct Stamper {
    path: PathBuf,
    opening: u64,
    /// Time from which a write causes a stamp.
    next: Instant,
    /// Whether batches were written since the last stamp.
    is_behind: bool,
}

impl Stamper {
    pub(crate) fn new(store: &Path, opening: u64) -> Self {
        Self { path: with_suffix(store, STAMP), opening, next: now(), is_behind: false }
    }

    /// Notes that batches were written and that all journal records before `record` are durable.
    pub(crate) fn on_batches(&mut self, record: u64) {
        self.is_behind = true;
        if self.next <= now() {
            self.catch_up(record);
        }
    }

    pub(crate) const fn is_behind(&self) -> bool {
        self.is_behind
    }

    /// Writes a stamp, unless the last one is up to date.
    pub(crate) fn catch_up(&mut self, record: u64) {
        if !self.is_behind {
            return;
        }
        if let Err(cause) = self.write(record) {
            tracing::debug!(path = %self.path.display(), %cause, "failed to write the store's stamp file");
        }
        self.is_behind = false;
        self.next = now() + UPKEEP_INTERVAL;
    }

    fn write(&self, record: u64) -> io::Result<()> {
        let new = staging_path(&self.path);
        let written = || {
            let mut file = File::create_new(&new)?;
            macula_files::adopt(&new);
            let generation = file_generation(&new).unwrap_or(0);
            file.write_all(format!("{:x} {record:x} {generation:x}\n{TEXT}\n", self.opening).as_bytes())?;
            macula_files::sys::rename(&new, &self.path)
        };
        // Remove the file on failure, since a leftover would have an outdated generation.
        written().inspect_err(|_| discard_staged(&self.path))
    }
}
