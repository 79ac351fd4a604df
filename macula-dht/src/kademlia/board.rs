//! The watches that this node's users hold, by key. The driver updates them with what the node finds.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

use arc_swap::ArcSwap;
use macula_proto::{Key, NodeId};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::{DirectoryError, Found, Watch, WatchSource};

/// It grows only with the watches of this node's own users; the driver removes dropped ones.
#[derive(Debug, Default)]
pub(super) struct Board {
    state: Mutex<State>,
    wanted: Notify,
    silent: ArcSwap<BTreeSet<NodeId>>,
}

#[derive(Debug, Default)]
struct State {
    sources: BTreeMap<Key, Vec<WatchSource>>,
    /// Keys that users began to watch since the driver last took them.
    wanted: Vec<Key>,
    /// The key at which the last sweep ended; `None` after the last key.
    swept: Option<Key>,
    is_closed: bool,
}

impl Board {
    pub(super) fn watch(&self, key: Key) -> Watch {
        let (source, watch) = Watch::new();
        let mut state = self.state.lock();
        if state.is_closed {
            source.failed(DirectoryError::Closed);
            return watch;
        }
        state.sources.entry(key).or_default().push(source);
        state.wanted.push(key);
        drop(state);
        self.wanted.notify_one();
        watch
    }

    /// Waits until users begin to watch keys, and takes these keys.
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
        // Nothing would end the watch of a key that a sweep has removed already.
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

    /// Removes dropped watches of the next `keys_max` keys; returns the keys that no user watches any more.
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

    /// Updates the set of contacts that currently do not answer.
    pub(super) fn show_silent(&self, silent: &BTreeSet<NodeId>) {
        if **self.silent.load() != *silent {
            self.silent.store(Arc::new(silent.clone()));
        }
    }

    pub(super) fn is_silent(&self, id: &NodeId) -> bool {
        self.silent.load().contains(id)
    }

    /// Closes all watches, since no more answers will come.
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
    fn a_watch_that_ended_before_the_driver_saw_it_is_not_started() {
        let board = Board::default();
        let _held = board.watch(Key::from_bytes([1; 32]));
        drop(board.watch(Key::from_bytes([2; 32])));
        assert_eq!(board.sweep(10), [Key::from_bytes([2; 32])]);
        assert_eq!(board.take_wanted(), [Key::from_bytes([1; 32])]);
    }
}
