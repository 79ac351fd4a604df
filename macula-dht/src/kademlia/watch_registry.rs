//! The watches held by local users, indexed by key. The driver publishes lookup results to them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

use arc_swap::ArcSwap;
use macula_proto::{Key, NodeId};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::{DirectoryError, Found, Watch, WatchSource};

/// Local watches by key. Only local users add entries, and the driver removes the dropped ones.
#[derive(Debug, Default)]
pub(super) struct WatchRegistry {
    state: Mutex<State>,
    wanted: Notify,
    silent: ArcSwap<BTreeSet<NodeId>>,
}

#[derive(Debug, Default)]
struct State {
    sources: BTreeMap<Key, Vec<WatchSource>>,
    /// Newly watched keys that the driver has not taken yet.
    wanted: Vec<Key>,
    /// Key at which the previous sweep stopped. `None` restarts from the first key.
    swept: Option<Key>,
    is_closed: bool,
}

impl WatchRegistry {
    pub(super) fn watch(&self, key: Key) -> Watch {
        let (source, watch) = Watch::new();
        let mut state = self.state.lock();
        if state.is_closed {
            source.failed(DirectoryError::Closed);
            return watch;
        }
        state.sources.entry(key).or_insert_with(|| Vec::with_capacity(1)).push(source);
        state.wanted.push(key);
        drop(state);
        self.wanted.notify_one();
        watch
    }

    /// Waits for new watches and returns their keys.
    pub(super) async fn wanted(&self) -> Vec<Key> {
        loop {
            let wanted = self.take_wanted();
            if !wanted.is_empty() {
                return wanted;
            }
            self.wanted.notified().await;
        }
    }

    fn take_wanted(&self) -> Vec<Key> {
        let mut state = self.state.lock();
        let mut wanted = std::mem::take(&mut state.wanted);
        // Skip keys that a sweep has already removed. If the driver started watching them, it would never
        // stop.
        wanted.retain(|key| state.sources.contains_key(key));
        wanted
    }

    pub(super) fn show(&self, key: &Key, found: &Result<Found, DirectoryError>) {
        for source in self.state.lock().sources.get(key).into_iter().flatten() {
            match found {
                Ok(found) => source.update(found.clone()),
                Err(error) => source.failed(error.clone()),
            }
        }
    }

    /// Removes dropped watches from the next `keys_max` keys. Returns the keys that are no longer watched.
    pub(super) fn sweep(&self, keys_max: usize) -> Vec<Key> {
        let mut state = self.state.lock();
        let State { sources, swept, .. } = &mut *state;
        let rest = (swept.map_or(Unbounded, Excluded), Unbounded);
        let mut unwatched = Vec::new();
        let mut looked_at = 0;
        for (key, sources) in sources.range_mut::<Key, _>(rest).take(keys_max) {
            sources.retain(|source| !source.is_abandoned());
            if sources.is_empty() {
                unwatched.push(*key);
            }
            *swept = Some(*key);
            looked_at += 1;
        }
        if looked_at < keys_max {
            *swept = None;
        }
        for key in &unwatched {
            sources.remove(key);
        }
        unwatched
    }

    /// Publishes the set of currently unresponsive contacts.
    pub(super) fn show_silent(&self, silent: &BTreeSet<NodeId>) {
        if **self.silent.load() != *silent {
            self.silent.store(Arc::new(silent.clone()));
        }
    }

    pub(super) fn is_silent(&self, id: &NodeId) -> bool {
        self.silent.load().contains(id)
    }

    /// Closes all watches and rejects new ones.
    pub(super) fn close(&self) {
        let mut state = self.state.lock();
        state.is_closed = true;
        state.sources.clear();
        state.wanted.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watch_dropped_before_driver_sees_it_is_not_started() {
        let registry = WatchRegistry::default();
        let _held = registry.watch(Key::from_bytes([1; 32]));
        drop(registry.watch(Key::from_bytes([2; 32])));
        assert_eq!(registry.sweep(10), [Key::from_bytes([2; 32])]);
        assert_eq!(registry.take_wanted(), [Key::from_bytes([1; 32])]);
    }
}
