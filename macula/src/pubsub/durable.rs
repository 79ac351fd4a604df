//! Durable subscriptions, which receive every matching message even if it was published while they were away.
//!
//! Start with [`Node::subscribe_durable`]. Publishers need no special code: each node stores its messages for
//! the durable subscriptions that it knows, and forwards them when it can.

use std::collections::BTreeMap;
use std::time::Duration;

use macula_proto::{Name, NodeId, Realm};
pub use macula_pubsub::DurableOptions;
use macula_pubsub::{Acknowledged, MissReason, Missed, Pattern, PublishError, Published, Sending};
pub use macula_stream::{
    Backlog, Delivery, DurableCopy, DurableError, DurableSubscription, GATEWAY_SUBSCRIPTION, Gap,
    OutboxPosition, SUBSCRIPTIONS_MAX,
};
use macula_stream::{Placement, Recorded};

use crate::{Answer, Error, Node, Operator};

/// Durable subscriptions.
impl Node {
    /// Attaches to a durable subscription of this node, and creates it if there is none with this name.
    ///
    /// The subscription gets every matching message once, in each publishing node's order. It stays in force
    /// while it has no consumer and while this node is down or unreachable, until it
    /// [expires](DurableOptions::expiry) or is [deleted](Operator::delete_durable). A second consumer takes
    /// over from the first.
    ///
    /// ```
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let dir = tempfile::tempdir()?;
    /// use macula::pubsub::SubscribeOptions;
    /// use macula::pubsub::durable::Delivery;
    ///
    /// let node = macula::Node::builder().listen("127.0.0.1:0").data_dir(dir.path()).start().await?;
    /// let options = SubscribeOptions::default().durable("archive")?;
    /// drop(node.subscribe_durable(node.realm(), "meter.#", options.clone()).await?);
    /// node.publish("meter.kitchen", "21.5").await?;
    ///
    /// let mut archive = node.subscribe_durable(node.realm(), "meter.#", options).await?;
    /// match archive.recv().await? {
    ///     // Dropping the message acknowledges it.
    ///     Delivery::Message(message) => assert_eq!(message.payload, "21.5"),
    ///     Delivery::Gap(gap) => eprintln!("{} messages were dropped", gap.messages),
    /// }
    /// # node.shutdown().await;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Pattern`] if the pattern is invalid. [`Error::Durable`] if the node has no data directory or is
    /// not in the realm, if the policy forbids the subscription, or if the disk fails.
    pub fn subscribe_durable(
        &self,
        realm: Realm,
        pattern: &str,
        options: DurableOptions,
    ) -> Answer<DurableSubscription> {
        let durable = self.inner.core.durable.clone();
        self.on_node_with(pattern.parse::<Pattern>(), |pattern| async move {
            Ok(durable.subscribe(&realm, pattern, options).await?)
        })
    }
}

