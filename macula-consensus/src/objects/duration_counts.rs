//! A multiset of durations, such as session TTLs or retention ages.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::time::Duration;

/// Counts each duration, so that the shortest can be found without a scan.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct DurationCounts(BTreeMap<Duration, usize>);

impl DurationCounts {
    pub(crate) fn add(&mut self, time: Duration) {
        *self.0.entry(time).or_default() += 1;
    }

    pub(crate) fn remove(&mut self, time: Duration) {
        if let Entry::Occupied(mut count) = self.0.entry(time) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }

    pub(crate) fn shortest(&self) -> Option<Duration> {
        self.0.first_key_value().map(|(time, _)| *time)
    }
}
