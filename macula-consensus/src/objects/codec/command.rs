//! Wire encoding of commands.

use bytes::Bytes;
use macula_proto::wire::object_command::Kind;
use macula_proto::{NodeId, UnixMillis, decode, wire};
use prost::Message;

use super::super::command::{Command, Request};
use super::super::position::{Epoch, LogIndex, SessionId};
use super::{CodecError, id_out, pack, unpack};
use crate::objects::group_version::GroupVersion;

impl Command {
    pub(super) fn to_wire(&self) -> wire::ObjectCommand {
        let kind = match self {
            Self::Asked { by, stamp, request } => Kind::Asked(wire::ObjectAsked {
                by: id_out(by),
                stamp_ms: stamp.0,
                request: request.to_wire().encode_to_vec().into(),
            }),
            Self::Expire { sessions } => {
                Kind::SessionsExpire(wire::SessionsExpire { sessions: pack_sessions(sessions) })
            }
            Self::Trim { stamp } => Kind::LogsTrim(wire::LogsTrim { stamp_ms: stamp.0 }),
            Self::RaiseEpoch { epoch } => Kind::EpochRaise(wire::EpochRaise { epoch: epoch.0 }),
            Self::Resume { epoch } => Kind::GroupResume(wire::GroupResume { epoch: epoch.0 }),
            Self::Outgrow { epoch } => Kind::EpochOutgrow(wire::EpochOutgrow { epoch: epoch.0 }),
            Self::RaiseVersion { version } => Kind::VersionRaise(wire::VersionRaise { version: version.0 }),
            Self::Dismiss { node } => Kind::MemberDismiss(wire::MemberDismiss { node: id_out(node) }),
            Self::Readmit { node } => Kind::MemberReadmit(wire::MemberReadmit { node: id_out(node) }),
        };
        wire::ObjectCommand { kind: Some(kind) }
    }

    pub(super) fn from_wire(command: wire::ObjectCommand) -> Result<Self, CodecError> {
        Ok(match command.kind.ok_or(CodecError::Kind("a command"))? {
            Kind::Asked(submitted) => Self::Asked {
                by: NodeId::try_from(submitted.by.as_ref())?,
                stamp: UnixMillis(submitted.stamp_ms),
                request: Request::from_wire(decode(submitted.request)?)?,
            },
            Kind::SessionsExpire(expire) => Self::Expire { sessions: unpack_sessions(&expire.sessions)? },
            Kind::LogsTrim(trim) => Self::Trim { stamp: UnixMillis(trim.stamp_ms) },
            Kind::EpochRaise(raise) => Self::RaiseEpoch { epoch: Epoch(raise.epoch) },
            Kind::GroupResume(resume) => Self::Resume { epoch: Epoch(resume.epoch) },
            Kind::EpochOutgrow(outgrow) => Self::Outgrow { epoch: Epoch(outgrow.epoch) },
            Kind::VersionRaise(raise) => Self::RaiseVersion { version: GroupVersion(raise.version) },
            Kind::MemberDismiss(dismiss) => Self::Dismiss { node: NodeId::try_from(dismiss.node.as_ref())? },
            Kind::MemberReadmit(readmit) => Self::Readmit { node: NodeId::try_from(readmit.node.as_ref())? },
        })
    }
}

fn pack_sessions(sessions: &[SessionId]) -> Bytes {
    pack(sessions.iter().map(|session| (session.epoch.0, session.index.0)))
}

fn unpack_sessions(packed: &Bytes) -> Result<Vec<SessionId>, CodecError> {
    unpack(packed, "sessions", |epoch, index| SessionId::new(Epoch(epoch), LogIndex(index)))
}
