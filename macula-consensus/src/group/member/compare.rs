//! Compares the voters' durable state to detect disks that were rolled back.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use bytes::Bytes;
use macula_proto::sort::CollectTree as _;
use macula_proto::{NodeId, Timestamp, decode, wire};
use prost::Message as _;

use crate::group::member::start_markers::{StartMarkers, misses};
use crate::group::wire::fields::MessageError;
use crate::raft::codec::{position_in, position_out, voter_in, voter_out};
use crate::raft::{Claim, DurableState, Position};
use crate::{GroupId, VoterId};

/// One voter's report of its durable state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct VoterState {
    pub(crate) voter: VoterId,
    pub(crate) durable: DurableState,
    /// The voter's recent start markers. See [`StartMarkers`](super::start_markers::StartMarkers).
    pub(crate) starts: Vec<u64>,
    /// The responding voter's record of the requester's store.
    pub(crate) of_requester: DiskRecord,
    /// Set if the voter resumed from an old copy of its disk. The voter must not lead until its log reaches
    /// this position.
    pub(crate) floor: Option<Position>,
    /// Whether the voter's disk may be an old copy.
    pub(crate) is_unconfirmed: bool,
}

/// One member's record of another member's store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct DiskRecord {
    /// The last start marker seen before this exchange, or 0.
    pub(crate) start: u64,
    /// The last index that the other member acknowledged while this member was its leader, or 0.
    pub(crate) acknowledged: u64,
}

/// The reason why a group cannot resume from its voters' state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Gap {
    /// These voters did not report their state.
    Silent(Vec<NodeId>),
    /// An entry known to be committed is no longer on a majority of the disks.
    Committed,
    /// This node is the only known voter, and is still searching for other voters.
    Others,
}

impl fmt::Display for Gap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Silent(nodes) => {
                let names: Vec<_> = nodes.iter().map(|node| node.short().to_string()).collect();
                write!(f, "all voters must report their state, but {} did not answer", names.join(", "))
            }
            Self::Committed => f.write_str("acknowledged entries are missing on a majority of the voters"),
            Self::Others => f.write_str("still searching for other voters"),
        }
    }
}

/// Checks that every entry known to be committed is on a majority, so that any elected leader has it. Returns
/// the highest term in which a voter has voted.
///
/// All voters must report, since a missing one might know of later commits.
pub(crate) fn find_gap(
    sets: &[BTreeSet<VoterId>],
    durable: &BTreeMap<VoterId, DurableState>,
) -> Result<u64, Gap> {
    let silent: BTreeSet<&VoterId> =
        sets.iter().flatten().filter(|voter| !durable.contains_key(voter)).collect_tree();
    if !silent.is_empty() {
        return Err(Gap::Silent(silent.into_iter().map(|voter| voter.node).collect()));
    }
    let committed = durable.values().map(|durable| durable.committed).max().flatten();
    let has_all = |voter: &&VoterId| durable.get(voter).is_some_and(|durable| durable.last >= committed);
    if sets.iter().any(|set| set.iter().filter(has_all).count() * 2 <= set.len()) {
        return Err(Gap::Committed);
    }
    Ok(durable.values().map(|durable| durable.term).max().unwrap_or(0))
}

/// Returns whether other voters remember activity of this member that is missing from its disk.
pub(crate) fn is_outdated<'a>(
    starts: &StartMarkers,
    durable: &DurableState,
    others: impl IntoIterator<Item = &'a VoterState>,
) -> bool {
    let knows_more = |state: &VoterState| {
        misses(&starts.own, state.of_requester.start) || lacks_acknowledged(durable, state)
    };
    others.into_iter().any(knows_more)
}

/// Returns whether a member lacks an entry that it acknowledged to `leader`. Returns `false` if the member
/// has seen a later term, whose leader may have truncated uncommitted entries.
pub(crate) fn lacks_acknowledged(durable: &DurableState, leader: &VoterState) -> bool {
    let last = durable.last.map_or(0, |last| last.index);
    leader.of_requester.acknowledged > last && durable.term <= leader.durable.term
}

/// This member's records of the other voters' disks.
#[derive(Debug, Default)]
pub(crate) struct Disks {
    known: BTreeMap<NodeId, Disk>,
    /// Time at which the next periodic start marker is due.
    pub(crate) next_start: Timestamp,
}

#[derive(Debug, Default)]
struct Disk {
    /// Time of the last comparison with this voter.
    met: Option<Timestamp>,
    /// Minimum log position that the voter needs to lead, after it resumed from an old copy.
    floor: Option<Position>,
    /// The voter's commit position, and the group it refers to.
    claim: Option<(GroupId, Claim)>,
}

impl Disks {
    pub(crate) fn met(&self, node: &NodeId) -> Option<Timestamp> {
        self.known.get(node)?.met
    }

    pub(crate) fn floor(&self, node: &NodeId) -> Option<Position> {
        self.known.get(node)?.floor
    }

    /// Records the time of the last comparison with `node`. `None` forces a new comparison.
    pub(crate) fn meet(&mut self, node: NodeId, at: Option<Timestamp>) {
        self.known.entry(node).or_default().met = at;
    }

    /// Records a voter's report.
    pub(crate) fn note(&mut self, group: GroupId, state: &VoterState) {
        let disk = self.known.entry(state.voter.node).or_default();
        disk.floor = state.floor;
        let Some(at) = state.durable.committed else { return };
        // Reports can arrive out of order, so keep the higher commit position.
        let is_newer = disk.claim.is_some_and(|(of, claim)| of == group && claim.counts() && claim.at > at);
        if !is_newer {
            disk.claim = Some((group, Claim::new(at)));
        }
    }

    /// Returns the unexpired commit positions reported for `group`.
    pub(crate) fn claims(&self, group: GroupId) -> Vec<Claim> {
        let claims = self.known.values().filter_map(|disk| disk.claim);
        claims.filter(|(of, claim)| *of == group && claim.counts()).map(|(_, claim)| claim).collect()
    }
}

impl VoterState {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let Self {
            voter,
            durable: DurableState { term, last, committed },
            starts,
            of_requester,
            floor,
            is_unconfirmed,
        } = self;
        let state = wire::GroupKept {
            voter: Some(voter_out(voter)),
            term: *term,
            last: last.as_ref().map(position_out),
            committed: committed.as_ref().map(position_out),
            starts: starts.clone(),
            seen: of_requester.start,
            acknowledged: of_requester.acknowledged,
            floor: floor.as_ref().map(position_out),
            doubted: *is_unconfirmed,
        };
        state.encode_to_vec()
    }

    pub(crate) fn decode(bytes: Bytes) -> Result<Self, MessageError> {
        let wire::GroupKept { voter, term, last, committed, starts, seen, acknowledged, floor, doubted } =
            decode(bytes)?;
        let durable =
            DurableState { term, last: last.map(position_in), committed: committed.map(position_in) };
        let of_requester = DiskRecord { start: seen, acknowledged };
        let floor = floor.map(position_in);
        Ok(Self { voter: voter_in(voter)?, durable, starts, of_requester, floor, is_unconfirmed: doubted })
    }
}

#[cfg(test)]
#[path = "compare_test.rs"]
mod tests;
