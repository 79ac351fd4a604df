//! Follows the status of each site, if `fleet.monitor` is set.
//!
//! Nothing is polled across an uplink. A site is asked when it appears, and when it reports that its health has changed.

use std::collections::HashMap;
use std::time::Duration;

use macula_proto::NodeId;
use macula_proto::erase::boxed;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::{Site, SiteHealth, SiteQueryError, SiteState, SiteStatus, query, reporting};
use crate::{Node, Operator, WeakNode};

const INTERVAL: Duration = Duration::from_secs(2);

/// Number of sites that must vanish together, leaving none, for this node to blame its own uplink.
const CUT_OFF_SITES_MIN: usize = 3;

/// The outcome of watching one node.
#[derive(Clone, Copy)]
struct Watched {
    /// The last time at which it was alive, or at which its absence could not be judged.
    excused_at: Instant,
    /// `None` until it has been alive, or has been absent for the grace period.
    status: Option<SiteStatus>,
    /// The run of the node that has answered, unless its answer is outdated.
    answered_by: Option<u64>,
}

#[derive(Default)]
struct Monitor {
    nodes: HashMap<NodeId, Watched>,
    /// Whether all sites have vanished together, even if only a moment ago.
    is_isolated: bool,
}

impl Operator<'_> {
    /// Returns the status of each site by its certified scope, or else by its name. It is empty unless `fleet.monitor` is set.
    ///
    /// While this node is [cut off](SiteStatus::CutOff), the other sites keep their last status.
    pub fn site_statuses(self) -> Vec<(String, SiteStatus)> {
        self.node.inner.sites.statuses.lock().clone()
    }
}

impl Node {
    pub(crate) fn start_monitoring(&self) {
        if self.operator().config().fleet.monitor {
            self.inner.runtime.spawn(boxed(self.closed().run_until_cancelled_owned(run(self.downgrade()))));
        }
    }
}

async fn run(node: WeakNode) {
    let mut monitor = Monitor::default();
    let mut reports = None;
    let mut queries = JoinSet::new();
    while let Some(node) = node.upgrade() {
        if reports.is_none() {
            reports = node.subscribe(&reporting::health_pattern(&node)).await.ok();
        }
        while let Some(report) = reports.as_mut().and_then(crate::Subscription::try_recv) {
            monitor.outdate(&report.publisher);
        }
        while let Some(Ok((id, outcome))) = queries.try_join_next() {
            if matches!(outcome, Err(SiteQueryError::NoAnswer | SiteQueryError::Busy)) {
                monitor.outdate(&id);
            }
        }
        *node.inner.sites.statuses.lock() = monitor.statuses(&node);
        for member in
            node.members().iter().filter(|member| member.state == macula_membership::MemberState::Alive)
        {
            let id = member.id();
            let Some(watched) = monitor.nodes.get_mut(&id) else { continue };
            if watched.answered_by.replace(member.instance) != Some(member.instance) {
                let node = node.clone();
                queries.spawn(boxed(async move { (id, query::ask(&node, id, &[], false).await) }));
            }
        }
        drop(node);
        sleep(INTERVAL).await;
    }
}

impl Monitor {
    fn outdate(&mut self, id: &NodeId) {
        if let Some(watched) = self.nodes.get_mut(id) {
            watched.answered_by = None;
        }
    }

