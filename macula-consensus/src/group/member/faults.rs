//! The failure history of the local replica.

use std::time::Duration;

use crate::LogStore;
use crate::raft::{Group, Panicked};

/// An engine that panics twice within this period is not restarted until the period has passed again.
const PROBATION: Duration = Duration::from_secs(60);

/// Failure history of the local replica.
#[derive(Debug, Default)]
pub(crate) struct Faults {
    /// The engine's last panic, and whether it followed another within [`PROBATION`].
    panicked: Option<(Panicked, bool)>,
    /// Whether this node has already tried to replace a partly damaged replica.
    pub(super) has_abandoned: bool,
}

impl Faults {
    /// Records the panic of a stopped engine, if there was one.
    pub(crate) fn note<S: LogStore>(&mut self, group: &Group<S>) {
        let before = self.panicked.map(|(panicked, _)| panicked);
        if let Some(panicked) = group.panicked().filter(|panicked| Some(*panicked) != before) {
            let is_repeated = before.is_some_and(|before| panicked.at - before.at < PROBATION);
            self.panicked = Some((panicked, is_repeated));
        }
    }

    /// Returns the repeated panic that currently prevents the engine from restarting, if any.
    pub(super) fn blocking_panic(&self) -> Option<Panicked> {
        let (panicked, is_repeated) = self.panicked?;
        (is_repeated && panicked.at.elapsed() < PROBATION).then_some(panicked)
    }
}
