//! The relation between two groups of one realm.

use std::fmt;

use macula_proto::NodeId;

use crate::GroupId;

/// How another group of the same realm is related to this node's group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GroupLineage {
    /// Neither group was recovered from the other.
    Stranger,
    /// This node's group was recovered from the other group, which still has members.
    Older,
    /// The other group was recovered from this node's group, without this node.
    Newer,
}

impl GroupLineage {
    /// Classifies `theirs` relative to `ours`. Each lists a group and its predecessors.
    pub(crate) fn of(ours: (GroupId, &[GroupId]), theirs: (GroupId, &[GroupId])) -> Self {
        match (theirs.1.contains(&ours.0), ours.1.contains(&theirs.0)) {
            (true, _) => Self::Newer,
            (false, true) => Self::Older,
            (false, false) => Self::Stranger,
        }
    }
}

/// Describes the situation and the remedy.
impl fmt::Display for GroupLineage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Stranger => {
                "two groups were founded in this realm. If one has no logs, it usually yields within seconds. Otherwise, \
                 discard one group and all its data by running `macula_ctl raft abandon` on each of its members"
            }
            Self::Older => {
                "the group was recovered from a lost quorum, and that node still belongs to the old one. \
                 Run `macula_ctl raft abandon` there to delete its replica and make it join this group"
            }
            Self::Newer => {
                "the group was recovered from a lost quorum without this node. Run `macula_ctl raft \
                 abandon` here to delete the local replica and join the recovered group"
            }
        })
    }
}

/// A second group in the same realm.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RivalGroup {
    /// The other group's id.
    pub group: GroupId,
    /// A node of the other group.
    pub node: NodeId,
    /// The other group's relation to this node's group.
    pub kinship: GroupLineage,
}
