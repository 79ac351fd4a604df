//! Finds the durable subscriptions and the persistent queue groups that match a message.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::BuildHasher as _;
use std::sync::OnceLock;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU64};

use foldhash::quality::RandomState;
use macula_proto::{Gate, Name, NodeId, Permit, Realm};
use macula_pubsub::{Filter, Group, Pattern, Trie};
use parking_lot::RwLock;

use crate::access::{Scope, Subscriber};
use crate::boundary::Boundary;
use crate::names::backlog_name;
use crate::series::SERIES_MAX;
use crate::store::{Ledger, Reader, ReaderId, Renames};
use crate::{Outgoing, SeriesLink};

/// Number of slots in the negative cache of unmatched topics.
const MISSES: usize = 4_096;

#[derive(Default)]
pub(crate) struct Matcher {
    pub(crate) boundary: Boundary,
    tries: RwLock<Tries>,
    /// Whether any proxy has announced a queue group.
    has_groups: AtomicBool,
    /// Whether another node has a proxy with any pattern.
    has_other_proxies: AtomicBool,
    /// Whether this node's proxy gets the node's own messages live. It does not while it is starting.
    pub(crate) is_proxy_live: AtomicBool,
    /// Changes whenever the subscriptions change. Zero if there are no subscriptions.
    generation: AtomicU64,
    rebuilds: AtomicU64,
    hasher: RandomState,
    /// Negative cache of recently unmatched topics. Each hash includes the generation.
    misses: OnceLock<Box<[AtomicU64]>>,
}

/// The destinations of a message.
pub(crate) struct Matches {
    /// In sorted order.
    pub(crate) readers: Vec<ReaderId>,
    /// This node's proxy, if it can do with the live copy when the log has no room.
    pub(crate) optional: Option<ReaderId>,
    /// The ids of the message's [series](SeriesLink), or none if no reader is a proxy.
    pub(crate) series_ids: Vec<u32>,
}

type Tries = BTreeMap<Realm, Trie<TargetKey, Target>>;

/// A subscription's reader, and the queue group if the pattern belongs to one that the subscription announces.
type TargetKey = (ReaderId, Option<Group>);

/// One pattern of a subscription.
struct Target {
    /// The subscribing node, or `None` for a local subscription.
    owner: Option<NodeId>,
    pattern: Pattern,
    filter: Option<Filter>,
    is_acknowledged_only: bool,
    is_proxy: bool,
    /// Set for a proxy's wildcard pattern.
    series_id: Option<u32>,
    /// Whether the pattern applies only to publishers in the owner's scope.
    is_internal: bool,
    user: String,
    permit: Permit,
}

impl Matcher {
    pub(crate) fn new(boundary: Boundary) -> Self {
        Self { boundary, ..Self::default() }
    }

    /// Rebuilds the pattern index from the ledger's readers.
    pub(crate) fn rebuild(&self, ledger: &Ledger, realms: &BTreeSet<Realm>) {
        let mut tries = Tries::new();
        let has_groups = index(&mut tries, ledger.readers(), realms, &ledger.renames);
        let is_empty = tries.is_empty();
        *self.tries.write() = tries;
        self.has_groups.store(has_groups, Release);
        self.has_other_proxies.store(ledger.readers().any(|(_, reader)| is_other_proxy(reader)), Release);
        self.changed(is_empty);
    }

    /// Extends the pattern index with readers that are new.
    pub(crate) fn add(&self, ledger: &Ledger, added: &[ReaderId], realms: &BTreeSet<Realm>) {
        let mut tries = self.tries.write();
        let readers = added.iter().filter_map(|id| Some((*id, ledger.reader(*id)?)));
        self.has_other_proxies.fetch_or(readers.clone().any(|(_, reader)| is_other_proxy(reader)), Release);
        self.has_groups.fetch_or(index(&mut tries, readers, realms, &ledger.renames), Release);
        self.changed(tries.is_empty());
    }

