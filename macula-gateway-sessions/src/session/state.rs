//! A session's state, and the handling of its incoming messages.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use macula::pubsub::Sequence;
use macula::pubsub::durable::{DropReason, DurableCopy, OutboxPosition, Span};
use macula::pubsub::spelling::Spelling;
use macula::{Message, Name, NodeId};
use macula_gateway_clients::clock::unix_millis;
use macula_gateway_clients::lazy_box::{Empty, LazyBox};
use macula_gateway_clients::message::Routed;
use macula_gateway_clients::own_messages::OwnMessages;
use macula_gateway_clients::publish::Will;
use macula_gateway_clients::quota::Charge;
use macula_gateway_clients::users::{Credential, Rights};
use macula_mqtt::QoS;
use macula_proto::SmallMap;
use tokio_util::task::AbortOnDropHandle;

use super::activity::{ActiveNames, TrackedMutex};
use super::claimed::ClaimedPatterns;
use super::deferred::DeferredValues;
use super::losses::{LossCounter, Losses};
use super::permissions::Permissions;
use super::presence::Presence;
use super::queue::{Pushed, Queue};
use super::replica::Replica;
use super::spill::Spill;
use super::start::{Postponed, StartId, Starts};
use super::stored::Stored;
use super::subscriptions::{Subscribed, Subscriptions};
use super::transfers::Transfers;
use super::types::{Promise, SessionInfo, Withdrawn};
use super::unreleased::Unreleased;
use crate::delivery::{Delivery, Incoming, Place, SessionId, SessionName, Subscription};
use crate::exchanges::{Exchange, Exchanges};
use crate::legacy;
use crate::protocol::{Claim, LostMessages, Ownership, Revisions, Runs, SessionBacklog};
use crate::router::{Recipient, RetainedValues};
use crate::session::replication::{Note, Replication, WireName};
use crate::store::{Receipt, SavedSession, SavedSubscription, SavedWill, SessionWriter};

pub struct Session {
    pub id: SessionId,
    pub(super) name: SessionName,
    pub(super) state: TrackedMutex<SessionState>,
}

pub(super) struct SessionState {
    pub(super) name: SessionName,
    pub(super) replication: Replication,
    pub(super) ownership: Ownership,
    pub(super) replica: Option<Box<Replica>>,
    pub(super) permissions: Permissions,
    /// How its client last authenticated; `None` if this gateway does not know its user.
    pub(super) credential: Option<Credential>,
    /// Counts the session against its user's quota. Replicas are not charged.
    pub(super) charge: Option<Charge>,
    pub(super) queue: Queue,
    pub(super) spill: Spill,
    pub(super) promise: Promise,
    pub(super) stored: Stored,
    pub(super) subscriptions: Subscriptions,
    pub(super) revisions: LazyBox<Revisions>,
    pub(super) starts: LazyBox<Starts>,
    pub(super) deferred: LazyBox<DeferredValues>,
    pub(super) pending: LazyBox<Pending>,
    /// Orders the client's messages and its will. Set with the first of them.
    pub(super) sequence: Option<Arc<Sequence>>,
    /// QoS 2 messages from the client.
    pub(super) exchanges: Exchanges,
    /// The spelling of topics for an HTTP or WebSocket client.
    pub(super) spelling: Spelling,
    pub(super) expires_after: Duration,
    pub(super) will: Option<Box<Will>>,
    /// The task that publishes the will and expires the session.
    pub(super) timer: Option<AbortOnDropHandle<()>>,
    pub(super) presence: Presence,
    /// Whether the client has been too slow to [make room](Session::make_room), and has not emptied its queue since.
    pub(super) is_slow: bool,
    pub(super) losses: Losses,
    /// Highest delivery number that is considered acknowledged.
    pub(super) last_acknowledged: u64,
    /// Whether the client has discarded its earlier messages since this process began, including any unclaimed ones.
    pub(super) has_started_clean: bool,
    /// Whether an earlier run has stored the session.
    pub(super) is_restored: bool,
    /// The run of each publisher's last message, by a prefix of its id. Only kept while there are replicas.
    pub(super) publisher_runs: SmallMap<u64, u64>,
}

