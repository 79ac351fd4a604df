//! The outcome of an access check, with the rules that led to it.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use macula_proto::spelling::readable;

use super::Request;

/// Whether a request is allowed, and why.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Decision {
    /// Whether the request is allowed.
    pub is_allowed: bool,
    /// A human-readable reason.
    pub reason: String,
    /// The rule that allows or denies the request, or several rules if no single one is sufficient to allow it.
    pub rules: Vec<MatchedRule>,
}

/// A rule of a policy, with its location.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MatchedRule {
    /// The section header, such as `[role.sensor]`.
    pub section: String,
    /// The key, such as `publish`.
    pub key: &'static str,
    /// The pattern or admin level.
    pub value: String,
    /// The policy file.
    pub path: Arc<PathBuf>,
    /// The line number, starting at 1.
    pub line: usize,
}

impl Decision {
    /// Creates a decision that does not come from a rule.
    pub(super) fn without_rule(is_allowed: bool, reason: impl Into<String>) -> Self {
        Self { is_allowed, reason: reason.into(), rules: Vec::new() }
    }

    /// Creates the decision of a deny rule.
    pub(super) fn denied_by(rule: MatchedRule) -> Self {
        Self { is_allowed: false, reason: rule.to_string(), rules: vec![rule] }
    }

    /// Describes a policy's decision. `missing` is a pattern for requested names that no rule allows, and
    /// `sections` are the sections that apply to the principal.
    pub(super) fn of(
        path: &Path,
        request: Request<'_>,
        rules: Vec<MatchedRule>,
        missing: Option<String>,
        sections: &[String],
    ) -> Self {
        if !rules.is_empty() {
            let reason = rules.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
            return Self { is_allowed: true, reason, rules };
        }
        let path = path.display();
        if sections.is_empty() {
            return Self::without_rule(false, format!("{path} has no section that applies"));
        }
        let what = match (request, missing) {
            (Request::To(_, names), Some(missing)) if names != missing => {
                format!("`{}`, which `{}` also matches", readable(&missing), readable(names))
            }
            _ => "it".into(),
        };
        Self::without_rule(false, format!("nothing in {} of {path} allows {what}", sections.join(", ")))
    }
}

impl fmt::Display for MatchedRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { section, key, value, path, line } = self;
        write!(f, "{section} has {key} = \"{value}\" ({}:{line})", path.display())
    }
}
