//! Persistent metadata of a node's replica, stored beside the Raft log and the snapshot.

use std::collections::BTreeSet;

use bytes::Bytes;
use macula_proto::{MessageError, NodeId, Realm, decode, wire};
use prost::Message as _;

use crate::group::member::start_markers::StartMarkers;
use crate::group::wire::fields::{NO_STORAGE, REPLACED_MAX, name_in, name_out, names_in, names_out};
use crate::group::wire::message::GroupInfo;
use crate::objects::codec::id_out;
use crate::raft::codec::{position_in, position_out, voter_in, voter_out};
use crate::{GroupId, Slot, VoterId, Write};

/// Metadata of the local replica of a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Replica {
    /// Key in the store: the first id that the group had on this node. A recovery changes the group id but
    /// not the key.
    pub(crate) key: GroupId,
    /// The current group id.
    pub(crate) group: GroupId,
    /// This node's storage id in the group.
    pub(crate) storage: u64,
    /// The groups that this one was recovered from, newest first.
    pub(crate) replaces: Vec<GroupId>,
    /// The node that wrote the replica. The first release did not record it.
    pub(crate) owner: Option<NodeId>,
    /// Start markers, which reveal whether the replica was restored from an old copy.
    pub(crate) starts: StartMarkers,
}

impl Replica {
    /// Creates metadata for a group that has not been recovered on this node.
    pub(crate) const fn new(group: GroupId, storage: u64, replaces: Vec<GroupId>) -> Self {
        Self { key: group, group, storage, replaces, owner: None, starts: StartMarkers::new() }
    }

    /// Returns the metadata after a recovery that creates `group`.
    pub(crate) fn recovered_as(&self, group: GroupId) -> Self {
        let replaces = [self.group].into_iter().chain(self.replaces.iter().copied());
        let replaces = replaces.take(REPLACED_MAX).collect();
        Self { group, replaces, starts: StartMarkers::new(), ..self.clone() }
    }

    pub(crate) fn write(&self, realm: &Realm) -> Write {
        let StartMarkers { own, seen, is_outdated, floor, had_copies } = &self.starts;
        let seen_out = |(voter, start): (&VoterId, &u64)| wire::VoterStart {
            voter: Some(voter_out(voter)),
            start: *start,
        };
        let part = wire::GroupPart {
            realm: realm.to_wire(),
            starts: own.clone(),
            seen: seen.iter().map(seen_out).collect(),
            outdated: *is_outdated,
            floor: floor.as_ref().map(position_out),
            outgrows: *had_copies,
            storage: self.storage,
            group: (self.group != self.key).then(|| name_out(self.group)),
            replaces: names_out(&self.replaces),
            owner: self.owner.as_ref().map(id_out).unwrap_or_default(),
        };
        Write::Set(Slot::Part, part.encode_to_vec().into())
    }

    /// Builds group information from this replica and the voters in its log.
    pub(crate) fn info(&self, voters: Vec<VoterId>) -> GroupInfo {
        let leader = None;
        let term = 0;
        let replaces = self.replaces.clone();
        let voters_since = 0;
        let is_wanted = false;
        let silent = Vec::new();
        GroupInfo { group: self.group, leader, term, voters, voters_since, is_wanted, replaces, silent }
    }

    /// Returns the first log entry of a new group, which lists the initial voters.
    pub(crate) fn founded_by(voters: &BTreeSet<VoterId>) -> Write {
        let member = |voter| wire::RaftMember { voter: Some(voter_out(voter)), sets: 1 };
        let members = wire::RaftMembership { members: voters.iter().map(member).collect() };
        let entry = wire::RaftEntry { members: Some(members.encode_to_vec().into()), ..Default::default() };
        Write::Append(0, entry.encode_to_vec().into())
    }

    /// Returns the tombstone for an abandoned replica.
    pub(crate) fn tombstone(realm: &Realm) -> Bytes {
        let part = wire::GroupPart { realm: realm.to_wire(), storage: NO_STORAGE, ..Default::default() };
        part.encode_to_vec().into()
    }

    /// Returns whether stored metadata is readable and belongs to `realm`.
    pub(crate) fn is_of(part: Bytes, realm: &Realm) -> bool {
        decode(part).is_ok_and(|part: wire::GroupPart| part.realm == realm.to_wire())
    }

    /// Returns whether stored metadata is a tombstone, of any realm.
    pub(crate) fn is_tombstone(part: Bytes) -> bool {
        decode(part).is_ok_and(|part: wire::GroupPart| part.storage == NO_STORAGE)
    }

    /// Returns whether this replica belongs to the described group or one of its predecessors.
    pub(crate) fn is_in(&self, info: &GroupInfo) -> bool {
        info.group == self.group || info.replaces.contains(&self.group)
    }

    /// Decodes the metadata stored under `key`. Returns `None` if it belongs to another realm.
    pub(crate) fn read(key: GroupId, part: Bytes, realm: &Realm) -> Result<Option<Self>, MessageError> {
        let wire::GroupPart {
            realm: of,
            storage,
            group,
            replaces,
            owner,
            starts,
            seen,
            outdated,
            floor,
            outgrows,
        } = decode(part)?;
        // Skip malformed entries.
        let seen_in = |seen: wire::VoterStart| Some((voter_in(seen.voter).ok()?, seen.start));
        let seen = seen.into_iter().filter_map(seen_in).collect();
        let floor = floor.map(position_in);
        let starts = StartMarkers { own: starts, seen, is_outdated: outdated, floor, had_copies: outgrows };
        let group = group.map_or(key, name_in);
        let replaces = names_in(replaces);
        let owner = NodeId::try_from(owner.as_ref()).ok();
        Ok((of == realm.to_wire()).then_some(Self { key, group, storage, replaces, owner, starts }))
    }
}

#[cfg(test)]
#[path = "replica_test.rs"]
mod tests;
