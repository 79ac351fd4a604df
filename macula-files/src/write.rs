//! Atomic replacement of small files, and detection of changes to them.

use std::fmt::Display;
use std::fs::{self, File, Metadata, OpenOptions};
use std::hash::{DefaultHasher, Hasher as _};
use std::io::{self, BufRead as _, BufReader, ErrorKind, Read as _, Write as _};
use std::path::{Path, PathBuf};

use crate::sys::{self, copy_attributes, copy_owner, is_group_irrelevant, sync_all};

/// Maximum length of a chain of symbolic links, the same as in Linux.
const LINKS_MAX: usize = 40;

/// Maximum number of bytes that [`digest`] reads. Larger files are rejected when they are loaded anyway.
const DIGESTED_BYTES_MAX: u64 = 64 << 20;

/// Replaces the content of a file, or creates it. Blocks until the content is on disk.
///
/// The content is written to a temporary file, which is then renamed over the old one. In the following
/// cases, the file is overwritten in place instead, which is not atomic:
///
/// - The file is a mount point, such as a single file mounted into a container.
/// - Its directory is not writable.
/// - This process can write to the file, but cannot give a new file the same owner and group.
///
/// ```
/// # let directory = tempfile::tempdir()?;
/// let path = directory.path().join("users");
/// macula_files::replace(&path, b"anna\n")?;
/// assert_eq!(std::fs::read(&path)?, b"anna\n");
/// # Ok::<(), std::io::Error>(())
/// ```
///
/// # Errors
/// Returns any I/O error, or [`ErrorKind::PermissionDenied`] if the file cannot be updated without changing
/// its owner.
pub fn replace(path: &Path, content: &[u8]) -> io::Result<()> {
    write(path, content, ForeignOwner::Refuse)
}

/// Like [`replace`], but for a file that only this program maintains.
///
/// If the file belongs to another user and is not writable, this process takes ownership, so that a node can
/// still save its state after a restore with `sudo cp`. The file's group may also change to avoid overwriting
/// in place, but only if the group's permissions equal those of other users.
///
/// # Errors
/// Returns any I/O error.
pub fn replace_own(path: &Path, content: &[u8]) -> io::Result<()> {
    write(path, content, ForeignOwner::TakeOver)
}

/// Replaces or creates a file of this program without waiting for the disk. After a power cut, it may be empty.
///
/// # Errors
/// Returns any I/O error.
pub fn replace_unsynced(path: &Path, content: &[u8]) -> io::Result<()> {
    let mut temporary = Temporary::beside(path)?;
    temporary.file.write_all(content)?;
    let Temporary { file, path: written } = temporary;
    drop(file);
    sys::rename(&written.0, path)
}

/// Creates a file atomically. Never replaces an existing file.
///
/// # Errors
/// Returns [`ErrorKind::AlreadyExists`] if the file exists, or any other I/O error.
pub fn create(path: &Path, content: &[u8]) -> io::Result<()> {
    let path = resolve(path)?;
    let temporary = Temporary::beside(&path)?;
    adopt(&temporary.path.0);
    let written = temporary.write(content)?;
    // Unlike a rename, a hard link fails if another process has created the file in the meantime.
    match fs::hard_link(&written.0, &path) {
        // FAT and exFAT have no hard links.
        Err(error) if error.kind() != ErrorKind::AlreadyExists => {
            let _lock = lock_directory(&path).ok_or(error)?;
            if fs::exists(&path)? {
                return Err(ErrorKind::AlreadyExists.into());
            }
            sys::rename(&written.0, &path)?;
        }
        linked => linked?,
    }
    drop(written);
    sync_directory(&path)
}

/// Creates an empty file that only its owner can read, and opens it for writing.
///
/// Unlike [`create`], this follows no symbolic link, and leaves the file to the user who created it.
///
/// # Errors
/// Returns [`ErrorKind::AlreadyExists`] if the file exists, or any other I/O error.
pub fn create_private_file(path: &Path) -> io::Result<File> {
    sys::create_private_file(path)
}

/// Transfers ownership of a file or directory from root to the owner of its parent directory.
///
/// This lets a service keep using its data directory after a command was run with `sudo`. It has no effect on
/// files that root does not own, or on file systems without ownership.
pub fn adopt(path: &Path) {
    sys::adopt(path, directory_of(path));
}

