//! The requests that change another node's capture, the members or the leader.
//!
//! The leader decides before it proposes a command. The state machine knows nothing of rights, so members of all releases
//! apply the same commands alike.

use std::fmt;

use macula_proto::{Action, Forbidden, NodeId};
use parking_lot::Mutex;

use crate::LogStore;
use crate::group::wire::message::{Manage, RequestBody};
use crate::objects::limits::CONSUMERS_MAX;
use crate::objects::{ConsumerName, LogName, QueueOperation, Request};
use crate::raft::Group;

/// A request that is administrative, unless the requester only gives up something of its own.
#[derive(Clone, Copy)]
pub(crate) enum AdminChange<'a> {
    StopCapture(&'a LogName),
    DeleteLog(&'a LogName),
    SetRetention(&'a LogName),
    DeleteConsumer(&'a LogName),
    RemoveMember(NodeId),
    AddMember(NodeId),
    Transfer(Option<NodeId>),
    /// A recovery that excludes this node.
    Recover(NodeId),
}

impl<'a> AdminChange<'a> {
    pub(crate) fn of(
        body: &'a RequestBody,
        is_foreign: &dyn Fn(&LogName, &ConsumerName) -> bool,
    ) -> Option<Self> {
        match body {
            RequestBody::Request(Request::Queue {
                log,
                operation: QueueOperation::DropConsumer { name },
            }) => is_foreign(log, name).then_some(Self::DeleteConsumer(log)),
            RequestBody::Request(Request::Queue {
                log,
                operation: QueueOperation::CloseCapture { own_only: false },
            }) => Some(Self::StopCapture(log)),
            RequestBody::Request(Request::DropLog { log }) => Some(Self::DeleteLog(log)),
            RequestBody::Request(
                Request::Retain { log, .. }
                | Request::Queue {
                    log,
                    operation:
                        QueueOperation::ShareBySite { .. }
                        | QueueOperation::DeleteSite { .. }
                        | QueueOperation::Evict { .. },
                },
            ) => Some(Self::SetRetention(log)),
            RequestBody::Manage(Manage::Remove(node)) => Some(Self::RemoveMember(*node)),
            RequestBody::Manage(Manage::Add(node)) => Some(Self::AddMember(*node)),
            RequestBody::Manage(Manage::Transfer(to)) => Some(Self::Transfer(*to)),
            _ => None,
        }
    }

    /// Returns the permission that the change needs. All changes of the members or the leader share one.
    pub(super) fn action(self, leader: NodeId) -> Action<'a> {
        match self {
            Self::StopCapture(log)
            | Self::DeleteLog(log)
            | Self::SetRetention(log)
            | Self::DeleteConsumer(log) => Action::ManageCapture(log.as_str()),
            Self::RemoveMember(node) | Self::AddMember(node) | Self::Recover(node) => {
                Action::RemoveMember(node)
            }
            Self::Transfer(_) => Action::RemoveMember(leader),
        }
    }

    /// Rewords the refusal of a shared `action`, so that it names this change.
    pub(super) fn explain(self, action: Action<'_>, mut forbidden: Forbidden) -> Forbidden {
        if matches!(self, Self::AddMember(_) | Self::Transfer(_) | Self::Recover(_) | Self::DeleteConsumer(_))
        {
            forbidden.action = forbidden.action.replace(&action.to_string(), &format!("run `{self}`"));
        }
        forbidden
    }

    /// Returns whether the affected node gains a vote or the leadership, which it cannot grant to itself.
    pub(super) const fn is_promotion(self) -> bool {
        matches!(self, Self::AddMember(_) | Self::Transfer(Some(_)))
    }

    /// Returns the node that captures into the log, or the one whose role changes.
    pub(super) fn affected<S: LogStore>(self, group: &Group<S>) -> Option<NodeId> {
        match self {
            Self::StopCapture(log)
            | Self::DeleteLog(log)
            | Self::SetRetention(log)
            | Self::DeleteConsumer(log) => {
                group.with_objects(|objects| objects.capture(log)).map(|capture| capture.owner)
            }
            Self::RemoveMember(node) | Self::AddMember(node) | Self::Recover(node) => Some(node),
            Self::Transfer(to) => Some(to.unwrap_or(group.me().node)),
        }
    }
}

impl fmt::Display for AdminChange<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::StopCapture(log) => write!(f, "log stop-capture {log}"),
            Self::DeleteLog(log) => write!(f, "log delete {log}"),
            Self::SetRetention(log) => write!(f, "log retain {log}"),
            Self::DeleteConsumer(log) => write!(f, "log delete-consumer {log}"),
            Self::RemoveMember(node) => write!(f, "raft remove {}", node.short()),
            Self::AddMember(node) => write!(f, "raft add {}", node.short()),
            Self::Transfer(_) => f.write_str("raft transfer"),
            Self::Recover(_) => f.write_str("raft recover"),
        }
    }
}

/// The nodes that have created consumers through this member. The replicated state does not record them.
#[derive(Default)]
pub(crate) struct ConsumerCreators(Mutex<Vec<(LogName, ConsumerName, NodeId)>>);

impl ConsumerCreators {
    /// Records `from` if its request creates a consumer.
    pub(crate) fn note<S: LogStore>(&self, group: &Group<S>, from: NodeId, request: &Request) {
        let Request::Queue { log, operation: QueueOperation::OpenConsumer { name, .. } } = request else {
            return;
        };
        if group.leader() != Some(group.me()) || group.with_objects(|objects| objects.has_consumer(log, name))
        {
            return;
        }
        let mut creators = self.0.lock();
        creators.retain(|(other_log, other_name, _)| other_log != log || other_name != name);
        if creators.len() >= CONSUMERS_MAX {
            creators.remove(0);
        }
        creators.push((log.clone(), name.clone(), from));
    }

    pub(crate) fn has_created(&self, node: NodeId, log: &LogName, name: &ConsumerName) -> bool {
        self.0.lock().contains(&(log.clone(), name.clone(), node))
    }
}
