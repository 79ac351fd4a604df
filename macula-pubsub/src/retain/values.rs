//! Publishing, clearing and looking up retained values.
//!
//! ```text
//!   publish_retained ─▶ store with a later timestamp, add to the index ─▶ publish as usual
//!   subscribe_with_retained ─▶ subscribe ─▶ look up the values ─▶ queue them first
//! ```
//!
//! A value is stored before it is published, and looked up only after the subscription is active. A
//! concurrent subscriber therefore receives it live, from the lookup, or both, and the mailbox removes
//! duplicates.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use macula_dht::{Announced, Directory, DirectoryError, Found, Record};
use macula_proto::erase::boxed;
use macula_proto::sort::CollectTree as _;
use macula_proto::{Access, Action, Key, Name, NodeId, Realm, UnixMillis};
use macula_transport::Transport;
use macula_transport::tasks::TaskSet;
use tokio::task::JoinError;
use tokio::time::Instant;

use super::Retainer;
use super::digest::LargeValue;
use crate::deliver::coverage::Coverage;
use crate::message::Content;
use crate::metrics::RefuseReason;
use crate::options::SendOptions;
use crate::pubsub::PubSub;
use crate::retain::keys::{
    RETAINED_BYTES_MAX, RetainedFull, RetainedValue, index_at, read_shard, retained_at,
};
use crate::retain::large::{DeferredValue, LOADED_BYTES_MAX, RetainedLookup};
use crate::retain::last_value::{Claim, Rank, TooLarge, last_claim, last_value};
use crate::{
    Acknowledged, FeedHandle, Message, Pattern, Payload, PublishError, PublishOptions, Published,
    RetainError, SubscribeError, SubscribeOptions, Subscription, sealed,
};

/// Maximum number of concurrent lookups.
const LOOKUPS_MAX: usize = 16;

/// Maximum number of topics looked up for one pattern.
const TOPICS_READ_MAX: usize = 10_000;

/// Result of publishing a retained message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retained {
    /// Delivery counts for the live message.
    pub published: Published,
    /// Number of nodes that store the value.
    pub holders: usize,
}

/// A retained value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RetainedMessage {
    /// The topic on which the value was published.
    pub topic: Name,
    /// The content, with its type and headers.
    pub payload: Payload,
    /// The node that published and signed the value.
    pub publisher: NodeId,
}

/// Result of looking up retained values.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RetainedFound {
    /// The last value of each topic, sorted by topic.
    pub values: Vec<RetainedMessage>,
    /// Number of lookups that failed, timed out or were incomplete. If nonzero, values may be missing or
    /// stale.
    pub failed: usize,
}

/// A value that has been stored but not yet published.
pub(super) struct RetainOutcome {
    pub(super) payload: Payload,
    /// Sequence number of the stored value.
    pub(super) number: u64,
    /// Number of nodes that store the value, or the error from storing it.
    pub(super) holders: Result<usize, DirectoryError>,
}

/// Internal form of [`RetainedFound`].
#[derive(Default)]
pub(super) struct Values {
    pub(super) contents: Vec<Content>,
    /// The values whose payloads have not been loaded.
    pub(super) large: Vec<Arc<LargeValue>>,
    pub(super) failed: usize,
}

impl Values {
    /// Selects the winning value of each topic.
    pub(super) fn of_claims(claims: &BTreeMap<Name, Vec<Claim>>, failed: usize) -> Self {
        let mut values = Self { failed, ..Self::default() };
        for claim in claims.values().filter_map(|claims| last_claim(claims.iter())) {
            values.add(claim.value.clone(), claim.large.clone());
        }
        values
    }

    fn into_lookup(self, feed: &FeedHandle, pattern: &Pattern) -> RetainedLookup {
        let subscription = feed.id();
        let message =
            |content: &Content| Message { is_retained: true, ..content.to_message(subscription, pattern) };
        let defer = |value| DeferredValue::new(value, subscription, pattern);
        RetainedLookup {
            values: self.contents.iter().map(message).collect(),
            deferred: self.large.into_iter().map(defer).collect(),
            failed: self.failed,
        }
    }

