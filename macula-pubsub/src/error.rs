//! Error types, with variants grouped by the party at fault.

use std::time::Duration;

use macula_dht::DirectoryError;
use macula_proto::{Forbidden, Realm};

use crate::group::GROUPS_MAX;
use crate::message::PayloadError;
use crate::{Pattern, Published, RETAINED_BYTES_MAX, RETAINED_TOPICS_MAX, STORED_PAYLOAD_BYTES_MAX};

/// A message was not published, or may have missed subscribers.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PublishError {
    // Caller errors.
    /// This node is not in the realm.
    #[error("this node is not in realm `{0}`")]
    NotInRealm(Realm),
    /// The access policy forbids publishing on this topic.
    #[error(transparent)]
    Forbidden(#[from] Forbidden),
    /// The payload exceeds a limit.
    #[error(transparent)]
    Payload(#[from] PayloadError),

    // Environment errors.
    /// The subscribers could not all be looked up in time. The message was sent to the known subscribers, so
    /// publishing it again would deliver it to them twice.
    #[error(
        "not all subscribers could be looked up: {unresolved} look-ups failed or took longer than {waited:?}"
    )]
    Unresolved {
        /// Number of failed lookups.
        unresolved: usize,
        /// Maximum time spent waiting for the lookups.
        waited: Duration,
        /// Delivery counts for the known subscribers.
        published: Published,
    },
    /// This node is shutting down.
    #[error("this node is shutting down")]
    Closed,
}

/// A value could not be retained.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RetainError {
    // Caller errors.
    /// The message is too large to retain. Nothing was published.
    #[error(
        "retained message of {0} bytes is too large without shared state: the limit is {RETAINED_BYTES_MAX} \
         bytes including the topic and headers, or a payload of {STORED_PAYLOAD_BYTES_MAX} bytes in a custom store"
    )]
    TooLarge(usize),
    /// Values stored in the directory do not support a lifetime. Nothing was published.
    #[error("a lifetime for a retained message requires shared state")]
    Lifetime,
    /// Publishing failed. After [`Unresolved`](PublishError::Unresolved), the value has still been retained.
    #[error(transparent)]
    Publish(#[from] PublishError),

    // Environment errors.
    /// The values that this node retained before its last restart could not be looked up. Nothing was
    /// published, because retaining a new value would have lost them.
    #[error(
        "nothing was published because this node's retained values from before its restart could \
         not be looked up: {0}"
    )]
    Earlier(DirectoryError),
    /// The message was published, but the directory could not be updated. This is retried in the background.
    #[error("the message was published but is not retained yet: {error}")]
    Directory {
        /// The cause of the failed update.
        error: DirectoryError,
        /// Delivery counts for the message.
        published: Published,
    },

    // Overload.
    /// The store refused the value for the given reason. Nothing was published.
    #[error("the message cannot be retained, so it was not published: {0}")]
    Refused(String),
    /// This node already retains values for 1,000 topics. Nothing was published.
    #[error("this node has retained values for {RETAINED_TOPICS_MAX} topics already")]
    Full,
}

/// A subscription could not be created.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SubscribeError {
    // Caller errors.
    /// This node is not in the realm.
    #[error("this node is not in realm `{0}`")]
    NotInRealm(Realm),
    /// The access policy forbids this subscription.
    #[error(transparent)]
    Forbidden(#[from] Forbidden),

    // Environment errors.
    /// The subscription could not be announced in the directory, and was rolled back.
    #[error("the subscription could not be announced: {0}")]
    Directory(DirectoryError),
    /// This node is shutting down.
    #[error("this node is shutting down")]
    Closed,

    // Overload.
    /// Never returned, because the number of queue groups is not limited.
    #[error("this node is in {GROUPS_MAX} queue groups already")]
    Groups,
    /// Retained values were requested for a queue group, which is not supported.
    #[error("queue groups cannot receive retained values: subscribe without one or the other")]
    RetainedInGroup,
    /// This node has tens of thousands of queue groups on the same pattern, or the pattern and its filter are too
    /// long for a directory record.
    #[error("the queue groups of this node on patterns like `{0}` do not fit into the directory")]
    GroupsAnnounced(Pattern),
    /// This node has reached its subscription limit.
    #[error("this node has {0} subscriptions already, which is the maximum")]
    Full(usize),
}

macula_proto::from_causes!(SubscribeError: Directory(DirectoryError));
