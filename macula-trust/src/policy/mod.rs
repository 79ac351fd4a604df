//! Access control for nodes, gateway users and roles.
//!
//! A [`Policy`] is parsed from TOML and evaluated without I/O. A [`NodeGate`] combines it with the status of
//! each node's certificate, and a [`PolicySource`] supplies the gate with its policy and reloads it from a
//! file. docs/POLICY.md describes the file format.

mod cover;
mod decision;
mod denial_log;
mod gate;
mod loader;
mod parser;
mod principal;
mod rights;
mod source;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use macula_proto::{Key, Realm};

use self::cover::{Name, Rule, uncovered};
use self::parser::Parser;

pub use self::decision::{Decision, MatchedRule};
pub use self::gate::NodeGate;
pub use self::loader::{PolicyError, PolicyErrors, PolicyLoader};
pub use self::principal::{Principal, PrincipalError};
pub use self::rights::{ADMIN_KEY, AdminLevel, Request, Right};
pub use self::source::{PolicySource, SourceStatus};

/// A set of rules that grant rights to principals. Anything not granted is denied.
#[derive(Clone, Debug)]
pub struct Policy {
    path: Arc<PathBuf>,
    grants: Vec<Grant>,
    everybody: Vec<GrantNumber>,
    roles: BTreeMap<String, Vec<GrantNumber>>,
    /// Grants of nodes and users, including those of their roles.
    holders: BTreeMap<Principal, Vec<GrantNumber>>,
    digest: Digest,
    warnings: Vec<String>,
}

/// A truncated hash of a policy's rules.
type Digest = [u8; 8];

/// An index into [`Policy::grants`].
type GrantNumber = usize;

/// The rights granted by one section of the policy file.
#[derive(Clone, Debug)]
struct Grant {
    /// The section header, such as `[role.sensor]`.
    section: String,
    /// Whether the section can apply to nodes, and not only to users.
    is_for_nodes: bool,
    /// The realms in which the section applies, or `None` for all.
    realms: Option<Vec<Realm>>,
    /// The rules for each right, indexed by [`Right`].
    rules: [Vec<Rule>; Right::ALL.len()],
    /// Whether the rules cover every name, indexed by [`Right`].
    are_all: [bool; Right::ALL.len()],
    /// The admin level and its line number.
    admin: Option<(AdminLevel, usize)>,
}

/// The principals that a section applies to.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Subject {
    Everybody,
    One(Principal),
}

/// A parsed section.
struct Section {
    subject: Subject,
    grant: Grant,
    /// Roles assigned to the section's principal. Each role must be defined by its own section.
    roles: Vec<String>,
}

impl Policy {
    /// Parses a policy with the default [`PolicyLoader`]. `path` is used only in messages.
    ///
    /// # Errors
    /// Returns every mistake found, each with its line number.
    pub fn parse(path: impl Into<PathBuf>, text: &str) -> Result<Self, PolicyErrors> {
        Self::parse_with(path, text, &PolicyLoader::default())
    }

    /// Like [`parse`](Self::parse), but with the pattern check and error hints of `loader`.
    pub fn parse_with(
        path: impl Into<PathBuf>,
        text: &str,
        loader: &PolicyLoader,
    ) -> Result<Self, PolicyErrors> {
        let path = Arc::new(path.into());
        let (sections, warnings) = Parser::parse(path.clone(), text, *loader)?;
        let mut policy = Self {
            path,
            grants: Vec::new(),
            everybody: Vec::new(),
            roles: BTreeMap::new(),
            holders: BTreeMap::new(),
            digest: digest(&sections),
            warnings,
        };
        let mut given = Vec::new();
        for Section { subject, mut grant, roles } in sections {
            grant.are_all = Right::ALL.map(|right| {
                let rules: Vec<&Rule> = grant.rules[right as usize].iter().collect();
                uncovered(&rules, "#").is_none()
            });
            let number = policy.grants.len();
            policy.grants.push(grant);
            match subject {
                Subject::Everybody => policy.everybody.push(number),
                Subject::One(Principal::Role(role)) => policy.roles.entry(role).or_default().push(number),
                Subject::One(one) => {
                    policy.holders.entry(one.clone()).or_default().push(number);
                    given.push((one, roles));
                }
            }
        }
        for (one, roles) in given {
            let granted = roles.iter().filter_map(|role| policy.roles.get(role)).flatten();
            policy.holders.entry(one).or_default().extend(granted);
        }
        Ok(policy)
    }

