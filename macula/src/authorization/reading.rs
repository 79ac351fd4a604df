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
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use macula_proto::{NodeId, Realm};
use macula_pubsub::Pattern;
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::cover::Rule;
use super::policy::{Grant, Holder, Section};
use super::rights::ADMIN;
use super::{AdminLevel, Principal, PrincipalError, Right};
use crate::config::{self, ConfigError, ConfigErrors, Origin, nearest};

const ROLES: &str = "roles";
const REALMS: &str = "realms";

/// Hint that lists the kinds of section.
const HOLDERS: &str = "write `[role.NAME]` for a role, `[node.ID]` for a node, `[user.NAME]` for a user, and \
                       `[everybody]` for all";

pub(super) struct Reading {
    path: Arc<PathBuf>,
    /// Byte offsets of the line breaks.
    line_ends: Vec<usize>,
    /// Errors with their line numbers, for sorting.
    errors: Vec<(usize, ConfigError)>,
    warnings: Vec<(usize, String)>,
    sections: Vec<Section>,
    /// Roles that have a section, with its line number and whether the file assigns the role.
    roles: BTreeMap<String, (usize, bool)>,
    /// Role assignments of nodes and users, with their line numbers.
    given: Vec<(usize, String)>,
}

type Name<'t> = Spanned<Cow<'t, str>>;

impl Reading {
    /// Parses `text` into its sections and warnings.
    pub(super) fn of(path: Arc<PathBuf>, text: &str) -> Result<(Vec<Section>, Vec<String>), ConfigErrors> {
        let (table, unreadable) = config::parse_toml(text);
        let mut reading = Self {
            path,
            line_ends: text.match_indices('\n').map(|(at, _)| at).collect(),
            errors: Vec::new(),
            warnings: Vec::new(),
            sections: Vec::new(),
            roles: BTreeMap::new(),
            given: Vec::new(),
        };
        for error in &unreadable {
            let line = reading.line(error.span().map_or(0, |span| span.start));
            let written = text.lines().nth(line - 1).unwrap_or_default();
            let cause = config::explained(error.message(), written);
            reading.errors.push((line, ConfigError::Syntax { origin: reading.origin(line), cause }));
        }
        if unreadable.is_empty() {
            table.get_ref().iter().for_each(|(name, content)| reading.top(name, content));
            reading.compare_roles();
            reading.look_for_rules();
        }
        reading.errors.sort_by_key(|(line, _)| *line);
        reading.warnings.sort_by_key(|(line, _)| *line);
        if !reading.errors.is_empty() {
            return Err(ConfigErrors(reading.errors.into_iter().map(|(_, error)| error).collect()));
        }
        Ok((reading.sections, reading.warnings.into_iter().map(|(_, warning)| warning).collect()))
    }