/// Creates a directory and its missing parents with owner-only access.
///
/// An existing directory keeps its mode. If other users can access it, this only logs a warning, because that
/// may be intended, for example for a group of operators.
///
/// # Errors
/// Fails if the directory cannot be created or inspected.
pub fn create_private(path: &Path) -> io::Result<()> {
    sys::create_private_directory(path)?;
    if sys::is_shared(path)? {
        let advice = sys::PRIVACY_ADVICE.directory;
        tracing::warn!(path = %path.display(), "other users can enter this private directory; {advice}");
    }
    Ok(())
}

/// Logs a warning if other users can read a key file.
pub fn warn_if_readable(path: &Path) {
    if sys::is_shared(path).is_ok_and(|is_shared| is_shared) {
        let advice = sys::PRIVACY_ADVICE.file;
        tracing::warn!(path = %path.display(), "other users can read this key file; {advice}");
    }
}

/// Like [`create_private`], but when run as root inside another user's directory, changes the owner of the new
/// directories to that user.
///
/// # Errors
/// As for [`create_private`].
pub fn create_adopted(path: &Path) -> io::Result<()> {
    let missing: Vec<&Path> = path.ancestors().take_while(|directory| !directory.exists()).collect();
    create_private(path)?;
    missing.into_iter().rev().for_each(adopt);
    Ok(())
}

/// Locks the directory that contains a file, following symbolic links, until the returned handle is dropped.
///
/// This serialises processes that read, modify and [`replace`] the same file, and leaves no lock file.
/// Returns `None` if the directory cannot be locked.
pub fn lock_directory(path: &Path) -> Option<File> {
    sys::lock_directory(directory_of(&resolve(path).ok()?)).ok()
}

/// Reads and parses an optional state file. `description` names the file's content in log messages.
///
/// Returns `None` if the file is missing or unreadable. A file that exceeds `bytes_max` or fails to parse is
/// renamed with the suffix `.broken`, and a warning is logged. Blocks on disk I/O.
pub fn load_or_quarantine<T, E: Display>(
    path: &Path,
    description: &'static str,
    bytes_max: u64,
    parse: impl FnOnce(&[u8]) -> Result<T, E>,
) -> Option<T> {
    let mut bytes = Vec::new();
    match File::open(path).and_then(|file| file.take(bytes_max + 1).read_to_end(&mut bytes)) {
        Err(error) if error.kind() == ErrorKind::NotFound => return None,
        Err(error) => {
            tracing::warn!(
                path = %path.display(),
                %error,
                "cannot read the file containing {description}; starting without it"
            );
            return None;
        }
        Ok(_) => {}
    }
    let parsed = if bytes.len() as u64 > bytes_max {
        Err(format!("it has more than {bytes_max} bytes"))
    } else {
        parse(&bytes).map_err(|error| error.to_string())
    };
    parsed
        .inspect_err(|error| {
            let mut aside = path.as_os_str().to_owned();
            aside.push(".broken");
            let moved = fs::rename(path, &aside).is_ok();
            tracing::warn!(
                path = %path.display(), %error, aside = %aside.display(), moved,
                "the file containing {description} is damaged; starting without it"
            );
        })
        .ok()
}

/// Returns a hash of a file's content, or `None` if it is not a readable regular file.
///
/// Size and modification time are not enough to detect a change. Copying over a file may preserve both, and
/// neither changes when a file becomes readable again.
pub fn digest(path: &Path) -> Option<u64> {
    // A pipe can be read only once, and opening it again may block forever.
    path.metadata().ok().filter(Metadata::is_file)?;
    let mut content = BufReader::new(File::open(path).ok()?.take(DIGESTED_BYTES_MAX));
    let mut hasher = DefaultHasher::new();
    loop {
        let read = content.fill_buf().ok()?;
        if read.is_empty() {
            return Some(hasher.finish());
        }
        hasher.write(read);
        let bytes = read.len();
        content.consume(bytes);
    }
}

