//! Routes messages from the mesh to the sessions that subscribe to them.
//!
//! ```text
//!   feed: all patterns of all clients ──► audience of the topic ──► queue of each session
//!   cursors.rs: the live or the durable copy of a message ──► persistent sessions
//!   groups.rs: one mesh subscription per shared subscription ──► one member
//!   unreadable.rs: messages that no member here may read ──► the members on other nodes
//!   retained.rs: retained values for new subscriptions
//!   refresh.rs: retained values that subscribers lack after an outage, according to known_values.rs
//! ```
//!
//! A session receives a message once, even if several of its patterns match.

mod audience;
mod cursors;
mod groups;
mod known_values;
mod refresh;
mod retained;
mod similar;
mod subscriber;
mod unreadable;

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::FutureExt as _;
use macula::authorization::{Access, Action, Principal, Right};
use macula::directory::DirectoryError;
use macula::pubsub::durable::{DurableCopy, GATEWAY_SUBSCRIPTION, OutboxPosition};
use macula::pubsub::{Feed, FeedHandle, FeedInterest, Pattern, SubscribeError, SubscribeOptions};
use macula::{Error, Message, Name, Node};
use macula_proto::erase::boxed;
use parking_lot::Mutex;
use tokio::sync::{Notify, OnceCell};
use tokio::task::coop::consume_budget;
use tokio::task::yield_now;
use tokio::time::{sleep, timeout};

pub(crate) use cursors::Arrival;
pub(crate) use groups::{GROUPS_BYTES_MAX, group_key, redeliver};
pub(crate) use retained::RetainedValues;
pub(crate) use subscriber::{Recipient, Subscriber};

use macula_gateway_clients::clock::Moment;
use macula_gateway_clients::message::{EXPIRES, Position, Routed, has_retain_flag};
use macula_gateway_clients::namespace::Namespace;
use macula_gateway_clients::resent::{ResendableMessages, RoutedSlots};

use self::audience::Audiences;
use self::cursors::Cursors;
use self::groups::{Groups, Membership};
pub(crate) use self::known_values::STORE_LAG;
use self::known_values::{KnownValues, Subscribers};
use self::retained::LookUps;
use self::similar::SimilarPatterns;
use crate::delivery::{SessionId, Subscription};
use crate::legacy::TopicSeries;

/// Number of messages routed before yielding to the connections.
const BATCH: usize = 256;

/// How long a subscribe request waits for the mesh announcement. After that, the announcement continues in
/// the background while the client receives this node's messages.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(2);

/// Minimum interval between two attempts to announce a subscription.
const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(200);

/// Time without a wait for a session after which the durable subscription counts as caught up.
const CATCH_UP_TIME: Duration = Duration::from_millis(100);

/// Maximum wait for a durable subscription that makes no progress, for example because the disk is full.
const STALL_TIMEOUT: Duration = Duration::from_secs(2);

/// Longest delay before a lookup of outdated values is repeated.
const REPAIR_DELAY_MAX: Duration = Duration::from_secs(4);

/// Queue limits for messages that await routing. `session/overflow.rs` handles the loss of QoS 1 and 2 messages.
const FEED: SubscribeOptions = SubscribeOptions {
    filter: None,
    group: None,
    queue_messages: NonZeroUsize::new(65_536).expect("not zero"),
    queue_bytes: NonZeroUsize::new(256 * 1024 * 1024).expect("not zero"),
    lag: macula::pubsub::LagPolicy::DropOldest,
};

