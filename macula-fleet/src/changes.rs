//! Tells the servers of a change at a site, so that they need not poll its status.
//!
//! The site compares its state with the answers that it has given, and counts each difference in a tag of its membership record.
//! A server asks again when that tag changes.

use std::time::Duration;

use macula::Node;
use macula_proto::report;

use crate::{AssignmentStatus, SettingsState};

/// Interval between a site's comparisons. A users file can be edited without any event.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(15);

/// The statuses that the servers have of this site.
#[derive(Debug, Default)]
pub(crate) struct Answers {
    last: Option<AssignmentStatus>,
    /// Whether an earlier answer, which may have gone to another server, differs from `last`.
    has_other: bool,
    /// Number of changes that this run has announced.
    changes: u64,
}

impl Answers {
    pub(crate) const fn is_empty(&self) -> bool {
        self.last.is_none()
    }

    pub(crate) fn add(&mut self, status: &AssignmentStatus) {
        self.has_other |= self.replace(status);
    }

    /// Forgets the earlier answers, because each server is about to ask again.
    pub(crate) fn clear(&mut self) {
        *self = Self { changes: self.changes, ..Self::default() };
    }

    /// Reports the site's `status` if a server may have another one.
    pub(crate) fn announce_change(&mut self, node: &Node, status: &AssignmentStatus) {
        if self.take_change(status) {
            self.changes += 1;
            node.operator().proxy().set_settings_changes(self.changes);
            if !node.operator().proxy().settings_changes().contains_key(&node.node_id()) {
                tracing::warn!(
                    "`node.tags` leaves no room to tell the server of a change; it notices at `fleet apply`"
                );
            }
            report!(
                node.operator().admin_events(),
                Info,
                "settings_changed",
                "the settings or users have changed since the server has compared them with its fleet file",
                problem = status.problem.as_deref().unwrap_or("none")
            );
        }
    }

    fn take_change(&mut self, status: &AssignmentStatus) -> bool {
        self.replace(status) | std::mem::take(&mut self.has_other)
    }

    /// Records a status, and returns whether the previous one differs. A server keeps asking a pending site anyway.
    fn replace(&mut self, status: &AssignmentStatus) -> bool {
        let status = AssignmentStatus { has_retained_values: false, ..status.clone() };
        status.state != SettingsState::Pending
            && self.last.replace(status.clone()).is_some_and(|last| last != status)
    }
}

#[cfg(test)]
mod tests {
    use SettingsState::{Current, Pending, Refused};

    use super::*;

    fn status(state: SettingsState) -> AssignmentStatus {
        AssignmentStatus { state, ..AssignmentStatus::default() }
    }

    /// Returns whether the site announces a change at each of the `checks` that follow its `answers`.
    fn announced<const N: usize>(answers: &[SettingsState], checks: [SettingsState; N]) -> [bool; N] {
        let mut given = Answers::default();
        answers.iter().for_each(|state| given.add(&status(*state)));
        checks.map(|state| given.take_change(&status(state)))
    }

    #[test]
    fn each_difference_from_an_answer_is_announced_once() {
        assert_eq!(announced(&[Pending, Current], [Current, Pending, Current]), [false; 3]);
        assert_eq!(announced(&[Current], [Refused, Refused, Current]), [true, false, true]);
        assert_eq!(announced(&[Current, Refused], [Refused, Refused]), [true, false], "two servers differ");
    }
}
