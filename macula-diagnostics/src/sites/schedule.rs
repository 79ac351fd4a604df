//! Decides a node's status, and when it is asked for its health. A sans-IO state machine.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use macula_proto::{Backoff, NodeId};
use tokio::time::Instant;

use super::roster::{SiteReport, SiteStatus};

/// Number of sites that must vanish together, leaving none, for a server to blame its own uplink.
pub const CUT_OFF_SITES_MIN: usize = 3;

/// Delays between the queries to one node.
#[doc(hidden)]
pub const BACKOFF: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_mins(5));

/// Time for which a problem must last to change a node's status. A site that has just reconnected still reports its outage.
const CONFIRMATION_DELAY: Duration = Duration::from_secs(10);

/// Age of a problem from which its node is certain to report its end. A node evaluates its health only every 15 s.
const REPORTED_AFTER: Duration = Duration::from_secs(30);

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
    /// The health that its answers have confirmed, or `None` while a problem from before this node's start is in doubt.
    health: Option<SiteStatus>,
    /// The time since which its process has answered with a health that is worse than the confirmed one.
    worse_since: Option<Instant>,
    /// The checks that have failed in its last answer.
    failed_checks: Vec<String>,
    /// The time at which it is asked once more, in case it has not noticed a problem, and so does not report its end.
    review_at: Option<Instant>,
    /// The earliest time for the next query, and the delay after another failure.
    next_query: Instant,
    retry_delay: Duration,
}

#[derive(Default)]
#[doc(hidden)]
pub struct Schedule {
    nodes: HashMap<NodeId, Watched>,
    /// The nodes that had a problem when this node last ran, until they are observed.
    troubled: BTreeSet<NodeId>,
    alive: usize,
    /// The grace periods, by their start.
    absences: BTreeSet<(Instant, NodeId)>,
    queries: BTreeSet<(Instant, NodeId)>,
    /// The end of this node's last isolation, at which all grace periods restart.
    reconnected_at: Option<Instant>,
    /// The time of the next check, while this node is cut off.
    cut_off: Option<Instant>,
    /// This node's confirmed health, and the time of the last sample.
    own_health: Option<(SiteStatus, Instant)>,
    /// When the samples became worse than `own_health`.
    own_worse_since: Option<Instant>,
}

macula_proto::opaque_debug!(Schedule);

