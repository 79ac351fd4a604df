//! Tracks unresponsive members, so that each outage and each recovery is reported once.

use std::collections::BTreeMap;
use std::time::Duration;

use macula_proto::Timestamp;

use crate::VoterId;

/// A member counts as silent if its last response is older than this. Spans many heartbeats, even with WAN
/// timing.
pub(super) const ANSWER_AGE_MAX: Duration = Duration::from_secs(1);

/// Delay before silence is reported, so that a restart does not produce a warning.
const REPORT_AFTER: Duration = Duration::from_secs(2);

/// Returns the members that responded before but have become silent.
pub(crate) fn silent(heard: &BTreeMap<VoterId, Option<Duration>>) -> impl Iterator<Item = &VoterId> {
    heard.iter().filter(|(_, age)| age.is_some_and(|age| age > ANSWER_AGE_MAX)).map(|(member, _)| member)
}

/// A change in a member's reachability that should be logged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReachabilityChange {
    Silent(VoterId),
    Back(VoterId),
}

/// The set of unresponsive members.
#[derive(Debug, Default)]
pub(crate) struct Silence {
    /// Start of each member's silence, and whether it has been reported.
    silent: BTreeMap<VoterId, (Timestamp, bool)>,
}

impl Silence {
    /// Updates the set from the age of each member's last response (`None` if it never responded).
    pub(crate) fn note(
        &mut self,
        now: Timestamp,
        heard: &BTreeMap<VoterId, Option<Duration>>,
    ) -> Vec<ReachabilityChange> {
        let mut changes = Vec::new();
        // Forget removed members.
        self.silent.retain(|member, _| heard.contains_key(member));
        for (member, age) in heard {
            if age.is_some_and(|age| age <= ANSWER_AGE_MAX) {
                let was_reported = self.silent.remove(member).is_some_and(|(_, reported)| reported);
                changes.extend(was_reported.then_some(ReachabilityChange::Back(*member)));
                continue;
            }
            let (since, reported) = self.silent.entry(*member).or_insert((now, false));
            if !*reported && now.since(*since) >= REPORT_AFTER {
                *reported = true;
                changes.push(ReachabilityChange::Silent(*member));
            }
        }
        changes
    }

    /// Returns the members that have been silent for at least [`ANSWER_AGE_MAX`].
    pub(crate) fn members(&self, now: Timestamp) -> Vec<VoterId> {
        let is_silent =
            |(_, (since, _)): &(&VoterId, &(Timestamp, bool))| now.since(*since) >= ANSWER_AGE_MAX;
        self.silent.iter().filter(is_silent).map(|(member, _)| *member).collect()
    }
}

#[cfg(test)]
#[path = "silence_test.rs"]
mod tests;
