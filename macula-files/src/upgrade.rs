//! The files that keep a data directory in the formats of the previous release.

use std::path::Path;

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
