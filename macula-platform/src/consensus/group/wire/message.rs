//! Questions about a realm's group, and what is told in return, as frames.

use bytes::Bytes;
use macula_proto::{Frame, FrameKind, NodeId, ProtoError, Realm, RealmError, decode, wire};
use prost::Message as _;

use crate::consensus::group::member::compare::VoterState;
use crate::consensus::group::member::replica::{NO_STORAGE, names_in, names_out};
use crate::consensus::group::session::seen::{Look, Seen};
use crate::consensus::lease::KeepAlive;
use crate::consensus::objects::codec::id_out;
use crate::consensus::objects::{CodecError, Epoch, FencingToken, GroupVersion, Request};
use crate::consensus::raft::codec::{self as raft, group_of, group_parts, voter_in, voter_out};
use crate::consensus::{GroupId, VoterId};

/// Voters that are told of, at most.
const VOTERS_MAX: usize = 16;

/// Why a frame is no question, or no answer.
#[derive(Debug, thiserror::Error)]
pub(crate) enum MessageError {
    #[error(transparent)]
    Proto(#[from] ProtoError),
    #[error(transparent)]
    Message(#[from] macula_proto::MessageError),
    #[error(transparent)]
    Codec(#[from] CodecError),
    #[error(transparent)]
    Raft(#[from] raft::CodecError),
    #[error(transparent)]
    Realm(#[from] RealmError),
    #[error("{0}")]
    Wrong(&'static str),
}

/// What a node is asked.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Question {
    /// Which group, and who is in it?
    Where,
    /// Do this.
    Request(Request),
    /// A session lives.
    KeepAlive(KeepAlive),
    /// What is there?
    Look(Look),
    /// The asker would be a member, and knows the rules up to this version.
    Offer(VoterId, GroupVersion),
    /// The asker, this node, leaves the mesh: it is a member no more until it offers itself again.
    Withdraw(NodeId),
    /// An operator wants this.
    Manage(Manage),
    /// The asker gives up its part in another group of the realm, whose last epoch this is.
    Outgrow(Epoch),
    /// What does it have on its disk as a member of this group? The asker has this.
    Compare(VoterState),
    /// The leader shall answer this, which the asker does not reach.
    HandOn(Box<HandOn>),
}

/// A question that gets to the leader by way of a voter.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct HandOn {
    /// Who asks, as the voter says that hands the question on; `None` on the way to that voter.
    pub(crate) asker: Option<NodeId>,
    pub(crate) question: Question,
}

/// A change of members that an operator asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Manage {
    /// This node shall follow, and have a vote once it has caught up.
    Add(NodeId),
    /// This node shall be a member no more.
    Remove(NodeId),
    /// This voter shall lead; `None`: any other than the one that does.
    Transfer(Option<NodeId>),
}

/// A question about a realm's group.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Ask {
    pub(crate) realm: Realm,
    /// The group that is meant, `None` for whichever the node knows; of [`Question::Where`] the one that the asker knows.
    pub(crate) group: Option<GroupId>,
    pub(crate) question: Question,
}

/// How a question was answered.
pub(crate) type Outcome = wire::GroupOutcome;

/// What a node knows of the group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct GroupInfo {
    pub(crate) group: GroupId,
    pub(crate) leader: Option<VoterId>,
    /// In which it leads: what is told of a later one is newer.
    pub(crate) term: u64,
    pub(crate) voters: Vec<VoterId>,
    /// Which committed entry of the log made them the voters; 0: the node does not know.
    pub(crate) voters_since: u64,
    /// More voters are wanted; in the answer to an offer, this one.
    pub(crate) is_wanted: bool,
    /// What the group was before recoveries, the last one first.
    pub(crate) replaces: Vec<GroupId>,
    /// Members that do not answer the leader.
    pub(crate) silent: Vec<VoterId>,
}

/// What a node replies, whatever it was asked.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Reply {
    pub(crate) outcome: Outcome,
    /// For people: why not.
    pub(crate) text: String,
    /// `None` if it knows no group.
    pub(crate) info: Option<GroupInfo>,
    /// Its empty store, where it may found a group.
    pub(crate) storage: u64,
    /// The last command that it has applied.
    pub(crate) applied: FencingToken,
    /// The newest version of a group by whose rules it can apply commands.
    pub(crate) version: GroupVersion,
    /// The answer, as the question has it.
    pub(crate) answer: Bytes,
}

/// The first release says nothing.
fn version_in(version: u32) -> GroupVersion {
    GroupVersion(version).max(GroupVersion::FIRST)
}

const fn some_group(high: u64, low: u64) -> Option<GroupId> {
    let group = group_of(high, low);
    if group.0 == 0 { None } else { Some(group) }
}

