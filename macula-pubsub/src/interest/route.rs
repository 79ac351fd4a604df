//! The route cache: each topic's subscribers, kept up to date by directory watches.
//!
//! ```text
//!   (realm, topic) ─▶ Route ─▶ Watch of the topic's key      ┐ shared between
//!                       │      Watch of each prefix's key    │ topics
//!                       │      Watch of each overflow page   ┘
//!                       └────▶ peers, as of the sum of the watches' generations
//! ```
//!
//! A route's list of peers stays valid until one of its watches changes, and is then rebuilt for the next
//! message. The watches start only once another node could subscribe to the topic.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use macula_dht::{Cached, Directory, DirectoryError, Found, Watch, WatchCache};
use macula_proto::{Access, Action, Contact, Gate, Key, Liveness, Name, NodeId, Permit, Realm, Timestamp};
use parking_lot::{Mutex, MutexGuard};
use prometheus_client::metrics::counter::Counter;
use tokio::time::Instant;

use crate::fanout::key::TreeKey;
use crate::interest::keys::{self, Reach};
use crate::interest::overflow;
use crate::interest::page_watches::PageWatches;
use crate::interest::subscribers::{self, Subscribers, TreeSubscribers};
use crate::metrics::PubSubMetrics;
use crate::send::link::{Link, LinkLimits};
use crate::send::outdated::OutdatedPeers;
use crate::send::plan::Plan;
use crate::{Pattern, Scope, sealed};

/// Maximum number of dead or departed subscribers remembered per topic.
const LOST_MAX: usize = 16;

/// Maximum number of subscribers among which private ones do not count towards a tree. The directory lists a few more,
/// and the rest depend on the tree.
const SITES_DIRECT_MAX: usize = 990;

/// Maximum number of overflow pages that are watched for one topic.
const PAGE_WATCHES_MAX: usize = 2 * overflow::PAGES_MAX as usize;

pub(crate) struct Routes<D> {
    directory: D,
    /// The node's scope, and the directory of its members.
    pub(crate) scope: Arc<OnceLock<(Arc<Scope>, D)>>,
    liveness: Arc<dyn Liveness>,
    pub(crate) cache: WatchCache<(Realm, Name), TopicRoute>,
    watches: Arc<Mutex<SharedWatches>>,
    context: Arc<RouteContext>,
    links: Mutex<BTreeMap<NodeId, Weak<Link>>>,
    me: NodeId,
    link_limits: LinkLimits,
    resent: Counter,
    pub(crate) outdated: Arc<OutdatedPeers>,
    /// Highest sequence number used by any evicted route. New routes continue from this number, so that a
    /// topic's sequence numbers never decrease.
    sequence_floor: AtomicU64,
    /// Incremented on policy and liveness changes, which invalidate all subscriber lists.
    outside_generation: AtomicU64,
    /// See [`PubSubConfig::direct_max`](crate::PubSubConfig::direct_max). Trees are not used until this is
    /// set.
    pub(crate) direct_max: OnceLock<usize>,
}

/// The services with which a route starts its watches.
struct RouteContext {
    me: NodeId,
    gate: Arc<dyn Gate>,
    watch: Box<StartWatch>,
    /// See [`PubSub::set_alone`](crate::PubSub::set_alone).
    is_alone: AtomicBool,
}

type StartWatch = dyn Fn((Reach, Key)) -> Arc<Watch> + Send + Sync;

/// Directory watches shared between routes.
#[derive(Default)]
struct SharedWatches {
    by_key: BTreeMap<(Reach, Key), Weak<Watch>>,
    /// Number of watches that were in use after the last call to `prune`.
    live: usize,
}

impl SharedWatches {
    /// Returns the watch of `key`, starting it if necessary.
    fn get(&mut self, directory: &impl Directory, key: (Reach, Key)) -> Arc<Watch> {
        if let Some(watch) = self.by_key.get(&key).and_then(Weak::upgrade) {
            return watch;
        }
        let watch = Arc::new(directory.watch(key.1));
        self.by_key.insert(key, Arc::downgrade(&watch));
        // Evicted routes leave stale keys behind. Pruning only when the table has doubled keeps the amortized
        // cost per key constant.
        if self.by_key.len() > 2 * self.live {
            self.prune();
        }
        watch
    }