/// Items that wait for the client or another gateway. Most sessions never have any.
#[derive(Default)]
pub(super) struct Pending {
    pub(super) transfers: Transfers,
    /// Locked for reading while messages are [offered](super::shared) to other members of a group.
    pub(super) offers: Option<Arc<tokio::sync::RwLock<()>>>,
    /// The first ADOPT directive whose adopted backlogs have all of the session's topics.
    pub(super) first_adoption: u64,
    /// Subscriptions that the policy ended, until the client is notified.
    pub(super) withdrawn: BTreeMap<Place, Withdrawn>,
    /// Messages whose publishers wait for the client's acknowledgement, by delivery number.
    promised: BTreeMap<u64, Message>,
    pub(super) to_release: Unreleased,
    own: OwnMessages,
    pub(super) claimed: ClaimedPatterns,
    /// See [`SavedSession::is_importing`].
    pub(super) is_importing: bool,
}

impl Empty for Pending {
    const EMPTY: &'static Self = &Self {
        transfers: Transfers::NONE,
        offers: None,
        first_adoption: 0,
        withdrawn: BTreeMap::new(),
        promised: BTreeMap::new(),
        to_release: Unreleased::NONE,
        own: OwnMessages::NONE,
        claimed: ClaimedPatterns::NONE,
        is_importing: false,
    };
}

impl Session {
    pub(super) fn new(
        id: SessionId,
        name: SessionName,
        rights: Arc<Rights>,
        queue: Queue,
        spill: Spill,
        replication: Replication,
        active: ActiveNames,
    ) -> Arc<Self> {
        let of = name.clone();
        let state = |me: &Weak<Self>| SessionState {
            name: of,
            replication,
            ownership: Ownership::default(),
            replica: None,
            permissions: Permissions::new(rights),
            credential: None,
            charge: None,
            queue,
            spill,
            promise: Promise::Queued,
            stored: Stored::new(id, me.clone()),
            subscriptions: Subscriptions::default(),
            revisions: LazyBox::new(),
            starts: LazyBox::new(),
            deferred: LazyBox::new(),
            pending: LazyBox::new(),
            sequence: None,
            exchanges: Exchanges::new(rand::random::<u64>().max(1)),
            spelling: Spelling::Readable,
            expires_after: Duration::ZERO,
            will: None,
            timer: None,
            presence: Presence::offline_for(Duration::ZERO),
            losses: Losses::default(),
            last_acknowledged: 0,
            is_slow: false,
            has_started_clean: false,
            is_restored: false,
            publisher_runs: SmallMap::default(),
        };
        Arc::new_cyclic(|me| Self { id, name, state: TrackedMutex::new(state(me), active) })
    }

    /// Queues a message that matches one of the session's subscriptions.
    pub fn push(&self, recipient: &Recipient, incoming: Incoming, message: &Message) {
        let mut state = self.state.lock();
        state.await_forgotten(recipient, &incoming);
        if !state.pending.own.is_empty() {
            let may_be_copy = incoming.message.position.is_some()
                && message.publisher == state.replication.node().node_id();
            if state.pending.own.take(&message.topic, &message.payload, may_be_copy) && recipient.no_local {
                return state.complete_message(&incoming.message);
            }
        }
        if state.permissions.may_read(&message.topic) {
            state.take(incoming, message);
            state.presence.wake();
        }
    }

    pub fn is_persistent(&self) -> bool {
        self.state.lock().is_persistent()
    }

    /// Queues a message that no publisher waits for, such as one that another member of a shared subscription has left.
    pub(crate) fn inherit(&self, incoming: Incoming) {
        let mut state = self.state.lock();
        match state.queue.push(incoming) {
            Pushed::Refused => state.losses.add(1),
            Pushed::Known => {}
            Pushed::Queued { number, evicted } => {
                state.losses.add(evicted);
                if number > 0 {
                    state.store_newest(None);
                }
            }
        }
        state.presence.wake();
    }

    /// Returns the subscriptions to store.
    pub fn subscriptions(&self) -> Vec<SavedSubscription> {
        let state = self.state.lock();
        if state.stored.writer.is_some() { state.record().subscriptions } else { Vec::new() }
    }

    /// Returns the record to store, or `None` if neither the session nor its will is persisted.
    pub fn record(&self) -> Option<SavedSession> {
        let state = self.state.lock();
        state.stored.has_record().then(|| SavedSession {
            credential: state.credential,
            shortfall: state.queue.backlog().and_then(|backlog| backlog.shortfall().saved()),
            lost: state.losses.saved(),
            loss_journal: state.losses.journal(),
            fetching_from: state.pending.transfers.awaited().iter().map(NodeId::to_string).collect(),
            is_importing: state.pending.is_importing,
            ..state.head()
        })
    }

