//! Confirms an [upgrade] once the new release has run for its trial period.

use std::path::{Path, PathBuf};

use macula_config::data_dir::upgrade;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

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

/// Ends the trial, unless the node stops first.
pub(crate) async fn run_trial(directory: PathBuf, stop: CancellationToken) {
    if stop.run_until_cancelled(sleep(upgrade::TRIAL_PERIOD)).await.is_some()
        && let Err(error) = upgrade::end_trial(&directory)
    {
        tracing::warn!(%error, "could not confirm the upgrade");
    }
    stop.cancelled().await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_an_uninterrupted_trial_confirms_an_upgrade() {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("node.name"), "van").unwrap();
        for (percent, is_confirmed) in [(99, false), (99, false), (101, true)] {
            record_start(directory.path());
            let stop = CancellationToken::new();
            let trial = tokio::spawn(run_trial(directory.path().into(), stop.clone()));
            sleep(upgrade::TRIAL_PERIOD * percent / 100).await;
            stop.cancel();
            trial.await.unwrap();
            assert_eq!(upgrade::is_confirmed(directory.path()), is_confirmed);
        }
    }
}
