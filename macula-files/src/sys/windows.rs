//! The operations of [`sys`](super) on Windows.
//!
//! Access control lists take the place of modes. The administrators and the system keep their access, as root does on
//! Unix.

use std::fs::{self, File, Metadata, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::windows::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use windows_permissions::constants::SeObjectType::SE_FILE_OBJECT;
use windows_permissions::constants::SecurityInformation;
use windows_permissions::utilities::current_process_sid;
use windows_permissions::wrappers::{
    ConvertSecurityDescriptorToStringSecurityDescriptor, GetNamedSecurityInfo, SetNamedSecurityInfo,
};
use windows_permissions::{LocalBox, SecurityDescriptor};

use super::{DiskSpace, FileId, PrivacyAdvice};

pub(crate) const PRIVACY_ADVICE: PrivacyAdvice = PrivacyAdvice {
    file: "remove their access with `icacls`",
    directory: "remove their access with `icacls`",
};

const FILE_SHARE_DELETE: u32 = 0x4;
/// Required for opening a directory.
const FILE_FLAG_BACKUP_SEMANTICS: u32 = 0x0200_0000;
const FILE_FLAG_DELETE_ON_CLOSE: u32 = 0x0400_0000;

const ERROR_INVALID_FUNCTION: i32 = 1;
const ERROR_ACCESS_DENIED: i32 = 5;
const ERROR_INVALID_HANDLE: i32 = 6;
const ERROR_SHARING_VIOLATION: i32 = 32;
const ERROR_NOT_SUPPORTED: i32 = 50;

/// The SDDL names of Everyone, Users, Authenticated Users, Interactive, Guests and Domain Users.
const BROAD_GROUPS: [&str; 6] = ["WD", "BU", "AU", "IU", "BG", "DU"];
const ADMINISTRATORS: &str = "S-1-5-32-544";

/// Number of times that an operation on a busy file is repeated, and the delay before each.
const RETRIES_MAX: usize = 50;
const RETRY_DELAY: Duration = Duration::from_millis(20);

pub(super) fn file_id(file: &File) -> io::Result<FileId> {
    let information = winapi_util::file::information(file)?;
    Ok(FileId { volume: information.volume_serial_number(), index: information.file_index() })
}

pub(super) fn inspect(path: &Path) -> io::Result<(FileId, Metadata)> {
    // No other handle can prevent opening a file without access to its content.
    let file = OpenOptions::new().access_mode(0).custom_flags(FILE_FLAG_BACKUP_SEMANTICS).open(path)?;
    Ok((file_id(&file)?, file.metadata()?))
}

pub(super) fn disk_space(directory: &Path) -> io::Result<DiskSpace> {
    // The system would also find a volume for a missing directory.
    fs::metadata(directory)?;
    let disk = fs4::statvfs(directory)?;
    Ok(DiskSpace { total_bytes: disk.total_space(), free_bytes: disk.available_space() })
}

pub(super) fn read_exact_at(file: &File, mut buffer: &mut [u8], mut offset: u64) -> io::Result<()> {
    while !buffer.is_empty() {
        let read = file.seek_read(buffer, offset)?;
        if read == 0 {
            return Err(io::Error::new(ErrorKind::UnexpectedEof, "failed to fill whole buffer"));
        }
        buffer = &mut buffer[read..];
        offset += read as u64;
    }
    Ok(())
}

pub(super) fn write_all_at(file: &File, mut bytes: &[u8], mut offset: u64) -> io::Result<()> {
    while !bytes.is_empty() {
        let written = file.seek_write(bytes, offset)?;
        if written == 0 {
            return Err(ErrorKind::WriteZero.into());
        }
        bytes = &bytes[written..];
        offset += written as u64;
    }
    Ok(())
}

pub(super) fn rename(from: &Path, to: &Path) -> io::Result<()> {
    retry_while_busy(|| fs::rename(from, to))
}

/// Repeats an operation while another handle may be in its way. Windows reports some of these cases as denied access.
fn retry_while_busy<T>(operation: impl Fn() -> io::Result<T>) -> io::Result<T> {
    for _ in 0..RETRIES_MAX {
        match operation() {
            Err(error) if is_any(&error, &[ERROR_ACCESS_DENIED, ERROR_SHARING_VIOLATION]) => {
                std::thread::sleep(RETRY_DELAY);
            }
            result => return result,
        }
    }
    operation()
}

fn is_any(error: &io::Error, codes: &[i32]) -> bool {
    error.raw_os_error().is_some_and(|code| codes.contains(&code))
}

pub(super) fn sync_directory(directory: &Path) -> io::Result<()> {
    let opened = OpenOptions::new().write(true).custom_flags(FILE_FLAG_BACKUP_SEMANTICS).open(directory);
    // NTFS can flush a directory. Network shares and some other file systems refuse in various ways.
    let refusals = [ERROR_INVALID_FUNCTION, ERROR_ACCESS_DENIED, ERROR_INVALID_HANDLE, ERROR_NOT_SUPPORTED];
    match opened.and_then(|directory| super::sync_all(&directory)) {
        Err(error) if is_any(&error, &refusals) => Ok(()),
        synced => synced,
    }
}

/// Returns `synced`, since `FlushFileBuffers` is the only way to sync a file.
pub(super) const fn or_plain_sync(_file: &File, synced: io::Result<()>) -> io::Result<()> {
    synced
}

/// Opens a file in the directory exclusively, since a directory cannot be locked. Closing the file deletes it.
pub(crate) fn lock_directory(directory: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.write(true).create(true).share_mode(0).custom_flags(FILE_FLAG_DELETE_ON_CLOSE);
    let path = directory.join(".macula-lock.tmp");
    loop {
        match retry_while_busy(|| options.open(&path)) {
            Err(error) if is_any(&error, &[ERROR_SHARING_VIOLATION]) => {}
            opened => return opened,
        }
    }
}

pub(super) fn private_options() -> OpenOptions {
    OpenOptions::new()
}

pub(crate) fn create_private_file(path: &Path) -> io::Result<File> {
    // The share mode keeps others from opening the file while it still has the rights of its directory.
    let file = OpenOptions::new().write(true).create_new(true).share_mode(FILE_SHARE_DELETE).open(path)?;
    restrict(path, "").inspect_err(|_| _ = fs::remove_file(path))?;
    Ok(file)
}

pub(crate) fn create_private_directory(path: &Path) -> io::Result<()> {
    let is_missing = |directory: &&Path| !directory.as_os_str().is_empty() && !directory.exists();
    let missing: Vec<&Path> = path.ancestors().take_while(is_missing).collect();
    fs::create_dir_all(path)?;
    missing.into_iter().rev().try_for_each(|directory| restrict(directory, "OICI"))
}

pub(super) fn create_private_once(directory: &Path) -> io::Result<()> {
    fs::create_dir(directory)?;
    restrict(directory, "OICI")
}

/// Replaces the inherited rights of a new file or directory. `inheritance` holds the SDDL flags of each entry.
fn restrict(path: &Path, inheritance: &str) -> io::Result<()> {
    let mut users = vec![current_process_sid()?.to_string(), "SY".into(), "BA".into()];
    // A service must be able to use the files that an elevated command creates in its directory.
    if owner(path).is_some_and(|owner| owner == ADMINISTRATORS) {
        users.extend(std::path::absolute(path)?.parent().and_then(owner));
    }
    let entries: String = users.iter().map(|user| format!("(A;{inheritance};FA;;;{user})")).collect();
    match set_access_list(path, &format!("D:P{entries}")) {
        // The file system has no access control.
        Err(error) if is_any(&error, &[ERROR_INVALID_FUNCTION, ERROR_NOT_SUPPORTED]) => Ok(()),
        restricted => restricted,
    }
}

/// Returns whether a group that any user may belong to has access.
pub(crate) fn is_shared(path: &Path) -> io::Result<bool> {
    fs::metadata(path)?;
    Ok(access_list(path).is_ok_and(|list| admits_broad_group(&list)))
}

fn admits_broad_group(list: &str) -> bool {
    let mut allowed = list.split(['(', ')']).filter(|entry| entry.starts_with("A;"));
    list.contains("NO_ACCESS_CONTROL")
        || allowed.any(|entry| entry.rsplit(';').next().is_some_and(|group| BROAD_GROUPS.contains(&group)))
}

/// Does nothing, because a new file inherits access for its directory's owner, or is granted it when it is restricted.
pub(crate) const fn adopt(_path: &Path, _directory: &Path) {}

/// Does nothing, because the access control list, and not the owner, determines who can use a file.
pub(crate) const fn copy_owner(_old: &Metadata, _new: &File) -> io::Result<()> {
    Ok(())
}

pub(crate) const fn is_group_irrelevant(_old: &Metadata, _new: &File) -> bool {
    true
}

/// Copies the access control list. If that fails, the new file stays private.
pub(crate) fn copy_attributes(old: &Path, _new: &File, new_path: &Path) {
    let _ = access_list(old).and_then(|list| set_access_list(new_path, &list));
}

fn owner(path: &Path) -> Option<String> {
    let descriptor =
        GetNamedSecurityInfo(&verbatim(path).ok()?, SE_FILE_OBJECT, SecurityInformation::Owner).ok()?;
    descriptor.owner().map(ToString::to_string)
}

/// Returns a file's access control list in SDDL.
fn access_list(path: &Path) -> io::Result<String> {
    let descriptor = GetNamedSecurityInfo(&verbatim(path)?, SE_FILE_OBJECT, SecurityInformation::Dacl)?;
    let text = ConvertSecurityDescriptorToStringSecurityDescriptor(&descriptor, SecurityInformation::Dacl)?;
    Ok(text.to_string_lossy().into_owned())
}

fn set_access_list(path: &Path, list: &str) -> io::Result<()> {
    let descriptor: LocalBox<SecurityDescriptor> = list.parse()?;
    // Without a list, everyone would have full access.
    let entries = descriptor.dacl().ok_or(ErrorKind::InvalidData)?;
    let inheritance = if list.starts_with("D:P") {
        SecurityInformation::ProtectedDacl
    } else {
        SecurityInformation::UnprotectedDacl
    };
    let parts = SecurityInformation::Dacl | inheritance;
    SetNamedSecurityInfo(&verbatim(path)?, SE_FILE_OBJECT, parts, None, None, Some(entries), None)
}

/// Returns the form of a path that may exceed 260 characters. The standard library uses it implicitly.
fn verbatim(path: &Path) -> io::Result<PathBuf> {
    const SHORT_PATH_BYTES: usize = 240;
    let absolute = std::path::absolute(path)?;
    if absolute.as_os_str().len() < SHORT_PATH_BYTES { Ok(absolute) } else { fs::canonicalize(path) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_allowed_broad_groups_count_as_sharing() {
        assert!(!admits_broad_group("D:P(A;;FA;;;S-1-5-21-1-2-3-1001)(A;;FA;;;SY)(D;;FA;;;WD)"));
        assert!(admits_broad_group("D:AI(A;ID;FA;;;BA)(A;OICIID;0x1200a9;;;BU)"));
        assert!(admits_broad_group("D:NO_ACCESS_CONTROL"));
    }

    #[test]
    fn replaced_file_keeps_its_access_list() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("users");
        crate::replace(&path, b"old").unwrap();
        set_access_list(&path, &format!("{}(A;;FR;;;WD)", access_list(&path).unwrap())).unwrap();
        crate::replace(&path, b"new").unwrap();
        assert!(is_shared(&path).unwrap());
    }
}
