//! Network checks and the production checklist, evaluated by [`macula_diagnostics::checkup`].

mod deployment;
mod inspector;
mod node;
mod resolve;

pub use macula_diagnostics::Severity as Verdict;
use macula_diagnostics::checkup::CheckupFinding;
pub use macula_diagnostics::checkup::Subject;

/// The result of one network or production check.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Check {
    /// The aspect that was examined.
    pub subject: Subject,
    /// Severity of the result.
    pub verdict: Verdict,
    /// Human-readable description of the result.
    pub found: String,
    /// Suggested fix. Present for every failure.
    pub mend: Option<String>,
}

fn into_checks(findings: Vec<CheckupFinding>) -> Vec<Check> {
    let into_check = |finding: CheckupFinding| Check {
        subject: finding.subject,
        verdict: finding.severity,
        found: finding.message,
        mend: finding.advice,
    };
    findings.into_iter().map(into_check).collect()
}
