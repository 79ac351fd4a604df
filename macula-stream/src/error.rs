//! The error type, with variants grouped by the party at fault.

use macula_proto::{Forbidden, NodeId, Realm};

use crate::SUBSCRIPTIONS_MAX;
use crate::names::remedy;

/// An error from a durable subscription, or from storing a message for one.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DurableError {
    // Caller errors.
    /// This node is not in the realm.
    #[error("this node is not in realm `{0}`")]
    NotInRealm(Realm),
    /// The access policy forbids the subscription.
    #[error(transparent)]
    Forbidden(#[from] Forbidden),
    /// A queue group was specified, which durable subscriptions do not support.
    #[error("a durable subscription cannot be in a queue group")]
    Group,
    /// A proxy's subscription was to be moved from a running node, or to one without sessions.
    #[error(
        "a gateway's backlog can be moved only if that gateway is absent, and after its clients have subscribed on \
         this one with persistent sessions"
    )]
    NotMovable,
    /// The node has no data directory in which to persist the subscription.
    #[error("a durable subscription needs a data directory, and this node has none")]
    NoDataDirectory,
    /// There is no subscription with this name, or it was deleted or has expired.
    #[error("there is no durable subscription `{0}`")]
    NotFound(String),
    /// A newer consumer has attached to the subscription.
    #[error("another consumer has taken over the durable subscription `{0}`")]
    TakenOver(String),

    // Environment errors.
    /// The disk cannot be read or written.
    #[error("cannot store durable messages: {0}")]
    Storage(String),
    /// This node is shutting down.
    #[error("this node is shutting down")]
    Closed,

    // Overload.
    /// A matching subscription's backlog is full, or this backlog has filled the log. The message was not published.
    #[error(
        "the backlog of durable subscription `{name}` on node {} is full: {}, or raise `durable.backlog_bytes_max` \
         and `durable.bytes_max` if the disk has room",
        owner.short(),
        remedy(name, owner, "")
    )]
    BacklogFull {
        /// The subscription's name.
        name: String,
        /// The subscribing node.
        owner: NodeId,
    },
    /// The log has reached its total size limit, although no backlog holds a message. The message was not published.
    #[error("the outbox is full: delete unused durable subscriptions, or raise `durable.bytes_max`")]
    OutboxFull,
    /// This node has too many durable subscriptions, or their patterns and filters are too long in total.
    #[error(
        "this node cannot have more durable subscriptions (at most {SUBSCRIPTIONS_MAX}, or 1,000 KiB in total)"
    )]
    TooManySubscriptions,
}
