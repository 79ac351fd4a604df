//! Decides when a node is offline, and when it is asked for its health. A sans-IO state machine.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use macula_proto::{Backoff, NodeId};
use tokio::time::Instant;

/// Number of sites that must vanish together, leaving none, for a server to blame its own uplink.
pub const CUT_OFF_SITES_MIN: usize = 3;

/// Delays between the queries to one node.
#[doc(hidden)]
pub const BACKOFF: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_mins(5));

/// Delay before a node's first report of a problem is confirmed.
const CONFIRMATION_DELAY: Duration = Duration::from_secs(10);

/// Interval at which a node that is cut off checks whether it still is. A silent member can resume without an event.
const CUT_OFF_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[doc(hidden)]
pub enum Presence {
    /// Alive, with the identifier of its process.
    Alive(u64),
    Suspect,
    Missing,
    /// Stopped in order, or revoked.
    Departed,
}

struct Watched {
    presence: Presence,
    /// The start of its grace period, while that lasts.
    absent_since: Option<Instant>,
    /// `None` until it has been alive, or has been absent for the grace period.
    is_online: Option<bool>,
    /// The process that has been asked, unless its answer is outdated.
    asked: Option<u64>,
    /// Whether a query is scheduled or in progress.
    has_query: bool,
    /// Whether its last answer reported a problem.
    has_problem: bool,
    /// The earliest time for the next query, and the delay after another failure.
    next_query: Instant,
    retry_delay: Duration,
}

#[derive(Default)]
#[doc(hidden)]
pub struct Schedule {
    nodes: HashMap<NodeId, Watched>,
    alive: usize,
    /// The grace periods, by their start.
    absences: BTreeSet<(Instant, NodeId)>,
    queries: BTreeSet<(Instant, NodeId)>,
    /// The end of this node's last isolation, at which all grace periods restart.
    reconnected_at: Option<Instant>,
    /// The time of the next check, while this node is cut off.
    cut_off: Option<Instant>,
}

macula_proto::opaque_debug!(Schedule);

impl Schedule {
    /// Records the state of another node.
    pub fn observe(&mut self, id: NodeId, presence: Presence, now: Instant) {
        let is_alive = matches!(presence, Presence::Alive(_));
        if is_alive && self.alive == 0 && self.expects_many() {
            self.cut_off = None;
            self.reconnected_at = Some(now);
        }
        let node = self.nodes.entry(id).or_insert(Watched {
            presence: Presence::Missing,
            absent_since: None,
            is_online: None,
            asked: None,
            has_query: false,
            has_problem: false,
            next_query: now,
            retry_delay: BACKOFF.min,
        });
        let was_alive = matches!(std::mem::replace(&mut node.presence, presence), Presence::Alive(_));
        self.alive = self.alive + usize::from(is_alive) - usize::from(was_alive);
        if is_alive {
            node.is_online = Some(true);
            if let Some(since) = node.absent_since.take() {
                self.absences.remove(&(since, id));
            }
        } else if node.is_online != Some(false) {
            self.absences.insert((*node.absent_since.get_or_insert(now), id));
        }
        if matches!(presence, Presence::Missing | Presence::Departed) {
            node.asked = None;
            node.has_query &= !self.queries.remove(&(node.next_query, id));
            node.next_query = now;
            node.retry_delay = BACKOFF.min;
        }
        self.plan_query(id);
    }

    pub fn remove(&mut self, id: NodeId) {
        let Some(node) = self.nodes.remove(&id) else { return };
        self.alive -= usize::from(matches!(node.presence, Presence::Alive(_)));
        self.queries.remove(&(node.next_query, id));
        if let Some(since) = node.absent_since {
            self.absences.remove(&(since, id));
        }
    }

    /// Records that a node's health has changed.
    pub fn outdate(&mut self, id: NodeId) {
        if let Some(node) = self.nodes.get_mut(&id) {
            node.asked = None;
            self.plan_query(id);
        }
    }

    /// Returns a node to ask now. The caller has to [finish](Self::finish_query) the query.
    pub fn next_query(&mut self, now: Instant) -> Option<NodeId> {
        while self.queries.first()?.0 <= now {
            let (_, id) = self.queries.pop_first()?;
            let Some(node) = self.nodes.get_mut(&id) else { continue };
            if let Presence::Alive(instance) = node.presence {
                node.asked = Some(instance);
                return Some(id);
            }
            node.has_query = false;
        }
        None
    }

    pub fn finish_query(&mut self, id: NodeId, has_answered: bool, now: Instant) {
        let Some(node) = self.nodes.get_mut(&id) else { return };
        node.has_query = false;
        if has_answered {
            node.next_query = node.next_query.max(now + BACKOFF.min);
            node.retry_delay = BACKOFF.min;
        } else {
            node.asked = None;
            node.next_query = now + node.retry_delay;
            node.retry_delay = BACKOFF.after(node.retry_delay);
        }
        self.plan_query(id);
    }

    /// Records the health in an answer, before the query is [finished](Self::finish_query). A node is asked again after a new
    /// problem, because it does not report the end of one that was too brief for it to notice, as while it reconnects.
    pub fn note_health(&mut self, id: NodeId, has_problem: bool, now: Instant) {
        let Some(node) = self.nodes.get_mut(&id) else { return };
        if !std::mem::replace(&mut node.has_problem, has_problem)
            && has_problem
            && node.asked.take().is_some()
        {
            node.next_query = now + CONFIRMATION_DELAY;
        }
    }