    /// Parses a top-level entry, which is one section or a table of sections of one kind.
    fn top(&mut self, name: &Name<'_>, content: &Spanned<DeValue<'_>>) {
        let line = self.line(name.span().start);
        let name = &**name.get_ref();
        let read: fn(&str) -> Result<Principal, PrincipalError> = match name {
            "everybody" => return self.sections_of(&Holder::Everybody, line, content),
            "role" | "roles" => Principal::role,
            "node" | "nodes" => Principal::node,
            "user" | "users" => Principal::user,
            // A bare node id, or a principal in its command-line form.
            _ => match name.parse::<NodeId>().map(Principal::Node).or_else(|_| name.parse()) {
                Ok(one) => return self.sections_of(&Holder::One(one), line, content),
                Err(error) => return self.unknown_section(name, line, content, &error),
            },
        };
        let DeValue::Table(named) = content.get_ref() else {
            return self.error(line, format!("`{name}` is not a section: {HOLDERS}"));
        };
        for (name, content) in named {
            let line = self.line(name.span().start);
            match read(name.get_ref()) {
                Ok(one) => self.sections_of(&Holder::One(one), line, content),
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
            return self
                .error(line, format!("`{name}` must be inside a section: {HOLDERS}"));
        }
        match error {
            PrincipalError::Kind(_) if Principal::role(name).is_ok() => {
                self.error(
                    line,
                    format!(
                        "unknown section `[{name}]`: if it is a role, write `[role.{name}]`; otherwise {HOLDERS}"
                    ),
                );
            }
            PrincipalError::Kind(_) => self.error(line, format!("unknown section `[{name}]`: {HOLDERS}")),
            error => self.error(line, error.to_string()),
        }
    }

    /// Parses one section, or an array of sections such as `[[role.sensor]]`.
    fn sections_of(&mut self, holder: &Holder, line: usize, content: &Spanned<DeValue<'_>>) {
        if let Holder::One(Principal::Role(role)) = holder {
            self.roles.entry(role.clone()).or_insert((line, false));
        }
        match content.get_ref() {
            DeValue::Table(keys) => self.section(holder, line, keys),
            DeValue::Array(sections) if !sections.is_empty() => {
                for section in sections {
                    match section.get_ref() {
                        DeValue::Table(keys) => {
                            let line = self.line(section.span().start);
                            self.section(holder, line, keys);
                        }
                        _ => self.no_section(holder, line),
                    }
                }
            }
            _ => self.no_section(holder, line),
        }
    }

    fn no_section(&mut self, holder: &Holder, line: usize) {
        let name = shown(holder);
        self.error(line, format!("expected a section: write `{name}`, followed by rules such as `publish = [\"home.*\"]`"));
    }

    fn section(&mut self, holder: &Holder, line: usize, keys: &DeTable<'_>) {
        let is_for_nodes = !matches!(holder, Holder::One(Principal::User(_)));
        let mut grant = Grant::new(shown(holder), is_for_nodes);
        let mut roles = Vec::new();
        for (key, value) in keys {
            let line = self.line(key.span().start);
            let key = &**key.get_ref();
            if let Some(right) = Right::of_key(key) {
                let rules = self.all(key, value, read_rule);
                grant.rules[right as usize] = rules;
                continue;
            }
            match key {
                ADMIN => grant.admin = self.level(value, line),
                REALMS => {
                    let read = |text: &str, _| text.parse::<Realm>().map_err(|error| error.to_string());
                    grant.realms = Some(self.all(key, value, read));
                }
                ROLES if matches!(holder, Holder::One(Principal::Node(_) | Principal::User(_))) => {
                    let read = |text: &str, line| match Principal::role(text) {
                        Ok(_) => Ok((line, text.to_owned())),
                        Err(error) => Err(error.to_string()),
                    };
                    let given = self.all(key, value, read);
                    roles.extend(given.iter().map(|(_, role)| role.clone()));
                    self.given.extend(given);
                }
                ROLES => self.error(line, "only nodes and users have roles: `[node.ID]` or `[user.NAME]`"),
                _ => self.unknown_key(key, line, holder, value),
            }
        }
        if grant.admin.is_some() && grant.realms.is_some() {
            self.error(line, "`admin` applies to all realms: put it in a section without `realms`");
        }
        let is_empty = grant.rules.iter().all(Vec::is_empty) && grant.admin.is_none();
        if is_empty && roles.is_empty() {
            self.warn(line, format!("`{}` allows nothing", grant.section));
        }
        self.sections.push(Section { holder: holder.clone(), grant, roles });
    }

    fn unknown_key(&mut self, key: &str, line: usize, holder: &Holder, value: &Spanned<DeValue<'_>>) {
        let section = shown(holder);
        if let (DeValue::Table(_), Holder::One(one)) = (value.get_ref(), holder) {
            let one = one.to_string();
            let (kind, name) = one.split_once(':').unwrap_or_default();
            let advice = format!("a name with a dot needs quotes, as in `[{kind}.\"{name}.{key}\"]`");
            return self.error(line, format!("`{key}` is not a key of `{section}`: {advice}"));
        }
        let advice = match nearest(key, keys()) {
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
        let level = value.get_ref().as_str().and_then(AdminLevel::of_word);
        if level.is_none() {
            self.error(
                line,
                "`admin` must be `\"viewer\"` (read-only) or `\"operator\"` (full access)",
            );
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
            let near = nearest(&role, self.roles.keys().map(String::as_str));
            let advice = near.map_or_else(
                || format!("write `[role.{role}]`, followed by its rules"),
                |near| format!("did you mean `{near}`?"),
            );
            self.error(line, format!("there is no role `{role}`: {advice}"));
        }
        let alone: Vec<_> = self.roles.iter().filter(|(_, (_, is_given))| !is_given).collect();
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
    fn look_for_rules(&mut self) {
        let is_empty =
            |Section { grant, .. }: &Section| grant.rules.iter().all(Vec::is_empty) && grant.admin.is_none();
        if self.errors.is_empty() && self.sections.iter().all(is_empty) {
            self.error(1, format!("the policy has no rules: {HOLDERS}, followed by the rules"));
        }
    }

    fn error(&mut self, line: usize, fault: impl Into<String>) {
        let origin = self.origin(line);
        self.errors.push((line, ConfigError::Policy { origin, fault: fault.into() }));
    }

    fn warn(&mut self, line: usize, doubt: impl AsRef<str>) {
        let origin = self.origin(line);
        self.warnings.push((line, format!("{origin}: {}", doubt.as_ref())));
    }

    fn origin(&self, line: usize) -> Origin {
        Origin::File { path: self.path.clone(), line }
    }

    fn line(&self, at: usize) -> usize {
        1 + self.line_ends.partition_point(|end| *end < at)
    }
}

/// Formats a section header, abbreviating node ids.
fn shown(holder: &Holder) -> String {
    match holder {
        Holder::Everybody => "[everybody]".into(),
        Holder::One(Principal::Role(name)) => format!("[role.{name}]"),
        Holder::One(Principal::User(name)) => format!("[user.{name}]"),
        Holder::One(Principal::Node(id)) => format!("[node.{}…]", id.short()),
    }
}

fn read_rule(text: &str, line: usize) -> Result<Rule, String> {
    let advice = if text.contains('/') { ". Dots separate the segments" } else { "" };
    text.parse::<Pattern>()
        .map(|pattern| Rule::new(pattern, line))
        .map_err(|error| format!("{error}{advice}"))
}

fn keys() -> impl Iterator<Item = &'static str> + Clone {
    Right::ALL.map(Right::key).into_iter().chain([ADMIN, ROLES, REALMS])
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