impl Schedule {
    /// Withholds the statuses of nodes whose saved reports have a problem, until it is known whether that still exists.
    pub fn doubt(&mut self, troubled: BTreeSet<NodeId>) {
        self.troubled = troubled;
    }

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
            health: (!self.troubled.remove(&id)).then_some(SiteStatus::Healthy),
            worse_since: None,
            failed_checks: Vec::new(),
            review_at: None,
            next_query: now,
            retry_delay: BACKOFF.min,
        });
        node.worse_since.take_if(|_| node.presence != presence);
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
            node.worse_since = None;
            node.next_query = now + node.retry_delay;
            node.retry_delay = BACKOFF.after(node.retry_delay);
        }
        if node.worse_since.is_none() {
            node.health.get_or_insert(SiteStatus::Healthy);
        }
        self.plan_query(id);
    }

    /// Records the health in an answer, before the query is [finished](Self::finish_query). An improvement counts at once, and a
    /// problem when the same check still fails in a later answer.
    pub fn note_health(&mut self, id: NodeId, report: &SiteReport, now: Instant) {
        let Some(node) = self.nodes.get_mut(&id) else { return };
        let health = SiteStatus::from(report.health);
        let earlier = std::mem::replace(&mut node.failed_checks, report.failed_checks.clone());
        if !earlier.is_empty() && !earlier.iter().any(|check| report.failed_checks.contains(check)) {
            node.worse_since = None;
        }
        let is_worse = health > node.health.unwrap_or(SiteStatus::Healthy);
        node.worse_since = is_worse.then(|| node.worse_since.unwrap_or(now));
        if let Some(since) = node.worse_since {
            node.review_at = node.review_at.max(Some(since + REPORTED_AFTER));
        }
        // A brief problem may follow a confirmed one, without changing the status.
        let has_new_problem = report.failed_checks.iter().any(|check| !earlier.contains(check));
        if has_new_problem {
            node.review_at = Some(now + REPORTED_AFTER);
        }
        node.worse_since.take_if(|since| now >= *since + CONFIRMATION_DELAY);
        if node.worse_since.is_none() {
            node.health = Some(health);
        }
        node.review_at.take_if(|at| *at <= now || health == SiteStatus::Healthy);
        let unconfirmed_since = node.worse_since.or(has_new_problem.then_some(now));
        let due = unconfirmed_since.map(|since| since + CONFIRMATION_DELAY).or(node.review_at);
        if let Some(due) = due
            && node.asked.take().is_some()
        {
            node.next_query = due;
        }
    }

    /// Records a sample of this node's health, and returns the status to report.
    ///
    /// A worse status must last for `CONFIRMATION_DELAY`. Without a recent sample to compare with, it is reported at once.
    pub fn confirm_own_health(&mut self, health: SiteStatus, now: Instant) -> SiteStatus {
        let recent = self.own_health.filter(|(_, sampled_at)| now < *sampled_at + REPORTED_AFTER);
        let previous = recent.map_or(health, |(previous, _)| previous);
        self.own_worse_since = (health > previous).then(|| self.own_worse_since.unwrap_or(now));
        let is_pending = self.own_worse_since.is_some_and(|since| now < since + CONFIRMATION_DELAY);
        self.own_health.insert((if is_pending { previous } else { health }, now)).0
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
                node.health.get_or_insert(SiteStatus::Healthy);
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

    /// Returns the status of another node, or `None` if that is not known yet.
    pub fn status(&self, id: &NodeId) -> Option<SiteStatus> {
        let node = self.nodes.get(id)?;
        if node.is_online? { node.health } else { Some(SiteStatus::Offline) }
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
    use SiteStatus::{Degraded, Healthy};

    use super::*;
    use crate::sites::roster::SiteHealth;

    const GRACE: Duration = Duration::from_mins(2);
    const SITE: NodeId = NodeId::from_bytes([1; 32]);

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
            let offline = ids.iter().filter(|id| schedule.status(id) == Some(SiteStatus::Offline)).count();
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

    /// Returns the report of a site at which one check warns, or none if `check` is empty.
    fn report(check: &str) -> SiteReport {
        let health = if check.is_empty() { SiteHealth::Healthy } else { SiteHealth::Degraded };
        let failed_checks = check.split_whitespace().map(Into::into).collect();
        SiteReport { health, failed_checks, ..SiteReport::default() }
    }

    /// Answers each query with the [`report`] of the next check. Returns the second of each query, and the status after it.
    fn answer(mut schedule: Schedule, checks: &[&str]) -> Vec<(u64, Option<SiteStatus>)> {
        let start = Instant::now();
        schedule.observe(SITE, Presence::Alive(1), start);
        let mut statuses = Vec::new();
        for check in checks {
            let now = schedule.deadline(GRACE).expect("a query is due");
            assert_eq!(schedule.next_query(now), Some(SITE));
            schedule.note_health(SITE, &report(check), now);
            schedule.finish_query(SITE, true, now);
            statuses.push(((now - start).as_secs(), schedule.status(&SITE)));
        }
        assert_eq!(schedule.deadline(GRACE), None);
        statuses
    }

    #[test]
    fn a_brief_problem_causes_no_alert() {
        let statuses = answer(Schedule::default(), &["mesh", "durable", ""]);
        assert_eq!(statuses, [0, 10, 20].map(|second| (second, Some(Healthy))));
    }

    #[test]
    fn a_confirmed_problem_is_reviewed_once() {
        for (check, last) in [("", Healthy), ("disk", Degraded)] {
            let statuses = answer(Schedule::default(), &["disk", "disk", check]);
            assert_eq!(statuses, [(0, Some(Healthy)), (10, Some(Degraded)), (30, Some(last))]);
        }
    }

    #[test]
    fn a_brief_problem_does_not_prolong_the_alert_of_an_earlier_one() {
        let statuses = answer(Schedule::default(), &["config", "config", "durable", ""]);
        assert_eq!(statuses[2..], [(30, Some(Degraded)), (40, Some(Healthy))]);
        let statuses = answer(Schedule::default(), &["config", "config", "durable", "durable", ""]);
        assert_eq!(statuses[3..], [(40, Some(Degraded)), (60, Some(Healthy))]);
    }

    #[test]
    fn a_restarted_server_neither_ends_nor_repeats_an_alert_without_asking() {
        let restarted = || {
            let mut schedule = Schedule::default();
            schedule.doubt([SITE].into());
            schedule
        };
        assert_eq!(answer(restarted(), &[""]), [(0, Some(Healthy))]);
        assert_eq!(answer(restarted(), &["disk"; 3])[..2], [(0, None), (10, Some(Degraded))]);
    }

    #[test]
    fn the_answers_around_an_outage_do_not_confirm_each_other() {
        let mut schedule = Schedule::default();
        let mut now = Instant::now();
        for _ in 0..2 {
            schedule.observe(SITE, Presence::Alive(1), now);
            assert_eq!(schedule.next_query(now), Some(SITE));
            schedule.note_health(SITE, &report("mesh"), now);
            schedule.finish_query(SITE, true, now);
            schedule.observe(SITE, Presence::Suspect, now);
            now += 2 * CONFIRMATION_DELAY;
        }
        assert_eq!(schedule.status(&SITE), Some(Healthy));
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

    #[test]
    fn the_monitors_own_problem_counts_once_it_lasts() {
        use SiteStatus::{Degraded, Healthy};
        let mut schedule = Schedule::default();
        let start = Instant::now();
        let samples = [
            (0, Healthy),
            (1, Degraded),
            (2, Healthy),
            (3, Degraded),
            (13, Degraded),
            (14, Healthy),
            (99, Degraded),
        ];
        let confirmed =
            samples.map(|(at, health)| schedule.confirm_own_health(health, start + Duration::from_secs(at)));
        assert_eq!(confirmed, [Healthy, Healthy, Healthy, Healthy, Degraded, Healthy, Degraded]);
    }
}
