//! [`PubSub`]: one node's topics over a transport and a directory.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use macula_dht::{Announcer, Directory, DirectoryError};
use macula_proto::{
    Access, Action, Clock, Events, Forbidden, Gate, Liveness, Name, NodeId, Realm, Signer, Verifier, report,
};
use macula_transport::Transport;
use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use tokio::sync::OnceCell;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::deliver::acks::Acks;
use crate::deliver::audience::ToWake;
use crate::deliver::feed::SharedQueue;
use crate::deliver::local::{LocalTable, Subscriber};
use crate::deliver::once::Once;
use crate::deliver::subscription::{Home, Left};
use crate::deliver::window::Window;
use crate::fanout::{Fanout, TreeInfo};
use crate::interest::keys::Interests;
use crate::interest::route::{Route, Routes};
use crate::retain::keys::RetainedTable;
use crate::retain::shared::Shared;
use crate::sealed::Sealed;
use crate::send::link::LinkLimits;
use crate::send::recent::Recent;
use crate::{
    Acknowledged, Bus, Headers, KeptReader, LastValues, Pattern, Payload, PubSubConfig, PubSubMetrics,
    PublishError, PublishOptions, Published, RouteInfo, SubscribeError, SubscribeOptions, Subscription,
    SubscriptionInfo, SubscriptionState,
};

/// The window is split by publisher, so that connections do not wait for each other.
pub(crate) const WINDOW_SHARDS: usize = 16;

/// How often idle routes are looked for, as a part of their time to live.
const SWEEPS_PER_TTL: u32 = 4;

/// Is told the topic, the publisher and the headers of a message. It must not block.
pub type HeadersObserver = fn(&Name, &NodeId, &Headers);

/// One node's topics. Cheap to clone; all clones are the same node.
///
/// Whoever owns it must do three things: give it every frame of its service
/// ([`on_lane_frame_with`](Self::on_lane_frame_with)) and say when none is at hand ([`on_lane_pause`](Self::on_lane_pause)), [`run`](Self::run) it in one task, and
/// [`replay`](Self::replay) after the directory was restarted.
pub struct PubSub<T: Transport, D: Directory> {
    pub(crate) inner: Arc<Inner<T, D>>,
}

pub(crate) struct Inner<T: Transport, D: Directory> {
    pub(crate) transport: T,
    pub(crate) me: NodeId,
    pub(crate) epoch: u64,
    pub(crate) gate: Arc<dyn Gate>,
    /// By which generation of the gate this node's own subscriptions were looked at last.
    heeded: AtomicU64,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) config: PubSubConfig,
    pub(crate) metrics: PubSubMetrics,
    pub(crate) events: Events,
    pub(crate) local: LocalTable,
    pub(crate) directory: D,
    pub(crate) announcer: Arc<Announcer<D, Sealed<Interests>>>,
    pub(crate) retained: Arc<Announcer<D, Sealed<RetainedTable>>>,
    /// The realms of this node, and whether what its last run retained there was taken over.
    pub(crate) resumed: BTreeMap<Realm, OnceCell<()>>,
    pub(crate) routes: Routes<D>,
    pub(crate) recent: Recent,
    pub(crate) windows: [Mutex<Window>; WINDOW_SHARDS],
    pub(crate) to_wake: ToWake,
    /// How many messages of this node were to be acknowledged.
    pub(crate) acknowledged: AtomicU64,
    pub(crate) acks: Arc<Acks>,
    pub(crate) once: Arc<Once>,
    pub(crate) tasks: TaskTracker,
    /// Trees, if this node can sign for them.
    pub(crate) fanout: OnceLock<Fanout>,
    /// Where retained values are kept, if not in the directory.
    pub(crate) shared: OnceLock<Shared>,
    /// Is told of messages with headers that came here.
    pub(crate) observer: OnceLock<HeadersObserver>,
}