    /// Adds the value of a claim, if it has one.
    pub(super) fn add(&mut self, content: Option<Content>, large: Option<Arc<LargeValue>>) {
        match large {
            Some(large) => self.large.push(large),
            None => self.contents.extend(content),
        }
    }
}

impl<T: Transport, D: Directory> PubSub<T, D> {
    /// Publishes a message and stores it as the topic's last value, for later calls to
    /// [`subscribe_with_retained`](Self::subscribe_with_retained).
    ///
    /// The value replaces any previous one, regardless of its publisher, and remains until it is replaced or
    /// cleared. With a [`LastValues`](Self::set_retained_store) store, it may have up to
    /// [`STORED_PAYLOAD_BYTES_MAX`](crate::STORED_PAYLOAD_BYTES_MAX) bytes, or as many as any message if the
    /// store [supports that](crate::LastValues::stores_large_payloads).
    ///
    /// Without a store, the directory nodes closest to the topic's key hold the value in memory, and can read
    /// it. They keep it after this process exits and replace lost replicas, but it is lost if all of them
    /// stop at once. Each value is then limited to [`RETAINED_BYTES_MAX`](crate::RETAINED_BYTES_MAX) bytes,
    /// and each node to [`RETAINED_TOPICS_MAX`](crate::RETAINED_TOPICS_MAX) values. The first retain or clear
    /// in a realm takes longer, because it recovers this node's values from before its last restart.
    ///
    /// # Errors
    /// Returns a [`RetainError`]. Nothing has been sent, except after [`Directory`](RetainError::Directory)
    /// and [`Unresolved`](crate::PublishError::Unresolved).
    pub async fn publish_retained(
        &self,
        realm: &Realm,
        topic: &Name,
        payload: Payload,
        options: PublishOptions,
    ) -> Result<Retained, RetainError> {
        self.retain(realm, topic, payload, options, None).await
    }

    /// Like [`publish_retained`](Self::publish_retained), but the value expires after `lifetime`.
    ///
    /// # Errors
    /// Also returns [`RetainError::Lifetime`] if there is no [`LastValues`](Self::set_retained_store) store.
    pub async fn publish_retained_for(
        &self,
        realm: &Realm,
        topic: &Name,
        payload: Payload,
        options: PublishOptions,
        lifetime: Duration,
    ) -> Result<Retained, RetainError> {
        self.retain(realm, topic, payload, options, Some(lifetime)).await
    }

    /// Retains a message, then publishes it like [`publish_acknowledged`](Self::publish_acknowledged).
    /// The `within` timeout starts once the value has been stored.
    ///
    /// # Errors
    /// See [`publish_retained_for`](Self::publish_retained_for).
    pub async fn publish_retained_acknowledged(
        &self,
        realm: &Realm,
        topic: &Name,
        payload: Payload,
        options: PublishOptions,
        lifetime: Option<Duration>,
        within: Duration,
    ) -> Result<Acknowledged, RetainError> {
        let inner = &self.inner;
        self.context.turn.wait_for_topic(topic).await;
        let RetainOutcome { payload, number, holders } =
            inner.retainer.keep(realm, topic, payload, lifetime, self.context.defers_sync).await?;
        let terms = SendOptions { retained_as: number, ..options.into() };
        let route = inner.route(realm, topic);
        let acknowledged = inner.publish_until_taken(route, payload, terms, &self.context, within).await;
        let acknowledged = acknowledged.map_err(PublishError::from)?;
        match holders {
            Ok(_) => Ok(acknowledged),
            Err(error) => {
                let published = Published { peers: acknowledged.taken.len(), ..Published::default() };
                Err(RetainError::Directory { error, published })
            }
        }
    }

