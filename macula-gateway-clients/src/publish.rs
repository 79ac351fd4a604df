//! Publishes messages on behalf of clients and links.

use std::sync::Weak;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use macula::authorization::Right;
use macula::directory::DirectoryError;
use macula::plugin::Rejection;
use macula::pubsub::clearing::CLEARED;
use macula::pubsub::durable::DurableError;
use macula::pubsub::proxy::expiry;
use macula::pubsub::{
    Acknowledged, MESSAGE_ID, MissHandler, MissReason, Payload, PublishError, Published, RetainError, Turn,
};
use macula::{Error, Name, Node, Publish};
use macula_mqtt::QoS;

use crate::clock;
use crate::error::Forbidden;
use crate::message::{EXPIRES, QOS_HEADER};
use crate::namespace::Namespace;
use crate::users::Rights;

/// How long a QoS 1 or 2 publish waits for subscribers to acknowledge.
const ACK_TIMEOUT: Duration = Duration::from_secs(10);

const WILL_ID_PREFIX: &str = "will-";

/// The session from which a message comes.
pub trait Publisher: Send + Sync {
    /// Records a message that the session publishes, if a `no_local` subscription has to filter it out.
    fn publishes(&self, topic: &Name, payload: &Bytes);
}

/// A client's message, ready to publish.
#[derive(Debug, Clone)]
pub struct Outgoing {
    pub topic: Name,
    pub payload: Payload,
    /// Whether to retain the message. An empty payload clears the retained value.
    pub retain: bool,
    /// Lifetime of the retained value; `None` keeps it until it is replaced.
    pub lifetime: Option<Duration>,
    /// Above QoS 0, publishing waits up to [`ACK_TIMEOUT`] for all subscribers to acknowledge.
    pub qos: QoS,
    /// The publishing session, whose `no_local` subscriptions skip the message.
    pub session: Option<Weak<dyn Publisher>>,
    /// The message's slot in its client's publish order.
    pub turn: Turn,
}

impl Outgoing {
    /// Starts the expiry interval now. Used for will messages, which are created long before they are
    /// published.
    pub fn starting_now(mut self) -> Self {
        if let Some(lifetime) = self.lifetime {
            self.payload = self.payload.header(EXPIRES, (clock::unix() + lifetime).as_secs().to_string());
        }
        self
    }

    /// Makes a QoS 0 message queue behind earlier ones in the outbox. A header preserves its QoS for subscribers.
    pub fn through_outbox(mut self) -> Self {
        if self.qos == QoS::AtMostOnce {
            self.payload = self.payload.header(QOS_HEADER, "0");
            self.qos = QoS::AtLeastOnce;
        }
        self
    }

    /// Returns the verdict of the plugins that validate the topic, or `None` if there are none. They do not see
    /// messages that the policy forbids.
    pub fn validation(
        &self,
        node: &Node,
        rights: &Rights,
    ) -> Option<BoxFuture<'static, Result<(), Rejection>>> {
        let plugins = node.operator().plugins()?;
        let validate = |topic: &Name| plugins.validate(rights.user(), topic, &self.payload, self.retain);
        // A validator from before a scope was switched on knows only the local name.
        let mesh_name = Some(Namespace::of(node).key(&self.topic)).filter(|name| **name != self.topic);
        let verdict = match (validate(&self.topic), mesh_name.and_then(|name| validate(&name))) {
            (Some(local), Some(mesh)) => Box::pin(async { local.await.and(mesh.await) }),
            (local, mesh) => local.or(mesh)?,
        };
        rights.allows(Right::Publish, self.topic.as_str()).then_some(verdict)
    }
}

/// A message that is published when a client disconnects unexpectedly.
#[derive(Debug, Clone)]
pub struct Will {
    pub message: Outgoing,
    /// Delay after the connection ends, capped by the session's expiry. Reconnecting in time cancels the will.
    pub delay: Duration,
    /// Whether the will was read from disk or from another gateway, and so is only due after a gateway has failed.
    pub is_inherited: bool,
}

impl Will {
    /// Assigns a unique id, so that the will is delivered once even if several gateways publish it.
    pub fn named(self) -> Self {
        self.with_id(rand::random())
    }

    /// Like [`named`](Self::named), with an id that the publishers have agreed on.
    pub fn with_id(mut self, id: u128) -> Self {
        self.message.payload = self.message.payload.id(&format!("{WILL_ID_PREFIX}{id:x}"));
        self
    }

    /// Returns whether a message id is that of a [will](Self::named).
    pub fn is_id(id: &[u8]) -> bool {
        id.starts_with(WILL_ID_PREFIX.as_bytes())
    }
}

