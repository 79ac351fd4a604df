//! The table of local subscriptions.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::{Acquire, Release};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock, Weak};

use macula_proto::{Events, Key, Name, Realm, report};
use parking_lot::RwLock;

use super::coverage::{Coverage, TopicCheck};
use crate::deliver::mailbox::Mailbox;
use crate::interest::keys::{Reach, Want};
use crate::message::Content;
use crate::{
    Filter, Group, LagPolicy, Message, Pattern, Payload, SubscribeError, SubscribeOptions, SubscriptionId,
    Trie,
};

/// Maximum number of subscriptions reported for one topic.
const DESCRIBED_MAX: usize = 64;

/// Maximum number of subscriptions to scan when looking for patterns similar to a topic.
const SEARCHED_MAX: usize = 10_000;

#[derive(Debug)]
pub(crate) struct Subscriber {
    pub(crate) id: SubscriptionId,
    pub(crate) realm: Realm,
    pub(crate) want: Want,
    pub(crate) lag: LagPolicy,
    pub(crate) mailbox: Arc<Mailbox>,
    /// Owner of the mailbox: either this subscription or a feed.
    pub(crate) receiver: SubscriptionId,
    /// Whether other nodes are asked to send their messages.
    pub(crate) is_announced: bool,
    /// The records that list the subscription, each overflow page before the record that refers to it.
    pub(crate) records: OnceLock<Box<[(Reach, Key)]>>,
    /// Whether the policy forbids any of the pattern. The subscription then receives only what `topic_check` allows.
    is_forbidden: AtomicBool,
    /// Set if the subscription accepts a part of its pattern.
    topic_check: Option<TopicCheck>,
}

#[derive(Debug)]
pub(crate) struct LocalTable {
    state: RwLock<State>,
    /// Incremented whenever the set of subscribers changes.
    generation: AtomicU64,
    /// Whether the node has shut down. Only written while `state` is locked.
    closed: AtomicBool,
    subscriptions_max: usize,
}

#[derive(Debug, Default)]
struct State {
    realms: BTreeMap<Realm, Trie<SubscriptionId, Arc<Subscriber>>>,
    by_id: BTreeMap<SubscriptionId, Arc<Subscriber>>,
    /// Number of announced subscriptions per pattern, excluding queue groups.
    plain: BTreeMap<(Realm, Pattern), usize>,
    feeds: Vec<Weak<Mailbox>>,
    feeds_made: u64,
    last_id: u64,
}

impl LocalTable {
    pub(crate) fn new(subscriptions_max: usize) -> Self {
        Self {
            state: RwLock::default(),
            generation: AtomicU64::new(0),
            closed: AtomicBool::new(false),
            subscriptions_max,
        }
    }

    pub(crate) fn add(
        &self,
        realm: &Realm,
        pattern: Pattern,
        options: &SubscribeOptions,
        shared: Option<SharedQueue<'_>>,
        allowed: Coverage,
        topic_check: Option<TopicCheck>,
    ) -> Result<Arc<Subscriber>, SubscribeError> {
        let mut state = self.state.write();
        if self.is_closed() {
            return Err(SubscribeError::Closed);
        }
        if state.by_id.len() >= self.subscriptions_max {
            return Err(SubscribeError::Full(self.subscriptions_max));
        }
        let is_announced = shared.as_ref().is_none_or(|shared| shared.is_announced);
        if is_announced && options.group.is_none() {
            *state.plain.entry((realm.clone(), pattern.clone())).or_insert(0) += 1;
        }
        state.last_id += 1;
        let id = SubscriptionId(state.last_id);
        let (receiver, mailbox) = match shared {
            Some(SharedQueue { id, mailbox, .. }) => (id, mailbox.clone()),
            None => (id, Arc::new(Mailbox::new(options))),
        };
        let want = Want { pattern, filter: options.filter.clone(), group: options.group.clone() };
        let realm = realm.clone();
        let is_forbidden = AtomicBool::new(allowed == Coverage::Part);
        let lag = options.lag;
        let subscriber = Arc::new(Subscriber {
            id,
            realm,
            want,
            lag,
            mailbox,
            receiver,
            is_announced,
            records: OnceLock::new(),
            is_forbidden,
            topic_check,
        });
        state.by_id.insert(id, subscriber.clone());
        let trie = state.realms.entry(subscriber.realm.clone()).or_default();
        trie.insert(&subscriber.want.pattern, id, subscriber.clone());
        self.generation.fetch_add(1, Release);
        Ok(subscriber)
    }