    /// Retains a message, then publishes it like [`publish_to_all`](Self::publish_to_all). The value is
    /// stored even if the message is not sent.
    ///
    /// # Errors
    /// See [`publish_retained_for`](Self::publish_retained_for).
    pub async fn publish_retained_to_all(
        &self,
        realm: &Realm,
        topic: &Name,
        payload: Payload,
        options: PublishOptions,
        lifetime: Option<Duration>,
        within: Duration,
    ) -> Result<Acknowledged, RetainError> {
        self.all_or_none()
            .publish_retained_acknowledged(realm, topic, payload, options, lifetime, within)
            .await
    }

    async fn retain(
        &self,
        realm: &Realm,
        topic: &Name,
        payload: Payload,
        options: PublishOptions,
        lifetime: Option<Duration>,
    ) -> Result<Retained, RetainError> {
        let inner = &self.inner;
        self.context.turn.wait_for_topic(topic).await;
        let RetainOutcome { payload, number, holders } =
            inner.retainer.keep(realm, topic, payload, lifetime, self.context.defers_sync).await?;
        let outbox_index = self.context.outbox_index;
        let terms = SendOptions { retained_as: number, outbox_index, ..options.into() };
        let published = inner.publish(inner.route(realm, topic), payload, terms, &self.context).await?;
        match holders {
            Ok(holders) => Ok(Retained { published, holders }),
            Err(error) => Err(RetainError::Directory { error, published }),
        }
    }

    /// Clears a topic's retained value, regardless of its publisher.
    ///
    /// Returns whether there was a value that this node may clear. Clearing another node's value requires
    /// permission to publish on the topic. A node that is cut off from the replicas also clears a value that
    /// it cannot see, and returns `false` in that case.
    ///
    /// # Errors
    /// Fails if the current value could not be looked up, in which case nothing changes, or if the directory
    /// could not be updated, which is retried in the background.
    pub async fn clear_retained(&self, realm: &Realm, topic: &Name) -> Result<bool, DirectoryError> {
        let inner = &self.inner;
        if !inner.core.config.realms.contains(realm) {
            return Ok(false);
        }
        if let Some(shared) = inner.core.shared.get() {
            return inner.retainer.clear_shared(shared, realm, topic, &self.context).await;
        }
        inner.retainer.resume_retained(realm).await?;
        let claims = inner.retainer.claims(realm, topic).await?;
        let existed = last_value(claims.iter()).is_some();
        let is_left = last_value(claims.iter().filter(|claim| claim.publisher != inner.core.me)).is_some();
        let may_clear = inner.core.check(realm, Action::Publish(topic)).is_ok();
        let keys = inner.retainer.retained.with(|table| table.clear(realm, topic));
        inner.core.metrics.retained.set(inner.retainer.retained.with(|table| table.len()) as i64);
        let mut result = Ok(());
        if existed && is_left && may_clear {
            // Without a tombstone, another node's value would reappear.
            let mut content = inner.core.content(realm, topic, Payload::new(""));
            content.sequence = inner.retainer.reserve(realm, topic);
            let record = inner.retainer.rank(&claims).to_tombstone(&content);
            result = inner.retainer.retained.leave(&retained_at(realm, topic), record).await;
        }
        let in_step = inner.retainer.retained.sync_all(keys).await;
        result.and(in_step).map(|_| existed && (may_clear || !is_left))
    }

    /// Returns the retained values of all topics that match `pattern`.
    ///
    /// # Errors
    /// Returns [`SubscribeError::NotInRealm`] or [`SubscribeError::Forbidden`] unless this node may subscribe
    /// to `pattern`.
    pub async fn retained(&self, realm: &Realm, pattern: &Pattern) -> Result<RetainedFound, SubscribeError> {
        let Values { contents, failed, .. } =
            self.inner.retainer.may_find_retained(realm, pattern, Coverage::Whole, usize::MAX).await?;
        let shown = |Content { topic, payload, publisher, .. }| RetainedMessage { topic, payload, publisher };
        Ok(RetainedFound { values: contents.into_iter().map(shown).collect(), failed })
    }

