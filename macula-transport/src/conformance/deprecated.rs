//! Former names of conformance checks and constants.

use std::time::Duration;

use super::Harness;

#[deprecated(since = "0.2.0", note = "renamed to `TIMEOUT`")]
#[doc(hidden)]
pub const PATIENCE: Duration = super::TIMEOUT;

#[deprecated(since = "0.2.0", note = "renamed to `connect_returns_peer_info`")]
#[doc(hidden)]
pub async fn connect_says_who_answered<H: Harness>(harness: &H) {
    super::connect_returns_peer_info(harness).await;
}

#[deprecated(since = "0.2.0", note = "renamed to `connecting_to_self_fails`")]
#[doc(hidden)]
pub async fn nobody_connects_to_itself<H: Harness>(harness: &H) {
    super::connecting_to_self_fails(harness).await;
}

#[deprecated(since = "0.2.0", note = "renamed to `peers_lists_live_connections`")]
#[doc(hidden)]
pub async fn peers_tells_the_truth<H: Harness>(harness: &H) {
    super::peers_lists_live_connections(harness).await;
}

#[deprecated(since = "0.2.0", note = "renamed to `a_graceful_stop_receives_frames_in_flight`")]
#[doc(hidden)]
pub async fn a_graceful_stop_takes_what_was_under_way<H: Harness>(harness: &H) {
    super::a_graceful_stop_receives_frames_in_flight(harness).await;
}

#[deprecated(since = "0.2.0", note = "renamed to `a_restarted_node_reconnects`")]
#[doc(hidden)]
pub async fn a_restarted_node_is_met_again<H: Harness>(harness: &H) {
    super::a_restarted_node_reconnects(harness).await;
}

#[deprecated(since = "0.2.0", note = "renamed to `a_stream_carries_bulk_data_both_ways`")]
#[doc(hidden)]
pub async fn a_stream_carries_much_both_ways<H: Harness>(harness: &H) {
    super::a_stream_carries_bulk_data_both_ways(harness).await;
}

#[deprecated(since = "0.2.0", note = "renamed to `a_full_pool_keeps_busy_connections`")]
#[doc(hidden)]
pub async fn a_full_pool_spares_what_is_in_use<H: Harness>(harness: &H) {
    super::a_full_pool_keeps_busy_connections(harness).await;
}
