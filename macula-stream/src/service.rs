//! [`Durable`], the durable delivery service of one node.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use macula_proto::erase::boxed;
use macula_proto::wire::{self, DurableAction};
use macula_proto::{
    Clock, Events, Frame, FrameKind, Gate, Liveness, Name, NodeId, PublicationTime, Realm, Signer, Verifier,
};
use macula_pubsub::{DurableOptions, Group, Outbox, Pattern, SubscribeOptions, WhenFull};
use macula_transport::{PeerEvent, ResetCode, StreamRx as _, StreamTx as _, Transport};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::access::Authorizer;
use crate::attached::AttachedStreams;
use crate::boundary::{Boundary, Side};
use crate::clock::{MeshClock, MessageClock};
use crate::collecting;
use crate::context::DeliveryContext;
use crate::forward::{self, Forwarding, SessionError};
use crate::interest::{
    Announcement, Assignments, Gossip, GossipSources, Matcher, Namesakes, Reach, Registry, Replacement,
    find_subscription,
};
use crate::maintenance::Maintenance;
use crate::publish::Recorder;
use crate::store::{
    Destination, Directory, Disk, Ledger, LossJournal, MemoryDisk, ReaderId, RenamedSite, Store,
};
use crate::unclaimed::UnclaimedQueues;
use crate::unrouted::{JoinView, TableSources, Unrouted};
use crate::{
    Backlog, DropReason, DurableConfig, DurableError, DurableMetrics, DurableSubscription,
    GATEWAY_SUBSCRIPTION, GroupMessage, Limits, LogUsage, Loss, Outgoing, Recorded, Storage,
};

/// The durable delivery service of one node. Cheap to clone; clones share their state.
#[derive(Clone)]
pub struct Durable<T: Transport> {
    parts: Arc<ServiceParts>,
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

/// The parts of the service that do not depend on the transport.
struct ServiceParts {
    context: Arc<DeliveryContext>,
    registry: Arc<Registry>,
    assignments: Arc<Assignments>,
    replacement: Arc<Replacement>,
    unclaimed: Arc<UnclaimedQueues>,
    recorder: Recorder,
    forwarding: Arc<Forwarding>,
    default_expiry: Mutex<Duration>,
    /// See [`DurableConfig::succeeds_namesakes`].
    succeeds_namesakes: bool,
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
        let message_clock = {
            let ledger = store.ledger();
            MessageClock::load(clock.clone(), &config, ledger.timeline(), ledger.run())
        };
        let unrouted = Arc::new(Unrouted::load(&store.ledger(), &config, is_volatile));
        let context = Arc::new(DeliveryContext {
            me: transport.local().id,
            realms: config.realms,
            is_volatile,
            clock,
            message_clock,
            authorizer: Authorizer::new(transport.local().id, gate.clone()),
            gate,
            liveness,
            store,
            matcher: Matcher::new(Boundary(config.scope)),
            attached: AttachedStreams::default(),
            capture_queries: tokio::sync::watch::Sender::new(0),
            needs_forwarder: Notify::new(),
            metrics,
            events: Events::default(),
        });
        context.matcher.rebuild(&context.store.ledger(), &context.realms);

        let registry = Arc::new(Registry::load(context.clone(), config.node_name, signer, verifier));
        let assignments = Arc::new(Assignments::new(registry.clone()));
        let unclaimed = Arc::new(UnclaimedQueues::new(context.clone()));
        let replacement = Arc::new(Replacement::new(assignments.clone(), unclaimed.clone()));
        let sources = GossipSources {
            context: context.clone(),
            registry: registry.clone(),
            unrouted: unrouted.clone(),
            unclaimed: unclaimed.clone(),
            visibility: config.visibility,
        };
        let parts = ServiceParts {
            forwarding: Arc::new(Forwarding::new(registry.clone(), replacement.clone(), unclaimed.clone())),
            recorder: Recorder::load(context.clone(), unrouted),
            context,
            registry,
            assignments,
            replacement,
            unclaimed,
            default_expiry: Mutex::new(limits.expiry),
            succeeds_namesakes: config.succeeds_namesakes,
        };
        Ok(Self { parts: Arc::new(parts), gossip: Gossip::new(transport.clone(), sources), transport })
    }

