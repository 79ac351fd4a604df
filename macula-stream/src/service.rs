//! [`Durable`], the durable delivery service of one node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering::Release;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use std::{fmt, io};

use macula_proto::erase::boxed;
use macula_proto::wire::{self, DurableAction};
use macula_proto::{
    Clock, Events, Frame, FrameKind, Gate, Liveness, Name, NodeId, PublicationTime, Realm, Signer, Verifier,
};
use macula_pubsub::{DurableOptions, Group, Pattern, SubscribeOptions, WhenFull};
use macula_transport::{PeerEvent, ResetCode, StreamRx as _, StreamTx as _, Transport};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use crate::access::Authorizer;
use crate::attached::AttachedStreams;
use crate::boundary::{Boundary, Side};
use crate::clock::{MeshClock, MessageClock};
use crate::forward::{self, MarkTimeouts, SessionError};
use crate::groups::GroupBacklogs;
use crate::interest::{Announcement, Gossip, Matcher, Reach, Table, adoption_versions, find_subscription};
use crate::series::SeriesTracker;
use crate::store::{
    Destination, Directory, Disk, Ledger, LossJournal, MemoryDisk, ReaderId, RenamedSite, Store,
};
use crate::unrouted::{JoinView, TableSources, Unrouted};
use crate::visibility::Visibility;
use crate::{
    Backlog, DropReason, DurableConfig, DurableError, DurableMetrics, DurableSubscription,
    GATEWAY_SUBSCRIPTION, GroupMessage, Limits, LogUsage, Loss, Outgoing, Recorded, Storage,
};

/// The durable delivery service of one node. Cheap to clone; clones share their state.
#[derive(Clone)]
pub struct Durable<T: Transport> {
    pub(crate) shared: Arc<Shared>,
    gossip: Gossip<T>,
    transport: T,
}

/// The node's key, clock, access control and failure detector.
pub struct Environment {
    /// Signs this node's list of subscriptions. Its key must be the transport's.
    pub signer: Arc<dyn Signer>,
    /// Verifies the signatures on other nodes' subscription lists.
    pub verifier: Arc<dyn Verifier>,
    /// Source of timestamps for messages and subscription lists. It should not jump. If it may be wrong, set
    /// [`DurableConfig::wall_clock`].
    pub clock: Arc<dyn Clock>,
    /// Decides which nodes may publish and subscribe.
    pub gate: Arc<dyn Gate>,
    /// Failure detector used to determine which subscribing nodes are online.
    pub liveness: Arc<dyn Liveness>,
}

macula_proto::opaque_debug!(Environment);

type ReplacementLookup = Box<dyn Fn(&NodeId) -> Vec<(NodeId, NodeId)> + Send + Sync>;

/// Transport-independent state of the service.
pub(crate) struct Shared {
    pub(crate) me: NodeId,
    pub(crate) node_name: String,
    /// See [`DurableConfig::succeeds_namesakes`].
    pub(crate) succeeds_namesakes: bool,
    pub(crate) realms: BTreeSet<Realm>,
    /// Whether the log is in memory.
    pub(crate) is_volatile: bool,
    pub(crate) default_expiry: Mutex<Duration>,
    pub(crate) signer: Arc<dyn Signer>,
    pub(crate) verifier: Arc<dyn Verifier>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) message_clock: MessageClock,
    pub(crate) gate: Arc<dyn Gate>,
    pub(crate) authorizer: Authorizer,
    pub(crate) liveness: Arc<dyn Liveness>,
    pub(crate) visibility: Arc<dyn Visibility>,
    /// Must be locked before the ledger.
    pub(crate) table: Mutex<Table>,
    /// The [`adoption_versions`] of the directives that have been applied.
    pub(crate) adoption_versions: watch::Sender<BTreeMap<u64, u64>>,
    pub(crate) store: Arc<Store>,
    pub(crate) matcher: Matcher,
    pub(crate) unrouted: Unrouted,
    /// Index of the last message that this node has queued for its own proxy. Changed while the ledger is locked.
    pub(crate) last_for_own_proxy: AtomicU64,
    /// Locked after the ledger.
    pub(crate) series: Mutex<SeriesTracker>,
    /// See [`Durable::set_proxy_restored`].
    pub(crate) is_proxy_restored: AtomicBool,
    pub(crate) group_backlogs: GroupBacklogs,
    /// Locked after the ledger.
    pub(crate) attached: AttachedStreams,
    pub(crate) mark_timeouts: MarkTimeouts,
    /// Size of the largest message in the last batch that did not fit, by local reader and publisher. The publisher is
    /// invited again once it does.
    pub(crate) refused_batches: Mutex<BTreeMap<(ReaderId, NodeId), usize>>,
    /// Notified when messages are queued for a remote subscription that has no running forwarder.
    pub(crate) needs_forwarder: Notify,
    /// Notified when [unclaimed](crate::unclaimed) messages are requested.
    pub(crate) has_claims: Notify,
    /// The time that remains of [`Durable::expect_forgotten_clients`].
    pub(crate) collection_secs: AtomicU64,
    /// Whether this run has collected messages for a replaced board's clients.
    pub(crate) has_collected: AtomicBool,
    /// The time at which a publisher first had to [wait](Self::await_assignment) for this board to replace another.
    pub(crate) assignment_awaited_since: OnceLock<Instant>,
    /// The time until which the proxy [takes no messages](Durable::pause_proxy) from other nodes.
    pub(crate) proxy_paused_until: Mutex<Option<Instant>>,
    /// See [`Durable::set_replacements`].
    pub(crate) replacement_of: OnceLock<ReplacementLookup>,
    /// The time for which each board's messages have been [held back](Self::holds_back).
    pub(crate) held_back: Mutex<Vec<(NodeId, Duration)>>,
    /// The patterns of the proxy's own clients, if the node has a scope.
    pub(crate) client_patterns: Mutex<Vec<Pattern>>,
    /// Wakes the forwarders of unreachable nodes when any peer connects.
    pub(crate) peer_connected: Notify,
    pub(crate) metrics: DurableMetrics,
    pub(crate) events: Events,
}

