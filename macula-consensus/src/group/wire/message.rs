//! Requests and replies of the group protocol, and their encoding as frames.

use bytes::Bytes;
use macula_proto::{Frame, FrameKind, NodeId, ProtoError, Realm, decode, wire};
use prost::Message as _;

use super::fields::{MessageError, NO_STORAGE, names_in, names_out, node_in};
use crate::group::member::compare::VoterState;
use crate::group::session::query::{Query, QueryResult};
use crate::lease::KeepAlive;
use crate::objects::codec::id_out;
use crate::objects::{Epoch, FencingToken, GroupVersion, Request};
use crate::raft::codec::{self as raft, group_of, group_parts, voter_in, voter_out};
use crate::{GroupId, VoterId};

/// Maximum number of voters in a reply.
const VOTERS_MAX: usize = 16;

/// The body of a request.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum RequestBody {
    /// Discovery: asks for the group and its voters.
    Discover,
    /// Changes the replicated objects.
    Request(Request),
    /// Renews a session.
    KeepAlive(KeepAlive),
    /// Reads the replicated objects.
    Query(Query),
    /// The requester offers to join, and states the newest group version that it supports.
    Offer(VoterId, GroupVersion),
    /// The requester is leaving the mesh and asks to be removed until it offers to join again.
    Withdraw(NodeId),
    /// An operator's membership change.
    Manage(Manage),
    /// The requester is abandoning a rival group with the given epoch, and asks this group to raise its own
    /// epoch above it.
    RaiseEpoch(Epoch),
    /// Exchanges durable state between voters. Carries the requester's state.
    Compare(VoterState),
    /// A request for the leader, which the requester cannot reach directly.
    Forwarded(Box<Forwarded>),
}

/// A request that reaches the leader through a voter.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Forwarded {
    /// The original requester, filled in by the forwarder. `None` on the first hop.
    pub(crate) requester: Option<NodeId>,
    pub(crate) body: RequestBody,
}

/// A membership change requested by an operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Manage {
    /// Adds the node as a learner and promotes it once it has caught up.
    Add(NodeId),
    /// Removes the node from the group.
    Remove(NodeId),
    /// Transfers leadership to this voter, or to any other voter if `None`.
    Transfer(Option<NodeId>),
}

/// A request addressed to a realm's group.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct RequestEnvelope {
    pub(crate) realm: Realm,
    /// The target group, or `None` for any. For [`RequestBody::Discover`], the group that the requester
    /// knows.
    pub(crate) group: Option<GroupId>,
    pub(crate) body: RequestBody,
}

/// The status code of a reply.
pub(crate) type Outcome = wire::GroupOutcome;

/// A node's knowledge of the group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct GroupInfo {
    pub(crate) group: GroupId,
    pub(crate) leader: Option<VoterId>,
    /// The leader's term, used to order reports.
    pub(crate) term: u64,
    pub(crate) voters: Vec<VoterId>,
    /// Index of the committed entry that configured these voters, or 0 if unknown.
    pub(crate) voters_since: u64,
    /// Whether the group needs more voters. In the reply to an offer, whether it needs the requester.
    pub(crate) is_wanted: bool,
    /// The groups that this one was recovered from, newest first.
    pub(crate) replaces: Vec<GroupId>,
    /// Members that do not respond to the leader.
    pub(crate) silent: Vec<VoterId>,
}

/// The reply to any request.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Reply {
    pub(crate) outcome: Outcome,
    /// Human-readable reason for a failure.
    pub(crate) text: String,
    /// `None` if the responder knows no group.
    pub(crate) info: Option<GroupInfo>,
    /// The responder's storage id if it may found a group, otherwise [`NO_STORAGE`].
    pub(crate) storage: u64,
    /// Position of the last command that the responder applied.
    pub(crate) applied: FencingToken,
    /// Newest group version that the responder supports.
    pub(crate) version: GroupVersion,
    /// Encoded result, whose type depends on the request.
    pub(crate) answer: Bytes,
}

/// Decodes a group version. The first release does not send one, which decodes as the first version.
fn version_in(version: u32) -> GroupVersion {
    GroupVersion(version).max(GroupVersion::FIRST)
}