/// Maintains the mesh subscriptions of all sessions and distributes their messages.
pub(crate) struct Router {
    node: Node,
    pub(crate) namespace: Namespace,
    feed: FeedHandle,
    /// Notified when [`lost`](Self::lost) has increased.
    pub(crate) overflowed: Notify,
    /// When the durable subscription last ended a wait for a session, or `None` while it is waiting.
    resumed_at: Mutex<Option<Moment>>,
    audiences: Mutex<Audiences>,
    /// The feed's subscriptions, one per distinct pattern.
    interests: Mutex<BTreeMap<Pattern, Weak<OnceCell<Vec<FeedInterest>>>>>,
    similar: Mutex<SimilarPatterns>,
    groups: Arc<Groups>,
    /// Notified when a session ends a shared subscription.
    pub(crate) group_left: Notify,
    look_ups: LookUps,
    pub(crate) known_values: Mutex<KnownValues>,
    /// Set when another gateway reports messages that this one has missed.
    pub(crate) has_missed: AtomicBool,
    /// Set when another gateway reports that it has published the will of a client of this one.
    pub(crate) has_wrong_will: AtomicBool,
    /// Whether persistent sessions have got this node's own messages without a durable copy. More of those may be unsent, and
    /// the next durable copy must not overtake them.
    pub(crate) has_live_only: AtomicBool,
    /// Number of this node's messages that were declined because they would have overtaken its stored ones.
    pub(crate) declined: AtomicU64,
    /// Locked while a message with a position is queued, so that its two copies cannot interleave.
    cursors: Mutex<Cursors>,
    pub(crate) resendable: Arc<Mutex<ResendableMessages>>,
    legacy_series: Mutex<TopicSeries>,
    /// Whether a gateway of an older release is in the mesh.
    pub(crate) has_older: Arc<AtomicBool>,
}

/// Keeps a mesh subscription alive until it is dropped.
pub(crate) enum Interest {
    /// Shared by all sessions with this pattern.
    Plain {
        pattern: Pattern,
        cell: Arc<OnceCell<Vec<FeedInterest>>>,
    },
    Group {
        _membership: Membership,
    },
}

impl Router {
    /// Creates a router and spawns its task. Must be called on the gateway's runtime.
    pub(crate) fn new(node: Node, routed: RoutedSlots) -> Arc<Self> {
        let feed = node.feed(&FEED);
        let router = Arc::new(Self {
            feed: feed.handle().partial(),
            overflowed: Notify::new(),
            resumed_at: Mutex::new(Some(Moment::ago(CATCH_UP_TIME))),
            audiences: Mutex::default(),
            interests: Mutex::default(),
            similar: Mutex::default(),
            groups: Arc::new(Groups::new(node.clone())),
            group_left: Notify::new(),
            look_ups: LookUps::default(),
            known_values: Mutex::new(KnownValues::new()),
            has_missed: AtomicBool::new(false),
            has_wrong_will: AtomicBool::new(false),
            has_live_only: AtomicBool::new(false),
            declined: AtomicU64::new(0),
            cursors: Mutex::default(),
            resendable: Arc::new(Mutex::new(ResendableMessages::restore(routed))),
            legacy_series: Mutex::default(),
            has_older: Arc::default(),
            namespace: Namespace::of(&node),
            node,
        });
        tokio::spawn(boxed(router.clone().run(feed)));
        router
    }

    async fn run(self: Arc<Self>, mut feed: Feed) {
        let mut messages = Vec::with_capacity(BATCH);
        let mut reported = 0;
        while feed.recv_many(&mut messages, BATCH).await > 0 {
            let lost = self.lost();
            if lost > reported {
                reported = lost;
                self.overflowed.notify_one();
            }
            let is_batch = messages.len() > 1;
            for mut message in messages.drain(..) {
                self.namespace.localize(&mut message);
                self.route(&message);
            }
            // Let the connections write a batch before routing more. Yielding costs a system call, which would add
            // to the latency of a single message.
            if is_batch { yield_now().await } else { consume_budget().await }
        }
    }

    /// Returns the number of QoS 1 and 2 messages that were dropped before routing, because the feed was full.
    pub(crate) fn lost(&self) -> u64 {
        self.feed.evicted_awaited()
    }

    /// Waits for the messages that are in the feed now, and returns `false` if the router is stalled.
    pub(crate) async fn flush(&self) -> bool {
        let end = self.feed.queued().end;
        let begun = Moment::now();
        while self.feed.queued().start < end && begun.elapsed() < STALL_TIMEOUT {
            sleep(CATCH_UP_TIME).await;
        }
        self.feed.queued().start >= end
    }