    /// Forgets the watches that no route uses any more.
    fn prune(&mut self) {
        self.by_key.retain(|_, watch| watch.strong_count() > 0);
        self.live = self.by_key.len();
    }
}

/// An entry in the route cache.
pub(crate) type Route = Cached<TopicRoute>;

/// Routing state of one topic.
pub(crate) struct TopicRoute {
    realm: Realm,
    topic: Name,
    /// The directories in which the topic's subscribers are listed.
    reaches: &'static [Reach],
    /// The watches of the topic's keys in each of those directories.
    watches: OnceLock<Vec<Arc<Watch>>>,
    /// The scope and its generation, if the topic stays in a scope that had no other member when the route was created.
    lone_scope: Option<(Arc<Scope>, u64)>,
    pages: PageWatches,
    context: Arc<RouteContext>,
    order: Mutex<Order>,
    /// Whether every lookup in `watches` has succeeded at least once.
    complete: AtomicBool,
    /// Whether the route was evicted. Only written while `order` is locked.
    retired: AtomicBool,
    /// Held by a message while it waits for lookups and is dispatched, so that messages are sent in FIFO
    /// order.
    waiting: tokio::sync::Mutex<()>,
    /// Number of messages that hold or await `waiting`. Reading it is cheaper than trying the lock.
    waiters: AtomicUsize,
    /// Cached permission for this node to publish on the topic.
    pub(crate) permit: Permit,
    /// Former subscribers that were found to have died or left.
    lost: Mutex<BTreeSet<NodeId>>,
}

/// State that is locked while a message is numbered and queued.
#[derive(Debug)]
pub(crate) struct Order {
    pub(crate) last_sequence: u64,
    /// The highest number that may have been sent beyond the node's scope.
    pub(crate) last_sent_to_all: u64,
    /// The send plan used for the previous message.
    pub(crate) plan: Option<Box<Plan>>,
}

/// Status of a cached route.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RouteInfo {
    /// The topic's realm.
    pub realm: Realm,
    /// The topic.
    pub topic: Name,
    /// Known remote subscribers, sorted by id.
    pub peers: Vec<NodeId>,
    /// Sequence number of the last message that this node published on the topic.
    pub last_sequence: u64,
    /// Time since the route was last used.
    pub idle: Duration,
}

impl<D: Directory> Routes<D> {
    pub(crate) fn new(
        directory: D,
        liveness: Arc<dyn Liveness>,
        gate: Arc<dyn Gate>,
        me: NodeId,
        routes_max: usize,
        link_limits: LinkLimits,
        resent: Counter,
    ) -> Self {
        let watches: Arc<Mutex<SharedWatches>> = Arc::default();
        let scope = Arc::<OnceLock<(Arc<Scope>, D)>>::default();
        let watch = {
            let scope = scope.clone();
            let watches = watches.clone();
            let directory = directory.clone();
            move |(reach, key)| {
                let of_scope = scope.get().filter(|_| reach == Reach::Scope);
                watches.lock().get(of_scope.map_or(&directory, |(_, directory)| directory), (reach, key))
            }
        };
        Self {
            directory,
            scope,
            liveness,
            cache: WatchCache::new(routes_max),
            watches,
            context: Arc::new(RouteContext { me, gate, watch: Box::new(watch), is_alone: false.into() }),
            links: Mutex::default(),
            me,
            link_limits,
            resent,
            outdated: Arc::default(),
            sequence_floor: AtomicU64::new(0),
            outside_generation: AtomicU64::new(0),
            direct_max: OnceLock::new(),
        }
    }

    /// Returns the topic's route, creating it if necessary.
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

    /// Returns the topic's route if it is cached.
    pub(crate) fn known(&self, realm: &Realm, topic: &Name, now: Timestamp) -> Option<Arc<Route>> {
        self.cache.get(&(realm.clone(), topic.clone()), now)
    }

    pub(crate) fn set_alone(&self, is_alone: bool) {
        self.context.is_alone.store(is_alone, Ordering::Release);
    }

    /// Invalidates the subscriber lists of all topics.
    pub(crate) fn invalidate(&self) {
        self.outside_generation.fetch_add(1, Ordering::Release);
    }

