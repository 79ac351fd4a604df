//! Reads several queues as one, in the order of the log.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::DurableError;
use crate::store::{Entry, Position, ReaderId, Store};

/// A read position in each of the queues.
pub(super) struct Merge(Vec<Queue>);

struct Queue {
    position: Position,
    /// The entries that were read ahead.
    ahead: VecDeque<Arc<Entry>>,
}

impl Merge {
    /// Starts at the front of each reader's queue.
    pub(super) fn front(readers: impl Iterator<Item = ReaderId>) -> Self {
        Self(readers.map(|id| Queue { position: Position::front(id), ahead: VecDeque::new() }).collect())
    }

    /// Like [`Store::read`]. An entry that is in several queues is returned once.
    pub(super) async fn read(
        &mut self,
        store: &Arc<Store>,
        bytes_max: usize,
    ) -> Result<Vec<Arc<Entry>>, DurableError> {
        if let [only] = &mut self.0[..] {
            return store.read(&mut only.position, bytes_max).await;
        }
        for queue in self.0.iter_mut().filter(|queue| queue.ahead.is_empty()) {
            queue.ahead = store.read(&mut queue.position, bytes_max).await?.into();
        }
        // Beyond this index, a queue may have entries that are not read yet.
        let known = self.0.iter().filter_map(|queue| queue.ahead.back()).map(|last| last.index).min();
        let mut entries = Vec::new();
        let mut bytes = 0;
        while bytes < bytes_max {
            let fronts = self.0.iter().filter_map(|queue| queue.ahead.front());
            let next = fronts.min_by_key(|entry| entry.index).filter(|entry| Some(entry.index) <= known);
            let Some(next) = next.cloned() else { break };
            for queue in &mut self.0 {
                if queue.ahead.front().is_some_and(|entry| entry.index == next.index) {
                    queue.ahead.pop_front();
                }
            }
            bytes += next.cost();
            entries.push(next);
        }
        Ok(entries)
    }
}
