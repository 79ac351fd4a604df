//! Chooses the node that runs a bridge, without a majority. A sans-IO state machine.
//!
//! In each round, a node reads the claims of the other nodes that it can reach. It runs the bridge if it made its
//! own claim before the round and finds no other. Of two claims, the one with the lower term and node id is withdrawn.
//! Two nodes therefore run the bridge together only while they cannot reach each other.

use macula::NodeId;
use macula::pubsub::durable::Span;
use serde::{Deserialize, Serialize};

/// Number of rounds after which a standby takes over to send a message that the active node does not have.
const STRANDED_ROUNDS: u32 = 15;

/// Number of rounds after which a standby takes over from a node that cannot connect to the broker.
const UNREACHABLE_ROUNDS: u32 = 60;

/// A node's claim to run the bridge.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct Claim {
    pub(super) term: u64,
    pub(super) activity: Activity,
}

/// The state of a claimant's connection and queue.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Activity {
    /// The last attempt to connect has failed.
    Unreachable,
    /// The bridge is up, and has no old messages.
    Current,
    /// The bridge is connecting or has a backlog.
    Busy,
}

/// The outcome of a round for this node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Role {
    #[default]
    Undecided,
    Active,
    StandbyFor(NodeId),
}

/// The facts that one round has collected.
#[derive(Clone, Copy, Default)]
pub(super) struct Round {
    /// The highest claim of another node.
    pub(super) rival: Option<(NodeId, Claim)>,
    /// Whether a node that may be running has not answered.
    pub(super) is_incomplete: bool,
    /// The oldest message in this node's queue.
    pub(super) oldest: Option<Span>,
}

/// One node's part in the election.
#[derive(Default)]
pub(super) struct Election {
    /// The term of this node's claim, if it has made one.
    pub(super) term: Option<u64>,
    highest_term: u64,
    role: Role,
    /// A reason to take over, and the number of consecutive rounds in which it has held.
    stall: Option<(Stall, u32)>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stall {
    Stranded(Span),
    Unreachable,
}

impl Election {
    /// Completes a round on the node `me`.
    pub(super) fn decide(&mut self, me: NodeId, round: Round) -> Role {
        let is_stalled = self.track_stall(round);
        self.highest_term = self.highest_term.max(round.rival.map_or(0, |(_, claim)| claim.term));
        self.role = match (self.term, round.rival) {
            (_, None) if round.is_incomplete => self.role,
            (Some(_), None) => Role::Active,
            // The winner reconnects too, so that it is the last to publish the state topics.
            (Some(term), Some((id, claim))) if (term, me) > (claim.term, id) => Role::Undecided,
            (_, Some((id, _))) if !is_stalled => {
                self.term = None;
                Role::StandbyFor(id)
            }
            _ => {
                self.highest_term = self.highest_term.saturating_add(1);
                self.term = Some(self.highest_term);
                Role::Undecided
            }
        };
        self.role
    }

    /// Returns whether a standby has waited long enough for the active node.
    fn track_stall(&mut self, round: Round) -> bool {
        let previous = self.stall.take();
        let activity = round.rival.filter(|_| self.term.is_none()).map(|(_, claim)| claim.activity);
        let (stall, rounds_max) = match (activity, round.oldest) {
            (Some(Activity::Unreachable), _) => (Stall::Unreachable, UNREACHABLE_ROUNDS),
            (Some(Activity::Current), Some(oldest)) => (Stall::Stranded(oldest), STRANDED_ROUNDS),
            _ => return false,
        };
        let rounds = previous.filter(|(previous, _)| *previous == stall).map_or(1, |(_, rounds)| rounds + 1);
        self.stall = Some((stall, rounds));
        rounds >= rounds_max
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn id(node: usize) -> NodeId {
        NodeId::from_bytes([node as u8; 32])
    }

    fn read(nodes: &[Election; 2], other: usize, activity: Activity) -> Round {
        Round {
            rival: nodes[other].term.map(|term| (id(other), Claim { term, activity })),
            ..Round::default()
        }
    }

    fn active(nodes: &[Election; 2]) -> Vec<usize> {
        (0..2).filter(|node| nodes[*node].role == Role::Active).collect()
    }

    fn play(nodes: &mut [Election; 2], rounds: u32, activity: Activity, oldest: Option<Span>) -> Vec<usize> {
        for node in (0..rounds).flat_map(|_| 0..2) {
            let round = Round { oldest, ..read(nodes, 1 - node, activity) };
            nodes[node].decide(id(node), round);
        }
        active(nodes)
    }

    proptest! {
        #[test]
        fn connected_nodes_are_never_both_active(steps in prop::collection::vec(0..2_usize, 0..600)) {
            let mut nodes = <[Election; 2]>::default();
            let mut pending = [None; 2];
            for node in steps {
                match pending[node].take() {
                    None => pending[node] = Some(read(&nodes, 1 - node, Activity::Unreachable)),
                    Some(round) => _ = nodes[node].decide(id(node), round),
                }
                prop_assert!(active(&nodes).len() <= 1);
            }
            prop_assert_eq!(play(&mut nodes, 3, Activity::Current, None).len(), 1);
        }
    }

    #[test]
    fn one_node_remains_active_after_a_partition() {
        let mut nodes = <[Election; 2]>::default();
        for node in [0, 0, 1, 1] {
            nodes[node].decide(id(node), Round::default());
        }
        assert_eq!(active(&nodes), [0, 1]);
        assert_eq!(play(&mut nodes, 2, Activity::Current, None), [1]);
    }

    #[test]
    fn standby_takes_over_only_from_a_stalled_node() {
        let mut nodes = <[Election; 2]>::default();
        let oldest = Some(Span { source: 1, first: 1, last: 1 });
        for _ in 0..50 {
            assert_eq!(play(&mut nodes, 2, Activity::Busy, oldest), [0]);
        }
        assert_eq!(play(&mut nodes, STRANDED_ROUNDS + 1, Activity::Current, oldest), [1]);
        assert_eq!(play(&mut nodes, UNREACHABLE_ROUNDS + 1, Activity::Unreachable, None), [0]);
    }
}
