//! Decides which sites a server asks or changes next. Performs no I/O.

use std::collections::HashMap;
use std::time::Duration;

use macula::NodeId;
use macula_proto::Backoff;
use tokio::time::Instant;

use crate::request::RequestError;
use crate::{AssignmentStatus, SettingsState};

/// Delays between requests to a site that is not done.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_mins(30));

/// Maximum number of requests in progress.
const REQUESTS_MAX: usize = 32;

#[derive(Default)]
pub(super) struct Plan {
    pub(super) sites: HashMap<NodeId, SiteProgress>,
}

#[derive(Default)]
pub(super) struct SiteProgress {
    /// The digest of the assignment that the site should have.
    wanted: String,
    /// Whether `wanted` is from the current file.
    pub(super) is_planned: bool,
    /// The names by which the file has selected the site for `wanted`.
    pub(super) names: Vec<String>,
    /// The site's last answer, or the state that an unanswered assignment may have caused.
    pub(super) reported: AssignmentStatus,
    /// The reason why the site has rejected the last request.
    rejection: Option<String>,
    /// Whether it has also rejected the one before. A site that is starting or stopping may do so once.
    is_rejection_repeated: bool,
    /// The site's run, while it is alive.
    instance: Option<u64>,
    /// Number of changes that the site has announced in that run.
    changes: u64,
    /// Whether `reported` is from that run. A card may have been restored before it.
    is_fresh: bool,
    /// Whether the site's stage has begun.
    is_admitted: bool,
    is_busy: bool,
    /// Whether the site has changed since the request in progress was sent.
    is_answer_outdated: bool,
    requests: u32,
    next_request: Option<Instant>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Ask,
    Assign,
}

impl SiteProgress {
    pub(super) fn state(&self) -> (SettingsState, Option<String>) {
        match &self.rejection {
            Some(rejection) if self.is_rejection_repeated => {
                (SettingsState::Refused, Some(rejection.clone()))
            }
            _ if !self.is_planned || self.instance.is_some() && !self.is_fresh => {
                (SettingsState::Pending, None)
            }
            _ if self.has_assignment()
                || self.has_settings() && self.reported.state == SettingsState::RolledBack =>
            {
                (self.reported.state, self.reported.problem.clone())
            }
            _ => (SettingsState::Pending, None),
        }
    }

    fn has_assignment(&self) -> bool {
        self.reported.digest == self.wanted
    }

    fn has_settings(&self) -> bool {
        settings_part(&self.reported.digest) == settings_part(&self.wanted)
    }

    /// Returns whether later stages must wait. A site that has gone silent may have been cut off by the change.
    fn holds_up(&self) -> bool {
        self.is_admitted && !self.has_assignment()
            || self.has_settings() && self.reported.state != SettingsState::Current
    }

    /// Starts over for a new version of the file, in which the site's part has the digest `wanted`.
    pub(super) fn plan(&mut self, wanted: String) {
        *self = Self {
            is_planned: true,
            is_admitted: self.holds_up() && settings_part(&wanted) == settings_part(&self.wanted),
            wanted,
            reported: std::mem::take(&mut self.reported),
            instance: self.instance,
            changes: self.changes,
            is_busy: self.is_busy,
            ..Self::default()
        };
    }

    pub(super) fn set_instance(&mut self, instance: Option<u64>) {
        if std::mem::replace(&mut self.instance, instance) != instance {
            self.outdate();
        }
    }

    pub(super) const fn set_changes(&mut self, changes: u64) {
        if std::mem::replace(&mut self.changes, changes) != changes {
            self.outdate();
        }
    }

    /// Makes the server ask the site again, even if an answer is on its way.
    const fn outdate(&mut self) {
        self.is_fresh = false;
        self.is_answer_outdated = self.is_busy;
        self.requests = 0;
        self.next_request = None;
    }

    /// Assumes that the site is trying the settings, since they may cut it off before it can answer.
    fn on_assign(&mut self) {
        self.reported.digest = format!("{}.", settings_part(&self.wanted));
        self.reported.state = SettingsState::Pending;
    }

