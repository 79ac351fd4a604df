//! The operations of [`sys`](super) on Linux, macOS and other Unix systems.

use std::fs::{self, DirBuilder, File, Metadata, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{
    DirBuilderExt as _, FileExt as _, MetadataExt as _, OpenOptionsExt as _, fchown, lchown,
};
use std::path::Path;

use rustix::io::{Errno, retry_on_intr};

use super::{DiskSpace, FileId, PrivacyAdvice};

pub(crate) const PRIVACY_ADVICE: PrivacyAdvice =
    PrivacyAdvice { file: "set its mode to 0600", directory: "set its mode to 0700" };

pub(super) fn file_id(file: &File) -> io::Result<FileId> {
    Ok(id_in(&file.metadata()?))
}

pub(super) fn inspect(path: &Path) -> io::Result<(FileId, Metadata)> {
    fs::metadata(path).map(|metadata| (id_in(&metadata), metadata))
}

fn id_in(metadata: &Metadata) -> FileId {
    FileId { volume: metadata.dev(), index: metadata.ino() }
}

pub(super) fn disk_space(directory: &Path) -> io::Result<DiskSpace> {
    let disk = rustix::fs::statvfs(directory)?;
    Ok(DiskSpace {
        total_bytes: disk.f_blocks.saturating_mul(disk.f_frsize),
        free_bytes: disk.f_bavail.saturating_mul(disk.f_frsize),
    })
}

pub(super) fn read_exact_at(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<()> {
    file.read_exact_at(buffer, offset)
}

pub(super) fn write_all_at(file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
    file.write_all_at(bytes, offset)
}

pub(super) fn rename(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)
}

pub(super) fn sync_directory(directory: &Path) -> io::Result<()> {
    match super::sync_all(&File::open(directory)?) {
        Err(error) if is_unsupported(&error) => Ok(()),
        synced => synced,
    }
}

/// Falls back to `fsync` if the file system does not support the standard library's sync, which on macOS is
/// `F_FULLFSYNC`. Other errors are final, because a second sync can succeed although the data was lost.
pub(super) fn or_plain_sync(file: &File, synced: io::Result<()>) -> io::Result<()> {
    match synced {
        Err(error) if is_unsupported(&error) => Ok(retry_on_intr(|| rustix::fs::fsync(file))?),
        synced => synced,
    }
}

fn is_unsupported(error: &io::Error) -> bool {
    // The first two codes differ on macOS.
    let codes = [Errno::NOTSUP, Errno::OPNOTSUPP, Errno::NOTTY, Errno::INVAL];
    Errno::from_io_error(error).is_some_and(|code| codes.contains(&code))
}

pub(crate) fn lock_directory(directory: &Path) -> io::Result<File> {
    let directory = File::open(directory)?;
    directory.lock()?;
    Ok(directory)
}

pub(super) fn private_options() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.mode(0o600);
    options
}

pub(crate) fn create_private_file(path: &Path) -> io::Result<File> {
    private_options().write(true).create_new(true).open(path)
}

pub(crate) fn create_private_directory(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

pub(super) fn create_private_once(directory: &Path) -> io::Result<()> {
    DirBuilder::new().mode(0o700).create(directory)
}

/// Returns whether users other than the owner have any access.
pub(crate) fn is_shared(path: &Path) -> io::Result<bool> {
    Ok(fs::metadata(path)?.mode() & 0o077 != 0)
}

pub(crate) fn adopt(path: &Path, directory: &Path) {
    const STICKY: u32 = 0o1000;
    let Ok(created) = fs::symlink_metadata(path) else { return };
    let Ok(directory) = fs::metadata(directory) else { return };
    // A hard link may refer to another user's file, and a sticky directory is shared by all users.
    let is_linked = created.is_symlink() || created.is_file() && created.nlink() > 1;
    if created.uid() == 0 && directory.uid() != 0 && !is_linked && directory.mode() & STICKY == 0 {
        let _ = lchown(path, Some(directory.uid()), Some(directory.gid()));
    }
}

pub(crate) fn copy_owner(old: &Metadata, new: &File) -> io::Result<()> {
    let created = new.metadata()?;
    if created.uid() == old.uid() && created.gid() == old.gid() {
        return Ok(());
    }
    fchown(new, Some(old.uid()), Some(old.gid())).map_err(|_| {
        let cause = format!(
            "it belongs to user {} and group {}, and user {} may not write to it: change it as its owner or as root, or make it writable",
            old.uid(),
            old.gid(),
            created.uid()
        );
        io::Error::new(ErrorKind::PermissionDenied, cause)
    })
}

/// Returns whether both files have the same owner, and the old file's group has the same permissions as other
/// users.
pub(crate) fn is_group_irrelevant(old: &Metadata, new: &File) -> bool {
    let group_rights = (old.mode() >> 3) & 0o7;
    let other_rights = old.mode() & 0o7;
    group_rights == other_rights && new.metadata().is_ok_and(|created| created.uid() == old.uid())
}

/// Copies the extended attributes that this process is allowed to read and set. On Linux, these include the
/// ACL, which a service may rely on to read the file.
#[cfg(any(target_os = "linux", target_vendor = "apple"))]
pub(crate) fn copy_attributes(old: &Path, new: &File, _new_path: &Path) {
    use rustix::fs::{XattrFlags, fremovexattr, fsetxattr, getxattr, listxattr};
    /// Linux's size limit for the list of attribute names, and for each value.
    const BYTES_MAX: usize = 64 << 10;
    // Remove any ACL that the new file inherited from its directory, since the old file may not have it.
    let _ = fremovexattr(new, "system.posix_acl_access");
    let mut names = vec![0_u8; BYTES_MAX];
    let mut value = vec![0_u8; BYTES_MAX];
    let length = listxattr(old, &mut names[..]).unwrap_or(0);
    for name in names[..length].split(|byte| *byte == 0).filter(|name| !name.is_empty()) {
        if let Ok(length) = getxattr(old, name, &mut value[..]) {
            let _ = fsetxattr(new, name, &value[..length], XattrFlags::empty());
        }
    }
}

#[cfg(not(any(target_os = "linux", target_vendor = "apple")))]
pub(crate) const fn copy_attributes(_old: &Path, _new: &File, _new_path: &Path) {}
