//! Stores locally published messages and lets the publisher wait until they are durable.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use bytes::Bytes;
use macula_proto::{NodeId, PublicationTime};
use macula_pubsub::{Group, STORED_PAYLOAD_BYTES_MAX};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout, timeout_at};

use crate::attached::Urgency;
use crate::boundary::Side;
use crate::context::DeliveryContext;
use crate::groups::{GroupBacklogs, message_id};
use crate::interest::Matches;
use crate::routing::{MessageKind, Routing};
use crate::series::{SERIES_BYTES, SeriesTracker};
use crate::store::{Entry, IdHash, Ledger, PROMPT, Reader, ReaderId, Refusal, hash_id};
use crate::unrouted::Unrouted;
use crate::{DurableError, Exemption, Outgoing, SeriesLink, position, unrouted};

/// How long a publish that is not local first waits for a subscribing node before falling back to syncing the outbox.
/// The wait is skipped for nodes whose backlog is older than this.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_millis(250);

/// A message that [`Durable::record`](crate::Durable::record) has accepted.
#[derive(Clone)]
pub struct Recorded {
    context: Arc<DeliveryContext>,
    /// `None` if every subscription dropped the message.
    entry: Option<Arc<Entry>>,
    /// Whether a local subscription already had a message with this id, which may not be on disk yet.
    is_repeated: bool,
    /// The existing backlogs of the message's queue groups.
    group_backlogs: Vec<ReaderId>,
    /// How long the publisher waits for the subscribing nodes before it relies on the outbox.
    wait_max: Duration,
    /// The encoded [`OutboxPosition`](crate::OutboxPosition) for the message's live copies, or empty if it was
    /// not queued for a proxy.
    pub position: Bytes,
    /// The value for [`SendContext::outbox_index`](macula_pubsub::SendContext::outbox_index).
    pub index: u64,
    /// Number of other nodes for which the message was queued.
    pub peers: usize,
    /// Number of local subscriptions for which the message was queued.
    pub local: usize,
    /// Number of subscriptions that dropped the message for lack of space.
    pub dropped: usize,
    /// The queue groups that get the message from this node's outbox, and need no live copy.
    pub groups: Vec<Group>,
    /// The id for its live copies to other queue groups, if those may turn out to get it from the outbox too.
    pub id_for_groups: Option<String>,
}

/// Storage location of a message for one subscribing node, ordered from least to most durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Placement {
    /// Only in this node's memory, because it has no data directory or its disk did not respond in time. The
    /// message is forwarded if this node keeps running.
    Memory,
    /// On disk in this node's outbox.
    Outbox,
    /// On the subscribing node's disk.
    Destination,
}

/// The backlogs of a message, as they were determined before the ledger was locked.
struct Plan {
    routing: Routing,
    /// The subscriptions that match, in sorted order.
    readers: Vec<ReaderId>,
    /// See [`Matches::optional`].
    optional: Option<ReaderId>,
    series_ids: Vec<u32>,
    /// See [`Recorded::groups`].
    groups: Vec<Group>,
    /// The queue groups beyond the uplink, which get a local-first message from backlogs of their own.
    distant_groups: Vec<Group>,
}

/// The outcome of checking a message against its backlogs.
struct Admission {
    /// Number of backlogs without room for it.
    dropped: usize,
    is_repeated: bool,
}

/// Stores the messages that this node publishes.
pub(crate) struct Recorder {
    pub(crate) context: Arc<DeliveryContext>,
    pub(crate) unrouted: Arc<Unrouted>,
    pub(crate) group_backlogs: GroupBacklogs,
    /// Index of the last message that this node has queued for its own proxy. Changed while the ledger is locked.
    last_for_own_proxy: AtomicU64,
    /// Locked after the ledger.
    series: Mutex<SeriesTracker>,
    is_proxy_restored: AtomicBool,
}

impl Recorder {
    pub(crate) fn load(context: Arc<DeliveryContext>, unrouted: Arc<Unrouted>) -> Self {
        let synced_index = context.store.ledger().synced_index();
        Self {
            group_backlogs: GroupBacklogs::load(context.clone()),
            context,
            unrouted,
            last_for_own_proxy: AtomicU64::new(synced_index),
            series: Mutex::default(),
            is_proxy_restored: AtomicBool::new(false),
        }
    }

