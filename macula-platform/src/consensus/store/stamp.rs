//! How far an open store was written, in a small file beside it: a backup that is copied over newer files is told by it.
//!
//! ```text
//!   groups.redb.stamp.new ── says which opening and record it is of, and when it was made itself ── renamed ──▶ groups.redb.stamp
//! ```
//!
//! A copy that is written over a store's file leaves it the same file, whose birth tells nothing. But a stamp is a new file each time, and
//! names its own birth:
//!
//! - A copy of an older stamp, whether written over the last one or put in its place, names another birth than it has.
//! - If the stamp was not copied with the rest, it is of an opening that the copy does not know, or of a record that it does not reach.
//!
//! Nobody syncs a stamp. After a loss of power there may be an older one, which is right as well, or an empty one, which says nothing.

use std::fs::{self, File, Metadata};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, UNIX_EPOCH};

use super::file::NEW;
use super::journal::Start;
use super::writer::now;
use crate::storage::beside;

/// The name of the file, behind the store's.
const STAMP: &str = ".stamp";

/// Between two stamps. What is written between a backup and the next stamp is not missed in it, so this is short.
const PAUSE_MIN: Duration = Duration::from_millis(if cfg!(test) { 10 } else { 50 });

/// Nor is there a new stamp before so many times as long have passed as the last one took: a disk may have to write something else first.
const PAUSE: u32 = 50;

/// For people who look at it.
const TEXT: &str = "It tells a backup that was copied over newer files from them.";

/// What the file says.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Stamp {
    /// Drawn each time the store is opened.
    pub opening: u64,
    /// The journal's records before this one were synced.
    pub record: u64,
    /// When the file was made, see [`birth`]; 0 if the file system does not know.
    pub birth: u64,
}

/// A stamp with the birth that its file has, whatever it says.
#[derive(Clone, Copy, Debug)]
pub(super) struct Found {
    pub stamp: Stamp,
    /// It says something else.
    pub is_copy: bool,
}

/// What a store knows of its stamps.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Known {
    /// The one that was there when the store was opened last. It stays where no new one can be written.
    pub before: Stamp,
    /// All later ones are of this opening.
    pub opening: u64,
    /// And of this journal.
    pub journal: u64,
}

impl Known {
    /// As it is kept in the store.
    pub(super) const fn numbers(self) -> [u64; 5] {
        let Self { before, opening, journal } = self;
        [before.opening, before.record, before.birth, opening, journal]
    }

    pub(super) const fn of([before, record, birth, opening, journal]: [u64; 5]) -> Self {
        Self { before: Stamp { opening: before, record, birth }, opening, journal }
    }

    /// Whether a store whose journal ends so has all that was written before the stamp.
    pub(super) fn covers(&self, found: &Found, end: Start) -> bool {
        // A store that was closed has all of its journal, and began another one.
        let is_reached = end.journal != self.journal || found.stamp.record <= end.number;
        let is_own = !found.is_copy && found.stamp.opening == self.opening;
        (is_own && is_reached) || found.stamp == self.before
    }
}

/// When a file was made, in nanoseconds since 1970, if the file system knows.
pub(super) fn birth(file: &Metadata) -> Option<u64> {
    u64::try_from(file.created().ok()?.duration_since(UNIX_EPOCH).ok()?.as_nanos()).ok()
}

/// The stamp beside a store, if there is one that can be read.
pub(super) fn find(store: &Path) -> Option<Found> {
    let path = beside(store, STAMP);
    let text = fs::read_to_string(&path).ok()?;
    let birth = birth(&fs::metadata(&path).ok()?).unwrap_or(0);
    let (numbers, _) = text.split_once('\n')?;
    let numbers: Vec<u64> =
        numbers.split(' ').map(|number| u64::from_str_radix(number, 16).ok()).collect::<Option<_>>()?;
    let [opening, record, said] = *numbers else { return None };
    let is_copy = said != 0 && birth != 0 && said != birth;
    Some(Found { stamp: Stamp { opening, record, birth }, is_copy })
}

/// Removes the stamp of a store that gives its place to another one.
pub(super) fn remove(store: &Path) -> io::Result<()> {
    match fs::remove_file(beside(store, STAMP)) {
        Err(cause) if cause.kind() != io::ErrorKind::NotFound => Err(cause),
        _ => Ok(()),
    }
}

/// Keeps the stamp of an open store.
#[derive(Debug)]
pub(super) struct Stamper {
    path: PathBuf,
    opening: u64,
    /// There is no new stamp before.
    next: Instant,
    /// Batches were written since the last one.
    is_behind: bool,
}

impl Stamper {
    pub(super) fn new(store: &Path, opening: u64) -> Self {
        Self { path: beside(store, STAMP), opening, next: now(), is_behind: false }
    }

    /// Batches were written, and the journal's records before this one are on the disk.
    pub(super) fn on_batches(&mut self, record: u64) {
        self.is_behind = true;
        if self.next <= now() {
            self.catch_up(record);
        }
    }

    /// How long whoever waits for batches may wait until there has to be a new stamp, if there has to be one.
    pub(super) fn due_in(&self) -> Option<Duration> {
        self.is_behind.then(|| self.next.saturating_duration_since(now()))
    }

    /// Stamps what was written. If that fails, it is tried again after the next batch.
    pub(super) fn catch_up(&mut self, record: u64) {
        let begun = now();
        if let Err(cause) = self.write(record) {
            tracing::debug!(path = %self.path.display(), %cause, "the store could not be stamped");
        }
        self.is_behind = false;
        self.next = now() + (begun.elapsed() * PAUSE).max(PAUSE_MIN);
    }

    fn write(&self, record: u64) -> io::Result<()> {
        let new = beside(&self.path, NEW);
        let written = || {
            let mut file = File::create_new(&new)?;
            macula_transport::file::adopt(&new);
            let birth = birth(&file.metadata()?).unwrap_or(0);
            file.write_all(format!("{:x} {record:x} {birth:x}\n{TEXT}\n", self.opening).as_bytes())?;
            fs::rename(&new, &self.path)
        };
        // What is left of a try that failed would have an older birth.
        written().inspect_err(|_| drop(fs::remove_file(&new)))
    }
}
