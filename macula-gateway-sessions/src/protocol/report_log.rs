//! The wills and messages that a gateway must still report to each other gateway if it restarts.
//!
//! Events have no times, because a board without a real-time clock cannot measure its downtime. After a restart they
//! are dated to the start, which is too late and so can only disconnect more clients than necessary. Repeating an
//! event changes nothing, which bounds the number of disk writes during an outage of any length.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use macula::NodeId;
use serde::{Deserialize, Serialize};

/// Maximum number of wills that are listed individually for one gateway.
const WILLS_MAX: usize = 1_024;

/// Maximum number of topics that are listed individually for one gateway.
const TOPICS_MAX: usize = 256;

/// The unreported events of all known gateways.
#[derive(Debug, Default)]
pub(crate) struct ReportLog {
    /// Includes gateways without events, so that a gateway that starts offline knows which ones it cannot reach.
    unreported: BTreeMap<NodeId, Unreported>,
    /// The part of `unreported` that precedes this gateway's start.
    restored: BTreeMap<NodeId, Unreported>,
    /// The gateways that may be unreachable, for which each new event is recorded.
    lapsed: BTreeSet<NodeId>,
    /// Number of changes to `unreported`.
    version: u64,
}

/// The events that one gateway may have missed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Unreported {
    /// Hashed session names.
    wills: KeySet<u64, WILLS_MAX>,
    topics: KeySet<String, TOPICS_MAX>,
}

/// At most `MAX` keys, or else all possible keys.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct KeySet<K: Ord, const MAX: usize> {
    keys: BTreeSet<K>,
    any: bool,
}

impl ReportLog {
    /// Continues the report log of the previous run. Each gateway counts as lapsed until it has processed a report.
    pub(super) fn restore(unreported: BTreeMap<NodeId, Unreported>) -> Self {
        let lapsed = unreported.keys().copied().collect();
        Self { restored: unreported.clone(), unreported, lapsed, version: 0 }
    }

    /// Returns the state to persist.
    pub(crate) const fn unreported(&self) -> &BTreeMap<NodeId, Unreported> {
        &self.unreported
    }

    /// Returns a number that starts at zero and increases whenever [`unreported`](Self::unreported) changes.
    pub(crate) const fn version(&self) -> u64 {
        self.version
    }

    /// Returns the sessions whose wills some gateway may have missed.
    pub(crate) fn wills(&self) -> impl Iterator<Item = u64> {
        self.unreported.values().flat_map(|events| events.wills.keys.iter().copied())
    }

