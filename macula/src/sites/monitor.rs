//! Follows the status of each site, if `fleet.monitor` is set.
//!
//! Nothing is polled. A site is asked when it appears, and when it reports that its health has changed.

use std::collections::BTreeSet;
use std::time::Duration;

use macula_diagnostics::sites::schedule::{BACKOFF, Presence};
use macula_membership::names::claimed_name;
use macula_membership::{EventError, Member, MemberState, Membership as _};
use macula_proto::NodeId;
use macula_proto::erase::boxed;
use tokio::time::{Instant, sleep, sleep_until};

use super::{SiteQueryError, SiteState, SiteStatus, query, reporting};
use crate::node::wiring::sites::Monitor;
use crate::node::wiring::tags;
use crate::{Node, Operator, WeakNode};

/// Time for which changes of certificates are collected before the list of sites is read again.
const RELOAD_DELAY: Duration = Duration::from_secs(2);

impl Operator<'_> {
    /// Returns the status of each site, and of this node, by its [label](crate::mesh::Mesh::label_of). It is empty unless `fleet.monitor` is set.
    ///
    /// While this node is [cut off](SiteStatus::CutOff), the other sites keep their last status.
    pub fn site_statuses(self) -> Vec<(String, SiteStatus)> {
        let mut statuses: Vec<(String, SiteStatus)> = Vec::new();
        if !self.config().fleet.monitor {
            return statuses;
        }
        let own_status = query::own_report(self.node).status_of_monitor();
        let now = self.node.inner.sites.now();
        let mut monitor = self.node.inner.sites.monitor.lock();
        let own_status = monitor.schedule.confirm_own_health(own_status, Instant::now());
        let roster = self.node.inner.sites.roster();
        for (name, id) in &monitor.by_name {
            let Some(entry) = roster.entries().get(id) else { continue };
            let status = match monitor.schedule.status(id) {
                Some(status) if entry.succession.active_clones(now).is_empty() => status,
                Some(status) => status.max(SiteStatus::Degraded),
                None if *id != self.node.node_id() => continue,
                None if monitor.schedule.is_cut_off() => SiteStatus::CutOff,
                None => own_status,
            };
            match statuses.last_mut().filter(|(last, _)| last == name) {
                Some((_, other)) => *other = other.combined(status),
                None => statuses.push((name.clone(), status)),
            }
        }
        statuses
    }
}

pub(super) fn start(node: &Node) {
    if node.operator().config().fleet.monitor {
        for task in [boxed(follow_members(node.downgrade())), boxed(follow_reports(node.downgrade()))] {
            node.inner.runtime.spawn(boxed(node.closed().run_until_cancelled_owned(task)));
        }
    }
}

async fn follow_members(weak: WeakNode) {
    let Some(node) = weak.upgrade() else { return };
    let keeper = node.inner.sites.clone();
    let mut events = node.inner.core.membership.subscribe();
    let mut certificates = node.inner.trust_store.subscribe();
    drop(node);
    let troubled = keeper.roster().troubled();
    keeper.monitor.lock().schedule.doubt(troubled);
    let mut reload_at = Some(Instant::now());
    let mut changed: Option<Member> = None;
    while let Some(node) = weak.upgrade() {
        let now = Instant::now();
        if let Some(member) = changed.take()
            && observe(&node, &member)
        {
            // The nodes of an open mesh come and go without certificates.
            reload_at.get_or_insert(now + RELOAD_DELAY);
        }
        if reload_at.take_if(|at| *at <= now).is_some() {
            // A new subscription skips the events that the list covers.
            events = node.inner.core.membership.subscribe();
            reload(&node);
        }
        let deadline = advance(&node, now).map(|at| reload_at.unwrap_or(at).min(at)).or(reload_at);
        drop(node);
        tokio::select! {
            event = events.recv() => match event {
                Ok(event) => changed = Some(event.member().clone()),
                Err(EventError::Closed) => return,
                Err(_) => reload_at = Some(now),
            },
            Ok(()) = certificates.changed() => reload_at = reload_at.or(Some(Instant::now() + RELOAD_DELAY)),
            () = keeper.monitor_changed.notified() => {}
            () = sleep_until(deadline.unwrap_or(now)), if deadline.is_some() => {}
        }
    }
}

