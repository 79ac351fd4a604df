//! Keeping a topic's last value for those who subscribe later.
//!
//! ```text
//!   publish_retained ─▶ later than all that others retain there: record at the topic's key, name in the index
//!                       ─▶ then publish, as any message
//!   subscribe_with_retained ─▶ subscribe, then look the values up ─▶ first in the queue
//! ```
//!
//! The value is announced before it is published, and looked up after the subscription stands: so whoever subscribes
//! meanwhile gets it one way or the other, and of both ways once.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use macula_dht::{Announced, Directory, DirectoryError, Found, Record};
use macula_proto::{Access, Action, Key, Name, NodeId, Realm};
use macula_transport::Transport;
use tokio::task::{JoinError, JoinSet};
use tokio::time::Instant;

use crate::message::Content;
use crate::metrics::RefuseReason;
use crate::pubsub::{Inner, PubSub};
use crate::retain::keys::{
    RETAINED_BYTES_MAX, RetainedFull, RetainedValue, index_at, read_shard, retained_at,
};
use crate::retain::last_value::{Claim, Rank, TooLarge, last_value};
use crate::sealed;
use crate::send::dispatch::Terms;
use crate::{
    Acknowledged, FeedHandle, Message, Pattern, Payload, PublishError, PublishOptions, Published,
    RetainError, SubscribeError, SubscribeOptions, Subscription,
};

/// Look-ups at the same time.
const LOOKUPS_MAX: usize = 16;

/// Most topics of which the values are looked up at once.
const TOPICS_READ_MAX: usize = 10_000;

/// What became of a message that is to be retained.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retained {
    /// To whom the message was handed.
    pub published: Published,
    /// How many nodes hold the value for those who subscribe later.
    pub holders: usize,
}

/// A retained value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RetainedMessage {
    /// On which topic it was published.
    pub topic: Name,
    /// The content, with its type and headers.
    pub payload: Payload,
    /// The node that published and signed it.
    pub publisher: NodeId,
}

/// The retained values that were found.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RetainedFound {
    /// The last one of each topic, in order of topic.
    pub values: Vec<RetainedMessage>,
    /// How many look-ups failed, timed out or were incomplete. If any did, there may be more or newer values.
    pub failed: usize,
}

/// A value that is kept, and is to be published next.
pub(super) struct Kept {
    pub(super) payload: Payload,
    /// That of the value.
    pub(super) number: u64,
    /// How many nodes hold it, or why that is not known.
    pub(super) holders: Result<usize, DirectoryError>,
}

/// The same, before it is shown.
pub(super) struct Values {
    pub(super) contents: Vec<Content>,
    pub(super) failed: usize,
}

impl Values {
    /// What is said last of each topic.
    pub(super) fn of_claims(claims: &BTreeMap<Name, Vec<Claim>>, failed: usize) -> Self {
        let last = |claims: &Vec<Claim>| last_value(claims.iter()).cloned();
        Self { contents: claims.values().filter_map(last).collect(), failed }
    }
}

impl<T: Transport, D: Directory> PubSub<T, D> {
    /// Publishes one message and has it kept as the last value of the topic, for those who subscribe
    /// [with retained values](Self::subscribe_with_retained) later.
    ///
    /// A topic has one value, in place of whatever anybody retained there before, until it is replaced or cleared. With
    /// [`LastValues`](Self::keep_in), it has up to [`KEPT_BYTES_MAX`](crate::KEPT_BYTES_MAX) bytes.
    ///
    /// Without these, the directory's nodes closest to the topic's key keep it in memory, and can read it. They keep it when this process
    /// is gone, too, and replace lost copies; it is lost if all of them stop at once. It takes at most
    /// [`RETAINED_BYTES_MAX`](crate::RETAINED_BYTES_MAX) bytes, and a node has at most
    /// [`RETAINED_TOPICS_MAX`](crate::RETAINED_TOPICS_MAX) of them. What the same node retained before it was restarted is looked up when
    /// something is first retained or cleared in the realm, which takes longer for that.
    ///
    /// # Errors
    /// [`RetainError`]. Only with [`Directory`](RetainError::Directory) and
    /// [`Unresolved`](crate::PublishError::Unresolved) has anything been sent.
    pub async fn publish_retained(
        &self,
        realm: &Realm,
        topic: &Name,
        payload: Payload,
        options: PublishOptions,
    ) -> Result<Retained, RetainError> {
        self.inner.retain(realm, topic, payload, options, None).await
    }

