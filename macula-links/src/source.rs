//! The subscription that supplies a link's outgoing messages.
//!
//! It is durable if the node has a data directory and the policy allows it. Otherwise it is an ordinary feed.

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt as _, StreamExt as _};
use macula::authorization::Right;
use macula::pubsub::durable::{Delivery, DurableError, DurableSubscription, Span, SpanTracker};
use macula::pubsub::proxy::expiry;
use macula::pubsub::{Feed, FeedInterest, Pattern, SubscribeOptions};
use macula::{Error, Message};
use macula_proto::report;
use tokio::time::Instant;

use crate::context::LinkContext;
use crate::lifetime;
use crate::path::Stamp;
use crate::progress::spans_of;
use crate::status::SubscriptionRef;
use crate::{legacy, subscriptions};

/// Maximum number of messages fetched at a time.
pub(crate) const BATCH: usize = 256;

/// Soft limit on the size of a batch read from disk.
const BATCH_BYTES: usize = 1024 * 1024;

/// A message that the other mesh has not confirmed.
///
/// Dropping it declines the message, so that a link that stops does not acknowledge anything.
pub(crate) struct Unconfirmed {
    pub(crate) message: Message,
    /// Whether the publisher requested an acknowledgement. Stored here because declining the message clears its flag.
    pub(crate) is_awaited: bool,
    /// Whether the message is in the backlog of the durable subscription.
    pub(crate) is_stored: bool,
    /// The positions that the message completes, if it is stored and a bridge with failover has to forward it.
    pub(crate) spans: Vec<Span>,
    fetched: Instant,
    /// The time for which the message had been queued when it was fetched.
    age: Duration,
    /// The time until its expiry at that moment.
    lifetime: Option<Duration>,
}

/// A link's subscription, which is reopened as needed when the policy changes.
pub(crate) struct Source {
    link: Arc<LinkContext>,
    subscription: Subscription,
    /// Result of [`may_store`] when the subscription was opened.
    may_store: bool,
    /// Whether the subscription is only kept until its backlog has been sent.
    is_draining: bool,
    /// The policy generation at which `may_store` was last checked.
    policy_generation: u64,
    /// The error that requires the subscription to be reopened, if any.
    failure: Option<String>,
    /// Sequence number of the last durable message that was fetched or reported as missing.
    position: u64,
    /// Number of feed drops already added to the link's status.
    lagged: u64,
    /// Whether retained-value updates may have been missed, because the subscription is new or had a gap.
    has_gap: bool,
    spans: SpanTracker,
}

enum Subscription {
    Durable(BoxStream<'static, Item>),
    Memory { feed: Feed, _interests: Vec<FeedInterest> },
}

enum Item {
    /// A delivery, with its age if it is a message.
    Stored(Result<Delivery, DurableError>, Duration),
    /// A message from a member that has no outbox.
    Live(Unconfirmed),
}

impl Source {
    /// Subscribes to the topics that the link sends, or resumes its durable subscription.
    pub(crate) async fn open(link: &Arc<LinkContext>) -> Result<Self, Error> {
        let LinkContext { hub, realm, name, is_transient, scope, permit, status, .. } = &**link;
        let policy_generation = hub.node.operator().policy_generation();
        let may_store = may_store(link);
        let backlog = hub.node.operator().local_backlog(realm, name);
        let existed = backlog.is_some();
        // Messages that were queued under earlier settings are still sent.
        let has_leftovers = scope.queued().is_empty() && backlog.is_some_and(|backlog| backlog.messages > 0);
        let patterns = if has_leftovers { &scope.sent } else { scope.queued() };
        let durable = match patterns.split_first() {
            None => None,
            Some(_) if !hub.node.operator().is_outbox_persistent() => {
                warn_not_durable(link, "the node has no data directory");
                None
            }
            // Queue in memory. A durable subscription would acknowledge messages that the peer cannot request
            // after a restart.
            Some(_) if *is_transient => {
                warn_not_durable(link, "the dialling node has no data directory, or runs an older release");
                None
            }
            Some(_) if !may_store => {
                warn_not_durable(
                    link,
                    "the policy must grant `subscribe` and `durable` for the link's topics",
                );
                None
            }
            Some((first, others)) => match subscribe_durably(link, first, others).await {
                Ok(subscription) => Some(subscription),
                // Do not fall back to memory, since new messages would overtake the existing backlog.
                Err(error) if existed => return Err(error),
                Err(error) => {
                    warn_not_durable(link, &error.to_string());
                    None
                }
            },
        };
        let is_durable = durable.is_some();
        let subscription = match durable {
            Some(subscription) => {
                let live = legacy::messages(link).map(Item::Live);
                Subscription::Durable(stream::select(deliveries(subscription), live).boxed())
            }
            None => {
                let subscribed = subscribe_live(link, scope.queued()).await;
                subscriptions::release(hub, realm, name).await;
                let (feed, interests) = subscribed?;
                Subscription::Memory { feed, _interests: interests }
            }
        };
        status.set_subscription(is_durable.then(|| SubscriptionRef {
            node: hub.node.clone(),
            realm: realm.clone(),
            name: name.clone(),
        }));
        Ok(Self {
            link: link.clone(),
            subscription,
            may_store,
            is_draining: may_store && !permit.may_store(),
            policy_generation,
            failure: None,
            position: 0,
            lagged: 0,
            has_gap: !(is_durable && existed),
            spans: SpanTracker::default(),
        })
    }

