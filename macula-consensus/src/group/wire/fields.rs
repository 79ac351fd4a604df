//! Encodes and decodes the fields that several messages share.

use bytes::Bytes;
use macula_proto::{NodeId, ProtoError, RealmError, wire};

use crate::GroupId;
use crate::objects::CodecError;
use crate::raft::codec::{self as raft, group_of, group_parts};

/// Storage id that marks an abandoned replica.
pub(crate) const NO_STORAGE: u64 = 0;

/// Maximum number of predecessor groups that are remembered.
pub(crate) const REPLACED_MAX: usize = 8;

/// An error from decoding a request or reply.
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

/// Decodes a node id.
pub(crate) fn node_in(bytes: &Bytes) -> Result<NodeId, MessageError> {
    Ok(NodeId::try_from(bytes.as_ref()).map_err(CodecError::from)?)
}

pub(crate) const fn name_out(group: GroupId) -> wire::GroupName {
    let (high, low) = group_parts(group);
    wire::GroupName { high, low }
}

pub(crate) const fn name_in(name: wire::GroupName) -> GroupId {
    group_of(name.high, name.low)
}

pub(crate) fn names_out(groups: &[GroupId]) -> Vec<wire::GroupName> {
    groups.iter().take(REPLACED_MAX).map(|group| name_out(*group)).collect()
}

pub(crate) fn names_in(names: Vec<wire::GroupName>) -> Vec<GroupId> {
    names.into_iter().take(REPLACED_MAX).map(name_in).collect()
}