    /// Returns the retained values for a pattern already added to `feed`, sorted by topic, and the number of
    /// failed lookups.
    ///
    /// The caller should forward these values before any live messages, and skip the live messages that a
    /// value [covers](Message::is_covered_by).
    ///
    /// # Errors
    /// See [`retained`](Self::retained).
    pub async fn retained_for(
        &self,
        feed: &FeedHandle,
        realm: &Realm,
        pattern: &Pattern,
    ) -> Result<(Vec<Message>, usize), SubscribeError> {
        let values = self.inner.retainer.may_find_retained(realm, pattern, feed.coverage, usize::MAX).await?;
        let RetainedLookup { values, failed, .. } = values.into_lookup(feed, pattern);
        Ok((values, failed))
    }

    /// Like [`retained_for`](Self::retained_for), but loads only the first few MiB of large values. The caller
    /// passes the others to [`load_retained`](Self::load_retained) when it has room for them.
    ///
    /// # Errors
    /// See [`retained`](Self::retained).
    pub async fn retained_deferring(
        &self,
        feed: &FeedHandle,
        realm: &Realm,
        pattern: &Pattern,
    ) -> Result<RetainedLookup, SubscribeError> {
        let values =
            self.inner.retainer.may_find_retained(realm, pattern, feed.coverage, LOADED_BYTES_MAX).await?;
        Ok(values.into_lookup(feed, pattern))
    }

    /// Like [`retained`](Self::retained), but defers every large value instead of loading it.
    ///
    /// # Errors
    /// See [`retained`](Self::retained).
    pub async fn list_retained(
        &self,
        realm: &Realm,
        pattern: &Pattern,
    ) -> Result<RetainedLookup, SubscribeError> {
        let values = self.inner.retainer.may_find_retained(realm, pattern, Coverage::Whole, 0).await?;
        let feed = self.feed(&SubscribeOptions::default());
        Ok(values.into_lookup(feed.handle(), pattern))
    }

    /// Like [`subscribe`](Self::subscribe), but delivers the [retained](crate::Message::is_retained) values
    /// first, followed by everything published in the meantime.
    ///
    /// [`Subscription::retained`] reports the number of values and failed lookups. Values from the directory
    /// are dropped if they do not fit in the queue, while values from a store are always delivered. Beyond the
    /// first few MiB, large values are loaded one at a time, as the subscriber receives them.
    ///
    /// # Errors
    /// Returns a [`SubscribeError`], in particular if `options` names a queue group. Failed lookups are not
    /// errors.
    pub async fn subscribe_with_retained(
        &self,
        realm: &Realm,
        pattern: Pattern,
        options: SubscribeOptions,
    ) -> Result<Subscription, SubscribeError> {
        if options.group.is_some() {
            return Err(SubscribeError::RetainedInGroup);
        }
        let is_shared = self.inner.core.shared.get().is_some();
        let mut subscription =
            self.subscribe_from(realm, pattern.clone(), options, None, is_shared, Coverage::Whole).await?;
        let Values { contents, large, failed } =
            self.inner.retainer.find_retained(realm, &pattern, LOADED_BYTES_MAX).await;
        subscription.put_retained(&contents, failed);
        if !large.is_empty() {
            let subscriber = subscription.defer_retained(large.len());
            tokio::spawn(boxed(self.inner.retainer.clone().deliver_deferred(subscriber, large)));
        }
        self.inner.core.metrics.retained_delivered.inc_by(subscription.retained().queued as u64);
        Ok(subscription)
    }
}

