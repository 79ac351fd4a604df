//! Durable subscriptions, which receive every matching message even if it was published while they were away.
//!
//! Start with [`Node::durable_subscription`]. Publishers need no special code: each node stores its messages for
//! the durable subscriptions that it knows, and forwards them when it can.

use macula_proto::{Name, NodeId, Realm};
pub use macula_pubsub::DurableOptions;
use macula_pubsub::{Pattern, SubscribeOptions};
pub use macula_stream::{
    Backlog, Delivery, DropReason, DurableError, DurableSubscription, GATEWAY_SUBSCRIPTION, Gap, LINK_PREFIX,
    Loss, Parked, SUBSCRIPTIONS_MAX, UNROUTED_QUEUE, WhenFull,
};
// For the gateway.
#[doc(no_inline)]
pub use macula_stream::{
    DurableCopy, LossJournal, OutboxPosition, Series, SeriesLink, Span, SpanSet, SpanTracker,
};

#[cfg(doc)]
use crate::Error;
pub use crate::node::undelivered::Undelivered;
use crate::{Answer, Node, Operator};

/// Durable subscriptions.
impl Node {
    /// Attaches to a durable subscription of this node, and creates it if there is none with this name.
    ///
    /// The subscription gets every matching message once, in each publishing node's order. It stays in force
    /// while it has no consumer and while this node is down or unreachable, until it
    /// [expires](DurableOptions::expiry) or is [deleted](Operator::delete_durable). A second consumer takes
    /// over from the first. A message is delivered again unless it is [acknowledged](crate::Message::acknowledge).
    ///
    /// ```
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let dir = tempfile::tempdir()?;
    /// use macula::pubsub::durable::Delivery;
    ///
    /// let node = macula::Node::builder().listen("127.0.0.1:0").data_dir(dir.path()).start().await?;
    /// drop(node.durable_subscription("archive", "meter.#").await?);
    /// node.publish("meter.kitchen", "21.5").await?;
    ///
    /// let mut archive = node.durable_subscription("archive", "meter.#").await?;
    /// match archive.recv().await? {
    ///     Delivery::Message(mut message) => {
    ///         assert_eq!(message.payload, "21.5");
    ///         message.acknowledge();
    ///     }
    ///     Delivery::Gap(gap) => eprintln!("{} messages were dropped", gap.messages),
    /// }
    /// # node.shutdown().await;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Name`] if the name is invalid, and otherwise as for [`subscribe_durable`](Self::subscribe_durable).
    pub fn durable_subscription(&self, name: &str, pattern: &str) -> Answer<DurableSubscription> {
        match SubscribeOptions::default().durable(name) {
            Ok(options) => self.subscribe_durable(self.realm(), pattern, options.explicit_ack()),
            Err(error) => Answer::new(async { Err(error.into()) }),
        }
    }

    /// Like [`durable_subscription`](Self::durable_subscription), with a realm and options. Without
    /// [`DurableOptions::explicit_ack`], dropping a message acknowledges it.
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

    /// Returns the backlog of this node's durable subscription `name`, if it exists.
    pub fn local_backlog(self, realm: &Realm, name: &str) -> Option<Backlog> {
        self.node.inner.core.durable.local_backlog(realm, name)
    }

    /// Returns whether this node knows a durable subscription whose pattern matches plain messages on `topic`.
    pub fn has_durable_subscribers(self, realm: &Realm, topic: &Name) -> bool {
        self.node.inner.core.durable.may_match(realm, topic.as_str(), false)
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

    /// Moves a durable subscription from `owner` to `successor`, which need not be an operator. The move takes place
    /// once `successor` has a subscription of the same name, and has learnt of this call.
    ///
    /// # Errors
    /// As for [`delete_durable_on`](Self::delete_durable_on).
    pub fn assign_durable(self, realm: Realm, owner: NodeId, name: &str, successor: NodeId) -> Answer<()> {
        let durable = self.node.inner.core.durable.clone();
        self.node.on_node_with(name.parse::<Name>(), move |name| async move {
            Ok(durable.assign(&realm, owner, &name, successor).await?)
        })
    }

    /// Returns whether other nodes follow this one when it deletes, moves or discards their subscriptions and backlogs.
    /// In a closed mesh or with a policy, that needs an operator.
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
        self.node.inner.sites.clear_warnings();
        self.node.inner.core.durable.clear_losses()
    }

    /// Adds to the [losses](Self::losses), for a queue that a gateway or the application holds.
    pub fn record_loss(self, name: &str, reason: DropReason, messages: u64) {
        self.node.inner.core.durable.record_loss(name, reason, messages);
    }

    /// Like [`discard_backlog`](Self::discard_backlog), for all subscriptions of `owner` that have not moved.
    ///
    /// # Errors
    /// [`Error::Durable`] if the disk fails.
    pub fn discard_backlogs(self, owner: NodeId) -> Answer<u64> {
        let durable = self.node.inner.core.durable.clone();
        self.node.on_node(async move { Ok(durable.discard_all(owner).await?) })
    }

    /// Drops the outbox's backlog for a subscription of another node, and returns its number of messages.
    ///
    /// If `owner` is absent, nothing more is stored for the subscription until it returns, and the subscriber is then
    /// told about the gap. If this node [may manage backlogs](Self::may_manage_backlogs), the others keep their messages
    /// while they have room, but stop refusing publishers.
    ///
    /// # Errors
    /// As for [`delete_durable`](Self::delete_durable).
    pub fn discard_backlog(self, realm: Realm, owner: NodeId, name: &str) -> Answer<u64> {
        let durable = self.node.inner.core.durable.clone();
        self.node.on_node_with(name.parse::<Name>(), move |name| async move {
            Ok(durable.discard(&realm, owner, &name).await?)
        })
    }

    /// Like [`discard_backlog`](Self::discard_backlog), but all nodes drop their backlogs if `owner` is absent. Without
    /// `name`, this covers all subscriptions of `owner` that have not moved.
    ///
    /// # Errors
    /// As for [`delete_durable_on`](Self::delete_durable_on).
    pub fn discard_backlogs_everywhere(self, realm: Realm, owner: NodeId, name: Option<&str>) -> Answer<u64> {
        let durable = self.node.inner.core.durable.clone();
        self.node.on_node_with(name.map(str::parse::<Name>).transpose(), move |name| async move {
            Ok(durable.discard_everywhere(&realm, owner, name.as_ref()).await?)
        })
    }
}