    /// Discards all routes and watches, so that the next message waits for fresh lookups even if an old route
    /// is still referenced.
    pub(crate) fn reset(&self, now: Timestamp, metrics: &PubSubMetrics) {
        self.watches.lock().by_key.clear();
        self.sweep(now, Duration::ZERO, metrics);
    }

    /// Evicts routes that have been idle for `ttl`, along with unused watches and links.
    pub(crate) fn sweep(&self, now: Timestamp, ttl: Duration, metrics: &PubSubMetrics) {
        self.cache.expire(now, ttl, |route| self.retire(route, metrics));
        metrics.route_cache.set(self.cache.len() as i64);
        self.watches.lock().prune();
        self.links.lock().retain(|_, link| link.strong_count() > 0);
    }

    /// Returns all cached routes in arbitrary order.
    pub(crate) fn all(&self) -> Vec<Arc<Route>> {
        self.cache.iter().collect()
    }

    fn make(&self, realm: &Realm, topic: &Name) -> TopicRoute {
        // Any previous route for this topic raised `sequence_floor` before it was evicted.
        let last_sequence = self.sequence_floor.load(Ordering::Acquire);
        let reaches: &[Reach] = match self.scope.get() {
            Some((scope, _)) if !scope.may_leave(realm, topic) => &[Reach::Scope],
            // The records of the mesh come last, because only they say who is in a tree.
            Some((scope, _)) if scope.realm() == realm => &[Reach::Scope, Reach::Mesh],
            _ => &[Reach::Mesh],
        };
        let scope = self.scope.get().filter(|_| reaches == [Reach::Scope]);
        let lone_scope = scope
            .map(|(scope, _)| (scope.clone(), scope.generation()))
            .filter(|(scope, _)| scope.members().iter().all(|member| *member == self.me));
        let route = TopicRoute {
            realm: realm.clone(),
            topic: topic.clone(),
            reaches,
            watches: OnceLock::new(),
            lone_scope,
            pages: PageWatches::default(),
            context: self.context.clone(),
            order: Mutex::new(Order { last_sequence, last_sent_to_all: last_sequence, plan: None }),
            complete: AtomicBool::new(false),
            retired: AtomicBool::new(false),
            waiting: tokio::sync::Mutex::default(),
            waiters: AtomicUsize::new(0),
            permit: Permit::default(),
            lost: Mutex::default(),
        };
        // Start the lookups, so that they overlap with those of earlier messages.
        route.watches();
        route
    }

    /// Returns a counter that changes whenever the result of [`subscribers`](Self::subscribers) may change.
    pub(crate) fn generation(&self, route: &Route, gate: &dyn Gate) -> u64 {
        let changes = route.records_generation() + route.pages.generation();
        // All counters are monotonic, so any change alters the sum.
        (changes + self.outside_generation.load(Ordering::Acquire)).wrapping_add(gate.generation())
    }

    /// Builds the current list of the topic's remote subscribers.
    pub(crate) fn subscribers(&self, route: &Route, gate: &dyn Gate, metrics: &PubSubMetrics) -> Subscribers {
        // Read the generation first, so that a concurrent change invalidates the result.
        let generation = self.generation(route, gate);
        let mut peers = BTreeMap::new();
        for found in route.found() {
            for record in &found.records {
                let id = record.announcer.id;
                if id != self.me && !self.liveness.is_gone(&id) {
                    subscribers::collect(record, &route.realm, &route.topic, gate, metrics, &mut peers);
                }
            }
        }
        let mut subscribers = Subscribers::new(generation, route.unnamed());
        // A tree may lead out of the scope.
        let direct_max = self.direct_max.get().filter(|_| route.reaches_mesh());
        // A server is connected to the private sites anyway, and a tree would connect them to each other.
        let serves_sites = !self.is_private(&self.me) && peers.len() <= SITES_DIRECT_MAX;
        let count = |id: &NodeId| !(serves_sites && self.is_private(id));
        let trees = direct_max.map(|most| subscribers::trees(&peers, *most, count)).unwrap_or_default();
        let key = |pattern: &Pattern| TreeKey { realm: route.realm.clone(), pattern: pattern.clone() };
        let roster =
            |pattern| Arc::new(TreeSubscribers::new(key(pattern), &peers, |contact| self.link(contact)));
        subscribers.trees = trees.iter().map(roster).collect();
        for wanted in peers.into_values() {
            subscribers.add(&self.link(&wanted.contact), wanted, &trees);
        }
        subscribers
    }

