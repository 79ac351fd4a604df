//! A route's watches of [overflow pages](super::overflow), which change with the records that refer to them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering::{Acquire, Release};
use std::sync::atomic::{AtomicBool, AtomicU64};

use macula_dht::Watch;
use macula_proto::Key;
use parking_lot::Mutex;

use super::keys::Reach;

/// The pages that one route watches. Most routes have none, and never take the lock to send a message.
#[derive(Default)]
pub(super) struct PageWatches {
    /// The generation of the route's records at which all their pages were known to have been looked up.
    checked: AtomicU64,
    /// Whether any page has ever been watched.
    is_used: AtomicBool,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    watches: BTreeMap<(Reach, Key), Arc<Watch>>,
    /// Whether a lookup has yet to succeed.
    is_pending: bool,
    /// The generations of the former watches, which keep the sum from decreasing.
    former_generations: u64,
}

impl PageWatches {
    /// Returns whether exactly the `wanted` pages have been looked up. The result is cached until `generation`
    /// changes.
    #[inline]
    pub(super) fn is_current(
        &self,
        generation: u64,
        wanted: impl FnOnce() -> BTreeSet<(Reach, Key)>,
    ) -> bool {
        if self.checked.load(Acquire) == generation {
            return true;
        }
        let state = self.state.lock();
        let is_current = !state.is_pending && state.watches.keys().eq(&wanted());
        if is_current {
            self.checked.store(generation, Release);
        }
        is_current
    }

    /// Watches the `wanted` pages instead of the current ones, and returns the watches.
    pub(super) fn update(
        &self,
        wanted: impl FnOnce() -> BTreeSet<(Reach, Key)>,
        watch: impl Fn((Reach, Key)) -> Arc<Watch>,
    ) -> Vec<Arc<Watch>> {
        let mut state = self.state.lock();
        let wanted = wanted();
        if !state.watches.keys().eq(&wanted) {
            state.former_generations = state.generation() + 1;
            state.watches = wanted.into_iter().map(|key| (key, watch(key))).collect();
            state.is_pending = true;
            self.is_used.store(true, Release);
        }
        state.watches.values().cloned().collect()
    }

    /// Records that the lookups of `watches` have succeeded, unless they have been replaced in the meantime.
    pub(super) fn mark_ready(&self, watches: &[Arc<Watch>]) {
        let mut state = self.state.lock();
        if state.watches.values().map(Arc::as_ptr).eq(watches.iter().map(Arc::as_ptr)) {
            state.is_pending = false;
        }
    }

    /// Returns a counter that increases whenever a page or the set of pages changes.
    pub(super) fn generation(&self) -> u64 {
        if self.is_used.load(Acquire) { self.state.lock().generation() } else { 0 }
    }

    pub(super) fn watches(&self) -> Vec<Arc<Watch>> {
        self.state.lock().watches.values().cloned().collect()
    }
}

impl State {
    fn generation(&self) -> u64 {
        self.former_generations + self.watches.values().map(|watch| watch.generation()).sum::<u64>()
    }
}