impl<T: Transport, D: Directory> Retainer<T, D> {
    /// Stores a message as the topic's value, if this node may publish it.
    async fn keep(
        &self,
        realm: &Realm,
        topic: &Name,
        payload: Payload,
        lifetime: Option<Duration>,
        defers_sync: bool,
    ) -> Result<RetainOutcome, RetainError> {
        if let Some(shared) = self.core.shared.get() {
            return self.store_shared(shared, realm, topic, payload, lifetime, defers_sync).await;
        }
        if lifetime.is_some() {
            return Err(RetainError::Lifetime);
        }
        self.core.may_publish(realm, topic, &payload)?;
        self.resume_retained(realm).await.map_err(RetainError::Earlier)?;
        // If the existing values cannot be read, the local clock determines the order.
        let rank = self.rank(&self.claims(realm, topic).await.unwrap_or_default());
        let mut content = self.core.content(realm, topic, payload);
        content.sequence = self.reserve(realm, topic);
        let record = rank.to_record(&content).map_err(|TooLarge(bytes)| RetainError::TooLarge(bytes))?;
        let bytes = self.core.gate.seal(realm, &retained_at(realm, topic), record.clone()).len();
        if bytes > RETAINED_BYTES_MAX {
            return Err(RetainError::TooLarge(bytes));
        }
        let value = RetainedValue::new(content.sequence, record);
        let keys = self.retained.with(|table| table.set(realm, topic, value));
        let keys = keys.map_err(|RetainedFull| RetainError::Full)?;
        self.core.metrics.retained.set(self.retained.with(|table| table.len()) as i64);
        let holders = self.retained.sync_all(keys).await.map(|Announced { holders, .. }| holders);
        Ok(RetainOutcome { payload: content.payload, number: content.sequence, holders })
    }

    /// Reserves a sequence number for a retained value, lower than that of any later message on the topic.
    pub(super) fn reserve(&self, realm: &Realm, topic: &Name) -> u64 {
        loop {
            let route = self.core.routes.get(realm, topic, self.core.clock.now(), &self.core.metrics);
            if let Some(mut order) = route.order() {
                order.last_sequence += 1;
                return order.last_sequence;
            }
        }
    }

