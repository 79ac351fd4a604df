//! How this node takes part in the group of a realm: a pure state machine.
//!
//! ```text
//!   Unknown ── is told of a group ──▶ Client ── is wanted as a voter ──▶ Member ── its disk is doubted ──▶ Idle
//!      │                                 ▲                                │  ▲                            │ │
//!      └─────────── founds one ──────────│────────────────────────────────│──┴──── has all, is trusted ───┘ │
//!                                        ├── the others went on without it ───────────────────────────────┤ │
//!                                        │                                ▼                                 │
//!                                        └── an operator says so ── Superseded ◀── recovered without it ────┘
//! ```
//!
//! A node that starts with a replica on its disk is idle first.

use std::sync::Arc;

use macula_proto::NodeId;

use crate::consensus::GroupId;
use crate::consensus::group::member::recover::{Foreign, Kinship};
use crate::consensus::group::member::replica::Replica;
use crate::consensus::group::wire::message::GroupInfo;

/// How a node takes part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    /// It knows no group.
    Unknown,
    /// Others keep the group.
    Client,
    /// It has a replica, and nothing may run on it yet.
    Idle,
    /// It has a replica, and an engine runs on it.
    Member,
    /// The group was recovered from a lost quorum without this node. What it has may be all that is left of entries that the recovery lost, so
    /// it serves nobody, and waits for an operator.
    Superseded,
}

/// What follows from what a node was told.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    /// Something is known that was not: whoever waits for the group looks again.
    Changed,
    /// The realm has another group: operators are to hear of it.
    Warn(Foreign),
    /// The engine has to stop.
    Stop,
}

/// What may be done with a replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Standing {
    /// Nothing: it may be an old copy, or damaged.
    #[default]
    Idle,
    /// An engine may run on it.
    Trusted,
    /// Nothing, unless an operator says so.
    Superseded,
}

/// How this node takes part, and what it knows of the group.
#[derive(Debug, Default)]
pub(crate) struct Place {
    /// What is on the disk.
    replica: Option<Arc<Replica>>,
    standing: Standing,
    /// What others say of the group.
    info: Option<GroupInfo>,
    /// Another group of the realm.
    foreign: Option<Foreign>,
    /// A group that this node gave up for another one: it does not come back to it, whoever tells of it.
    abandoned: Option<GroupId>,
}