    /// Allocates an id for a feed, and registers its mailbox to be closed on shutdown.
    pub(crate) fn add_feed(&self, mailbox: &Arc<Mailbox>) -> SubscriptionId {
        let mut state = self.state.write();
        if self.is_closed() {
            mailbox.close();
        }
        state.feeds.retain(|feed| feed.strong_count() > 0);
        state.feeds.push(Arc::downgrade(mailbox));
        state.feeds_made += 1;
        // Feed ids count down so that they never collide with subscription ids.
        SubscriptionId(u64::MAX - state.feeds_made)
    }

    /// Removes a subscriber and discards its queue, unless the queue belongs to a feed. Returns whether the
    /// subscriber was present.
    pub(crate) fn remove(&self, subscriber: &Subscriber) -> bool {
        let mut state = self.state.write();
        if state.by_id.remove(&subscriber.id).is_none() {
            return false;
        }
        if let Some(trie) = state.realms.get_mut(&subscriber.realm) {
            trie.remove(&subscriber.want.pattern, &subscriber.id);
            if trie.is_empty() {
                state.realms.remove(&subscriber.realm);
            }
        }
        if subscriber.is_announced && subscriber.want.group.is_none() {
            count_down(&mut state.plain, &(subscriber.realm.clone(), subscriber.want.pattern.clone()));
        }
        self.generation.fetch_add(1, Release);
        drop(state);
        if subscriber.receiver == subscriber.id {
            subscriber.mailbox.abandon();
        }
        true
    }

    /// Returns a counter that changes whenever the result of [`matching`](Self::matching) may change. Read it
    /// before calling `matching`.
    pub(crate) fn generation(&self) -> u64 {
        self.generation.load(Acquire)
    }

    /// Returns the permitted subscribers whose pattern matches `topic`.
    pub(crate) fn matching(&self, realm: &Realm, topic: &Name) -> Vec<Arc<Subscriber>> {
        let mut found = Vec::new();
        if let Some(trie) = self.state.read().realms.get(realm) {
            trie.matching(topic, |_, subscriber| found.push(subscriber.clone()));
        }
        found.retain(|subscriber| subscriber.may_receive(Some(topic)));
        found
    }

    /// Describes the subscriptions in any realm that match `topic` or satisfy `is_like`, sorted by id.
    pub(crate) fn about(&self, topic: &Name, is_like: impl Fn(&Pattern) -> bool) -> Vec<SubscriptionState> {
        let mut found: BTreeMap<SubscriptionId, Arc<Subscriber>> = BTreeMap::new();
        let state = self.state.read();
        for trie in state.realms.values() {
            trie.matching(topic, |id, subscriber| {
                if found.len() < DESCRIBED_MAX {
                    found.insert(*id, subscriber.clone());
                }
            });
        }
        let searched = state.by_id.iter().take(SEARCHED_MAX);
        let like = searched.filter(|(_, subscriber)| is_like(&subscriber.want.pattern));
        found.extend(like.take(DESCRIBED_MAX).map(|(id, subscriber)| (*id, subscriber.clone())));
        drop(state);
        found.values().map(|subscriber| subscriber.state()).collect()
    }

    /// Rechecks every subscription against the access policy.
    pub(crate) fn review(&self, may_subscribe: impl Fn(&Realm, &Pattern) -> bool, events: &Events) {
        let mut has_changed = false;
        for subscriber in self.state.read().by_id.values() {
            let realm = &subscriber.realm;
            let pattern = &subscriber.want.pattern;
            let is_forbidden = !may_subscribe(realm, pattern);
            // The allowed part may have changed.
            has_changed |= is_forbidden && subscriber.topic_check.is_some();
            if subscriber.is_forbidden.swap(is_forbidden, Release) != is_forbidden {
                has_changed = true;
                if !subscriber.may_receive(None) {
                    report!(
                        events,
                        Warn,
                        "subscription_forbidden",
                        "subscription is now forbidden by policy and will receive no more messages",
                        realm = realm,
                        pattern = pattern,
                    );
                }
            }
        }
        if has_changed {
            self.generation.fetch_add(1, Release);
        }
    }