const fn some_group(high: u64, low: u64) -> Option<GroupId> {
    let group = group_of(high, low);
    if group.0 == 0 { None } else { Some(group) }
}

impl RequestBody {
    /// Returns the kind and payload. For a forwarded request, returns those of the inner one.
    fn to_wire(&self) -> (wire::GroupQuestion, Vec<u8>) {
        use wire::GroupQuestion as Kind;
        match self {
            Self::Discover => (Kind::Where, Vec::new()),
            Self::Request(request) => (Kind::Request, request.encode()),
            Self::KeepAlive(keep_alive) => (Kind::KeepAlive, keep_alive.encode()),
            Self::Query(query) => (Kind::Look, query.to_wire().encode_to_vec()),
            Self::Offer(voter, GroupVersion(version)) => {
                let offer = wire::GroupOffer { voter: Some(voter_out(voter)), version: *version };
                (Kind::Offer, offer.encode_to_vec())
            }
            // Encoded as an offer without a store, which leaders of the first release treat as a lost store.
            Self::Withdraw(node) => {
                let storeless = VoterId { node: *node, storage: NO_STORAGE };
                (
                    Kind::Offer,
                    wire::GroupOffer { voter: Some(voter_out(&storeless)), version: 0 }.encode_to_vec(),
                )
            }
            Self::Manage(manage) => (Kind::Manage, manage.to_wire().encode_to_vec()),
            Self::RaiseEpoch(epoch) => (Kind::Outgrow, wire::EpochOutgrow { epoch: epoch.0 }.encode_to_vec()),
            Self::Compare(state) => (Kind::Compare, state.encode()),
            Self::Forwarded(forwarded) => forwarded.body.to_wire(),
        }
    }

    fn from_wire(kind: wire::GroupQuestion, payload: Bytes) -> Result<Self, MessageError> {
        use wire::GroupQuestion as Kind;
        Ok(match kind {
            Kind::Where => Self::Discover,
            Kind::Request => Self::Request(Request::decode(payload)?),
            Kind::KeepAlive => Self::KeepAlive(KeepAlive::decode(payload)?),
            Kind::Look => Self::Query(Query::from_wire(decode(payload)?)?),
            Kind::Offer => {
                let wire::GroupOffer { voter, version } = decode(payload)?;
                match voter_in(voter)? {
                    VoterId { node, storage: NO_STORAGE } => Self::Withdraw(node),
                    voter => Self::Offer(voter, version_in(version)),
                }
            }
            Kind::Manage => Self::Manage(Manage::from_wire(decode(payload)?)?),
            Kind::Outgrow => {
                let wire::EpochOutgrow { epoch } = decode(payload)?;
                Self::RaiseEpoch(Epoch(epoch))
            }
            Kind::Compare => Self::Compare(VoterState::decode(payload)?),
            // Forwarded requests cannot be nested.
            Kind::HandOn | Kind::Unspecified => {
                return Err(MessageError::Wrong("unknown kind of request"));
            }
        })
    }
}

impl RequestEnvelope {
    pub(crate) fn to_frame(&self) -> Result<Frame, ProtoError> {
        let (kind, payload) = self.body.to_wire();
        let (group_high, group_low) = self.group.map_or((0, 0), group_parts);
        let realm = self.realm.to_wire();
        let mut header =
            wire::GroupAsk { realm, group_high, group_low, question: kind.into(), ..Default::default() };
        if let RequestBody::Forwarded(forwarded) = &self.body {
            header.question = wire::GroupQuestion::HandOn.into();
            header.handed_on = kind.into();
            header.asker = forwarded.requester.as_ref().map_or_else(Bytes::new, id_out);
        }
        Frame::new(FrameKind::GROUP_ASK, &header, payload.into())
    }

    pub(crate) fn from_frame(frame: &Frame) -> Result<Self, MessageError> {
        let header: wire::GroupAsk = frame.header()?;
        let payload = frame.payload().clone();
        let body = match header.question() {
            wire::GroupQuestion::HandOn => {
                let requester = (!header.asker.is_empty()).then(|| node_in(&header.asker)).transpose()?;
                let body = RequestBody::from_wire(header.handed_on(), payload)?;
                RequestBody::Forwarded(Box::new(Forwarded { requester, body }))
            }
            kind => RequestBody::from_wire(kind, payload)?,
        };
        let group = some_group(header.group_high, header.group_low);
        Ok(Self { realm: Realm::from_wire(&header.realm)?, group, body })
    }
}

