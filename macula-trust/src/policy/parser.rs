//! Parser for policy files. Each error includes its line number and a suggested fix.
//!
//! ```toml
//! [everybody]                  # all nodes and users
//! subscribe = ["weather.#"]
//!
//! [role.sensor]                # principals with this role
//! publish = ["home.*.temperature"]
//!
//! [user.anna]                  # or [node.ID]
//! roles = ["sensor"]
//! realms = ["home"]            # where these rules apply; all realms by default
//! call = ["lights.*"]
//! ```
//!
//! `[ID]` is short for `[node.ID]`.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use macula_proto::{Misspelling, NodeId, Realm};
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::grant::{Grant, Section, Subject};
use super::ineffective::unneeded_deny_rules;
use super::template::{Effect, Template};
use super::{
    ADMIN_KEY, AdminLevel, PolicyError, PolicyErrors, PolicyLoader, Principal, PrincipalError, Right,
};
use crate::authority::AUTHORITY_ROLE;

/// Maximum number of TOML syntax errors reported for one file.
const SYNTAX_ERRORS_MAX: usize = 16;

const ROLES: &str = "roles";
const REALMS: &str = "realms";

/// Hint that lists the kinds of section.
const SECTION_HINT: &str = "write `[role.NAME]` for a role, `[node.ID]` for a node, `[user.NAME]` for a user, \
                       `[all_nodes]` or `[all_users]` for all of one kind, and `[everybody]` for all";

/// The contents of a valid policy file.
pub(super) struct Parsed {
    pub(super) sections: Vec<Section>,
    pub(super) warnings: Vec<String>,
    /// The `warnings` about rules that probably allow or deny nothing.
    pub(super) ineffective_rules: Vec<String>,
}

struct Warning {
    line: usize,
    text: String,
    is_about_rule: bool,
}

pub(super) struct Parser {
    path: Arc<PathBuf>,
    loader: PolicyLoader,
    /// Byte offsets of the line breaks.
    line_ends: Vec<usize>,
    /// Errors with their line numbers, for sorting.
    errors: Vec<(usize, PolicyError)>,
    warnings: Vec<Warning>,
    /// The line numbers and patterns of the rules that already have a warning.
    reported_rules: BTreeSet<(usize, String)>,
    sections: Vec<Section>,
    /// Each role that has a section, with the section's line number and whether any node or user is assigned
    /// the role.
    roles: BTreeMap<String, (usize, bool)>,
    /// Role assignments of nodes and users, with their line numbers.
    given: Vec<(usize, String)>,
}

type Name<'t> = Spanned<Cow<'t, str>>;

impl Parser {
    /// Parses `text` into its sections and warnings.
    pub(super) fn parse(
        path: Arc<PathBuf>,
        text: &str,
        loader: PolicyLoader,
    ) -> Result<Parsed, PolicyErrors> {
        let (table, mut unreadable) = DeTable::parse_recoverable(text);
        unreadable.truncate(SYNTAX_ERRORS_MAX);
        let mut parser = Self {
            path,
            loader,
            line_ends: text.match_indices('\n').map(|(at, _)| at).collect(),
            errors: Vec::new(),
            warnings: Vec::new(),
            reported_rules: BTreeSet::new(),
            sections: Vec::new(),
            roles: BTreeMap::new(),
            given: Vec::new(),
        };
        for error in &unreadable {
            let line = parser.line(error.span().map_or(0, |span| span.start));
            let written = text.lines().nth(line - 1).unwrap_or_default();
            let cause = (loader.explain_syntax)(error.message(), written);
            parser.errors.push((line, PolicyError::Syntax { path: parser.path.clone(), line, cause }));
        }
        if unreadable.is_empty() {
            table.get_ref().iter().for_each(|(name, content)| parser.top_level_entry(name, content));
            parser.compare_roles();
            parser.require_rules();
            parser.check_deny_rules();
        }
        macula_proto::sort::by_key(&mut parser.errors, |(line, _)| *line);
        macula_proto::sort::by_key(&mut parser.warnings, |warning| warning.line);
        if !parser.errors.is_empty() {
            return Err(PolicyErrors(parser.errors.into_iter().map(|(_, error)| error).collect()));
        }
        let about_rules = parser.warnings.iter().filter(|warning| warning.is_about_rule);
        let ineffective_rules = about_rules.map(|warning| warning.text.clone()).collect();
        let warnings = parser.warnings.into_iter().map(|warning| warning.text).collect();
        Ok(Parsed { sections: parser.sections, warnings, ineffective_rules })
    }