    /// Returns the path of the policy file.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the number of rules.
    pub fn len(&self) -> usize {
        let rules = |grant: &Grant| {
            grant.rules.iter().map(Vec::len).sum::<usize>() + usize::from(grant.admin.is_some())
        };
        self.grants.iter().map(rules).sum()
    }

    /// Returns whether there are no rules. Always false, because parsing rejects a policy without rules.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns a hash of the rules that ignores their order and any comments.
    pub const fn digest(&self) -> Digest {
        self.digest
    }

    /// Returns likely mistakes that did not prevent parsing.
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// Returns the nodes and users that have a section.
    pub fn principals(&self) -> impl Iterator<Item = &Principal> {
        self.holders.keys()
    }

    /// Returns whether `principal` has `right` to a name, or to every name that a pattern matches.
    ///
    /// `roles` are added to the roles that the policy file assigns, and usually come from a certificate.
    pub fn allows(
        &self,
        principal: &Principal,
        roles: &[String],
        realm: &Realm,
        right: Right,
        name: &str,
    ) -> bool {
        let mut rules = self.rules(principal, roles, realm, right);
        if name.contains(['*', '#']) {
            return uncovered(&rules.collect::<Vec<_>>(), name).is_none();
        }
        Name::of(name).is_some_and(|name| rules.any(|rule| rule.matches(&name)))
    }

    /// Returns whether `principal` has any of `rights` to at least one name.
    fn allows_some(&self, principal: &Principal, roles: &[String], realm: &Realm, rights: &[Right]) -> bool {
        self.granted(principal, roles).any(|grant| grant.is_for(realm) && grant.has_some(rights))
    }

    /// Returns whether a node may replicate the data that `rights` protect in a realm.
    ///
    /// A replica sees all of the data, so it needs the right `all` for every name. If the policy grants this
    /// to no node, any of `rights` suffices. If no node has any of `rights` either, every node qualifies,
    /// since the data must be stored somewhere.
    fn may_replicate(
        &self,
        principal: &Principal,
        roles: &[String],
        realm: &Realm,
        all: Right,
        rights: &[Right],
    ) -> bool {
        let of_nodes = || self.grants.iter().filter(|grant| grant.is_for_nodes && grant.is_for(realm));
        if of_nodes().any(|grant| grant.are_all[all as usize]) {
            return self.allows(principal, roles, realm, all, "#");
        }
        !of_nodes().any(|grant| grant.has_some(rights)) || self.allows_some(principal, roles, realm, rights)
    }

    /// Checks a request, and reports the rules that decided it. `roles` has the same meaning as in
    /// [`allows`](Self::allows).
    pub fn explain(
        &self,
        principal: &Principal,
        roles: &[String],
        realm: &Realm,
        request: Request<'_>,
    ) -> Decision {
        let (rules, missing) = match request {
            Request::To(right, names) => self.deciding(principal, roles, realm, right, names),
            Request::Admin(level) => (self.admin(principal, roles, level), None),
        };
        Decision::of(self.path(), request, rules, missing, &self.sections(principal, roles))
    }

    /// Returns the headers of the sections that apply to `principal`.
    fn sections(&self, principal: &Principal, roles: &[String]) -> Vec<String> {
        let mut sections = Vec::new();
        for grant in self.granted(principal, roles) {
            if !sections.contains(&grant.section) {
                sections.push(grant.section.clone());
            }
        }
        sections
    }

