//! A bounded cache for values that hold a watch.

use std::hash::Hash;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use dashmap::DashMap;
use macula_proto::Timestamp;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;

/// A full cache evicts 1/16 of its values at once, to amortise the cost of finding the least recently used.
const EVICTED_SHARE: usize = 16;

/// Window for detecting thrashing. The cache is thrashing if, within this window, it evicts at least a tenth
/// of its capacity and at least [`THRASHING_MIN`] values for lack of room.
const THRASHING_WINDOW: Duration = Duration::from_secs(60);
const THRASHING_MIN: usize = 100;

/// An LRU cache of values that hold a [`Watch`](crate::Watch). Evicting a value drops its watch.
pub struct WatchCache<N, T> {
    entries: DashMap<N, Arc<Cached<T>>>,
    entries_max: usize,
    overflows: Counter,
    pressure: Mutex<Pressure>,
}

macula_proto::opaque_debug!(WatchCache<N, T>);

/// Statistics on recent evictions from a full cache.
#[derive(Default)]
struct Pressure {
    window_start: Timestamp,
    evicted: usize,
    /// Last time that `evicted` reached the thrashing threshold.
    thrashed_at: Option<Timestamp>,
}

/// A value in a [`WatchCache`] with its time of last use.
pub struct Cached<T> {
    value: T,
    /// Time of last use, in nanoseconds since the clock's start.
    used: AtomicU64,
    /// Whether the value was [touched](Self::touch) since `used` was updated.
    is_touched: AtomicBool,
}

macula_proto::opaque_debug!(Cached<T>);

impl<N: Clone + Eq + Hash, T> WatchCache<N, T> {
    /// Creates an empty cache with capacity `entries_max`, or 1 if that is zero.
    pub fn new(entries_max: usize) -> Self {
        Self {
            entries: DashMap::new(),
            entries_max: entries_max.max(1),
            overflows: Counter::default(),
            pressure: Mutex::default(),
        }
    }

    /// Returns the value for `name` and marks it as used at `now`.
    pub fn get(&self, name: &N, now: Timestamp) -> Option<Arc<Cached<T>>> {
        let entry = self.entries.get(name)?;
        entry.used.store(nanos(now), Ordering::Relaxed);
        Some(entry.clone())
    }

    /// Returns the value for `name`, creating it with `make` if necessary. If the cache overflows, `evicts`
    /// is called for each eviction candidate and can return `false` to retain it.
    pub fn get_or_make(
        &self,
        name: &N,
        now: Timestamp,
        make: impl FnOnce() -> T,
        evicts: impl Fn(&Arc<Cached<T>>) -> bool,
    ) -> Arc<Cached<T>> {
        if let Some(entry) = self.get(name, now) {
            return entry;
        }
        let entry = || Arc::new(Cached { value: make(), used: nanos(now).into(), is_touched: false.into() });
        let entry = self.entries.entry(name.clone()).or_insert_with(entry).clone();
        if self.entries.len() > self.entries_max {
            let mut used = Vec::with_capacity(self.entries_max + 1);
            // Unlike an iterator, this does not clone the shard's guard for each entry.
            self.entries.retain(|_, entry| {
                used.push(entry.last_used(now));
                true
            });
            let share = used.len() / EVICTED_SHARE;
            if share < used.len() {
                let (_, &mut oldest, _) = used.select_nth_unstable(share);
                // All values touched since the last scan have the same timestamp, so limit the number of
                // evictions explicitly.
                let evicted = self.evict(oldest, share + 1, now, evicts);
                self.note_overflow(evicted, now);
            }
        }
        entry
    }

    /// Returns the counter of values that were evicted for lack of room.
    pub const fn overflows(&self) -> &Counter {
        &self.overflows
    }

    /// Returns whether many values were evicted for lack of room in the last minute.
    pub fn is_thrashing(&self, now: Timestamp) -> bool {
        self.pressure.lock().thrashed_at.is_some_and(|at| now.since(at) < THRASHING_WINDOW)
    }

    fn note_overflow(&self, evicted: usize, now: Timestamp) {
        self.overflows.inc_by(evicted as u64);
        let mut pressure = self.pressure.lock();
        if now.since(pressure.window_start) >= THRASHING_WINDOW {
            pressure.window_start = now;
            pressure.evicted = 0;
        }
        pressure.evicted += evicted;
        if pressure.evicted >= THRASHING_MIN.max(self.entries_max / 10) {
            pressure.thrashed_at = Some(now);
        }
    }

