//! What the voters of a group have on their disks, compared after some of them may have been put back to an earlier state.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use bytes::Bytes;
use macula_proto::{NodeId, Timestamp, decode, wire};
use prost::Message as _;

use crate::consensus::group::member::starts::{Starts, misses};
use crate::consensus::group::wire::message::MessageError;
use crate::consensus::raft::codec::{position_in, position_out, voter_in, voter_out};
use crate::consensus::raft::{Claim, Kept, Position};
use crate::consensus::{GroupId, VoterId};

/// What one of them has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct VoterState {
    pub(crate) voter: VoterId,
    pub(crate) kept: Kept,
    /// Its last starts, see [`Starts`](crate::consensus::group::member::starts::Starts).
    pub(crate) starts: Vec<u64>,
    /// What it knows of whoever asks.
    pub(crate) of_asker: Remembered,
    /// It went on with an old copy of its disk, and is not to lead with less than this.
    pub(crate) floor: Option<Position>,
    /// Its disk may be an old copy.
    pub(crate) is_doubted: bool,
}

/// What a member knows of another one's store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Remembered {
    /// The last start that it heard of before; 0: none.
    pub(crate) start: u64,
    /// The last entry that the other one acknowledged to it, if it leads; 0: none.
    pub(crate) acknowledged: u64,
}

/// Why a group cannot go on with what its voters have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Gap {
    /// These did not say what they have.
    Silent(Vec<NodeId>),
    /// What some of them know to be committed is not on the disks of a majority any more.
    Committed,
    /// It is the only voter that it knows of, and looks for others.
    Others,
}

impl fmt::Display for Gap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Silent(nodes) => {
                let names: Vec<_> = nodes.iter().map(|node| node.short().to_string()).collect();
                write!(f, "its voters must report what they have, and {} did not answer", names.join(", "))
            }
            Self::Committed => f.write_str("a majority of its voters lacks entries that were acknowledged"),
            Self::Others => f.write_str("it is looking for voters that it may not know"),
        }
    }
}

/// Whether the voters together have all that any of them knows to be committed, each entry on a majority: then whoever they elect has it
/// as well. Returns the last term in which any of them voted.
///
/// All have to be asked. Of those who are not, one might know more.
pub(crate) fn find_gap(sets: &[BTreeSet<VoterId>], kept: &BTreeMap<VoterId, Kept>) -> Result<u64, Gap> {
    let silent: BTreeSet<_> = sets.iter().flatten().filter(|voter| !kept.contains_key(voter)).collect();
    if !silent.is_empty() {
        return Err(Gap::Silent(silent.into_iter().map(|voter| voter.node).collect()));
    }
    let committed = kept.values().map(|kept| kept.committed).max().flatten();
    let has_all = |voter: &&VoterId| kept.get(voter).is_some_and(|kept| kept.last >= committed);
    if sets.iter().any(|set| set.iter().filter(has_all).count() * 2 <= set.len()) {
        return Err(Gap::Committed);
    }
    Ok(kept.values().map(|kept| kept.term).max().unwrap_or(0))
}

/// Whether others know of something that a member did, and that is not on its disk.
pub(crate) fn is_outdated<'a>(
    starts: &Starts,
    kept: &Kept,
    others: impl IntoIterator<Item = &'a VoterState>,
) -> bool {
    let knows_more =
        |state: &VoterState| misses(&starts.own, state.of_asker.start) || lacks_acknowledged(kept, state);
    others.into_iter().any(knows_more)
}

/// Whether a member lacks an entry that it acknowledged to a leader. A later leader may have had it remove some that were not committed.
pub(crate) fn lacks_acknowledged(kept: &Kept, leader: &VoterState) -> bool {
    let last = kept.last.map_or(0, |last| last.index);
    leader.of_asker.acknowledged > last && kept.term <= leader.kept.term
}

/// What a member knows of the others' disks.
#[derive(Debug, Default)]
pub(crate) struct Disks {
    known: BTreeMap<NodeId, Disk>,
    /// When this member notes its next start, while it runs.
    pub(crate) next_start: Timestamp,
}

#[derive(Debug, Default)]
struct Disk {
    /// When its voter was last asked what it has.
    met: Option<Timestamp>,
    /// It went on with an old copy, and is not to lead with less than this.
    floor: Option<Position>,
    /// What it calls committed, and in which group.
    claim: Option<(GroupId, Claim)>,
}

impl Disks {
    pub(crate) fn met(&self, node: &NodeId) -> Option<Timestamp> {
        self.known.get(node)?.met
    }

    pub(crate) fn floor(&self, node: &NodeId) -> Option<Position> {
        self.known.get(node)?.floor
    }

    /// A voter was asked what it has, or is to be asked again.
    pub(crate) fn meet(&mut self, node: NodeId, at: Option<Timestamp>) {
        self.known.entry(node).or_default().met = at;
    }