    /// See [`Durable::set_proxy_restored`](crate::Durable::set_proxy_restored).
    pub(crate) fn set_proxy_restored(&self) {
        self.is_proxy_restored.store(true, Release);
        self.update_proxy_liveness();
    }

    pub(crate) fn record(
        &self,
        message: Outgoing<'_>,
        time: Option<PublicationTime>,
        is_local_first: bool,
    ) -> Result<Option<Recorded>, DurableError> {
        let group_backlogs = match message.is_acknowledged {
            true => self.group_backlogs.check(message.realm, message.topic)?,
            false => Vec::new(),
        };
        let recorded = self.append(message, time, is_local_first)?;
        if group_backlogs.is_empty() {
            return Ok(recorded);
        }
        Ok(Some(Recorded {
            group_backlogs,
            ..recorded.unwrap_or_else(|| Recorded::without_entry(self.context.clone()))
        }))
    }

    fn append(
        &self,
        message: Outgoing<'_>,
        time: Option<PublicationTime>,
        is_local_first: bool,
    ) -> Result<Option<Recorded>, DurableError> {
        let (mut plan, encoded, mut ledger) = loop {
            let Some(plan) = self.plan(&message, is_local_first) else { return Ok(None) };
            let encoded = message.encode(time, plan.series_ids.len() * SERIES_BYTES);
            let ledger = self.context.store.ledger();
            if self.context.store.is_closed() {
                return Err(DurableError::Closed);
            }
            // The message may have been matched before the subscriptions arrived.
            if self.is_current(&plan.routing, &ledger) {
                break (plan, encoded, ledger);
            }
        };
        let id_hash = hash_id(message.topic, message.payload);
        let mut ordinals = self.add_queues(&mut ledger, &mut plan, &message);
        let Some(Admission { dropped, is_repeated }) =
            self.admit(&ledger, &mut plan, &message, encoded.len(), id_hash)?
        else {
            return Ok(None);
        };
        if message.is_acknowledged && dropped > 0 {
            ordinals.extend(displaced_proxies(&ledger, &plan.readers, encoded.len()));
        }
        let (entry, series) = self.store_entry(&mut ledger, &plan, encoded, id_hash);
        let mut recorded = Recorded { is_repeated, dropped, ..Recorded::without_entry(self.context.clone()) };
        let is_acknowledged = message.is_acknowledged;
        let scope = self.context.matcher.boundary.0.as_ref().filter(|_| is_local_first || !is_acknowledged);
        let export_delay = scope.map_or(Duration::ZERO, |it| it.export_delay(message.realm, message.topic));
        recorded.wait_max = match is_local_first {
            true if !export_delay.is_zero() => Duration::ZERO,
            true if plan.readers.iter().any(|id| ledger.slow.contains(id)) => Duration::ZERO,
            true => PROMPT,
            false => CONFIRMATION_TIMEOUT,
        };
        if let Some(entry) = &entry {
            // Without a disk, the receipt is the only guarantee.
            let is_awaited = is_acknowledged && (self.context.is_volatile || !recorded.wait_max.is_zero());
            let urgency = Urgency { is_acknowledged, is_awaited, export_delay };
            self.announce_entry(&ledger, entry, urgency, &mut ordinals, &mut recorded);
        }
        let run = ledger.run();
        drop(ledger);
        self.context.store.wake_writer();
        self.context.metrics.stored.inc_by(u64::from(entry.is_some()));

        let is_unrouted = plan.routing.is_unrouted();
        ordinals.extend(is_unrouted.then(|| (position::unknown_proxy(), 0)));
        recorded.position = match &entry {
            _ if ordinals.is_empty() => Bytes::new(),
            Some(entry) => position::with_series(position::encode(run, entry.index, &ordinals), &series),
            None if dropped > 0 => position::encode(run, 0, &ordinals).into(),
            None => Bytes::new(),
        };
        recorded.id_for_groups =
            entry.as_ref().filter(|_| is_unrouted).map(|it| message_id(it.run, it.index));
        Ok(Some(Recorded { entry, groups: plan.groups, ..recorded }))
    }