    /// Ends the grace periods that are over, unless this node is cut off.
    pub fn expire(&mut self, now: Instant, grace: Duration, is_silent: &dyn Fn(&NodeId) -> bool) {
        if self.cut_off.or(self.grace_end(grace)).is_none_or(|due| due > now) {
            return;
        }
        let answers =
            |(id, it): (&NodeId, &Watched)| matches!(it.presence, Presence::Alive(_)) && !is_silent(id);
        if !self.nodes.iter().any(answers) && self.expects_many() {
            self.cut_off = Some(now + CUT_OFF_INTERVAL);
            return;
        }
        if self.cut_off.take().is_some() {
            self.reconnected_at = Some(now);
        }
        while self.grace_end(grace).is_some_and(|end| end <= now) {
            if let Some(node) = self.absences.pop_first().and_then(|(_, id)| self.nodes.get_mut(&id)) {
                node.absent_since = None;
                node.is_online = Some(false);
            }
        }
    }

    /// Returns the time at which a query or an [expiry](Self::expire) is due.
    pub fn deadline(&self, grace: Duration) -> Option<Instant> {
        let query = self.queries.first().map(|(at, _)| *at);
        match self.cut_off.or(self.grace_end(grace)) {
            Some(expiry) => Some(query.unwrap_or(expiry).min(expiry)),
            None => query,
        }
    }

    pub fn is_online(&self, id: &NodeId) -> Option<bool> {
        self.nodes.get(id)?.is_online
    }

    pub const fn is_cut_off(&self) -> bool {
        self.cut_off.is_some()
    }

    fn grace_end(&self, grace: Duration) -> Option<Instant> {
        let (since, _) = *self.absences.first()?;
        Some(self.reconnected_at.unwrap_or(since).max(since) + grace)
    }

    /// Returns whether so many nodes should be answering that the silence of all is this node's fault.
    fn expects_many(&self) -> bool {
        let mut expected =
            self.nodes.values().filter(|it| it.presence != Presence::Departed && it.is_online != Some(false));
        expected.nth(CUT_OFF_SITES_MIN - 1).is_some()
    }

    fn plan_query(&mut self, id: NodeId) {
        if let Some(node) = self.nodes.get_mut(&id)
            && matches!(node.presence, Presence::Alive(instance) if node.asked != Some(instance))
            && !std::mem::replace(&mut node.has_query, true)
        {
            self.queries.insert((node.next_query, id));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GRACE: Duration = Duration::from_mins(2);

    /// Replays the number of live nodes out of four in each minute. Returns the numbers of offline ones at the end of
    /// each, or `!` while the monitor is cut off.
    fn replay(alive: &[u8]) -> String {
        let ids = [0, 1, 2, 3].map(|n| NodeId::from_bytes([n; 32]));
        let mut schedule = Schedule::default();
        let mut now = Instant::now();
        let step = |alive: &u8| {
            for (n, id) in (0..).zip(ids) {
                schedule.observe(id, if n < *alive { Presence::Alive(1) } else { Presence::Missing }, now);
            }
            now += Duration::from_mins(1);
            schedule.expire(now, GRACE, &|_| false);
            let offline = ids.iter().filter(|id| schedule.is_online(id) == Some(false)).count();
            if schedule.is_cut_off() { "!".into() } else { offline.to_string() }
        };
        alive.iter().map(step).collect()
    }

    #[test]
    fn a_site_is_offline_after_the_grace_period() {
        assert_eq!(replay(&[4, 3, 4, 3, 3, 2, 1, 0, 0, 4]), "0000112340");
    }

    #[test]
    fn a_server_that_loses_all_sites_reports_itself_and_gives_them_time_to_return() {
        assert_eq!(replay(&[4, 0, 0, 0, 1, 3, 3]), "00!!011");
    }

    #[test]
    fn a_new_problem_is_confirmed_once() {
        let id = NodeId::from_bytes([1; 32]);
        let mut schedule = Schedule::default();
        let mut now = Instant::now();
        schedule.observe(id, Presence::Alive(1), now);
        for next in [Some(now + CONFIRMATION_DELAY), None] {
            assert_eq!(schedule.next_query(now), Some(id));
            schedule.note_health(id, true, now);
            schedule.finish_query(id, true, now);
            assert_eq!(schedule.deadline(GRACE), next);
            now += CONFIRMATION_DELAY;
        }
    }

    #[test]
    fn a_silent_site_is_asked_ever_less_often_and_one_that_has_answered_needs_no_timer() {
        let id = NodeId::from_bytes([1; 32]);
        let mut schedule = Schedule::default();
        let mut now = Instant::now();
        schedule.observe(id, Presence::Alive(1), now);
        let mut delays = Vec::new();
        while let Some(due) = schedule.deadline(GRACE) {
            delays.push((due - std::mem::replace(&mut now, due)).as_secs());
            assert_eq!([schedule.next_query(now), schedule.next_query(now)], [Some(id), None]);
            schedule.finish_query(id, delays.len() == 11, now);
            schedule.observe(id, Presence::Suspect, now);
            schedule.observe(id, Presence::Alive(1), now);
        }
        assert_eq!(delays, [0, 2, 4, 8, 16, 32, 64, 128, 256, 300, 300]);

        schedule.observe(id, Presence::Alive(2), now);
        now += BACKOFF.min;
        assert_eq!(schedule.next_query(now), Some(id), "it has restarted");
        schedule.outdate(id);
        schedule.finish_query(id, true, now);
        assert_eq!(
            schedule.deadline(GRACE),
            Some(now + BACKOFF.min),
            "its health has changed during the query"
        );
    }
}