    /// Returns the rules that allow `names`. If some of the names are not allowed, returns a pattern for
    /// those instead.
    fn deciding(
        &self,
        principal: &Principal,
        roles: &[String],
        realm: &Realm,
        right: Right,
        names: &str,
    ) -> (Vec<MatchedRule>, Option<String>) {
        let rules: Vec<&Rule> = self.rules(principal, roles, realm, right).collect();
        if let Some(shape) = uncovered(&rules, names) {
            return (Vec::new(), Some(shape));
        }
        let alone = rules.iter().copied().find(|rule| uncovered(&[*rule], names).is_none());
        let mut deciding = Vec::new();
        for grant in self.granted(principal, roles).filter(|grant| grant.is_for(realm)) {
            for rule in &grant.rules[right as usize] {
                if alone.is_none_or(|alone| std::ptr::eq(alone, rule)) {
                    deciding.push(self.named(grant, right.key(), rule.pattern.as_str(), rule.line));
                }
            }
        }
        (deciding, None)
    }

    fn admin(&self, principal: &Principal, roles: &[String], wanted: AdminLevel) -> Vec<MatchedRule> {
        let enough = |grant: &Grant| grant.admin.filter(|(level, _)| *level >= wanted);
        let granted = self.granted(principal, roles).filter_map(|grant| Some((grant, enough(grant)?)));
        let named = |(grant, (level, line)): (&Grant, (AdminLevel, usize))| {
            self.named(grant, ADMIN_KEY, level.word(), line)
        };
        granted.map(named).take(1).collect()
    }

    fn named(&self, grant: &Grant, key: &'static str, value: &str, line: usize) -> MatchedRule {
        MatchedRule {
            section: grant.section.clone(),
            key,
            value: value.into(),
            path: self.path.clone(),
            line,
        }
    }

    fn rules<'s>(
        &'s self,
        principal: &'s Principal,
        roles: &'s [String],
        realm: &'s Realm,
        right: Right,
    ) -> impl Iterator<Item = &'s Rule> {
        let granted = self.granted(principal, roles).filter(move |grant| grant.is_for(realm));
        granted.flat_map(move |grant| &grant.rules[right as usize])
    }

    /// Returns the grants that apply to `principal` in any realm.
    fn granted<'s>(
        &'s self,
        principal: &'s Principal,
        roles: &'s [String],
    ) -> impl Iterator<Item = &'s Grant> {
        let own = match principal {
            Principal::Role(role) => self.roles.get(role),
            one => self.holders.get(one),
        };
        let by_role = roles.iter().filter_map(move |role| self.roles.get(role)).flatten();
        let numbers = self.everybody.iter().chain(own.into_iter().flatten()).chain(by_role);
        numbers.map(move |number| &self.grants[*number])
    }
}

fn digest(sections: &[Section]) -> Digest {
    let mut entries = BTreeSet::new();
    for Section { subject, grant, roles } in sections {
        let subject = match subject {
            Subject::Everybody => "everybody".into(),
            Subject::One(one) => one.to_string(),
        };
        let mut realms: Vec<&str> = grant.realms.iter().flatten().map(Realm::as_str).collect();
        realms.sort_unstable();
        let realms = if grant.realms.is_some() { realms.join(",") } else { "*".into() };
        for right in Right::ALL {
            let rules = grant.rules[right as usize].iter();
            entries.extend(rules.map(|rule| format!("{subject} {realms} {} {}", right.key(), rule.pattern)));
        }
        entries.extend(roles.iter().map(|role| format!("{subject} has {role}")));
        entries.extend(grant.admin.map(|(level, _)| format!("{subject} {ADMIN_KEY} {}", level.word())));
    }
    let entries: Vec<String> = entries.into_iter().collect();
    let hash = Key::derive("policy", &Realm::default(), &entries.join("\n"));
    std::array::from_fn(|at| hash.as_bytes()[at])
}

impl Grant {
    /// Creates an empty grant.
    fn new(section: String, is_for_nodes: bool) -> Self {
        let (rules, are_all) = Default::default();
        Self { section, is_for_nodes, realms: None, rules, are_all, admin: None }
    }

    fn is_for(&self, realm: &Realm) -> bool {
        self.realms.as_ref().is_none_or(|realms| realms.contains(realm))
    }

    fn has_some(&self, rights: &[Right]) -> bool {
        rights.iter().any(|right| !self.rules[*right as usize].is_empty())
    }
}

#[cfg(test)]
#[path = "policy_test.rs"]
mod tests;