impl Place {
    pub(crate) fn role(&self) -> Role {
        match (self.replica.is_some(), self.standing) {
            (true, Standing::Idle) => Role::Idle,
            (true, Standing::Trusted) => Role::Member,
            (true, Standing::Superseded) => Role::Superseded,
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

    pub(crate) const fn foreign(&self) -> Option<Foreign> {
        self.foreign
    }

    /// The group, and those that it came from by recoveries.
    pub(crate) fn lineage(&self) -> Option<(GroupId, &[GroupId])> {
        let of_replica = self.replica.as_ref().map(|replica| (replica.group, &*replica.replaces));
        of_replica.or(self.info.as_ref().map(|info| (info.group, &*info.replaces)))
    }

    pub(crate) fn group(&self) -> Option<GroupId> {
        self.lineage().map(|(group, _)| group)
    }

    /// Whether another node's group is neither this node's nor one that it has given up.
    pub(crate) fn is_stranger(&self, theirs: GroupId) -> bool {
        self.group().is_some_and(|ours| ours != theirs) && self.abandoned != Some(theirs)
    }

    /// The disk has this replica, or none. Nothing runs on it before it is [trusted](Self::trust).
    pub(crate) fn on_stored(&mut self, replica: Option<Replica>) {
        self.replica = replica.map(Arc::new);
        self.rest();
    }

    /// The disk may lack what this node acknowledged, or cannot be read.
    pub(crate) fn rest(&mut self) {
        if self.standing == Standing::Trusted || self.replica.is_none() {
            self.standing = Standing::Idle;
        }
    }

    /// The disk has all that this node acknowledged. Returns the replica that an engine may run on from now on, if it may.
    pub(crate) fn trust(&mut self) -> Option<Arc<Replica>> {
        if self.standing == Standing::Idle && self.replica.is_some() {
            self.standing = Standing::Trusted;
        }
        self.replica.clone().filter(|_| self.standing == Standing::Trusted)
    }

    /// The replica was changed on the disk.
    pub(crate) fn on_written(&mut self, replica: Arc<Replica>) {
        self.replica = Some(replica);
    }

    /// An engine is to run on what is on the disk, which is trusted, or on this new replica. Returns whether it may.
    pub(crate) fn run(&mut self, new: Arc<Replica>) -> bool {
        if self.replica.is_none() {
            (self.replica, self.standing) = (Some(new), Standing::Trusted);
            return true;
        }
        self.standing == Standing::Trusted && self.group() == Some(new.group)
    }

    /// The replica is no more, or another one, which has to be read first. `info` is what is known of the group.
    pub(crate) fn give_up(&mut self, info: Option<GroupInfo>) {
        *self = Self { info, abandoned: self.abandoned, ..Self::default() };
    }

    /// The replica is about to be given up for another group.
    pub(crate) fn avoid(&mut self) {
        self.abandoned = self.group();
    }

    /// A node says what it knows of the realm's group. `is_fellow`: whether a node is a member of the group of which this one has a replica.
    /// Only those are believed that it was recovered, or any node of the realm could end a group.
    pub(crate) fn on_info(
        &mut self,
        from: NodeId,
        told: &GroupInfo,
        is_fellow: impl FnOnce(&NodeId) -> bool,
        out: &mut Vec<Effect>,
    ) {
        if self.role() == Role::Superseded || self.abandoned == Some(told.group) {
            return;
        }
        if let Some(ours) = self.lineage().filter(|(ours, _)| *ours != told.group) {
            let kinship = Kinship::of(ours, (told.group, &told.replaces));
            let is_voter = |info: &GroupInfo| info.voters.iter().any(|voter| voter.node == from);
            // A client goes where the group went, if one of its voters says so.
            let follows = self.replica.is_none()
                && kinship == Kinship::Newer
                && self.info.as_ref().is_some_and(is_voter);
            if !follows {
                let foreign = Foreign { group: told.group, node: from, kinship };
                if self.foreign.is_none_or(|known| known.group != foreign.group) {
                    out.push(Effect::Warn(foreign));
                }
                self.foreign = Some(foreign);
                if self.replica.is_some() && kinship == Kinship::Newer && is_fellow(&from) {
                    self.standing = Standing::Superseded;
                    out.push(Effect::Stop);
                }
                return;
            }
        }
        self.foreign.take_if(|foreign| foreign.node == from || foreign.group == told.group);
        if let Some(info) =
            newest(self.info.as_ref(), from, told).filter(|info| self.info.as_ref() != Some(info))
        {
            self.info = Some(info);
            out.push(Effect::Changed);
        }
    }

    /// The leader that others told of does not lead.
    pub(crate) fn forget_leader(&mut self) {
        if let Some(info) = &mut self.info {
            info.leader = None;
        }
    }

    /// What others told is of no use. Returns whether there was anything.
    pub(crate) fn forget_info(&mut self) -> bool {
        self.info.take().is_some()
    }
}

/// What is known of the group after a node told this; `None` if that is older than what was `known` before.
fn newest(known: Option<&GroupInfo>, from: NodeId, told: &GroupInfo) -> Option<GroupInfo> {
    let known = known.filter(|known| known.group == told.group);
    let (leader, term) = known.map_or((None, 0), |known| (known.leader, known.term));
    // Who was removed, or cut off, goes on telling of a leader of before; and who has not heard of the present one, of none.
    let is_old = match told.leader {
        Some(_) => told.term < term,
        None => told.term <= term && leader.is_some_and(|leader| leader.node != from),
    };
    if is_old {
        return None;
    }
    let silent = match told.leader {
        Some(leader) if leader.node == from => told.silent.clone(),
        leads => known.filter(|_| leads == leader).map(|known| known.silent.clone()).unwrap_or_default(),
    };
    let term = if told.leader.is_some() { told.term } else { term };
    Some(GroupInfo { term, silent, voters_since: 0, ..told.clone() })
}

#[cfg(test)]
#[path = "place_test.rs"]
mod tests;