/// The delivery counts of a published message.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Reached {
    /// Number of subscribed nodes, queue groups and local subscriptions.
    pub recipients: usize,
    /// Number of recipients that timed out or had a full queue, excluding nodes for which the message is queued in
    /// the outbox.
    pub missed: usize,
    /// Whether this node is one of those recipients.
    pub is_missed_here: bool,
    /// Number of nodes for which an acknowledged message is only in the outbox. They count as recipients.
    pub queued: usize,
}

/// The reason a message was not published.
#[derive(Debug, thiserror::Error)]
pub enum PublishFailure {
    /// The client may not publish to the topic.
    #[error(transparent)]
    Forbidden(#[from] Forbidden),
    /// The mesh rejected the message: it exceeds a limit, the node lacks the right, or the node is shutting
    /// down.
    #[error(transparent)]
    Mesh(#[from] Error),
    /// The message has not passed a plugin's validation.
    #[error(transparent)]
    Rejected(#[from] Rejection),
    /// The directory lookup of the subscribers timed out.
    #[error("the subscribers could not be looked up, so the message was not sent")]
    Unresolved,
    /// The message is queued only in memory for a durable subscription or persistent session. It may still be
    /// delivered.
    #[error(
        "the message could not be stored, because the gateway has no data directory or its disk is failing"
    )]
    NotStored,
    /// The router dropped the message before the gateway's own sessions had it.
    #[error("the gateway is overloaded, so its own subscribers may have missed the message")]
    Overloaded,
}

impl PublishFailure {
    /// Returns whether a retained value found no room on disk or in memory.
    pub const fn is_storage_failure(&self) -> bool {
        matches!(
            self,
            Self::Mesh(
                Error::Retain(
                    RetainError::Refused(_)
                        | RetainError::Directory { error: DirectoryError::Unsaved(_), .. }
                ) | Error::Directory(DirectoryError::Refused(_) | DirectoryError::Unsaved(_))
            )
        )
    }

