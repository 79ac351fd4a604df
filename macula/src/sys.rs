//! Clocks, free memory and the modes of files, which differ between operating systems.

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

/// Returns whether every user can reach and read a file.
#[cfg(unix)]
pub(crate) fn is_world_readable(file: &std::path::Path) -> bool {
    use std::os::unix::fs::MetadataExt as _;
    let allows = |path: &std::path::Path, bit: u32| path.metadata().is_ok_and(|it| it.mode() & bit != 0);
    file.canonicalize()
        .is_ok_and(|file| allows(&file, 0o004) && file.ancestors().skip(1).all(|it| allows(it, 0o001)))
}

/// Returns `false`, since access control lists are not examined.
#[cfg(windows)]
pub(crate) const fn is_world_readable(_: &std::path::Path) -> bool {
    false
}

#[cfg(all(test, unix))]
mod tests {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn a_file_is_private_through_its_own_mode_or_that_of_a_directory() {
        let directory = tempfile::tempdir_in("/tmp").unwrap();
        let file = directory.path().join("macula.toml");
        fs::write(&file, "").unwrap();
        for (outer, inner, expected) in [(0o755, 0o644, true), (0o755, 0o640, false), (0o700, 0o644, false)] {
            fs::set_permissions(directory.path(), Permissions::from_mode(outer)).unwrap();
            fs::set_permissions(&file, Permissions::from_mode(inner)).unwrap();
            assert_eq!(is_world_readable(&file), expected, "{outer:o} {inner:o}");
        }
    }
}
