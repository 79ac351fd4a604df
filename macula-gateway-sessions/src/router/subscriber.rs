//! The router's view of a session.

use std::any::Any;
use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use macula::pubsub::Pattern;
use macula::{Message, Name};
use macula_gateway_clients::message::{Routed, has_retain_flag};
use macula_mqtt::QoS;
use tokio::time::Instant;

use super::Arrival;
use crate::delivery::{Incoming, SessionId, Subscription};

/// A session to which the router passes messages.
pub trait Subscriber: Any + Send + Sync {
    /// Returns the identifier of the session.
    fn id(&self) -> SessionId;

    /// Returns whether the session outlives its connection and its gateway.
    fn is_persistent(&self) -> bool;

    /// Returns whether the session wants a message that a publisher had stored for another gateway.
    fn takes_adopted(&self, message: &Message, arrival: Arrival) -> bool;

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

    /// Returns the scan that the session needs to recognize duplicates of its messages on disk, if it needs one.
    fn scan_backlog(&self) -> Option<BoxFuture<'_, ()>>;

    /// Returns a sort key for load balancing. Lower is better.
    fn load(&self) -> (bool, bool, usize);

    /// Returns the space that a shared subscription needs in the announcement, if it has to be announced.
    fn announced_bytes(&self, subscription: &Subscription) -> Option<usize>;

    /// Returns whether the session already has this shared subscription at QoS 1 or 2.
    fn has_durable_group(&self, subscription: &Subscription) -> bool;

    /// Returns the time of the latest lookup of retained values for one of `patterns`, if it can be repeated.
    fn last_lookup(&self, patterns: &BTreeSet<Pattern>) -> Option<Instant>;
}

/// A session that receives a topic, with the merged options of its matching subscriptions.
#[derive(Clone)]
pub struct Recipient {
    pub session: Arc<dyn Subscriber>,
    /// Whether the session's own messages are skipped.
    pub no_local: bool,
    qos: QoS,
    raises_qos: bool,
    keeps_retain_flag: bool,
    identifiers: Arc<[u32]>,
}

impl Recipient {
    pub(super) fn new(session: Arc<dyn Subscriber>, subscription: &Subscription) -> Self {
        Self {
            session,
            no_local: subscription.no_local,
            qos: subscription.qos,
            raises_qos: subscription.raises_qos,
            keeps_retain_flag: subscription.keeps_retain_flag,
            identifiers: subscription.identifier.into_iter().collect(),
        }
    }

    /// Merges in another matching subscription of the same session.
    pub(super) fn add(&mut self, subscription: &Subscription) {
        self.no_local &= subscription.no_local;
        self.qos = self.qos.max(subscription.qos);
        self.raises_qos |= subscription.raises_qos;
        self.keeps_retain_flag |= subscription.keeps_retain_flag;
        let mut identifiers: Vec<u32> =
            self.identifiers.iter().copied().chain(subscription.identifier).collect();
        identifiers.sort_unstable();
        self.identifiers = identifiers.into();
    }

    /// Returns the QoS at which this session receives a message published at `published`.
    pub(super) fn qos_of(&self, published: QoS) -> QoS {
        if self.raises_qos { self.qos } else { self.qos.min(published) }
    }

    /// Returns whether the session receives the topic at QoS 1 or 2.
    pub(crate) fn is_reliable(&self) -> bool {
        self.qos > QoS::AtMostOnce
    }

    /// Returns whether the session must get the topic's messages from the gateway's durable subscription.
    pub(super) fn is_durable(&self) -> bool {
        self.is_reliable() && self.session.is_persistent()
    }

    pub(super) fn identifiers(&self) -> Arc<[u32]> {
        self.identifiers.clone()
    }

    /// Prepares an empty message that stands in for a missed clearing message.
    pub(super) fn clearing(&self, message: &Arc<Routed>) -> Incoming {
        Incoming {
            message: message.clone(),
            qos: QoS::AtMostOnce,
            retain: self.keeps_retain_flag,
            identifiers: self.identifiers.clone(),
        }
    }

    /// Prepares a message for this session's queue.
    pub(super) fn incoming(&self, message: &Arc<Routed>, published: QoS, of: &Message) -> Incoming {
        Incoming {
            message: message.clone(),
            qos: self.qos_of(published),
            retain: self.keeps_retain_flag && has_retain_flag(of),
            identifiers: self.identifiers.clone(),
        }
    }
}