    pub(crate) const fn is_durable(&self) -> bool {
        matches!(self.subscription, Subscription::Durable(_))
    }

    /// Returns whether the durable subscription has been deleted. Otherwise, only a fetch would detect this.
    pub(crate) fn is_deleted(&self) -> bool {
        self.is_durable()
            && self.link.hub.node.operator().local_backlog(&self.link.realm, &self.link.name).is_none()
    }

    /// Returns whether the subscription was created or has reported a gap since the last call.
    pub(crate) fn take_gap(&mut self) -> bool {
        std::mem::take(&mut self.has_gap)
    }

    /// Returns the sequence number of the last durable message that was fetched.
    pub(crate) const fn position(&self) -> u64 {
        self.position
    }

    /// Returns the position at which the current backlog ends, or 0 if there is none.
    pub(crate) fn backlog_end(&self) -> u64 {
        let backlog = self.link.hub.node.operator().local_backlog(&self.link.realm, &self.link.name);
        backlog
            .filter(|backlog| self.is_durable() && backlog.messages > 0)
            .map_or(0, |backlog| backlog.matched)
    }

    /// Fails if the subscription must be opened again, because it broke or the policy has changed.
    pub(crate) fn check(&mut self) -> Result<(), String> {
        let generation = self.link.hub.node.operator().policy_generation();
        let has_new_policy = std::mem::replace(&mut self.policy_generation, generation) != generation;
        if has_new_policy {
            self.is_draining = self.may_store && !self.link.permit.may_store();
        }
        if (has_new_policy || self.is_draining) && may_store(&self.link) != self.may_store {
            self.failure = Some("the right to queue the link's messages on disk has changed".into());
        }
        self.failure.clone().map_or(Ok(()), Err)
    }

    /// Waits for more messages. Returns an empty batch after a gap or a [failure](Self::check). Cancel-safe.
    pub(crate) async fn fetch(&mut self) -> Vec<Unconfirmed> {
        let subscription = match &mut self.subscription {
            Subscription::Durable(subscription) => subscription,
            Subscription::Memory { feed, .. } => {
                let mut messages = Vec::new();
                if feed.recv_many(&mut messages, BATCH).await == 0 {
                    // The node is shutting down.
                    return std::future::pending().await;
                }
                let lagged = feed.lagged();
                self.link.status.dropped(lagged - std::mem::replace(&mut self.lagged, lagged));
                return messages.into_iter().map(|message| Unconfirmed::new(message, false)).collect();
            }
        };
        let mut fetched = Vec::new();
        let mut next = subscription.next().await;
        let mut bytes = 0;
        let stamp = self.link.progress.is_some().then(|| Stamp::of(&self.link.name));
        while let Some(delivery) = next.take() {
            match delivery {
                Item::Live(message) => fetched.push(message),
                Item::Stored(Ok(Delivery::Message(message)), age) => {
                    self.position = self.position.max(message.sequence);
                    bytes += message.payload.len();
                    let mut held = Unconfirmed::new(message, true);
                    held.age = age;
                    if stamp.as_ref().is_some_and(|stamp| !stamp.is_on(&held.message.headers)) {
                        let positions = spans_of(&held.message, &self.link.scope.sent);
                        held.spans = positions.map(|at| self.spans.advance(at.source, at.last)).collect();
                    }
                    fetched.push(held);
                    if fetched.len() < BATCH && bytes < BATCH_BYTES {
                        next = subscription.next().now_or_never().flatten();
                    }
                }
                Item::Stored(Ok(Delivery::Gap(gap)), _) => {
                    self.position += gap.messages;
                    self.has_gap = true;
                    self.spans.reset();
                    self.link.status.missed(gap.messages);
                    report!(
                        self.link.hub.events,
                        Warn,
                        "link_dropped",
                        "messages for another mesh were dropped from a durable queue",
                        link = self.link.status.name(),
                        messages = gap.messages
                    );
                }
                Item::Stored(Err(error), _) => {
                    self.failure = Some(format!("the link's queue failed: {error}"));
                }
            }
        }
        fetched
    }

