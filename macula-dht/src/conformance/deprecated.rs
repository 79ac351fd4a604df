//! Former names of the conformance checks.

use super::Harness;

#[deprecated(since = "0.2.0", note = "renamed to `announced_record_is_found_everywhere`")]
#[doc(hidden)]
pub async fn what_is_announced_is_found_everywhere(harness: &impl Harness) {
    super::announced_record_is_found_everywhere(harness).await;
}

#[deprecated(since = "0.2.0", note = "renamed to `unknown_key_returns_empty_result`")]
#[doc(hidden)]
pub async fn nothing_found_is_no_error(harness: &impl Harness) {
    super::unknown_key_returns_empty_result(harness).await;
}

#[deprecated(since = "0.2.0", note = "renamed to `keys_are_independent`")]
#[doc(hidden)]
pub async fn keys_are_apart(harness: &impl Harness) {
    super::keys_are_independent(harness).await;
}

#[deprecated(since = "0.2.0", note = "renamed to `withdrawn_record_is_removed`")]
#[doc(hidden)]
pub async fn what_is_withdrawn_is_gone(harness: &impl Harness) {
    super::withdrawn_record_is_removed(harness).await;
}

#[deprecated(since = "0.2.0", note = "renamed to `withdrawing_absent_record_is_a_no_op`")]
#[doc(hidden)]
pub async fn withdrawing_nothing_does_nothing(harness: &impl Harness) {
    super::withdrawing_absent_record_is_a_no_op(harness).await;
}

#[deprecated(since = "0.2.0", note = "renamed to `withdrawn_record_can_be_announced_again`")]
#[doc(hidden)]
pub async fn what_is_withdrawn_can_be_announced_again(harness: &impl Harness) {
    super::withdrawn_record_can_be_announced_again(harness).await;
}

#[deprecated(since = "0.2.0", note = "renamed to `value_size_limit_is_enforced`")]
#[doc(hidden)]
pub async fn a_value_of_the_largest_size_passes_and_a_larger_one_does_not(harness: &impl Harness) {
    super::value_size_limit_is_enforced(harness).await;
}

#[deprecated(since = "0.2.0", note = "renamed to `new_watch_shows_existing_records`")]
#[doc(hidden)]
pub async fn a_watch_is_ready_with_what_was_there(harness: &impl Harness) {
    super::new_watch_shows_existing_records(harness).await;
}

#[deprecated(since = "0.2.0", note = "renamed to `node_sees_its_own_records`")]
#[doc(hidden)]
pub async fn a_nodes_own_records_are_in_its_own_answers(harness: &impl Harness) {
    super::node_sees_its_own_records(harness).await;
}

#[deprecated(since = "0.2.0", note = "renamed to `single_node_serves_its_own_records`")]
#[doc(hidden)]
pub async fn a_lone_node_is_no_error(harness: &impl Harness) {
    super::single_node_serves_its_own_records(harness).await;
}

#[deprecated(since = "0.2.0", note = "renamed to `last_announcement_wins`")]
#[doc(hidden)]
pub async fn the_last_of_many_announcements_stays(harness: &impl Harness) {
    super::last_announcement_wins(harness).await;
}
