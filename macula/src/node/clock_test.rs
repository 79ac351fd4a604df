use std::time::Duration;

use macula_transport::TokioClock;

use super::*;

#[test]
fn boot_clock_is_monotonic() {
    let clock = BootClock::default();
    let before = clock.now();
    assert!(clock.now() >= before && (cfg!(windows) || before > Timestamp::ZERO));
}

/// Advancing the timer clock alone simulates a wall clock that was set.
#[tokio::test(start_paused = true)]
async fn unix_time_follows_the_wall_clock() {
    let boot = BootClock::default();
    let dated = DatedClock(Arc::new(TokioClock::default()));
    let before = boot.unix();
    let begun = dated.now();
    tokio::time::advance(Duration::from_secs(3_600)).await;
    for clock in [&boot as &dyn Clock, &dated] {
        let passed = clock.unix().0 - before.0;
        assert!(passed < 1_800_000, "the wall clock advanced by {passed} ms");
    }
    assert_eq!(dated.now() - begun, Duration::from_secs(3_600));
}
