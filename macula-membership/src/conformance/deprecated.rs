//! Former names of the conformance checks.

use super::{Faulty, Harness};

#[deprecated(since = "0.2.0", note = "renamed to `single_node_lists_itself`")]
#[doc(hidden)]
pub async fn a_lone_node_knows_itself(harness: &impl Harness) {
    super::single_node_lists_itself(harness).await;
}

#[deprecated(since = "0.2.0", note = "renamed to `unreachable_seed_is_an_error`")]
#[doc(hidden)]
pub async fn joining_nobody_is_an_error(harness: &impl Harness) {
    super::unreachable_seed_is_an_error(harness).await;
}

#[deprecated(since = "0.2.0", note = "renamed to `join_is_visible_on_both_sides`")]
#[doc(hidden)]
pub async fn joining_shows_on_both_sides(harness: &impl Harness) {
    super::join_is_visible_on_both_sides(harness).await;
}

#[deprecated(since = "0.2.0", note = "renamed to `one_seed_joins_whole_mesh`")]
#[doc(hidden)]
pub async fn joining_through_one_means_joining_all(harness: &impl Harness) {
    super::one_seed_joins_whole_mesh(harness).await;
}

#[deprecated(since = "0.2.0", note = "renamed to `departed_member_is_removed`")]
#[doc(hidden)]
pub async fn whoever_leaves_is_gone(harness: &impl Harness) {
    super::departed_member_is_removed(harness).await;
}

#[deprecated(since = "0.2.0", note = "renamed to `departed_member_can_rejoin`")]
#[doc(hidden)]
pub async fn whoever_left_can_come_back(harness: &impl Harness) {
    super::departed_member_can_rejoin(harness).await;
}

#[deprecated(since = "0.2.0", note = "renamed to `crash_is_detected`")]
#[doc(hidden)]
pub async fn a_crash_is_found(harness: &impl Harness) {
    super::crash_is_detected(harness).await;
}

#[deprecated(since = "0.2.0", note = "renamed to `restarted_member_rejoins`")]
#[doc(hidden)]
pub async fn a_restart_is_a_member_again(harness: &impl Harness) {
    super::restarted_member_rejoins(harness).await;
}

#[deprecated(since = "0.2.0", note = "renamed to `tag_changes_propagate`")]
#[doc(hidden)]
pub async fn tags_reach_the_others(harness: &impl Harness) {
    super::tag_changes_propagate(harness).await;
}

#[deprecated(since = "0.2.0", note = "renamed to `oversized_tags_are_rejected`")]
#[doc(hidden)]
pub async fn tags_past_the_limit_change_nothing(harness: &impl Harness) {
    super::oversized_tags_are_rejected(harness).await;
}

#[deprecated(since = "0.2.0", note = "renamed to `new_member_learns_tags`")]
#[doc(hidden)]
pub async fn a_newcomer_learns_the_tags(harness: &impl Harness) {
    super::new_member_learns_tags(harness).await;
}

#[deprecated(since = "0.2.0", note = "renamed to `leave_is_not_reported_as_death`")]
#[doc(hidden)]
pub async fn a_goodbye_is_no_death(harness: &impl Harness) {
    super::leave_is_not_reported_as_death(harness).await;
}

#[deprecated(since = "0.2.0", note = "renamed to `suspicion_precedes_death`")]
#[doc(hidden)]
pub async fn the_dead_are_suspected_first(harness: &impl Harness) {
    super::suspicion_precedes_death(harness).await;
}

#[deprecated(since = "0.2.0", note = "renamed to `partitioned_halves_merge`")]
#[doc(hidden)]
pub async fn halves_find_each_other_again(harness: &impl Faulty) {
    super::partitioned_halves_merge(harness).await;
}

#[deprecated(since = "0.2.0", note = "renamed to `isolated_node_reconnects`")]
#[doc(hidden)]
pub async fn a_node_cut_off_from_all_comes_back(harness: &impl Faulty) {
    super::isolated_node_reconnects(harness).await;
}

#[deprecated(since = "0.2.0", note = "renamed to `late_seed_is_retried`")]
#[doc(hidden)]
pub async fn a_seed_that_comes_late_is_found(harness: &impl Harness) {
    super::late_seed_is_retried(harness).await;
}

#[deprecated(since = "0.2.0", note = "renamed to `partitioned_pair_reconnects`")]
#[doc(hidden)]
pub async fn two_that_are_cut_apart_find_each_other_again(harness: &impl Faulty) {
    super::partitioned_pair_reconnects(harness).await;
}
