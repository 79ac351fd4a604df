//! Memory use and the detection of changed files, which differ between operating systems.

use std::path::Path;

/// The resident memory of this process, as far as the system reports it.
#[non_exhaustive]
pub struct ResidentMemory {
    pub current_bytes: Option<u64>,
    pub peak_bytes: Option<u64>,
}

#[cfg(target_os = "linux")]
pub fn resident_memory() -> ResidentMemory {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let bytes = |field: &str| {
        let value = status.lines().find_map(|line| line.strip_prefix(field))?;
        let kibibytes: u64 = value.split_whitespace().next()?.parse().ok()?;
        Some(kibibytes * 1024)
    };
    ResidentMemory { current_bytes: bytes("VmRSS:"), peak_bytes: bytes("VmHWM:") }
}

#[cfg(not(target_os = "linux"))]
pub fn resident_memory() -> ResidentMemory {
    let current_bytes = memory_stats::memory_stats().map(|stats| stats.physical_mem as u64);
    ResidentMemory { current_bytes, peak_bytes: None }
}

/// Inode, length and ctime. Unlike mtime, ctime also changes on `chmod` and `cp -p`.
#[cfg(unix)]
pub(crate) type FileVersion = (u64, u64, i64, i64);

#[cfg(unix)]
pub(crate) fn file_version(path: &Path) -> Option<FileVersion> {
    use std::os::unix::fs::MetadataExt as _;
    let file = path.metadata().ok()?;
    Some((file.ino(), file.len(), file.ctime(), file.ctime_nsec()))
}

/// Id, length, modification time, and whether the file is readable. Windows has no ctime that would reveal the last.
#[cfg(windows)]
pub(crate) type FileVersion = (macula_storage::snapshot::FileId, u64, std::time::SystemTime, bool);

#[cfg(windows)]
pub(crate) fn file_version(path: &Path) -> Option<FileVersion> {
    let id = macula_storage::snapshot::FileId::at(path).ok()?;
    let file = path.metadata().ok()?;
    Some((id, file.len(), file.modified().ok()?, std::fs::File::open(path).is_ok()))
}
