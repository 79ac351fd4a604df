//! Facts about the process and its file systems, which differ between operating systems.

use std::io;
use std::path::{Path, PathBuf};

/// The error codes for exhausted descriptors: `ENFILE` and `EMFILE`, or `ERROR_TOO_MANY_OPEN_FILES` and `WSAEMFILE`.
pub(crate) const SHORTAGE_CODES: [i32; 2] = if cfg!(windows) { [4, 10_024] } else { [23, 24] };

/// Ratio of a socket buffer's reported size to its usable size. Linux includes its own bookkeeping.
pub(crate) const SOCKET_BUFFER_FACTOR: usize = if cfg!(target_os = "linux") { 2 } else { 1 };

/// Returns the instructions for allowing socket buffers of `bytes`.
pub(crate) fn socket_buffer_advice(bytes: usize) -> String {
    let step = if cfg!(target_os = "linux") {
        format!("run `sysctl -w net.core.rmem_max={bytes} net.core.wmem_max={bytes}`")
    } else if cfg!(unix) {
        // The limit includes the kernel's overhead.
        format!("run `sysctl -w kern.ipc.maxsockbuf={}`", 2 * bytes)
    } else {
        "free some memory".into()
    };
    format!("{step}, then restart the node")
}

/// Opens and closes a descriptor.
pub(crate) fn open_descriptor() -> io::Result<()> {
    #[cfg(unix)]
    let duplicate = std::os::fd::AsFd::as_fd(&io::stderr()).try_clone_to_owned();
    #[cfg(windows)]
    let duplicate = std::os::windows::io::AsHandle::as_handle(&io::stderr()).try_clone_to_owned();
    duplicate.map(drop)
}

#[cfg(unix)]
pub(crate) fn descriptors_max() -> Option<u64> {
    rustix::process::getrlimit(rustix::process::Resource::Nofile).current
}

#[cfg(windows)]
pub(crate) const fn descriptors_max() -> Option<u64> {
    None
}

/// Returns an absolute path for display. On Windows, a canonical path would begin with `\\?\`.
pub(crate) fn resolve(path: &Path) -> io::Result<PathBuf> {
    if cfg!(windows) { std::path::absolute(path) } else { path.canonicalize() }
}

/// Returns whether the system may clean the directory at a [resolved](resolve) path.
pub(crate) fn is_temporary(path: &Path) -> bool {
    let is_below = |directories: &[&str]| directories.iter().any(|directory| path.starts_with(directory));
    is_below(&["/tmp", "/var/tmp"])
        || cfg!(target_os = "macos")
            && is_below(&["/private/tmp", "/private/var/tmp", "/private/var/folders"])
        || cfg!(windows) && path.starts_with(std::env::temp_dir())
}

/// Returns the magic number of a Linux file system.
#[cfg(target_os = "linux")]
pub(crate) fn file_system(path: &Path) -> Option<u32> {
    // The type of `f_type` varies by architecture, but all magic numbers fit in 32 bits.
    rustix::fs::statfs(path).ok().map(|stats| stats.f_type as u32)
}

#[cfg(not(target_os = "linux"))]
pub(crate) const fn file_system(_path: &Path) -> Option<u32> {
    None
}

/// Returns whether a directory is on an SD card or eMMC. A virtual device, as under btrfs or LUKS, counts if the machine
/// has a card.
#[cfg(target_os = "linux")]
pub(crate) fn is_on_card(path: &Path) -> bool {
    use std::os::unix::fs::MetadataExt as _;

    let Ok(device) = path.metadata().map(|found| found.dev()) else { return false };
    let link = format!("/sys/dev/block/{}:{}", rustix::fs::major(device), rustix::fs::minor(device));
    match std::fs::read_link(link).as_deref().map(Path::to_string_lossy) {
        Ok(target) if !target.contains("/virtual/") => target.contains("/mmcblk"),
        _ => (0..3).any(|number| Path::new(&format!("/sys/block/mmcblk{number}")).exists()),
    }
}

#[cfg(not(target_os = "linux"))]
pub(crate) const fn is_on_card(_path: &Path) -> bool {
    false
}