    /// Returns the sessions that subscribe to `topic`.
    pub(crate) fn audience(&self, topic: &Name) -> Arc<[Recipient]> {
        self.audiences.lock().of(topic)
    }

    /// Routes a live message.
    fn route(&self, message: &Message) {
        let audience = self.audience(&message.topic);
        let me = self.node.node_id();
        let position = OutboxPosition::of(message, &me);
        let is_stored =
            |it: &OutboxPosition| it.copy != DurableCopy::None || self.is_stored_later(message, &audience);
        let Some(position) = position.filter(is_stored) else {
            if message.is_awaited() && message.publisher == me && audience.iter().any(Recipient::is_durable) {
                // The outbox had no room for the message, so its publisher has to send it again.
                if self.cursors.lock().awaits_own(&me) {
                    self.declined.fetch_add(1, Relaxed);
                    message.clone().decline();
                    self.record(message, Subscribers::Live);
                    queue(message, None, audience.iter().filter(|recipient| !recipient.is_durable()));
                    return;
                }
                self.has_live_only.store(true, Relaxed);
            }
            // The outbox skips a message whose id it knows. Sessions recognise that by the position of its first copy.
            let first =
                message.id().and_then(|_| self.resendable.lock().position_of(Routed::of(message).0.key()));
            let position = first.or_else(|| position.map(|it| self.position(message, it, false)));
            self.record(message, Subscribers::All);
            queue(message, position.filter(|_| !self.has_older.load(Relaxed)), audience.iter());
            return;
        };
        let mut cursors = self.cursors.lock();
        let is_next = cursors.is_next(&message.publisher, position)
            && congested(&audience, message).is_none()
            && !self.may_have_aged(message)
            && !self.may_overtake_backlog(position);
        if is_next {
            // This node's own messages are chained by sequence number.
            let copy =
                if message.publisher == me { DurableCopy::Queued(position.sequence) } else { position.copy };
            cursors.advance(message.publisher, OutboxPosition { copy, ..position });
        } else if message.publisher == me && audience.iter().any(Recipient::is_durable) {
            cursors.own_ignored = Some(position);
        }
        self.record(message, if is_next { Subscribers::All } else { Subscribers::Live });
        let recipients = audience.iter().filter(|recipient| is_next || !recipient.is_durable());
        let routed = queue(message, Some(self.position(message, position, is_next)), recipients);
        self.record_resendable(message, routed.filter(|_| is_next));
    }

    /// Records a message with an id that persistent sessions have got from its publisher, in case another copy follows.
    fn record_resendable(&self, message: &Message, routed: Option<Arc<Routed>>) {
        if let Some(routed) = routed.filter(|_| message.id().is_some()) {
            self.resendable.lock().record(&routed);
        }
    }

    /// Returns whether a message is its publisher's first for this board, which may have to follow those for a replaced one.
    fn may_overtake_backlog(&self, position: OutboxPosition) -> bool {
        let operator = self.node.operator();
        // A board that has only just failed still counts as another gateway of the scope.
        let has_other_board = || operator.scope().is_some_and(|scope| scope.members().len() > 1);
        position.copy == DurableCopy::Queued(1) && (has_other_board() || operator.proxy().is_replacement())
    }

    /// Returns whether an expiring message may have been held up in transit, which only its durable copy measures. A wrong
    /// clock therefore costs time, but no message.
    fn may_have_aged(&self, message: &Message) -> bool {
        let is_recent = |at| self.node.operator().proxy().unix_time().abs_diff(at).as_secs() == 0;
        message.headers.get(EXPIRES).is_some()
            && message.publisher != self.node.node_id()
            && message.time.is_some_and(|time| !is_recent(Duration::from_millis(time.at.0)))
    }

    /// Returns whether a publisher that does not know this board yet may have queued a message for the one it replaces.
    fn is_queued_for_predecessor(&self, message: &Message) -> bool {
        let operator = self.node.operator();
        let Some(scope) = operator.scope() else { return false };
        let is_queued =
            |board| OutboxPosition::of(message, &board).is_some_and(|it| it.copy != DurableCopy::None);
        // Until it has joined, a board does not know its predecessor.
        self.node.arrived().now_or_never().is_none()
            || operator.proxy().is_replacement() && scope.members().into_iter().any(is_queued)
    }