    fn changed(&self, is_empty: bool) {
        let rebuilds = self.rebuilds.fetch_add(1, Relaxed) + 1;
        self.generation.store(if is_empty { 0 } else { rebuilds }, Release);
    }

    #[inline]
    pub(crate) fn generation(&self) -> u64 {
        self.generation.load(Acquire)
    }

    /// Returns a counter that grows whenever a reader's destination changes.
    pub(crate) fn rebuilds(&self) -> u64 {
        self.rebuilds.load(Relaxed)
    }

    /// Returns `false` if no pattern matches `topic`.
    #[inline]
    pub(crate) fn may_match(&self, realm: &Realm, topic: &str, is_acknowledged: bool) -> bool {
        let generation = self.generation();
        generation != 0 && self.matches_any(generation, realm, topic, is_acknowledged)
    }

    fn matches_any(&self, generation: u64, realm: &Realm, topic: &str, is_acknowledged: bool) -> bool {
        let hash = self.hasher.hash_one((generation, realm.as_str(), topic, is_acknowledged));
        let misses = self.misses.get_or_init(|| (0..MISSES).map(|_| AtomicU64::new(0)).collect());
        let slot = &misses[hash as usize % MISSES];
        if slot.load(Relaxed) == hash {
            return false;
        }
        // The caller is responsible for reporting invalid topics.
        let Ok(topic) = topic.parse::<Name>() else { return false };
        let is_proxy_live = self.is_proxy_live.load(Acquire) && !self.has_other_proxies.load(Acquire);
        let mut is_matched = false;
        if let Some(trie) = self.tries.read().get(realm) {
            trie.matching(&topic, |key, target| {
                let is_live_only = is_proxy_live && target.owner.is_none() && key.1.is_none();
                is_matched |=
                    (is_acknowledged || !target.is_acknowledged_only) && !(target.is_proxy && is_live_only);
            });
        }
        if !is_matched {
            slot.store(hash, Relaxed);
        }
        is_matched
    }

    /// Returns the readers whose subscriptions match `message` and are authorised to receive it.
    ///
    /// Once this node's own proxy is live, it is included only while there are other proxies. Messages that are stored
    /// for those have to identify themselves to it by position, and would overtake the rest if that took another path.
    pub(crate) fn readers(&self, message: &Outgoing<'_>, me: NodeId, gate: &dyn Gate) -> Matches {
        let mut series_ids = Vec::new();
        let mut readers = Vec::new();
        let mut own_proxy = None;
        let mut has_other_proxy = false;
        if let Some(trie) = self.tries.read().get(message.realm) {
            trie.matching(message.topic, |(id, group), target| {
                if group.is_none()
                    && (message.is_acknowledged || !target.is_acknowledged_only)
                    && target.is_within(&self.boundary, message.realm, message.topic)
                    && target.is_allowed(message.realm, message.topic, me, gate)
                    && target.filter.as_ref().is_none_or(|filter| filter.accepts(message.payload))
                {
                    series_ids.extend(target.series_id);
                    if target.is_proxy && target.owner.is_none() {
                        own_proxy = Some(*id);
                    } else {
                        has_other_proxy |= target.is_proxy;
                        readers.push(*id);
                    }
                }
            });
        }
        let is_needed = has_other_proxy || !self.is_proxy_live.load(Acquire);
        let own_proxy = own_proxy.filter(|_| is_needed || self.has_other_proxies.load(Acquire));
        let optional = own_proxy.filter(|_| !is_needed);
        readers.extend(own_proxy);
        readers.sort_unstable();
        readers.dedup();
        if !has_other_proxy && own_proxy.is_none() {
            return Matches { readers, optional, series_ids: Vec::new() };
        }
        series_ids.sort_unstable();
        series_ids.dedup();
        series_ids.insert(0, SeriesLink::id_of(message.topic.as_str()));
        series_ids.truncate(SERIES_MAX);
        Matches { readers, optional, series_ids }
    }

