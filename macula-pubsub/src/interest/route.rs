//! Who subscribes to a topic, cached: routes, the watches that keep them true, and the links that they share.
//!
//! ```text
//!   (realm, topic) ─▶ Route ─▶ Watch of the topic's key      ┐ shared between
//!                       │      Watch of each prefix's key    ┘ topics
//!                       └────▶ peers, as of the sum of the watches' generations
//! ```
//!
//! The list of peers is good while that sum stands. After a change at any key, the next message has it made anew.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use macula_dht::{Cached, Directory, DirectoryError, Found, Watch, WatchCache};
use macula_proto::{Contact, Gate, Key, Liveness, Name, NodeId, Permit, Realm, Timestamp};
use parking_lot::{Mutex, MutexGuard};
use prometheus_client::metrics::counter::Counter;
use tokio::time::Instant;

use crate::Pattern;
use crate::fanout::TreeKey;
use crate::interest::keys;
use crate::interest::subscribers::{self, Subscribers, TreeSubscribers};
use crate::metrics::PubSubMetrics;
use crate::sealed;
use crate::send::link::{Link, LinkLimits};
use crate::send::plan::Plan;

/// Most nodes that are remembered as lost to a topic.
const LOST_MAX: usize = 16;

pub(crate) struct Routes<D> {
    directory: D,
    liveness: Arc<dyn Liveness>,
    pub(crate) cache: WatchCache<(Realm, Name), TopicRoute>,
    watches: Mutex<SharedWatches>,
    links: Mutex<BTreeMap<NodeId, Weak<Link>>>,
    me: NodeId,
    link_limits: LinkLimits,
    resent: Counter,
    /// No route that was given up has used a sequence number above this. New routes begin here, so that numbers
    /// of a topic never go back.
    sequence_floor: AtomicU64,
    /// Counts changes of policy and of who is gone, which make every list of subscribers old.
    outside_generation: AtomicU64,
    /// See [`PubSubConfig::direct_max`](crate::PubSubConfig::direct_max). Until it is set, this node sends to all directly.
    pub(crate) direct_max: OnceLock<usize>,
}

/// The watches that routes share, by key.
#[derive(Default)]
struct SharedWatches {
    by_key: BTreeMap<Key, Weak<Watch>>,
    /// How many were in use at the last pruning.
    live: usize,
}

impl SharedWatches {
    /// Forgets the watches that no route uses any more.
    fn prune(&mut self) {
        self.by_key.retain(|_, watch| watch.strong_count() > 0);
        self.live = self.by_key.len();
    }
}

/// Who subscribes to one topic.
pub(crate) type Route = Cached<TopicRoute>;

/// What is known of one topic.
pub(crate) struct TopicRoute {
    realm: Realm,
    topic: Name,
    watches: Vec<Arc<Watch>>,
    order: Mutex<Order>,
    /// Every look-up succeeded once.
    complete: AtomicBool,
    /// It was given up. Set while `order` is locked.
    retired: AtomicBool,
    /// Held by whoever waits for the look-ups until their message is dispatched: first come, first served.
    pub(crate) turn: tokio::sync::Mutex<()>,
    /// That this node may publish there.
    pub(crate) permit: Permit,
    /// Nodes that got the topic's messages, and were gone when that was noticed.
    lost: Mutex<BTreeSet<NodeId>>,
}

/// Held while a message gets its number and its place in every queue.
#[derive(Debug)]
pub(crate) struct Order {
    pub(crate) last_sequence: u64,
    /// The plan that the last message went by.
    pub(crate) plan: Option<Box<Plan>>,
}

/// A cached topic, for operators.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RouteInfo {
    /// In which realm.
    pub realm: Realm,
    /// The topic.
    pub topic: Name,
    /// Remote nodes that want it, as far as is known; in order of id.
    pub peers: Vec<NodeId>,
    /// The number of the last message that this node published on it.
    pub last_sequence: u64,
    /// How long ago that was.
    pub idle: Duration,
}

impl<D: Directory> Routes<D> {
    pub(crate) fn new(
        directory: D,
        liveness: Arc<dyn Liveness>,
        me: NodeId,
        routes_max: usize,
        link_limits: LinkLimits,
        resent: Counter,
    ) -> Self {
        Self {
            directory,
            liveness,
            cache: WatchCache::new(routes_max),
            watches: Mutex::default(),
            links: Mutex::default(),
            me,
            link_limits,
            resent,
            sequence_floor: AtomicU64::new(0),
            outside_generation: AtomicU64::new(0),
            direct_max: OnceLock::new(),
        }
    }