impl Question {
    /// Its kind and its payload; of one that is handed on, those of what the leader is asked.
    fn to_wire(&self) -> (wire::GroupQuestion, Vec<u8>) {
        use wire::GroupQuestion as Kind;
        match self {
            Self::Where => (Kind::Where, Vec::new()),
            Self::Request(request) => (Kind::Request, request.encode()),
            Self::KeepAlive(keep_alive) => (Kind::KeepAlive, keep_alive.encode()),
            Self::Look(look) => (Kind::Look, look.to_wire().encode_to_vec()),
            Self::Offer(voter, GroupVersion(version)) => {
                let offer = wire::GroupOffer { voter: Some(voter_out(voter)), version: *version };
                (Kind::Offer, offer.encode_to_vec())
            }
            // An offer of no store: to leaders of the first release, this node has lost its own.
            Self::Withdraw(node) => {
                let nobody = VoterId { node: *node, storage: NO_STORAGE };
                (
                    Kind::Offer,
                    wire::GroupOffer { voter: Some(voter_out(&nobody)), version: 0 }.encode_to_vec(),
                )
            }
            Self::Manage(manage) => (Kind::Manage, manage.to_wire().encode_to_vec()),
            Self::Outgrow(epoch) => (Kind::Outgrow, wire::EpochOutgrow { epoch: epoch.0 }.encode_to_vec()),
            Self::Compare(state) => (Kind::Compare, state.encode()),
            Self::HandOn(handed) => handed.question.to_wire(),
        }
    }

    fn from_wire(kind: wire::GroupQuestion, payload: Bytes) -> Result<Self, MessageError> {
        use wire::GroupQuestion as Kind;
        Ok(match kind {
            Kind::Where => Self::Where,
            Kind::Request => Self::Request(Request::decode(payload)?),
            Kind::KeepAlive => Self::KeepAlive(KeepAlive::decode(payload)?),
            Kind::Look => Self::Look(Look::from_wire(decode(payload)?)?),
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
                Self::Outgrow(Epoch(epoch))
            }
            Kind::Compare => Self::Compare(VoterState::decode(payload)?),
            // What is handed on is not handed on again.
            Kind::HandOn | Kind::Unspecified => {
                return Err(MessageError::Wrong("a question of an unknown kind"));
            }
        })
    }
}

impl Ask {
    pub(crate) fn to_frame(&self) -> Result<Frame, ProtoError> {
        let (kind, payload) = self.question.to_wire();
        let (group_high, group_low) = self.group.map_or((0, 0), group_parts);
        let realm = self.realm.to_wire();
        let mut header =
            wire::GroupAsk { realm, group_high, group_low, question: kind.into(), ..Default::default() };
        if let Question::HandOn(handed) = &self.question {
            header.question = wire::GroupQuestion::HandOn.into();
            header.handed_on = kind.into();
            header.asker = handed.asker.as_ref().map_or_else(Bytes::new, id_out);
        }
        Frame::new(FrameKind::GROUP_ASK, &header, payload.into())
    }

    pub(crate) fn from_frame(frame: &Frame) -> Result<Self, MessageError> {
        let header: wire::GroupAsk = frame.header()?;
        let payload = frame.payload().clone();
        let question = match header.question() {
            wire::GroupQuestion::HandOn => {
                let asker = (!header.asker.is_empty()).then(|| node_in(&header.asker)).transpose()?;
                let question = Question::from_wire(header.handed_on(), payload)?;
                Question::HandOn(Box::new(HandOn { asker, question }))
            }
            kind => Question::from_wire(kind, payload)?,
        };
        let group = some_group(header.group_high, header.group_low);
        Ok(Self { realm: Realm::from_wire(&header.realm)?, group, question })
    }
}

impl Reply {
    /// Who leads, as the node knows.
    pub(crate) fn leader(&self) -> Option<NodeId> {
        self.info.as_ref()?.leader.map(|leader| leader.node)
    }

    /// What was seen, if that was asked.
    pub(crate) fn seen(&self) -> Result<Seen, MessageError> {
        Seen::from_wire(decode(self.answer.clone())?)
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
            return Err(MessageError::Wrong("an answer of another kind"));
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
    fn from_wire(told: wire::GroupTold) -> Result<Option<Self>, MessageError> {
        if told.voters.len() > VOTERS_MAX || told.silent.len() > VOTERS_MAX {
            return Err(MessageError::Wrong("more than 16 voters"));
        }
        let voters_in = |voters: Vec<wire::RaftVoter>| -> Result<Vec<VoterId>, raft::CodecError> {
            voters.into_iter().map(|voter| voter_in(Some(voter))).collect()
        };
        let Some(group) = some_group(told.group_high, told.group_low) else { return Ok(None) };
        Ok(Some(Self {
            group,
            leader: told.leader.map(|leader| voter_in(Some(leader))).transpose()?,
            term: told.term,
            voters: voters_in(told.voters)?,
            voters_since: told.voters_since,
            is_wanted: told.wanted,
            replaces: names_in(told.replaces),
            silent: voters_in(told.silent)?,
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
        Ok(match manage.change.ok_or(MessageError::Wrong("no change of members"))? {
            Change::Add(node) => Self::Add(node_in(&node)?),
            Change::Remove(node) => Self::Remove(node_in(&node)?),
            Change::Transfer(node) if node.is_empty() => Self::Transfer(None),
            Change::Transfer(node) => Self::Transfer(Some(node_in(&node)?)),
        })
    }
}

/// A node's id.
pub(crate) fn node_in(bytes: &Bytes) -> Result<NodeId, MessageError> {
    Ok(NodeId::try_from(bytes.as_ref()).map_err(CodecError::from)?)
}
