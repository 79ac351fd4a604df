//! The result type shared by all diagnostics.

use std::fmt;

/// Severity of a finding, ordered from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Severity {
    /// No problem was found.
    Ok,
    /// The subject works, but is degraded or likely to fail later.
    Warning,
    /// The subject does not work.
    Failure,
}

/// The result of examining one subject, with advice for the operator.
///
/// Each diagnostic has its own subject type `S`. `Display` prints the message, followed by the advice.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Finding<S> {
    /// Severity of the problem, or [`Severity::Ok`] if there is no problem.
    pub severity: Severity,
    /// The item that was examined.
    pub subject: S,
    /// Human-readable description of the result.
    pub message: String,
    /// Suggested fix. `None` if there is no problem, or if the message already includes the fix.
    pub advice: Option<String>,
}

impl<S> Finding<S> {
    /// Creates a finding without advice.
    pub fn new(severity: Severity, subject: S, message: impl Into<String>) -> Self {
        Self { severity, subject, message: message.into(), advice: None }
    }

    /// Creates a finding that reports no problem.
    pub fn ok(subject: S, message: impl Into<String>) -> Self {
        Self::new(Severity::Ok, subject, message)
    }

    /// Creates a warning.
    pub fn warning(subject: S, message: impl Into<String>, advice: impl Into<String>) -> Self {
        Self::new(Severity::Warning, subject, message).with_advice(advice)
    }

    /// Creates a failure.
    pub fn failure(subject: S, message: impl Into<String>, advice: impl Into<String>) -> Self {
        Self::new(Severity::Failure, subject, message).with_advice(advice)
    }

    /// Sets the advice, replacing any existing advice.
    #[must_use]
    pub fn with_advice(self, advice: impl Into<String>) -> Self {
        Self { advice: Some(advice.into()), ..self }
    }

    /// Converts the subject, so that one diagnostic can reuse a finding from another.
    pub fn map_subject<T>(self, convert: impl FnOnce(S) -> T) -> Finding<T> {
        let Self { severity, subject, message, advice } = self;
        Finding { severity, subject: convert(subject), message, advice }
    }

    /// Returns whether this is a warning or a failure.
    pub fn is_problem(&self) -> bool {
        self.severity > Severity::Ok
    }

    /// Returns whether this is a failure.
    pub fn is_failure(&self) -> bool {
        self.severity == Severity::Failure
    }
}

impl<S> fmt::Display for Finding<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.advice {
            Some(advice) => write!(f, "{}; {advice}", self.message),
            None => f.write_str(&self.message),
        }
    }
}

/// Returns the first finding with the highest severity, or `None` if there are no problems.
pub fn worst<'a, S>(findings: impl IntoIterator<Item = &'a Finding<S>>) -> Option<&'a Finding<S>> {
    let problems = findings.into_iter().filter(|finding| finding.is_problem());
    problems.reduce(|worst, next| if next.severity > worst.severity { next } else { worst })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn worst_returns_first_of_highest_severity() {
        let findings = [
            Finding::ok(0, ""),
            Finding::warning(1, "", ""),
            Finding::warning(2, "", ""),
            Finding::failure(3, "", ""),
        ];
        let subject = |len: usize| worst(&findings[..len]).map(|finding| finding.subject);
        assert_eq!([0, 1, 3, 4].map(subject), [None, None, Some(1), Some(3)]);
    }
}
