//! Compares the statuses in the server's alert topics with the problems that the nodes really have.
//!
//! | Kind | Invariant |
//! |---|---|
//! | `missed alert` | A lasting problem changes its site's status in time |
//! | `false alert` | A status other than `healthy` has a problem at that node, and ends with it |
//!
//! A restart and a change of the settings are not problems.

use std::collections::BTreeMap;
use std::time::Duration;

use macula::sites::SiteStatus;

use super::traffic::Violation;

/// The server's `fleet.offline_after`. It is shorter than the default, so that some cut uplinks exceed it.
pub(super) const OFFLINE_AFTER: Duration = Duration::from_mins(1);

/// Time in which the server has to notice that a problem has begun or ended.
pub(super) const NOTICE_TIME: Duration = Duration::from_secs(45);

/// Time in which a site has to reach a server that it can reach.
const CONNECT_TIME: Duration = Duration::from_secs(30);

/// Time in which the statuses have to follow a change at the server itself.
const RELOAD_TIME: Duration = Duration::from_secs(5);

/// Time for which a server reports a clone that has stopped asking.
const CLONE_MEMORY: Duration = Duration::from_mins(3);

/// The state of the way between a site's board and the internet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Uplink {
    Working,
    /// The site may or may not get through, or another board may stand in for it.
    Uncertain,
    Down,
}

/// A reason for the status `degraded` or `unhealthy`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Problem {
    FullDisk,
    /// The last change of the settings was rolled back.
    Rollback,
    /// The node lists lost messages, or warns of those on a replaced board.
    Losses,
    Clone,
    /// A replaced board is not retired yet.
    SecondBoard,
}

/// The truth about a node at one moment, and the server's report of it.
#[derive(Clone, Debug)]
pub(super) struct Observation {
    pub(super) name: String,
    pub(super) uplink: Uplink,
    pub(super) problems: Vec<Problem>,
    /// `None` if the node has no topic.
    pub(super) status: Option<SiteStatus>,
}

#[derive(Default)]
pub(super) struct Alerts {
    server: Record,
    sites: Vec<Record>,
}

/// The past of one node. Each `…_since` is the start of a period that still lasts.
#[derive(Default)]
struct Record {
    working_since: Option<Duration>,
    /// The last time at which the uplink had worked for [`CONNECT_TIME`].
    connected_at: Option<Duration>,
    /// The period in which the server could have heard from the node.
    in_contact_since: Option<Duration>,
    /// The period in which the node is down, and the server has no reason to blame itself.
    absent_since: Option<Duration>,
    /// The problems whose end the server need not have noticed yet.
    problems: BTreeMap<Problem, Episode>,
}

struct Episode {
    since: Option<Duration>,
    seen_at: Duration,
}

impl Alerts {
    /// Checks one moment. The server's uplink is down while its node is.
    pub(super) fn observe(
        &mut self,
        now: Duration,
        server: &Observation,
        sites: &[Observation],
    ) -> Result<(), Violation> {
        let is_server_up = server.uplink == Uplink::Working;
        self.sites.resize_with(sites.len(), Record::default);
        self.server.update(now, server, is_server_up);
        for (record, site) in self.sites.iter_mut().zip(sites) {
            record.update(now, site, is_server_up);
        }
        // A server that has lost all its sites reports only itself (docs/reference/provisioning.md#alerts).
        let has_site = self.sites.iter().any(|record| record.connected_at == Some(now));
        for (record, site) in self.sites.iter_mut().zip(sites) {
            extend(&mut record.absent_since, now, site.uplink == Uplink::Down && is_server_up && has_site);
        }
        if !is_server_up {
            return Ok(());
        }
        if server.status != Some(SiteStatus::CutOff) || has_site {
            self.server.check(now, server)?;
        }
        self.sites.iter().zip(sites).try_for_each(|(record, site)| record.check(now, site))
    }

    /// Returns whether a status has yet to follow the last observation. The memory of a clone is not awaited.
    pub(super) fn is_pending(&self, server: &Observation, sites: &[Observation]) -> bool {
        let mut nodes = self.sites.iter().zip(sites).chain([(&self.server, server)]);
        nodes.any(|(record, node)| match node.status {
            Some(SiteStatus::Healthy) => node.problems.iter().any(|problem| problem.demands_alert()),
            Some(SiteStatus::Degraded | SiteStatus::Unhealthy) => {
                node.problems.is_empty() && !record.problems.contains_key(&Problem::Clone)
            }
            _ => true,
        })
    }
}