    /// Returns whether the publisher is going to send a durable copy of a live message, after those of its earlier ones.
    fn is_stored_later(&self, message: &Message, audience: &[Recipient]) -> bool {
        let me = self.node.node_id();
        let is_pending = || OutboxPosition::is_unrouted(message) || self.is_queued_for_predecessor(message);
        if message.publisher == me || self.has_older.load(Relaxed) || !is_pending() {
            return false;
        }
        let operator = self.node.operator();
        let realm = self.node.realm();
        let topic = self.namespace.key(&message.topic);
        // A new board's first persistent session gets messages while the durable subscription is still being created.
        let is_being_created = || {
            audience.iter().any(Recipient::is_durable)
                && operator.is_outbox_persistent()
                && operator.proxy().is_replacement()
        };
        (operator.local_backlog(&realm, GATEWAY_SUBSCRIPTION).is_some() || is_being_created())
            && operator.allows(&Principal::Node(me), &realm, Right::Durable, topic.as_str())
    }

    /// Routes a message from the gateway's durable subscription. Waits for clients that are catching up.
    pub(crate) async fn route_durable(&self, message: &Message) {
        let Some(position) = OutboxPosition::of(message, &self.node.node_id()) else { return };
        // A message from the backlog for another gateway may arrive after later ones.
        let is_adopted = position.copy.is_adopted();
        while is_adopted || !self.cursors.lock().has_passed(&message.publisher, position) {
            if is_adopted {
                // A session may have the message already, and must not drop another one to store it twice.
                for recipient in self.audience(&message.topic).iter() {
                    if let Some(scan) = recipient.session.scan_backlog() {
                        scan.await;
                    }
                }
            }
            let audience = self.audience(&message.topic);
            if let Some(session) = congested(&audience, message) {
                *self.resumed_at.lock() = None;
                session.make_room().await;
                *self.resumed_at.lock() = Some(Moment::now());
                continue;
            }
            let mut cursors = self.cursors.lock();
            let Some(arrival) = cursors.take_durable(message.publisher, position) else { return };
            let is_recipient = |it: &&Recipient| {
                it.is_durable() && (arrival == Arrival::Direct || it.session.takes_adopted(message, arrival))
            };
            if arrival != Arrival::Repeated || audience.iter().any(|it| is_recipient(&it)) {
                if message.publisher != self.node.node_id() {
                    self.known_values.lock().backlog_arrived();
                }
                self.record(message, Subscribers::Durable);
                let position = self.position(message, position, arrival == Arrival::Direct);
                let routed = queue(message, Some(position), audience.iter().filter(is_recipient));
                self.record_resendable(message, routed.filter(|_| !is_adopted));
            }
            return;
        }
    }

    /// Waits until no session holds up the durable subscription, and its current messages are routed or have stalled.
    pub(crate) async fn caught_up(&self) {
        let backlog = || self.node.operator().local_backlog(&self.node.realm(), GATEWAY_SUBSCRIPTION);
        let end = backlog().map_or(0, |backlog| backlog.matched);
        let mut last_position = 0;
        let mut progressed_at = Moment::now();
        loop {
            let position = backlog().map_or(end, |backlog| backlog.delivered);
            let is_held_up = self.resumed_at.lock().is_none_or(|at| at.elapsed() < CATCH_UP_TIME);
            if std::mem::replace(&mut last_position, position) != position || is_held_up {
                progressed_at = Moment::now();
            }
            if !is_held_up && (position >= end || progressed_at.elapsed() >= STALL_TIMEOUT) {
                return;
            }
            sleep(CATCH_UP_TIME).await;
        }
    }

    /// Resets the publisher cursors, since positions restart when the durable subscription is recreated.
    pub(crate) fn reset_cursors(&self) {
        *self.cursors.lock() = Cursors::default();
    }