impl<T: Transport, D: Directory> PubSub<T, D> {
    /// The topics of the node that `transport` and `directory` belong to.
    ///
    /// `epoch` must be drawn anew for each call: subscribers tell by it that message numbers begin anew.
    pub fn new(
        transport: T,
        directory: D,
        gate: Arc<dyn Gate>,
        liveness: Arc<dyn Liveness>,
        clock: Arc<dyn Clock>,
        epoch: u64,
        config: PubSubConfig,
    ) -> Self {
        let me = transport.local().id;
        let metrics = PubSubMetrics::default();
        let limits = LinkLimits {
            waiting_bytes_max: config.link_queue_bytes,
            unacked_bytes_max: config.unacked_bytes,
            dial_timeout: config.dial_timeout,
        };
        let resent = metrics.resent.clone();
        let failures = &metrics.announce_failures;
        let interests = Sealed::new(Interests::default(), gate.clone());
        let announcer = Announcer::new(directory.clone(), interests, failures.clone());
        let values = Sealed::new(RetainedTable::default(), gate.clone());
        let retained = Announcer::new(directory.clone(), values, failures.clone());
        let inner = Inner {
            me,
            epoch,
            local: LocalTable::new(config.subscriptions_max),
            announcer: Arc::new(announcer),
            retained: Arc::new(retained),
            resumed: config.realms.iter().map(|realm| (realm.clone(), OnceCell::new())).collect(),
            directory: directory.clone(),
            routes: Routes::new(directory, liveness, me, config.max_cache_size.get(), limits, resent),
            recent: Recent::new(),
            windows: std::array::from_fn(|_| Mutex::new(Window::new(config.window_topics / WINDOW_SHARDS))),
            to_wake: Mutex::default(),
            acknowledged: AtomicU64::new(0),
            acks: Arc::default(),
            once: Arc::default(),
            tasks: TaskTracker::new(),
            fanout: OnceLock::new(),
            shared: OnceLock::new(),
            observer: OnceLock::new(),
            transport,
            heeded: AtomicU64::new(gate.generation()),
            gate,
            clock,
            config,
            metrics,
            events: Events::default(),
        };
        Self { inner: Arc::new(inner) }
    }

    /// Takes part in [trees](crate::fanout::tree), as publisher and as subscriber, from now on. What others forward has to be signed;
    /// `seed` is for random choices. Without this, every message is sent to each node directly. Call it once, before use.
    #[must_use]
    pub fn with_trees(self, signer: Arc<dyn Signer>, verifier: Arc<dyn Verifier>, seed: u64) -> Self {
        // A second call changes nothing.
        let _ = self.inner.fanout.set(Fanout::new(signer, verifier, seed));
        let _ = self.inner.routes.direct_max.set(self.inner.config.direct_max);
        self
    }

    /// Has retained values kept there instead of in the directory, from now on, and opened by this reader. They are signed with the key of
    /// [`with_trees`](Self::with_trees), so this comes after it. Call it once, before use.
    pub fn keep_in(&self, values: Arc<dyn LastValues>, reader: KeptReader) {
        let inner = &self.inner;
        if let Some(fanout) = inner.fanout.get() {
            // A second call changes nothing.
            let _ = inner.shared.set(Shared::new(values, reader, fanout.signer.clone()));
        }
    }

    /// Has this function told of each message with headers that comes from another node and has subscribers here. Call it once, before
    /// use.
    pub fn observe_headers(&self, observer: HeadersObserver) {
        // A second call changes nothing.
        let _ = self.inner.observer.set(observer);
    }

    /// Subscribes to a topic or a family of topics.
    ///
    /// Returns once the directory's holders have the interest and each publisher that watches it knows, or its
    /// watch lapsed ([`Subscription::announced`] says how many did). From then on nothing is missed that such a
    /// publisher sends; one that publishes the topic for the first time looks the interest up before it sends.
    /// If this node has the same interest announced already, this returns at once with what became of that.
    ///
    /// # Errors
    /// [`SubscribeError`]; after an error there is no subscription. Dropping the future undoes it too.
    pub async fn subscribe(
        &self,
        realm: &Realm,
        pattern: Pattern,
        options: SubscribeOptions,
    ) -> Result<Subscription, SubscribeError> {
        self.subscribe_from(realm, pattern, options, None, false).await
    }

