//! Pure state machine for this node's role in a realm's group.
//!
//! ```text
//! Unknown      ── learns of a group ──────────────▶ Client
//! Unknown      ── founds a group ─────────────────▶ Member
//! Client       ── is needed as a voter ───────────▶ Member
//! Member       ── disk is suspect ────────────────▶ Idle
//! Idle         ── replica is confirmed ───────────▶ Member
//! Member       ── yields to a rival group ────────▶ Client
//! Member, Idle ── group continued without it ─────▶ Client
//! Member, Idle ── group was recovered without it ─▶ Superseded
//! Superseded   ── operator abandons the replica ──▶ Client
//! ```
//!
//! A node that starts with a stored replica is initially idle.

use std::sync::Arc;

use macula_proto::NodeId;

use super::lineage::{GroupLineage, RivalGroup};
use crate::GroupId;
use crate::group::member::replica::Replica;
use crate::group::wire::message::GroupInfo;

/// This node's role in the group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    /// No group is known.
    Unknown,
    /// The node uses a group that other nodes replicate.
    Client,
    /// The node has a replica that is not yet trusted.
    Idle,
    /// The node has a trusted replica and runs an engine on it.
    Member,
    /// The group was recovered without this node. The replica may hold the only copy of entries lost in the
    /// recovery, so it is kept but not used until an operator intervenes.
    Superseded,
}

/// An action to take after processing a peer's report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    /// The group information changed. Wake the waiters.
    Changed,
    /// Warn the operator about a rival group.
    Warn(RivalGroup),
    /// Stop the engine.
    Stop,
}

/// Whether the local replica may be used.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum ReplicaState {
    /// Not usable, since it may be an old copy or damaged.
    #[default]
    Idle,
    /// Safe to run an engine on.
    Trusted,
    /// Not usable until an operator intervenes.
    Superseded,
}

/// This node's role and its knowledge of the group.
#[derive(Debug, Default)]
pub(crate) struct Participation {
    /// The stored replica.
    replica: Option<Arc<Replica>>,
    state: ReplicaState,
    /// Group information reported by peers.
    info: Option<GroupInfo>,
    /// A rival group in the realm.
    rival: Option<RivalGroup>,
    /// A group that this node abandoned for another. Reports about it are ignored.
    abandoned: Option<GroupId>,
}

impl Participation {
    pub(crate) fn role(&self) -> Role {
        match (self.replica.is_some(), self.state) {
            (true, ReplicaState::Idle) => Role::Idle,
            (true, ReplicaState::Trusted) => Role::Member,
            (true, ReplicaState::Superseded) => Role::Superseded,
            (false, _) if self.info.is_some() => Role::Client,
            (false, _) => Role::Unknown,
        }
    }

    pub(crate) const fn replica(&self) -> Option<&Arc<Replica>> {
        self.replica.as_ref()
    }

    pub(crate) const fn info(&self) -> Option<&GroupInfo> {
        self.info.as_ref()
    }

    pub(crate) const fn rival(&self) -> Option<RivalGroup> {
        self.rival
    }

    /// Returns the group and the groups it was recovered from.
    pub(crate) fn lineage(&self) -> Option<(GroupId, &[GroupId])> {
        let of_replica = self.replica.as_ref().map(|replica| (replica.group, &*replica.replaces));
        of_replica.or(self.info.as_ref().map(|info| (info.group, &*info.replaces)))
    }

    pub(crate) fn group(&self) -> Option<GroupId> {
        self.lineage().map(|(group, _)| group)
    }

    /// Returns whether `theirs` is neither this node's group nor one it has abandoned.
    pub(crate) fn is_unknown_group(&self, theirs: GroupId) -> bool {
        self.group().is_some_and(|ours| ours != theirs) && self.abandoned != Some(theirs)
    }

    pub(crate) fn has_abandoned(&self, group: GroupId) -> bool {
        self.abandoned == Some(group)
    }

    /// Sets the replica that was read from disk. It stays idle until it is [trusted](Self::trust).
    pub(crate) fn on_stored(&mut self, replica: Option<Replica>) {
        self.replica = replica.map(Arc::new);
        self.rest();
    }

    /// Marks the replica as idle, because it is unreadable or may lack acknowledged entries.
    pub(crate) fn rest(&mut self) {
        if self.state == ReplicaState::Trusted || self.replica.is_none() {
            self.state = ReplicaState::Idle;
        }
    }