    pub(super) fn on_response(&mut self, now: Instant, response: Result<AssignmentStatus, RequestError>) {
        self.is_busy = false;
        let is_outdated = std::mem::take(&mut self.is_answer_outdated);
        let is_first_answer = response.is_ok() && self.requests == 0;
        self.next_request = (!is_first_answer).then(|| now + BACKOFF.nth(self.requests / 4));
        self.requests = self.requests.saturating_add(1);
        match response {
            Ok(status) => {
                self.reported = status;
                self.is_fresh = !is_outdated;
                self.rejection = None;
            }
            Err(RequestError::Rejected(reason)) => {
                self.is_rejection_repeated = self.rejection.replace(reason).is_some();
            }
            Err(RequestError::Unreachable) => self.is_fresh = false,
        }
    }
}

impl Plan {
    /// Returns whether no request is in progress, and no live site needs one.
    pub(super) fn is_done(&self) -> bool {
        let has_outcome = |site: &SiteProgress| {
            site.is_fresh && site.has_assignment() && site.reported.state != SettingsState::Pending
        };
        self.sites.values().all(|site| !site.is_busy && (site.instance.is_none() || has_outcome(site)))
    }

    /// Admits `new` if the absent board `old` blocks the rollout. Otherwise neither could proceed, since `old` is retired only
    /// once `new` is current.
    pub(super) fn pass_stage(&mut self, old: NodeId, new: NodeId) {
        if self.sites.get(&old).is_some_and(|old| old.instance.is_none() && old.holds_up())
            && let Some(new) = self.sites.get_mut(&new)
        {
            new.is_admitted = true;
        }
    }

    /// Returns the requests to send now. A stage has `batch` sites, or all of them if that is 0, in the given `order`.
    pub(super) fn steps(&mut self, now: Instant, batch: usize, order: &[NodeId]) -> Vec<(NodeId, Step)> {
        let mut places = match batch {
            0 => usize::MAX,
            _ if self.sites.values().any(SiteProgress::holds_up) => 0,
            batch => batch,
        };
        let requests_max =
            REQUESTS_MAX.saturating_sub(self.sites.values().filter(|site| site.is_busy).count());
        let mut steps = Vec::new();
        for id in order {
            let Some(site) = self.sites.get_mut(id).filter(|site| site.instance.is_some()) else { continue };
            if site.is_fresh && !site.has_assignment() && places > 0 {
                site.is_admitted = true;
                places -= 1;
            }
            // A new board has no users, and nothing to lose.
            let may_change = site.is_admitted || site.holds_up() || site.reported.version == 0;
            let step = match site.has_assignment() {
                _ if !site.is_fresh => Step::Ask,
                true if site.reported.state == SettingsState::Pending => Step::Ask,
                false if may_change => Step::Assign,
                _ => continue,
            };
            if !site.is_busy && site.next_request.is_none_or(|at| at <= now) && steps.len() < requests_max {
                site.is_busy = true;
                if step == Step::Assign {
                    site.on_assign();
                }
                steps.push((*id, step));
            }
        }
        steps
    }
}

/// Returns the part of an assignment's digest that does not depend on its users.
fn settings_part(digest: &str) -> &str {
    digest.split_once('.').map_or(digest, |(settings, _)| settings)
}

#[cfg(test)]
mod tests {
    use SettingsState::{Current, Pending, RolledBack};

    use super::*;

