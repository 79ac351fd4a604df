//! Remembers the persistent sessions that a clean start has ended, so that a copy on an absent gateway cannot revive them.

use std::collections::{BTreeMap, BTreeSet};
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
    order: BTreeSet<(Duration, SessionName)>,
}

impl CleanStarts {
    pub(super) fn record(&self, name: &SessionName, epoch: Epoch, now: Duration) {
        let Recent { by_name, order } = &mut *self.0.lock();
        if let Some((_, earlier)) = by_name.insert(name.clone(), (epoch, now)) {
            order.remove(&(earlier, name.clone()));
        }
        order.insert((now, name.clone()));
        if order.len() > STARTS_MAX
            && let Some((_, oldest)) = order.pop_first()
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_least_recent_start_is_forgotten() {
        let name = |number: usize| SessionName { user: "".into(), id: number.to_string().into() };
        let starts = CleanStarts::default();
        for (number, secs) in (0..STARTS_MAX).chain([0, STARTS_MAX]).zip(0..) {
            starts.record(&name(number), Epoch::default(), Duration::from_secs(secs));
        }
        assert_eq!([0, 1, 2].map(|number| starts.of(&name(number)).is_some()), [true, false, true]);
    }
}
