//! The [`Bus`] trait: subscribe and publish.

use std::future::Future;
use std::time::Duration;

use macula_proto::{Name, Realm};

use crate::{
    Acknowledged, Pattern, Payload, PublishError, PublishOptions, Published, SubscribeError,
    SubscribeOptions, Subscription,
};

/// A node's interface for publishing and subscribing. Cheap to clone; clones refer to the same node.
///
/// # Guarantees
/// - Messages from one publisher on one topic reach each subscription in order and without duplicates.
/// - Once [`subscribe`](Self::subscribe) has returned, every later message from a publisher that is already
///   watching the topic for new subscribers is either sent to the subscription or counted as dropped.
/// - Delivery is at most once unless the publisher waits for acknowledgements: messages lost with a
///   connection are not resent. A lagging subscription drops messages according to its policy and counts
///   them.
/// - A node delivers only one message per topic and [id](Payload::id), regardless of the publisher.
/// - Every matching subscription receives the message, except within a queue group. Messages never cross
///   realms.
pub trait Bus: Clone + Send + Sync + 'static {
    /// Subscribes to `pattern`, returning once the subscription has been announced.
    ///
    /// # Errors
    /// Returns a [`SubscribeError`] if the subscription could not be created.
    fn subscribe(
        &self,
        realm: &Realm,
        pattern: Pattern,
        options: SubscribeOptions,
    ) -> impl Future<Output = Result<Subscription, SubscribeError>> + Send;

    /// Publishes a message and reports how many nodes and subscriptions it was handed to.
    ///
    /// Dropping the future cancels copies that are still waiting for a connection or for queue space. Copies
    /// already handed to a connection are unaffected.
    ///
    /// # Errors
    /// Returns a [`PublishError`] if the message was not published or may have missed subscribers.
    fn publish_with(
        &self,
        realm: &Realm,
        topic: &Name,
        payload: Payload,
        options: PublishOptions,
    ) -> impl Future<Output = Result<Published, PublishError>> + Send;

    /// Publishes a message and waits up to `within` for all current subscribers to acknowledge it.
    ///
    /// A message is acknowledged once the application has received and dropped it. Delivery is not retried
    /// after this call returns.
    ///
    /// # Errors
    /// Fails only if nothing was published. Missing acknowledgements are reported in the result.
    fn publish_acknowledged(
        &self,
        realm: &Realm,
        topic: &Name,
        payload: Payload,
        options: PublishOptions,
        within: Duration,
    ) -> impl Future<Output = Result<Acknowledged, PublishError>> + Send;

    /// Publishes a message with the default options.
    ///
    /// # Errors
    /// See [`publish_with`](Self::publish_with).
    fn publish(
        &self,
        realm: &Realm,
        topic: &Name,
        payload: Payload,
    ) -> impl Future<Output = Result<Published, PublishError>> + Send {
        self.publish_with(realm, topic, payload, PublishOptions::default())
    }
}