    /// Changes five sites, of which the first is offline. Returns the sites that were changed in each round.
    fn roll_out(batch: usize, outcomes: [SettingsState; 5]) -> Vec<Vec<u8>> {
        let order = [0, 1, 2, 3, 4].map(|n| NodeId::from_bytes([n; 32]));
        let mut plan = Plan::default();
        for id in order {
            let site = plan.sites.entry(id).or_default();
            site.plan("new".into());
            site.reported =
                AssignmentStatus { version: 1, digest: "old".into(), state: Current, ..Default::default() };
            site.set_instance((id != order[0]).then_some(1));
        }
        let mut rounds = Vec::new();
        for minute in 0..9 {
            let now = Instant::now() + Duration::from_mins(minute);
            let mut changed = Vec::new();
            plan.sites.get_mut(&order[0]).unwrap().set_instance((minute > 5).then_some(1));
            for (id, step) in plan.steps(now, batch, &order) {
                let site = plan.sites.get_mut(&id).unwrap();
                let mut status = site.reported.clone();
                if step == Step::Assign {
                    changed.push(id.as_bytes()[0]);
                    status.digest = "new".into();
                    status.state = outcomes[usize::from(id.as_bytes()[0])];
                }
                site.on_response(now, Ok(status));
            }
            rounds.extend(Some(changed).filter(|it| !it.is_empty()));
        }
        rounds
    }

    #[test]
    fn a_silent_site_holds_up_the_rollout_until_its_settings_change() {
        let mut site = SiteProgress::default();
        site.plan("harmful.users".into());
        site.is_admitted = true;
        site.plan("harmful.more-users".into());
        assert!(site.holds_up());
        site.plan("corrected.more-users".into());
        assert!(!site.holds_up());
    }

    #[test]
    fn a_board_that_is_switched_off_during_its_stage_passes_it_to_its_successor() {
        let [old, new] = [0, 1].map(|n| NodeId::from_bytes([n; 32]));
        let mut plan = restarted([(old, "new.", Pending), (new, "old.users", Current)], &[new]);
        assert_eq!(plan.steps(Instant::now(), 1, &[old, new]), []);
        plan.pass_stage(old, new);
        assert_eq!(plan.steps(Instant::now(), 1, &[old, new]), [(new, Step::Assign)]);
    }

    /// Returns the plan of a server that has just started with these reports, and has heard from the `live` sites.
    fn restarted(reports: [(NodeId, &str, SettingsState); 2], live: &[NodeId]) -> Plan {
        let mut plan = Plan::default();
        for (id, digest, state) in reports {
            let site = plan.sites.entry(id).or_default();
            site.reported =
                AssignmentStatus { version: 1, digest: digest.into(), state, ..Default::default() };
            site.plan("new.users".into());
            site.set_instance(live.contains(&id).then_some(1));
            site.is_fresh = live.contains(&id);
        }
        plan
    }

    #[test]
    fn an_unanswered_assignment_holds_up_the_rollout_after_a_restart() {
        let order @ [first, second] = [1, 2].map(|n| NodeId::from_bytes([n; 32]));
        let mut plan = restarted(order.map(|id| (id, "old.users", Current)), &order);
        assert_eq!(plan.steps(Instant::now(), 1, &order), [(first, Step::Assign)]);
        let saved = order.map(|id| (id, &*plan.sites[&id].reported.digest, plan.sites[&id].reported.state));
        assert_eq!(restarted(saved, &[second]).steps(Instant::now(), 1, &order), []);
    }

    #[test]
    fn a_site_that_holds_up_the_rollout_gets_new_users_after_a_restart() {
        let order @ [first, second] = [1, 2].map(|n| NodeId::from_bytes([n; 32]));
        let mut plan = restarted([(first, "new.others", Pending), (second, "old.others", Current)], &order);
        assert_eq!(plan.steps(Instant::now(), 1, &order), [(first, Step::Assign)]);
    }

    #[test]
    fn stages_follow_each_other_and_an_offline_site_catches_up() {
        assert_eq!(roll_out(2, [Current; 5]), [vec![1, 2], vec![3, 4], vec![0]]);
    }

    #[test]
    fn an_unconfirmed_change_stops_the_later_stages_and_is_not_repeated() {
        for outcome in [RolledBack, Pending] {
            let outcomes = [Current, Current, outcome, Current, Current];
            assert_eq!(roll_out(2, outcomes), [[1, 2]]);
            assert_eq!(roll_out(0, outcomes), [vec![1, 2, 3, 4], vec![0]]);
        }
    }
}