    /// The same, but the topic has no value any more after this time.
    ///
    /// # Errors
    /// The same, and [`RetainError::Lifetime`] without [`LastValues`](Self::keep_in).
    pub async fn publish_retained_for(
        &self,
        realm: &Realm,
        topic: &Name,
        payload: Payload,
        options: PublishOptions,
        lifetime: Duration,
    ) -> Result<Retained, RetainError> {
        self.inner.retain(realm, topic, payload, options, Some(lifetime)).await
    }

    /// The same as both, and waits until everybody who subscribes now took it, as
    /// [`publish_acknowledged`](Self::publish_acknowledged) does. `within` counts from when the value is kept.
    ///
    /// # Errors
    /// The same.
    pub async fn publish_retained_acknowledged(
        &self,
        realm: &Realm,
        topic: &Name,
        payload: Payload,
        options: PublishOptions,
        lifetime: Option<Duration>,
        within: Duration,
    ) -> Result<Acknowledged, RetainError> {
        self.retain_until_taken(realm, topic, payload, options.into(), lifetime, within).await
    }

    /// The same, and sends the message as [`publish_to_all`](Self::publish_to_all) does. The value is kept in any case.
    ///
    /// # Errors
    /// The same.
    pub async fn publish_retained_to_all(
        &self,
        realm: &Realm,
        topic: &Name,
        payload: Payload,
        options: PublishOptions,
        lifetime: Option<Duration>,
        within: Duration,
    ) -> Result<Acknowledged, RetainError> {
        let terms = Terms { is_to_all: true, ..options.into() };
        self.retain_until_taken(realm, topic, payload, terms, lifetime, within).await
    }

    async fn retain_until_taken(
        &self,
        realm: &Realm,
        topic: &Name,
        payload: Payload,
        terms: Terms,
        lifetime: Option<Duration>,
        within: Duration,
    ) -> Result<Acknowledged, RetainError> {
        let inner = &self.inner;
        let Kept { payload, number, holders } = inner.keep(realm, topic, payload, lifetime).await?;
        let terms = Terms { retained_as: number, ..terms };
        let route = inner.route(realm, topic);
        let acknowledged = inner.publish_until_taken(route, payload, terms, within).await;
        let acknowledged = acknowledged.map_err(PublishError::from)?;
        match holders {
            Ok(_) => Ok(acknowledged),
            Err(error) => {
                let published = Published { peers: acknowledged.taken.len(), ..Published::default() };
                Err(RetainError::Directory { error, published })
            }
        }
    }

    /// Has the retained value of a topic kept no longer, whoever published it. Says whether there was one that this node may clear: that
    /// of another node takes the right to publish there.
    ///
    /// # Errors
    /// Why the directory could not be told yet; that is tried again in the background. Or why what is retained could not be looked up;
    /// then nothing has changed.
    pub async fn clear_retained(&self, realm: &Realm, topic: &Name) -> Result<bool, DirectoryError> {
        let inner = &self.inner;
        if !inner.config.realms.contains(realm) {
            return Ok(false);
        }
        if let Some(shared) = inner.shared.get() {
            return inner.clear_shared(shared, realm, topic).await;
        }
        inner.resume_retained(realm).await?;
        let claims = inner.claims(realm, topic).await?;
        let was_there = last_value(claims.iter()).is_some();
        let is_left = last_value(claims.iter().filter(|claim| claim.publisher != inner.me)).is_some();
        let may_clear = inner.check(realm, Action::Publish(topic)).is_ok();
        let keys = inner.retained.with(|table| table.clear(realm, topic));
        inner.metrics.retained.set(inner.retained.with(|table| table.len()) as i64);
        let mut told = Ok(());
        if was_there && is_left && may_clear {
            // Without a last word of this node, that of another one would be shown again.
            let mut content = inner.content(realm, topic, Payload::new(""));
            content.sequence = inner.reserve(realm, topic);
            let record = inner.rank(&claims).of_none(&content);
            told = inner.retained.leave(&retained_at(realm, topic), record).await;
        }
        let in_step = inner.retained.sync_all(keys).await;
        told.and(in_step).map(|_| was_there && (may_clear || !is_left))
    }

