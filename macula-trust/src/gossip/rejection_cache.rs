//! A cache of rejected notices, which avoids verifying them again.

use std::collections::{BTreeSet, VecDeque};

use super::notice::NoticeHash;

/// Maximum number of entries. The oldest are evicted first.
const ENTRIES_MAX: usize = 8_192;

/// Hashes of notices that were invalid or outdated.
#[derive(Debug, Default)]
pub(super) struct RejectionCache {
    hashes: BTreeSet<NoticeHash>,
    order: VecDeque<NoticeHash>,
}

impl RejectionCache {
    pub(super) fn contains(&self, hash: &NoticeHash) -> bool {
        self.hashes.contains(hash)
    }

    pub(super) fn add(&mut self, hash: NoticeHash) {
        if !self.hashes.insert(hash) {
            return;
        }
        self.order.push_back(hash);
        if self.order.len() > ENTRIES_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.hashes.remove(&oldest);
        }
    }

    pub(super) fn clear(&mut self) {
        *self = Self::default();
    }
}