    /// Parses a top-level entry, which is one section or a table of sections of one kind.
    fn top_level_entry(&mut self, name: &Name<'_>, content: &Spanned<DeValue<'_>>) {
        let line = self.line(name.span().start);
        let name = &**name.get_ref();
        let read: fn(&str) -> Result<Principal, PrincipalError> = match name {
            "everybody" => return self.sections_of(&Subject::Everybody, line, content),
            "all_nodes" => return self.sections_of(&Subject::AllNodes, line, content),
            "all_users" => return self.sections_of(&Subject::AllUsers, line, content),
            "role" | "roles" => Principal::role,
            "node" | "nodes" => Principal::node,
            "user" | "users" => Principal::user,
            // A bare node id, or a principal in its command-line form.
            _ => match name.parse::<NodeId>().map(Principal::Node).or_else(|_| name.parse()) {
                Ok(one) => return self.sections_of(&Subject::One(one), line, content),
                Err(error) => return self.unknown_section(name, line, content, &error),
            },
        };
        let DeValue::Table(named) = content.get_ref() else {
            return self.error(line, format!("`{name}` is not a section: {SECTION_HINT}"));
        };
        for (name, content) in named {
            let line = self.line(name.span().start);
            match read(name.get_ref()) {
                Ok(one) => self.sections_of(&Subject::One(one), line, content),
                Err(error) => self.error(line, error.to_string()),
            }
        }
    }

    fn unknown_section(
        &mut self,
        name: &str,
        line: usize,
        content: &Spanned<DeValue<'_>>,
        error: &PrincipalError,
    ) {
        if !matches!(content.get_ref(), DeValue::Table(_) | DeValue::Array(_)) || is_key(name) {
            return self.error(line, format!("`{name}` must be inside a section: {SECTION_HINT}"));
        }
        match error {
            PrincipalError::Kind(_) if Principal::role(name).is_ok() => {
                self.error(
                    line,
                    format!(
                        "unknown section `[{name}]`: if it is a role, write `[role.{name}]`; otherwise {SECTION_HINT}"
                    ),
                );
            }
            PrincipalError::Kind(_) => {
                self.error(line, format!("unknown section `[{name}]`: {SECTION_HINT}"));
            }
            error => self.error(line, error.to_string()),
        }
    }

    /// Parses one section, or an array of sections such as `[[role.sensor]]`.
    fn sections_of(&mut self, subject: &Subject, line: usize, content: &Spanned<DeValue<'_>>) {
        if let Subject::One(Principal::Role(role)) = subject {
            self.roles.entry(role.clone()).or_insert((line, false));
        }
        match content.get_ref() {
            DeValue::Table(keys) => self.section(subject, line, keys),
            DeValue::Array(sections) if !sections.is_empty() => {
                for section in sections {
                    match section.get_ref() {
                        DeValue::Table(keys) => {
                            let line = self.line(section.span().start);
                            self.section(subject, line, keys);
                        }
                        _ => self.no_section(subject, line),
                    }
                }
            }
            _ => self.no_section(subject, line),
        }
    }

    fn no_section(&mut self, subject: &Subject, line: usize) {
        let name = header(subject);
        self.error(
            line,
            format!("expected a section: write `{name}`, followed by rules such as `publish = [\"home.*\"]`"),
        );
    }

    fn section(&mut self, subject: &Subject, line: usize, keys: &DeTable<'_>) {
        let is_for_nodes = !matches!(subject, Subject::AllUsers | Subject::One(Principal::User(_)));
        let mut grant = Grant::new(header(subject), is_for_nodes);
        let mut roles = Vec::new();
        for (key, value) in keys {
            let line = self.line(key.span().start);
            let key = &**key.get_ref();
            if let Some(right) = Right::from_key(key) {
                grant.rules[right as usize] = self.templates(subject, key, Effect::Allow, value);
                continue;
            }
            if let Some(right) = Right::KNOWN.iter().copied().find(|right| right.deny_key() == key) {
                grant.deny_rules[right as usize] = self.templates(subject, key, Effect::Deny, value);
                continue;
            }
            match key {
                ADMIN_KEY => grant.admin = self.level(value, line),
                REALMS => {
                    let read = |text: &str, _| text.parse::<Realm>().map_err(|error| error.to_string());
                    grant.realms = Some(self.all(key, value, read));
                }
                ROLES if matches!(subject, Subject::One(Principal::Node(_) | Principal::User(_))) => {
                    let read = |text: &str, line| match Principal::role(text) {
                        Ok(_) => Ok((line, text.to_owned())),
                        Err(error) => Err(error.to_string()),
                    };
                    let given = self.all(key, value, read);
                    roles.extend(given.iter().map(|(_, role)| role.clone()));
                    self.given.extend(given);
                }
                ROLES => self.error(line, "only nodes and users have roles: `[node.ID]` or `[user.NAME]`"),
                _ => self.unknown_key(key, line, subject, value),
            }
        }
        if grant.admin.is_some() && grant.realms.is_some() {
            self.error(line, "`admin` applies to all realms: put it in a section without `realms`");
        }
        if grant.rule_count() == 0 && roles.is_empty() {
            self.warn(line, format!("`{}` allows nothing", grant.section));
        }
        self.sections.push(Section { subject: subject.clone(), grant, roles });
    }