    /// Returns whether an announced subscription outside any queue group has exactly this pattern.
    pub(crate) fn has_plain(&self, realm: &Realm, pattern: &Pattern) -> bool {
        self.state.read().plain.contains_key(&(realm.clone(), pattern.clone()))
    }

    /// Rejects new subscriptions. Existing ones end after their queued messages have been received.
    pub(crate) fn close(&self) {
        let state = self.state.write();
        self.closed.store(true, Release);
        state.by_id.values().for_each(|subscriber| subscriber.mailbox.close());
        state.feeds.iter().filter_map(Weak::upgrade).for_each(|feed| feed.close());
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.closed.load(Acquire)
    }

    pub(crate) fn infos(&self) -> Vec<SubscriptionInfo> {
        self.state.read().by_id.values().map(|subscriber| subscriber.info()).collect()
    }
}

fn count_down<K: Ord>(counts: &mut BTreeMap<K, usize>, key: &K) {
    if let Some(count) = counts.get_mut(key) {
        *count -= 1;
        if *count == 0 {
            counts.remove(key);
        }
    }
}

impl Subscriber {
    /// Queues the retained values that pass the filter. Returns how many were queued and how many were
    /// dropped.
    pub(crate) fn put_retained(&self, values: &[Content]) -> (usize, u64) {
        let values = values.iter().filter(|content| self.accepts(&content.payload));
        let messages = values
            .map(|content| Message { is_retained: true, ..content.to_message(self.id, &self.want.pattern) });
        self.mailbox.put_first(messages.collect())
    }

    pub(crate) fn accepts(&self, payload: &Payload) -> bool {
        self.want.filter.as_ref().is_none_or(|filter| filter.accepts(payload))
    }

    /// Returns whether the policy lets the subscription receive `topic`, or any topic if that is `None`.
    fn may_receive(&self, topic: Option<&Name>) -> bool {
        let allows = |check: &TopicCheck| check.allows(&self.realm, &self.want.pattern, topic);
        !self.is_forbidden.load(Acquire) || self.topic_check.as_ref().is_some_and(allows)
    }

    fn state(&self) -> SubscriptionState {
        let (is_full, _) = self.mailbox.load(1);
        SubscriptionState { info: self.info(), is_full, is_barred: !self.may_receive(None) }
    }

    fn info(&self) -> SubscriptionInfo {
        let counts = self.mailbox.counts();
        SubscriptionInfo {
            id: self.id,
            realm: self.realm.clone(),
            pattern: self.want.pattern.clone(),
            filter: self.want.filter.clone(),
            group: self.want.group.clone(),
            lag: self.lag,
            queued: counts.queued,
            queued_bytes: counts.queued_bytes,
            delivered: counts.delivered,
            dropped: counts.lagged,
        }
    }
}

/// Settings and statistics of a subscription.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SubscriptionInfo {
    /// The subscription's id.
    pub id: SubscriptionId,
    /// The subscription's realm.
    pub realm: Realm,
    /// The subscribed topic or pattern.
    pub pattern: Pattern,
    /// The filter that messages must pass, if any.
    pub filter: Option<Filter>,
    /// The queue group, if any.
    pub group: Option<Group>,
    /// Policy applied when the queue is full.
    pub lag: LagPolicy,
    /// Number of queued messages.
    pub queued: usize,
    /// Total payload size of the queued messages, in bytes.
    pub queued_bytes: usize,
    /// Number of messages received by the application.
    pub delivered: u64,
    /// Number of messages dropped because the subscriber lagged.
    pub dropped: u64,
}

/// A subscription and any conditions that currently block delivery to it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SubscriptionState {
    /// Settings and statistics.
    pub info: SubscriptionInfo,
    /// Whether the queue is full.
    pub is_full: bool,
    /// Whether a policy change has forbidden the subscription, so that it receives nothing.
    pub is_barred: bool,
}

/// An existing queue for a new subscription to deliver into.
pub(crate) struct SharedQueue<'a> {
    pub(crate) id: SubscriptionId,
    pub(crate) mailbox: &'a Arc<Mailbox>,
    pub(crate) is_announced: bool,
}