impl<T: Transport> Durable<T> {
    /// Opens the log and creates the service. Blocks on the disk, and must be called within a runtime.
    ///
    /// # Errors
    /// Fails if the log cannot be read, or was written by a newer release.
    pub fn open(transport: T, config: DurableConfig, environment: Environment) -> io::Result<Self> {
        let Environment { signer, verifier, clock, gate, liveness } = environment;
        let is_volatile = matches!(config.storage, Storage::Memory);
        let disk: Box<dyn Disk> = match config.storage.clone() {
            Storage::Directory(path) => Box::new(Directory(path)),
            Storage::Memory => Box::new(MemoryDisk::default()),
            #[cfg(feature = "testing")]
            Storage::Simulated(disk) => Box::new(disk),
        };
        let limits = if is_volatile { config.limits.in_memory() } else { config.limits };
        let metrics = DurableMetrics::default();
        let store = Arc::new(Store::open(disk, limits, metrics.clone())?);
        store.ledger().follow_prefix(transport.local().id, config.scope.as_deref());
        store.ledger().visibility = config.visibility.clone();
        let table = Table::load(&store.ledger());
        let group_backlogs = GroupBacklogs::load(&store.ledger());
        let last_for_own_proxy = AtomicU64::new(store.ledger().synced_index());
        let message_clock = MessageClock::load(clock.clone(), config.wall_clock.clone(), &store.ledger());
        let unrouted = Unrouted::load(&store.ledger(), &config, is_volatile);
        let shared = Arc::new(Shared {
            unrouted,
            message_clock,
            me: transport.local().id,
            node_name: config.node_name,
            succeeds_namesakes: config.succeeds_namesakes,
            realms: config.realms,
            is_volatile,
            default_expiry: Mutex::new(limits.expiry),
            signer,
            verifier,
            clock,
            authorizer: Authorizer::new(transport.local().id, gate.clone()),
            gate,
            liveness,
            visibility: config.visibility,
            adoption_versions: watch::Sender::new(adoption_versions(&table)),
            table: Mutex::new(table),
            store,
            matcher: Matcher::new(Boundary(config.scope)),
            last_for_own_proxy,
            series: Mutex::default(),
            is_proxy_restored: AtomicBool::new(false),
            group_backlogs,
            attached: AttachedStreams::default(),
            mark_timeouts: MarkTimeouts::default(),
            refused_batches: Mutex::default(),
            needs_forwarder: Notify::new(),
            has_claims: Notify::new(),
            collection_secs: AtomicU64::new(0),
            has_collected: AtomicBool::new(false),
            assignment_awaited_since: OnceLock::new(),
            proxy_paused_until: Mutex::default(),
            replacement_of: OnceLock::new(),
            held_back: Mutex::default(),
            client_patterns: Mutex::default(),
            peer_connected: Notify::new(),
            metrics,
            events: Events::default(),
        });
        shared.matcher.rebuild(&shared.store.ledger(), &shared.realms);
        Ok(Self { gossip: Gossip::new(transport.clone(), shared.clone()), shared, transport })
    }

    /// Attaches a consumer to a local durable subscription, creating the subscription if it does not exist.
    ///
    /// An existing subscription keeps its backlog, and uses `pattern` and `options` for later messages. Its
    /// previous consumer gets [`DurableError::TakenOver`].
    ///
    /// Returns once the subscription has been persisted and propagated to all reachable nodes. Unresponsive
    /// nodes delay this by at most two seconds.
    ///
    /// # Errors
    /// Returns a [`DurableError`] if the subscription is not allowed or cannot be stored.
    pub async fn subscribe(
        &self,
        realm: &Realm,
        pattern: Pattern,
        options: DurableOptions,
    ) -> Result<DurableSubscription, DurableError> {
        if options.subscribe.group.is_some() {
            return Err(DurableError::Group);
        }
        let definition = wire::DurableDefinition {
            name: options.name.to_string(),
            patterns: [&pattern].into_iter().chain(&options.more_patterns).map(Pattern::to_string).collect(),
            filter: options.subscribe.filter.as_ref().map(ToString::to_string).unwrap_or_default(),
            drops_oldest: options.when_full.map(|policy| policy == WhenFull::DropOldest),
            backlog_bytes_max: options.backlog_bytes_max.map_or(0, |bytes| bytes.max(1)),
            is_acknowledged_only: options.is_acknowledged_only,
            ..wire::DurableDefinition::default()
        };
        let mut wanted = Destination {
            is_unannounced: !options.is_announced,
            user: options.user.clone().unwrap_or_default(),
            ..self.destination(definition, options.expiry)
        };
        if options.keeps_limits {
            self.inherit_limits(realm, &options, &mut wanted);
        }
        let (reader, announcement) = self.shared.define(realm, wanted)?;
        let patterns = [std::slice::from_ref(&pattern), &options.more_patterns].concat();
        self.shared.claim(realm, options.name.as_str(), &patterns, false);
        let is_announced = options.is_announced;
        let subscription = DurableSubscription::attach(self.shared.clone(), reader, realm, pattern, options);
        self.publish_definition(reader, announcement, Side::Mesh).await?;
        let is_first_consumer = self.shared.store.ledger().begin_delivery(reader);
        if !is_announced {
            subscription.commit().await?;
        } else if is_first_consumer {
            // A full disk must not keep the consumer away, because only delivery frees space.
            let _ = subscription.commit().await;
        }
        Ok(subscription)
    }

