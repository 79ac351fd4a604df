//! Finds the durable subscriptions that match a message.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::BuildHasher as _;
use std::sync::OnceLock;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};

use foldhash::quality::RandomState;
use macula_proto::{Gate, Name, NodeId, Permit, Realm};
use macula_pubsub::{Filter, Pattern, Trie};
use parking_lot::RwLock;

use super::check_subscriber;
use crate::Outgoing;
use crate::store::{Ledger, ReaderId};

/// Number of slots in the negative cache of unmatched topics.
const MISSES: usize = 4_096;

#[derive(Default)]
pub(crate) struct Matcher {
    tries: RwLock<BTreeMap<Realm, Trie<ReaderId, Target>>>,
    /// Changes whenever the subscriptions change. Zero if there are no subscriptions.
    generation: AtomicU64,
    rebuilds: AtomicU64,
    hasher: RandomState,
    /// Negative cache of recently unmatched topics. Each hash includes the generation.
    misses: OnceLock<Box<[AtomicU64]>>,
}

/// One pattern of a subscription.
struct Target {
    /// The subscribing node, or `None` for a local subscription.
    owner: Option<NodeId>,
    pattern: Pattern,
    filter: Option<Filter>,
    /// Whether only acknowledged messages match.
    is_gateway: bool,
    permit: Permit,
}

impl Matcher {
    /// Rebuilds the pattern index from the ledger's readers.
    pub(crate) fn rebuild(&self, ledger: &Ledger, realms: &BTreeSet<Realm>) {
        let mut tries: BTreeMap<Realm, Trie<ReaderId, Target>> = BTreeMap::new();
        for (id, reader) in ledger.readers() {
            let destination = &reader.destination;
            let realm = Realm::from_wire(&destination.realm).ok().filter(|realm| realms.contains(realm));
            let Some(realm) = realm else { continue };
            let is_gateway = destination.definition.is_gateway;
            // A gateway gets this node's own messages live, and refuses those that it cannot store.
            if (is_gateway && destination.is_local()) || destination.definition.patterns.is_empty() {
                continue;
            }
            let trie = tries.entry(realm).or_default();
            // A filter from a later release may not parse. Delivering too much is better than losing messages.
            let filter: Option<Filter> = destination.definition.filter.parse().ok();
            for pattern in destination.definition.patterns.iter().filter_map(|text| text.parse().ok()) {
                let pattern: Pattern = pattern;
                let target = Target {
                    owner: destination.remote_owner(),
                    pattern: pattern.clone(),
                    filter: filter.clone(),
                    is_gateway,
                    permit: Permit::default(),
                };
                trie.insert(&pattern, id, target);
            }
        }
        let generation = if tries.is_empty() { 0 } else { self.rebuilds.fetch_add(1, Relaxed) + 1 };
        *self.tries.write() = tries;
        self.generation.store(generation, Release);
    }

    /// Returns `false` if no pattern matches `topic`.
    #[inline]
    pub(crate) fn may_match(&self, realm: &Realm, topic: &str, is_acknowledged: bool) -> bool {
        let generation = self.generation.load(Acquire);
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
        let mut is_matched = false;
        if let Some(trie) = self.tries.read().get(realm) {
            trie.matching(&topic, |_, target| is_matched |= is_acknowledged || !target.is_gateway);
        }
        if !is_matched {
            slot.store(hash, Relaxed);
        }
        is_matched
    }

    /// Returns the readers whose subscriptions match `message` and are authorised to receive it, in sorted order.
    pub(crate) fn readers(&self, message: &Outgoing<'_>, me: NodeId, gate: &dyn Gate) -> Vec<ReaderId> {
        let mut readers = Vec::new();
        if let Some(trie) = self.tries.read().get(message.realm) {
            trie.matching(message.topic, |id, target| {
                let check = || {
                    check_subscriber(gate, target.owner.unwrap_or(me), message.realm, target.pattern.as_str())
                };
                if (message.is_acknowledged || !target.is_gateway)
                    && target.permit.check(gate, check).is_ok()
                    && target.filter.as_ref().is_none_or(|filter| filter.accepts(message.payload))
                {
                    readers.push(*id);
                }
            });
        }
        readers.sort_unstable();
        readers.dedup();
        readers
    }
}
