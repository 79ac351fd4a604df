//! The acknowledged writes to a lock, a log and a shared set, and their checks.
//!
//! A restore may undo a write only if no other node had to have it: a log entry of a sole voter or of a majority that is
//! restored, and an element that was on no other disk. It never lowers a token, and the log tells
//! its readers which offsets it reuses.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::Bytes;
use macula::coordination::{FencingToken, LogOffset};

use super::history::{Cause, History};
use crate::report::{ALLOWED, Report};

/// Time in which an element reaches the other replicas, including a repair after an outage.
const SPREAD_TIME: Duration = Duration::from_secs(30);

/// Time in which a replica syncs the elements of other nodes.
const SYNC_TIME: Duration = Duration::from_secs(16);

#[derive(Default)]
pub(super) struct Records {
    /// Whether the first gateway is the only voter, because all others are in a scope.
    pub(super) has_scope: bool,
    pub(super) tokens: Vec<(FencingToken, Write)>,
    pub(super) entries: Vec<(LogOffset, Write)>,
    pub(super) elements: Vec<Write>,
    /// Each restored gateway, with the period from its backup to its restore.
    pub(super) undone: Vec<(usize, RangeInclusive<Duration>)>,
    pub(super) final_logs: Vec<BTreeMap<LogOffset, Bytes>>,
    /// The lowest offset that the log reports as affected by a recovery.
    pub(super) recovered_from: Option<LogOffset>,
    pub(super) final_sets: Vec<BTreeSet<Bytes>>,
}

#[derive(Clone, Debug)]
pub(super) struct Write {
    pub(super) gateway: usize,
    pub(super) value: Bytes,
    /// From the request to its acknowledgement.
    pub(super) period: RangeInclusive<Duration>,
}

impl Records {
    pub(super) fn check(&self, history: &History, gateways: usize) -> Report {
        let mut report = Report::default();
        report.count("fencing tokens", self.tokens.len());
        report.count("log entries", self.entries.len());
        report.count("set elements", self.elements.len());
        report.problems.extend(first_regression(&self.tokens));
        if !self.final_logs.is_empty() {
            let unaffected =
                self.entries.iter().filter(|it| self.recovered_from.is_none_or(|from| it.0 < from));
            report.problems.extend(first_regression(&unaffected.cloned().collect::<Vec<_>>()));
        }
        let late = history.outages.iter().filter(|it| it.cause == Cause::Join).count();
        self.check_log(if gateways - late < 3 { 1 } else { 2 }, gateways, &mut report);
        self.check_set(history, gateways, &mut report);
        report
    }

    fn check_log(&self, majority: usize, gateways: usize, report: &mut Report) {
        let loses_majority = |period: &RangeInclusive<Duration>| {
            let restored = self.restored_during(period);
            if self.has_scope { restored.contains(&0) } else { restored.len() >= majority }
        };
        if self.final_logs.len() < gateways {
            match loses_majority(&(Duration::ZERO..=Duration::MAX)) {
                true => report.count(&format!("{ALLOWED} a restored majority, groups that need recovery"), 1),
                false => report.problems.push("the log cannot be read at the end".to_owned()),
            }
        }
        for (offset, write) in &self.entries {
            if self.final_logs.iter().any(|log| log.get(offset) != Some(&write.value)) {
                match loses_majority(&write.period) {
                    true => report.count(&format!("{ALLOWED} a restored majority, lost log entries"), 1),
                    false => report.problems.push(format!("the log lacks {write:?}")),
                }
            }
        }
    }

    fn check_set(&self, history: &History, gateways: usize, report: &mut Report) {
        if self.final_sets.len() < gateways || self.final_sets.iter().any(|set| *set != self.final_sets[0]) {
            return report.problems.push("the replicas of the set differ".to_owned());
        }
        for write in self.elements.iter().filter(|write| !self.final_sets[0].contains(&write.value)) {
            let acknowledged_at = *write.period.end();
            let restored = self.restored_during(&(*write.period.start()..=acknowledged_at + SPREAD_TIME));
            let was_passed_on = (0..gateways).filter(|other| !restored.contains(other)).any(|other| {
                let has_stopped = history.outages.iter().any(|it| {
                    it.cause == Cause::Down
                        && it.side == [other]
                        && (acknowledged_at..acknowledged_at + SYNC_TIME).contains(&it.from)
                });
                !has_stopped
                    && history.next_contact(write.gateway, other, acknowledged_at, Duration::from_secs(1))
                        == acknowledged_at
            });
            match restored.contains(&write.gateway) && !was_passed_on {
                true => report.count(&format!("{ALLOWED} limit 1, set elements on a destroyed disk"), 1),
                false => report.problems.push(format!("the set lacks {write:?}")),
            }
        }
    }

    /// Returns the gateways that have lost a part of `period`.
    fn restored_during(&self, period: &RangeInclusive<Duration>) -> BTreeSet<usize> {
        let overlapping =
            self.undone.iter().filter(|(_, it)| it.start() <= period.end() && period.start() <= it.end());
        overlapping.map(|(gateway, _)| *gateway).collect()
    }
}

/// Describes the first number that repeats another, or is lower than one that was acknowledged before its request.
fn first_regression<N: Ord + std::fmt::Debug>(writes: &[(N, Write)]) -> Option<String> {
    writes.iter().enumerate().find_map(|(at, (number, write))| {
        let earlier = writes[..at].iter().find(|(other, earlier)| {
            other == number || (other > number && earlier.period.end() < write.period.start())
        })?;
        Some(format!("{write:?} got {number:?} after {earlier:?}"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(secs: u64) -> Write {
        let at = Duration::from_secs(secs);
        Write { gateway: 0, value: secs.to_string().into(), period: at..=at }
    }

    #[test]
    fn numbers_must_grow() {
        let is_wrong = |second| first_regression(&[(26, write(1)), (second, write(2))]).is_some();
        assert_eq!([3, 26, 27].map(is_wrong), [true, true, false]);
    }

    #[test]
    fn a_restore_excuses_only_the_writes_that_no_other_node_had() {
        let problems = |restored: &[usize], secs| {
            let records = Records {
                entries: vec![(LogOffset(0), write(secs))],
                elements: vec![write(secs)],
                undone: restored.iter().map(|it| (*it, Duration::ZERO..=Duration::from_secs(9))).collect(),
                final_logs: vec![BTreeMap::new(); 3],
                final_sets: vec![BTreeSet::new(); 3],
                ..Records::default()
            };
            records.check(&History::default(), 3).problems.len()
        };
        assert_eq!([problems(&[0], 5), problems(&[0, 1], 5), problems(&[0, 1, 2], 5)], [2, 1, 0]);
        assert_eq!(problems(&[0, 1, 2], 10), 2);
    }
}
