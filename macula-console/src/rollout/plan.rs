//! Decides which sites a server asks or changes next. Performs no I/O.

use std::collections::HashMap;
use std::time::Duration;

use macula::NodeId;
use macula_proto::Backoff;
use tokio::time::Instant;

use crate::api::{AssignmentStatus, SettingsState};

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
    /// The digest of the assignment that the site should have, or empty until that is computed.
    pub(super) wanted: String,
    /// The site's last answer.
    pub(super) reported: AssignmentStatus,
    /// The reason why the site has rejected the last request.
    rejection: Option<String>,
    /// Whether it has also rejected the one before. A site that is starting or stopping may do so once.
    is_rejection_repeated: bool,
    /// The site's run, while it is alive.
    instance: Option<u64>,
    /// Whether `reported` is from that run. A card may have been restored before it.
    is_fresh: bool,
    /// Whether the site's stage has begun.
    is_admitted: bool,
    is_busy: bool,
    requests: u32,
    next_request: Option<Instant>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Ask,
    Assign,
}

pub(super) enum RequestError {
    Unreachable,
    Rejected(String),
}

impl SiteProgress {
    pub(super) fn state(&self) -> (SettingsState, Option<String>) {
        match &self.rejection {
            Some(rejection) if self.is_rejection_repeated => {
                (SettingsState::Refused, Some(rejection.clone()))
            }
            _ if self.has_assignment() => (self.reported.state, self.reported.problem.clone()),
            _ => (SettingsState::Pending, None),
        }
    }

    fn has_assignment(&self) -> bool {
        !self.wanted.is_empty() && self.reported.digest == self.wanted
    }

    /// Starts over for a new version of the file.
    pub(super) fn outdate(&mut self) {
        let reported = std::mem::take(&mut self.reported);
        *self = Self {
            reported,
            instance: self.instance,
            is_fresh: self.is_fresh,
            is_busy: self.is_busy,
            ..Self::default()
        };
    }

    pub(super) fn set_instance(&mut self, instance: Option<u64>) {
        if std::mem::replace(&mut self.instance, instance) != instance {
            self.is_fresh = false;
            self.requests = 0;
            self.next_request = None;
        }
    }

    pub(super) fn on_response(&mut self, now: Instant, response: Result<AssignmentStatus, RequestError>) {
        self.is_busy = false;
        self.next_request = Some(now + BACKOFF.nth(self.requests / 4));
        self.requests = self.requests.saturating_add(1);
        match response {
            Ok(status) => {
                self.reported = status;
                self.is_fresh = true;
                self.rejection = None;
            }
            Err(RequestError::Rejected(reason)) => {
                self.is_rejection_repeated = self.rejection.replace(reason).is_some()
            }
            Err(RequestError::Unreachable) => self.is_fresh = false,
        }
    }
}

impl Plan {
    /// Returns the requests to send now. A stage has `batch` sites, or all of them if that is 0, in the given `order`.
    pub(super) fn steps(&mut self, now: Instant, batch: usize, order: &[NodeId]) -> Vec<(NodeId, Step)> {
        // A site that has gone silent in its stage may have been cut off by the change.
        let holds_up = |site: &SiteProgress| {
            (site.is_admitted || site.has_assignment()) && site.state().0 != SettingsState::Current
        };
        let mut places = match batch {
            0 => usize::MAX,
            _ if self.sites.values().any(holds_up) => 0,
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
            let may_change = site.is_admitted || site.reported.version == 0;
            let step = match site.has_assignment() {
                _ if !site.is_fresh => Step::Ask,
                true if site.reported.state == SettingsState::Pending => Step::Ask,
                false if may_change => Step::Assign,
                _ => continue,
            };
            if !site.is_busy && site.next_request.is_none_or(|at| at <= now) && steps.len() < requests_max {
                site.is_busy = true;
                steps.push((*id, step));
            }
        }
        steps
    }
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
            site.wanted = "new".into();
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