    /// Records which of a topic's previous subscribers have died or left.
    pub(crate) fn note_lost(&self, route: &Route, peers: Vec<NodeId>) {
        let gone = peers.into_iter().filter(|id| self.is_gone(id));
        let mut lost = route.lost.lock();
        lost.extend(gone);
        while lost.len() > LOST_MAX {
            lost.pop_first();
        }
    }

    /// Returns whether a node is known to have died or left.
    pub(crate) fn is_gone(&self, id: &NodeId) -> bool {
        self.liveness.is_gone(id)
    }

    /// Returns whether a node is known to be behind a NAT or a firewall.
    pub(crate) fn is_private(&self, id: &NodeId) -> bool {
        self.liveness.is_private(id)
    }

    /// Looks up the interest records at the key of a tree's pattern.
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
        let link = Arc::new(Link::new(
            contact.clone(),
            self.link_limits,
            self.resent.clone(),
            self.outdated.clone(),
        ));
        links.insert(contact.id, Arc::downgrade(&link));
        link
    }

    /// Marks a route as evicted, so that callers still holding it fetch a new one.
    fn retire(&self, route: &Route, metrics: &PubSubMetrics) -> bool {
        let order = route.order.lock();
        route.retired.store(true, Ordering::Release);
        self.sequence_floor.fetch_max(order.last_sequence, Ordering::AcqRel);
        metrics.route_evictions.inc();
        true
    }
}

impl TopicRoute {
    /// Returns the watches, and starts them if necessary. There are none while no other node can subscribe.
    #[inline]
    fn watches(&self) -> &[Arc<Watch>] {
        if let Some(watches) = self.watches.get() {
            return watches;
        }
        let is_alone = self.context.is_alone.load(Ordering::Acquire)
            || self.lone_scope.as_ref().is_some_and(|(scope, generation)| scope.generation() == *generation);
        if is_alone { &[] } else { self.watches.get_or_init(|| self.start_watches()) }
    }

    fn start_watches(&self) -> Vec<Arc<Watch>> {
        let keys = keys::resolved_at(&self.realm, &self.topic);
        let mut watches = Vec::with_capacity(self.reaches.len() * keys.len());
        for reach in self.reaches {
            watches.extend(keys.iter().map(|key| (self.context.watch)((*reach, *key))));
        }
        watches
    }

    fn has_looked_up(&self) -> bool {
        self.complete.load(Ordering::Acquire) || self.watches().is_empty()
    }

    /// Waits until `deadline` for the subscriber lookups. Returns the number that did not succeed.
    pub(crate) async fn ready(&self, deadline: Instant) -> usize {
        let mut failed = 0;
        if !self.has_looked_up() {
            let lookups = Lookups::wait(self.watches(), deadline).await;
            self.complete.store(lookups.is_complete(), Ordering::Release);
            failed += lookups.failed;
        }
        if !self.has_current_pages() {
            let pages = self.watch_pages();
            let lookups = Lookups::wait(&pages, deadline).await;
            if lookups.is_complete() {
                self.pages.mark_ready(&pages);
            }
            failed += lookups.failed;
        }
        failed
    }

    /// Waits until `deadline` for failed lookups to be retried.
    pub(crate) async fn retried(&self, deadline: Instant) {
        if !self.has_looked_up() {
            for watch in self.watches() {
                let _ = tokio::time::timeout_at(deadline, watch.retried()).await;
            }
        }
        if !self.has_current_pages() {
            for watch in self.watch_pages() {
                let _ = tokio::time::timeout_at(deadline, watch.retried()).await;
            }
        }
    }

    #[inline]
    fn records_generation(&self) -> u64 {
        // Starting the watches counts as a change.
        self.watches().iter().map(|watch| watch.generation() + 1).sum()
    }

    /// Returns whether all pages that the records refer to have been looked up.
    fn has_current_pages(&self) -> bool {
        let generation = self.records_generation().wrapping_add(self.context.gate.generation());
        self.pages.is_current(generation, || self.page_keys())
    }

    pub(crate) fn watch_pages(&self) -> Vec<Arc<Watch>> {
        self.pages.update(|| self.page_keys(), &self.context.watch)
    }

