//! Timer dispatch, periodic maintenance and the backlog of deferred background work.

use super::context::Timer;
use super::holder::LocalRecords;
use super::{Effect, Failure, Node, Now};

/// Number of maintenance runs within one refresh interval.
const MAINTENANCE_RUNS_PER_REFRESH: u32 = 8;

impl Node {
    pub(super) fn fire(&mut self, now: Now, timer: Timer, out: &mut Vec<Effect>) {
        match timer {
            Timer::Request(id) => self.on_failure(now, id, Failure::Peer, out),
            Timer::Lookup(id) => self.drive(now, id, out),
            Timer::Push(id) => {
                let done = self.pushes.complete(&mut self.cx, id);
                self.finish_push(now, done, out);
            }
            Timer::Republish(key) => self.republish(now, key, out),
            Timer::Renew(key) => self.renew(now, key, out),
            Timer::Expire => self.holder.expire(&mut self.cx, now),
            Timer::Replicate(key) => {
                for contact in self.holder.review_persistent(&mut self.cx, now, key) {
                    self.handovers.send_key(
                        &mut self.cx,
                        LocalRecords::new(&self.own, &self.holder),
                        now,
                        &contact,
                        key,
                        out,
                    );
                }
            }
            Timer::HandOver(to) => self.handovers.on_timeout(
                &mut self.cx,
                LocalRecords::new(&self.own, &self.holder),
                now,
                &to,
                out,
            ),
            Timer::Neighbours => self.self_lookup(now, out),
            Timer::Maintenance => self.run_maintenance(now, out),
            Timer::Remind => self.reminders.send_due(&mut self.cx, now, out),
            Timer::Roles => self.review_roles(now, out),
        }
    }

    /// Runs deferred background tasks until the concurrency limit is reached.
    pub(super) fn catch_up(&mut self, now: Now, out: &mut Vec<Effect>) {
        while !self.lookups.is_busy(&self.cx)
            && let Some(next) = self.lookups.next_deferred()
        {
            self.fire(now, next, out);
        }
    }

    fn run_maintenance(&mut self, now: Now, out: &mut Vec<Effect>) {
        self.watchers.expire(now.at);
        self.watches.prune_hidden();
        self.connections.prune_arrivals(&self.cx, now);
        self.cx.silent.retain(|id| self.cx.table.get(id).is_some());
        self.refresh_stale(now, out);
        self.schedule_maintenance(now);
    }

    /// Schedules the next maintenance run, with jitter so that nodes do not refresh simultaneously.
    pub(super) fn schedule_maintenance(&mut self, now: Now) {
        let pause = self.cx.jitter(self.cx.config.refresh_interval / MAINTENANCE_RUNS_PER_REFRESH);
        self.cx.timers.set_by(Timer::Maintenance, now.at + pause);
    }
}
