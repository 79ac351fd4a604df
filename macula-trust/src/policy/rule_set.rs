//! Questions about the names that a principal's allow and deny rules leave to it.

use std::borrow::Cow;
use std::collections::BTreeSet;

use macula_proto::patterns::intersection;

use super::cover::{Rule, uncovered};
use super::grant::Grant;
use super::template::Template;

/// A rule with its placeholders replaced, and its origin.
pub(super) struct Resolved<'p> {
    pub(super) grant: &'p Grant,
    pub(super) template: &'p Template,
    pub(super) rule: Cow<'p, Rule>,
}

/// The rules that apply to one principal, for one right in one realm.
pub(super) struct RuleSet<'p> {
    pub(super) allow: Vec<Resolved<'p>>,
    pub(super) deny: Vec<Resolved<'p>>,
}

impl<'p> RuleSet<'p> {
    /// Returns the first deny rule that matches any name of `pattern`.
    pub(super) fn denying(&self, pattern: &str) -> Option<&Resolved<'p>> {
        self.deny
            .iter()
            .find(|deny| intersection(pattern, &deny.rule.pattern).is_none_or(|common| !common.is_empty()))
    }

    /// Returns a pattern for names of `pattern` that no allow rule matches, if there are any.
    pub(super) fn missing(&self, pattern: &str) -> Option<String> {
        uncovered(&rules(&self.allow), pattern)
    }

    /// Returns the intersections of `pattern` with the allow rules, except those that are denied entirely. Returns
    /// `None` if the pattern is too complex.
    pub(super) fn parts(&self, pattern: &str) -> Option<BTreeSet<String>> {
        let mut parts = BTreeSet::new();
        for allow in &self.allow {
            parts.extend(intersection(pattern, &allow.rule.pattern)?);
        }
        let denied = rules(&self.deny);
        parts.retain(|part| uncovered(&denied, part).is_some());
        Some(parts)
    }

    /// Returns whether this set allows every name of `pattern` that `other` allows.
    pub(super) fn includes(&self, other: &RuleSet<'_>, pattern: &str) -> bool {
        let Some(parts) = other.parts(pattern) else { return false };
        let unneeded = rules(&other.deny);
        let allowed_or_unneeded = [rules(&self.allow), rules(&other.deny)].concat();
        let denies_only_unneeded = |deny: &Resolved<'_>, part: &str| {
            intersection(part, &deny.rule.pattern)
                .is_some_and(|denied| denied.iter().all(|names| uncovered(&unneeded, names).is_none()))
        };
        parts.iter().all(|part| {
            uncovered(&allowed_or_unneeded, part).is_none()
                && self.deny.iter().all(|deny| denies_only_unneeded(deny, part))
        })
    }
}

fn rules<'r>(resolved: &'r [Resolved<'_>]) -> Vec<&'r Rule> {
    resolved.iter().map(|resolved| &*resolved.rule).collect()
}