    /// Returns those of `publishers` whose messages a local capture holds back, because they fill their share of the disk.
    pub fn held_back(&self, realm: &Realm, capture: &Name, publishers: &[NodeId]) -> Vec<NodeId> {
        let ledger = self.shared.store.ledger();
        let reader = find_subscription(&ledger, realm, capture.as_str()).and_then(|id| ledger.reader(id));
        publishers.iter().copied().filter(|id| reader.is_some_and(|it| ledger.fills_share(it, id))).collect()
    }

    /// Reports the free space on the disk that holds the captured logs, which may be another node's.
    pub fn set_capture_free_bytes(&self, free_bytes: Option<u64>) {
        self.shared.store.ledger().set_capture_free_bytes(free_bytes);
    }

    /// Reports the size and the limit of a capture's log, so that deleted entries no longer count towards any share.
    pub fn set_capture_size(&self, realm: &Realm, capture: &Name, log_bytes: u64, log_bytes_max: u64) {
        let mut ledger = self.shared.store.ledger();
        if let Some(id) = find_subscription(&ledger, realm, capture.as_str()) {
            ledger.fit_shares(id, log_bytes, log_bytes_max);
        }
        drop(ledger);
        self.shared.store.wake_writer();
    }

    /// Sets the sites that have been renamed. Their stored messages get the current names, and their own subscriptions match
    /// those names even while the sites are offline.
    pub fn set_renamed_sites(&self, sites: Vec<RenamedSite>) {
        let mut ledger = self.shared.store.ledger();
        if ledger.renames.sites() != sites {
            Arc::make_mut(&mut ledger.renames).set_sites(sites);
            self.shared.matcher.rebuild(&ledger, &self.shared.realms);
        }
    }

    /// Adapts the stored subscriptions to the node's [scope](DurableConfig::scope), which may have changed since its last
    /// run. If `is_renamed`, those [of users](DurableOptions::for_user) also get the scope's prefix.
    pub async fn follow_scope(&self, is_renamed: bool) {
        let boundary = &self.shared.matcher.boundary;
        let mut announcement = None;
        for stored in self.shared.named_subscriptions() {
            let realm = Realm::from_wire(&stored.realm).unwrap_or_default();
            let mut definition = stored.definition.clone();
            if is_renamed
                && !stored.user.is_empty()
                && let Some(patterns) = boundary.renamed(&realm, &definition.patterns)
            {
                definition.patterns = patterns;
            }
            boundary.mark(&realm, &mut definition);
            if definition != stored.definition {
                let name = definition.name.clone();
                match self.shared.define(&realm, Destination { definition, ..stored }) {
                    Ok((_, latest)) => announcement = latest.or(announcement),
                    Err(error) => {
                        tracing::warn!(name, %error, "could not adapt a durable subscription to the scope");
                    }
                }
            }
        }
        if announcement.is_some() {
            // The store reports a failed write, and retries it.
            let _ = self.sync_and_spread(announcement).await;
        }
    }

    /// Copies the limits that `options` leave unset from the existing subscription, if there is one.
    fn inherit_limits(&self, realm: &Realm, options: &DurableOptions, wanted: &mut Destination) {
        let known = self.shared.find_local(realm, &options.name);
        let ledger = self.shared.store.ledger();
        let Some(existing) = known.and_then(|id| ledger.reader(id)).map(|it| &it.destination) else { return };
        if options.expiry.is_none() {
            wanted.expiry_secs = existing.expiry_secs;
        }
        if options.when_full.is_none() {
            wanted.definition.drops_oldest = existing.definition.drops_oldest;
        }
        if options.backlog_bytes_max.is_none() {
            wanted.definition.backlog_bytes_max = existing.definition.backlog_bytes_max;
        }
    }

    fn destination(&self, definition: wire::DurableDefinition, expiry: Option<Duration>) -> Destination {
        let expiry = expiry.unwrap_or_else(|| *self.shared.default_expiry.lock());
        Destination { definition, expiry_secs: expiry.as_secs().max(1), ..Destination::default() }
    }

    /// Sets the patterns of the [proxy's subscription](GATEWAY_SUBSCRIPTION), and creates it if necessary. Its
    /// consumer stays attached.
    ///
    /// This subscription gets only acknowledged messages, and this node's own only if another proxy gets them too
    /// or this one is [starting](Self::set_proxy_restored). Their live and durable copies both carry an
    /// [`OutboxPosition`](crate::OutboxPosition).
    ///
    /// # Errors
    /// As for [`subscribe`](Self::subscribe).
    pub async fn set_proxy_patterns(&self, realm: &Realm, patterns: &[Pattern]) -> Result<(), DurableError> {
        if self.shared.matcher.boundary.0.is_some() {
            *self.shared.client_patterns.lock() = patterns.to_vec();
        }
        let patterns = self.shared.proxy_patterns(realm, patterns);
        self.define_proxy(realm, wire::DurableDefinition { patterns, ..self.shared.proxy_definition(realm) })
            .await
    }

