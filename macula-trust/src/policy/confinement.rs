//! Decides whether a policy keeps sites with different scopes from addressing each other.

use std::collections::BTreeSet;

use macula_proto::NodeId;
use macula_proto::patterns::intersection;

use super::grant::Grant;
use super::template::{Effect, Template};
use super::{Policy, Principal, Right};
use crate::authority::AUTHORITY_ROLE;

/// Maximum number of pairs of rules that are compared. A larger policy counts as not confining.
const COMPARISONS_MAX: usize = 100_000;

/// The exceptions of a policy whose rules for all nodes let no site reach another.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Confinement {
    /// The nodes and roles that have rules of their own.
    nodes: BTreeSet<NodeId>,
    roles: BTreeSet<String>,
}

impl Confinement {
    /// Returns `None` if one site may need another. Deny rules and realms are ignored, which errs on that side.
    pub(crate) fn of(policy: &Policy) -> Option<Self> {
        let common: Vec<&Grant> =
            policy.everybody.iter().chain(&policy.all_nodes).map(|number| &policy.grants[*number]).collect();
        // Otherwise sites may become replicas or voters, which talk to each other.
        let is_left_to_others = |right: Right| {
            policy.grants.iter().any(|grant| grant.is_for_nodes && grant.are_all[right as usize])
                && common.iter().all(|grant| !grant.are_all[right as usize])
        };
        let is_confining =
            common.iter().all(|grant| grant.admin.is_none() && !grant.has_some(&[Right::Connect]))
                && is_left_to_others(Right::State)
                && is_left_to_others(Right::Log)
                && are_separate(&rules(&common, Right::Publish), &rules(&common, Right::Subscribe))
                && are_separate(&rules(&common, Right::Call), &rules(&common, Right::Register));
        if !is_confining {
            return None;
        }
        let mut confinement = Self::default();
        confinement.roles.extend(policy.roles.keys().cloned().chain([AUTHORITY_ROLE.to_owned()]));
        for principal in policy.principals() {
            if let Principal::Node(id) = principal {
                confinement.nodes.insert(*id);
            }
        }
        Some(confinement)
    }

    /// Returns whether some node or role has rules of its own only here.
    pub(crate) fn exempts_more_than(&self, other: &Self) -> bool {
        !self.nodes.is_subset(&other.nodes) || !self.roles.is_subset(&other.roles)
    }

    /// Returns whether a node whose certificate has `roles` has only the rights of all nodes.
    pub(crate) fn applies_to(&self, id: &NodeId, roles: &[String]) -> bool {
        !self.nodes.contains(id) && !roles.iter().any(|role| self.roles.contains(role))
    }
}

fn rules<'p>(grants: &[&'p Grant], right: Right) -> Vec<&'p Template> {
    let all = grants.iter().flat_map(|grant| grant.rules_for(right, Effect::Allow));
    all.filter(|rule| rule.is_for_nodes()).collect()
}

/// Returns whether no name matches both one site's `sending` rules and another's `receiving` rules.
fn are_separate(sending: &[&Template], receiving: &[&Template]) -> bool {
    let is_separate = |one: &Template, other: &Template| {
        one.scope_level().is_some_and(|level| other.scope_level() == Some(level))
            || intersection(&one.widest_pattern(), &other.widest_pattern())
                .is_some_and(|common| common.is_empty())
    };
    sending.len() * receiving.len() <= COMPARISONS_MAX
        && sending.iter().all(|one| receiving.iter().all(|other| is_separate(one, other)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SERVERS: &str = "[role.authority]\nstate = ['#']\nlog = ['#']\n";

    fn confinement(text: &str) -> Option<Confinement> {
        Confinement::of(&Policy::parse("policy", text).unwrap())
    }

    #[test]
    fn any_right_between_sites_ends_the_confinement() {
        for (rules, is_confining) in [
            ("subscribe = ['sites/{scope}/#', 'fleet/#']", true),
            ("subscribe = ['+/{scope}/commands', 'sites/{user}/#']", true),
            ("call = ['sites/{scope}/#', 'fleet/#']\nregister = ['sites/{scope}/#']", true),
            ("subscribe = ['sites/weather/#']", false),
            ("subscribe = ['sites/+/for/{scope}']", false),
            ("subscribe = ['#.{scope}']", false),
            ("[everybody]\nsubscribe = ['#']", false),
            ("call = ['sites/#']\nregister = ['sites/{scope}/#']", false),
            ("connect = ['*.ssh']", false),
            ("admin = 'operator'", false),
            ("state = ['#']", false),
            ("log = ['#']", false),
        ] {
            let text = format!("{SERVERS}[all_nodes]\npublish = ['sites/{{scope}}/#']\n{rules}");
            assert_eq!(confinement(&text).is_some(), is_confining, "{rules}");
        }
        assert_eq!(confinement("[all_nodes]\npublish = ['sites/{scope}/#']"), None, "the sites are replicas");
    }

    #[test]
    fn nodes_with_rules_of_their_own_are_exempt() {
        let [named, other] = [1, 2].map(|byte| NodeId::from_bytes([byte; 32]));
        let text = format!("{SERVERS}[node.{named}]\ncall = ['#']\n[role.'scope.depot']\nsubscribe = ['#']");
        let confinement = confinement(&text).unwrap();
        assert!(confinement.applies_to(&other, &["scope.van".into()]));
        assert!(!confinement.applies_to(&named, &["scope.van".into()]));
        assert!(!confinement.applies_to(&other, &["scope.depot".into()]));
    }
}
