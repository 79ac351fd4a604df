//! Durable subscriptions, which receive every matching message even if it was published while they were away.
//!
//! Start with [`Node::subscribe_durable`]. Publishers need no special code: each node stores its messages for
//! the durable subscriptions that it knows, and forwards them when it can.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::time::Duration;

use macula_proto::{Name, NodeId, Realm};
pub use macula_pubsub::DurableOptions;
use macula_pubsub::{
    Acknowledged, Group, MissReason, Missed, Pattern, Payload, PublishError, Published, Sending,
};
pub use macula_stream::{
    Backlog, Delivery, DropReason, DurableCopy, DurableError, DurableSubscription, GATEWAY_SUBSCRIPTION, Gap,
    LINK_PREFIX, Loss, OutboxPosition, Parked, SUBSCRIPTIONS_MAX, WhenFull,
};
use macula_stream::{Outgoing, Placement, Recorded};

use crate::node::Inner;
pub use crate::node::undelivered::Undelivered;
use crate::{Answer, Error, Node, Operator, Publish};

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
    /// sessions, and creates it if necessary. It matches only acknowledged messages.
    ///
    /// # Errors
    /// As for [`Node::subscribe_durable`].
    pub fn set_gateway_patterns(self, patterns: Vec<Pattern>) -> Answer<()> {
        let durable = self.node.inner.core.durable.clone();
        let realm = self.node.realm();
        self.node.on_node(async move { Ok(durable.set_gateway_patterns(&realm, &patterns).await?) })
    }

    /// Announces the queue groups in which a gateway has a persistent member. Publishers store each acknowledged
    /// message that no member of such a group takes, and retry it until one does.
    ///
    /// Must not overlap with a call to [`set_gateway_patterns`](Self::set_gateway_patterns).
    ///
    /// # Errors
    /// As for [`Node::subscribe_durable`].
    pub fn set_gateway_groups(self, groups: Vec<(Group, Pattern)>) -> Answer<()> {
        let durable = self.node.inner.core.durable.clone();
        let realm = self.node.realm();
        self.node.on_node(async move { Ok(durable.set_gateway_groups(&realm, &groups).await?) })
    }

    /// Delivers a message to one queue group and to no other subscription, and returns whether a member acknowledged
    /// it `within` the timeout. Nothing is stored. Only the realm, topic and payload of `message` are used, and
    /// `is_last_value` becomes [`Message::is_last_value`](crate::Message::is_last_value).
    ///
    /// # Errors
    /// [`Error::Publish`] if the message exceeds a limit or this node may not publish it.
    pub fn publish_to_group(
        self,
        message: Publish,
        group: Group,
        is_last_value: bool,
        within: Duration,
    ) -> Answer<bool> {
        let pubsub = self.node.inner.core.pubsub.clone();
        let Publish { realm, topic, payload, .. } = message;
        let realm = realm.unwrap_or_else(|| self.node.realm());
        self.node.on_node(async move {
            Ok(pubsub.publish_to_group(&realm, &topic, payload, &group, is_last_value, within).await?)
        })
    }

    /// Records that the gateway's stored sessions receive live messages. Until then, this node's own messages are stored
    /// in the [gateway's subscription](Self::set_gateway_patterns) too.
    pub fn set_gateway_restored(self) {
        self.node.inner.core.durable.set_gateway_restored();
    }

    /// Attaches to the [gateway's subscription](Self::set_gateway_patterns), if it exists.
    pub fn gateway_subscription(self) -> Option<DurableSubscription> {
        self.node.inner.core.durable.attach_gateway(&self.node.realm())
    }

    /// Describes the ends of this node's backlogs for [`follow_outbox_marks`](Self::follow_outbox_marks) on
    /// `successor`, which takes over one of this node's clients. The result is empty if there is no backlog.
    ///
    /// Waits up to a second for the backlog for `successor` itself to be forwarded.
    ///
    /// # Errors
    /// Fails if the node has shut down.
    pub fn outbox_marks(self, successor: NodeId) -> Answer<Vec<u8>> {
        let durable = self.node.inner.core.durable.clone();
        self.node.on_node(async move { Ok(durable.outbox_marks(successor).await) })
    }

    /// Makes durable subscriptions get this node's later messages after the backlogs that another node has
    /// [marked](Self::outbox_marks), unless that node fails to forward them.
    pub fn follow_outbox_marks(self, marks: &[u8]) {
        self.node.inner.core.durable.follow_marks(marks);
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

    /// Deletes a durable subscription of any node, with its backlog on all nodes. Nodes that are offline or join later
    /// follow, and so does `owner`.
    ///
    /// # Errors
    /// As for [`delete_durable`](Self::delete_durable). [`Error::Durable`] unless this node is `owner` or
    /// [may manage backlogs](Self::may_manage_backlogs).
    pub fn delete_durable_on(self, realm: Realm, owner: NodeId, name: &str) -> Answer<()> {
        let durable = self.node.inner.core.durable.clone();
        self.node.on_node_with(name.parse::<Name>(), move |name| async move {
            Ok(durable.delete_on(&realm, owner, &name).await?)
        })
    }

    /// Moves a durable subscription from `owner` to this node. All nodes forward their backlogs for it here, and so does
    /// `owner` if it is running or returns. A message that was in transit may be delivered twice.
    ///
    /// # Errors
    /// As for [`delete_durable_on`](Self::delete_durable_on) and [`Node::subscribe_durable`].
    pub fn move_durable(self, realm: Realm, owner: NodeId, name: &str) -> Answer<()> {
        let durable = self.node.inner.core.durable.clone();
        self.node.on_node_with(name.parse::<Name>(), move |name| async move {
            Ok(durable.take_over(&realm, owner, &name).await?)
        })
    }

    /// Returns whether other nodes follow this one when it deletes, moves or discards their subscriptions and backlogs.
    /// With a policy, that needs `admin = "operator"`.
    pub fn may_manage_backlogs(self, realm: &Realm) -> bool {
        self.node.inner.core.durable.is_operator(realm)
    }

    /// Returns the messages that this node has dropped or missed since the losses were last
    /// [cleared](Self::clear_losses). Its health has a warning until then, also after a restart.
    pub fn losses(self) -> Vec<Loss> {
        self.node.inner.core.durable.losses()
    }

    /// Returns the [losses](Self::losses) and forgets them.
    pub fn clear_losses(self) -> Vec<Loss> {
        self.node.inner.core.durable.clear_losses()
    }

    /// Adds to the [losses](Self::losses), for a queue that a gateway or the application holds.
    pub fn record_loss(self, name: &str, reason: DropReason, messages: u64) {
        self.node.inner.core.durable.record_loss(name, reason, messages);
    }

    /// Announces that this node's gateway replicates or has taken over sessions of `gateway`. A publisher that has been cut
    /// off since before this gateway existed then sends it a copy of its backlog for the other one.
    ///
    /// # Errors
    /// Fails if the node has shut down.
    pub fn adopt_sessions(self, gateway: NodeId) -> Answer<()> {
        let durable = self.node.inner.core.durable.clone();
        self.node.on_node(async move {
            durable.adopt_sessions(gateway).await;
            Ok(())
        })
    }

    /// Like [`discard_backlog`](Self::discard_backlog), for all subscriptions of `owner` that have not moved.
    ///
    /// # Errors
    /// [`Error::Durable`] if the disk fails.
    pub fn discard_backlogs(self, owner: NodeId) -> Answer<u64> {
        let durable = self.node.inner.core.durable.clone();
        self.node.on_node(async move { Ok(durable.retire(owner).await?) })
    }

    /// Drops the outbox's backlog for a subscription of another node, and returns its number of messages.
    ///
    /// If `owner` is absent, nothing more is stored for the subscription until it returns, and the subscriber is then
    /// told about the gap. All other nodes do the same if this one [may manage backlogs](Self::may_manage_backlogs).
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

/// An acknowledged message that matches queue groups with persistent members.
pub(super) struct GroupFallback<'a> {
    inner: &'a Inner,
    realm: Realm,
    topic: Name,
    payload: Payload,
    is_retained: bool,
    /// The groups, each with a gateway that has announced it.
    groups: BTreeMap<Group, NodeId>,
}

