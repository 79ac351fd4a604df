//! The sections and grants of a policy file.

use std::collections::BTreeSet;

use macula_proto::{Key, Realm};

use super::cover::Rule;
use super::principal::Principal;
use super::rights::{ADMIN_KEY, AdminLevel, Right};
use super::template::{Effect, Template};

/// A truncated hash of a policy's rules.
pub(super) type Digest = [u8; 8];

/// An index into [`Policy::grants`].
pub(super) type GrantNumber = usize;

/// The rights granted and denied by one section of the policy file.
#[derive(Clone, Debug)]
pub(super) struct Grant {
    /// The section header, such as `[role.sensor]`.
    pub(super) section: String,
    /// Whether the section can apply to nodes, and not only to users.
    pub(super) is_for_nodes: bool,
    /// The realms in which the section applies, or `None` for all.
    pub(super) realms: Option<Vec<Realm>>,
    /// The allow rules for each right, indexed by [`Right`].
    pub(super) rules: [Vec<Template>; Right::KNOWN.len()],
    /// The deny rules for each right, indexed by [`Right`].
    pub(super) deny_rules: [Vec<Template>; Right::KNOWN.len()],
    /// Whether a node with this section has the right to every name, indexed by [`Right`].
    pub(super) are_all: [bool; Right::KNOWN.len()],
    /// The admin level and its line number.
    pub(super) admin: Option<(AdminLevel, usize)>,
}

impl Grant {
    /// Creates an empty grant.
    pub(super) fn new(section: String, is_for_nodes: bool) -> Self {
        let (rules, deny_rules, are_all) = Default::default();
        Self { section, is_for_nodes, realms: None, rules, deny_rules, are_all, admin: None }
    }

    pub(super) fn rule_count(&self) -> usize {
        self.templates().count() + usize::from(self.admin.is_some())
    }

    /// Returns the allow and deny rules of all rights.
    pub(super) fn templates(&self) -> impl Iterator<Item = &Template> {
        self.rules.iter().chain(&self.deny_rules).flatten()
    }

    pub(super) fn rules_for(&self, right: Right, effect: Effect) -> &[Template] {
        match effect {
            Effect::Allow => &self.rules[right as usize],
            Effect::Deny => &self.deny_rules[right as usize],
        }
    }

    /// Returns the rules that apply to all nodes alike, which are those without placeholders.
    pub(super) fn node_rules(&self, right: Right, effect: Effect) -> impl Iterator<Item = &Rule> {
        let templates = self.rules_for(right, effect).iter();
        templates.filter(|template| !template.has_placeholder).map(|template| &template.rule)
    }

    pub(super) fn is_for(&self, realm: &Realm) -> bool {
        self.realms.as_ref().is_none_or(|realms| realms.contains(realm))
    }

    pub(super) fn has_some(&self, rights: &[Right]) -> bool {
        rights.iter().flat_map(|right| self.rules_for(*right, Effect::Allow)).any(Template::is_for_nodes)
    }
}

/// The principals that a section applies to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Subject {
    Everybody,
    AllNodes,
    AllUsers,
    One(Principal),
}

/// A parsed section.
pub(super) struct Section {
    pub(super) subject: Subject,
    pub(super) grant: Grant,
    /// Roles assigned to the section's principal. Each role must be defined by its own section.
    pub(super) roles: Vec<String>,
}

pub(super) fn digest(sections: &[Section]) -> Digest {
    let mut entries = BTreeSet::new();
    for Section { subject, grant, roles } in sections {
        let subject = match subject {
            Subject::Everybody => "everybody".into(),
            Subject::AllNodes => "all_nodes".into(),
            Subject::AllUsers => "all_users".into(),
            Subject::One(one) => one.to_string(),
        };
        let mut realms: Vec<&str> = grant.realms.iter().flatten().map(Realm::as_str).collect();
        realms.sort_unstable();
        let realms = if grant.realms.is_some() { realms.join(",") } else { "*".into() };
        for &right in Right::KNOWN {
            for (effect, key) in [(Effect::Allow, right.key()), (Effect::Deny, right.deny_key())] {
                let patterns = grant.rules_for(right, effect).iter().map(|template| &template.rule.pattern);
                entries.extend(patterns.map(|pattern| format!("{subject} {realms} {key} {pattern}")));
            }
        }
        entries.extend(roles.iter().map(|role| format!("{subject} has {role}")));
        entries.extend(grant.admin.map(|(level, _)| format!("{subject} {ADMIN_KEY} {}", level.word())));
    }
    let entries: Vec<String> = entries.into_iter().collect();
    let hash = Key::derive("policy", &Realm::default(), &entries.join("\n"));
    std::array::from_fn(|at| hash.as_bytes()[at])
}