    /// Releases a delivery whose number a replica now knows.
    pub(super) fn replicated(&self, number: u64) {
        let mut state = self.state.lock();
        state.queue.replicated(number);
        state.presence.wake();
    }

    /// Releases a delivery that is now on disk.
    pub(crate) fn written(&self, number: u64) {
        let mut state = self.state.lock();
        state.queue.written(number);
        state.presence.wake();
    }

    /// Records that a client's message was published, so that it need not be republished even if this gateway fails.
    pub fn published(&self, exchange: &Exchange) {
        let mut state = self.state.lock();
        if let Some(packet) = state.exchanges.published(exchange) {
            if let Some(writer) = &state.stored.writer {
                writer.seen(packet, true);
            }
            state.notify(|of| Note::Seen { of, packet, may_come_again: true, next: None });
        }
    }

    pub(super) fn info(&self) -> SessionInfo {
        let state = self.state.lock();
        SessionInfo {
            name: self.name.clone(),
            is_attached: state.presence.is_connected(),
            since: state.presence.elapsed(),
            queued: state.backlog(),
            queued_bytes: state.queue.bytes() as u64 + state.spill.bytes(),
            dropped: state.losses.total().saturating_add(state.losses.missed),
            subscriptions: state.subscriptions.len(),
        }
    }

    /// Returns a sort key for load balancing: whether the queue is full, whether the client is offline, and the queue
    /// length. Lower is better.
    pub fn load(&self) -> (bool, bool, usize) {
        let state = self.state.lock();
        (!state.queue.has_room(0), state.presence.is_offline(), state.queue.len())
    }

    /// Queues a subscription's retained values, followed by the messages that were postponed during the lookup.
    pub(super) fn start(&self, start: StartId, subscription: &Subscription, found: &RetainedValues) {
        let mut state = self.state.lock();
        let (to_send, postponed) = state.end_lookup(start, &found.marks);
        state.subscriptions.set_looked_up(&subscription.pattern, found.looked_up_at);
        // Drop the previous subscription's pending values, or a client could grow the queue by resubscribing
        // without acknowledging.
        for number in state.queue.drop_retained(&subscription.pattern) {
            state.stored.writer.iter().for_each(|writer| writer.dequeued(number));
        }
        for (message, qos) in to_send.into_iter().map(|at| &found.values[at]) {
            state.queue_retained(subscription, message.clone(), *qos);
        }
        state.defer(&subscription.pattern, &found.deferred);
        for Postponed { incoming, message } in postponed {
            state.enqueue(incoming, &message);
        }
        state.presence.wake();
    }

    /// Records a message that the session publishes, if a `no_local` subscription has to filter it out.
    pub fn publishes(&self, topic: &Name, payload: &Bytes) {
        let mut state = self.state.lock();
        if state.subscriptions.excludes_own(topic) {
            state.pending.own.push(topic, payload);
        }
    }
}

impl AsRef<SessionName> for SessionState {
    fn as_ref(&self) -> &SessionName {
        &self.name
    }
}

impl SessionState {
    /// Returns whether time or a change in the mesh can give a periodic review something to do for the session.
    pub(super) fn needs_review(&self) -> bool {
        let me = self.replication.node().node_id();
        let lacks_lookup = |it: &Subscribed| it.subscription.group.is_none() && it.looked_up_at.is_none();
        self.ownership.needs_review(&me, self.replication.uptime())
            || (self.presence.is_offline() && self.queue.len() > 0 && self.subscriptions.has_groups())
            || (self.presence.has_mqtt_client() && self.subscriptions.values().any(lacks_lookup))
    }

    /// Returns whether the session outlives its connection and its gateway.
    pub(super) fn is_persistent(&self) -> bool {
        self.promise == Promise::Written && !self.expires_after.is_zero()
    }

    /// Returns whether the session has ended with its connection, and remains only to publish a restored will.
    pub(super) fn is_will_only(&self) -> bool {
        self.expires_after.is_zero() && self.presence.is_offline() && self.ownership.follows().is_none()
    }

    /// Returns whether there is a will to publish as soon as the connection ends.
    pub(super) fn is_will_due(&self) -> bool {
        self.will.as_ref().is_some_and(|will| will.delay.is_zero() || self.expires_after.is_zero())
    }

