//! Decides which buckets a new node fills, after it has looked up its own id.

use super::Op;
use crate::kademlia::table::Table;

/// Maximum number of buckets filled during a bootstrap, which is enough for a mesh of 2^32 nodes.
const BOOTSTRAP_BUCKETS_MAX: usize = 32;

/// Maximum number of buckets filled concurrently. This is low because the contacts found by one lookup may
/// make the next lookup unnecessary.
const FILLS_AT_A_TIME: usize = 3;

#[derive(Debug)]
pub(super) struct Bootstrap {
    ops: Vec<Op>,
    pending: usize,
    /// Number of distant buckets that remain to be filled, starting with the nearest. `None` until the lookup
    /// of this node's own id has completed.
    left: Option<usize>,
}

impl Bootstrap {
    /// Creates a bootstrap whose first lookup is running.
    pub(super) const fn new() -> Self {
        Self { ops: Vec::new(), pending: 1, left: None }
    }

    pub(super) fn add_caller(&mut self, op: Op) {
        self.ops.push(op);
    }

    pub(super) fn into_callers(self) -> Vec<Op> {
        self.ops
    }

    pub(super) const fn on_lookup_done(&mut self) {
        self.pending -= 1;
    }

    pub(super) const fn is_waiting(&self) -> bool {
        self.pending > 0
    }

    /// Returns the next far bucket to fill, and the number of contacts that it lacks to be half full.
    pub(super) fn next_fill(&mut self, table: &Table, k: usize) -> Option<(usize, usize)> {
        // The last bucket covers this node's own id and was filled by the first lookup.
        let left = self.left.get_or_insert((table.bucket_count() - 1).min(BOOTSTRAP_BUCKETS_MAX));
        while self.pending < FILLS_AT_A_TIME && *left > 0 {
            *left -= 1;
            let missing = k.div_ceil(2).saturating_sub(table.bucket_len(*left));
            if missing > 0 {
                self.pending += 1;
                return Some((*left, missing));
            }
        }
        None
    }
}
