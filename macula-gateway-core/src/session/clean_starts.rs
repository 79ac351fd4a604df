//! Remembers the persistent sessions that a clean start has ended, so that a copy on an absent gateway cannot revive them.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use parking_lot::Mutex;

use crate::delivery::SessionName;
use crate::protocol::Epoch;

/// Number of clean starts at which the oldest is forgotten.
const STARTS_MAX: usize = 4_096;

#[derive(Default)]
pub(super) struct CleanStarts(Mutex<Recent>);

#[derive(Default)]
struct Recent {
    /// The epoch of each session's latest clean start, and the gateway's uptime then.
    by_name: BTreeMap<SessionName, (Epoch, Duration)>,
    /// The keys of `by_name`, oldest first.
    order: VecDeque<SessionName>,
}

impl CleanStarts {
    pub(super) fn record(&self, name: &SessionName, epoch: Epoch, now: Duration) {
        let Recent { by_name, order } = &mut *self.0.lock();
        if by_name.insert(name.clone(), (epoch, now)).is_none() {
            order.push_back(name.clone());
        }
        if order.len() > STARTS_MAX
            && let Some(oldest) = order.pop_front()
        {
            by_name.remove(&oldest);
        }
    }

    /// Returns the epoch up to which the sessions of this name have ended.
    pub(super) fn of(&self, name: &SessionName) -> Option<Epoch> {
        self.0.lock().by_name.get(name).map(|(epoch, _)| *epoch)
    }

    /// Returns the clean starts from the uptime `since` on.
    pub(super) fn since(&self, since: Duration) -> Vec<(SessionName, Epoch)> {
        let recent = self.0.lock();
        let starts = recent.by_name.iter().filter(|(_, (_, at))| *at >= since);
        starts.map(|(name, (epoch, _))| (name.clone(), *epoch)).collect()
    }
}