    /// Marks the replica as complete. Returns it, unless it is missing or superseded.
    pub(crate) fn trust(&mut self) -> Option<Arc<Replica>> {
        if self.state == ReplicaState::Idle && self.replica.is_some() {
            self.state = ReplicaState::Trusted;
        }
        self.replica.clone().filter(|_| self.state == ReplicaState::Trusted)
    }

    /// Records an update of the stored replica.
    pub(crate) fn on_written(&mut self, replica: Arc<Replica>) {
        self.replica = Some(replica);
    }

    /// Returns whether an engine may run on `new`, which is the trusted replica or a newly created one.
    pub(crate) fn run(&mut self, new: Arc<Replica>) -> bool {
        if self.replica.is_none() {
            (self.replica, self.state) = (Some(new), ReplicaState::Trusted);
            return true;
        }
        self.state == ReplicaState::Trusted && self.group() == Some(new.group)
    }

    /// Forgets the replica, and keeps `info` as the known group information.
    pub(crate) fn give_up(&mut self, info: Option<GroupInfo>) {
        *self = Self { info, abandoned: self.abandoned, ..Self::default() };
    }

    /// Marks the current group as abandoned, so that this node does not rejoin it.
    pub(crate) fn avoid(&mut self) {
        self.abandoned = self.group();
    }

    /// Processes a peer's report about the realm's group.
    ///
    /// `is_co_member` tests whether a node belongs to the local replica's group. Only such nodes are trusted
    /// to report a recovery, since otherwise any node of the realm could shut a group down.
    pub(crate) fn on_info(
        &mut self,
        from: NodeId,
        reported: &GroupInfo,
        is_co_member: impl FnOnce(&NodeId) -> bool,
        out: &mut Vec<Effect>,
    ) {
        if self.role() == Role::Superseded || self.abandoned == Some(reported.group) {
            return;
        }
        if let Some(ours) = self.lineage().filter(|(ours, _)| *ours != reported.group) {
            let kinship = GroupLineage::of(ours, (reported.group, &reported.replaces));
            let is_voter = |info: &GroupInfo| info.voters.iter().any(|voter| voter.node == from);
            // A client follows a recovered group if one of its known voters reports the recovery.
            let follows = self.replica.is_none()
                && kinship == GroupLineage::Newer
                && self.info.as_ref().is_some_and(is_voter);
            if !follows {
                let rival = RivalGroup { group: reported.group, node: from, kinship };
                if self.rival.is_none_or(|known| known.group != rival.group) {
                    out.push(Effect::Warn(rival));
                }
                self.rival = Some(rival);
                if self.replica.is_some() && kinship == GroupLineage::Newer && is_co_member(&from) {
                    self.state = ReplicaState::Superseded;
                    out.push(Effect::Stop);
                }
                return;
            }
        }
        self.rival.take_if(|rival| rival.node == from || rival.group == reported.group);
        if let Some(info) =
            newest(self.info.as_ref(), from, reported).filter(|info| self.info.as_ref() != Some(info))
        {
            self.info = Some(info);
            out.push(Effect::Changed);
        }
    }

    /// Forgets the reported leader after it turned out to be wrong.
    pub(crate) fn forget_leader(&mut self) {
        if let Some(info) = &mut self.info {
            info.leader = None;
        }
    }

    /// Discards the reported group information. Returns whether there was any.
    pub(crate) fn forget_info(&mut self) -> bool {
        self.info.take().is_some()
    }
}

/// Merges a peer's report into `known`. Returns `None` if the report is stale.
fn newest(known: Option<&GroupInfo>, from: NodeId, reported: &GroupInfo) -> Option<GroupInfo> {
    let known = known.filter(|known| known.group == reported.group);
    let (leader, term) = known.map_or((None, 0), |known| (known.leader, known.term));
    // A removed or partitioned node keeps reporting an old leader, and a lagging node reports no leader.
    let is_old = match reported.leader {
        Some(_) => reported.term < term,
        None => reported.term <= term && leader.is_some_and(|leader| leader.node != from),
    };
    if is_old {
        return None;
    }
    let silent = match reported.leader {
        Some(leader) if leader.node == from => reported.silent.clone(),
        leads => known.filter(|_| leads == leader).map(|known| known.silent.clone()).unwrap_or_default(),
    };
    let term = if reported.leader.is_some() { reported.term } else { term };
    Some(GroupInfo { term, silent, voters_since: 0, ..reported.clone() })
}

#[cfg(test)]
#[path = "participation_test.rs"]
mod tests;