    /// The topic's route, which is made if there is none.
    pub(crate) fn get(
        &self,
        realm: &Realm,
        topic: &Name,
        now: Timestamp,
        metrics: &PubSubMetrics,
    ) -> Arc<Route> {
        let name = (realm.clone(), topic.clone());
        if let Some(route) = self.cache.get(&name, now) {
            return route;
        }
        let retire = |route: &Arc<Route>| self.retire(route, metrics);
        let route = self.cache.get_or_make(&name, now, || self.make(realm, topic), retire);
        metrics.route_misses.inc();
        metrics.route_cache.set(self.cache.len() as i64);
        route
    }

    /// The topic's route, if there is one.
    pub(crate) fn known(&self, realm: &Realm, topic: &Name, now: Timestamp) -> Option<Arc<Route>> {
        self.cache.get(&(realm.clone(), topic.clone()), now)
    }

    /// Has the subscribers of every topic listed anew.
    pub(crate) fn outdate(&self) {
        self.outside_generation.fetch_add(1, Ordering::Release);
    }

    /// Gives up all routes and what was found for them: the next message waits for new answers, whoever still holds an old route.
    pub(crate) fn look_anew(&self, now: Timestamp, metrics: &PubSubMetrics) {
        self.watches.lock().by_key.clear();
        self.sweep(now, Duration::ZERO, metrics);
    }

    /// Gives up routes that were not used for `ttl`, and what only they needed.
    pub(crate) fn sweep(&self, now: Timestamp, ttl: Duration, metrics: &PubSubMetrics) {
        self.cache.expire(now, ttl, |route| self.retire(route, metrics));
        metrics.route_cache.set(self.cache.len() as i64);
        self.watches.lock().prune();
        self.links.lock().retain(|_, link| link.strong_count() > 0);
    }

    /// All topics, in no order.
    pub(crate) fn all(&self) -> Vec<Arc<Route>> {
        self.cache.iter().collect()
    }

    fn make(&self, realm: &Realm, topic: &Name) -> TopicRoute {
        // A predecessor has raised the floor before it left the cache.
        let last_sequence = self.sequence_floor.load(Ordering::Acquire);
        TopicRoute {
            realm: realm.clone(),
            topic: topic.clone(),
            watches: keys::resolved_at(realm, topic).into_iter().map(|key| self.watch(key)).collect(),
            order: Mutex::new(Order { last_sequence, plan: None }),
            complete: AtomicBool::new(false),
            retired: AtomicBool::new(false),
            turn: tokio::sync::Mutex::default(),
            permit: Permit::default(),
            lost: Mutex::default(),
        }
    }

    fn watch(&self, key: Key) -> Arc<Watch> {
        let mut watches = self.watches.lock();
        if let Some(watch) = watches.by_key.get(&key).and_then(Weak::upgrade) {
            return watch;
        }
        let watch = Arc::new(self.directory.watch(key));
        watches.by_key.insert(key, Arc::downgrade(&watch));
        // Evicted routes leave their keys behind. Pruning when the table has doubled takes constant time per key.
        if watches.by_key.len() > 2 * watches.live {
            watches.prune();
        }
        watch
    }

    /// While this stands, [`subscribers`](Self::subscribers) says the same.
    pub(crate) fn generation(&self, route: &Route, gate: &dyn Gate) -> u64 {
        let changes: u64 = route.watches.iter().map(|watch| watch.generation()).sum();
        // All of them only grow.
        (changes + self.outside_generation.load(Ordering::Acquire)).wrapping_add(gate.generation())
    }

    /// Who wants the topic now.
    pub(crate) fn subscribers(&self, route: &Route, gate: &dyn Gate, metrics: &PubSubMetrics) -> Subscribers {
        // Taken before the records are read: a change in between makes this list old at once.
        let generation = self.generation(route, gate);
        let mut peers = BTreeMap::new();
        let topic = (&route.realm, &route.topic);
        for watch in &route.watches {
            for record in &watch.current().records {
                let id = record.announcer.id;
                if id != self.me && !self.liveness.is_gone(&id) {
                    subscribers::collect(record, topic, gate, metrics, &mut peers);
                }
            }
        }
        let mut subscribers = Subscribers::new(generation, route.unnamed());
        let trees = self.direct_max.get().map(|most| subscribers::trees(&peers, *most)).unwrap_or_default();
        let key = |pattern: &Pattern| TreeKey { realm: route.realm.clone(), pattern: pattern.clone() };
        let roster =
            |pattern| Arc::new(TreeSubscribers::new(key(pattern), &peers, |contact| self.link(contact)));
        subscribers.trees = trees.iter().map(roster).collect();
        for wanted in peers.into_values() {
            subscribers.add(&self.link(&wanted.contact), wanted, &trees);
        }
        subscribers
    }