    fn statuses(&mut self, node: &Node) -> Vec<(String, SiteStatus)> {
        let operator = node.operator();
        let sites = operator.known_sites();
        let others: Vec<_> = sites
            .iter()
            .filter(|site| site.id != node.node_id())
            .map(|it| (it.id, it.state, health_of(it)))
            .collect();
        let is_cut_off = self.observe(&others, Instant::now(), operator.config().fleet.offline_after);
        let mut statuses = Vec::new();
        for site in &sites {
            let status = match self.nodes.get(&site.id) {
                Some(watched) => watched.status,
                None if is_cut_off => Some(SiteStatus::CutOff),
                None => Some(health_of(site)),
            };
            let own_name = (site.id == node.node_id()).then(|| node.name());
            let name = operator.mesh().scope_of(&site.id).or(own_name).or(site.name.clone());
            statuses.extend(status.map(|status| (name.unwrap_or_else(|| site.id.short()), status)));
        }
        macula_proto::sort::by(&mut statuses, Ord::cmp);
        statuses.dedup_by(|(name, worse), (first, status)| {
            if name == first {
                *status =
                    (*status).max(if *worse == SiteStatus::Offline { SiteStatus::Degraded } else { *worse });
            }
            name == first
        });
        statuses
    }

    /// Applies the state and health of all other nodes, and returns whether this one is cut off.
    fn observe(&mut self, nodes: &[(NodeId, SiteState, SiteStatus)], now: Instant, grace: Duration) -> bool {
        let before = std::mem::take(&mut self.nodes);
        let has_vanished = |(id, state, _): &&(NodeId, SiteState, SiteStatus)| {
            matches!(state, SiteState::Suspect | SiteState::Missing)
                && before.get(id).is_none_or(|it| it.status != Some(SiteStatus::Offline))
        };
        let is_alone = nodes.iter().all(|(_, state, _)| *state != SiteState::Alive);
        let is_isolated = is_alone && nodes.iter().filter(has_vanished).count() >= CUT_OFF_SITES_MIN;
        let was_isolated = std::mem::replace(&mut self.is_isolated, is_isolated);
        let mut is_cut_off = false;
        for &(id, state, health) in nodes {
            let mut watched = before.get(&id).copied().unwrap_or(Watched {
                excused_at: now,
                status: None,
                answered_by: None,
            });
            if state == SiteState::Alive {
                watched.excused_at = now;
                watched.status = Some(health);
            } else if was_isolated && !is_isolated {
                // The sites return one by one.
                watched.excused_at = now;
            } else if now >= watched.excused_at + grace && watched.status != Some(SiteStatus::Offline) {
                is_cut_off = is_isolated;
                watched.status = if is_isolated { watched.status } else { Some(SiteStatus::Offline) };
            }
            watched.answered_by.take_if(|_| !state.is_present());
            self.nodes.insert(id, watched);
        }
        is_cut_off
    }
}

fn health_of(site: &Site) -> SiteStatus {
    match site.report.as_ref().map(|report| report.health) {
        None | Some(SiteHealth::Healthy) => SiteStatus::Healthy,
        Some(SiteHealth::Degraded) => SiteStatus::Degraded,
        Some(SiteHealth::Unhealthy) => SiteStatus::Unhealthy,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Replays the number of live nodes out of four in each minute, with a grace period of two. Returns the numbers of
    /// offline ones, or `!` while the monitor is cut off.
    fn replay(alive: &[u8]) -> String {
        let mut monitor = Monitor::default();
        let mut now = Instant::now();
        let step = |alive: &u8| {
            now += Duration::from_mins(1);
            let state = |n| if n < *alive { SiteState::Alive } else { SiteState::Missing };
            let nodes = [0, 1, 2, 3].map(|n| (NodeId::from_bytes([n; 32]), state(n), SiteStatus::Healthy));
            let is_cut_off = monitor.observe(&nodes, now, Duration::from_mins(2));
            let offline = monitor.nodes.values().filter(|it| it.status == Some(SiteStatus::Offline)).count();
            if is_cut_off { "!".into() } else { offline.to_string() }
        };
        alive.iter().map(step).collect()
    }

    #[test]
    fn a_site_is_offline_after_the_grace_period() {
        assert_eq!(replay(&[4, 3, 4, 3, 3, 2, 1, 0, 0, 4]), "0000112340");
    }

    #[test]
    fn a_server_that_loses_all_sites_reports_itself_and_gives_them_time_to_return() {
        assert_eq!(replay(&[4, 0, 0, 0, 1, 3, 3]), "00!!001");
    }
}