    /// Matches a message with the subscriptions. Returns `None` if it needs no backlog.
    fn plan(&self, message: &Outgoing<'_>, is_local_first: bool) -> Option<Plan> {
        self.update_proxy_liveness();
        let boundary = &self.context.matcher.boundary;
        let unknown: Vec<Side> =
            Side::ALL.into_iter().filter(|it| self.unrouted.is_active_for(*it)).collect();
        let Matches { mut readers, optional, mut series_ids } =
            self.context.matcher.readers(message, self.context.me, &*self.context.gate);
        let mut routing = Routing::default();
        if !unknown.is_empty() {
            let may_leave = boundary.may_leave(message.realm, message.topic);
            let is_subscribed = |side| {
                let mut owners =
                    readers.iter().filter_map(|id| self.context.store.ledger().remote_owner(*id));
                owners.any(|owner| boundary.side_of(&owner) == side)
            };
            let kind = MessageKind { is_acknowledged: message.is_acknowledged, may_leave };
            routing = Routing::of(kind, unknown, &is_subscribed, &|| {
                unrouted::caught_up(&self.context.store.ledger())
            });
        }
        let mut groups = Vec::new();
        if routing.is_unrouted() {
            groups = self.context.groups_at(message, &|node| routing.defers(node, boundary.side_of(node)));
            series_ids.extend(series_ids.is_empty().then(|| SeriesLink::id_of(message.topic.as_str())));
        }
        let mut distant_groups = Vec::new();
        if is_local_first && boundary.0.is_some() && !routing.queues.contains(&Side::Mesh) {
            distant_groups = self.context.groups_at(message, &|node| boundary.side_of(node) == Side::Mesh);
        }
        if let Some(Exemption::Skipped(name)) = message.exemption.filter(|_| !readers.is_empty()) {
            let ledger = self.context.store.ledger();
            readers.retain(|id| ledger.reader(*id).is_none_or(|reader| !is_local_named(reader, name)));
        }
        let is_needed = !readers.is_empty() || routing.is_unrouted() || !distant_groups.is_empty();
        is_needed.then_some(Plan { routing, readers, optional, series_ids, groups, distant_groups })
    }

    fn is_current(&self, routing: &Routing, ledger: &Ledger) -> bool {
        routing.queues.iter().all(|side| self.unrouted.is_active_for(*side))
            && (!routing.is_unrouted() || unrouted::caught_up(ledger) == routing.caught_up)
    }

    /// Replaces the deferred readers of a plan with its queues. Returns the ordinals that make the deferred proxies wait.
    fn add_queues(&self, ledger: &mut Ledger, plan: &mut Plan, message: &Outgoing<'_>) -> Vec<(NodeId, u64)> {
        let Plan { routing, readers, groups, distant_groups, .. } = plan;
        let is_deferred = |node: &NodeId| routing.defers(node, self.context.matcher.boundary.side_of(node));
        let ordinals = if routing.is_unrouted() { defer(ledger, readers, &is_deferred) } else { Vec::new() };
        readers.extend(routing.queues.iter().map(|side| unrouted::queue_of(ledger, message.realm, *side)));
        for group in distant_groups.drain(..) {
            readers.push(self.group_backlogs.find_or_create(ledger, message.realm, &group));
            groups.push(group);
        }
        readers.sort_unstable();
        ordinals
    }