    /// Returns the argument for [`PubSub::set_outbox`](macula_pubsub::PubSub::set_outbox). An acknowledged message then reaches
    /// all subscribers of a node in one frame, provided that its context has the [`index`](crate::Recorded::index).
    pub fn outbox(&self) -> impl Outbox + use<T> {
        forward::Attacher::new(&self.parts.context)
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
        let (reader, announcement) = self.parts.registry.define(realm, wanted)?;
        let patterns = [std::slice::from_ref(&pattern), &options.more_patterns].concat();
        self.parts.unclaimed.claim(realm, options.name.as_str(), &patterns, false);
        let is_announced = options.is_announced;
        let subscription =
            DurableSubscription::attach(self.parts.context.clone(), reader, realm, pattern, options);
        self.publish_definition(reader, announcement, Side::Mesh).await?;
        let is_first_consumer = self.parts.context.store.ledger().begin_delivery(reader);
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
        let ledger = self.parts.context.store.ledger();
        let reader = find_subscription(&ledger, realm, capture.as_str()).and_then(|id| ledger.reader(id));
        publishers.iter().copied().filter(|id| reader.is_some_and(|it| ledger.fills_share(it, id))).collect()
    }

    /// Reports the free space on the disk that holds the captured logs, which may be another node's.
    pub fn set_capture_free_bytes(&self, free_bytes: Option<u64>) {
        self.parts.context.store.ledger().set_capture_free_bytes(free_bytes);
    }

    /// Reports the size and the limit of a capture's log, so that deleted entries no longer count towards any share.
    pub fn set_capture_size(&self, realm: &Realm, capture: &Name, log_bytes: u64, log_bytes_max: u64) {
        let mut ledger = self.parts.context.store.ledger();
        if let Some(id) = find_subscription(&ledger, realm, capture.as_str()) {
            ledger.fit_shares(id, log_bytes, log_bytes_max);
        }
        drop(ledger);
        self.parts.context.store.wake_writer();
    }

    /// Sets the sites that have been renamed. Their stored messages get the current names, and their own subscriptions match
    /// those names even while the sites are offline.
    pub fn set_renamed_sites(&self, sites: Vec<RenamedSite>) {
        let mut ledger = self.parts.context.store.ledger();
        if ledger.renames.sites() != sites {
            Arc::make_mut(&mut ledger.renames).set_sites(sites);
            self.parts.context.matcher.rebuild(&ledger, &self.parts.context.realms);
        }
    }

