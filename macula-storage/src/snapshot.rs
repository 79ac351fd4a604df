//! Point-in-time snapshots of a directory whose files are in use.
//!
//! A snapshot shows the files as they would be if the process had been killed at one instant, which every store
//! survives. It copies nothing in advance:
//!
//! | The writer | The snapshot |
//! |---|---|
//! | replaces or deletes a file | keeps a hard link to the old one |
//! | appends to a file | ends at the old length |
//! | changes a file in place, through [`change_in_place`] | first saves the affected blocks that it has yet to read |
//!
//! The links and the saved blocks are in a scratch directory. Changes in place pause while the files are listed, and
//! the listing is repeated until two agree, so that it is consistent with the files of all other writers too.

mod frozen;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

pub use macula_files::sys::FileId;
use macula_files::sys::{create_private_once, inspect};
use parking_lot::{Mutex, RwLock};

pub use self::frozen::SnapshotFile;
use self::frozen::{Frozen, Original};

/// Maximum number of listings while changes pause. Only a file that grows regardless of the stores, such as a log,
/// keeps them from agreeing.
const LISTINGS_MAX: usize = 8;

/// The files of all snapshots in this process, by their id and the address of the value. Each change in place holds
/// the read lock.
static FROZEN: RwLock<BTreeMap<(FileId, usize), Arc<Frozen>>> = RwLock::new(BTreeMap::new());

/// The scratch directories of all snapshots in this process.
static SCRATCHES: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());

/// Number of names that this process has used in scratch directories, where earlier files may remain.
static NAMES: AtomicU64 = AtomicU64::new(0);

/// Runs `change`, which overwrites or truncates the `bytes` of a file, without affecting any snapshot.
///
/// If the old content cannot be saved, the snapshot fails and the change proceeds.
pub fn change_in_place<R>(file: FileId, bytes: Range<u64>, change: impl FnOnce() -> R) -> R {
    let all = FROZEN.read();
    for (_, frozen) in all.range((file, 0)..=(file, usize::MAX)) {
        frozen.preserve(bytes.clone());
    }
    change()
}

/// A snapshot whose instant has not been fixed yet.
#[derive(Debug)]
pub struct SnapshotDraft {
    root: PathBuf,
    is_excluded: fn(&Path) -> bool,
    files: BTreeMap<PathBuf, Listed>,
    scratch: Scratch,
    /// Number of listings so far.
    listings: usize,
}

#[derive(Debug)]
struct Listed {
    original: Original,
    /// A path in the scratch directory for the saved blocks.
    saved_path: PathBuf,
    id: FileId,
    metadata: Metadata,
    /// The last listing that included the file.
    listing: usize,
}

/// The files of a directory at one instant. Dropping it releases their space.
#[derive(Debug)]
pub struct Snapshot {
    files: BTreeMap<PathBuf, Arc<Frozen>>,
    _scratch: Scratch,
}

/// A directory that is deleted on drop.
#[derive(Debug)]
struct Scratch(PathBuf);

impl SnapshotDraft {
    /// Lists the regular files under `root`, following symbolic links, so that [`freeze`](Self::freeze) has little
    /// to do. `is_excluded` gets relative paths, and must exclude the directory `scratch`, which this creates.
    ///
    /// # Errors
    /// [`ErrorKind::AlreadyExists`] if another snapshot in this process uses `scratch`, or an error that names an
    /// unreadable file.
    pub fn new(root: &Path, scratch: &Path, is_excluded: fn(&Path) -> bool) -> io::Result<Self> {
        let scratch = Scratch::create(scratch)?;
        let mut draft =
            Self { root: root.to_owned(), is_excluded, files: BTreeMap::new(), scratch, listings: 0 };
        draft.list()?;
        Ok(draft)
    }

    /// Fixes the instant of the snapshot. Blocks all changes in place in this process while it lists the files.
    ///
    /// # Errors
    /// An error that names an unreadable file.
    pub fn freeze(mut self) -> io::Result<Snapshot> {
        let mut all = FROZEN.write();
        self.list()?;
        for _ in 1..LISTINGS_MAX {
            if !self.list()? {
                break;
            }
        }
        let freeze = |(path, listed): (PathBuf, Listed)| {
            (path, Arc::new(Frozen::new(listed.original, listed.id, listed.metadata, listed.saved_path)))
        };
        let files: BTreeMap<_, _> = self.files.into_iter().map(freeze).collect();
        all.extend(files.values().map(|frozen| (key(frozen), frozen.clone())));
        Ok(Snapshot { files, _scratch: self.scratch })
    }

