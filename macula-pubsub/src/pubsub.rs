//! [`PubSub`], the pub/sub service of one node.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use macula_dht::{Announcer, Directory, DirectoryError};
use macula_proto::{
    Capabilities, Clock, Events, Gate, Liveness, Name, NodeId, Realm, Signer, Verifier, report,
};
use macula_transport::Transport;
use prometheus_client::registry::Registry;
use tokio_util::sync::CancellationToken;

use crate::core::Core;
use crate::deliver::coverage::Coverage;
use crate::deliver::inbox::{HeadersObserver, Inbox};
use crate::deliver::local::{SharedQueue, Subscriber};
use crate::deliver::subscription::{SubscriptionOwner, Withdrawal};
use crate::fanout::{TreeInfo, Trees};
use crate::interest::route::Route;
use crate::interest::table::Interests;
use crate::message::Content;
use crate::retain::Retainer;
use crate::retain::shared_store::Shared;
use crate::sealed::Sealed;
use crate::send::recent::RecentRoutes;
use crate::send::uplink::Uplink;
use crate::{
    Acknowledged, Bus, LastValues, Pattern, Payload, PubSubConfig, PubSubMetrics, PublishError,
    PublishOptions, Published, RouteInfo, Scope, SendContext, StoredValueReader, SubscribeError,
    SubscribeOptions, Subscription, SubscriptionInfo, SubscriptionState,
};

/// Number of sweeps for idle routes per `cache_ttl`.
const SWEEPS_PER_TTL: u32 = 4;

/// A message with an [outbox position](crate::Envelope::outbox_position), on its way between this node and another.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct LiveCopy<'a> {
    /// The node that sends it.
    pub publisher: NodeId,
    /// The node to which it is sent.
    pub subscriber: NodeId,
    /// The encoded position.
    pub outbox_position: &'a [u8],
    /// The topic on which it is published.
    pub topic: &'a Name,
    /// The content, with its type and headers.
    pub payload: &'a Payload,
}

impl<'a> LiveCopy<'a> {
    /// Describes a message from `publisher` to `subscriber`.
    pub const fn new(
        publisher: NodeId,
        subscriber: NodeId,
        outbox_position: &'a [u8],
        topic: &'a Name,
        payload: &'a Payload,
    ) -> Self {
        Self { publisher, subscriber, outbox_position, topic, payload }
    }
}

