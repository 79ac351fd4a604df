//! Clocks, free memory, and the names and modes of files in backups, which differ between operating systems.

use macula_proto::{SystemClock, Timestamp};

/// Returns a monotonic time that includes periods of suspend.
#[cfg(unix)]
pub(crate) fn boot_time(_: &SystemClock) -> Timestamp {
    use rustix::time::{ClockId, clock_gettime};
    #[cfg(any(target_os = "linux", target_os = "android"))]
    let now = clock_gettime(ClockId::Boottime);
    // On macOS, this clock counts sleep. `Instant` uses `CLOCK_UPTIME_RAW`, which does not.
    #[cfg(not(any(target_os = "linux", target_os = "android")))]
    let now = clock_gettime(ClockId::Monotonic);
    // The time since boot is never negative.
    Timestamp::from_start(now.try_into().unwrap_or_default())
}

/// Returns a monotonic time that includes periods of suspend. `Instant` uses the performance counter, which does.
#[cfg(windows)]
pub(crate) fn boot_time(clock: &SystemClock) -> Timestamp {
    macula_proto::Clock::now(clock)
}

/// Returns whether the system clock comes from a hardware clock or a time server.
///
/// `adjtimex` would tell, but a service's sandbox may kill the process for calling it.
pub(crate) fn has_time_source() -> bool {
    let read = |path| std::fs::read_to_string(path).unwrap_or_default();
    // A Raspberry Pi 5 has a hardware clock, but usually no battery for it.
    let has_hardware_clock = || {
        read("/sys/class/rtc/rtc0/hctosys").trim() == "1"
            && !read("/sys/class/rtc/rtc0/name").starts_with("rpi-rtc")
    };
    cfg!(any(not(target_os = "linux"), target_arch = "x86_64"))
        || std::path::Path::new("/run/systemd/timesync/synchronized").exists()
        || has_hardware_clock()
}

/// Returns the memory that programs can use without swapping. Only Linux has this file.
pub(crate) fn available_memory_bytes() -> Option<u64> {
    let text = std::fs::read_to_string("/proc/meminfo").ok()?;
    let kibibytes = text.split_whitespace().skip_while(|word| *word != "MemAvailable:").nth(1)?;
    kibibytes.parse::<u64>().ok()?.checked_mul(1024)
}

#[cfg(all(feature = "backup", unix))]
pub(crate) mod archive {
    use std::ffi::OsString;
    use std::fs::{File, Metadata, Permissions};
    use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
    use std::os::unix::fs::PermissionsExt as _;
    use std::path::{Path, PathBuf};

    /// Returns the name of a relative path in an archive.
    pub(crate) fn name(path: &Path) -> Vec<u8> {
        path.as_os_str().as_bytes().to_vec()
    }

    /// Returns the path for a name in an archive, or `None` if this system has no such path.
    pub(crate) fn path(name: &[u8]) -> Option<PathBuf> {
        Some(OsString::from_vec(name.to_vec()).into())
    }

    pub(crate) fn mode(file: &Metadata) -> u32 {
        file.permissions().mode()
    }

    /// Sets a file's mode. On a file system without modes, the file stays private.
    pub(crate) fn set_mode(file: &File, mode: u32) {
        let _ = file.set_permissions(Permissions::from_mode(mode));
    }
}

#[cfg(all(feature = "backup", windows))]
pub(crate) mod archive {
    use std::fs::{File, Metadata};
    use std::path::{Path, PathBuf};

    pub(crate) fn name(path: &Path) -> Vec<u8> {
        path.to_string_lossy().replace('\\', "/").into_bytes()
    }

    /// Rejects the names that Windows would take for another file, a stream or a drive. The reader rejects `..`.
    pub(crate) fn path(name: &[u8]) -> Option<PathBuf> {
        let name = str::from_utf8(name).ok()?;
        let is_plain =
            |part: &str| part == ".." || !part.contains(['\\', ':']) && !part.ends_with(['.', ' ']);
        name.split('/').all(is_plain).then(|| name.replace('/', "\\").into())
    }

    pub(crate) const fn mode(_: &Metadata) -> u32 {
        0o600
    }

    pub(crate) const fn set_mode(_: &File, _mode: u32) {}
}