    /// Passes the [unclaimed](crate::Parked::Unclaimed) messages that match `patterns` to the proxy's subscription, as
    /// [inherited](crate::DurableCopy::INHERITED) copies. Patterns that `are_new` to their client also get those that
    /// others have claimed.
    pub fn claim_for_proxy(&self, realm: &Realm, patterns: &[Pattern], are_new: bool) {
        self.shared.claim(realm, GATEWAY_SUBSCRIPTION, patterns, are_new);
    }

    /// Waits until the subscriptions have the messages of all [claims](Self::claim_for_proxy), or the store is closed.
    pub async fn claims_granted(&self) {
        self.shared.claims_granted().await;
    }

    /// Counts the messages that the proxy has collected for a replaced board's clients, and to which none has subscribed.
    ///
    /// # Errors
    /// [`DurableError::Storage`] if the disk fails.
    pub async fn count_collected(&self, realm: &Realm) -> Result<u64, DurableError> {
        self.shared.count_collected(realm).await
    }

    /// Returns the sequence number of the last message that the proxy would get again after a power cut, or 0.
    pub fn repeatable_proxy_sequence(&self) -> u64 {
        self.shared.store.ledger().repeatable_for_proxy()
    }

    /// Returns whether the proxy collects messages for the clients of a board that it replaces, or may be about to.
    pub fn is_replacement(&self, realm: &Realm) -> bool {
        self.shared.is_replacement(realm)
    }

    /// Sets the function that returns the old and the new board of each replacement in which a node takes part.
    ///
    /// The messages for the new board's proxy then wait until this node has assigned it the old board's backlog, and it has
    /// adopted that, or for five minutes. Only the first call has an effect.
    pub fn set_replacements(
        &self,
        lookup: impl Fn(&NodeId) -> Vec<(NodeId, NodeId)> + Send + Sync + 'static,
    ) {
        let _ = self.shared.replacement_of.set(Box::new(lookup));
    }

    /// Makes other nodes keep their further messages for this node's proxy for `duration`.
    pub fn pause_proxy(&self, duration: Duration) {
        // A batch that is being stored is complete before this returns.
        let _ledger = self.shared.store.ledger();
        *self.shared.proxy_paused_until.lock() = Instant::now().checked_add(duration);
    }

    /// Records that this node was restored from a backup. For the next hour with peers, it keeps all messages for its proxy,
    /// so that the clients that it has forgotten can [claim](Self::claim_for_proxy) them.
    pub fn expect_forgotten_clients(&self) {
        self.shared.collection_secs.store(crate::unclaimed::COLLECTION_SECS, Release);
    }

    /// Announces the queue groups in which the proxy has a persistent member, as part of the
    /// [proxy's subscription](Self::set_proxy_patterns). Calls to both methods must not overlap.
    ///
    /// # Errors
    /// As for [`subscribe`](Self::subscribe).
    pub async fn set_proxy_groups(
        &self,
        realm: &Realm,
        groups: &[(Group, Pattern)],
    ) -> Result<(), DurableError> {
        let groups = self.shared.matcher.boundary.groups(realm, groups);
        self.define_proxy(realm, wire::DurableDefinition { groups, ..self.shared.proxy_definition(realm) })
            .await
    }

    async fn define_proxy(
        &self,
        realm: &Realm,
        definition: wire::DurableDefinition,
    ) -> Result<(), DurableError> {
        let (reader, announcement) = self.shared.define(realm, self.destination(definition, None))?;
        self.publish_definition(reader, announcement, Side::Scope).await
    }

    /// Records that the proxy's stored sessions receive live messages. Until then, this node's own messages are stored
    /// in the [proxy's subscription](Self::set_proxy_patterns) too.
    pub fn set_proxy_restored(&self) {
        self.shared.is_proxy_restored.store(true, Release);
        self.shared.update_proxy_liveness();
    }

    /// Attaches a consumer to the [proxy's subscription](Self::set_proxy_patterns), if it exists.
    pub fn attach_proxy(&self, realm: &Realm) -> Option<DurableSubscription> {
        let options = SubscribeOptions::default().durable(GATEWAY_SUBSCRIPTION).ok()?;
        let reader = self.shared.find_local(realm, &options.name)?;
        Some(DurableSubscription::attach(self.shared.clone(), reader, realm, "#".parse().ok()?, options))
    }

    /// Pins the highest sequence number of a local subscription and returns it, or `None` if there is no such
    /// subscription. Later calls return the same number, also after a restart, until it is
    /// [unpinned](DurableSubscription::unpin_sequence).
    ///
    /// A restored disk reuses sequence numbers. A consumer that stores its position elsewhere can pin the number at
    /// startup, to know from where they may have been reused.
    pub fn pin_sequence(&self, realm: &Realm, name: &Name) -> Option<u64> {
        let reader = self.shared.find_local(realm, name)?;
        let pinned = self.shared.store.ledger().pin_ordinal(reader);
        self.shared.store.wake_writer();
        pinned
    }

