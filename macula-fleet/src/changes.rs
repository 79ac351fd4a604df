//! Tells the servers of a change at a site, so that they need not poll its status.
//!
//! The site compares its state with the answers that it has given, and adds an entry to its audit trail when they differ. A server
//! that gets the entry asks again. It misses those that wait in the outbox, so the site repeats the entry until it is asked.

use std::time::Duration;

use macula::{Node, NodeId, WeakNode};
use macula_proto::report;
use macula_proto::spelling::canonical;
use serde::Deserialize;
use tokio::time::sleep;

use crate::{AssignmentStatus, SettingsState};

/// Interval between a site's comparisons. A users file can be edited without any event.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(15);

/// Maximum number of repetitions outside outages. An older server never reacts.
const REPEATS_MAX: u8 = 3;

const RESUBSCRIBE_DELAY: Duration = Duration::from_secs(30);

/// The statuses that the servers have of this site.
#[derive(Debug, Default)]
pub(crate) struct Answers {
    last: Option<AssignmentStatus>,
    /// Whether an earlier answer, which may have gone to another server, differs from `last`.
    has_other: bool,
    /// Number of times that the last change is announced again, unless a server asks first.
    repeats: u8,
}

#[derive(Deserialize)]
struct AuditEntry {
    event: String,
}

impl Answers {
    pub(crate) const fn is_empty(&self) -> bool {
        self.last.is_none()
    }

    pub(crate) fn add(&mut self, status: &AssignmentStatus) {
        self.has_other |= self.replace(status);
        self.repeats = 0;
    }

    /// Reports the site's `status` if a server may have another one.
    pub(crate) fn announce_change(&mut self, node: &Node, status: &AssignmentStatus) {
        if self.take_change(status, node.operator().cut_off().is_some()) {
            report!(
                node.operator().admin_events(),
                Info,
                "settings_changed",
                "the settings or users have changed since the server has compared them with its fleet file",
                problem = status.problem.as_deref().unwrap_or("none")
            );
        }
    }

    fn take_change(&mut self, status: &AssignmentStatus, is_cut_off: bool) -> bool {
        if self.replace(status) | std::mem::take(&mut self.has_other) {
            self.repeats = REPEATS_MAX;
            return true;
        }
        let is_repeated = self.repeats > 0 && !is_cut_off;
        self.repeats -= u8::from(is_repeated);
        is_repeated
    }

    /// Records a status, and returns whether the previous one differs. A server keeps asking a pending site anyway.
    fn replace(&mut self, status: &AssignmentStatus) -> bool {
        let status = AssignmentStatus { has_retained_values: false, ..status.clone() };
        status.state != SettingsState::Pending
            && self.last.replace(status.clone()).is_some_and(|last| last != status)
    }
}

/// Calls `on_change` for each site that announces a change, until the node is dropped.
pub(crate) async fn follow(node: &WeakNode, on_change: &(dyn Fn(NodeId) + Sync)) {
    while let Some(running) = node.upgrade() {
        let prefix = running.operator().config().scope.prefix.clone();
        let pattern = format!("{}.*.{}", canonical(&prefix), canonical("$fleet/audit"));
        let subscribed = running.subscribe(&pattern).await;
        drop(running);
        match subscribed {
            Ok(mut entries) => {
                while let Some(message) = entries.recv().await {
                    let entry = serde_json::from_slice::<AuditEntry>(&message.payload);
                    if entry.is_ok_and(|entry| entry.event == "settings_changed") {
                        on_change(message.publisher);
                    }
                }
            }
            Err(error) => tracing::debug!(%error, "cannot follow the changes at the sites; retrying"),
        }
        sleep(RESUBSCRIBE_DELAY).await;
    }
}

#[cfg(test)]
mod tests {
    use SettingsState::{Current, Pending, Refused};

    use super::*;

    fn status(state: SettingsState) -> AssignmentStatus {
        AssignmentStatus { state, ..AssignmentStatus::default() }
    }

    /// Returns whether the site announces a change at each of the `checks` that follow its `answers`, during an outage.
    fn announced<const N: usize>(answers: &[SettingsState], checks: [SettingsState; N]) -> [bool; N] {
        let mut given = Answers::default();
        answers.iter().for_each(|state| given.add(&status(*state)));
        checks.map(|state| given.take_change(&status(state), true))
    }

    #[test]
    fn each_difference_from_an_answer_is_announced_once() {
        assert_eq!(announced(&[Pending, Current], [Current, Pending, Current]), [false; 3]);
        assert_eq!(announced(&[Current], [Refused, Refused, Current]), [true, false, true]);
        assert_eq!(announced(&[Current, Refused], [Refused, Refused]), [true, false], "two servers differ");
    }

    #[test]
    fn a_change_is_repeated_after_an_outage_until_a_server_asks() {
        let mut given = Answers::default();
        given.add(&status(Current));
        let outages = [true, true, false, false, false, false];
        let repeated = outages.map(|is_cut_off| given.take_change(&status(Refused), is_cut_off));
        assert_eq!(repeated, [true, false, true, true, true, false]);

        assert!(given.take_change(&status(Current), false));
        given.add(&status(Current));
        assert!(!given.take_change(&status(Current), false));
    }
}