    pub(super) fn loss_counter(&mut self) -> LossCounter<'_> {
        LossCounter {
            is_replica: self.ownership.is_copy(),
            is_persistent: self.is_persistent(),
            losses: &mut self.losses,
            completed: self.queue.backlog().map(SessionBacklog::completed),
            node: self.replication.node(),
            name: &self.name,
            stored: &self.stored,
        }
    }

    /// Adds to the completed spans. `lost` are the losses of the copy that has completed them. Without those, the spans
    /// that are new count as delivered.
    pub(super) fn complete(&mut self, spans: &[Span], lost: Option<&LostMessages>) {
        self.queue.remember();
        let mut counter = self.loss_counter();
        match lost {
            Some(lost) => counter.merge(lost, spans),
            None => spans.iter().for_each(|span| counter.recover_pending(*span)),
        }
        self.stored.complete(&mut self.queue, spans);
    }

    /// Counts an acknowledged message for which there is no room. A replica only remembers it, since the owner may have it.
    pub(super) fn give_up_message(&mut self, message: Arc<Routed>) {
        #[cfg(feature = "testing")]
        crate::drops::DroppedMessage {
            node: self.replication.node(),
            client: &self.name.id,
            payload: &message.payload,
            is_replica: self.ownership.is_copy(),
        }
        .report();
        let backlog = self.queue.remember();
        if self.ownership.is_copy() {
            backlog.dropped(message);
            return self.stored.changed();
        }
        let spans = backlog.spans_of(&message);
        if !backlog.is_completed(&message) && !self.losses.tracked().contains(&spans) {
            match spans.first() {
                Some(span) => self.loss_counter().track(Runs::single(*span)),
                None => self.loss_counter().lose(1, DropReason::Full),
            }
        }
        self.stored.complete(&mut self.queue, &spans);
    }

    /// [Gives up](Self::give_up_message) a message that has not entered the queue.
    pub(super) fn drop_unqueued(&mut self, message: &Arc<Routed>) {
        self.give_up_message(message.clone());
        if !self.ownership.is_copy() {
            self.complete_message(message);
        }
    }

    /// Makes the replicas fetch the session's losses.
    pub(super) fn replicate_losses(&self) {
        if self.ownership.has_replicas() {
            self.notify(|_| Note::Session(SavedSession { has_recounted: true, ..self.record() }));
        }
    }

    /// Records that no gateway has to deliver a message any more, and tells the replicas.
    pub(super) fn complete_message(&mut self, message: &Routed) {
        let Some(backlog) = self.queue.backlog() else { return };
        let spans = backlog.spans_of(message);
        let position = message.outbox_position().filter(|_| self.replication.needs_legacy_ranges());
        let legacy_range = position.map(|position| {
            legacy::range_of(position, backlog.only_series().filter(|_| self.subscriptions.len() == 1))
        });
        self.complete(&spans, None);
        self.stored.complete(&mut self.queue, legacy_range.as_slice());
        let dropped = self.losses.take_untracked_news();
        let lost = self.losses.take_tracked_news(&spans);
        self.notify(|of| Note::Done { of, message: message.key(), spans, legacy_range, dropped, lost });
    }

    /// Records the spans of a duplicate if its original is completed, which may have had other ones.
    pub(super) fn complete_duplicate(&mut self, message: &Routed) {
        if let Some(backlog) = self.queue.backlog().filter(|backlog| backlog.is_completed(message)) {
            self.complete(&backlog.spans_of(message), None);
        }
    }

    /// Returns the session's record, including its subscriptions.
    pub(super) fn record(&self) -> SavedSession {
        let subscriptions = self.subscriptions.values().map(Subscribed::saved).collect();
        SavedSession { subscriptions, ..self.head() }
    }

    /// Returns the session's record without its subscriptions.
    pub(super) fn head(&self) -> SavedSession {
        let away_since =
            self.presence.is_offline().then(|| unix_millis().saturating_sub(millis(self.presence.elapsed())));
        let Claim { epoch, inherited_from, home, clean_start, revision, is_original } =
            self.ownership.claim();
        SavedSession {
            user: self.name.user.to_string(),
            id: self.name.id.to_string(),
            expires_after_secs: self.expires_after.as_millis().div_ceil(1_000) as u64,
            stamp: epoch.stamp,
            fraction: epoch.fraction,
            inherited_from,
            revision,
            home: home.map(|id| id.to_string()),
            is_original,
            revisions: self.queue.backlog().map(|_| self.revisions.clone()),
            clean_start,
            is_copy: self.ownership.is_copy(),
            is_first: false,
            has_more_subscriptions: false,
            has_messages: self.backlog() > 0,
            dropped: self.losses.total(),
            tracked: Some(self.losses.tracked().total()).filter(|tracked| *tracked > 0),
            away_since,
            sent_up_to: (self.presence.is_offline() && !self.ownership.is_copy())
                .then(|| self.queue.sent_up_to()),
            subscriptions: Vec::new(),
            will: self.will.as_deref().map(SavedWill::of),
            exchanges: self.exchanges.ends().clone(),
            credential: None,
            fetching_from: Vec::new(),
            is_importing: false,
            shortfall: None,
            lost: None,
            loss_journal: None,
            has_recounted: false,
        }
    }

    pub(super) fn take(&mut self, incoming: Incoming, message: &Message) {
        // A session that is not stored only observes: publishers neither wait for it nor learn of its losses. A member
        // of a shared subscription does not, since another member can take what it declines.
        if message.is_awaited() && self.promise != Promise::Written && incoming.message.mesh_group().is_none()
        {
            let mut observed = message.clone();
            observed.acknowledge();
            return self.take(incoming, &observed);
        }
        let keeps_order = self.starts.postponed() > 0 && incoming.qos > QoS::AtMostOnce;
        if !keeps_order && !self.starts.holds(&message.topic) || self.starts.awaits(message) {
            self.enqueue(incoming, message);
        } else if self.can_hold() {
            self.starts.hold(Postponed { incoming, message: message.clone() }, keeps_order);
        } else {
            self.release_postponed();
            self.enqueue(incoming, message);
        }
    }

    /// Queues the messages that wait for lookups of retained values, and lets later ones pass too.
    pub(super) fn release_postponed(&mut self) {
        for Postponed { incoming, message } in
            self.starts.allocated().map(Starts::release).unwrap_or_default()
        {
            self.enqueue(incoming, &message);
        }
        self.presence.wake();
    }

    /// Returns whether another message can wait for a lookup of retained values.
    pub(super) fn can_hold(&self) -> bool {
        self.starts.postponed() < self.queue.limits.messages
    }

    /// [Ends](Starts::end) a lookup of retained values, and frees the record of lookups if nothing remains in it.
    pub(super) fn end_lookup(
        &mut self,
        start: StartId,
        values: &Arc<[Message]>,
    ) -> (Vec<usize>, Vec<Postponed>) {
        let ended = self.starts.end(start, values);
        if self.starts.is_empty() {
            self.starts = LazyBox::new();
        }
        ended
    }

    /// Queues a retained value that was published at `qos`.
    pub(super) fn queue_retained(&mut self, subscription: &Subscription, message: Arc<Routed>, qos: QoS) {
        if !self.permissions.may_read(&message.topic) {
            return;
        }
        let identifiers =
            subscription.identifier.map_or_else(Arc::default, |identifier| Arc::from(vec![identifier]));
        let value = Incoming { message, qos: subscription.qos_of(qos), retain: true, identifiers };
        let delivery = self.queue.push_retained(&subscription.pattern, value).clone();
        if let Some(writer) = self.stored.writer.as_ref().filter(|_| delivery.number > 0) {
            writer.queued(delivery, Receipt::Publisher(None), None);
        }
    }

    /// Returns whether this node has published a message before the session [claimed](super::claims) it, and the session
    /// already has a later one.
    fn is_late_own(&mut self, message: &Message) -> bool {
        let me = self.replication.node().node_id();
        if self.pending.claimed.is_empty() || message.publisher != me {
            return false;
        }
        let position = OutboxPosition::of(message, &me);
        self.pending.claimed.record_own(&message.topic, position.map(|it| it.sequence))
            && position.is_some_and(|it| it.copy.is_adopted())
    }

    pub(super) fn enqueue(&mut self, incoming: Incoming, message: &Message) {
        if self.is_late_own(message) {
            return;
        }
        let was_delivered = self.starts.allocated().is_some_and(|starts| starts.was_delivered(message));
        // A later value does not replace a message that a persistent session is owed.
        let is_owed = incoming.qos > QoS::AtMostOnce && self.is_persistent();
        if was_delivered && !is_owed {
            return self.complete_message(&incoming.message);
        }
        if let Some(starts) = self.starts.allocated() {
            starts.passed(&message.topic);
        }
        if let Some(deferred) = self.deferred.allocated() {
            deferred.supersede(&message.topic);
        }
        if self.presence.is_offline() && incoming.qos == QoS::AtMostOnce {
            return;
        }
        let qos = incoming.qos;
        // Another member of a shared subscription may take a message that is declined.
        let may_spill =
            self.stored.writer.is_some() && qos > QoS::AtMostOnce && incoming.message.mesh_group().is_none();
        let is_shared = incoming.message.mesh_group().is_some();
        let spare = may_spill.then(|| incoming.clone());
        let pushed = match may_spill && (self.spill.is_in_use() || self.is_short_of_disk()) {
            true if self.queue.remember().lacks(&incoming.message) => Pushed::Refused,
            true => Pushed::Known,
            false => self.queue.offer(incoming, self.presence.admission()),
        };
        match pushed {
            Pushed::Refused => {
                if !spare.clone().is_some_and(|incoming| self.spill(incoming, message)) {
                    // While the disk fails, the publisher is told to try again.
                    let is_final =
                        !is_shared && self.stored.writer.as_ref().is_none_or(SessionWriter::is_writable);
                    let mut message = message.clone();
                    if is_final && may_spill && !self.refuses_when_full() {
                        // A session that drops messages when it is full must not fail their publishers.
                        message.acknowledge();
                    }
                    let given_up = spare.filter(|_| is_final && !message.is_awaited());
                    self.refuse(qos, &message);
                    match given_up {
                        Some(incoming) => self.drop_unqueued(&incoming.message),
                        None if is_final && qos > QoS::AtMostOnce => {
                            self.loss_counter().lose(1, DropReason::Full);
                        }
                        None => self.losses.add(usize::from(!self.ownership.is_copy())),
                    }
                }
            }
            // A resent or late duplicate must not be acknowledged before the original is on disk.
            Pushed::Known => {
                spare.iter().for_each(|incoming| self.complete_duplicate(&incoming.message));
                if let Some(writer) = self.stored.writer.as_ref().filter(|_| message.is_awaited()) {
                    writer.promise(message.clone());
                }
            }
            Pushed::Queued { number, evicted } => {
                self.losses.add(evicted);
                match number {
                    0 => self.stored.sent_unstored(&message.topic),
                    _ => self.promise(number, message),
                }
            }
        }
    }

    /// Defers the acknowledgement to the publisher until the session's [`Promise`] is met.
    fn promise(&mut self, number: u64, message: &Message) {
        let promised = message.is_awaited().then(|| message.clone());
        match self.promise {
            Promise::Queued => {}
            // Publishers must not wait for a client that may never return.
            Promise::Confirmed if self.presence.is_offline() => {
                promised.into_iter().for_each(|mut message| message.decline());
            }
            Promise::Confirmed => self.pending.promised.extend(promised.map(|message| (number, message))),
            Promise::Written => {
                let Some(delivery) = self.queue.newest() else { return };
                let is_prompt = self.presence.is_connected()
                    && delivery.qos == QoS::AtLeastOnce
                    && message.publisher == self.replication.node().node_id()
                    && self.stored.pace.queued(number);
                let receipt = match is_prompt {
                    true => Receipt::PromptClient(promised),
                    false => self.receipt(&delivery.message, delivery.qos, message),
                };
                self.store_newest_with(receipt);
            }
        }
    }

    /// Returns the party that waits for `routed`, which has arrived as `message`, to be written.
    ///
    /// Another node's outbox keeps a message until the gateway's durable subscription has it on disk, and that keeps it
    /// until the sessions have. A QoS 2 delivery cannot rely on this, because its number has to be stored too.
    pub(super) fn receipt(&self, routed: &Routed, qos: QoS, message: &Message) -> Receipt {
        let me = self.replication.node().node_id();
        let position = OutboxPosition::of(message, &me);
        let is_in_outbox = position.is_some_and(|position| matches!(position.copy, DurableCopy::Queued(_)))
            && routed.outbox_position().is_some()
            && message.publisher != me
            && routed.mesh_group().is_none();
        let is_stored = self.is_persistent() && self.stored.is_writable();
        match is_in_outbox && is_stored && qos == QoS::AtLeastOnce {
            true => Receipt::InOutbox,
            false => Receipt::Publisher(message.is_awaited().then(|| message.clone())),
        }
    }

    /// Persists the newest delivery and replicates its number. `promised` is acknowledged once it is on disk.
    pub(super) fn store_newest(&mut self, promised: Option<Message>) {
        self.store_newest_with(Receipt::Publisher(promised));
    }

    fn store_newest_with(&mut self, receipt: Receipt) {
        let Some(delivery) = self.queue.newest().cloned() else { return };
        let number = delivery.number;
        let is_owner = self.ownership.follows().is_none();
        // A QoS 2 delivery must keep its number even if the gateway is killed.
        let is_postponed = is_owner && delivery.qos == QoS::ExactlyOnce;
        self.replicate_number(&delivery);
        if let Some(writer) = &self.stored.writer {
            if is_postponed {
                self.queue.hold(number);
            }
            writer.queued(delivery, receipt, is_postponed.then(|| self.stored.session.clone()));
        }
    }

    /// Sends a delivery's number to the replicas if they need it. An unsent QoS 2 delivery waits until they have it.
    fn replicate_number(&mut self, delivery: &Delivery) {
        let Delivery { number, qos, repeated, .. } = *delivery;
        // A restored session reports its numbers when it turns out to be the owner.
        if self.ownership.is_owner()
            && self.is_persistent()
            && self.subscriptions.replicates_number(delivery, self.presence.is_connected())
            && self.replication.has_replicas()
        {
            if qos == QoS::ExactlyOnce && !repeated {
                self.queue.hold_unreplicated(number);
            }
            self.notify(|of| Note::Numbered { of, message: delivery.message.key(), number });
        }
    }

    /// Sends the numbers of all queued deliveries to the replicas, which may have missed some of them.
    pub(super) fn replicate_numbers(&mut self) {
        let queued: Vec<Delivery> = self.queue.to_confirm().map(|(delivery, _)| delivery.clone()).collect();
        queued.iter().for_each(|delivery| self.replicate_number(delivery));
    }

    /// Persists and replicates changed options. Replicas also receive all subscriptions.
    pub(super) fn changed(&mut self) {
        if self.will.is_none() {
            self.stored.delete_will();
        }
        self.stored.changed();
        self.replicate_record();
    }

    /// Returns whether this gateway has to replicate the session, because it is persistent or has had a will.
    pub(super) fn needs_replication(&self) -> bool {
        let is_needed = self.promise == Promise::Written || self.will.is_some();
        self.ownership.is_owner() && (is_needed || self.ownership.has_replicas())
    }

    /// Sends the session's record to the replicas, if it [needs replication](Self::needs_replication).
    pub(super) fn replicate_record(&mut self) {
        if self.needs_replication() {
            self.ownership.replicated();
            self.replication.notify(|| Note::Session(self.record()));
        }
    }

    /// Sends a note to the replicas, if this gateway owns the session and it is persistent.
    fn notify(&self, note: impl FnOnce(WireName) -> Note) {
        if self.ownership.is_owner() && self.promise == Promise::Written {
            self.replication.notify(|| note(WireName::from(&self.name)));
        }
    }

    /// Releases the packet identifier of a QoS 2 message from the client.
    pub(super) fn end_exchange(&mut self, packet: u16, is_rejected: bool) {
        let next = if is_rejected { self.exchanges.reject(packet) } else { self.exchanges.end(packet) };
        self.stored.persist_end(packet);
        self.notify(|of| Note::Seen { of, packet, may_come_again: false, next: Some(next) });
    }

    /// Applies the owner's note that a client's message was published or released.
    pub(super) fn apply_exchange(&mut self, packet: u16, may_come_again: bool, next: Option<Exchange>) {
        if may_come_again {
            self.exchanges.apply_published(packet);
            if let Some(writer) = &self.stored.writer {
                writer.seen(packet, true);
            }
            return;
        }
        match next {
            Some(next) => self.exchanges.apply_end(&next),
            // Older releases do not send the release count.
            None => _ = self.exchanges.end(packet),
        }
        self.stored.persist_end(packet);
    }

    /// Marks a QoS 2 delivery as received. Returns whether it was in flight.
    pub(super) fn receive(&mut self, number: u64) -> bool {
        let is_known = self.queue.received(number);
        if is_known {
            if let Some(writer) = &self.stored.writer {
                writer.received(number);
            }
            self.notify(|of| Note::Received { of, number });
        }
        is_known
    }

    /// Tells the log, the client and the publisher that there is no room for a message.
    fn refuse(&mut self, qos: QoS, message: &Message) {
        if self.losses.dropped == 0 && qos > QoS::AtMostOnce && !self.ownership.is_copy() {
            tracing::warn!(
                user = %self.name.user.escape_debug(), client = %self.name.id.escape_debug(),
                "dropping messages for a client whose queue is full; see `gateway.queue_messages_max` and, for a persistent session, \
                 `gateway.queue_disk_bytes_max`"
            );
        }
        if qos > QoS::AtMostOnce {
            self.missed_message();
        }
        if message.is_awaited() {
            message.clone().decline();
        }
    }

    /// Completes a delivery. Returns whether it was in flight.
    pub(super) fn confirm(&mut self, number: u64) -> bool {
        self.pending.allocated().and_then(|pending| pending.promised.remove(&number));
        let Some(delivery) = self.queue.acknowledge(number) else { return false };
        self.last_acknowledged = self.last_acknowledged.max(number);
        self.stored.pace.acknowledged(number);
        self.is_slow &= self.queue.len() > 0;
        // Another gateway may have dropped the message while it was in flight.
        if let Some(backlog) = self.queue.backlog().filter(|_| !self.losses.tracked().is_empty()) {
            backlog
                .spans_of(&delivery.message)
                .into_iter()
                .for_each(|span| self.loss_counter().recover(span));
        }
        self.finish(&delivery);
        true
    }

    /// Records that a delivery left the queue without reaching the client.
    pub(super) fn abandon(&mut self, delivery: &Delivery) {
        if let Some(mut message) =
            self.pending.allocated().and_then(|pending| pending.promised.remove(&delivery.number))
        {
            message.decline();
        }
        self.finish(delivery);
    }

    /// Removes a delivery that has left the queue from the disk and the replicas.
    fn finish(&mut self, delivery: &Delivery) {
        let number = delivery.number;
        if self.promise == Promise::Written {
            let done =
                self.queue.note_done(delivery.message.key()).filter(|_| delivery.qos == QoS::ExactlyOnce);
            // This comes first, so that the batch with the deletion has the completed positions too.
            self.complete_message(&delivery.message);
            let is_in_outbox = delivery.message.outbox_position().is_some()
                && delivery.message.origin.publisher != self.replication.node().node_id()
                && delivery.message.mesh_group().is_none();
            match (&self.stored.writer, done) {
                (Some(writer), Some(done)) => writer.done(number, done),
                (Some(writer), None) => {
                    writer.acknowledged(delivery, is_in_outbox, &mut self.stored.repeatable);
                }
                (None, _) => {}
            }
        }
        self.refill_from_spill();
    }

    pub(super) fn set_credential(&mut self, credential: Option<Credential>) {
        if std::mem::replace(&mut self.credential, credential) != credential {
            self.stored.changed();
        }
    }

    /// Deletes the session from the disk and the replicas, declines the awaited messages and ends the connection.
    pub(super) fn give_up(&mut self) {
        self.charge = None;
        self.subscriptions.set_charge(None);
        self.stored.delete();
        if self.ownership.has_replicas() {
            self.replication.notify(|| Note::ended(&self.name, self.ownership.claim().epoch));
        }
        if let Some(pending) = self.pending.allocated() {
            pending.transfers.cancel();
            std::mem::take(&mut pending.promised).into_values().for_each(|mut message| message.decline());
        }
        self.presence.displace();
    }

    /// Ends the connection, and returns whether there was one.
    pub(super) fn disconnect(&mut self) -> bool {
        let was_connected = self.presence.displace();
        if was_connected {
            self.queue.detach();
        }
        was_connected
    }

    /// Disconnects an MQTT client once it has received the messages queued before the lost one.
    pub(super) fn missed_message(&mut self) {
        if self.presence.has_mqtt_client() {
            self.queue.mark_gap();
            self.presence.wake();
        }
    }

    /// Disconnects an MQTT client immediately.
    pub(super) fn force_reconnect(&mut self) {
        if self.presence.has_mqtt_client() {
            self.queue.interrupt();
            self.presence.wake();
        }
    }

    /// Starts persisting the session and its queue, if there is a `writer`.
    pub(super) fn persist_with(&mut self, writer: Option<SessionWriter>) {
        self.stored.writer = writer;
        if self.stored.writer.is_some() {
            self.stored.changed();
            self.stored.store_queue(&self.queue);
        }
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
