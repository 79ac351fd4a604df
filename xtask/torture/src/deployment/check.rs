//! Verifies a history. Each excuse names the manual's section that states the limit.

mod delivery;
mod local;
mod repeats;
mod retained;
mod timeline;
mod times;

use std::collections::BTreeMap;

use super::history::{ClientRecord, History, MessageIndex};
use crate::batch::VIOLATIONS;
use crate::report::{ALLOWED, Report, name};

/// Maximum number of violations of one kind that a run describes.
const DESCRIBED_MAX: usize = 3;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Violation {
    Failure,
    /// A client got a message of another scope, an unlisted topic or a forbidden publisher.
    Leak,
    Lost,
    /// A loss that the manual allows is missing from `health`.
    Unreported,
    Duplicate,
    /// A message was repeated without a later one.
    Stale,
    Order,
    /// A will was published for a client that had not vanished.
    Will,
    Expiry,
    Time,
    /// A client of a working gateway had to wait.
    Delay,
    /// A working gateway refused or disconnected a client, or forgot its session.
    Refusal,
    Retained,
}

struct Findings<'a> {
    history: &'a History,
    report: Report,
    violations: BTreeMap<Violation, Vec<String>>,
}

pub(super) fn all(history: &History) -> Report {
    let Findings { mut report, violations, .. } = Findings::of(history);
    history.faults.iter().for_each(|fault| report.count(&format!("fault `{}`", name(fault)), 1));
    report.count("faults", history.faults.len());
    for (kind, texts) in violations {
        report.count(&format!("{VIOLATIONS} {kind:?}"), texts.len());
        report.problems.extend(texts.iter().take(DESCRIBED_MAX).map(|text| format!("{kind:?}: {text}")));
    }
    report
}

/// Returns whether there is a violation that more time could still repair.
pub(super) fn is_incomplete(history: &History) -> bool {
    let violations = Findings::of(history).violations;
    [Violation::Lost, Violation::Unreported, Violation::Stale, Violation::Retained]
        .iter()
        .any(|it| violations.contains_key(it))
}

impl<'a> Findings<'a> {
    fn of(history: &'a History) -> Self {
        let mut findings = Self { history, report: Report::default(), violations: BTreeMap::new() };
        history.failures.iter().for_each(|text| findings.add(Violation::Failure, text.clone()));
        for client in &history.clients {
            delivery::check(&mut findings, client);
            times::check(&mut findings, client);
        }
        local::check(&mut findings);
        retained::check(&mut findings);
        findings
    }

    fn add(&mut self, kind: Violation, text: String) {
        self.violations.entry(kind).or_default().push(text);
    }

    /// Records that `client` did something wrong with a message, as in "never got".
    fn blame(&mut self, kind: Violation, client: &ClientRecord, what: &str, index: MessageIndex) {
        let message = &self.history.messages[index];
        let text = format!(
            "{} {what} #{index} ({:?}{} from {}, sent {:.2?}, acknowledged {:.2?})",
            self.name(client),
            message.topic,
            if message.is_will { " will" } else { "" },
            self.name(&self.history.clients[message.publisher]),
            message.sent,
            message.acknowledged,
        );
        self.add(kind, text);
    }

    fn excuse(&mut self, limit: &str) {
        self.report.count(&format!("{ALLOWED} {limit}"), 1);
    }

    fn name(&self, client: &ClientRecord) -> String {
        format!("{}@{}", client.role.name(), self.history.places[client.host])
    }
}

#[cfg(test)]
mod check_test;
