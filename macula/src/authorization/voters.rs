//! Predicts the effect of a policy on the voters of the Raft groups.

use macula_platform::VoterId;
use macula_proto::{Access, Action, Gate};

use crate::Node;

/// A description of each group in which a policy bars voters.
#[derive(Default)]
pub(super) struct VoterLosses {
    /// The groups that would stop, because no responsive voter could take over.
    pub(super) fatal: Vec<String>,
    pub(super) survivable: Vec<String>,
}

/// Returns the effects of the policy in `gate` on the groups that `node` knows.
pub(super) fn losses(node: &Node, gate: &dyn Gate) -> VoterLosses {
    let mut losses = VoterLosses::default();
    for status in node.inner.groups.layer.status() {
        let realm = &status.realm;
        let may_vote = |voter: &VoterId| {
            gate.check_further(Access { peer: voter.node, realm, action: Action::Govern }).is_ok()
        };
        let barred = status.voters.iter().filter(|voter| !may_vote(voter));
        let barred =
            barred.map(|voter| format!("node {}", voter.node.short())).collect::<Vec<_>>().join(", ");
        if barred.is_empty() {
            continue;
        }
        let has_successor =
            status.voters.iter().any(|voter| may_vote(voter) && !status.silent.contains(voter));
        let effect = match has_successor {
            true => "their copies of its logs would be deleted",
            false => "no live voter would be left, so give one of them `log = [\"#\"]`",
        };
        // A sole voter has no other voter to refuse it.
        let list = if has_successor || status.voters.len() == 1 {
            &mut losses.survivable
        } else {
            &mut losses.fatal
        };
        list.push(format!("{barred} would lose the right to vote in the group of realm `{realm}`: {effect}"));
    }
    losses.survivable.iter_mut().for_each(|warning| *warning = node.operator().with_names(warning));
    losses
}