    /// Adapts the stored subscriptions to the node's [scope](DurableConfig::scope), which may have changed since its last
    /// run. If `is_renamed`, those [of users](DurableOptions::for_user) also get the scope's prefix.
    pub async fn follow_scope(&self, is_renamed: bool) {
        let boundary = &self.parts.context.matcher.boundary;
        let mut announcement = None;
        for stored in self.parts.registry.named_subscriptions() {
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
                match self.parts.registry.define(&realm, Destination { definition, ..stored }) {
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
        let known = self.parts.registry.find_local(realm, &options.name);
        let ledger = self.parts.context.store.ledger();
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
        let expiry = expiry.unwrap_or_else(|| *self.parts.default_expiry.lock());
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
        if self.parts.context.matcher.boundary.0.is_some() {
            *self.parts.unclaimed.client_patterns.lock() = patterns.to_vec();
        }
        let patterns = self.parts.replacement.proxy_patterns(realm, patterns);
        self.define_proxy(
            realm,
            wire::DurableDefinition { patterns, ..self.parts.registry.proxy_definition(realm) },
        )
        .await
    }

    /// Passes the [unclaimed](crate::Parked::Unclaimed) messages that match `patterns` to the proxy's subscription, as
    /// [inherited](crate::DurableCopy::INHERITED) copies. Patterns that `are_new` to their client also get those that
    /// others have claimed.
    pub fn claim_for_proxy(&self, realm: &Realm, patterns: &[Pattern], are_new: bool) {
        self.parts.unclaimed.claim(realm, GATEWAY_SUBSCRIPTION, patterns, are_new);
    }

    /// Records that the proxy is getting the sessions of a board that it replaces. Later [claims](Self::claim_for_proxy) also get the
    /// messages that this node has stored for that board.
    pub fn begin_proxy_handover(&self, realm: &Realm) {
        self.parts.unclaimed.begin_handover(realm);
    }

    /// Waits until the subscriptions have the messages of all [claims](Self::claim_for_proxy), or the store is closed.
    pub async fn claims_granted(&self) {
        self.parts.unclaimed.claims_granted().await;
    }

    /// Counts the commands that the proxy has collected for a replaced board's clients, and to which none has subscribed.
    ///
    /// # Errors
    /// [`DurableError::Storage`] if the disk fails.
    pub async fn count_collected(&self, realm: &Realm) -> Result<u64, DurableError> {
        self.parts.unclaimed.count_collected(realm).await
    }

    /// Returns the sequence number of the last message that the proxy would get again after a power cut, or 0.
    pub fn repeatable_proxy_sequence(&self) -> u64 {
        self.parts.context.store.ledger().repeatable_for_proxy()
    }

    /// Returns the runs of `publisher` from which the proxy has received messages, oldest first, each with the last
    /// [sequence number](crate::OutboxPosition::sequence).
    pub fn runs_received_by_proxy(&self, publisher: &NodeId) -> Vec<(u64, u64)> {
        self.parts.context.store.ledger().runs_received_by_proxy(publisher)
    }

    /// Returns the current [run](crate::OutboxPosition::run) of the outbox.
    pub fn outbox_run(&self) -> u64 {
        self.parts.context.store.ledger().run()
    }

    /// Returns whether the proxy collects messages for the clients of a board that it replaces, or may be about to.
    pub fn is_replacement(&self, realm: &Realm) -> bool {
        self.parts.replacement.is_replacement(realm)
    }

    /// Sets the function that returns the old and the new board of each replacement in which a node takes part.
    ///
    /// The messages for the new board's proxy then wait until this node has assigned it the old board's backlog, and it has
    /// adopted that, or for five minutes. Only the first call has an effect.
    pub fn set_replacements(
        &self,
        lookup: impl Fn(&NodeId) -> Vec<(NodeId, NodeId)> + Send + Sync + 'static,
    ) {
        self.parts.replacement.set_lookup(Box::new(lookup));
    }

    /// Makes other nodes keep their further messages for this node's proxy for `duration`.
    pub fn pause_proxy(&self, duration: Duration) {
        self.parts.replacement.pause_proxy(duration);
    }

    /// Records that this node was restored from a backup. For the next hour with peers, it keeps all messages for its proxy,
    /// so that the clients that it has forgotten can [claim](Self::claim_for_proxy) them.
    pub fn expect_forgotten_clients(&self) {
        self.parts.unclaimed.keep_all_for_a_while();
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
        let groups = self.parts.context.matcher.boundary.groups(realm, groups);
        self.define_proxy(
            realm,
            wire::DurableDefinition { groups, ..self.parts.registry.proxy_definition(realm) },
        )
        .await
    }

    async fn define_proxy(
        &self,
        realm: &Realm,
        definition: wire::DurableDefinition,
    ) -> Result<(), DurableError> {
        let (reader, announcement) = self.parts.registry.define(realm, self.destination(definition, None))?;
        self.publish_definition(reader, announcement, Side::Scope).await
    }

    /// Records that the proxy's stored sessions receive live messages. Until then, this node's own messages are stored
    /// in the [proxy's subscription](Self::set_proxy_patterns) too.
    pub fn set_proxy_restored(&self) {
        self.parts.recorder.set_proxy_restored();
    }

    /// Attaches a consumer to the [proxy's subscription](Self::set_proxy_patterns), if it exists.
    pub fn attach_proxy(&self, realm: &Realm) -> Option<DurableSubscription> {
        let options = SubscribeOptions::default().durable(GATEWAY_SUBSCRIPTION).ok()?;
        let reader = self.parts.registry.find_local(realm, &options.name)?;
        Some(DurableSubscription::attach(
            self.parts.context.clone(),
            reader,
            realm,
            "#".parse().ok()?,
            options,
        ))
    }

    /// Pins the highest sequence number of a local subscription and returns it, or `None` if there is no such
    /// subscription. Later calls return the same number, also after a restart, until it is
    /// [unpinned](DurableSubscription::unpin_sequence).
    ///
    /// A restored disk reuses sequence numbers. A consumer that stores its position elsewhere can pin the number at
    /// startup, to know from where they may have been reused.
    pub fn pin_sequence(&self, realm: &Realm, name: &Name) -> Option<u64> {
        let reader = self.parts.registry.find_local(realm, name)?;
        let pinned = self.parts.context.store.ledger().pin_ordinal(reader);
        self.parts.context.store.wake_writer();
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
            self.parts.registry.confirm(reader);
        }
        Ok(())
    }

    /// Deletes a durable subscription of this node. All nodes drop their backlogs for it.
    ///
    /// # Errors
    /// [`DurableError::NotFound`] if there is none, or [`DurableError::Storage`].
    pub async fn delete(&self, realm: &Realm, name: &Name) -> Result<(), DurableError> {
        self.delete_on(realm, self.parts.context.me, name).await
    }

    /// Deletes a durable subscription of any node, with its backlogs. Nodes that are offline or join later follow.
    ///
    /// # Errors
    /// As for [`delete`](Self::delete), or [`DurableError::Forbidden`] unless this node is the owner or an
    /// [operator](Self::is_operator).
    pub async fn delete_on(&self, realm: &Realm, owner: NodeId, name: &Name) -> Result<(), DurableError> {
        self.sync_and_spread(self.parts.registry.end(DurableAction::Delete, realm, owner, name)?).await
    }

    /// Ends a [capture](crate::CAPTURE_PREFIX) of any node. All nodes keep their backlogs for the log's next capture.
    ///
    /// # Errors
    /// As for [`delete`](Self::delete), or [`DurableError::Forbidden`] if the capture is another node's, and this
    /// node may not use the log or [manage its capture](macula_proto::Action::ManageCapture).
    pub async fn stop(&self, realm: &Realm, owner: NodeId, name: &Name) -> Result<(), DurableError> {
        self.sync_and_spread(self.parts.registry.end(DurableAction::Stop, realm, owner, name)?).await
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
        self.sync_and_spread(self.parts.assignments.take_over(realm, owner, name)?).await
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
        self.sync_and_spread(self.parts.assignments.assign(realm, owner, name, successor)?).await
    }

    /// Records that this node's proxy has sessions from `proxy`, which is announced with the next
    /// [patterns](Self::set_proxy_patterns). Publishers then send it the matching part of their backlogs for `proxy`.
    pub fn adopt_clients(&self, proxy: NodeId) {
        self.parts.registry.adopt(proxy);
    }

    /// Like [`adopt_clients`](Self::adopt_clients), for sessions that may also lack messages which this node's proxy
    /// has already received. Publishers send their backlogs again, even if the proxy has gained no pattern.
    ///
    /// Returns the lowest [number](crate::OutboxPosition::adoption_of) that the renewed directive can have.
    pub fn renew_adoption(&self, proxy: NodeId) -> u64 {
        self.parts.registry.renew_adoption(proxy);
        self.parts.registry.next_adoption()
    }

    /// Returns whether the gate makes other nodes follow this node's directives about their subscriptions and backlogs.
    pub fn is_operator(&self, realm: &Realm) -> bool {
        self.parts.context.authorizer.check_operator(self.parts.context.me, realm).is_ok()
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
        let (synced, ()) = tokio::join!(self.parts.context.store.sync(), spread);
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
        self.parts.context.authorizer.check_operator(self.parts.context.me, realm)?;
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
        let (messages, announcement) = self.parts.registry.discard(owner, subscription, reach)?;
        self.sync_and_spread(announcement).await.map(|()| messages)
    }

    /// Returns whether a durable subscription might match a message on `topic` in the given acknowledgement mode.
    /// Takes a few nanoseconds if the topic was checked recently.
    pub fn may_match(&self, realm: &Realm, topic: &str, is_acknowledged: bool) -> bool {
        self.parts.context.matcher.may_match(realm, topic, is_acknowledged)
    }

    /// Returns whether this node is still [learning](DurableConfig::has_seeds) the subscriptions of its mesh. An acknowledged
    /// message must then be [recorded](Self::record) even without a [match](Self::may_match), so check this first.
    pub fn is_learning(&self) -> bool {
        self.parts.recorder.unrouted.is_active()
    }

    /// Waits until this node is no longer [learning](Self::is_learning).
    pub async fn learnt(&self) {
        self.parts.recorder.unrouted.finished().await;
    }

    /// Starts [learning](Self::is_learning) if a node without seeds joins its first mesh. Hold the result during the attempt.
    pub fn begin_join(&self) -> impl Sized + Send + '_ {
        self.parts.recorder.unrouted.begin_join(&self.parts.context.store.ledger())
    }

