//! The health check of a node that was restored from a backup.

use std::time::Duration;

use macula_diagnostics::Finding;
use macula_diagnostics::health::HealthFinding;
use macula_diagnostics::health::name::RESTORE;
use macula_proto::{Clock as _, SystemClock};
use time::UtcDateTime;

use crate::Node;
use crate::node::wiring::restoration::ADVICE;

/// Time for which a restore is reported after the node has resumed.
const REPORTED_FOR: Duration = Duration::from_hours(7 * 24);

/// Maximum number of users, and of tokens, that the check names.
const NAMED_MAX: usize = 20;

impl Node {
    pub(super) fn restore_check(&self) -> Option<HealthFinding> {
        if self.operator().config().node.isolated {
            let message = "the node is isolated from its mesh, its links and its bridges";
            return Some(Finding::warning(
                RESTORE,
                message,
                "to connect it, restart it without `node.isolated`",
            ));
        }
        let restoration = self.inner.restoration.as_ref()?;
        let record = restoration.record();
        if record.is_copy {
            return restoration.member_wait_reason().map(|wait| Finding::warning(RESTORE, wait, ADVICE));
        }
        let taken = UtcDateTime::from_unix_timestamp((record.taken_ms / 1_000).cast_signed())
            .unwrap_or(UtcDateTime::MAX);
        let taken = format!("{} {:02}:{:02} UTC", taken.date(), taken.hour(), taken.minute());
        let mut gap =
            format!("It may lack the messages, sessions and settings that only it received after {taken}");
        for (kind, names) in [("users", &record.users), ("tokens", &record.tokens)] {
            if !names.is_empty() {
                gap +=
                    &format!(". The backup had these {kind}, so repeat any later removal: {}", listed(names));
            }
        }
        if record.has_fleet_file {
            gap +=
                ". The backup's fleet file may have users that were removed later, so apply the latest one";
        }
        if let Some(wait) = restoration.clock_wait_reason() {
            return Some(Finding::warning(RESTORE, format!("{wait}. {gap}"), "synchronize the clock"));
        }
        if let Some(wait) = restoration.member_wait_reason() {
            let risk =
                "Until then it may store nothing for their subscriptions that are newer than the backup";
            return Some(Finding::warning(RESTORE, format!("{wait}. {risk}. {gap}"), ADVICE));
        }
        let age = Duration::from_millis(SystemClock::default().unix().0.saturating_sub(record.restored_ms));
        (age < REPORTED_FOR)
            .then(|| Finding::ok(RESTORE, format!("this node was restored from a backup. {gap}")))
    }
}

fn listed(names: &[String]) -> String {
    match names.split_at(names.len().min(NAMED_MAX)) {
        (all, []) => all.join(", "),
        (first, rest) => format!("{} and {} more in restored.json", first.join(", "), rest.len()),
    }
}
