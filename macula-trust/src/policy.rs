//! Access control for nodes, gateway users and roles.
//!
//! A [`Policy`] is parsed from TOML and evaluated without I/O. A [`NodeGate`] combines it with the status of
//! each node's certificate, and a [`PolicySource`] supplies the gate with its policy and reloads it from a
//! file. A [`DeployedPolicy`] replaces that with the one that an operator has signed for the whole mesh.
//! docs/reference/policy.md describes the file format.

mod admin;
mod confinement;
mod cover;
mod decision;
mod denial_log;
mod deployed;
mod deployment;
mod gate;
mod grant;
mod ineffective;
mod loader;
mod offers;
mod parser;
mod principal;
mod reserved;
mod rights;
mod rule_set;
mod service;
mod site_roles;
mod source;
mod template;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use macula_proto::Realm;

use self::cover::{Name, PLUS, Rule, uncovered};
use self::parser::{Parsed, Parser};
use self::rule_set::{Resolved, RuleSet};
use self::service::DottedService;
use self::template::{Effect, Template};
use grant::{Digest, Grant, GrantNumber, Section, Subject, digest};

pub use self::admin::{AdminRefusal, AdminRequest, Consent};
pub(crate) use self::confinement::Confinement;
pub use self::decision::{Decision, MatchedRule};
pub use self::deployed::{DeployError, DeployedPolicy, DeploymentProblem, DeploymentStatus, Preparation};
pub use self::deployment::{DEPLOYED_BYTES_MAX, DeploymentId};
pub use self::gate::NodeGate;
pub use self::loader::{PolicyError, PolicyErrors, PolicyLoader};
pub use self::principal::{Principal, PrincipalError};
pub use self::rights::{ADMIN_KEY, AdminLevel, Request, Right};
pub(crate) use self::site_roles::with_site_names;
pub use self::site_roles::{is_default_host_name, is_renamed, reported_name, site_names};
pub use self::source::{PolicySource, SourceStatus};
pub use self::template::{SCOPE_ROLE_PREFIX, certified_scope};