    /// Waits until a new node has sources of subscriptions that differ from `previous`. It keeps [learning](Self::is_learning)
    /// until the caller has [assessed](Self::assess_sources) them.
    pub async fn sources(&self, previous: Option<&TableSources>) -> TableSources {
        self.parts.recorder.unrouted.sources(previous).await
    }

    /// Stops learning if the [`sources`](Self::sources) have revealed all subscriptions. `view` must be newer than they are.
    pub fn assess_sources(&self, sources: &TableSources, view: JoinView) {
        let DeliveryContext { store, me, .. } = &*self.parts.context;
        if self.parts.recorder.unrouted.assess(&mut store.ledger(), *me, sources, view) {
            self.gossip.compare_with_all();
        }
    }

    /// Returns the other nodes whose subscriptions show that they claim this node's scope, including absent ones.
    pub fn scope_claimants(&self) -> Vec<NodeId> {
        self.parts.replacement.scope_claimants()
    }

    /// Records that the node has joined its mesh, or has found that it is the first member.
    pub fn set_joined(&self) {
        self.parts.recorder.unrouted.on_joined(&self.parts.context.store.ledger());
    }

    /// Returns a counter that identifies the current set of subscriptions, or zero if there are none. An answer of
    /// [`may_match`](Self::may_match) stays valid while this returns the same value as before that call.
    #[inline]
    pub fn match_generation(&self) -> u64 {
        self.parts.context.matcher.generation()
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
        self.parts.recorder.record(message, time, false)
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
        self.parts.recorder.record(message, time, true)
    }