    /// Returns the keys of the topic's pages, ignoring the nodes that may not subscribe to it.
    fn page_keys(&self) -> BTreeSet<(Reach, Key)> {
        let RouteContext { me, gate, .. } = &*self.context;
        let realm = &self.realm;
        let mut pages = BTreeSet::new();
        for (index, found) in self.watches().iter().map(|watch| watch.current()).enumerate() {
            let reach = self.reaches[index * self.reaches.len() / self.watches().len()];
            for record in found.records.iter().filter(|record| record.announcer.id != *me) {
                let value = gate.unseal(realm, &record.key, &record.value);
                let Some(interest) = value.and_then(|value| keys::parse(&value)) else { continue };
                let action = Action::Subscribe(self.topic.as_str());
                let access = Access { peer: record.announcer.id, realm, action };
                // The result is cached, so only a gate that reports its changes may exclude a node here.
                if !interest.overflow.is_empty() && (!gate.is_counting() || gate.check(access).is_ok()) {
                    let room = PAGE_WATCHES_MAX - pages.len();
                    let keys = overflow::resolved_at(realm, &self.topic, &interest);
                    pages.extend(keys.into_iter().take(room).map(|key| (reach, key)));
                }
            }
        }
        pages
    }

    /// Returns whether the topic's messages may leave the node's scope, if it has one.
    pub(crate) fn reaches_mesh(&self) -> bool {
        self.reaches.contains(&Reach::Mesh)
    }

    pub(crate) const fn realm(&self) -> &Realm {
        &self.realm
    }

    pub(crate) const fn topic(&self) -> &Name {
        &self.topic
    }

    /// Returns whether all lookups have succeeded and no message is still waiting for them.
    pub(crate) fn is_complete(&self) -> bool {
        self.has_looked_up() && self.has_current_pages() && !self.has_waiters()
    }

    /// Returns whether any message is waiting for lookups.
    #[inline]
    pub(crate) fn has_waiters(&self) -> bool {
        self.waiters.load(Ordering::Acquire) > 0
    }

    /// Waits for the earlier messages that await lookups. Later ones wait until the guard is dropped.
    pub(crate) async fn wait_for_earlier_messages(&self) -> impl Sized + Send + '_ {
        self.waiters.fetch_add(1, Ordering::AcqRel);
        let waiter = Waiter(&self.waiters);
        (self.waiting.lock().await, waiter)
    }

    /// Returns whether the route was evicted and must not be used for further messages.
    #[inline]
    pub(crate) fn is_retired(&self) -> bool {
        self.retired.load(Ordering::Acquire)
    }

    /// Returns former subscribers that died or left. They may have returned since.
    pub(crate) fn lost(&self) -> BTreeSet<NodeId> {
        self.lost.lock().clone()
    }

    /// Returns the current result of each watch.
    pub(crate) fn found(&self) -> impl Iterator<Item = Arc<Found>> {
        self.watches().iter().cloned().chain(self.pages.watches()).map(|watch| watch.current())
    }

    fn unnamed(&self) -> usize {
        self.found().map(|found| found.estimate.saturating_sub(found.records.len())).sum()
    }

    /// Locks the topic for sending a message, or returns `None` if the route was evicted.
    #[inline]
    pub(crate) fn order(&self) -> Option<MutexGuard<'_, Order>> {
        let order = self.order.lock();
        (!self.is_retired()).then_some(order)
    }
}

/// A guard that counts a message in [`TopicRoute::waiters`].
struct Waiter<'a>(&'a AtomicUsize);

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}

/// The outcome of several lookups.
#[derive(Default)]
struct Lookups {
    failed: usize,
    /// Whether the node had no peers, and so no subscribers to miss.
    is_alone: bool,
}

impl Lookups {
    async fn wait(watches: &[Arc<Watch>], deadline: Instant) -> Self {
        let mut lookups = Self::default();
        for watch in watches {
            match tokio::time::timeout_at(deadline, watch.ready()).await {
                Ok(Ok(_)) => {}
                Ok(Err(DirectoryError::NoPeers)) => lookups.is_alone = true,
                Ok(Err(_)) | Err(_) => lookups.failed += 1,
            }
        }
        lookups
    }

    const fn is_complete(&self) -> bool {
        self.failed == 0 && !self.is_alone
    }
}