    /// Adds the gateways that are new.
    pub(super) fn include<'a>(&mut self, gateways: impl Iterator<Item = &'a NodeId>) {
        let before = self.unreported.len();
        for id in gateways {
            self.unreported.entry(*id).or_default();
        }
        self.version += u64::from(self.unreported.len() != before);
    }

    /// Forgets the gateways that `is_known` rejects.
    pub(super) fn retain(&mut self, is_known: impl Fn(&NodeId) -> bool) {
        let before = self.unreported.len();
        self.unreported.retain(|id, _| is_known(id));
        self.restored.retain(|id, _| is_known(id));
        self.lapsed.retain(is_known);
        self.version += u64::from(self.unreported.len() != before);
    }

    /// Starts recording new events for `gateway`. Returns `false` if that is already the case.
    pub(super) fn begin_lapse(&mut self, gateway: &NodeId) -> bool {
        self.lapsed.insert(*gateway)
    }

    /// Clears the events of a gateway that is up to date, and stops recording new ones.
    pub(super) fn end_lapse(&mut self, gateway: &NodeId) {
        self.lapsed.remove(gateway);
        if let Some(events) = self.unreported.get_mut(gateway) {
            self.version += u64::from(!events.wills.is_empty() || !events.topics.is_empty());
            *events = Unreported::default();
        }
    }

    /// Records a will for the lapsed gateways, or for all if `is_for_all` is set.
    pub(super) fn add_will(&mut self, session: u64, is_for_all: bool) {
        self.change(is_for_all, |events| events.wills.insert(session));
    }

    /// Records a message for the lapsed gateways, or for all if `is_for_all` is set.
    pub(super) fn add_topic(&mut self, topic: &str, is_for_all: bool) {
        self.change(is_for_all, |Unreported { topics, .. }| {
            !topics.any && !topics.keys.contains(topic) && topics.insert(topic.to_owned())
        });
    }

    fn change(&mut self, is_for_all: bool, add: impl Fn(&mut Unreported) -> bool) {
        if !is_for_all && self.lapsed.is_empty() {
            return;
        }
        for (id, events) in &mut self.unreported {
            if is_for_all || self.lapsed.contains(id) {
                self.version += u64::from(add(events));
            }
        }
    }

    /// Records events for one gateway.
    pub(super) fn add(&mut self, gateway: &NodeId, wills: &Excerpt<u64>, topics: &Excerpt<String>) {
        if let Some(events) = self.unreported.get_mut(gateway) {
            self.version += u64::from(events.wills.merge(wills));
            self.version += u64::from(events.topics.merge(topics));
        }
    }

    /// Returns the wills and topics from before the start that have yet to be reported to `gateway`.
    pub(super) fn restored(&self, gateway: &NodeId, now: Duration) -> (Excerpt<u64>, Excerpt<String>) {
        let Some(events) = self.restored.get(gateway) else { return Default::default() };
        (events.wills.excerpt(now), events.topics.excerpt(now))
    }

    /// Records that `gateway` has processed the restored topics, and also the wills if `includes_wills` is set.
    pub(super) fn restored_were_reported(&mut self, gateway: &NodeId, includes_wills: bool) {
        if includes_wills {
            self.restored.remove(gateway);
        } else if let Some(events) = self.restored.get_mut(gateway) {
            events.topics = KeySet::default();
        }
    }
}

impl<K: Clone + Ord, const MAX: usize> KeySet<K, MAX> {
    fn is_empty(&self) -> bool {
        self.keys.is_empty() && !self.any
    }

    /// Adds a key, and returns whether the set has changed.
    fn insert(&mut self, key: K) -> bool {
        let is_new = !self.any && self.keys.insert(key);
        if self.keys.len() > MAX {
            self.saturate();
        }
        is_new
    }

    /// Adds the keys of `excerpt`, and returns whether the set has changed.
    fn merge(&mut self, excerpt: &Excerpt<K>) -> bool {
        if excerpt.any.is_some() && !self.any {
            self.saturate();
            return true;
        }
        let mut has_changed = false;
        for (key, _) in &excerpt.keys {
            has_changed |= self.insert(key.clone());
        }
        has_changed
    }

    fn saturate(&mut self) {
        self.keys.clear();
        self.any = true;
    }

    fn excerpt(&self, age: Duration) -> Excerpt<K> {
        let age_ms = age.as_millis() as u64;
        let keys = self.keys.iter().map(|key| (key.clone(), age_ms)).collect();
        Excerpt { keys, any: self.any.then_some(age_ms) }
    }
}

/// Keys with their ages in milliseconds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Excerpt<K> {
    pub keys: Vec<(K, u64)>,
    /// If set, unlisted keys may also have occurred, as recently as this age.
    pub any: Option<u64>,
}

impl<K> Excerpt<K> {
    pub const fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.any.is_none()
    }

    pub(super) fn merge(&mut self, other: Self) {
        self.keys.extend(other.keys);
        self.any = self.any.into_iter().chain(other.any).min();
    }

    /// Replaces the keys with [`any`](Self::any) if there are more than `keys_max`.
    pub fn shorten(&mut self, keys_max: usize) {
        if self.keys.len() > keys_max {
            self.any = self.keys.drain(..).map(|(_, age)| age).chain(self.any).min();
        }
    }
}

impl<K> Default for Excerpt<K> {
    fn default() -> Self {
        Self { keys: Vec::new(), any: None }
    }
}