type CopyObserver = Box<dyn Fn(LiveCopy<'_>) + Send + Sync>;

/// The pub/sub service of one node. Cheap to clone; clones share their state.
///
/// The owner must:
/// - pass it every pub/sub frame with [`on_lane_frame_with`](Self::on_lane_frame_with);
/// - call [`run`](Self::run) in one task;
/// - call [`replay`](Self::replay) after the directory restarts.
pub struct PubSub<T: Transport, D: Directory> {
    pub(crate) inner: Arc<Inner<T, D>>,
    /// Settings of the message that this handle publishes; see [`with_context`](Self::with_context).
    pub(crate) context: SendContext,
}

/// Publishes messages, and connects the other parts.
pub(crate) struct Inner<T: Transport, D: Directory> {
    pub(crate) core: Arc<Core<T, D>>,
    pub(crate) inbox: Arc<Inbox<T, D>>,
    pub(crate) trees: Arc<Trees<T, D>>,
    pub(crate) retainer: Arc<Retainer<T, D>>,
    /// Announces interests to the other members of the scope, if [there is one](PubSub::set_scope).
    pub(crate) scope_announcer: OnceLock<Arc<Announcer<D, Sealed<Interests>>>>,
    pub(crate) uplink: Uplink,
    pub(crate) recent: RecentRoutes,
    /// The last acknowledgement number assigned by this node.
    pub(crate) acknowledged: AtomicU64,
    copy_observer: OnceLock<CopyObserver>,
}

impl<T: Transport, D: Directory> PubSub<T, D> {
    /// Creates the service for the node that `transport` and `directory` belong to.
    ///
    /// `epoch` must be a fresh random value. Subscribers use it to detect that sequence numbers have
    /// restarted.
    pub fn new(
        transport: T,
        directory: D,
        gate: Arc<dyn Gate>,
        liveness: Arc<dyn Liveness>,
        clock: Arc<dyn Clock>,
        epoch: u64,
        config: PubSubConfig,
    ) -> Self {
        let core = Arc::new(Core::new(transport, directory, gate, liveness, clock, epoch, config));
        let inbox = Arc::new(Inbox::new(core.clone()));
        let inner = Inner {
            trees: Arc::new(Trees::new(core.clone(), inbox.clone())),
            retainer: Arc::new(Retainer::new(core.clone())),
            core,
            inbox,
            scope_announcer: OnceLock::new(),
            uplink: Uplink::new(),
            recent: RecentRoutes::new(),
            acknowledged: AtomicU64::new(0),
            copy_observer: OnceLock::new(),
        };
        Self { inner: Arc::new(inner), context: SendContext::default() }
    }

    /// Enables [trees](crate::fanout::tree) for both publishing and subscribing. Call it once, before use.
    ///
    /// `signer` and `verifier` authenticate forwarded messages, and `seed` seeds the random choice of peers.
    /// Without trees, every message is sent directly to each node.
    #[must_use]
    pub fn with_trees(self, signer: Arc<dyn Signer>, verifier: Arc<dyn Verifier>, seed: u64) -> Self {
        self.inner.trees.enable(signer, verifier, seed);
        self
    }

    /// Keeps the topics of `scope` among its members, except for exported ones. `directory` must hold the records of
    /// those nodes alone. Rejecting the messages that are not imported is left to the gate.
    ///
    /// Call it once, before use, and follow it with [`set_retained_store`](Self::set_retained_store).
    pub fn set_scope(&self, scope: Arc<Scope>, directory: D) {
        let inner = &self.inner;
        let interests = Sealed::new(Interests::default(), inner.core.gate.clone());
        let announcer =
            Announcer::new(directory.clone(), interests, inner.core.metrics.announce_failures.clone());
        // Only the first call takes effect.
        let _ = inner.scope_announcer.set(Arc::new(announcer));
        let _ = inner.core.routes.scope.set((scope, directory));
    }

    /// Stores retained values in `values` instead of the directory, and verifies them with `reader`.
    ///
    /// Call it once, before use and after [`with_trees`](Self::with_trees), whose key signs the values.
    pub fn set_retained_store(&self, values: Arc<dyn LastValues>, reader: StoredValueReader) {
        let inner = &self.inner;
        if let Some(signer) = inner.trees.signer() {
            // Only the first call takes effect.
            let _ = inner.core.shared.set(Shared::new(values, reader, signer, inner.core.scope().cloned()));
        }
    }

    /// Sets the maximum payload size of the messages that this node publishes, up to 16 MiB. Defaults to 1 MiB.
    ///
    /// Messages from other nodes are received regardless of this limit.
    pub fn set_payload_bytes_max(&self, bytes_max: usize) {
        self.inner.core.payload_bytes_max.store(bytes_max, Ordering::Relaxed);
    }

    /// Sets a callback for each remote message that has headers and local subscribers. Call it once, before
    /// use.
    pub fn observe_headers(&self, observer: HeadersObserver) {
        self.inner.inbox.observe_headers(observer);
    }

    /// Lets acknowledged messages carry their entries in `outbox`. Call it once, before use.
    pub fn set_outbox(&self, outbox: impl crate::Outbox) {
        let core = Arc::downgrade(&self.inner.core);
        outbox.observe_retained(Box::new(move |realm, topic, payload| {
            if payload.len() > crate::STORED_PAYLOAD_BYTES_MAX
                && let Some(core) = core.upgrade()
                && let Some(shared) = core.shared.get()
            {
                shared.values.offer_large(realm, topic, payload.clone());
            }
        }));
        let _ = self.inner.core.outbox.set(Box::new(outbox));
    }

    /// Sets a callback for each [`LiveCopy`] that this node sends or receives, which must not block. Call it once, before use.
    pub fn observe_live_copies(&self, observer: impl Fn(LiveCopy<'_>) + Send + Sync + 'static) {
        // Only the first call takes effect.
        let _ = self.inner.copy_observer.set(Box::new(observer));
    }

    /// Subscribes to a topic or pattern.
    ///
    /// Returns once the directory has stored the subscription, and every publisher that watches a matching
    /// topic has been notified or has timed out (see [`Subscription::announced`]). No later message from a
    /// notified publisher is missed, and new publishers look up the subscription before sending. If this node
    /// has already announced an identical subscription, returns immediately with the earlier result.
    ///
    /// # Errors
    /// Returns a [`SubscribeError`] if the subscription could not be created. An error, or dropping the
    /// future, leaves no subscription behind.
    pub async fn subscribe(
        &self,
        realm: &Realm,
        pattern: Pattern,
        options: SubscribeOptions,
    ) -> Result<Subscription, SubscribeError> {
        self.subscribe_from(realm, pattern, options, None, false, Coverage::Whole).await
    }

    /// Subscribes, delivering into the feed queue `shared` if given. `is_catching_up` raises the queue's
    /// limits until the retained values have been received.
    pub(crate) async fn subscribe_from(
        &self,
        realm: &Realm,
        pattern: Pattern,
        options: SubscribeOptions,
        shared: Option<SharedQueue<'_>>,
        is_catching_up: bool,
        required: Coverage,
    ) -> Result<Subscription, SubscribeError> {
        let inner = &self.inner;
        if !inner.core.config.realms.contains(realm) {
            return Err(SubscribeError::NotInRealm(realm.clone()));
        }
        let allowed = inner.core.check_subscription(realm, &pattern, required)?;
        let topic_check = (required == Coverage::Part).then(|| inner.core.topic_check());
        let subscriber = inner.core.local.add(realm, pattern, &options, shared, allowed, topic_check)?;
        if is_catching_up {
            subscriber.mailbox.begin_catch_up();
        }
        inner.core.metrics.subscriptions_added.inc();
        inner.core.metrics.subscriptions.inc();
        report!(
            inner.core.events,
            Debug,
            "subscription_added",
            "subscription added",
            realm = realm,
            pattern = subscriber.want.pattern,
        );
        if !subscriber.is_announced {
            return Ok(Subscription::new(subscriber, inner.clone()));
        }
        if !inner.add_interests(&subscriber) {
            inner.forget(&subscriber);
            return Err(SubscribeError::GroupsAnnounced(subscriber.want.pattern.clone()));
        }
        // From here on, dropping `subscription` rolls everything back.
        let mut subscription = Subscription::new(subscriber.clone(), inner.clone());
        subscription.announced = match inner.core.scope().filter(|_| required == Coverage::Part) {
            Some(scope) => inner.announce_scope_first(scope, subscriber).await?,
            None => inner.announce_interests(&subscriber, None).await?,
        };
        Ok(subscription)
    }

    /// Publishes a message with the default options.
    ///
    /// # Errors
    /// See [`publish_with`](Self::publish_with).
    pub async fn publish(
        &self,
        realm: &Realm,
        topic: &Name,
        payload: Payload,
    ) -> Result<Published, PublishError> {
        self.publish_with(realm, topic, payload, PublishOptions::default()).await
    }

    /// Runs background maintenance, such as withdrawing dropped subscriptions and evicting idle routes, until
    /// `stop` is cancelled.
    ///
    /// Once stopped, it ends all subscriptions and withdraws this node's interest records, within
    /// [`shutdown_timeout`](PubSubConfig::shutdown_timeout). Retained values remain until they expire. Run
    /// this in a single task, which may be restarted if it dies.
    pub async fn run(&self, stop: CancellationToken) {
        let inner = &self.inner;
        inner.core.tasks.use_current_runtime();
        let maintain_scope = async {
            inner.scope_announcer.get()?.maintain().await;
            Some(())
        };
        tokio::select! {
            biased;
            () = stop.cancelled() => {}
            () = inner.core.announcer.maintain() => {}
            Some(()) = maintain_scope => {}
            () = inner.retainer.announcer().maintain() => {}
            () = inner.sweep() => {}
            () = inner.inbox.send_acks() => {}
            () = inner.inbox.release_delayed_acks() => {}
            () = inner.trees.maintain_trees() => {}
            () = inner.retainer.maintain_legacy() => {}
        }
        inner.uplink.flush();
        inner.trees.leave_trees();
        inner.core.local.close();
        inner.inbox.flush_acks();
        let farewell = async {
            if let Some(announcer) = inner.scope_announcer.get() {
                announcer.withdraw_all().await?;
            }
            let withdrawn = inner.core.announcer.withdraw_all().await;
            inner.core.tasks.join().await;
            withdrawn
        };
        if !matches!(tokio::time::timeout(inner.core.config.shutdown_timeout, farewell).await, Ok(Ok(()))) {
            tracing::debug!("could not withdraw all subscriptions; the remaining ones will expire");
        }
        inner.uplink.stop.cancel();
    }

    /// Ends all subscriptions and refuses further messages, without notifying other nodes. Use it if [`run`](Self::run)
    /// was aborted for good.
    pub fn close(&self) {
        self.inner.core.local.close();
    }

    /// Announces all subscriptions and retained values again, after the directory has restarted.
    ///
    /// # Errors
    /// Returns the first failure. All records are still attempted, and [`run`](Self::run) retries the failed
    /// ones.
    pub async fn replay(&self) -> Result<(), DirectoryError> {
        let retained = self.inner.retainer.announcer().replay().await;
        self.inner.core.announcer.replay().await.and(retained)
    }

    /// Signals that the gate's policy has changed. Routes are rebuilt before their next use, and this node's
    /// records are resealed where necessary.
    pub fn policy_changed(&self) {
        self.inner.core.routes.invalidate();
        self.inner.core.announcer.review();
        self.inner.scope_announcer.get().inspect(|announcer| announcer.review());
        self.inner.retainer.announcer().review();
    }

    /// Signals that a node has died, left or returned. Routes are rebuilt before their next use, without the
    /// nodes that are gone.
    pub fn liveness_changed(&self) {
        self.inner.core.routes.invalidate();
        self.inner.trees.drop_departed_peers();
    }

    /// Sets whether the directory can only have this node's records, in which case topics need no lookups. Clear it before
    /// the directory gets its first peer.
    pub fn set_alone(&self, is_alone: bool) {
        self.inner.core.routes.set_alone(is_alone);
    }

    /// Signals that this previously isolated node has joined a mesh. Subscribers are looked up again before
    /// the next message is published.
    pub fn mesh_joined(&self) {
        self.inner.core.routes.reset(self.inner.core.clock.now(), &self.inner.core.metrics);
    }

    /// Sets whether the node has yet to join its mesh. [Local-first](SendContext::on_miss) messages wait briefly for that
    /// before they leave its scope.
    pub fn set_joining(&self, is_joining: bool) {
        self.inner.uplink.is_joining.send_replace(is_joining);
    }

    /// Returns the trees that this node is a member of, sorted by realm and pattern.
    pub fn trees(&self) -> Vec<TreeInfo> {
        self.inner.trees.trees()
    }

    /// Returns the active subscriptions, sorted by id.
    pub fn subscriptions(&self) -> Vec<SubscriptionInfo> {
        self.inner.core.local.infos()
    }

    /// Returns the local subscriptions in any realm that match `topic`, and those whose pattern satisfies
    /// `is_like`, up to 64 of each. Intended for diagnosing delivery problems.
    pub fn subscriptions_about(
        &self,
        topic: &Name,
        is_like: impl Fn(&Pattern) -> bool,
    ) -> Vec<SubscriptionState> {
        self.inner.core.refresh_policy();
        self.inner.core.local.about(topic, is_like)
    }

    /// Returns the cached routes, sorted by realm and topic.
    pub fn routes(&self) -> Vec<RouteInfo> {
        let inner = &self.inner;
        let now = self.inner.core.clock.now();
        let info = |route: &Arc<Route>| {
            let mut order = route.order()?;
            Some(RouteInfo {
                realm: route.realm().clone(),
                topic: route.topic().clone(),
                peers: inner.core.plan_for(route, &mut order.plan).remote.peers(),
                last_sequence: order.last_sequence,
                idle: route.idle(now),
            })
        };
        let mut infos: Vec<RouteInfo> = inner.core.routes.all().iter().filter_map(info).collect();
        infos.sort_by(|a, b| (&a.realm, &a.topic).cmp(&(&b.realm, &b.topic)));
        infos
    }

    /// Returns whether many routes were evicted in the last minute because the cache had reached
    /// [`max_cache_size`](PubSubConfig::max_cache_size).
    pub fn is_cache_thrashing(&self) -> bool {
        self.inner.core.routes.cache.is_thrashing(self.inner.core.clock.now())
    }

    /// Registers the [`metrics`](Self::metrics) and the route cache's metrics in `registry`, with the prefix
    /// `pubsub_`.
    pub fn register_metrics(&self, registry: &mut Registry) {
        self.inner.core.metrics.register(registry);
        let help = "Cached routes evicted because the cache was full";
        registry.register("pubsub_route_overflows", help, self.inner.core.routes.cache.overflows().clone());
        let help =
            "Copies not sent because the peer's release does not support long topics or large messages";
        registry.register("pubsub_unsupported", help, self.inner.core.routes.outdated.withheld.clone());
    }

    /// Returns the source of subscription events.
    pub fn events(&self) -> &Events {
        &self.inner.core.events
    }

    /// Returns the service's metrics.
    pub fn metrics(&self) -> &PubSubMetrics {
        &self.inner.core.metrics
    }
}

impl<T: Transport, D: Directory> Inner<T, D> {
    /// Passes a message for `subscriber` to the observer, if it is a [`LiveCopy`].
    pub(crate) fn report_live_copy(&self, content: &Content, subscriber: NodeId) {
        let Content { publisher, outbox_position, topic, payload, .. } = content;
        if let Some(observe) = self.copy_observer.get().filter(|_| !outbox_position.is_empty()) {
            observe(LiveCopy::new(*publisher, subscriber, outbox_position, topic, payload));
        }
    }

    /// Removes a subscriber, and returns whether it was present.
    fn forget(&self, subscriber: &Subscriber) -> bool {
        let was_there = self.core.local.remove(subscriber);
        if was_there {
            self.core.metrics.subscriptions_removed.inc();
            self.core.metrics.subscriptions.dec();
            report!(
                self.core.events,
                Debug,
                "subscription_removed",
                "subscription removed",
                realm = subscriber.realm,
                pattern = subscriber.want.pattern,
            );
        }
        was_there
    }

    async fn sweep(&self) {
        let every = (self.core.config.cache_ttl / SWEEPS_PER_TTL).max(Duration::from_millis(10));
        loop {
            tokio::time::sleep(every).await;
            self.core.routes.sweep(self.core.clock.now(), self.core.config.cache_ttl, &self.core.metrics);
            self.recent.sweep();
            self.uplink.sweep();
        }
    }
}

impl<T: Transport, D: Directory> SubscriptionOwner for Inner<T, D> {
    fn leave(&self, subscriber: &Subscriber) {
        if self.forget(subscriber) && subscriber.is_announced {
            self.remove_interests(subscriber);
        }
    }

    fn left<'a>(&'a self, subscriber: &'a Subscriber) -> Withdrawal<'a> {
        Box::pin(self.sync_interests(subscriber))
    }
}

impl<T: Transport, D: Directory> Bus for PubSub<T, D> {
    async fn subscribe(
        &self,
        realm: &Realm,
        pattern: Pattern,
        options: SubscribeOptions,
    ) -> Result<Subscription, SubscribeError> {
        Self::subscribe(self, realm, pattern, options).await
    }

    async fn publish_with(
        &self,
        realm: &Realm,
        topic: &Name,
        payload: Payload,
        options: PublishOptions,
    ) -> Result<Published, PublishError> {
        Self::publish_with(self, realm, topic, payload, options).await
    }

    async fn publish_acknowledged(
        &self,
        realm: &Realm,
        topic: &Name,
        payload: Payload,
        options: PublishOptions,
        within: Duration,
    ) -> Result<Acknowledged, PublishError> {
        Self::publish_acknowledged(self, realm, topic, payload, options, within).await
    }
}

impl<T: Transport, D: Directory> Clone for PubSub<T, D> {
    fn clone(&self) -> Self {
        Self { inner: self.inner.clone(), context: self.context.clone() }
    }
}

impl<T: Transport, D: Directory> std::fmt::Debug for PubSub<T, D> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "PubSub(of {})", self.inner.core.me.short())
    }
}

