//! The requests that change another node's capture or membership.
//!
//! The leader decides before it proposes a command. The state machine knows nothing of rights, so members of all releases
//! apply the same commands alike.

use std::fmt;

use macula_proto::{Action, NodeId};

use crate::LogStore;
use crate::group::wire::message::{Manage, RequestBody};
use crate::objects::{LogName, QueueOperation, Request};
use crate::raft::Group;

/// A request that is administrative if it affects a node other than the requester.
#[derive(Clone, Copy)]
pub(crate) enum AdminChange<'a> {
    StopCapture(&'a LogName),
    DeleteLog(&'a LogName),
    SetRetention(&'a LogName),
    RemoveMember(NodeId),
}

impl<'a> AdminChange<'a> {
    pub(crate) const fn of(body: &'a RequestBody) -> Option<Self> {
        match body {
            RequestBody::Request(Request::Queue {
                log,
                operation: QueueOperation::CloseCapture { own_only: false },
            }) => Some(Self::StopCapture(log)),
            RequestBody::Request(Request::DropLog { log }) => Some(Self::DeleteLog(log)),
            RequestBody::Request(Request::Retain { log, .. }) => Some(Self::SetRetention(log)),
            RequestBody::Manage(Manage::Remove(node)) => Some(Self::RemoveMember(*node)),
            _ => None,
        }
    }

    pub(super) fn action(self) -> Action<'a> {
        match self {
            Self::StopCapture(log) | Self::DeleteLog(log) | Self::SetRetention(log) => {
                Action::ManageCapture(log.as_str())
            }
            Self::RemoveMember(node) => Action::RemoveMember(node),
        }
    }

    /// Returns the node that captures into the log, or the one to remove.
    pub(super) fn affected<S: LogStore>(self, group: &Group<S>) -> Option<NodeId> {
        match self {
            Self::StopCapture(log) | Self::DeleteLog(log) | Self::SetRetention(log) => {
                group.with_objects(|objects| objects.capture(log)).map(|capture| capture.owner)
            }
            Self::RemoveMember(node) => Some(node),
        }
    }
}

impl fmt::Display for AdminChange<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::StopCapture(log) => write!(f, "log stop-capture {log}"),
            Self::DeleteLog(log) => write!(f, "log delete {log}"),
            Self::SetRetention(log) => write!(f, "log retain {log}"),
            Self::RemoveMember(node) => write!(f, "raft remove {}", node.short()),
        }
    }
}