    async fn publish_definition(
        &self,
        reader: ReaderId,
        announcement: Option<Announcement>,
        awaited: Side,
    ) -> Result<(), DurableError> {
        if announcement.is_some() {
            self.sync_and_spread_to(announcement, awaited).await?;
            self.shared.confirm(reader);
        }
        Ok(())
    }

    /// Deletes a durable subscription of this node. All nodes drop their backlogs for it.
    ///
    /// # Errors
    /// [`DurableError::NotFound`] if there is none, or [`DurableError::Storage`].
    pub async fn delete(&self, realm: &Realm, name: &Name) -> Result<(), DurableError> {
        self.delete_on(realm, self.shared.me, name).await
    }

    /// Deletes a durable subscription of any node, with its backlogs. Nodes that are offline or join later follow.
    ///
    /// # Errors
    /// As for [`delete`](Self::delete), or [`DurableError::Forbidden`] unless this node is the owner or an
    /// [operator](Self::is_operator).
    pub async fn delete_on(&self, realm: &Realm, owner: NodeId, name: &Name) -> Result<(), DurableError> {
        self.sync_and_spread(self.shared.end(DurableAction::Delete, realm, owner, name)?).await
    }

    /// Ends a [capture](crate::CAPTURE_PREFIX) of any node. All nodes keep their backlogs for the log's next capture.
    ///
    /// # Errors
    /// As for [`delete`](Self::delete), or [`DurableError::Forbidden`] if the capture is another node's, and this
    /// node may not use the log or [manage its capture](macula_proto::Action::ManageCapture).
    pub async fn stop(&self, realm: &Realm, owner: NodeId, name: &Name) -> Result<(), DurableError> {
        self.sync_and_spread(self.shared.end(DurableAction::Stop, realm, owner, name)?).await
    }

    /// Moves a durable subscription from `owner` to this node. All nodes forward their backlogs here, and so does `owner`
    /// if it is running or returns.
    ///
    /// A message that `owner` has stored without telling its publisher, or delivered without an acknowledgement, is
    /// delivered again.
    ///
    /// For the [subscription of a proxy](GATEWAY_SUBSCRIPTION) that is absent or has lost its disk, publishers send
    /// this node's proxy a copy of the messages that match its patterns, and keep their backlogs.
    ///
    /// # Errors
    /// As for [`subscribe`](Self::subscribe) and [`delete_on`](Self::delete_on).
    pub async fn take_over(&self, realm: &Realm, owner: NodeId, name: &Name) -> Result<(), DurableError> {
        self.sync_and_spread(self.shared.take_over(realm, owner, name)?).await
    }

    /// Lets `successor` [take over](Self::take_over) a subscription of `owner`, even if it is not an operator. It does so
    /// by itself once it has a subscription of the same name.
    ///
    /// # Errors
    /// As for [`delete_on`](Self::delete_on).
    pub async fn assign(
        &self,
        realm: &Realm,
        owner: NodeId,
        name: &Name,
        successor: NodeId,
    ) -> Result<(), DurableError> {
        self.sync_and_spread(self.shared.assign(realm, owner, name, successor)?).await
    }

    /// Records that this node's proxy has sessions from `proxy`, which is announced with the next
    /// [patterns](Self::set_proxy_patterns). Publishers then send it the matching part of their backlogs for `proxy`.
    pub fn adopt_clients(&self, proxy: NodeId) {
        self.shared.adopt(proxy);
    }

    /// Like [`adopt_clients`](Self::adopt_clients), for sessions that may also lack messages which this node's proxy
    /// has already received. Publishers send their backlogs again, even if the proxy has gained no pattern.
    ///
    /// Returns the lowest [number](crate::OutboxPosition::adoption_of) that the renewed directive can have.
    pub fn renew_adoption(&self, proxy: NodeId) -> u64 {
        self.shared.renew_adoption(proxy);
        self.shared.next_adoption()
    }

    /// Returns whether the gate makes other nodes follow this node's directives about their subscriptions and backlogs.
    pub fn is_operator(&self, realm: &Realm) -> bool {
        self.shared.authorizer.check_operator(self.shared.me, realm).is_ok()
    }

    /// Persists and announces a change. Both start on the first poll, and complete even if this is cancelled.
    async fn sync_and_spread(&self, announcement: Option<Announcement>) -> Result<(), DurableError> {
        self.sync_and_spread_to(announcement, Side::Mesh).await
    }

    async fn sync_and_spread_to(
        &self,
        announcement: Option<Announcement>,
        awaited: Side,
    ) -> Result<(), DurableError> {
        let spread = self.gossip.spread(announcement.into_iter().collect(), None, awaited);
        let (synced, ()) = tokio::join!(self.shared.store.sync(), spread);
        synced
    }

    /// Drops this node's backlog for a subscription of `owner`, and returns the number of dropped messages.
    ///
    /// If `owner` is absent, this node stores nothing more for the subscription until it is back online. If this node is
    /// an [operator](Self::is_operator), the other nodes keep their messages while they have room, and then drop the
    /// oldest instead of refusing publishers. That includes nodes that are offline or join later.
    ///
    /// # Errors
    /// [`DurableError::NotFound`] if this node knows no such subscription, or [`DurableError::Storage`].
    pub async fn discard(&self, realm: &Realm, owner: NodeId, name: &Name) -> Result<u64, DurableError> {
        self.give_up(owner, Some((realm, name)), Reach::Local).await
    }

