//! File operations that differ between operating systems, for all of Macula's crates.

#[cfg_attr(unix, path = "sys/unix.rs")]
#[cfg_attr(windows, path = "sys/windows.rs")]
mod os;

use std::fs::{File, Metadata, OpenOptions};
use std::io;
use std::path::Path;
use std::time::UNIX_EPOCH;

pub(crate) use self::os::{
    PRIVACY_ADVICE, adopt, copy_attributes, copy_owner, create_private_directory, create_private_file,
    is_group_irrelevant, is_shared, lock_directory,
};

/// An amount of disk space, which can exceed 4 GiB on any machine. It is `usize` wherever that type has 64 bits.
#[cfg(target_pointer_width = "64")]
pub type DiskBytes = usize;

/// An amount of disk space, which can exceed 4 GiB on any machine. It is `usize` wherever that type has 64 bits.
#[cfg(not(target_pointer_width = "64"))]
pub type DiskBytes = u64;

/// Instructions for making a file or a directory private.
pub(crate) struct PrivacyAdvice {
    pub(crate) file: &'static str,
    pub(crate) directory: &'static str,
}

/// The identity of a file, which is the same under all of its names. It is unique as long as the file is open.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FileId {
    volume: u64,
    index: u64,
}

impl FileId {
    /// Returns the id of an open file.
    ///
    /// # Errors
    /// The system's error.
    pub fn of(file: &File) -> io::Result<Self> {
        os::file_id(file)
    }

    /// Returns the id of the file or directory at `path`, following symbolic links.
    ///
    /// # Errors
    /// The system's error.
    pub fn at(path: &Path) -> io::Result<Self> {
        Ok(inspect(path)?.0)
    }
}

/// The size of a file system.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    /// The capacity, which some file systems report as 0.
    pub total_bytes: u64,
    /// The space that is available to unprivileged users.
    pub free_bytes: u64,
}

impl DiskSpace {
    /// Measures the file system that holds `directory`.
    ///
    /// # Errors
    /// The system's error.
    pub fn of(directory: &Path) -> io::Result<Self> {
        os::disk_space(directory)
    }

    /// Returns the free space, or `None` if the file system reports no size.
    pub fn known_free_bytes(self) -> Option<u64> {
        (self.total_bytes > 0).then_some(self.free_bytes)
    }
}

/// Returns the id and the metadata of one file, even if `path` is being replaced. Follows symbolic links.
///
/// # Errors
/// The system's error.
pub fn inspect(path: &Path) -> io::Result<(FileId, Metadata)> {
    os::inspect(path)
}

/// Returns a number that a file keeps when it is renamed or overwritten, and that a copy of it does not have. Returns
/// `None` if the file is missing, or if its file system has no such number.
///
/// On Linux, which reuses inode numbers, this is the creation time in nanoseconds since the Unix epoch. On macOS and
/// Windows it is the file's index, because programs there restore creation times, and Windows gives a new file the
/// creation time of a recent one with the same name.
pub fn file_generation(path: &Path) -> Option<u64> {
    let (id, metadata) = inspect(path).ok()?;
    if cfg!(any(windows, target_vendor = "apple")) {
        return Some(id.index);
    }
    metadata.created().ok()?.duration_since(UNIX_EPOCH).ok()?.as_nanos().try_into().ok()
}

/// Returns options that create a file with mode 0600. On Windows, the file inherits the access control list of its
/// directory, which should therefore be [private](crate::create_private).
pub fn private_options() -> OpenOptions {
    os::private_options()
}

/// Creates one directory with owner-only access.
///
/// # Errors
/// [`io::ErrorKind::AlreadyExists`] if it exists, or the system's error.
pub fn create_private_once(directory: &Path) -> io::Result<()> {
    os::create_private_once(directory)
}

/// Fills `buffer` from `offset`. The file's cursor is unspecified afterwards.
///
/// # Errors
/// [`io::ErrorKind::UnexpectedEof`] if the file ends early, or the system's error.
pub fn read_exact_at(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<()> {
    os::read_exact_at(file, buffer, offset)
}

/// Writes all of `bytes` at `offset`. The file's cursor is unspecified afterwards.
///
/// # Errors
/// The system's error.
pub fn write_all_at(file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
    os::write_all_at(file, bytes, offset)
}

/// Renames a file or directory, atomically replacing any file at `to`.
///
/// On Windows, this waits briefly for other programs, such as virus scanners, to close the files.
///
/// # Errors
/// The system's error.
pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    os::rename(from, to)
}

/// Makes a file's content and metadata durable.
///
/// Unlike [`File::sync_all`], this also works on network shares under macOS, which do not support `F_FULLFSYNC`.
///
/// # Errors
/// The system's error.
#[allow(clippy::disallowed_methods, reason = "this is the replacement")]
pub fn sync_all(file: &File) -> io::Result<()> {
    os::or_plain_sync(file, file.sync_all())
}

/// Like [`sync_all`], but may skip metadata that is not needed to read the content.
///
/// # Errors
/// The system's error.
#[allow(clippy::disallowed_methods, reason = "this is the replacement")]
pub fn sync_data(file: &File) -> io::Result<()> {
    os::or_plain_sync(file, file.sync_data())
}

/// Makes the creation, renaming and removal of a directory's entries durable. Does nothing if the file system cannot
/// sync directories.
///
/// # Errors
/// The system's error.
pub fn sync_directory(directory: &Path) -> io::Result<()> {
    os::sync_directory(directory)
}

#[cfg(test)]
#[path = "sys/sys_test.rs"]
mod tests;