    /// Updates the list of files, and returns whether it has changed.
    fn list(&mut self) -> io::Result<bool> {
        self.listings += 1;
        let root = FileId::at(&self.root).map_err(|error| about(&self.root, &error))?;
        let has_changed = self.list_directory(Path::new(""), &mut vec![root])?;
        let before = self.files.len();
        self.files.retain(|_, listed| listed.listing == self.listings);
        Ok(has_changed || self.files.len() != before)
    }

    /// Lists a directory recursively. `ancestors` includes the directory, and reveals a cycle of symbolic links.
    fn list_directory(&mut self, directory: &Path, ancestors: &mut Vec<FileId>) -> io::Result<bool> {
        let absolute = self.root.join(directory);
        let entries = fs::read_dir(&absolute).and_then(Iterator::collect::<io::Result<Vec<_>>>);
        let mut has_changed = false;
        for entry in entries.map_err(|error| about(&absolute, &error))? {
            let path = directory.join(entry.file_name());
            if (self.is_excluded)(&path) {
                continue;
            }
            let listed = match inspect(&entry.path()) {
                Ok((id, found)) if found.is_dir() && !ancestors.contains(&id) => {
                    ancestors.push(id);
                    let listed = self.list_directory(&path, ancestors);
                    ancestors.pop();
                    listed
                }
                Ok((id, found)) if found.is_file() => {
                    self.list_file(path, id, found).map_err(|error| about(&entry.path(), &error))
                }
                Ok(_) => Ok(false),
                Err(error) => Err(about(&entry.path(), &error)),
            };
            has_changed |= match listed {
                // The entry was deleted meanwhile, or is a dangling link.
                Err(error) if error.kind() == ErrorKind::NotFound => !entry.path().is_symlink(),
                listed => listed?,
            };
        }
        Ok(has_changed)
    }

    fn list_file(&mut self, path: PathBuf, id: FileId, found: Metadata) -> io::Result<bool> {
        if let Some(known) = self.files.get_mut(&path)
            && known.id == id
        {
            let has_changed = known.metadata.len() != found.len();
            known.metadata = found;
            known.listing = self.listings;
            return Ok(has_changed);
        }
        let link = self.scratch.0.join(NAMES.fetch_add(1, Relaxed).to_string());
        let saved_path = link.with_extension("saved");
        let source = fs::canonicalize(self.root.join(&path))?;
        // A link needs no file descriptor, but is impossible on another file system.
        let is_linked = fs::hard_link(&source, &link).is_ok();
        let file = File::open(if is_linked { &link } else { &source })?;
        let id = FileId::of(&file)?;
        let metadata = file.metadata()?;
        let original = if is_linked { Original::Linked(link) } else { Original::Open(file) };
        self.files.insert(path, Listed { original, saved_path, id, metadata, listing: self.listings });
        Ok(true)
    }
}

impl Snapshot {
    /// Returns the relative path and the content of each file, sorted by path. A file can be read only once.
    pub fn files(&self) -> impl Iterator<Item = (&Path, SnapshotFile<'_>)> {
        self.files.iter().map(|(path, frozen)| (path.as_path(), SnapshotFile(frozen)))
    }
}

impl Drop for Snapshot {
    fn drop(&mut self) {
        let mut all = FROZEN.write();
        for frozen in self.files.values() {
            all.remove(&key(frozen));
        }
    }
}

impl Scratch {
    fn create(path: &Path) -> io::Result<Self> {
        if !SCRATCHES.lock().insert(path.to_owned()) {
            return Err(ErrorKind::AlreadyExists.into());
        }
        // Windows may have refused to delete the previous directory while its files were open.
        let _ = fs::remove_dir_all(path);
        // On a full disk, a snapshot works without the directory as long as nothing is overwritten.
        let _ = create_private_once(path);
        macula_files::adopt(path);
        Ok(Self(path.to_owned()))
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
        SCRATCHES.lock().remove(&self.0);
    }
}

fn key(frozen: &Arc<Frozen>) -> (FileId, usize) {
    (frozen.id, Arc::as_ptr(frozen).addr())
}

fn about(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

#[cfg(test)]
#[path = "snapshot/snapshot_test.rs"]
mod tests;