impl<T: Transport, D: Directory> PubSub<T, D> {
    /// Returns the nodes that have missed messages because their release does not support long topics or large
    /// payloads, each with the number of messages. A node is listed until it is upgraded or gone.
    pub fn outdated_subscribers(&self) -> Vec<(NodeId, u64)> {
        let routes = &self.inner.core.routes;
        let peers = self.inner.core.transport.peers();
        let mut missed = routes.outdated.missed.lock();
        for peer in peers.iter().filter(|peer| peer.capabilities.contains(Capabilities::LARGE_MESSAGES)) {
            missed.remove(&peer.id);
        }
        missed.retain(|peer, _| !routes.is_gone(peer));
        missed.iter().map(|(peer, messages)| (*peer, *messages)).collect()
    }

    /// Returns the connected nodes whose release cannot find all of this node's queue groups, because there are too
    /// many for one directory record. The groups may miss these nodes' messages, or get them more than once.
    pub fn outdated_publishers(&self) -> Vec<NodeId> {
        let needs_pages = self.inner.core.announcer.with(|interests| interests.needs_pages());
        let peers = if needs_pages { self.inner.core.transport.peers() } else { Vec::new() };
        let outdated = peers.iter().filter(|peer| !peer.capabilities.contains(Capabilities::LARGE_MESSAGES));
        outdated.map(|peer| peer.id).collect()
    }
}
