//! Timer dispatch, periodic maintenance and the backlog of deferred background work.

use std::ops::Bound::{Excluded, Unbounded};
use std::time::Duration;

use rand::RngExt;

use super::{Effect, Failure, Node, Now, Timer};

/// Number of maintenance runs within one refresh interval.
const MAINTENANCE_RUNS_PER_REFRESH: u32 = 8;

impl Node {
    pub(super) fn fire(&mut self, now: Now, timer: Timer, out: &mut Vec<Effect>) {
        match timer {
            Timer::Request(id) => self.on_failure(now, id, Failure::Peer, out),
            Timer::Lookup(id) => self.drive(now, id, out),
            Timer::Push(id) => self.finish_push(now, id, out),
            Timer::Republish(key) => self.republish(now, key, out),
            Timer::Renew(key) => self.renew(now, key, out),
            Timer::Expire => self.expire(now),
            Timer::Replicate(key) => self.replicate(now, key, out),
            Timer::HandOver(to) => self.hand_over_due(now, &to, out),
            Timer::Neighbours => self.self_lookup(now, out),
            Timer::Maintenance => self.run_maintenance(now, out),
            Timer::Remind => self.remind(now, out),
            Timer::Roles => self.review_roles(now, out),
        }
    }

    /// Runs deferred background tasks until the concurrency limit is reached.
    pub(super) fn catch_up(&mut self, now: Now, out: &mut Vec<Effect>) {
        while !self.is_busy()
            && let Some(next) = self.next_in_backlog()
        {
            self.fire(now, next, out);
        }
    }

    fn next_in_backlog(&mut self) -> Option<Timer> {
        let behind = self.caught_up.and_then(|last| self.backlog.range((Excluded(last), Unbounded)).next());
        let next = *behind.or_else(|| self.backlog.first())?;
        self.backlog.remove(&next);
        self.caught_up = Some(next);
        Some(next)
    }

    fn expire(&mut self, now: Now) {
        self.store.expire(now.at);
        if let Some(next) = self.store.next_expiry() {
            self.timers.set(Timer::Expire, next);
        }
    }

    fn run_maintenance(&mut self, now: Now, out: &mut Vec<Effect>) {
        self.watchers.expire(now.at);
        self.prune_hidden();
        self.prune_arrivals(now);
        self.silent.retain(|id| self.table.get(id).is_some());
        self.refresh_stale(now, out);
        self.schedule_maintenance(now);
    }

    /// Schedules the next maintenance run, with jitter so that nodes do not refresh simultaneously.
    pub(super) fn schedule_maintenance(&mut self, now: Now) {
        let pause = self.jitter(self.config.refresh_interval / MAINTENANCE_RUNS_PER_REFRESH);
        self.timers.set_by(Timer::Maintenance, now.at + pause);
    }

    /// Returns a random duration between 80 % and 100 % of `interval`.
    pub(super) fn jitter(&mut self, interval: Duration) -> Duration {
        interval * self.rng.random_range(800..=1000) / 1000
    }
}