/// Applies a member's state, and returns whether it is new or has another name.
fn observe(node: &Node, member: &Member) -> bool {
    let id = member.id();
    if id == node.node_id() || node.inner.trust_store.is_retired(&id) {
        return false;
    }
    let presence = match member.state {
        MemberState::Alive => Presence::Alive(member.instance),
        MemberState::Left => Presence::Departed,
        state if state.is_present() => Presence::Suspect,
        _ => Presence::Missing,
    };
    let entry = (name_of(node, id, claimed_name(&member.tags)), id);
    let mut monitor = node.inner.sites.monitor.lock();
    monitor.schedule.observe(id, presence, Instant::now());
    member.state.is_present() && monitor.by_name.binary_search(&entry).is_err()
}

/// Reads the whole list of sites, after one has been added, renamed or retired.
fn reload(node: &Node) {
    let sites = node.operator().site_states();
    let mut listed = BTreeSet::new();
    let mut names = Vec::new();
    for site in &sites {
        let own_name = (site.id == node.node_id())
            .then(|| tags::published_name(&node.operator().config()).unwrap_or_else(|| node.name()));
        names.push((name_of(node, site.id, own_name.as_deref().or(site.name.as_deref())), site.id));
        listed.insert(site.id);
    }
    macula_proto::sort::by(&mut names, Ord::cmp);
    {
        let Monitor { schedule, by_name } = &mut *node.inner.sites.monitor.lock();
        for (_, id) in std::mem::replace(by_name, names) {
            if !listed.contains(&id) {
                schedule.remove(id);
            }
        }
        for site in sites.iter().filter(|site| !site.state.is_present() && site.id != node.node_id()) {
            let presence =
                if site.state == SiteState::Missing { Presence::Missing } else { Presence::Departed };
            schedule.observe(site.id, presence, Instant::now());
        }
    }
    for member in node.inner.core.membership.members().iter() {
        observe(node, member);
    }
}

/// Does the work that is due, and returns the next deadline.
fn advance(node: &Node, now: Instant) -> Option<Instant> {
    let grace = node.operator().config().fleet.offline_after;
    let schedule = &mut node.inner.sites.monitor.lock().schedule;
    schedule.expire(now, grace, &|id| node.operator().is_silent(id));
    while let Some(id) = schedule.next_query(now) {
        tokio::spawn(boxed(node.closed().run_until_cancelled_owned(boxed(ask(node.clone(), id)))));
    }
    schedule.deadline(grace)
}

async fn ask(node: Node, id: NodeId) {
    let keeper = &node.inner.sites;
    // The roster takes only the answers of nodes that it knows.
    if !keeper.roster().entries().contains_key(&id) {
        sleep(2 * RELOAD_DELAY).await;
    }
    let outcome = query::ask(&node, id, &[], false).await;
    let has_answered = !matches!(outcome, Err(SiteQueryError::NoAnswer | SiteQueryError::Busy));
    let report = keeper.roster().entries().get(&id).and_then(|entry| entry.report.clone());
    let schedule = &mut keeper.monitor.lock().schedule;
    if let Some(report) = report.filter(|_| outcome.is_ok()) {
        schedule.note_health(id, &report, Instant::now());
    }
    schedule.finish_query(id, has_answered, Instant::now());
    keeper.monitor_changed.notify_one();
}

/// Schedules a query for each site that reports a change of its health.
async fn follow_reports(weak: WeakNode) {
    let mut delay = BACKOFF.min;
    while let Some(node) = weak.upgrade() {
        let keeper = node.inner.sites.clone();
        let subscribed = node.subscribe(&reporting::health_pattern(&node)).await;
        let events = node.inner.core.events.clone();
        drop(node);
        match subscribed {
            Ok(mut reports) => {
                if std::mem::replace(&mut delay, BACKOFF.min) > BACKOFF.min {
                    // Reports may have been missed.
                    let Monitor { schedule, by_name } = &mut *keeper.monitor.lock();
                    by_name.iter().for_each(|(_, id)| schedule.outdate(*id));
                    keeper.monitor_changed.notify_one();
                }
                while let Some(report) = reports.recv().await {
                    keeper.monitor.lock().schedule.outdate(report.publisher);
                    keeper.monitor_changed.notify_one();
                }
            }
            Err(error) => {
                macula_proto::report!(
                    events,
                    Warn,
                    "site_reports_unavailable",
                    "cannot subscribe to the health reports of the sites, so their statuses may be outdated",
                    error = error,
                );
            }
        }
        sleep(delay).await;
        delay = BACKOFF.after(delay);
    }
}

fn name_of(node: &Node, id: NodeId, claimed: Option<&str>) -> String {
    node.inner.core.naming.label_with(&id, claimed).map_or_else(|| id.short(), |label| label.to_string())
}