    fn templates(
        &mut self,
        subject: &Subject,
        key: &str,
        effect: Effect,
        value: &Spanned<DeValue<'_>>,
    ) -> Vec<Template> {
        let loader = self.loader;
        let names_services = [Right::Connect.key(), Right::Connect.deny_key()].contains(&key);
        let read = |text: &str, line| match Template::parse(&loader, text, line) {
            Ok(_) if names_services && text != "#" && !text.contains(['.', '/']) => Err(
                "a service is named `SITE.SERVICE`, as in `van.ssh`, `*.ssh` or `van.*`, and `#` matches all"
                    .into(),
            ),
            Ok(template) => Ok((template, text.to_owned())),
            Err(error) => Err(with_correction(&loader, text, error)),
        };
        let is_for_nodes_only = matches!(subject, Subject::AllNodes | Subject::One(Principal::Node(_)));
        let is_for_users_only = matches!(subject, Subject::AllUsers | Subject::One(Principal::User(_)));
        let verb = if effect == Effect::Allow { "allows" } else { "denies" };
        let mut templates = Vec::new();
        for (template, written) in self.all(key, value, read) {
            if let Some(misspelling) = Misspelling::in_rule(&written) {
                let warning = format!("`{key}`: {written:?} probably {verb} nothing, because {misspelling}");
                self.warn_about_rule(&template, &warning);
            } else if is_for_nodes_only && !template.is_for_nodes() {
                let warning =
                    format!("`{}` has no effect, as these placeholders do not apply to nodes", template.text);
                self.warn_about_rule(&template, &warning);
            } else if template.uses_scope() && (is_for_users_only || !template.is_for_nodes()) {
                let warning = format!("`{}` has no effect, as only nodes have a `{{scope}}`", template.text);
                self.warn_about_rule(&template, &warning);
            }
            templates.push(template);
        }
        templates
    }

    /// Warns about deny rules that restrict no allow rule.
    fn check_deny_rules(&mut self) {
        let sections = std::mem::take(&mut self.sections);
        for (right, deny) in unneeded_deny_rules(&sections) {
            // Operators connect without an allow rule.
            if right == Right::Connect || self.reported_rules.contains(&(deny.rule.line, deny.text.clone())) {
                continue;
            }
            let warning = format!(
                "`{}`: {:?} denies nothing, because no `{}` rule allows any of its names: check its spelling",
                right.deny_key(),
                deny.text,
                right.key()
            );
            self.warn_about_rule(deny, &warning);
        }
        self.sections = sections;
    }

    fn unknown_key(&mut self, key: &str, line: usize, subject: &Subject, value: &Spanned<DeValue<'_>>) {
        let section = header(subject);
        if let (DeValue::Table(_), Subject::One(one)) = (value.get_ref(), subject) {
            let one = one.to_string();
            let (kind, name) = one.split_once(':').unwrap_or_default();
            let advice = format!("a name with a dot needs quotes, as in `[{kind}.\"{name}.{key}\"]`");
            return self.error(line, format!("`{key}` is not a key of `{section}`: {advice}"));
        }
        let advice = match (self.loader.suggest)(key, &keys().collect::<Vec<_>>()) {
            Some(near) => format!("did you mean `{near}`?"),
            None => format!("valid keys are {}", keys().collect::<Vec<_>>().join(", ")),
        };
        self.error(line, format!("unknown key `{key}` in `{section}`: {advice}"));
    }

