//! Finds deny rules that forbid nothing, which usually means that they have a typing mistake.

use macula_proto::patterns::intersection;

use super::grant::{Section, Subject};
use super::template::Template;
use super::{Principal, Right};

/// Maximum number of pairs of rules that are compared, which bounds the time to load a very large policy.
const COMPARISONS_MAX: usize = 100_000;

/// Returns the deny rules that have no name in common with any allow rule for the same kind of principal.
pub(super) fn unneeded_deny_rules(sections: &[Section]) -> Vec<(Right, &Template)> {
    let mut unneeded = Vec::new();
    let mut comparisons = 0;
    for section in sections {
        for &right in Right::KNOWN {
            for deny in &section.grant.deny_rules[right as usize] {
                let denied = deny.widest_pattern();
                let overlaps = |allow: &Template| {
                    comparisons += 1;
                    intersection(&denied, &allow.widest_pattern()).is_none_or(|common| !common.is_empty())
                };
                if !allow_rules(sections, &section.subject, right).any(overlaps) {
                    unneeded.push((right, deny));
                }
                if comparisons > COMPARISONS_MAX {
                    return unneeded;
                }
            }
        }
    }
    unneeded
}

/// Returns the allow rules that a deny rule for `subject` and `right` may restrict.
fn allow_rules<'s>(
    sections: &'s [Section],
    subject: &'s Subject,
    right: Right,
) -> impl Iterator<Item = &'s Template> {
    let related = sections.iter().filter(|other| !are_disjoint(subject, &other.subject));
    related.flat_map(move |Section { grant, .. }| {
        // A durable subscription needs both rights.
        let subscribe = &grant.rules[Right::Subscribe as usize];
        grant.rules[right as usize].iter().chain(subscribe.iter().filter(move |_| right == Right::Durable))
    })
}

/// Returns whether one subject has only nodes, and the other only users.
fn are_disjoint(one: &Subject, other: &Subject) -> bool {
    let is_nodes =
        |subject: &Subject| matches!(subject, Subject::AllNodes | Subject::One(Principal::Node(_)));
    let is_users =
        |subject: &Subject| matches!(subject, Subject::AllUsers | Subject::One(Principal::User(_)));
    is_nodes(one) && is_users(other) || is_users(one) && is_nodes(other)
}