    /// Looks up the claims of authorized publishers on a topic in the directory.
    pub(super) async fn claims(&self, realm: &Realm, topic: &Name) -> Result<Vec<Claim>, DirectoryError> {
        let directory = self.core.directory.clone();
        let gate = self.core.gate.clone();
        match sealed::find(directory, gate, realm.clone(), retained_at(realm, topic)).await {
            Ok(found) => Ok(self.read_claims(realm, topic, &found)),
            // Without peers there are no records to find.
            Err(DirectoryError::NoPeers) => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }

    fn read_claims(&self, realm: &Realm, topic: &Name, found: &Found) -> Vec<Claim> {
        let read = |record: &Record| {
            let access = Access { peer: record.announcer.id, realm, action: Action::Publish(topic) };
            let claim = match self.core.gate.check(access) {
                Ok(()) => Claim::read(realm, topic, record).ok_or(RefuseReason::Malformed),
                Err(_) => Err(RefuseReason::Forbidden),
            };
            claim.inspect_err(|reason| self.core.metrics.refuse(*reason)).ok()
        };
        found.records.iter().filter_map(read).collect()
    }

    /// Returns a rank with which a new claim by this node supersedes `claims`.
    pub(super) fn rank(&self, claims: &[Claim]) -> Rank {
        Rank::after(claims, &self.core.me, self.time())
    }

    /// Returns the time by which values are stamped and expire.
    pub(super) fn time(&self) -> UnixMillis {
        self.core
            .shared
            .get()
            .and_then(|shared| shared.values.time())
            .unwrap_or_else(|| self.core.clock.unix())
    }

    /// Looks up the values that match `pattern`, if this node may subscribe to it.
    async fn may_find_retained(
        &self,
        realm: &Realm,
        pattern: &Pattern,
        required: Coverage,
        bytes_max: usize,
    ) -> Result<Values, SubscribeError> {
        if !self.core.config.realms.contains(realm) {
            return Err(SubscribeError::NotInRealm(realm.clone()));
        }
        let allowed = self.core.check_subscription(realm, pattern, required)?;
        let mut values = self.find_retained(realm, pattern, bytes_max).await;
        if allowed == Coverage::Part {
            let check = self.core.topic_check();
            values.contents.retain(|content| check.allows(realm, pattern, Some(&content.topic)));
            values.large.retain(|value| check.allows(realm, pattern, Some(value.topic())));
        }
        Ok(values)
    }

    /// Looks up the values of all topics that match, and loads large payloads until they reach `bytes_max`.
    async fn find_retained(&self, realm: &Realm, pattern: &Pattern, bytes_max: usize) -> Values {
        let mut values = match self.core.shared.get() {
            Some(shared) => self.find_shared(shared, realm, pattern).await,
            None => {
                let mut failed = 0;
                let claims = self.claims_of(realm, pattern, &mut failed).await;
                Values::of_claims(&claims, failed)
            }
        };
        self.core.metrics.retained_failures.inc_by(values.failed as u64);
        self.load_up_to(&mut values, bytes_max).await;
        values
    }

    /// Looks up the directory's claims on all matching topics, within `lookup_timeout`.
    pub(super) async fn claims_of(
        &self,
        realm: &Realm,
        pattern: &Pattern,
        failed: &mut usize,
    ) -> BTreeMap<Name, Vec<Claim>> {
        let deadline = Instant::now() + self.core.config.lookup_timeout;
        let topics = match pattern.as_str().parse::<Name>() {
            Ok(topic) => BTreeSet::from([topic]),
            Err(_) => self.listed(realm, pattern, deadline, failed).await,
        };
        let wanted = topics.into_iter().map(|topic| (retained_at(realm, &topic), topic)).collect();
        let found = self.find_all(realm, wanted, deadline, failed).await;
        let read = |(topic, found): (Name, Found)| {
            let claims = self.read_claims(realm, &topic, &found);
            (topic, claims)
        };
        found.into_iter().map(read).collect_tree()
    }

    /// Reads the matching topics from the directory's indexes.
    async fn listed(
        &self,
        realm: &Realm,
        pattern: &Pattern,
        deadline: Instant,
        failed: &mut usize,
    ) -> BTreeSet<Name> {
        let mut topics = BTreeSet::new();
        let mut shards = 1;
        let mut read = 0;
        while read < shards {
            let wanted = (read..shards).map(|shard| (index_at(realm, pattern, shard), ())).collect();
            read = shards;
            for ((), found) in self.find_all(realm, wanted, deadline, failed).await {
                for record in &found.records {
                    let listed = read_shard(&record.value);
                    shards = shards.max(listed.shards);
                    let peer = record.announcer.id;
                    let may_be = |topic: &Name| {
                        let access = Access { peer, realm, action: Action::Publish(topic) };
                        pattern.matches(topic) && self.core.gate.check(access).is_ok()
                    };
                    topics.extend(listed.topics.into_iter().filter(may_be));
                }
            }
            while topics.len() > TOPICS_READ_MAX {
                topics.pop_last();
                *failed += 1;
            }
        }
        topics
    }

    /// Looks up many keys concurrently. Failed, late and incomplete lookups are added to `failed`.
    async fn find_all<X: Send + 'static>(
        &self,
        realm: &Realm,
        wanted: Vec<(Key, X)>,
        deadline: Instant,
        failed: &mut usize,
    ) -> Vec<(X, Found)> {
        let find = |(key, what)| {
            let find = sealed::find(self.core.directory.clone(), self.core.gate.clone(), realm.clone(), key);
            async move { (what, tokio::time::timeout_at(deadline, find).await) }
        };
        let mut answers = Vec::new();
        for done in run_bounded(wanted.into_iter().map(find)).await {
            match done {
                Ok((what, Ok(Ok(found)))) => {
                    *failed += usize::from(!found.is_complete());
                    answers.push((what, found));
                }
                _ => *failed += 1,
            }
        }
        answers
    }
}

/// Runs `lookups`, up to [`LOOKUPS_MAX`] at a time. The results are in arbitrary order.
pub(crate) async fn run_bounded<F>(lookups: impl Iterator<Item = F>) -> Vec<Result<F::Output, JoinError>>
where
    F: Future<Output: Send> + Send + 'static,
{
    let mut running = TaskSet::default();
    let mut answers = Vec::new();
    for lookup in lookups {
        if running.len() >= LOOKUPS_MAX {
            answers.extend(running.join_next().await);
        }
        running.spawn(boxed(lookup));
    }
    while let Some(answer) = running.join_next().await {
        answers.push(answer);
    }
    answers
}