impl Reply {
    /// Returns the leader known to the responder.
    pub(crate) fn leader(&self) -> Option<NodeId> {
        self.info.as_ref()?.leader.map(|leader| leader.node)
    }

    /// Decodes the result of a query.
    pub(crate) fn seen(&self) -> Result<QueryResult, MessageError> {
        QueryResult::from_wire(decode(self.answer.clone())?)
    }

    pub(crate) fn to_frame(&self) -> Result<Frame, ProtoError> {
        let voters_out = |voters: &[VoterId]| voters.iter().take(VOTERS_MAX).map(voter_out).collect();
        let mut header = wire::GroupTold {
            outcome: self.outcome.into(),
            text: self.text.chars().take(256).collect(),
            storage: self.storage,
            at: Some(self.applied.to_wire()),
            version: self.version.0,
            ..Default::default()
        };
        if let Some(info) = &self.info {
            (header.group_high, header.group_low) = group_parts(info.group);
            (header.leader, header.term) = (info.leader.as_ref().map(voter_out), info.term);
            (header.voters, header.voters_since) = (voters_out(&info.voters), info.voters_since);
            (header.wanted, header.replaces) = (info.is_wanted, names_out(&info.replaces));
            header.silent = voters_out(&info.silent);
        }
        Frame::new(FrameKind::GROUP_TOLD, &header, self.answer.clone())
    }

    pub(crate) fn from_frame(frame: &Frame) -> Result<Self, MessageError> {
        if frame.kind() != FrameKind::GROUP_TOLD {
            return Err(MessageError::Wrong("not a group reply"));
        }
        let mut header: wire::GroupTold = frame.header()?;
        Ok(Self {
            outcome: header.outcome(),
            text: header.text.chars().take(256).collect(),
            storage: header.storage,
            applied: FencingToken::from_wire(header.at.take()),
            version: version_in(header.version),
            info: GroupInfo::from_wire(header)?,
            answer: frame.payload().clone(),
        })
    }
}

impl GroupInfo {
    fn from_wire(reported: wire::GroupTold) -> Result<Option<Self>, MessageError> {
        if reported.voters.len() > VOTERS_MAX || reported.silent.len() > VOTERS_MAX {
            return Err(MessageError::Wrong("more than 16 voters"));
        }
        let voters_in = |voters: Vec<wire::RaftVoter>| -> Result<Vec<VoterId>, raft::CodecError> {
            voters.into_iter().map(|voter| voter_in(Some(voter))).collect()
        };
        let Some(group) = some_group(reported.group_high, reported.group_low) else { return Ok(None) };
        Ok(Some(Self {
            group,
            leader: reported.leader.map(|leader| voter_in(Some(leader))).transpose()?,
            term: reported.term,
            voters: voters_in(reported.voters)?,
            voters_since: reported.voters_since,
            is_wanted: reported.wanted,
            replaces: names_in(reported.replaces),
            silent: voters_in(reported.silent)?,
        }))
    }
}

impl Manage {
    fn to_wire(&self) -> wire::GroupManage {
        use wire::group_manage::Change;
        let change = match self {
            Self::Add(node) => Change::Add(id_out(node)),
            Self::Remove(node) => Change::Remove(id_out(node)),
            Self::Transfer(node) => Change::Transfer(node.as_ref().map_or_else(Bytes::new, id_out)),
        };
        wire::GroupManage { change: Some(change) }
    }

    fn from_wire(manage: wire::GroupManage) -> Result<Self, MessageError> {
        use wire::group_manage::Change;
        Ok(match manage.change.ok_or(MessageError::Wrong("missing membership change"))? {
            Change::Add(node) => Self::Add(node_in(&node)?),
            Change::Remove(node) => Self::Remove(node_in(&node)?),
            Change::Transfer(node) if node.is_empty() => Self::Transfer(None),
            Change::Transfer(node) => Self::Transfer(Some(node_in(&node)?)),
        })
    }
}