    /// Remembers those who are gone among the nodes that got a topic's messages until now.
    pub(crate) fn note_lost(&self, route: &Route, peers: Vec<NodeId>) {
        let gone = peers.into_iter().filter(|id| self.is_gone(id));
        let mut lost = route.lost.lock();
        lost.extend(gone);
        while lost.len() > LOST_MAX {
            lost.pop_first();
        }
    }

    /// Whether a node is known to be gone.
    pub(crate) fn is_gone(&self, id: &NodeId) -> bool {
        self.liveness.is_gone(id)
    }

    /// Looks up who wants a pattern.
    pub(crate) async fn find(&self, tree: &TreeKey, gate: &Arc<dyn Gate>) -> Result<Found, DirectoryError> {
        let key = keys::announced_at(&tree.realm, &tree.pattern);
        sealed::find(self.directory.clone(), gate.clone(), tree.realm.clone(), key).await
    }

    pub(crate) fn link(&self, contact: &Contact) -> Arc<Link> {
        let mut links = self.links.lock();
        if let Some(link) = links.get(&contact.id).and_then(Weak::upgrade) {
            if !contact.addrs.is_empty() {
                link.learn(contact);
            }
            return link;
        }
        let link = Arc::new(Link::new(contact.clone(), self.link_limits, self.resent.clone()));
        links.insert(contact.id, Arc::downgrade(&link));
        link
    }

    /// Has whoever still holds a route take a new one.
    fn retire(&self, route: &Route, metrics: &PubSubMetrics) -> bool {
        let order = route.order.lock();
        route.retired.store(true, Ordering::Release);
        self.sequence_floor.fetch_max(order.last_sequence, Ordering::AcqRel);
        metrics.route_evictions.inc();
        true
    }
}

impl TopicRoute {
    /// Waits until it is known who subscribes, at most until `deadline`. Returns how many look-ups did not succeed.
    pub(crate) async fn ready(&self, deadline: Instant) -> usize {
        if self.complete.load(Ordering::Acquire) {
            return 0;
        }
        let mut failed = 0;
        let mut alone = false;
        for watch in &self.watches {
            match tokio::time::timeout_at(deadline, watch.ready()).await {
                Ok(Ok(_)) => {}
                // A node that has met nobody has nobody to miss.
                Ok(Err(DirectoryError::NoPeers)) => alone = true,
                Ok(Err(_)) | Err(_) => failed += 1,
            }
        }
        self.complete.store(failed == 0 && !alone, Ordering::Release);
        failed
    }

    /// Waits while look-ups fail and are tried again, at most until `deadline`.
    pub(crate) async fn retried(&self, deadline: Instant) {
        if !self.complete.load(Ordering::Acquire) {
            for watch in &self.watches {
                let _ = tokio::time::timeout_at(deadline, watch.retried()).await;
            }
        }
    }

    pub(crate) const fn realm(&self) -> &Realm {
        &self.realm
    }

    pub(crate) const fn topic(&self) -> &Name {
        &self.topic
    }

    /// Whether everybody who subscribes is known, and no message waits for that.
    pub(crate) fn is_complete(&self) -> bool {
        self.complete.load(Ordering::Acquire) && self.turn.try_lock().is_ok()
    }

    /// Whether it was given up: the topic's next message needs another one.
    pub(crate) fn is_retired(&self) -> bool {
        self.retired.load(Ordering::Acquire)
    }

    /// Nodes that got the topic's messages, and were gone once; they may be back.
    pub(crate) fn lost(&self) -> BTreeSet<NodeId> {
        self.lost.lock().clone()
    }

    /// What the directory says now.
    pub(crate) fn found(&self) -> impl Iterator<Item = Arc<Found>> {
        self.watches.iter().map(|watch| watch.current())
    }

    fn unnamed(&self) -> usize {
        self.found().map(|found| found.estimate.saturating_sub(found.records.len())).sum()
    }

    /// The right to send the next message; `None` if this route was given up meanwhile.
    pub(crate) fn order(&self) -> Option<MutexGuard<'_, Order>> {
        let order = self.order.lock();
        (!self.is_retired()).then_some(order)
    }
}