    /// Evicts the values that have been idle for `idle_max` and for which `evicts` returns `true`.
    pub fn expire(&self, now: Timestamp, idle_max: Duration, evicts: impl Fn(&Arc<Cached<T>>) -> bool) {
        if let Some(oldest) = now.since_start().checked_sub(idle_max) {
            self.evict(nanos(Timestamp::from_start(oldest)), usize::MAX, now, evicts);
        }
        if self.entries.len() < self.entries.capacity() / 8 {
            self.entries.shrink_to_fit();
        }
    }

    /// Returns all values in arbitrary order.
    pub fn iter(&self) -> impl Iterator<Item = Arc<Cached<T>>> {
        self.entries.iter().map(|entry| entry.value().clone())
    }

    /// Returns the number of values.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns whether the cache is empty.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Evicts up to `most` values that were last used at or before `oldest`, and returns the number evicted.
    fn evict(
        &self,
        oldest: u64,
        most: usize,
        now: Timestamp,
        evicts: impl Fn(&Arc<Cached<T>>) -> bool,
    ) -> usize {
        let mut evicted = 0;
        self.entries.retain(|_, entry| {
            let goes = evicted < most && entry.last_used(now) <= oldest && evicts(entry);
            evicted += usize::from(goes);
            !goes
        });
        evicted
    }
}

impl<T> Cached<T> {
    /// Marks the value as used without reading the clock.
    pub fn touch(&self) {
        if !self.is_touched.load(Ordering::Relaxed) {
            self.is_touched.store(true, Ordering::Relaxed);
        }
    }

    /// Returns the time since the value was last used.
    pub fn idle(&self, now: Timestamp) -> Duration {
        Duration::from_nanos(nanos(now).saturating_sub(self.last_used(now)))
    }

    /// Returns the time of last use, first setting it to `now` if the value was touched.
    fn last_used(&self, now: Timestamp) -> u64 {
        if self.is_touched.swap(false, Ordering::Relaxed) {
            self.used.store(nanos(now), Ordering::Relaxed);
        }
        self.used.load(Ordering::Relaxed)
    }
}

impl<T> Deref for Cached<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

fn nanos(at: Timestamp) -> u64 {
    u64::try_from(at.since_start().as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Watch, WatchSource};

    fn at(seconds: u64) -> Timestamp {
        Timestamp::from_start(Duration::from_secs(seconds))
    }

    /// Creates a cache with `count` watches inserted one second apart, and returns it with their sources.
    fn cache(count: u64, entries_max: usize) -> (WatchCache<u64, Watch>, Vec<WatchSource>) {
        let cache = WatchCache::new(entries_max);
        let make = |n| {
            let (source, watch) = Watch::new();
            cache.get_or_make(&n, at(n), || watch, |_| true);
            source
        };
        let sources = (0..count).map(make).collect();
        (cache, sources)
    }

    fn ended(sources: &[WatchSource]) -> Vec<usize> {
        (0..sources.len()).filter(|n| sources[*n].is_abandoned()).collect()
    }

    #[test]
    fn full_cache_evicts_least_recently_used() {
        let (cache, mut sources) = cache(32, 32);
        assert!(ended(&sources).is_empty());
        cache.get(&0, at(32)).unwrap();
        cache.get(&1, at(0)).unwrap().touch();
        let (source, watch) = Watch::new();
        sources.push(source);
        cache.get_or_make(&32, at(33), || watch, |_| true);
        assert_eq!(ended(&sources), [2, 3, 4]);
        assert_eq!(cache.len(), 30);
    }

    #[test]
    fn rapid_evictions_are_reported_as_thrashing() {
        // One eviction per second is below the threshold.
        let (cache, _) = cache(500, 10);
        assert!(cache.overflows().get() == 490 && !cache.is_thrashing(at(500)));
        for name in 500..700 {
            cache.get_or_make(&name, at(500), || Watch::new().1, |_| true);
        }
        assert!(cache.is_thrashing(at(559)) && !cache.is_thrashing(at(560)));
    }

    #[test]
    fn idle_entries_expire_unless_vetoed() {
        let (cache, sources) = cache(10, 100);
        let held = cache.get(&3, at(3)).unwrap();
        cache.get(&4, at(4)).unwrap().touch();
        cache.expire(at(16), Duration::from_secs(10), |entry| Arc::strong_count(entry) == 1);
        assert_eq!(ended(&sources), [0, 1, 2, 5, 6]);
        assert_eq!((held.idle(at(16)), cache.iter().count()), (Duration::from_secs(13), 5));
    }
}