    /// Checks the room in the plan's backlogs, and removes those that need no copy. Returns `None` if the live message suffices.
    fn admit(
        &self,
        ledger: &Ledger,
        plan: &mut Plan,
        message: &Outgoing<'_>,
        bytes: usize,
        id_hash: Option<IdHash>,
    ) -> Result<Option<Admission>, DurableError> {
        let Plan { readers, optional, .. } = plan;
        let refusal = |reader: &Reader| ledger.refusal_of(reader, bytes).filter(|_| !reader.is_expired());
        if optional.and_then(|id| refusal(ledger.reader(id)?)).is_some() {
            readers.retain(|id| Some(*id) != *optional);
            if readers.is_empty() {
                return Ok(None);
            }
        }
        let is_best_effort = |reader: &Reader| match message.exemption {
            Some(Exemption::BestEffort(name)) => is_local_named(reader, name),
            _ => false,
        };
        let matching = readers.iter().filter_map(|id| ledger.reader(*id));
        let mut refusals = matching.filter_map(|reader| Some((refusal(reader)?, reader)));
        let dropped = refusals.clone().count();
        if message.is_acknowledged
            && let Some((refusal, reader)) =
                refusals.find(|(refusal, reader)| *refusal != Refusal::Displaced && !is_best_effort(reader))
        {
            self.context.metrics.refused.inc();
            return Err(self.context.describe(ledger, refusal, reader));
        }
        // Remote nodes deduplicate by message id. An unrouted queue keeps a duplicate, so that its live copy has a position.
        let matched = readers.len();
        readers.retain(|id| match ledger.reader(*id) {
            Some(reader)
                if reader.destination.is_local()
                    && !unrouted::is_queue(reader)
                    && refusal(reader).is_none() =>
            {
                let is_new = !ledger.is_duplicate(*id, id_hash);
                self.context.metrics.duplicates.inc_by(u64::from(!is_new));
                is_new
            }
            _ => true,
        });
        Ok(Some(Admission { dropped, is_repeated: readers.len() < matched }))
    }

    /// Appends a message to the plan's backlogs. Returns its entry unless all have dropped it, and its encoded series.
    fn store_entry(
        &self,
        ledger: &mut Ledger,
        plan: &Plan,
        mut encoded: Vec<u8>,
        id_hash: Option<IdHash>,
    ) -> (Option<Arc<Entry>>, Vec<u8>) {
        let now = self.context.message_clock.stamp(ledger);
        let mut tracker = self.series.lock();
        let series = tracker.list(&plan.series_ids, ledger.next_index());
        let start = encoded.len() - series.len();
        encoded[start..].copy_from_slice(&series);
        let entry = ledger.publish(&plan.readers, encoded.into(), id_hash, now);
        if let Some(entry) = &entry {
            tracker.advance(&plan.series_ids, entry.index);
        }
        (entry, series)
    }

    /// Wakes the readers of a new entry, and counts them in `recorded`. Adds the ordinals of the proxies among them.
    fn announce_entry(
        &self,
        ledger: &Ledger,
        entry: &Arc<Entry>,
        urgency: Urgency,
        ordinals: &mut Vec<(NodeId, u64)>,
        recorded: &mut Recorded,
    ) {
        let mut owners = Vec::new();
        for tag in &entry.tags {
            let Some(reader @ Reader { destination, barriers, .. }) = ledger.reader(tag.reader) else {
                continue;
            };
            match destination.remote_owner() {
                Some(owner) => {
                    owners.push(owner);
                    let is_next = barriers.is_empty() && destination.inherited.is_empty();
                    if destination.definition.is_proxy() {
                        // Zero makes the proxy wait for the durable copy.
                        ordinals.push((owner, if is_next { tag.offset.ordinal } else { 0 }));
                    }
                    let is_reserved =
                        is_next && self.context.attached.reserve(&owner, tag.reader, reader, entry, urgency);
                    // Pub/sub must not send a large payload for its retained value if the forwarder sends it anyway.
                    if is_reserved || entry.message.len() > STORED_PAYLOAD_BYTES_MAX {
                        recorded.index = entry.index;
                    }
                    self.context.wake_forwarder(tag.reader);
                }
                None if destination.definition.is_proxy() => {
                    let previous = self.last_for_own_proxy.swap(tag.offset.index, Relaxed);
                    ordinals.insert(0, (self.context.me, previous + 1));
                    self.context.store.wake_reader(tag.reader);
                }
                None if !destination.group.is_empty() => _ = self.context.store.wake_reader(tag.reader),
                None => recorded.local += usize::from(!unrouted::is_queue(reader)),
            }
        }
        owners.sort_unstable();
        owners.dedup();
        recorded.peers = owners.len();
    }