    /// Parses a string or a list of strings with `read`, recording any errors.
    fn all<T>(
        &mut self,
        key: &str,
        value: &Spanned<DeValue<'_>>,
        read: impl Fn(&str, usize) -> Result<T, String>,
    ) -> Vec<T> {
        let items: Vec<&Spanned<DeValue<'_>>> = match value.get_ref() {
            DeValue::Array(items) => items.iter().collect(),
            _ => vec![value],
        };
        let mut all = Vec::new();
        for item in items {
            let line = self.line(item.span().start);
            let one = match item.get_ref() {
                DeValue::String(text) => read(text, line),
                _ => Err(format!("expected a list of strings, as in `{key} = [{}]`", example(key))),
            };
            match one {
                Ok(one) => all.push(one),
                Err(rule) => self.error(line, format!("`{key}`: {rule}")),
            }
        }
        all
    }

    fn level(&mut self, value: &Spanned<DeValue<'_>>, line: usize) -> Option<(AdminLevel, usize)> {
        let level = value.get_ref().as_str().and_then(AdminLevel::from_name);
        if level.is_none() {
            self.error(line, "`admin` must be `\"viewer\"` (read-only) or `\"operator\"` (full access)");
        }
        level.map(|level| (level, line))
    }

    /// Reports assigned roles that have no section, and warns about roles that are never assigned.
    fn compare_roles(&mut self) {
        for (line, role) in std::mem::take(&mut self.given) {
            if let Some((_, is_given)) = self.roles.get_mut(&role) {
                *is_given = true;
                continue;
            }
            let known: Vec<&str> = self.roles.keys().map(String::as_str).collect();
            let near = (self.loader.suggest)(&role, &known);
            let advice = near.map_or_else(
                || format!("write `[role.{role}]`, followed by its rules"),
                |near| format!("did you mean `{near}`?"),
            );
            self.error(line, format!("there is no role `{role}`: {advice}"));
        }
        // These roles are meant to come from certificates.
        let built_in = [AUTHORITY_ROLE, AdminLevel::Operator.word(), AdminLevel::Viewer.word()];
        let custom = self.roles.iter().filter(|(role, _)| !built_in.contains(&role.as_str()));
        let alone: Vec<_> = custom.filter(|(_, (_, is_given))| !is_given).collect();
        if let Some(line) = alone.iter().map(|(_, (line, _))| *line).min() {
            let names: Vec<_> = alone.iter().map(|(role, _)| format!("`{role}`")).collect();
            let names = names.join(", ");
            self.warn(
                line,
                format!("only certificates can grant these roles, as no node or user in this file has them: {names}"),
            );
        }
    }

    /// Rejects a file without rules, which is more likely to be half-written than meant to deny everything.
    fn require_rules(&mut self) {
        let is_empty = |section: &Section| section.grant.rule_count() == 0;
        if self.errors.is_empty() && self.sections.iter().all(is_empty) {
            self.error(1, format!("the policy has no rules: {SECTION_HINT}, followed by the rules"));
        }
    }

    fn error(&mut self, line: usize, cause: impl Into<String>) {
        self.errors.push((line, PolicyError::Invalid { path: self.path.clone(), line, cause: cause.into() }));
    }

    fn warn(&mut self, line: usize, warning: impl AsRef<str>) {
        let text = format!("{}:{line}: {}", self.path.display(), warning.as_ref());
        self.warnings.push(Warning { line, text, is_about_rule: false });
    }

    fn warn_about_rule(&mut self, template: &Template, warning: &str) {
        let line = template.rule.line;
        let text = format!("{}:{line}: {warning}", self.path.display());
        self.warnings.push(Warning { line, text, is_about_rule: true });
        self.reported_rules.insert((line, template.text.clone()));
    }

    fn line(&self, at: usize) -> usize {
        1 + self.line_ends.partition_point(|end| *end < at)
    }
}

/// Adds the valid pattern that the author of `text` probably meant to its `error`.
fn with_correction(loader: &PolicyLoader, text: &str, error: String) -> String {
    let misspelling = Misspelling::in_rule(text);
    let correction = misspelling.as_ref().and_then(Misspelling::correction);
    match correction.filter(|correction| Template::parse(loader, correction, 0).is_ok()) {
        Some(correction) => format!("{error}; did you mean `{correction}`?"),
        None => error,
    }
}

/// Formats a section header, abbreviating node ids.
fn header(subject: &Subject) -> String {
    match subject {
        Subject::Everybody => "[everybody]".into(),
        Subject::AllNodes => "[all_nodes]".into(),
        Subject::AllUsers => "[all_users]".into(),
        Subject::One(Principal::Role(name)) => format!("[role.{name}]"),
        Subject::One(Principal::User(name) | Principal::Client { user: name, .. }) => {
            format!("[user.{name}]")
        }
        Subject::One(Principal::Node(id)) => format!("[node.{}…]", id.short()),
    }
}

fn keys() -> impl Iterator<Item = &'static str> + Clone {
    Right::KNOWN
        .iter()
        .copied()
        .map(Right::key)
        .chain(Right::KNOWN.iter().copied().map(Right::deny_key))
        .chain([ADMIN_KEY, ROLES, REALMS])
}

fn is_key(name: &str) -> bool {
    keys().any(|key| key == name)
}

fn example(key: &str) -> &'static str {
    match key {
        ROLES => "\"sensor\"",
        REALMS => "\"default\"",
        _ => "\"home.*\", \"weather.#\"",
    }
}