    /// Drains the messages buffered in memory, which would otherwise be lost when the subscription is dropped.
    pub(crate) fn into_remaining(mut self) -> Vec<Unconfirmed> {
        let mut messages = Vec::new();
        if let Subscription::Memory { feed, .. } = &mut self.subscription {
            while feed.recv_many(&mut messages, BATCH).now_or_never().is_some_and(|count| count > 0) {}
        }
        messages.into_iter().map(|message| Unconfirmed::new(message, false)).collect()
    }
}

impl Unconfirmed {
    pub(crate) fn new(message: Message, is_stored: bool) -> Self {
        Self {
            is_awaited: message.is_awaited(),
            lifetime: lifetime::of(&message),
            message,
            is_stored,
            spans: Vec::new(),
            fetched: Instant::now(),
            age: Duration::ZERO,
        }
    }

    /// Returns the time until the message expires, if it does.
    pub(crate) fn lifetime(&self) -> Option<Duration> {
        Some(expiry::remaining(self.lifetime?, self.fetched.elapsed()))
    }

    /// Returns the time since the message was queued.
    pub(crate) fn age(&self) -> Duration {
        self.age + self.fetched.elapsed()
    }

    /// Removes the message from the queue. `is_taken` is reported to a publisher that is still waiting.
    pub(crate) fn finish(mut self, is_taken: bool) {
        if is_taken || self.is_stored {
            self.message.acknowledge();
        }
    }
}

impl Drop for Unconfirmed {
    fn drop(&mut self) {
        self.message.decline();
    }
}

/// Returns whether the link may queue on disk. An existing queue goes on storing the topics that remain allowed. Without
/// the `durable` right, it is kept until it is empty, because its messages have been acknowledged.
fn may_store(link: &LinkContext) -> bool {
    let backlog = || link.hub.node.operator().local_backlog(&link.realm, &link.name);
    link.permit.may_store()
        || backlog().is_some_and(|it| {
            it.parked.is_none() && (it.messages > 0 || link.permit.all_have(Right::Durable))
        })
}

async fn subscribe_durably(
    link: &LinkContext,
    first: &Pattern,
    others: &[Pattern],
) -> Result<DurableSubscription, Error> {
    let mut options = SubscribeOptions::default().durable(&link.name)?.with_patterns(others.iter().cloned());
    options.backlog_bytes_max = link.scope.queue.bytes_max;
    options.when_full = link.scope.queue.when_full;
    options.is_acknowledged_only = link.scope.queue.is_acknowledged_only;
    options.user = link.permit.user().map(String::from);
    link.hub.node.subscribe_durable(link.realm.clone(), first.as_str(), options).await
}

/// Wraps a subscription in a stream, which keeps a disk read running when a fetch is cancelled. Otherwise steady
/// incoming traffic would restart the read forever.
fn deliveries(subscription: DurableSubscription) -> BoxStream<'static, Item> {
    let next = |mut subscription: DurableSubscription| async move {
        let delivery = subscription.recv().await;
        Some((Item::Stored(delivery, subscription.age_of_latest()), subscription))
    };
    stream::unfold(subscription, next).boxed()
}

/// Subscribes a new feed to some of the topics that the link sends.
pub(crate) async fn subscribe_live(
    link: &LinkContext,
    patterns: &[Pattern],
) -> Result<(Feed, Vec<FeedInterest>), Error> {
    let node = &link.hub.node;
    let config = node.operator().config();
    let limit = |limit: usize| NonZeroUsize::new(limit).unwrap_or(NonZeroUsize::MIN);
    let feed = node.feed(&SubscribeOptions {
        queue_messages: limit(config.gateway.queue_messages_max),
        queue_bytes: limit(config.gateway.queue_bytes_max),
        ..SubscribeOptions::default()
    });
    let mut interests = Vec::new();
    for pattern in patterns {
        interests.push(node.subscribe_into(feed.handle(), link.realm.clone(), pattern.as_str()).await?);
    }
    Ok((feed, interests))
}

fn warn_not_durable(link: &LinkContext, reason: &str) {
    if link.status.is_first_warning() {
        report!(
            link.hub.events,
            Warn,
            "link_not_durable",
            "a link queues its messages in memory, so a restart or a long outage loses them",
            link = link.status.name(),
            reason = reason
        );
    }
}
