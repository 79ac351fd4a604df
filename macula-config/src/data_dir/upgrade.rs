//! Keeps a data directory usable by the previous release until an upgrade is confirmed, and refuses one that a newer
//! release has converted.
//!
//! The file `release` holds the version that last ran and the number of the directory's format, such as `0.4.0 1`. A
//! release that writes data which its predecessor cannot read must wait until the upgrade [is confirmed](is_confirmed)
//! or an operator asks for it, and raise that number first.

use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use macula_files::layout::WITHDRAWN_USERS;
use macula_files::replace_own;
pub(super) use macula_files::upgrade::TRIAL_FILE;
use macula_files::upgrade::{FORMAT, RELEASE_FILE, read_release};
pub use macula_files::upgrade::{HOLD_FILE, is_confirmed, is_held, is_on_trial};

/// Time for which a new release must run without a restart to confirm its upgrade.
pub const TRIAL_PERIOD: Duration = Duration::from_secs(15 * 60);

pub(super) const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Records that this release runs in a locked directory, and begins a trial if another one has run there last.
///
/// A [hold](is_held) begins one too. It may prepare a downgrade to a release that does not record itself.
///
/// # Errors
/// Fails if a file cannot be written. The next start then tries again.
pub fn record_start(directory: &Path) -> io::Result<()> {
    let recorded = read_release(directory);
    if recorded.as_ref().is_some_and(|(version, _)| version == VERSION) {
        if is_held(directory) && !is_on_trial(directory) {
            replace_own(&directory.join(TRIAL_FILE), &[])?;
        }
        return Ok(());
    }
    // Releases before 0.4.0 do not record themselves. The key is no evidence, because enrolment creates it too.
    if [RELEASE_FILE, "node.name", "gateway.redb"].iter().any(|name| directory.join(name).exists()) {
        replace_own(&directory.join(TRIAL_FILE), &[])?;
    }
    // Release 0.4.0 may have made a withdrawn password valid again, without updating that record.
    if recorded.as_ref().is_some_and(|(version, _)| version.starts_with("0.4.")) {
        for name in [&format!("{WITHDRAWN_USERS}.copy"), WITHDRAWN_USERS] {
            if directory.join(name).exists() {
                fs::remove_file(directory.join(name))?;
            }
        }
    }
    let format = recorded.map_or(1, |(_, format)| format);
    replace_own(&directory.join(RELEASE_FILE), format!("{VERSION} {format}\n").as_bytes())
}

/// Ends the trial, which confirms the upgrade unless it [is held](is_held).
///
/// # Errors
/// Fails if the trial's file cannot be deleted.
pub fn end_trial(directory: &Path) -> io::Result<()> {
    if is_on_trial(directory) { fs::remove_file(directory.join(TRIAL_FILE)) } else { Ok(()) }
}

/// Returns the version of the release that has left the directory in a format which this one cannot read.
pub(super) fn newer_release(directory: &Path) -> Option<String> {
    read_release(directory).filter(|(_, format)| *format > FORMAT).map(|(version, _)| version)
}
