//! The router's view of a session.

use std::any::Any;
use std::collections::BTreeSet;

use futures_util::future::BoxFuture;
use macula::pubsub::Pattern;
use macula::{Message, Name};
use tokio::time::Instant;

use super::{Arrival, Recipient};
use crate::delivery::{Incoming, SessionId, Subscription};

/// A session to which the router passes messages.
pub trait Subscriber: Any + Send + Sync {
    /// Returns the identifier of the session.
    fn id(&self) -> SessionId;

    /// Returns whether the session outlives its connection and its gateway.
    fn is_persistent(&self) -> bool;

    /// Returns whether the session takes a copy from an adopted backlog, which was sent for the order `adoption`.
    fn takes_adopted(&self, topic: &Name, arrival: Arrival, adoption: u64) -> bool;

    /// Returns whether a client is attached.
    fn is_connected(&self) -> bool;

    /// Returns whether a message on `topic` may be queued for the session.
    fn may_read(&self, topic: &Name) -> bool;

    /// Queues a message that matches one of the session's subscriptions.
    fn push(&self, recipient: &Recipient, incoming: Incoming, message: &Message);

    /// Queues a message that no publisher waits for.
    fn inherit(&self, incoming: Incoming);

    /// Returns whether the queue has room for a payload of `bytes`.
    fn has_room(&self, bytes: usize) -> bool;

    /// Returns whether a payload of `bytes` does not fit now, but is expected to soon.
    fn is_congested(&self, bytes: usize) -> bool;

    /// Waits until the client has caught up somewhat, or is no longer expected to.
    fn make_room(&self) -> BoxFuture<'_, ()>;

    /// Returns a sort key for load balancing. Lower is better.
    fn load(&self) -> (bool, bool, usize);

    /// Returns the space that a shared subscription needs in the announcement, if it has to be announced.
    fn announced_bytes(&self, wanted: &Subscription) -> Option<usize>;

    /// Returns whether the session already has this shared subscription at QoS 1 or 2.
    fn has_durable_group(&self, wanted: &Subscription) -> bool;

    /// Returns the time of the latest lookup of retained values for one of `patterns`, if it can be repeated.
    fn last_lookup(&self, patterns: &BTreeSet<Pattern>) -> Option<Instant>;
}
