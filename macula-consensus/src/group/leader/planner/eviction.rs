//! Takes the votes of members that have lost the right to the log.
//!
//! Such voters may be a majority, so cutting them off could stop the group for good. Instead, the leader accepts no
//! requests until it has demoted them, and they receive only that change and the entries before it. A learner without
//! the right receives nothing.

use std::collections::BTreeSet;

use macula_proto::NodeId;

use super::Presence;
use crate::VoterId;
use crate::group::leader::placement::Step;
use crate::raft::GroupStatus;

/// Returns the next step towards a group without barred voters, if the group can commit one.
pub(super) fn plan(
    status: &GroupStatus,
    is_barred: &dyn Fn(NodeId) -> bool,
    presence: &dyn Fn(&VoterId) -> Presence,
) -> Option<Step> {
    let responds = |voter: &&VoterId| **voter == status.me || presence(voter) == Presence::Here;
    let has_quorum = |voters: &BTreeSet<VoterId>| voters.iter().filter(responds).count() * 2 > voters.len();
    let mut rest = status.voters.clone();
    rest.retain(|voter| !is_barred(voter.node));
    if status.is_changing || rest == status.voters || !has_quorum(&status.voters) {
        return None;
    }
    if !rest.contains(&status.me) {
        let is_current = |voter: &&VoterId| status.matched.get(voter) == Some(&status.last);
        return rest.iter().filter(responds).find(is_current).copied().map(Step::Transfer);
    }
    if !has_quorum(&rest) {
        // Absent voters become learners, so that the others have a majority.
        rest.retain(|voter| responds(&voter) || presence(voter) == Presence::Silent);
    }
    has_quorum(&rest).then_some(Step::ReplaceVoters(rest))
}