    /// The retained values of a topic, or of a family of topics.
    ///
    /// # Errors
    /// [`SubscribeError::NotInRealm`] or [`SubscribeError::Forbidden`]: it takes the same right as to subscribe.
    pub async fn retained(&self, realm: &Realm, pattern: &Pattern) -> Result<RetainedFound, SubscribeError> {
        let Values { contents, failed } = self.inner.may_find_retained(realm, pattern).await?;
        let shown = |Content { topic, payload, publisher, .. }| RetainedMessage { topic, payload, publisher };
        Ok(RetainedFound { values: contents.into_iter().map(shown).collect(), failed })
    }

    /// The same for a feed that has the pattern already, in order of topic, and how many look-ups failed. Whoever passes them on puts them
    /// before what has come since, and leaves out what [`is_said_by`](Message::is_said_by) them.
    ///
    /// # Errors
    /// The same.
    pub async fn retained_for(
        &self,
        feed: &FeedHandle,
        realm: &Realm,
        pattern: &Pattern,
    ) -> Result<(Vec<Message>, usize), SubscribeError> {
        let Values { contents, failed } = self.inner.may_find_retained(realm, pattern).await?;
        let message =
            |content: &Content| Message { is_retained: true, ..content.to_message(feed.id(), pattern) };
        Ok((contents.iter().map(message).collect(), failed))
    }

    /// As [`subscribe`](Self::subscribe); the retained values are the first messages of the subscription
    /// ([`is_retained`](crate::Message::is_retained)), and then comes all that was published meanwhile.
    /// [`Subscription::retained`] says how many values there are, and how many look-ups failed. Values that are kept in the directory come
    /// as far as the queue has room for them, others in any case.
    ///
    /// # Errors
    /// [`SubscribeError`]; queue groups get no retained values. That a look-up fails is no error.
    pub async fn subscribe_with_retained(
        &self,
        realm: &Realm,
        pattern: Pattern,
        options: SubscribeOptions,
    ) -> Result<Subscription, SubscribeError> {
        if options.group.is_some() {
            return Err(SubscribeError::RetainedInGroup);
        }
        let is_shared = self.inner.shared.get().is_some();
        let mut subscription = self.subscribe_from(realm, pattern.clone(), options, None, is_shared).await?;
        let Values { contents, failed } = self.inner.find_retained(realm, &pattern).await;
        subscription.put_retained(&contents, failed);
        self.inner.metrics.retained_delivered.inc_by(subscription.retained().queued as u64);
        Ok(subscription)
    }
}

impl<T: Transport, D: Directory> Inner<T, D> {
    async fn retain(
        self: &Arc<Self>,
        realm: &Realm,
        topic: &Name,
        payload: Payload,
        options: PublishOptions,
        lifetime: Option<Duration>,
    ) -> Result<Retained, RetainError> {
        let Kept { payload, number, holders } = self.keep(realm, topic, payload, lifetime).await?;
        let terms = Terms { retained_as: number, ..options.into() };
        let published = self.publish(self.route(realm, topic), payload, terms).await?;
        match holders {
            Ok(holders) => Ok(Retained { published, holders }),
            Err(error) => Err(RetainError::Directory { error, published }),
        }
    }

    /// Has a message kept as the topic's value, if this node may publish it.
    async fn keep(
        &self,
        realm: &Realm,
        topic: &Name,
        payload: Payload,
        lifetime: Option<Duration>,
    ) -> Result<Kept, RetainError> {
        if let Some(shared) = self.shared.get() {
            return self.keep_shared(shared, realm, topic, payload, lifetime).await;
        }
        if lifetime.is_some() {
            return Err(RetainError::Lifetime);
        }
        self.may_publish(realm, topic, &payload)?;
        self.resume_retained(realm).await.map_err(RetainError::Earlier)?;
        // Who cannot ask what is there goes by the clock.
        let rank = self.rank(&self.claims(realm, topic).await.unwrap_or_default());
        let mut content = self.content(realm, topic, payload);
        content.sequence = self.reserve(realm, topic);
        let record = rank.of_value(&content).map_err(|TooLarge(bytes)| RetainError::TooLarge(bytes))?;
        let bytes = self.gate.seal(realm, &retained_at(realm, topic), record.clone()).len();
        if bytes > RETAINED_BYTES_MAX {
            return Err(RetainError::TooLarge(bytes));
        }
        let value = RetainedValue::new(content.sequence, record);
        let keys = self.retained.with(|table| table.set(realm, topic, value));
        let keys = keys.map_err(|RetainedFull| RetainError::Full)?;
        self.metrics.retained.set(self.retained.with(|table| table.len()) as i64);
        let holders = self.retained.sync_all(keys).await.map(|Announced { holders, .. }| holders);
        Ok(Kept { payload: content.payload, number: content.sequence, holders })
    }