    /// Records that publishers may have withheld messages from this gateway.
    pub(crate) fn interrupt_series(&self) {
        *self.legacy_series.lock() = TopicSeries::default();
    }

    /// Records a message that is about to be queued, if it sets or clears a retained value.
    fn record(&self, message: &Message, subscribers: Subscribers) {
        if has_retain_flag(message) {
            self.known_values.lock().delivered(&message.topic, Some(message), subscribers);
        }
    }

    /// Converts the position of a message. `is_next` means that it follows the publisher's previous one for this gateway.
    fn position(&self, message: &Message, position: OutboxPosition, is_next: bool) -> Position {
        let mut position =
            Position::new(&message.publisher, position, OutboxPosition::series_of(message).collect());
        if is_next {
            self.legacy_series.lock().complete(&mut position, &message.topic);
        }
        position
    }

    /// Subscribes a session, replacing its earlier subscription to the same pattern. Returns once the mesh
    /// subscription is active.
    pub(crate) async fn subscribe(
        &self,
        session: Arc<dyn Subscriber>,
        subscription: &Arc<Subscription>,
    ) -> Result<Interest, Error> {
        if let Some(group) = &subscription.group {
            let membership = self.groups.join(group, &session, subscription).await?;
            return Ok(Interest::Group { _membership: membership });
        }
        let by_prefix = self.node.operator().config().gateway.merge_filters;
        let wider = self.similar.lock().wider(&subscription.pattern, by_prefix);
        let interest = match wider.filter(|wider| self.check_whole(wider).is_ok()) {
            // Fall back to the exact pattern if this fails.
            Some(wider) => match self.subscribe_feed(&wider).await {
                Ok(interest) => interest,
                Err(_) => self.subscribe_feed(&subscription.pattern).await?,
            },
            None => self.subscribe_feed(&subscription.pattern).await?,
        };
        self.put(session, subscription);
        Ok(interest)
    }

    /// Checks that this node may subscribe to all of `pattern`. [`subscribe`](Self::subscribe) also accepts a part.
    pub(crate) fn check_whole(&self, pattern: &Pattern) -> Result<(), Error> {
        let peer = self.node.node_id();
        let realm = self.node.realm();
        for pattern in self.namespace.mesh_patterns(pattern)? {
            if !self.node.operator().allows(
                &Principal::Node(peer),
                &realm,
                Right::Subscribe,
                pattern.as_str(),
            ) {
                let access = Access { peer, realm: &realm, action: Action::Subscribe(pattern.as_str()) };
                return Err(Error::Subscribe(access.forbidden().into()));
            }
        }
        Ok(())
    }

    /// Subscribes the feed to `pattern` unless it is already subscribed.
    async fn subscribe_feed(&self, pattern: &Pattern) -> Result<Interest, Error> {
        let (shared, cell) = self.interest(pattern);
        if !cell.initialized() {
            let announcing = announce(self.node.clone(), self.feed.clone(), pattern.clone(), cell.clone());
            if let Ok(Ok(Err(error))) = timeout(ANNOUNCE_TIMEOUT, tokio::spawn(boxed(announcing))).await {
                drop(cell);
                self.forget(pattern);
                return Err(error);
            }
        }
        Ok(Interest::Plain { pattern: shared, cell })
    }

    /// Routes the feed's matching messages to a session, without subscribing in the mesh.
    pub(crate) fn put(&self, session: Arc<dyn Subscriber>, subscription: &Arc<Subscription>) {
        if subscription.group.is_none() {
            self.audiences.lock().add(&session, subscription);
        }
    }

    /// Returns the copy of `pattern` that its sessions share, and the cell that holds the feed's subscription to it.
    fn interest(&self, pattern: &Pattern) -> (Pattern, Arc<OnceCell<Vec<FeedInterest>>>) {
        let mut interests = self.interests.lock();
        if let Some((shared, cell)) = interests.get_key_value(pattern)
            && let Some(cell) = cell.upgrade()
        {
            return (shared.clone(), cell);
        }
        let new = Arc::default();
        if interests.insert(pattern.clone(), Arc::downgrade(&new)).is_none() {
            self.similar.lock().add(pattern);
        }
        (pattern.clone(), new)
    }

