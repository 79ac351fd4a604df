//! Fair sharing of a procedure's concurrency limit among callers.
//!
//! Without contention, one caller may use all of a procedure's slots. Once another caller has been refused
//! for lack of a slot, each caller is limited to an equal share for a few seconds.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use macula_proto::NodeId;
use parking_lot::Mutex;
use tokio::time::Instant;

/// How long a refused caller counts as contending.
const CONTENTION_WINDOW: Duration = Duration::from_secs(5);

/// Maximum number of contending callers tracked per procedure.
const REFUSED_MAX: usize = 64;

/// The number of handlers running for one caller.
#[derive(Debug, Default)]
pub(crate) struct CallerUsage(Mutex<Counts>);

#[derive(Debug, Default)]
struct Counts {
    all: u32,
    /// Counts by registration id.
    each: BTreeMap<u64, u32>,
}

impl CallerUsage {
    /// Counts one more handler, unless the registration has reached `each_max` or the caller has reached
    /// `all_max`. Returns whether it was counted.
    pub(crate) fn add(&self, registration: u64, each_max: u32, all_max: u32) -> bool {
        let mut counts = self.0.lock();
        let has_room =
            counts.all < all_max && counts.each.get(&registration).is_none_or(|running| *running < each_max);
        if has_room {
            counts.all += 1;
            *counts.each.entry(registration).or_default() += 1;
        }
        has_room
    }

    pub(crate) fn remove(&self, registration: u64) {
        let mut counts = self.0.lock();
        counts.all -= 1;
        if let Some(running) = counts.each.get_mut(&registration) {
            *running -= 1;
            if *running == 0 {
                counts.each.remove(&registration);
            }
        }
    }
}

/// The callers that were recently refused because a procedure had no free slot.
#[derive(Debug, Default)]
pub(crate) struct Contention {
    /// Whether `refused` has entries, so that uncontended calls skip the lock.
    is_some: AtomicBool,
    refused: Mutex<BTreeMap<NodeId, Instant>>,
}

impl Contention {
    pub(crate) fn note(&self, caller: NodeId) {
        let mut refused = self.refused.lock();
        if refused.len() < REFUSED_MAX || refused.contains_key(&caller) {
            refused.insert(caller, Instant::now());
            self.is_some.store(true, Ordering::Relaxed);
        }
    }

    /// Returns how many of the procedure's `slots` the caller may use.
    pub(crate) fn fair_share(&self, caller: &NodeId, slots: u32) -> u32 {
        if !self.is_some.load(Ordering::Relaxed) {
            return slots;
        }
        let mut refused = self.refused.lock();
        refused.retain(|_, at| at.elapsed() < CONTENTION_WINDOW);
        self.is_some.store(!refused.is_empty(), Ordering::Relaxed);
        let others = refused.keys().filter(|other| *other != caller).count();
        (slots / (others as u32 + 1)).max(1)
    }
}
