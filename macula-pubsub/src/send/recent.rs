//! A cache of recently used routes, keyed by the topic string so that callers need not parse it each time.
//!
//! The cache is direct-mapped: when two topics collide, the later one wins.

use std::sync::Arc;

use macula_proto::Realm;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};

use crate::interest::route::Route;

/// Number of slots. Must be a power of two.
const SLOTS: usize = 256;

/// A direct-mapped cache of routes.
pub(crate) struct RecentRoutes([Mutex<Option<Arc<Route>>>; SLOTS]);

impl RecentRoutes {
    pub(crate) fn new() -> Self {
        Self(std::array::from_fn(|_| Mutex::default()))
    }

    /// Returns the topic's route if it is cached and has not been evicted. Holding the guard blocks lookups
    /// of other topics in the same slot.
    pub(crate) fn find(&self, realm: &Realm, topic: &str) -> Option<MappedMutexGuard<'_, Arc<Route>>> {
        let found = MutexGuard::try_map(self.slot(topic).lock(), |route| {
            route.as_mut().filter(|route| {
                route.topic().as_str() == topic && route.realm() == realm && !route.is_retired()
            })
        });
        found.inspect(|route| route.touch()).ok()
    }

    pub(crate) fn put(&self, route: &Arc<Route>) {
        *self.slot(route.topic().as_str()).lock() = Some(route.clone());
    }

    /// Removes evicted routes.
    pub(crate) fn sweep(&self) {
        for slot in &self.0 {
            let mut slot = slot.lock();
            if slot.as_ref().is_some_and(|route| route.is_retired()) {
                *slot = None;
            }
        }
    }

    fn slot(&self, topic: &str) -> &Mutex<Option<Arc<Route>>> {
        // FNV-1a over 64-bit words, which is fast for short names.
        let mut hash = 0xcbf2_9ce4_8422_2325_u64;
        let mut mix = |word: u64| hash = (hash ^ word).wrapping_mul(0x0000_0100_0000_01b3).rotate_left(23);
        let (words, rest) = topic.as_bytes().as_chunks::<8>();
        words.iter().for_each(|word| mix(u64::from_le_bytes(*word)));
        rest.iter().for_each(|byte| mix(u64::from(*byte)));
        &self.0[(hash >> 20) as usize % SLOTS]
    }
}
