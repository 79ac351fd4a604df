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