    /// Returns whether a retry may succeed, later or on another gateway.
    pub const fn is_temporary(&self) -> bool {
        matches!(
            self,
            Self::Unresolved
                | Self::NotStored
                | Self::Overloaded
                | Self::Rejected(Rejection::Overloaded(_))
                | Self::Mesh(
                    Error::NotJoined { .. }
                        | Error::Closed
                        | Error::Durable(
                            DurableError::BacklogFull { .. }
                                | DurableError::OutboxFull
                                | DurableError::Storage(_)
                                | DurableError::Closed
                        )
                        | Error::Publish(PublishError::Closed)
                        | Error::Retain(RetainError::Earlier(_) | RetainError::Publish(PublishError::Closed))
                        | Error::Retain(RetainError::Directory {
                            error: DirectoryError::Unreachable { .. },
                            ..
                        })
                        | Error::Directory(DirectoryError::Unreachable { .. } | DirectoryError::Closed)
                )
        )
    }
}

/// The way in which a message has reached the gateway.
pub enum Ingress {
    /// A request, whose response confirms a retained value at any QoS.
    Request,
    /// An MQTT packet or a will. With a handler, it is published [local first](Publish::local_first).
    Mqtt(Option<MissHandler>),
}

/// Publishes a message with a user's rights.
pub fn publish(
    node: &Node,
    rights: &Rights,
    message: Outgoing,
    ingress: Ingress,
) -> impl Future<Output = Result<Reached, PublishFailure>> {
    publish_as(node, Some(rights), message, ingress)
}

/// Publishes a message with a user's rights, or else with those of the node.
pub async fn publish_as(
    node: &Node,
    rights: Option<&Rights>,
    message: Outgoing,
    ingress: Ingress,
) -> Result<Reached, PublishFailure> {
    let Outgoing { topic, mut payload, retain, lifetime, qos, session, turn } = message;
    if let Some(rights) = rights {
        rights.check(Right::Publish, topic.as_str())?;
    }
    if let Some(session) = session.and_then(|session| session.upgrade()) {
        session.publishes(&topic, &payload.bytes);
    }
    let topic = Namespace::of(node).export(topic, &mut payload)?;
    let (is_confirmed, on_miss) = match ingress {
        Ingress::Request => (true, None),
        Ingress::Mqtt(on_miss) => (qos != QoS::AtMostOnce, on_miss),
    };
    // A will has an id, and must be on the disk before the record that it was published.
    let defers_sync = retain && !is_confirmed && payload.headers.get(MESSAGE_ID).is_none();
    let is_cleared = retain && payload.bytes.is_empty();
    if is_cleared {
        turn.wait_for_topic(&topic).await;
        node.operator().proxy().clear_retained(&topic, on_miss.clone(), defers_sync).await?;
    }
    let is_retained = retain && !is_cleared;
    // Record the QoS in a header where it would be lost: retained values do not store it, and the mesh has no
    // QoS 2.
    match qos {
        QoS::AtLeastOnce if is_retained => payload = payload.header(QOS_HEADER, "1"),
        QoS::ExactlyOnce => payload = payload.header(QOS_HEADER, "2"),
        QoS::AtMostOnce | QoS::AtLeastOnce => {}
    }
    if is_cleared {
        // The value is already gone, so a message whose headers are full must still be published.
        add_if_room(&mut payload, QOS_HEADER, CLEARED.into());
    }
    if let Some(lifetime) = lifetime.filter(|it| !it.is_zero() && payload.headers.get(EXPIRES).is_some()) {
        expiry::write(&mut payload.headers, expiry::LIFETIME, lifetime);
    }
    let mut publish = Publish::to(topic, payload).turn(turn).retained(is_retained).defer_sync(defers_sync);
    if let Some(lifetime) = lifetime.filter(|_| is_retained) {
        publish = publish.retain_for(lifetime);
    }
    let is_local_first = on_miss.is_some();
    let publish = match on_miss {
        Some(on_miss) => publish.local_first(on_miss),
        None if qos == QoS::AtMostOnce => publish,
        None => publish.all_or_none(),
    };
    if qos == QoS::AtMostOnce {
        return Ok(node.publish_with(publish).await?.into());
    }
    let mut acknowledged = node.publish_acknowledged(publish, ACK_TIMEOUT).await?;
    // The client must not be told that there are no subscribers while they are unknown.
    let is_unknown = is_local_first && std::mem::take(&mut acknowledged.unresolved) > 0;
    let reached = Reached::of(node, acknowledged)?;
    Ok(Reached { recipients: reached.recipients.max(is_unknown.into()), ..reached })
}

fn add_if_room(payload: &mut Payload, header: &str, value: String) {
    let extended = payload.clone().header(header, value);
    if extended.check().is_ok() {
        *payload = extended;
    }
}

/// Hands a message to the mesh. If `is_awaited` is set, it is sent to all subscribers or to none.
pub async fn send(node: &Node, publish: Publish, is_awaited: bool) -> Result<Reached, PublishFailure> {
    match is_awaited {
        true => Reached::of(node, node.publish_acknowledged(publish.all_or_none(), ACK_TIMEOUT).await?),
        false => Ok(node.publish_with(publish).await?.into()),
    }
}

impl Reached {
    fn of(node: &Node, acknowledged: Acknowledged) -> Result<Self, PublishFailure> {
        let mut missed = acknowledged.missed.iter().filter(|missed| missed.reason != MissReason::InOutbox);
        let is_missed_here = missed.any(|missed| missed.node == node.node_id());
        Ok(Self { is_missed_here, ..acknowledged.try_into()? })
    }
}

impl From<Published> for Reached {
    fn from(published: Published) -> Self {
        let Published { peers, local, dropped, failed, groups, unserved, .. } = published;
        let missed = dropped + failed + unserved;
        Self { recipients: peers + local + groups + missed, missed, ..Self::default() }
    }
}

impl TryFrom<Acknowledged> for Reached {
    type Error = PublishFailure;

    fn try_from(acknowledged: Acknowledged) -> Result<Self, PublishFailure> {
        let Acknowledged { taken, missed, groups, unserved, unresolved, .. } = acknowledged;
        if unresolved > 0 {
            return Err(PublishFailure::Unresolved);
        }
        if missed.iter().any(|missed| missed.reason == MissReason::NotStored) {
            return Err(PublishFailure::NotStored);
        }
        let in_outbox = missed.iter().filter(|missed| missed.reason == MissReason::InOutbox).count();
        let missed = missed.len() - in_outbox + unserved.len();
        let recipients = taken.len() + groups.len() + in_outbox + missed;
        Ok(Self { recipients, missed, queued: in_outbox, ..Self::default() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_subscriber_lookup_is_a_temporary_error() {
        assert_eq!(Reached::try_from(Acknowledged::default()).unwrap(), Reached::default());
        let unsure = Reached::try_from(Acknowledged { unresolved: 1, ..Acknowledged::default() });
        assert!(unsure.unwrap_err().is_temporary());
    }

    #[test]
    fn a_message_counts_as_delivered_once_it_is_on_disk() {
        let reached = |reason| {
            let node = macula::NodeId::try_from(&[1_u8; 32][..]).unwrap();
            let missed = vec![macula::pubsub::Missed { node, reason }];
            Reached::try_from(Acknowledged { missed, ..Acknowledged::default() })
        };
        let queued = Reached { recipients: 1, queued: 1, ..Reached::default() };
        assert_eq!(reached(MissReason::InOutbox).unwrap(), queued);
        assert!(reached(MissReason::NotStored).unwrap_err().is_temporary());
    }
}