    /// Returns the queue groups that match `topic`, each with the reader of a proxy that has announced it. With a
    /// `gate`, only proxies that are authorised to subscribe durably count.
    pub(crate) fn groups(
        &self,
        realm: &Realm,
        topic: &Name,
        me: NodeId,
        gate: Option<&dyn Gate>,
    ) -> Vec<(ReaderId, Group)> {
        let mut groups = Vec::new();
        if !self.has_groups.load(Acquire) || !self.may_match(realm, topic.as_str(), true) {
            return groups;
        }
        if let Some(trie) = self.tries.read().get(realm) {
            trie.matching(topic, |(id, group), target| {
                if let Some(group) = group
                    && target.is_within(&self.boundary, realm, topic)
                    && gate.is_none_or(|gate| target.is_allowed(realm, topic, me, gate))
                {
                    groups.push((*id, group.clone()));
                }
            });
        }
        groups
    }
}

fn is_other_proxy(Reader { destination, .. }: &Reader) -> bool {
    !destination.is_local()
        && destination.definition.is_proxy()
        && !destination.definition.patterns.is_empty()
}

/// Adds the patterns of `readers`, and returns whether any belongs to a queue group.
fn index<'a>(
    tries: &mut Tries,
    readers: impl Iterator<Item = (ReaderId, &'a Reader)>,
    realms: &BTreeSet<Realm>,
    renames: &Renames,
) -> bool {
    let mut has_groups = false;
    for (id, Reader { destination, .. }) in readers {
        if destination.is_closed || destination.is_inherited() {
            continue;
        }
        let realm = Realm::from_wire(&destination.realm).ok().filter(|realm| realms.contains(realm));
        let Some(realm) = realm else { continue };
        let definition = &destination.definition;
        let is_proxy = definition.is_proxy();
        let plain = definition.patterns.iter().map(|pattern| (pattern, None));
        let groups = definition.groups.iter().filter_map(|group| {
            let name = group.name.parse::<Group>().ok().filter(|name| backlog_name(name).is_some())?;
            Some((&group.pattern, Some(name)))
        });
        // A filter from a later release may not parse. Delivering too much is better than losing messages.
        let filter: Option<Filter> = definition.filter.parse().ok();
        let internal: BTreeSet<&String> = definition.internal_patterns.iter().collect();
        for (pattern, group) in plain.chain(groups) {
            let is_internal = internal.contains(pattern);
            let further = renames.further_patterns(destination, pattern);
            for pattern in further.iter().chain([pattern]) {
                let Ok(pattern) = pattern.parse::<Pattern>() else { continue };
                let target = Target {
                    owner: destination.remote_owner(),
                    pattern: pattern.clone(),
                    filter: filter.clone(),
                    is_acknowledged_only: is_proxy || definition.is_acknowledged_only,
                    is_proxy,
                    series_id: (is_proxy && !pattern.is_exact()).then(|| SeriesLink::id_of(pattern.as_str())),
                    is_internal,
                    user: destination.user.clone(),
                    permit: Permit::default(),
                };
                has_groups |= group.is_some();
                tries.entry(realm.clone()).or_default().insert(&pattern, (id, group.clone()), target);
            }
        }
    }
    has_groups
}

impl Target {
    fn is_within(&self, boundary: &Boundary, realm: &Realm, topic: &Name) -> bool {
        self.owner.is_none_or(|owner| boundary.admits(&owner, realm, topic, self.is_internal))
    }

    fn is_allowed(&self, realm: &Realm, topic: &Name, me: NodeId, gate: &dyn Gate) -> bool {
        let node = self.owner.unwrap_or(me);
        let subscriber = Subscriber { gate, node, realm, is_proxy: self.is_proxy, user: &self.user };
        let pattern = self.pattern.as_str();
        self.permit.check(gate, || subscriber.may_store(pattern, Scope::All)).is_ok()
            || subscriber.may_store(pattern, Scope::Topic(topic)).is_ok()
    }
}