    /// A number for a retained value: lower than those of all later messages on the topic.
    pub(super) fn reserve(&self, realm: &Realm, topic: &Name) -> u64 {
        loop {
            let route = self.routes.get(realm, topic, self.clock.now(), &self.metrics);
            if let Some(mut order) = route.order() {
                order.last_sequence += 1;
                return order.last_sequence;
            }
        }
    }

    /// What is said of a topic by those who may.
    pub(super) async fn claims(&self, realm: &Realm, topic: &Name) -> Result<Vec<Claim>, DirectoryError> {
        let directory = self.directory.clone();
        let gate = self.gate.clone();
        match sealed::find(directory, gate, realm.clone(), retained_at(realm, topic)).await {
            Ok(found) => Ok(self.read_claims(realm, topic, &found)),
            // Who knows nobody has nobody to ask.
            Err(DirectoryError::NoPeers) => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }

    fn read_claims(&self, realm: &Realm, topic: &Name, found: &Found) -> Vec<Claim> {
        let read = |record: &Record| {
            let access = Access { peer: record.announcer.id, realm, action: Action::Publish(topic) };
            let claim = match self.gate.check(access) {
                Ok(()) => Claim::read(realm, topic, record).ok_or(RefuseReason::Malformed),
                Err(_) => Err(RefuseReason::Forbidden),
            };
            claim.inspect_err(|reason| self.metrics.refuse(*reason)).ok()
        };
        found.records.iter().filter_map(read).collect()
    }

    /// That of a new word of this node after these.
    pub(super) fn rank(&self, claims: &[Claim]) -> Rank {
        Rank::after(claims, &self.me, self.clock.unix())
    }

    /// The values of all topics that match, if this node may subscribe to them.
    async fn may_find_retained(&self, realm: &Realm, pattern: &Pattern) -> Result<Values, SubscribeError> {
        if !self.config.realms.contains(realm) {
            return Err(SubscribeError::NotInRealm(realm.clone()));
        }
        self.check(realm, Action::Subscribe(pattern.as_str()))?;
        Ok(self.find_retained(realm, pattern).await)
    }

    /// Looks up the values of all topics that match.
    async fn find_retained(&self, realm: &Realm, pattern: &Pattern) -> Values {
        let values = match self.shared.get() {
            Some(shared) => self.find_shared(shared, realm, pattern).await,
            None => {
                let mut failed = 0;
                let claims = self.claims_of(realm, pattern, &mut failed).await;
                Values::of_claims(&claims, failed)
            }
        };
        self.metrics.retained_failures.inc_by(values.failed as u64);
        values
    }

    /// What the directory says of all topics that match, for at most as long as a look-up may take.
    pub(super) async fn claims_of(
        &self,
        realm: &Realm,
        pattern: &Pattern,
        failed: &mut usize,
    ) -> BTreeMap<Name, Vec<Claim>> {
        let deadline = Instant::now() + self.config.lookup_timeout;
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
        found.into_iter().map(read).collect()
    }

    /// The topics that match and have a value, from the indexes.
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
                        pattern.matches(topic) && self.gate.check(access).is_ok()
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

    /// Looks up many keys, some at a time. What fails, is not answered by the deadline, or in part only, is counted.
    async fn find_all<X: Send + 'static>(
        &self,
        realm: &Realm,
        wanted: Vec<(Key, X)>,
        deadline: Instant,
        failed: &mut usize,
    ) -> Vec<(X, Found)> {
        let find = |(key, what)| {
            let find = sealed::find(self.directory.clone(), self.gate.clone(), realm.clone(), key);
            async move { (what, tokio::time::timeout_at(deadline, find).await) }
        };
        let mut answers = Vec::new();
        for done in some_at_a_time(wanted.into_iter().map(find)).await {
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

/// Does many look-ups, [`LOOKUPS_MAX`] at the same time. The answers are in no order.
pub(crate) async fn some_at_a_time<F>(lookups: impl Iterator<Item = F>) -> Vec<Result<F::Output, JoinError>>
where
    F: Future<Output: Send> + Send + 'static,
{
    let mut running = JoinSet::new();
    let mut answers = Vec::new();
    for lookup in lookups {
        if running.len() >= LOOKUPS_MAX {
            answers.extend(running.join_next().await);
        }
        running.spawn(lookup);
    }
    while let Some(answer) = running.join_next().await {
        answers.push(answer);
    }
    answers
}
