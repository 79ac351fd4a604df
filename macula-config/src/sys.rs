//! The default directories and the lock of a data directory, which differ between operating systems.

use std::fs::{File, OpenOptions, TryLockError};
use std::io;
use std::path::Path;
use std::sync::{Mutex, PoisonError};

/// The environment variables that name the home directory, in order of precedence.
pub(crate) const HOME_VARIABLES: &[&str] = if cfg!(windows) { &["HOME", "USERPROFILE"] } else { &["HOME"] };

/// The environment variables that name the directory for applications' state, in order of precedence.
pub(crate) const STATE_VARIABLES: &[&str] =
    if cfg!(windows) { &["XDG_STATE_HOME", "LOCALAPPDATA"] } else { &["XDG_STATE_HOME"] };

/// The default location of that directory within the home directory.
pub(crate) const STATE_IN_HOME: &str = if cfg!(windows) { r"AppData\Local" } else { ".local/state" };

/// The reason why no default data directory exists.
pub(crate) const NO_HOME: &str = if cfg!(windows) {
    "neither %LOCALAPPDATA% nor %USERPROFILE% is an absolute path"
} else {
    "neither $XDG_STATE_HOME nor $HOME is an absolute path"
};

/// Size of `sun_path`, including the terminating NUL.
pub(crate) const SUN_PATH_BYTES: usize =
    if cfg!(any(target_os = "linux", target_os = "android", windows)) { 108 } else { 104 };

/// The file that has the host name on Linux.
pub(crate) const HOST_NAME_FILES: &[&str] = &["/proc/sys/kernel/hostname"];

/// The file from which Linux systems set the host name when they boot.
pub(crate) const SAVED_HOST_NAME_FILES: &[&str] = &["/etc/hostname"];

/// The files that may have the board's serial number on Linux, in order of precedence.
pub(crate) const SERIAL_FILES: &[&str] = &[
    "/sys/firmware/devicetree/base/serial-number",
    "/sys/devices/soc0/serial_number",
    "/sys/class/dmi/id/product_serial",
];

/// The directory that has an entry for each network adapter on Linux.
pub(crate) const ADAPTERS_DIR: &str = "/sys/class/net";

/// An exclusive lock on a file that other processes can still read.
///
/// The operating system releases the lock when the file is closed, even if the process is killed.
#[derive(Debug)]
pub(crate) struct FileLock(Mutex<Option<File>>);

impl FileLock {
    /// Locks a file, creating it if necessary, and lets `prepare` write to it.
    pub(crate) fn acquire(
        path: &Path,
        prepare: impl FnOnce(&mut File) -> io::Result<()>,
    ) -> Result<Self, TryLockError> {
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(false);
        let mut file = open_locked(&mut options, path)?;
        prepare(&mut file).map_err(TryLockError::Error)?;
        Ok(Self(Mutex::new(Some(file))))
    }

    /// Locks a file that cannot be written. A missing one needs no lock, since no process can create it either.
    pub(crate) fn acquire_read_only(path: &Path) -> Result<Self, TryLockError> {
        match open_locked(OpenOptions::new().read(true), path) {
            Err(TryLockError::Error(error)) if error.kind() == io::ErrorKind::NotFound => {
                Ok(Self(Mutex::new(None)))
            }
            locked => Ok(Self(Mutex::new(Some(locked?)))),
        }
    }

    pub(crate) fn release(&self) -> io::Result<()> {
        let file = self.0.lock().unwrap_or_else(PoisonError::into_inner).take();
        // On Unix, a child process that is being spawned may hold a copy of the descriptor.
        file.filter(|_| cfg!(unix)).map_or(Ok(()), |file| file.unlock())
    }
}

#[cfg(unix)]
fn open_locked(options: &mut OpenOptions, path: &Path) -> Result<File, TryLockError> {
    let file = options.open(path).map_err(TryLockError::Error)?;
    file.try_lock()?;
    Ok(file)
}

/// Excludes other writers through the share mode, because a lock on Windows would also exclude readers.
#[cfg(windows)]
fn open_locked(options: &mut OpenOptions, path: &Path) -> Result<File, TryLockError> {
    use std::os::windows::fs::OpenOptionsExt as _;
    const FILE_SHARE_READ: u32 = 0x1;
    const FILE_SHARE_DELETE: u32 = 0x4;
    const ERROR_SHARING_VIOLATION: i32 = 32;
    options.share_mode(FILE_SHARE_READ | FILE_SHARE_DELETE).open(path).map_err(|cause| {
        match cause.raw_os_error() {
            Some(ERROR_SHARING_VIOLATION) => TryLockError::WouldBlock,
            _ => TryLockError::Error(cause),
        }
    })
}