impl Problem {
    /// Returns whether the problem must change the status, and not only may.
    const fn demands_alert(self) -> bool {
        matches!(self, Self::FullDisk | Self::Rollback | Self::Losses)
    }
}

impl Record {
    fn update(&mut self, now: Duration, node: &Observation, is_server_up: bool) {
        let is_working = node.uplink == Uplink::Working;
        extend(&mut self.working_since, now, is_working);
        extend(&mut self.in_contact_since, now, is_working && is_server_up);
        if self.working_since.is_some_and(|since| now >= since + CONNECT_TIME) {
            self.connected_at = Some(now);
        }
        for problem in &node.problems {
            self.problems.entry(*problem).or_insert(Episode { since: None, seen_at: now }).seen_at = now;
        }
        let in_contact_since = self.in_contact_since;
        self.problems.retain(|problem, episode| {
            extend(&mut episode.since, now, episode.seen_at == now);
            match problem {
                Problem::SecondBoard => now < episode.seen_at + RELOAD_TIME,
                Problem::Clone => now < episode.seen_at + CLONE_MEMORY + RELOAD_TIME,
                _ => !is_noticed(episode.seen_at, in_contact_since, now),
            }
        });
    }

    fn check(&self, now: Duration, node: &Observation) -> Result<(), Violation> {
        let Observation { name, status, .. } = node;
        let shown = status.map_or("not listed", SiteStatus::as_str);
        if !status.is_none_or(|status| self.justifies(status, now)) {
            let text = format!("{name} is {shown}, although it has no such problem");
            return Err(Violation { kind: "false alert", text });
        }
        match self.unreported(*status, now) {
            Some(problem) => {
                let text = format!("{name} is {shown}, although it has had {problem}");
                Err(Violation { kind: "missed alert", text })
            }
            None => Ok(()),
        }
    }

    fn justifies(&self, status: SiteStatus, now: Duration) -> bool {
        match status {
            SiteStatus::Healthy => true,
            SiteStatus::Degraded | SiteStatus::Unhealthy => !self.problems.is_empty(),
            SiteStatus::Offline => now >= self.connected_at.unwrap_or_default() + OFFLINE_AFTER,
            _ => false,
        }
    }

    /// Describes a problem that `status` should show by now, but does not.
    fn unreported(&self, status: Option<SiteStatus>, now: Duration) -> Option<String> {
        let is_degraded = matches!(status, Some(SiteStatus::Degraded | SiteStatus::Unhealthy));
        // The server may not know a site that has never been connected.
        if let Some(since) = self.absent_since.filter(|_| self.connected_at.is_some())
            && now >= since + OFFLINE_AFTER + NOTICE_TIME
            && status != Some(SiteStatus::Offline)
        {
            return Some(format!("no uplink since {since:.2?}"));
        }
        let mut problems =
            self.problems.iter().filter(|(problem, _)| problem.demands_alert() && !is_degraded);
        let overdue = problems.find_map(|(problem, episode)| {
            let since = episode.since.filter(|since| is_noticed(*since, self.in_contact_since, now))?;
            Some(format!("the problem {problem:?} since {since:.2?}"))
        });
        let is_unlisted = status.is_none() && is_noticed(Duration::ZERO, self.in_contact_since, now);
        overdue.or_else(|| is_unlisted.then(|| "time to connect".into()))
    }
}

/// Returns whether the server has had the time to learn of a change at `changed_at`.
fn is_noticed(changed_at: Duration, in_contact_since: Option<Duration>, now: Duration) -> bool {
    in_contact_since.is_some_and(|since| now >= changed_at.max(since + CONNECT_TIME) + NOTICE_TIME)
}

/// Starts or continues a period while `lasts` is true, and otherwise ends it.
fn extend(since: &mut Option<Duration>, now: Duration, lasts: bool) {
    *since = lasts.then(|| since.unwrap_or(now));
}

#[cfg(test)]
#[path = "alerts_test.rs"]
mod tests;
