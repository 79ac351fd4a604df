//! The type configuration for openraft.

use std::fmt;

use bytes::Bytes;
use macula_proto::NodeId;
use openraft::impls::leader_id_std;

use crate::objects::Answer;

/// Identifies a member by its node and store.
///
/// A node that loses its store rejoins under a new id, because a voter that forgets its vote or acknowledged
/// entries would break Raft's guarantees.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct VoterId {
    /// The node.
    pub node: NodeId,
    /// A random number chosen when the store was created.
    pub storage: u64,
}

impl fmt::Display for VoterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{:x}", self.node, self.storage)
    }
}

impl fmt::Debug for VoterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// An encoded command, which is persisted and replicated without being re-encoded.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Proposal(pub(crate) Bytes);

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a command of {} bytes", self.0.len())
    }
}

impl fmt::Debug for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

openraft::declare_raft_types!(
    /// openraft's type configuration.
    pub(crate) Types:
        D = Proposal,
        R = Option<Answer>,
        NodeId = VoterId,
        Node = openraft::EmptyNode,
        LeaderId = leader_id_std::LeaderId<u64, VoterId>,
        AsyncRuntime = openraft_rt_tokio::TokioRuntime,
);

pub(crate) type Position = openraft::type_config::alias::LogIdOf<Types>;
pub(crate) type Ballot = openraft::type_config::alias::VoteOf<Types>;
pub(crate) type Entry = openraft::type_config::alias::EntryOf<Types>;
pub(crate) type Payload = openraft::type_config::alias::PayloadOf<Types>;
pub(crate) type Membership = openraft::Membership<VoterId, openraft::EmptyNode>;
pub(crate) type StoredMembership = openraft::type_config::alias::StoredMembershipOf<Types>;
pub(crate) type SnapshotMeta = openraft::type_config::alias::SnapshotMetaOf<Types>;

/// The leader and the voters at one instant.
pub(crate) struct Lead {
    /// The leader, if known.
    pub(crate) leader: Option<VoterId>,
    /// The current term.
    pub(crate) term: u64,
    /// The voters. Empty until this member has been admitted.
    pub(crate) voters: Vec<VoterId>,
    /// Index of the entry that configured these voters.
    pub(crate) since: u64,
    /// Whether the entry at `since` is committed.
    pub(crate) is_settled: bool,
}
