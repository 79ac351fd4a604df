//! Keeps each client's messages in order across its connections.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use macula::pubsub::Sequence;

use crate::delivery::SessionName;

/// The sequence of each client that has published in its current session, or has unsent messages.
///
/// A clean session may end before its last messages and its will are sent. The client's next session then
/// continues the same sequence.
#[derive(Default)]
pub(super) struct Sequences {
    by_name: HashMap<SessionName, Weak<Sequence>>,
    /// Map size that triggers the next removal of unused entries.
    prune_at: usize,
}

impl Sequences {
    pub(super) fn of(&mut self, name: &SessionName) -> Arc<Sequence> {
        if let Some(sequence) = self.by_name.get(name).and_then(Weak::upgrade) {
            return sequence;
        }
        if self.by_name.len() >= self.prune_at {
            self.by_name.retain(|_, sequence| sequence.strong_count() > 0);
            self.prune_at = 2 * self.by_name.len() + 1;
        }
        let sequence = Arc::default();
        self.by_name.insert(name.clone(), Arc::downgrade(&sequence));
        sequence
    }

    pub(super) fn all(&self) -> impl Iterator<Item = Arc<Sequence>> {
        self.by_name.values().filter_map(Weak::upgrade)
    }
}
