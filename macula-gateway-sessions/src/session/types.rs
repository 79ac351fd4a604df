//! The options, results and errors of operations on sessions.

use std::time::Duration;

use macula::pubsub::Pattern;
use macula_gateway_clients::error::Forbidden;
use macula_gateway_clients::publish::Will;
use macula_gateway_clients::quota::Exceeded;

use crate::delivery::SessionName;

/// Options that a client sets when attaching. Queue limits come from the configuration.
#[derive(Debug, Clone)]
pub struct SessionOptions {
    /// Whether to discard any existing session of this name.
    pub starts_clean: bool,
    /// Session expiry interval. If zero, the session ends with its connection.
    pub expires_after: Duration,
    /// The point at which messages are acknowledged to their publishers.
    pub promise: Promise,
    /// Maximum number of unacknowledged deliveries (MQTT's Receive Maximum).
    pub in_flight_max: u16,
    /// Message to publish if the connection ends without [`drop_will`](super::Attached::drop_will).
    pub will: Option<Will>,
}

/// The point at which a session acknowledges a message to its publisher.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Promise {
    /// When it is in the session's queue.
    Queued,
    /// When it is on disk, or the client has acknowledged it. Such a session outlives the gateway.
    Written,
    /// When the client has acknowledged it, if it came through a shared subscription. Otherwise like `Queued`.
    Confirmed,
}

/// The session state reported to a newly attached connection.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Resumed {
    /// Whether the session and its subscriptions already existed.
    pub was_there: bool,
    /// QoS 2 deliveries that the client has [received](super::Attached::received) but not
    /// [completed](super::Attached::acknowledge), in order.
    pub received: Vec<u64>,
}

/// An error from attaching to a session.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AttachError {
    /// The gateway, the user or the address has too many persistent sessions.
    #[error("there is no room for another session: {0}")]
    Full(Exceeded),
}

/// An error from subscribing.
#[derive(Debug, thiserror::Error)]
pub enum SubscribeError {
    #[error(transparent)]
    Forbidden(#[from] Forbidden),
    /// The session has too many subscriptions.
    #[error("a session has at most {0} subscriptions")]
    Full(usize),
    /// The gateway or the user has too many subscriptions.
    #[error("there is no room for another subscription: {0}")]
    Quota(Exceeded),
    /// The mesh rejected the subscription.
    #[error(transparent)]
    Mesh(#[from] macula::Error),
    #[error("another connection has taken the session over")]
    Displaced,
}

/// A summary of a session for operators.
#[derive(Debug, Clone)]
pub struct SessionInfo {
    pub name: SessionName,
    pub is_attached: bool,
    /// Time since the client connected or disconnected.
    pub since: Duration,
    /// Number of pending and unacknowledged messages.
    pub queued: u64,
    /// Total size of their payloads.
    pub queued_bytes: u64,
    /// Number of messages that were refused or evicted.
    pub dropped: u64,
    pub subscriptions: usize,
}

/// A subscription that ended because the policy no longer allows it.
#[derive(Debug)]
pub struct Withdrawn {
    pub pattern: Pattern,
    pub identifier: Option<u32>,
    pub error: Forbidden,
}
