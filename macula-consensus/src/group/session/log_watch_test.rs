use super::*;

/// Returns whether the result of a query is kept if `meanwhile` happens before it arrives.
fn keeps_result(log: &WatchedLog, meanwhile: impl FnOnce()) -> bool {
    let mut watch = log.subscribe();
    watch.snapshot();
    meanwhile();
    watch.store(LogSnapshot { at: Instant::now(), log: None, consumers: Vec::new() });
    log.subscribe().snapshot().is_some()
}

#[tokio::test(start_paused = true)]
async fn result_is_kept_only_if_every_later_change_is_reported() {
    let log = WatchedLog::default();
    assert!(!keeps_result(&log, || {}), "no watch is open");
    assert!(!keeps_result(&log, || log.invalidate(true)), "the query may predate the change");
    assert!(keeps_result(&log, || {}));
    assert!(!keeps_result(&log, || log.discard_snapshot()));
    assert!(!keeps_result(&log, || log.on_watch_ended()));
    log.invalidate(false);
    assert!(!keeps_result(&log, || {}), "the source runs an older release");
}