/// Returns whether a path names a pipe or a device, such as the result of `<(command)`. Such a file can be
/// read only once, so validation code must not consume it.
pub fn is_pipe(path: &Path) -> bool {
    path.metadata().is_ok_and(|found| !found.is_file() && !found.is_dir())
}

/// The behaviour when a file is not writable and this process cannot preserve its owner or group.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ForeignOwner {
    Refuse,
    TakeOver,
}

fn write(path: &Path, content: &[u8], foreign: ForeignOwner) -> io::Result<()> {
    let path = resolve(path)?;
    let old = match fs::metadata(&path) {
        Ok(old) if old.is_file() => Some(old),
        Ok(_) => return Err(io::Error::new(ErrorKind::InvalidInput, "it is not a regular file")),
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        Err(error) => return Err(error),
    };
    let is_read_only = |error: &io::Error| {
        matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem)
    };
    let temporary = match Temporary::beside(&path) {
        Err(error) if old.is_some() && is_read_only(&error) => return overwrite(&path, content),
        created => created?,
    };
    match &old {
        None => adopt(&temporary.path.0),
        Some(old) => {
            // After `chown -R USER`, files often belong to a group that USER is not a member of. State must
            // still be saved atomically in that case.
            let may_change_group =
                foreign == ForeignOwner::TakeOver && is_group_irrelevant(old, &temporary.file);
            if let Err(refusal) = copy_owner(old, &temporary.file)
                && !may_change_group
            {
                match overwrite(&path, content) {
                    Err(error) if error.kind() == ErrorKind::PermissionDenied => {}
                    written => return written,
                }
                if foreign == ForeignOwner::Refuse {
                    return Err(refusal);
                }
            } else {
                copy_attributes(&path, &temporary.file, &temporary.path.0);
                // Some file systems (FAT) refuse to set a mode, and give all files the same one.
                if temporary.file.metadata()?.permissions() != old.permissions() {
                    temporary.file.set_permissions(old.permissions())?;
                }
            }
        }
    }
    let written = temporary.write(content)?;
    match sys::rename(&written.0, &path) {
        Err(error) if old.is_some() && error.kind() == ErrorKind::ResourceBusy => overwrite(&path, content),
        renamed => renamed.and_then(|()| sync_directory(&path)),
    }
}

/// Overwrites a file in place. It is truncated only after writing, so that readers never find it empty.
fn overwrite(path: &Path, content: &[u8]) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).open(path)?;
    file.write_all(content)?;
    file.set_len(content.len() as u64)?;
    sync_all(&file)
}

/// Follows symbolic links, even if the final target does not exist yet.
fn resolve(path: &Path) -> io::Result<PathBuf> {
    let mut path = path.to_owned();
    for _ in 0..LINKS_MAX {
        let Ok(target) = fs::read_link(&path) else { return Ok(path) };
        path = directory_of(&path).join(target);
    }
    Err(io::Error::other("too many levels of symbolic links"))
}

fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Syncs the parent directory, to make the file's new name durable. Skips the sync if the directory is not
/// readable.
pub(crate) fn sync_directory(path: &Path) -> io::Result<()> {
    match sys::sync_directory(directory_of(path)) {
        Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(()),
        synced => synced,
    }
}

/// A private file with a random name.
struct Temporary {
    file: File,
    path: TemporaryPath,
}

/// The name of a [`Temporary`], which is unlinked on drop.
struct TemporaryPath(PathBuf);

impl Temporary {
    fn beside(target: &Path) -> io::Result<Self> {
        let path = directory_of(target).join(format!(".macula-{:016x}.tmp", rand::random::<u64>()));
        Ok(Self { file: sys::create_private_file(&path)?, path: TemporaryPath(path) })
    }

    /// Writes, syncs and closes the file. On Windows, readers could not open it before it is closed.
    fn write(mut self, content: &[u8]) -> io::Result<TemporaryPath> {
        self.file.write_all(content)?;
        sync_all(&self.file)?;
        Ok(self.path)
    }
}

impl Drop for TemporaryPath {
    fn drop(&mut self) {
        // This fails harmlessly if the file has been renamed.
        let _ = fs::remove_file(&self.0);
    }
}

#[cfg(test)]
#[cfg(unix)]
#[path = "write_test.rs"]
mod tests;