    /// Stops storing messages for this node's proxy once it has restored its sessions. Waits for its backlog to
    /// drain, because a live message would overtake it.
    fn update_proxy_liveness(&self) {
        if self.context.matcher.is_proxy_live.load(Relaxed) || !self.is_proxy_restored.load(Acquire) {
            return;
        }
        let has_backlog = self.context.store.ledger().readers().any(|(_, reader)| {
            reader.destination.is_local()
                && reader.destination.definition.is_proxy()
                && reader.queued_messages() > 0
        });
        self.context.matcher.is_proxy_live.fetch_or(!has_backlog, Release);
    }
}

impl Recorded {
    const fn without_entry(context: Arc<DeliveryContext>) -> Self {
        Self {
            context,
            entry: None,
            is_repeated: false,
            group_backlogs: Vec::new(),
            wait_max: Duration::ZERO,
            position: Bytes::new(),
            index: 0,
            peers: 0,
            local: 0,
            dropped: 0,
            groups: Vec::new(),
            id_for_groups: None,
        }
    }

    /// Returns whether messages are being recorded faster than the disk can write them.
    pub fn is_congested(&self) -> bool {
        self.context.store.ledger().is_congested()
    }

    /// Waits until the disk has caught up. Publishers that do not await [`stored`](Self::stored) should call
    /// this for backpressure, or their messages will eventually be dropped.
    pub async fn uncongested(&self) {
        let _ = self.context.store.wait_for(|ledger| (!ledger.is_congested()).then_some(())).await;
    }

    /// Waits up to `within` for the message to be persisted, either by each subscribing node or in the local
    /// outbox. Returns the message's [`Placement`] for each node.
    ///
    /// The outbox is not synced if all nodes acknowledge the message quickly.
    ///
    /// # Errors
    /// [`DurableError::Storage`] if the disk failed. The message may still be delivered.
    pub async fn stored(&self, within: Duration) -> Result<BTreeMap<NodeId, Placement>, DurableError> {
        let begun = Instant::now();
        let placements = self.placements(within).await?;
        if self.follows_repeatable() {
            // A disk that fails must not make the publisher repeat a message that its subscribers have.
            let _ = timeout(within.saturating_sub(begun.elapsed()), self.context.store.sync()).await;
        }
        Ok(placements)
    }

    /// Returns whether a power cut would repeat a group's earlier messages without this one.
    fn follows_repeatable(&self) -> bool {
        self.group_backlogs.iter().any(|id| {
            let ledger = self.context.store.ledger();
            let is_synced =
                |entry: &Entry| entry.offset(*id).is_some() && ledger.synced_index() >= entry.index;
            ledger.may_repeat(*id) && !self.entry.as_deref().is_some_and(is_synced)
        })
    }

    async fn placements(&self, within: Duration) -> Result<BTreeMap<NodeId, Placement>, DurableError> {
        if self.is_repeated {
            match timeout(within, self.context.store.sync()).await {
                Ok(synced) => synced?,
                Err(_) => return Ok([(self.context.me, Placement::Memory)].into()),
            }
        }
        let Some(entry) = &self.entry else { return Ok(BTreeMap::new()) };
        let DeliveryContext { store, is_volatile, metrics, .. } = &*self.context;
        let begun = Instant::now();
        // An in-memory outbox provides no durability, so spend the whole timeout waiting for the nodes.
        let prompt = if *is_volatile { within } else { self.wait_max.min(within / 2) };
        let is_answered = |ledger: &Ledger| {
            let is_expected =
                |(reader, is_confirmed): (&Reader, bool)| !is_confirmed && self.is_prompt(reader);
            (!self.readers(ledger, entry).any(is_expected)).then_some(())
        };
        let _ =
            timeout_at(macula_transport::deadline_after(begun, prompt), store.wait_for(is_answered)).await;

        let is_confirmed = self.readers(&store.ledger(), entry).all(|(_, is_confirmed)| is_confirmed);
        if !is_confirmed
            && !is_volatile
            && let Ok(Err(error)) =
                timeout_at(macula_transport::deadline_after(begun, within), store.sync_entry(entry.index))
                    .await
        {
            metrics.refused.inc();
            return Err(error);
        }

        let ledger = store.ledger();
        let is_on_disk = !is_volatile && ledger.synced_index() >= entry.index;
        let mut placements = BTreeMap::new();
        for (reader, is_confirmed) in self.readers(&ledger, entry) {
            let placement = match (is_confirmed, is_on_disk) {
                _ if unrouted::is_queue(reader) && (is_confirmed || *is_volatile) => continue,
                (true, _) => Placement::Destination,
                (false, true) => Placement::Outbox,
                // Without a disk, a proxy that is down must not stop this node's publishers.
                (false, false) if *is_volatile && self.is_proxy_present(reader) == Some(false) => {
                    continue;
                }
                (false, false) => Placement::Memory,
            };
            let owner = reader.destination.remote_owner().unwrap_or(self.context.me);
            let worst = placements.entry(owner).or_insert(placement);
            *worst = placement.min(*worst);
        }
        Ok(placements)
    }

