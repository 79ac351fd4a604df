//! The files that keep a data directory in the formats of the previous release.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

/// The file with the version that last ran, and the number of the directory's format.
pub const RELEASE_FILE: &str = "release";

const RELEASE_BYTES_MAX: u64 = 128;

/// The newest format that this release can read. A directory has format 1 until one of its logs is shared by site.
pub const FORMAT: u64 = 2;

/// An empty file, with which the operator postpones the confirmation.
pub const HOLD_FILE: &str = "upgrade.hold";

/// An empty file, which exists from a release's first start, or a start under a hold, until the upgrade is confirmed.
pub const TRIAL_FILE: &str = "upgrade.trial";

/// Returns whether the node may write data that the previous release cannot read.
pub fn is_confirmed(directory: &Path) -> bool {
    !is_held(directory) && !is_on_trial(directory)
}

/// Returns whether the operator has asked to keep a rollback possible.
pub fn is_held(directory: &Path) -> bool {
    directory.join(HOLD_FILE).exists()
}

/// Returns whether this release has yet to run for its trial period.
pub fn is_on_trial(directory: &Path) -> bool {
    directory.join(TRIAL_FILE).exists()
}

/// Returns the recorded version and format. A damaged file counts as missing, so that it cannot take a site offline.
pub fn read_release(directory: &Path) -> Option<(String, u64)> {
    let mut bytes = Vec::new();
    File::open(directory.join(RELEASE_FILE)).ok()?.take(RELEASE_BYTES_MAX).read_to_end(&mut bytes).ok()?;
    let text = String::from_utf8_lossy(&bytes);
    let mut words = text.split(|c: char| !c.is_ascii_graphic()).filter(|word| !word.is_empty());
    Some((words.next()?.to_owned(), words.next()?.parse().ok()?))
}

/// Makes earlier releases refuse the directory. Does nothing to one that is not a node's.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn raise_format(directory: &Path) -> io::Result<()> {
    match read_release(directory) {
        Some((version, format)) if format < FORMAT => crate::write::replace_own(
            &directory.join(RELEASE_FILE),
            format!("{version} {FORMAT}\n").as_bytes(),
        ),
        _ => Ok(()),
    }
}
