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
mod tests {
    use std::fs;

    use tokio::time::timeout;

    use super::*;

    /// Runs for a percentage of the trial period, and returns whether that has confirmed the upgrade.
    async fn run(directory: &Path, percent: u32) -> bool {
        record_start(directory);
        timeout(upgrade::TRIAL_PERIOD * percent / 100, confirm(directory)).await.is_ok()
    }

    #[tokio::test(start_paused = true)]
    async fn a_confirmation_needs_an_uninterrupted_trial_and_no_hold() {
        let temp = tempfile::tempdir().unwrap();
        let directory = temp.path();
        fs::write(directory.join("node.name"), "van").unwrap();
        assert_eq!([run(directory, 99).await, run(directory, 99).await], [false, false]);
        fs::write(directory.join(upgrade::HOLD_FILE), "").unwrap();
        assert!(!run(directory, 200).await);
        let release = async {
            sleep(2 * upgrade::TRIAL_PERIOD).await;
            fs::remove_file(directory.join(upgrade::HOLD_FILE)).unwrap();
        };
        assert!(tokio::join!(run(directory, 210), release).0);
        assert!(run(directory, 1).await);
    }

    #[tokio::test(start_paused = true)]
    async fn an_upgrade_after_a_downgrade_has_a_trial_of_its_own() {
        let temp = tempfile::tempdir().unwrap();
        let directory = temp.path();
        assert!(run(directory, 1).await);
        fs::write(directory.join(upgrade::HOLD_FILE), "").unwrap();
        assert!(!run(directory, 200).await);
        fs::remove_file(directory.join(upgrade::HOLD_FILE)).unwrap();
        assert_eq!([run(directory, 99).await, run(directory, 101).await], [false, true]);
    }
}