/// Durable subscriptions and the outbox.
impl Operator<'_> {
    /// Returns this node's backlog for each durable subscription in its realms. Those that are not
    /// [local](Backlog::is_local) make up the outbox.
    pub fn backlogs(self) -> Vec<Backlog> {
        self.node.inner.core.durable.backlogs()
    }

    /// Returns whether this node knows a durable subscription whose pattern matches plain messages on `topic`.
    pub fn has_durable_subscribers(self, realm: &Realm, topic: &Name) -> bool {
        self.node.inner.core.durable.may_match(realm, topic.as_str(), false)
    }

    /// Sets the patterns of the subscription through which a gateway receives the messages for its persistent
    /// sessions, and creates it if necessary. It matches only acknowledged messages of other nodes.
    ///
    /// # Errors
    /// As for [`Node::subscribe_durable`].
    pub fn set_gateway_patterns(self, patterns: Vec<Pattern>) -> Answer<()> {
        let durable = self.node.inner.core.durable.clone();
        let realm = self.node.realm();
        self.node.on_node(async move { Ok(durable.set_gateway_patterns(&realm, &patterns).await?) })
    }

    /// Attaches to the [gateway's subscription](Self::set_gateway_patterns), if it exists.
    pub fn gateway_subscription(self) -> Option<DurableSubscription> {
        self.node.inner.core.durable.attach_gateway(&self.node.realm())
    }

    /// Returns whether the outbox survives a restart, which requires a data directory.
    pub fn is_outbox_persistent(self) -> bool {
        self.node.inner.core.durable.is_persistent()
    }

    /// Returns the disk error that currently prevents storing durable messages, if there is one.
    pub fn outbox_error(self) -> Option<String> {
        self.node.inner.core.durable.storage_error()
    }

    /// Deletes a durable subscription of this node, with its backlog on all nodes.
    ///
    /// # Errors
    /// [`Error::Name`] if the name is invalid. [`Error::Durable`] if there is no such subscription, or if the
    /// disk fails.
    pub fn delete_durable(self, realm: Realm, name: &str) -> Answer<()> {
        let durable = self.node.inner.core.durable.clone();
        self.node.on_node_with(name.parse::<Name>(), |name| async move {
            Ok(durable.delete(&realm, &name).await?)
        })
    }

    /// Drops the outbox's backlog for a subscription of another node, and returns its number of messages.
    ///
    /// If `owner` is absent, this node stores nothing more for the subscription until it returns. The subscriber
    /// is then told about the gap.
    ///
    /// # Errors
    /// As for [`delete_durable`](Self::delete_durable).
    pub fn discard_backlog(self, realm: Realm, owner: NodeId, name: &str) -> Answer<u64> {
        let durable = self.node.inner.core.durable.clone();
        self.node.on_node_with(name.parse::<Name>(), move |name| async move {
            Ok(durable.discard(&realm, owner, &name).await?)
        })
    }
}

/// Adds the durable subscriptions to the result of `sending`, and slows the publisher down to the disk's pace.
pub(super) fn include(sending: Sending<'_>, recorded: Option<Recorded>) -> Sending<'_> {
    let Some(recorded) = recorded else { return sending };
    match sending {
        Sending::Done(published) if !recorded.is_congested() => Sending::Done(count(published, &recorded)),
        sending => Sending::Waits(Box::pin(async move {
            let published = match sending.end().await {
                // An error would make the caller publish the message again, and it would be stored twice.
                Err(PublishError::Unresolved { published, .. }) => Ok(published),
                result => result,
            };
            recorded.uncongested().await;
            Ok(count(published?, &recorded))
        })),
    }
}

pub(super) fn count(published: Published, recorded: &Recorded) -> Published {
    Published {
        // A node may have both kinds of subscription.
        peers: published.peers.max(recorded.peers),
        local: published.local + recorded.local,
        dropped: published.dropped + recorded.dropped,
        ..published
    }
}

/// Waits for the live subscribers and the durable subscriptions together, and merges their results.
pub(super) async fn acknowledge(
    live: impl Future<Output = Result<Acknowledged, Error>>,
    recorded: Option<Recorded>,
    within: Duration,
) -> Result<Acknowledged, Error> {
    let Some(recorded) = recorded else { return live.await };
    let (acknowledged, placements) = tokio::join!(live, recorded.stored(within));
    // Failed lookups would make the caller publish the message again, and it would be stored twice.
    Ok(merge(Acknowledged { unresolved: 0, ..acknowledged? }, placements?))
}

/// Lists each node once, with the worst of its outcomes.
fn merge(mut acknowledged: Acknowledged, placements: BTreeMap<NodeId, Placement>) -> Acknowledged {
    for (node, placement) in placements {
        if let Some(missed) = acknowledged.missed.iter_mut().find(|missed| missed.node == node) {
            if placement == Placement::Memory {
                missed.reason = MissReason::NotStored;
            }
            continue;
        }
        acknowledged.taken.retain(|taken| *taken != node);
        match placement {
            Placement::Destination => acknowledged.taken.push(node),
            Placement::Outbox => acknowledged.missed.push(Missed { node, reason: MissReason::InOutbox }),
            Placement::Memory => acknowledged.missed.push(Missed { node, reason: MissReason::NotStored }),
        }
    }
    acknowledged.taken.sort_unstable();
    acknowledged.missed.sort_unstable_by_key(|missed| missed.node);
    acknowledged
}