    /// Like [`discard`](Self::discard), for all subscriptions of `owner` that have not moved to another node.
    ///
    /// # Errors
    /// [`DurableError::Storage`] if the disk fails.
    pub async fn discard_all(&self, owner: NodeId) -> Result<u64, DurableError> {
        self.give_up(owner, None, Reach::Local).await
    }

    /// Like [`discard`](Self::discard), but the other nodes drop their backlogs too if `owner` is absent. Without
    /// `name`, this covers all subscriptions of `owner` that have not moved, in all realms.
    ///
    /// # Errors
    /// As for [`discard`](Self::discard), or [`DurableError::Forbidden`] unless this node is an operator.
    pub async fn discard_everywhere(
        &self,
        realm: &Realm,
        owner: NodeId,
        name: Option<&Name>,
    ) -> Result<u64, DurableError> {
        self.shared.authorizer.check_operator(self.shared.me, realm)?;
        self.give_up(owner, name.map(|name| (realm, name)), Reach::Everywhere).await
    }

    /// Like [`discard_everywhere`](Self::discard_everywhere) without a name, but affects only this node if it is not an
    /// operator.
    ///
    /// # Errors
    /// [`DurableError::Storage`] if the disk fails.
    pub async fn retire(&self, owner: NodeId) -> Result<u64, DurableError> {
        self.give_up(owner, None, Reach::Everywhere).await
    }

    async fn give_up(
        &self,
        owner: NodeId,
        subscription: Option<(&Realm, &Name)>,
        reach: Reach,
    ) -> Result<u64, DurableError> {
        let (messages, announcement) = self.shared.discard(owner, subscription, reach)?;
        self.sync_and_spread(announcement).await.map(|()| messages)
    }

    /// Returns whether a durable subscription might match a message on `topic` in the given acknowledgement mode.
    /// Takes a few nanoseconds if the topic was checked recently.
    pub fn may_match(&self, realm: &Realm, topic: &str, is_acknowledged: bool) -> bool {
        self.shared.matcher.may_match(realm, topic, is_acknowledged)
    }

    /// Returns whether this node is still [learning](DurableConfig::has_seeds) the subscriptions of its mesh. An acknowledged
    /// message must then be [recorded](Self::record) even without a [match](Self::may_match), so check this first.
    pub fn is_learning(&self) -> bool {
        self.shared.unrouted.is_active()
    }

    /// Waits until this node is no longer [learning](Self::is_learning).
    pub async fn learnt(&self) {
        self.shared.unrouted.finished().await;
    }