    /// Returns the time of a message that is published now.
    pub fn now(&self) -> PublicationTime {
        self.parts.context.message_clock.now()
    }

    /// Returns the comparison of this node's clock with those of its peers.
    pub fn clock(&self) -> MeshClock<'_> {
        MeshClock(&self.parts.context.message_clock)
    }

    /// Describes the ends of this node's backlogs for [`follow_marks`](Self::follow_marks) on `successor`, which takes
    /// over one of this node's clients. The result is empty if there is no backlog.
    ///
    /// Waits up to a second for the backlog for `successor` itself to be forwarded.
    pub async fn outbox_marks(&self, successor: NodeId) -> Vec<u8> {
        self.parts.forwarding.barriers.outbox_marks(successor).await
    }

    /// Makes subscribers store this node's later messages after the backlogs that another node has
    /// [marked](Self::outbox_marks), unless that node fails to forward them.
    pub fn follow_marks(&self, marks: &[u8]) {
        self.parts.forwarding.barriers.follow_marks(marks);
    }

    /// Returns the queue groups that must get the acknowledged messages on `topic`, each with a proxy that has
    /// [announced](Self::set_proxy_groups) it.
    pub fn persistent_groups(&self, realm: &Realm, topic: &Name) -> BTreeMap<Group, NodeId> {
        self.parts.context.persistent_groups(realm, topic, Some(&*self.parts.context.gate))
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
        let Some(index) = self.parts.recorder.group_backlogs.append(message, time, groups)? else {
            return Ok(());
        };
        let synced = timeout(within, self.parts.context.store.sync_entry(index)).await;
        synced.unwrap_or_else(|_| Err(DurableError::Storage("the disk is not responding".into())))
    }

    /// Passes each [stored](Self::store_for_groups) message to `deliver` until that returns `true`. Runs until the
    /// future is dropped, and only one may run at a time.
    pub async fn redeliver<F>(&self, deliver: impl Fn(GroupMessage) -> F + Clone + Send + Sync + 'static)
    where
        F: Future<Output = bool> + Send + 'static,
    {
        self.parts.recorder.group_backlogs.redeliver(deliver).await;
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
        let _ = self.parts.context.store.sync().await;
        is_complete
    }

    /// Returns the backlog of every known subscription, sorted by realm, name and node.
    pub fn backlogs(&self) -> Vec<Backlog> {
        self.parts.registry.backlogs()
    }

    /// Returns the backlog of this node's subscription `name`, if it exists.
    pub fn local_backlog(&self, realm: &Realm, name: &str) -> Option<Backlog> {
        self.parts.registry.local_backlog(realm, name)
    }

    /// Returns the space that all backlogs use together.
    pub fn usage(&self) -> LogUsage {
        self.parts.context.store.ledger().usage()
    }

    /// Returns the losses since they were last [cleared](Self::clear_losses). They survive restarts.
    pub fn losses(&self) -> Vec<Loss> {
        self.parts.context.losses()
    }

    /// Records a loss in a queue that another component of this node holds.
    pub fn record_loss(&self, name: &str, reason: DropReason, messages: u64) {
        self.parts.context.store.ledger().losses.add(name, &bytes::Bytes::new(), reason, messages);
    }

    /// Like [`record_loss`](Self::record_loss), for a queue that stores `journal`. A negative `change` is for messages that
    /// have been recovered.
    pub fn adjust_loss(&self, name: &str, reason: DropReason, change: i64, journal: &mut LossJournal) {
        self.parts.context.store.ledger().losses.adjust(name, reason, change, journal);
    }

    /// Repeats the changes in `journal` that a crash has kept from being saved. Call this once, after loading it.
    pub fn replay_losses(&self, name: &str, journal: &mut LossJournal) {
        self.parts.context.store.ledger().losses.replay(name, journal);
    }

    /// Returns how often the list of losses has been cleared. Earlier losses must not be retracted from it.
    pub fn loss_list_generation(&self) -> u64 {
        self.parts.context.store.ledger().losses.clears()
    }

    /// Returns the losses and forgets them, because an operator has seen them.
    pub fn clear_losses(&self) -> Vec<Loss> {
        self.parts.context.take_losses()
    }

    /// Returns the error of the last write, if it failed.
    pub fn storage_error(&self) -> Option<String> {
        self.parts.context.store.ledger().failure().map(String::from)
    }

    /// Returns whether the outbox survives a restart.
    pub fn is_persistent(&self) -> bool {
        !self.parts.context.is_volatile
    }

    /// Updates the limits. Backlogs that exceed the new limits are not trimmed until more messages arrive.
    pub fn set_limits(&self, limits: Limits) {
        let limits = if self.parts.context.is_volatile { limits.in_memory() } else { limits };
        *self.parts.default_expiry.lock() = limits.expiry;
        self.parts.context.store.set_limits(limits);
    }

    /// Handles a connection event. Does not block.
    pub fn on_peer(&self, event: &PeerEvent) {
        self.gossip.on_peer(event);
        if matches!(event, PeerEvent::Up(_)) {
            self.parts.forwarding.peer_connected.notify_waiters();
        }
    }

    /// Serves a stream that a peer opened for this service, until the stream ends.
    pub async fn on_stream(&self, from: NodeId, first: Frame, mut tx: T::Tx, mut rx: T::Rx) {
        let served = match first.kind() {
            FrameKind::DURABLE_OPEN => {
                forward::receive(&self.parts.forwarding, from, &first, &mut tx, &mut rx).await
            }
            _ => self.gossip.serve(from, first, &mut tx, &mut rx).await,
        };
        let Err(error) = served else { return };
        tracing::debug!(peer = %from.short(), %error, "a stream of durable messages failed");
        let code = match error {
            SessionError::Protocol => {
                self.parts.context.metrics.malformed.inc();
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
        let ServiceParts {
            context,
            forwarding,
            registry,
            assignments,
            replacement,
            unclaimed,
            succeeds_namesakes,
            ..
        } = &*self.parts;
        let namesakes = succeeds_namesakes.then(|| Namesakes::at_start(assignments.clone()));
        let maintenance = Maintenance { context, forwarding, registry, replacement, unclaimed, namesakes };
        tokio::select! {
            biased;
            () = stop.cancelled() => {}
            () = self.parts.context.store.write_continuously() => {}
            () = self.gossip.run() => {}
            () = forward::run(&self.transport, &self.parts.forwarding) => {}
            () = maintenance.run(&self.gossip) => {}
            () = self.parts.unclaimed.serve_claims() => {}
            () = boxed(self.parts.recorder.replay_unrouted()) => {}
        }
    }

    /// Waits up to `within` for the outbox to drain to all online nodes. Call this before shutting down.
    pub async fn flush(&self, within: Duration) {
        let context = &self.parts.context;
        context.attached.expedite().into_iter().for_each(|reader| context.wake_forwarder(reader));
        let is_drained = |ledger: &Ledger| (self.forwardable(ledger) == 0).then_some(());
        let _ = timeout(within, self.parts.context.store.wait_for(is_drained)).await;
    }

    /// Waits up to `within` until this node's running captures in `realm` have appended the messages that they have now.
    pub async fn flush_captures(&self, realm: &Realm, within: Duration) {
        let _ = timeout(within, collecting::flush_captures(&self.parts.context, realm)).await;
    }

    /// Like [`flush`](Self::flush), but gives up once the outbox has not shrunk for `stalled`.
    pub async fn drain(&self, within: Duration, stalled: Duration) {
        let draining = async {
            let mut left = u64::MAX;
            loop {
                let now = self.forwardable(&self.parts.context.store.ledger());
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
            .filter(|(id, reader)| self.parts.context.is_active(*id, reader))
            .map(|(_, it)| it.queued_bytes())
            .sum()
    }

    /// Waits until all messages and acknowledgements so far are on disk.
    ///
    /// # Errors
    /// [`DurableError::Storage`] if the disk fails.
    pub async fn sync(&self) -> Result<(), DurableError> {
        self.parts.context.store.sync().await
    }

    /// Runs `work` while the log's files do not change, for a backup. Blocks on disk I/O.
    ///
    /// Afterwards, the files are only appended to, replaced or deleted, unless a write has failed.
    pub fn without_writes<R>(&self, work: impl FnOnce() -> R) -> R {
        self.parts.context.store.without_writes(work)
    }

    /// Syncs the log and closes all consumers. No further writes are made to the directory.
    pub async fn close(&self) {
        self.parts.context.store.close(self.parts.context.clock.unix()).await;
        self.parts.context.report_unforwarded();
    }

    /// Like [`close`](Self::close), but does not sync the log. Use it if the service's runtime has ended.
    pub fn abort(&self) {
        self.parts.context.store.abort();
    }

    /// Returns the service's metrics.
    pub fn metrics(&self) -> &DurableMetrics {
        &self.parts.context.metrics
    }

    /// Returns the event source that reports dropped messages and expired subscriptions.
    pub fn events(&self) -> &Events {
        &self.parts.context.events
    }
}

impl<T: Transport> fmt::Debug for Durable<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Durable(of {})", self.parts.context.me.short())
    }
}