    /// The same. `shared`: into a queue that is there already. `is_behind`: values from before come first, and until they are received, what
    /// follows must not get lost.
    pub(crate) async fn subscribe_from(
        &self,
        realm: &Realm,
        pattern: Pattern,
        options: SubscribeOptions,
        shared: Option<SharedQueue<'_>>,
        is_behind: bool,
    ) -> Result<Subscription, SubscribeError> {
        let inner = &self.inner;
        if !inner.config.realms.contains(realm) {
            return Err(SubscribeError::NotInRealm(realm.clone()));
        }
        inner.check(realm, Action::Subscribe(pattern.as_str()))?;
        let subscriber = inner.local.add(realm, pattern, &options, shared)?;
        if is_behind {
            subscriber.mailbox.fall_behind();
        }
        inner.metrics.subscriptions_added.inc();
        inner.metrics.subscriptions.inc();
        report!(
            inner.events,
            Debug,
            "subscription_added",
            "a subscription was made",
            realm = realm,
            pattern = subscriber.want.pattern,
        );
        let Some(key) = inner.announcer.with(|interests| interests.add(realm, &subscriber.want)) else {
            inner.forget(&subscriber);
            return Err(SubscribeError::GroupsAnnounced(subscriber.want.pattern.clone()));
        };
        // From here on, dropping the handle undoes everything.
        let mut subscription = Subscription::new(subscriber, inner.clone());
        subscription.announced = inner.make_known(&subscription, &key).await?;
        Ok(subscription)
    }

    /// Publishes with the default options.
    ///
    /// # Errors
    /// As [`publish_with`](Self::publish_with).
    pub async fn publish(
        &self,
        realm: &Realm,
        topic: &Name,
        payload: Payload,
    ) -> Result<Published, PublishError> {
        self.publish_with(realm, topic, payload, PublishOptions::default()).await
    }

    /// Takes back what `Subscription`s that were dropped left announced, and gives up idle routes, until `stop`.
    /// Then every subscription ends, and this node's records are withdrawn, as far as
    /// [`shutdown_timeout`](PubSubConfig::shutdown_timeout) allows; its retained values stay until they expire. Run it in one task; it may be started again
    /// if that task died.
    pub async fn run(&self, stop: CancellationToken) {
        let inner = &self.inner;
        tokio::select! {
            biased;
            () = stop.cancelled() => {}
            () = inner.announcer.maintain() => {}
            () = inner.retained.maintain() => {}
            () = inner.sweep() => {}
            () = inner.tell_publishers() => {}
            () = inner.tend_trees() => {}
            () = inner.tend_older() => {}
        }
        inner.leave_trees();
        inner.local.close();
        inner.tell_waiting_publishers();
        let farewell = async {
            let withdrawn = inner.announcer.withdraw_all().await;
            inner.tasks.close();
            inner.tasks.wait().await;
            withdrawn
        };
        if !matches!(tokio::time::timeout(inner.config.shutdown_timeout, farewell).await, Ok(Ok(()))) {
            tracing::debug!("could not withdraw all subscriptions; the others expire");
        }
    }

    /// Announces every live subscription and every retained value again, for a directory that was restarted.
    ///
    /// # Errors
    /// The first failure. The rest was tried, and what failed is tried again by [`run`](Self::run).
    pub async fn replay(&self) -> Result<(), DirectoryError> {
        let retained = self.inner.retained.replay().await;
        self.inner.announcer.replay().await.and(retained)
    }

    /// What the gate answers has changed: routes are read again before they are used, and what this node has in the directory is sealed
    /// anew where that has changed.
    pub fn policy_changed(&self) {
        self.inner.routes.outdate();
        self.inner.announcer.review();
        self.inner.retained.review();
    }

    /// Somebody is gone, or back: routes are read again before they are used. Nothing is sent to those who are gone.
    pub fn liveness_changed(&self) {
        self.inner.routes.outdate();
        self.inner.forget_the_gone();
    }

    /// The node was alone and has joined a mesh: who subscribes is looked up again before anything else is published.
    pub fn mesh_joined(&self) {
        self.inner.routes.look_anew(self.inner.clock.now(), &self.inner.metrics);
    }

    /// The trees in which this node takes part, in order of realm and pattern.
    pub fn trees(&self) -> Vec<TreeInfo> {
        self.inner.trees()
    }

    /// The live subscriptions, in order of id.
    pub fn subscriptions(&self) -> Vec<SubscriptionInfo> {
        self.inner.local.infos()
    }

