//! The messages for which a replica had no room. They are lost only if the session's next owner lacks them too.

use std::collections::BTreeMap;

use macula::pubsub::durable::Span;
use serde::{Deserialize, Serialize};

use super::runs::{RUNS_MAX, Runs};
use super::spans::Holdings;

/// Maximum number of messages that are remembered by key.
const KEYS_MAX: usize = 65_536;

#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Shortfall {
    runs: Runs,
    /// The span of each message by key, because another gateway may have it under another position. The keys are not
    /// stored, so a replica may fetch the messages again after a restart.
    listed: BTreeMap<u64, Span>,
    /// Number of further messages, whose positions are unknown.
    unlisted: u64,
}

impl Shortfall {
    pub(crate) fn of(unlisted: u64) -> Self {
        Self { unlisted, ..Self::default() }
    }

    pub(crate) const fn unlisted(&self) -> u64 {
        self.unlisted
    }

    /// Returns the part that can be reported repeatedly without being counted twice.
    pub(crate) fn without_unlisted(self) -> Self {
        Self { unlisted: 0, ..self }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.listed.is_empty() && self.runs.is_empty() && self.unlisted == 0
    }

    /// Returns the form that is stored, unless it is empty.
    pub(crate) fn saved(&self) -> Option<Box<Self>> {
        let saved = Self { runs: self.runs.clone(), ..Self::of(self.unlisted) };
        (!saved.is_empty()).then(|| Box::new(saved))
    }

    /// Returns the messages that are not [accounted](super::SessionBacklog::accounted) for, except the unlisted ones.
    pub(crate) fn missing(&self, accounted: &Holdings) -> Runs {
        self.runs.without(accounted)
    }

    /// Adds the messages that another replica has dropped.
    pub(crate) fn merge(&mut self, mut other: Self) {
        for (key, span) in other.listed {
            if *self.listed.entry(key).or_insert(span) != span {
                other.runs.remove(span);
            }
        }
        self.runs.merge(&other.runs);
        self.unlisted = self.unlisted.max(other.unlisted);
    }

    /// Records that the owner has completed a message that is not in this replica's queue.
    pub(crate) fn remove_key(&mut self, key: u64) {
        match self.listed.remove(&key) {
            Some(span) => self.remove(span),
            None => self.unlisted = self.unlisted.saturating_sub(1),
        }
    }

    pub(super) fn remove(&mut self, span: Span) {
        if !self.runs.is_empty() {
            self.runs.remove(span);
        }
    }

    pub(super) fn add(&mut self, key: u64, span: Span) {
        if self.has_key(key) {
            return;
        }
        if self.runs.len() >= RUNS_MAX {
            self.unlisted = self.unlisted.saturating_add(1);
            return;
        }
        self.runs.merge(&Runs::single(span));
        if self.listed.len() < KEYS_MAX {
            self.listed.insert(key, span);
        }
    }

    pub(super) fn has_key(&self, key: u64) -> bool {
        self.listed.contains_key(&key)
    }

    /// Returns the spans of the messages that are remembered by key.
    pub(super) fn listed(&self) -> impl Iterator<Item = Span> {
        self.listed.values().copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_counts_once_whatever_position_each_replica_has_given_it() {
        let [mut one, other] = [1, 2].map(|source| {
            let mut shortfall = Shortfall::default();
            (source..source + 3).for_each(|key| shortfall.add(key, Span::at(source, key)));
            shortfall
        });
        one.merge(other);
        assert_eq!(one.missing(&Holdings::default()).messages(), 4);
        one.remove_key(4);
        assert_eq!(one.saved().unwrap().missing(&Holdings::default()).messages(), 3);
    }

    #[test]
    fn nothing_is_stored_once_a_repeated_message_is_completed() {
        let mut shortfall = Shortfall::default();
        shortfall.add(7, Span::at(1, 1));
        shortfall.add(7, Span::at(1, 2));
        shortfall.remove_key(7);
        assert_eq!(shortfall.saved(), None);
    }

    #[test]
    fn each_message_is_listed_or_counted() {
        let mut shortfall = Shortfall::default();
        (0..5_000).for_each(|key| shortfall.add(key, Span::at(key, 1)));
        let saved = shortfall.saved().unwrap();
        assert_eq!((saved.runs.len(), saved.runs.messages() + saved.unlisted()), (RUNS_MAX, 5_000));
    }
}