    /// Removes a session's subscription.
    pub(crate) fn unsubscribe(
        &self,
        session: SessionId,
        subscription: &Subscription,
        interest: Option<Interest>,
    ) {
        if subscription.group.is_some() {
            self.group_left.notify_one();
            return;
        }
        self.audiences.lock().remove(session, &subscription.pattern);
        if let Some(Interest::Plain { pattern, cell }) = interest {
            drop(cell);
            self.forget(&pattern);
        }
    }

    /// Removes the entry for `pattern` if no session uses it.
    fn forget(&self, pattern: &Pattern) {
        let mut interests = self.interests.lock();
        if interests.get(pattern).is_some_and(|interest| interest.strong_count() == 0) {
            interests.remove(pattern);
            self.similar.lock().remove(pattern);
        }
    }

    /// Looks up the retained values for an active subscription.
    pub(crate) async fn retained(&self, pattern: &Pattern) -> Result<Arc<RetainedValues>, Error> {
        self.look_ups.find(pattern, &self.known_values, || self.current_values(pattern)).await
    }

    /// Looks up retained values. After an outage, waits for the store to catch up with the messages that are already routed.
    async fn current_values(&self, pattern: &Pattern) -> Result<macula::pubsub::RetainedLookup, Error> {
        let mut delay = CATCH_UP_TIME;
        loop {
            let found = self.namespace.retained(&self.node, &self.feed, pattern).await?;
            let is_outdated = {
                let known = self.known_values.lock();
                known.is_receiving_backlog() && found.values.iter().any(|value| known.is_overtaken(value))
            };
            // The clients of a site must not wait for its uplink. A refresh corrects their values.
            if !is_outdated || delay > REPAIR_DELAY_MAX || self.node.operator().scope().is_some() {
                return Ok(found);
            }
            sleep(delay).await;
            delay *= 2;
        }
    }
}

/// Queues a message, and returns the form that the recipients share, if there are any.
fn queue<'a>(
    message: &Message,
    position: Option<Position>,
    recipients: impl Iterator<Item = &'a Recipient>,
) -> Option<Arc<Routed>> {
    let mut recipients = recipients.peekable();
    recipients.peek()?;
    let (routed, qos) = Routed::received(message);
    let routed = Arc::new(match position {
        Some(position) => routed.at(position),
        None => routed,
    });
    for recipient in recipients {
        recipient.session.push(recipient, recipient.incoming(&routed, qos, message), message);
    }
    Some(routed)
}

/// Returns a congested session, if any. The message stays in the durable subscription until that session has room.
fn congested<'a>(audience: &'a [Recipient], message: &Message) -> Option<&'a dyn Subscriber> {
    let mut sessions = audience.iter().filter(|it| it.is_reliable()).map(|recipient| &*recipient.session);
    sessions.find(|session| session.is_congested(message.payload.len()) && session.may_read(&message.topic))
}

/// Fills `cell` with the feed's subscription to `pattern`. Retries while the directory is unreachable and a session
/// still uses the cell.
async fn announce(
    node: Node,
    feed: FeedHandle,
    pattern: Pattern,
    cell: Arc<OnceCell<Vec<FeedInterest>>>,
) -> Result<(), Error> {
    let subscribe = |pattern: Pattern| {
        let node = &node;
        let feed = &feed;
        let cell = &cell;
        async move {
            loop {
                // Start the delay now, so that a slow attempt is retried immediately. The feed only receives
                // local messages while an attempt is running.
                let pause = sleep(ANNOUNCE_INTERVAL);
                match node.subscribe_into(feed, node.realm(), pattern.as_str()).await {
                    Err(Error::Subscribe(SubscribeError::Directory(DirectoryError::Unreachable {
                        ..
                    }))) if Arc::strong_count(cell) > 1 => pause.await,
                    result => return result,
                }
            }
        }
    };
    let namespace = Namespace::of(&node);
    cell.get_or_try_init(|| namespace.for_each_pattern(&pattern, subscribe)).await.map(drop)
}