    /// Starts [learning](Self::is_learning) if a node without seeds joins its first mesh. Hold the result during the attempt.
    pub fn begin_join(&self) -> impl Sized + Send + '_ {
        self.shared.unrouted.begin_join(&self.shared.store.ledger())
    }

    /// Waits until a new node has sources of subscriptions that differ from `previous`. It keeps [learning](Self::is_learning)
    /// until the caller has [assessed](Self::assess_sources) them.
    pub async fn sources(&self, previous: Option<&TableSources>) -> TableSources {
        self.shared.unrouted.sources(previous).await
    }

    /// Stops learning if the [`sources`](Self::sources) have revealed all subscriptions. `view` must be newer than they are.
    pub fn assess_sources(&self, sources: &TableSources, view: JoinView) {
        let Shared { unrouted, store, me, .. } = &*self.shared;
        if unrouted.assess(&mut store.ledger(), *me, sources, view) {
            self.gossip.compare_with_all();
        }
    }

    /// Returns the other nodes whose subscriptions show that they claim this node's scope, including absent ones.
    pub fn scope_claimants(&self) -> Vec<NodeId> {
        self.shared.scope_claimants()
    }

    /// Records that the node has joined its mesh, or has found that it is the first member.
    pub fn set_joined(&self) {
        self.shared.unrouted.on_joined(&self.shared.store.ledger());
    }

    /// Returns a counter that identifies the current set of subscriptions, or zero if there are none. An answer of
    /// [`may_match`](Self::may_match) stays valid while this returns the same value as before that call.
    #[inline]
    pub fn match_generation(&self) -> u64 {
        self.shared.matcher.generation()
    }

    /// Stores a message for the durable subscriptions that match it, without waiting. Messages are delivered in
    /// the order of these calls. The caller must have checked that this node may publish the message.
    ///
    /// Returns `None` if no subscription stored the message. If the publisher did not request an
    /// acknowledgement, a full subscription drops the message and its subscriber receives a
    /// [`Gap`](crate::Gap).
    ///
    /// # Errors
    /// Fails if the message is acknowledged and a subscription or a [persistent group](Self::persistent_groups) has
    /// no room for it. Nothing is stored then.
    pub fn record(&self, message: Outgoing<'_>) -> Result<Option<Recorded>, DurableError> {
        self.record_at(message, None)
    }

    /// Like [`record`](Self::record), for a message that may have been published elsewhere at an earlier `time`.
    ///
    /// # Errors
    /// As for [`record`](Self::record).
    pub fn record_at(
        &self,
        message: Outgoing<'_>,
        time: Option<PublicationTime>,
    ) -> Result<Option<Recorded>, DurableError> {
        self.shared.record(message, time, false)
    }

    /// Like [`record_at`](Self::record_at), for a publisher that does not wait for the nodes outside its scope. The message
    /// is also stored for their [persistent groups](Self::persistent_groups), which [`Recorded::groups`] lists.
    ///
    /// # Errors
    /// As for [`record`](Self::record).
    pub fn record_local_first(
        &self,
        message: Outgoing<'_>,
        time: Option<PublicationTime>,
    ) -> Result<Option<Recorded>, DurableError> {
        self.shared.record(message, time, true)
    }

    /// Returns the time of a message that is published now.
    pub fn now(&self) -> PublicationTime {
        self.shared.message_clock.now()
    }

    /// Returns the comparison of this node's clock with those of its peers.
    pub fn clock(&self) -> MeshClock<'_> {
        MeshClock(&self.shared.message_clock)
    }

    /// Describes the ends of this node's backlogs for [`follow_marks`](Self::follow_marks) on `successor`, which takes
    /// over one of this node's clients. The result is empty if there is no backlog.
    ///
    /// Waits up to a second for the backlog for `successor` itself to be forwarded.
    pub async fn outbox_marks(&self, successor: NodeId) -> Vec<u8> {
        self.shared.outbox_marks(successor).await
    }

    /// Makes subscribers store this node's later messages after the backlogs that another node has
    /// [marked](Self::outbox_marks), unless that node fails to forward them.
    pub fn follow_marks(&self, marks: &[u8]) {
        self.shared.follow_marks(marks);
    }

    /// Returns the queue groups that must get the acknowledged messages on `topic`, each with a proxy that has
    /// [announced](Self::set_proxy_groups) it.
    pub fn persistent_groups(&self, realm: &Realm, topic: &Name) -> BTreeMap<Group, NodeId> {
        self.shared.persistent_groups(realm, topic, Some(&*self.shared.gate))
    }

    /// Stores a message for [persistent groups](Self::persistent_groups) in which no member has acknowledged it, and
    /// waits up to `within` until it is on disk. A node without a data directory stores it in memory.
    ///
    /// # Errors
    /// Fails if a group's backlog is full, or if the disk fails or does not respond.
    pub async fn store_for_groups(
        &self,
        message: Outgoing<'_>,
        groups: &[Group],
        within: Duration,
    ) -> Result<(), DurableError> {
        self.store_for_groups_at(message, None, groups, within).await
    }

    /// Like [`store_for_groups`](Self::store_for_groups), with a time as in [`record_at`](Self::record_at).
    ///
    /// # Errors
    /// As for [`store_for_groups`](Self::store_for_groups).
    pub async fn store_for_groups_at(
        &self,
        message: Outgoing<'_>,
        time: Option<PublicationTime>,
        groups: &[Group],
        within: Duration,
    ) -> Result<(), DurableError> {
        let Some(index) = self.shared.append_for_groups(message, time, groups)? else { return Ok(()) };
        let synced = timeout(within, self.shared.store.sync_entry(index)).await;
        synced.unwrap_or_else(|_| Err(DurableError::Storage("the disk is not responding".into())))
    }

    /// Passes each [stored](Self::store_for_groups) message to `deliver` until that returns `true`. Runs until the
    /// future is dropped, and only one may run at a time.
    pub async fn redeliver<F>(&self, deliver: impl Fn(GroupMessage) -> F + Clone + Send + Sync + 'static)
    where
        F: Future<Output = bool> + Send + 'static,
    {
        self.shared.redeliver(deliver).await;
    }

    /// Waits up to `within` for the initial exchange of durable subscriptions with a peer to complete. Returns
    /// immediately if that exchange is not in progress.
    pub async fn caught_up(&self, within: Duration) {
        self.gossip.caught_up(within).await;
    }

    /// Fetches and stores the subscriptions that `peer` shows to this node. Returns `false` if the exchange has failed.
    pub async fn learn_from(&self, peer: NodeId) -> bool {
        let is_complete = boxed(self.gossip.compare_now(peer)).await;
        // A failing disk is reported elsewhere, and the subscriptions apply all the same.
        let _ = self.shared.store.sync().await;
        is_complete
    }

    /// Returns the backlog of every known subscription, sorted by realm, name and node.
    pub fn backlogs(&self) -> Vec<Backlog> {
        self.shared.backlogs()
    }

    /// Returns the backlog of this node's subscription `name`, if it exists.
    pub fn local_backlog(&self, realm: &Realm, name: &str) -> Option<Backlog> {
        self.shared.local_backlog(realm, name)
    }

    /// Returns the space that all backlogs use together.
    pub fn usage(&self) -> LogUsage {
        self.shared.store.ledger().usage()
    }

    /// Returns the losses since they were last [cleared](Self::clear_losses). They survive restarts.
    pub fn losses(&self) -> Vec<Loss> {
        self.shared.losses()
    }

    /// Records a loss in a queue that another component of this node holds.
    pub fn record_loss(&self, name: &str, reason: DropReason, messages: u64) {
        self.shared.store.ledger().losses.add(name, &bytes::Bytes::new(), reason, messages);
    }

    /// Like [`record_loss`](Self::record_loss), for a queue that stores `journal`. A negative `change` is for messages that
    /// have been recovered.
    pub fn adjust_loss(&self, name: &str, reason: DropReason, change: i64, journal: &mut LossJournal) {
        self.shared.store.ledger().losses.adjust(name, reason, change, journal);
    }

    /// Repeats the changes in `journal` that a crash has kept from being saved. Call this once, after loading it.
    pub fn replay_losses(&self, name: &str, journal: &mut LossJournal) {
        self.shared.store.ledger().losses.replay(name, journal);
    }

    /// Returns how often the list of losses has been cleared. Earlier losses must not be retracted from it.
    pub fn loss_list_generation(&self) -> u64 {
        self.shared.store.ledger().losses.clears()
    }

    /// Returns the losses and forgets them, because an operator has seen them.
    pub fn clear_losses(&self) -> Vec<Loss> {
        self.shared.take_losses()
    }

    /// Returns the error of the last write, if it failed.
    pub fn storage_error(&self) -> Option<String> {
        self.shared.store.ledger().failure().map(String::from)
    }

    /// Returns whether the outbox survives a restart.
    pub fn is_persistent(&self) -> bool {
        !self.shared.is_volatile
    }

    /// Updates the limits. Backlogs that exceed the new limits are not trimmed until more messages arrive.
    pub fn set_limits(&self, limits: Limits) {
        let limits = if self.shared.is_volatile { limits.in_memory() } else { limits };
        *self.shared.default_expiry.lock() = limits.expiry;
        self.shared.store.set_limits(limits);
    }

    /// Handles a connection event. Does not block.
    pub fn on_peer(&self, event: &PeerEvent) {
        self.gossip.on_peer(event);
        if matches!(event, PeerEvent::Up(_)) {
            self.shared.peer_connected.notify_waiters();
        }
    }

    /// Serves a stream that a peer opened for this service, until the stream ends.
    pub async fn on_stream(&self, from: NodeId, first: Frame, mut tx: T::Tx, mut rx: T::Rx) {
        let served = match first.kind() {
            FrameKind::DURABLE_OPEN => forward::receive(&self.shared, from, &first, &mut tx, &mut rx).await,
            _ => self.gossip.serve(from, first, &mut tx, &mut rx).await,
        };
        let Err(error) = served else { return };
        tracing::debug!(peer = %from.short(), %error, "a stream of durable messages failed");
        let code = match error {
            SessionError::Protocol => {
                self.shared.metrics.malformed.inc();
                ResetCode::PROTOCOL
            }
            SessionError::Refused => ResetCode::UNKNOWN,
            _ => ResetCode::OVERLOADED,
        };
        tx.reset(code);
        rx.stop(code);
    }

    /// Writes the log, forwards the outbox and exchanges subscriptions with peers, until `stop` is cancelled.
    ///
    /// Run this in a single task, which may be restarted if it dies.
    pub async fn run(&self, stop: CancellationToken) {
        tokio::select! {
            biased;
            () = stop.cancelled() => {}
            () = self.shared.store.write_continuously() => {}
            () = self.gossip.run() => {}
            () = forward::run(&self.transport, &self.shared) => {}
            () = self.shared.maintain(&self.gossip) => {}
            () = self.shared.serve_claims() => {}
            () = boxed(self.shared.replay_unrouted()) => {}
        }
    }

    /// Waits up to `within` for the outbox to drain to all online nodes. Call this before shutting down.
    pub async fn flush(&self, within: Duration) {
        let is_drained = |ledger: &Ledger| (self.forwardable(ledger) == 0).then_some(());
        let _ = timeout(within, self.shared.store.wait_for(is_drained)).await;
    }

    /// Like [`flush`](Self::flush), but gives up once the outbox has not shrunk for `stalled`.
    pub async fn drain(&self, within: Duration, stalled: Duration) {
        let draining = async {
            let mut left = u64::MAX;
            loop {
                let now = self.forwardable(&self.shared.store.ledger());
                if now == 0 || now >= std::mem::replace(&mut left, now) {
                    return;
                }
                self.flush(stalled).await;
            }
        };
        let _ = timeout(within, draining).await;
    }

    /// Returns the size of the backlogs for online nodes.
    fn forwardable(&self, ledger: &Ledger) -> u64 {
        let remote =
            ledger.readers().filter(|(_, reader)| !reader.destination.is_local() && !reader.is_drained());
        remote
            .filter(|(id, reader)| self.shared.is_active(*id, reader))
            .map(|(_, it)| it.queued_bytes())
            .sum()
    }

    /// Waits until all messages and acknowledgements so far are on disk.
    ///
    /// # Errors
    /// [`DurableError::Storage`] if the disk fails.
    pub async fn sync(&self) -> Result<(), DurableError> {
        self.shared.store.sync().await
    }

    /// Runs `work` while the log's files do not change, for a backup. Blocks on disk I/O.
    ///
    /// Afterwards, the files are only appended to, replaced or deleted, unless a write has failed.
    pub fn without_writes<R>(&self, work: impl FnOnce() -> R) -> R {
        self.shared.store.without_writes(work)
    }

    /// Syncs the log and closes all consumers. No further writes are made to the directory.
    pub async fn close(&self) {
        self.shared.store.close(self.shared.clock.unix()).await;
        self.shared.report_unforwarded();
    }

    /// Like [`close`](Self::close), but does not sync the log. Use it if the service's runtime has ended.
    pub fn abort(&self) {
        self.shared.store.abort();
    }

    /// Returns the service's metrics.
    pub fn metrics(&self) -> &DurableMetrics {
        &self.shared.metrics
    }

    /// Returns the event source that reports dropped messages and expired subscriptions.
    pub fn events(&self) -> &Events {
        &self.shared.events
    }
}

impl<T: Transport> fmt::Debug for Durable<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Durable(of {})", self.shared.me.short())
    }
}