/// A set of rules that grant rights to principals. Anything not granted is denied.
#[derive(Clone, Debug)]
pub struct Policy {
    path: Arc<PathBuf>,
    grants: Vec<Grant>,
    everybody: Vec<GrantNumber>,
    all_nodes: Vec<GrantNumber>,
    all_users: Vec<GrantNumber>,
    roles: BTreeMap<String, Vec<GrantNumber>>,
    /// Grants of nodes and users, including those of their roles.
    holders: BTreeMap<Principal, Vec<GrantNumber>>,
    digest: Digest,
    warnings: Vec<String>,
    ineffective_rules: Vec<String>,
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
        let Parsed { sections, warnings, ineffective_rules } = Parser::parse(path.clone(), text, *loader)?;
        let mut policy = Self {
            path,
            grants: Vec::new(),
            everybody: Vec::new(),
            all_nodes: Vec::new(),
            all_users: Vec::new(),
            roles: BTreeMap::new(),
            holders: BTreeMap::new(),
            digest: digest(&sections),
            warnings,
            ineffective_rules,
        };
        let mut given = Vec::new();
        for Section { subject, grant, roles } in sections {
            let number = policy.grants.len();
            policy.grants.push(grant);
            match subject {
                Subject::Everybody => policy.everybody.push(number),
                Subject::AllNodes => policy.all_nodes.push(number),
                Subject::AllUsers => policy.all_users.push(number),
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
        for number in 0..policy.grants.len() {
            let are_all =
                std::array::from_fn(|at| policy.grants_all(&policy.grants[number], Right::KNOWN[at]));
            policy.grants[number].are_all = are_all;
        }
        Ok(policy)
    }

    /// Returns whether a node with `grant` has `right` to every name.
    fn grants_all(&self, grant: &Grant, right: Right) -> bool {
        let rules: Vec<&Rule> = grant.node_rules(right, Effect::Allow).collect();
        let common = self.everybody.iter().chain(&self.all_nodes).map(|number| &self.grants[*number]);
        let denies = |grant: &Grant| grant.node_rules(right, Effect::Deny).next().is_some();
        uncovered(&rules, "#").is_none() && !common.chain([grant]).any(denies)
    }

    /// Returns the path of the policy file.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the number of rules.
    pub fn len(&self) -> usize {
        self.grants.iter().map(Grant::rule_count).sum()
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

    /// Returns the [`warnings`](Self::warnings) about rules that probably allow or deny nothing.
    pub fn ineffective_rules(&self) -> &[String] {
        &self.ineffective_rules
    }

    /// Returns whether any rule has the placeholder `{client}`. If none has, all clients of a user have the same rights.
    pub fn uses_client(&self) -> bool {
        self.grants.iter().flat_map(Grant::templates).any(Template::uses_client)
    }

    /// Returns whether any rule allows or denies the right `durable`. If none does, gateways need only the right
    /// `subscribe` to have messages stored for their persistent sessions.
    pub fn uses_durable(&self) -> bool {
        let effects = [Effect::Allow, Effect::Deny];
        let has_rule =
            |grant: &Grant| effects.iter().any(|it| !grant.rules_for(Right::Durable, *it).is_empty());
        self.grants.iter().any(has_rule)
    }

    /// Returns whether a rule spells out a site's topics, which start with `prefix`, or its services.
    pub fn mentions_site(&self, prefix: &str) -> bool {
        let name = prefix.rsplit('.').next().unwrap_or(prefix);
        let is_under = |template: &Template, start: &str| {
            template.rule.pattern.strip_prefix(start).is_some_and(|rest| rest.starts_with('.'))
        };
        self.grants.iter().any(|grant| {
            let services = [Effect::Allow, Effect::Deny].map(|it| grant.rules_for(Right::Connect, it));
            grant.templates().any(|it| is_under(it, prefix))
                || services.into_iter().flatten().any(|it| is_under(it, name))
        })
    }

    /// Returns the nodes and users that have a section.
    pub fn principals(&self) -> impl Iterator<Item = &Principal> {
        self.holders.keys()
    }

    /// Returns whether `principal` has `right` to a name, or to every name that a pattern matches.
    ///
    /// `roles` are added to the roles that the policy file assigns, and usually come from a certificate. As in a
    /// rule, a leading `+` matches any segment that does not start with `$`.
    pub fn allows(
        &self,
        principal: &Principal,
        roles: &[String],
        realm: &Realm,
        right: Right,
        name: &str,
    ) -> bool {
        if right == Right::Connect {
            return self.explain(principal, roles, realm, Request::To(right, name)).is_allowed;
        }
        if name.contains(['*', '#']) || name.starts_with(PLUS) {
            let rules = self.rule_set(principal, roles, realm, right);
            return rules.denying(name).is_none() && rules.missing(name).is_none();
        }
        let Some(name) = Name::of(name) else { return false };
        let is_matched = |effect| {
            self.rules(principal, roles, realm, right, effect).any(|resolved| resolved.rule.matches(&name))
        };
        is_matched(Effect::Allow) && !is_matched(Effect::Deny)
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

    /// Returns whether `principal` has `right` to at least one of the names that `pattern` matches.
    pub fn allows_part(
        &self,
        principal: &Principal,
        roles: &[String],
        realm: &Realm,
        right: Right,
        pattern: &str,
    ) -> bool {
        self.rule_set(principal, roles, realm, right).parts(pattern).is_some_and(|parts| !parts.is_empty())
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
        let sections = self.sections(principal, roles);
        let (right, names) = match request {
            Request::To(right, names) => (right, names),
            Request::Admin(level) => {
                return Decision::of(
                    self.path(),
                    request,
                    self.admin(principal, roles, level),
                    None,
                    &sections,
                );
            }
        };
        let rules = self.rule_set(principal, roles, realm, right);
        if right == Right::Connect
            && let Some(service) = DottedService::parse(names)
        {
            if let Some(deny) = rules.deny.iter().find(|it| service.is_matched_by(&it.rule, Effect::Deny)) {
                return Decision::denied_by(self.matched(deny, right.deny_key()));
            }
            let allow = rules.allow.iter().find(|it| service.is_matched_by(&it.rule, Effect::Allow));
            let matched = allow.map_or_else(Vec::new, |allow| vec![self.matched(allow, right.key())]);
            return Decision::of(self.path(), request, matched, None, &sections);
        }
        let mut decision = match (rules.denying(names), rules.missing(names)) {
            (Some(deny), _) => Decision::denied_by(self.matched(deny, right.deny_key())),
            (None, None) => {
                Decision::of(self.path(), request, self.allowing(&rules, right, names), None, &sections)
            }
            (None, missing) => Decision::of(self.path(), request, Vec::new(), missing, &sections),
        };
        let is_user = matches!(principal, Principal::User(_) | Principal::Client { .. });
        if !decision.is_allowed
            && is_user
            && right == Right::Subscribe
            && rules.parts(names).is_some_and(|parts| !parts.is_empty())
        {
            decision
                .reason
                .push_str("; by default, an MQTT client may subscribe and gets only the allowed topics");
        }
        decision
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

    /// Returns a rule that allows all of `names`, or all allow rules if they only do so in combination.
    fn allowing(&self, rules: &RuleSet<'_>, right: Right, names: &str) -> Vec<MatchedRule> {
        match rules.allow.iter().find(|allow| uncovered(&[&*allow.rule], names).is_none()) {
            Some(alone) => vec![self.matched(alone, right.key())],
            None => rules.allow.iter().map(|allow| self.matched(allow, right.key())).collect(),
        }
    }

    fn matched(&self, resolved: &Resolved<'_>, key: &'static str) -> MatchedRule {
        self.named(resolved.grant, key, &resolved.template.text, resolved.rule.line)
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

    fn rule_set<'s>(
        &'s self,
        principal: &'s Principal,
        roles: &'s [String],
        realm: &'s Realm,
        right: Right,
    ) -> RuleSet<'s> {
        RuleSet {
            allow: self.rules(principal, roles, realm, right, Effect::Allow).collect(),
            deny: self.rules(principal, roles, realm, right, Effect::Deny).collect(),
        }
    }

    fn rules<'s>(
        &'s self,
        principal: &'s Principal,
        roles: &'s [String],
        realm: &'s Realm,
        right: Right,
        effect: Effect,
    ) -> impl Iterator<Item = Resolved<'s>> {
        let granted = self.granted(principal, roles).filter(move |grant| grant.is_for(realm));
        granted.flat_map(move |grant| {
            grant.rules_for(right, effect).iter().flat_map(move |template| {
                // `{scope}` stands for each name of a renamed site.
                let count = if template.has_placeholder && template.uses_scope() { usize::MAX } else { 1 };
                site_names(roles).map(Some).chain([None]).take(count).filter_map(move |scope| {
                    Some(Resolved { grant, template, rule: template.resolve(principal, scope, effect)? })
                })
            })
        })
    }

    /// Returns the grants that apply to `principal` in any realm.
    fn granted<'s>(
        &'s self,
        principal: &'s Principal,
        roles: &'s [String],
    ) -> impl Iterator<Item = &'s Grant> {
        let own = match principal {
            Principal::Role(role) => self.roles.get(role),
            Principal::Client { user, .. } => self.holders.get(&Principal::User(user.clone())),
            one => self.holders.get(one),
        };
        let of_kind: &[GrantNumber] = match principal {
            Principal::Node(_) => &self.all_nodes,
            Principal::User(_) | Principal::Client { .. } => &self.all_users,
            Principal::Role(_) => &[],
        };
        let by_role = roles.iter().filter_map(move |role| self.roles.get(role)).flatten();
        let numbers = self.everybody.iter().chain(of_kind).chain(own.into_iter().flatten()).chain(by_role);
        numbers.map(move |number| &self.grants[*number])
    }
}

#[cfg(test)]
#[path = "policy/policy_test.rs"]
mod tests;