    /// Returns the entry's readers, each paired with whether the subscribing node has persisted the entry.
    fn readers<'a>(&self, ledger: &'a Ledger, entry: &'a Entry) -> impl Iterator<Item = (&'a Reader, bool)> {
        entry.tags.iter().filter_map(|tag| {
            let reader = ledger.reader(tag.reader)?;
            let is_confirmed = match reader.destination.is_local() {
                true => ledger.synced_index().max(reader.progress.cursor.index) >= entry.index,
                false => reader.progress.cursor.ordinal >= tag.offset.ordinal,
            };
            Some((reader, is_confirmed))
        })
    }

    /// Returns whether the proxy that owns `reader` is online, or `None` for any other subscription.
    fn is_proxy_present(&self, reader: &Reader) -> Option<bool> {
        let owner = reader.destination.remote_owner().filter(|_| reader.destination.definition.is_proxy())?;
        Some(self.context.liveness.is_present(&owner))
    }

    /// Returns whether a remote node or this node's proxy is likely to acknowledge the message soon.
    fn is_prompt(&self, reader: &Reader) -> bool {
        let DeliveryContext { liveness, clock, is_volatile, .. } = &*self.context;
        // A backlog also counts as old if the clock has stepped back since it was stored.
        let age = Duration::from_millis(clock.unix().0.abs_diff(reader.progress.oldest_stored_at));
        let owner = reader.destination.remote_owner();
        owner.map_or(!reader.destination.awaits_sync(), |owner| liveness.is_present(&owner))
            && (*is_volatile || age < self.wait_max)
    }
}

/// Removes the `readers` that get a message later, from the [`unrouted`] ones. Returns the ordinals that make the proxies
/// among them wait for the durable copy.
fn defer(
    ledger: &Ledger,
    readers: &mut Vec<ReaderId>,
    is_deferred: &dyn Fn(&NodeId) -> bool,
) -> Vec<(NodeId, u64)> {
    let mut ordinals = Vec::new();
    readers.retain(|id| {
        let Some(Reader { destination, .. }) = ledger.reader(*id) else { return false };
        let Some(owner) = destination.remote_owner().filter(is_deferred) else { return true };
        if destination.definition.is_proxy() {
            ordinals.push((owner, 0));
        }
        false
    });
    ordinals
}

/// Returns the ordinals that keep the live copy of a message from overtaking the backlogs which have no room for it.
fn displaced_proxies(ledger: &Ledger, readers: &[ReaderId], bytes: usize) -> Vec<(NodeId, u64)> {
    let mut ordinals = Vec::new();
    for reader in readers.iter().filter_map(|id| ledger.reader(*id)) {
        if reader.destination.definition.is_proxy()
            && !reader.is_expired()
            && ledger.refusal_of(reader, bytes) == Some(Refusal::Displaced)
        {
            ordinals.extend(reader.destination.remote_owner().map(|owner| (owner, 0)));
        }
    }
    ordinals
}

fn is_local_named(reader: &Reader, name: &str) -> bool {
    reader.destination.is_local() && reader.destination.definition.name == name
}

impl fmt::Debug for Recorded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { peers, local, dropped, .. } = self;
        write!(f, "Recorded(peers: {peers}, local: {local}, dropped: {dropped})")
    }
}