    /// This node's subscriptions to a topic, whatever their realm, and others whose pattern `is_like` it: for those who wonder why a
    /// message does not arrive. At most 64 of each.
    pub fn subscriptions_about(
        &self,
        topic: &Name,
        is_like: impl Fn(&Pattern) -> bool,
    ) -> Vec<SubscriptionState> {
        self.inner.heed_gate();
        self.inner.local.about(topic, is_like)
    }

    /// The topics with a cached route, in order of realm and topic.
    pub fn routes(&self) -> Vec<RouteInfo> {
        let inner = &self.inner;
        let now = self.inner.clock.now();
        let info = |route: &Arc<Route>| {
            let mut order = route.order()?;
            Some(RouteInfo {
                realm: route.realm().clone(),
                topic: route.topic().clone(),
                peers: inner.plan_for(route, &mut order.plan).there.peers(),
                last_sequence: order.last_sequence,
                idle: route.idle(now),
            })
        };
        let mut infos: Vec<RouteInfo> = inner.routes.all().iter().filter_map(info).collect();
        infos.sort_by(|a, b| (&a.realm, &a.topic).cmp(&(&b.realm, &b.topic)));
        infos
    }

    /// Returns whether many routes were evicted in the last minute because the cache had reached
    /// [`max_cache_size`](PubSubConfig::max_cache_size).
    pub fn is_cache_thrashing(&self) -> bool {
        self.inner.routes.cache.is_thrashing(self.inner.clock.now())
    }

    /// Adds [`metrics`](Self::metrics) and those of the route cache to `registry`, under `pubsub_`.
    pub fn register_metrics(&self, registry: &mut Registry) {
        self.inner.metrics.register(registry);
        let help = "Cached routes evicted because the cache was full";
        registry.register("pubsub_route_overflows", help, self.inner.routes.cache.overflows().clone());
    }

    /// What happens to its subscriptions.
    pub fn events(&self) -> &Events {
        &self.inner.events
    }

    /// What is counted.
    pub fn metrics(&self) -> &PubSubMetrics {
        &self.inner.metrics
    }
}

impl<T: Transport, D: Directory> Inner<T, D> {
    /// Asks the gate about this node itself.
    pub(crate) fn check(&self, realm: &Realm, action: Action<'_>) -> Result<(), Forbidden> {
        self.gate.check(Access { peer: self.me, realm, action })
    }

    /// Once the gate may answer differently, looks at this node's own subscriptions again.
    pub(crate) fn heed_gate(&self) {
        let generation = self.gate.generation();
        if self.heeded.swap(generation, Ordering::AcqRel) != generation {
            let may = |realm: &Realm, pattern: &Pattern| {
                self.check(realm, Action::Subscribe(pattern.as_str())).is_ok()
            };
            self.local.review(may, &self.events);
        }
    }

    /// Delivers nothing more to a subscriber; says whether it was there.
    fn forget(&self, subscriber: &Subscriber) -> bool {
        let was_there = self.local.remove(subscriber);
        if was_there {
            self.metrics.subscriptions_removed.inc();
            self.metrics.subscriptions.dec();
            report!(
                self.events,
                Debug,
                "subscription_removed",
                "a subscription ended",
                realm = subscriber.realm,
                pattern = subscriber.want.pattern,
            );
        }
        was_there
    }

    async fn sweep(&self) {
        let every = (self.config.cache_ttl / SWEEPS_PER_TTL).max(Duration::from_millis(10));
        loop {
            tokio::time::sleep(every).await;
            self.routes.sweep(self.clock.now(), self.config.cache_ttl, &self.metrics);
            self.recent.sweep();
        }
    }
}

impl<T: Transport, D: Directory> Home for Inner<T, D> {
    fn leave(&self, subscriber: &Subscriber) {
        if self.forget(subscriber) {
            let realm = &subscriber.realm;
            let want = &subscriber.want;
            self.announcer.sync_later([self.announcer.with(|interests| interests.remove(realm, want))]);
        }
    }

    fn left<'a>(&'a self, subscriber: &'a Subscriber) -> Left<'a> {
        let key = crate::interest::keys::announced_at(&subscriber.realm, &subscriber.want.pattern);
        Box::pin(async move { self.announcer.sync(&key).await.map(drop) })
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
        Self { inner: self.inner.clone() }
    }
}

impl<T: Transport, D: Directory> std::fmt::Debug for PubSub<T, D> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "PubSub(of {})", self.inner.me.short())
    }
}