    /// A voter says what it has.
    pub(crate) fn note(&mut self, group: GroupId, state: &VoterState) {
        let disk = self.known.entry(state.voter.node).or_default();
        disk.floor = state.floor;
        let Some(at) = state.kept.committed else { return };
        // Answers may overtake each other.
        let is_newer = disk.claim.is_some_and(|(of, claim)| of == group && claim.counts() && claim.at > at);
        if !is_newer {
            disk.claim = Some((group, Claim::new(at)));
        }
    }

    /// What the voters of a group call committed.
    pub(crate) fn claims(&self, group: GroupId) -> Vec<Claim> {
        let claims = self.known.values().filter_map(|disk| disk.claim);
        claims.filter(|(of, claim)| *of == group && claim.counts()).map(|(_, claim)| claim).collect()
    }
}

impl VoterState {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let Self { voter, kept: Kept { term, last, committed }, starts, of_asker, floor, is_doubted } = self;
        let state = wire::GroupKept {
            voter: Some(voter_out(voter)),
            term: *term,
            last: last.as_ref().map(position_out),
            committed: committed.as_ref().map(position_out),
            starts: starts.clone(),
            seen: of_asker.start,
            acknowledged: of_asker.acknowledged,
            floor: floor.as_ref().map(position_out),
            doubted: *is_doubted,
        };
        state.encode_to_vec()
    }

    pub(crate) fn decode(bytes: Bytes) -> Result<Self, MessageError> {
        let wire::GroupKept { voter, term, last, committed, starts, seen, acknowledged, floor, doubted } =
            decode(bytes)?;
        let kept = Kept { term, last: last.map(position_in), committed: committed.map(position_in) };
        let of_asker = Remembered { start: seen, acknowledged };
        let floor = floor.map(position_in);
        Ok(Self { voter: voter_in(voter)?, kept, starts, of_asker, floor, is_doubted: doubted })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn voter(number: u8) -> VoterId {
        VoterId { node: NodeId::from_bytes([number; 32]), storage: u64::from(number) }
    }

    /// Terms and indices: of the last entry, and of the last that is known to be committed.
    fn kept(last: (u64, u64), committed: (u64, u64)) -> Kept {
        let position = |(term, index)| Some(position_in(wire::RaftPosition { term, index }));
        Kept { term: last.0 + 1, last: position(last), committed: position(committed) }
    }

    fn gap(states: &[Kept]) -> Result<u64, Gap> {
        let voters: [BTreeSet<VoterId>; 1] = [[1, 2, 3].map(voter).into()];
        find_gap(&voters, &(1..).map(voter).zip(states.iter().copied()).collect())
    }

    #[test]
    fn voters_go_on_if_a_majority_has_what_any_of_them_knows_to_be_committed() {
        let old = kept((2, 10), (2, 10));
        let new = kept((3, 20), (3, 19));
        assert_eq!(gap(&[new, new, old]), Ok(4));
        assert_eq!(gap(&[new, old, old]), Err(Gap::Committed));
        assert_eq!(gap(&[old, old, old]), Ok(3), "one backup of all");
        assert_eq!(gap(&[new, new]), Err(Gap::Silent(vec![voter(3).node])), "who might know more");
        let of_older_term = kept((2, 30), (2, 10));
        assert_eq!(gap(&[new, of_older_term, old]), Err(Gap::Committed), "longer, and without the newest");
        assert_eq!(gap(&[Kept::default(); 3]), Ok(0));
    }

    #[test]
    fn while_the_voters_change_both_sets_count() {
        let old = kept((2, 10), (2, 10));
        let new = kept((3, 20), (3, 19));
        let sets: [BTreeSet<VoterId>; 2] = [[1].map(voter).into(), [1, 2, 3].map(voter).into()];
        let states =
            |first, others: Kept| BTreeMap::from([(voter(1), first), (voter(2), others), (voter(3), others)]);
        assert_eq!(find_gap(&sets, &states(old, new)), Err(Gap::Committed));
        assert_eq!(find_gap(&sets, &states(new, new)), Ok(4));
    }

    #[test]
    fn a_member_is_outdated_only_if_its_disk_lacks_what_it_acknowledged() {
        let leader = |term, acknowledged| VoterState {
            voter: voter(1),
            kept: Kept { term, ..kept((term, 20), (term, 20)) },
            starts: Vec::new(),
            of_asker: Remembered { start: 0, acknowledged },
            floor: None,
            is_doubted: false,
        };
        let mine = |term, index| Kept { term, ..kept((term, index), (1, 1)) };
        assert!(lacks_acknowledged(&mine(3, 9), &leader(3, 10)));
        assert!(!lacks_acknowledged(&mine(3, 10), &leader(3, 10)));
        assert!(!lacks_acknowledged(&mine(4, 9), &leader(3, 10)), "the next leader lacked the last one");
    }

    #[test]
    fn a_state_is_read_as_it_was_written() {
        for kept in [kept((3, 20), (3, 19)), Kept::default()] {
            let of_asker = Remembered { start: 30, acknowledged: 17 };
            let starts = vec![50, 30];
            let floor = kept.last;
            let state = VoterState { voter: voter(7), kept, starts, of_asker, floor, is_doubted: true };
            assert_eq!(VoterState::decode(state.encode().into()).unwrap(), state);
        }
    }
}
