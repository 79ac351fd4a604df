//! The context in which one command is applied.

use macula_proto::NodeId;

use super::change::Effects;
use super::group_version::GroupVersion;
use super::limits::Limits;
use super::position::{FencingToken, WriterId};
use super::session::Sessions;

/// The context of the command being applied.
pub(super) struct Step<'a> {
    pub(super) version: GroupVersion,
    pub(super) token: FencingToken,
    pub(super) by: NodeId,
    pub(super) sessions: &'a mut Sessions,
    pub(super) limits: &'a Limits,
    pub(super) out: &'a mut Effects,
}

impl Step<'_> {
    pub(super) const fn writer_id(&self) -> WriterId {
        WriterId::new(self.token.epoch, self.token.index)
    }
}
