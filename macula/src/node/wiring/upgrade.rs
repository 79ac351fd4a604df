//! Confirms an [upgrade] once the new release has run for its trial period.

use std::path::Path;
use std::time::Duration;

use macula_config::data_dir::upgrade;
use tokio::time::sleep;

/// Interval between checks for the end of an operator's hold.
const HOLD_INTERVAL: Duration = Duration::from_secs(60);

/// Records the running release. Must precede the opening of any store.
pub(crate) fn record_start(directory: &Path) {
    if let Err(error) = upgrade::record_start(directory) {
        tracing::warn!(%error, "could not record the release in the data directory");
    }
    if upgrade::is_held(directory) {
        let file = directory.join(upgrade::HOLD_FILE);
        tracing::info!("keeping the previous release's data formats until {} is deleted", file.display());
    }
}

/// Ends the trial once its period and any hold are over.
pub(crate) async fn confirm(directory: &Path) {
    if upgrade::is_on_trial(directory) {
        sleep(upgrade::TRIAL_PERIOD).await;
        while upgrade::is_held(directory) {
            sleep(HOLD_INTERVAL).await;
        }
        if let Err(error) = upgrade::end_trial(directory) {
            tracing::warn!(%error, "could not confirm the upgrade");
        }
    }
    while !upgrade::is_confirmed(directory) {
        sleep(HOLD_INTERVAL).await;
    }
    tracing::info!("the upgrade is confirmed");
}

#[cfg(test)]
#[path = "upgrade_test.rs"]
mod tests;