impl<'a> GroupFallback<'a> {
    /// Returns `None` if no such group matches the message.
    pub(super) fn of(inner: &'a Inner, message: &Publish, is_retained: bool) -> Option<Self> {
        let realm = message.realm.as_ref().unwrap_or(&inner.realm);
        let groups = inner.core.durable.persistent_groups(realm, &message.topic);
        (!groups.is_empty()).then(|| Self {
            inner,
            realm: realm.clone(),
            topic: message.topic.clone(),
            payload: message.payload.clone(),
            is_retained,
            groups,
        })
    }

    pub(super) fn groups(&self) -> Vec<Group> {
        self.groups.keys().cloned().collect()
    }

    /// Stores the message for the groups that have not taken it, and updates the result.
    async fn complete(self, mut acknowledged: Acknowledged, within: Duration) -> Result<Acknowledged, Error> {
        let Self { inner, realm, topic, payload, is_retained, mut groups } = self;
        // Failed lookups would make the caller publish the message again, and the groups would get it twice.
        acknowledged.unresolved = 0;
        for (group, _) in &acknowledged.groups {
            groups.remove(group);
        }
        if groups.is_empty() {
            return Ok(acknowledged);
        }
        let durable = &inner.core.durable;
        let unserved: Vec<Group> = groups.keys().cloned().collect();
        let message = Outgoing {
            realm: &realm,
            topic: &topic,
            payload: &payload,
            is_retained,
            is_acknowledged: true,
            exemption: None,
        };
        durable.store_for_groups(message, &unserved, within).await?;
        acknowledged.unserved.retain(|group| !groups.contains_key(group));
        if !durable.is_persistent() {
            // The message is retried from memory, which is no promise that it arrives.
            acknowledged.unserved.extend(unserved);
            acknowledged.unserved.sort_unstable();
            return Ok(acknowledged);
        }
        Ok(merge(acknowledged, groups.into_values().map(|gateway| (gateway, Placement::Outbox)).collect()))
    }
}

/// Waits until the message has reached, or is stored for, the live subscribers, the durable subscriptions and the
/// persistent groups.
pub(super) async fn acknowledge(
    // A reference, because each nested `async fn` would otherwise hold its own copy of this large future.
    live: Pin<&mut impl Future<Output = Result<Acknowledged, Error>>>,
    recorded: Option<Recorded>,
    fallback: Option<GroupFallback<'_>>,
    within: Duration,
) -> Result<Acknowledged, Error> {
    let acknowledged = wait_for_subscribers(live, recorded, within).await?;
    match fallback {
        // Boxed to keep this future small when there are no groups.
        Some(fallback) => Box::pin(fallback.complete(acknowledged, within)).await,
        None => Ok(acknowledged),
    }
}

/// Waits for the live subscribers and the durable subscriptions together, and merges their results.
async fn wait_for_subscribers(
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
