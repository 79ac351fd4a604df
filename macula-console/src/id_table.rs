//! A table of values that clients refer to by id in later requests.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

pub(crate) struct IdTable<T> {
    next: AtomicU64,
    values: Mutex<HashMap<u64, T>>,
}

/// Removes its value from the table when dropped.
pub(crate) struct Entry<T> {
    pub(crate) id: u64,
    table: Arc<IdTable<T>>,
}

impl<T: Clone> IdTable<T> {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self { next: AtomicU64::new(0), values: Mutex::default() })
    }

    pub(crate) fn add(self: &Arc<Self>, value: T) -> Entry<T> {
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        self.values.lock().insert(id, value);
        Entry { id, table: self.clone() }
    }

    pub(crate) fn get(&self, id: u64) -> Option<T> {
        self.values.lock().get(&id).cloned()
    }
}

impl<T> Drop for Entry<T> {
    fn drop(&mut self) {
        self.table.values.lock().remove(&self.id);
    }
}
