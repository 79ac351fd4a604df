//! Converts an ACL file to a policy.
//!
//! Mosquitto uses the first match among a user's `topic deny` rules, its other `topic` rules, the `pattern
//! deny` rules and the other `pattern` rules. `topic` rules before any `user` line apply to anonymous clients
//! only, and `pattern` rules apply to all clients wherever they stand. In a policy, every deny rule wins, so
//! the result can be narrower than the original.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use macula::authorization::Right;
use macula::pubsub::spelling::push_level;

use super::conf::{Directive, read_directives};
use super::conversion::{Conversion, Table, quoted};
use super::listeners::Access;
use super::passwords::{ANONYMOUS, is_valid_name};
use crate::error::CliError;

/// Generates the policy, if there is an ACL file. `bridged` lists the local topic filters of the bridges.
pub(super) fn convert(
    access: &Access,
    users: &[String],
    bridged: &[String],
    conversion: &mut Conversion,
) -> Result<(), CliError> {
    let Some(file) = &access.acl_file else { return Ok(()) };
    let mut acl = Acl::read(file, access, conversion)?;
    acl.users.extend(users.iter().cloned());
    acl.replace_partial_placeholders(conversion);
    acl.remove_ineffective_denials();
    acl.exclude_dollar_topics(bridged, conversion);
    acl.exclude_unsafe_users(conversion);
    acl.note_overridden_rules(conversion);
    conversion.policy_file = Some(conversion.add_file("policy.toml", acl.policy(), false));
    Ok(())
}

struct Acl {
    rules: Vec<Rule>,
    /// The names in the ACL file and the password file.
    users: BTreeSet<String>,
}

/// Allows or denies one right.
#[derive(Clone)]
struct Rule {
    directive: Directive,
    origin: Origin,
    /// The user that the rule applies to, or `None` for all users.
    user: Option<String>,
    right: Right,
    is_deny: bool,
    levels: Vec<Level>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Origin {
    Topic,
    Pattern,
    /// A deny rule that keeps a leading wildcard from matching `$` topics.
    Dollar,
}

/// One level of a topic filter.
#[derive(Clone, PartialEq, Eq)]
enum Level {
    Text(String),
    /// `+`
    One,
    /// `#`
    Rest,
    /// `%u`
    User,
    /// `%c`
    Client,
    /// A level that contains `%u` or `%c` among other text, which policies cannot express.
    Partial(String),
}

impl Acl {
    fn read(file: &Path, access: &Access, conversion: &mut Conversion) -> Result<Self, CliError> {
        let mut acl = Self { rules: Vec::new(), users: BTreeSet::new() };
        // `None` while the rules of an invalid user are skipped.
        let mut user = Some(ANONYMOUS.to_owned());
        for directive in read_directives(file, file)? {
            match &*directive.name {
                "user" | "topic" | "pattern" if directive.value.is_empty() => {
                    return Err(directive.invalid("needs a value"));
                }
                "user" => {
                    user = Some(directive.value.clone()).filter(|name| is_valid_name(name));
                    acl.users.extend(user.clone());
                    if user.is_none() {
                        conversion
                            .note(&directive, "the name is reserved or invalid, so its rules are skipped");
                    } else if access.allows_anonymous && access.password_file.is_none() {
                        let consequence = "this user has no password, and counts as anonymous until you add \
                                           it with `macula_ctl user add`";
                        conversion.note(&directive, consequence);
                    }
                }
                "topic" if user.is_none() => {}
                "topic" => acl.rules.extend(Rule::parse(&directive, user.as_deref(), false)?),
                "pattern" => acl.rules.extend(Rule::parse(&directive, None, access.is_client_user)?),
                _ => return Err(directive.invalid("is not `user`, `topic` or `pattern`")),
            }
        }
        Ok(acl)
    }

    /// Widens partial placeholders in deny rules. In other rules, expands them for each user if possible.
    fn replace_partial_placeholders(&mut self, conversion: &mut Conversion) {
        let is_partial = |level: &Level| matches!(level, Level::Partial(_));
        let has_client = |level: &Level| matches!(level, Level::Partial(text) if text.contains("%c"));
        for rule in std::mem::take(&mut self.rules) {
            if !rule.levels.iter().any(is_partial) {
                self.rules.push(rule);
            } else if rule.is_deny {
                conversion.note(
                    &rule.directive,
                    "a placeholder must be a whole level, so any level is denied there",
                );
                self.rules.push(rule.with_partial_levels(|_| Level::One));
            } else if rule.levels.iter().any(has_client) {
                conversion.note(&rule.directive, "`%c` must be a whole level, so this rule allows nothing");
            } else {
                conversion
                    .note(&rule.directive, "`%u` is not a whole level, so only existing users get this rule");
                for user in &self.users {
                    let expanded = rule.with_partial_levels(|text| Level::Text(text.replace("%u", user)));
                    self.rules.push(Rule { user: Some(user.clone()), ..expanded });
                }
            }
        }
    }

    /// Removes each `pattern deny` that limits no other `pattern`, so that it cannot override `topic` rules.
    fn remove_ineffective_denials(&mut self) {
        let is_allowing_pattern = |rule: &&Rule| rule.origin == Origin::Pattern && !rule.is_deny;
        let allowing: Vec<Rule> = self.rules.iter().filter(is_allowing_pattern).cloned().collect();
        self.rules.retain(|rule| {
            rule.origin != Origin::Pattern
                || !rule.is_deny
                || allowing.iter().any(|other| other.overlaps(rule))
        });
    }

    /// Denies the `$` topics in use to leading wildcards, which match them in a policy but not in MQTT.
    fn exclude_dollar_topics(&mut self, bridged: &[String], conversion: &mut Conversion) {
        let bridged = bridged.iter().filter_map(|filter| filter.split('/').next());
        let roots = self.rules.iter().filter_map(Rule::dollar_root).chain(bridged).chain(["$SYS"]);
        let roots: BTreeSet<&str> = roots.filter(|root| root.starts_with('$')).collect();
        let allowing = || self.rules.iter().filter(|rule| !rule.is_deny);
        let mut denials = Vec::new();
        for rule in allowing().filter(|rule| rule.has_leading_wildcard()) {
            let consequence =
                "its wildcard also matches `$` topics that no rule or bridge names, except `$SYS`";
            conversion.note(&rule.directive, consequence);
            for root in &roots {
                let root = Level::Text((*root).to_owned());
                let whole_tree = [root.clone(), Level::Rest];
                let is_allowed_anyway = allowing().any(|other| {
                    other.right == rule.right
                        && other.levels == whole_tree
                        && (other.user.is_none() || other.user == rule.user)
                });
                if !is_allowed_anyway {
                    let rest = &rule.levels[usize::from(rule.levels[0] == Level::One)..];
                    let levels = [&[root][..], rest].concat();
                    denials.push(Rule { origin: Origin::Dollar, is_deny: true, levels, ..rule.clone() });
                }
            }
        }
        self.rules.extend(denials);
    }

    /// Denies the `pattern` rules to users whose names mosquitto does not substitute as one level.
    fn exclude_unsafe_users(&mut self, conversion: &mut Conversion) {
        let is_shared = |rule: &&Rule| rule.origin == Origin::Pattern && !rule.is_deny;
        let shared: Vec<Rule> = self.rules.iter().filter(is_shared).cloned().collect();
        for user in self.users.iter().filter(|user| user.contains(['+', '#', '/'])) {
            for rule in shared.iter().filter(|rule| rule.user.as_ref().is_none_or(|own| own == user)) {
                conversion
                    .note(&rule.directive, format!("denied to `{user}`, whose name has `+`, `#` or `/`"));
                self.rules.push(Rule { user: Some(user.clone()), is_deny: true, ..rule.clone() });
            }
        }
    }

    /// Reports the rules that lose to a deny rule in the policy, although they win in mosquitto.
    fn note_overridden_rules(&self, conversion: &mut Conversion) {
        for rule in self.rules.iter().filter(|rule| !rule.is_deny) {
            for denial in self.rules.iter().filter(|denial| denial.is_deny && denial.overlaps(rule)) {
                let line = denial.directive.line;
                let consequence = match denial.origin {
                    Origin::Dollar if rule.dollar_root().is_some() => {
                        format!("does not apply to users of the wildcard in line {line}")
                    }
                    Origin::Pattern if rule.origin == Origin::Topic => {
                        format!("line {line} now overrides it")
                    }
                    _ if rule.dollar_root().is_some() && denial.has_leading_wildcard() => {
                        format!("line {line} now overrides it")
                    }
                    _ => continue,
                };
                conversion.note(&rule.directive, consequence);
            }
        }
    }

    fn policy(&self) -> String {
        let mut nodes = Table::default();
        for right in Right::ALL {
            nodes.set_list(right.key(), &[quoted("#")]);
        }
        let mut policy = format!("# Only invited nodes can join the mesh.\n[all_nodes]\n{nodes}");
        let mut sections: BTreeMap<Option<&str>, BTreeMap<String, BTreeSet<String>>> = BTreeMap::new();
        for rule in &self.rules {
            let key = format!("{}{}", if rule.is_deny { "deny_" } else { "" }, rule.right.key());
            let patterns = sections.entry(rule.user.as_deref()).or_default().entry(key).or_default();
            patterns.insert(quoted(&rule.pattern()));
        }
        for (user, keys) in sections {
            let header = user.map_or_else(|| "all_users".to_owned(), |user| format!("user.{}", quoted(user)));
            let mut table = Table::default();
            for (key, patterns) in keys {
                table.set_list(&key, &patterns.into_iter().collect::<Vec<_>>());
            }
            policy += &format!("\n[{header}]\n{table}");
        }
        policy
    }
}

impl Rule {
    /// Parses `[read|write|readwrite|deny] FILTER` into one rule per right. `user` is `None` for a `pattern`.
    fn parse(directive: &Directive, user: Option<&str>, is_client_user: bool) -> Result<Vec<Self>, CliError> {
        let (access, filter) =
            directive.value.split_once(' ').unwrap_or(("readwrite", directive.value.as_str()));
        let rights: &[Right] = match access {
            "read" => &[Right::Subscribe],
            "write" => &[Right::Publish],
            "readwrite" | "deny" => &[Right::Subscribe, Right::Publish],
            _ => {
                return Err(directive.invalid("needs `read`, `write`, `readwrite` or `deny` first"));
            }
        };
        let origin = if user.is_some() { Origin::Topic } else { Origin::Pattern };
        let filter = if is_client_user { filter.replace("%c", "%u") } else { filter.to_owned() };
        let mut levels = Vec::new();
        for text in filter.trim_ascii().split('/') {
            if levels.last() == Some(&Level::Rest) || (text.len() > 1 && text.contains(['+', '#'])) {
                return Err(directive.invalid("has a misplaced wildcard"));
            }
            levels.push(match text {
                "+" => Level::One,
                "#" => Level::Rest,
                _ if origin == Origin::Topic => Level::Text(text.into()),
                "%u" => Level::User,
                "%c" => Level::Client,
                _ if text.contains("%u") || text.contains("%c") => Level::Partial(text.into()),
                _ => Level::Text(text.into()),
            });
        }
        let rule = |right: &Right| Self {
            directive: directive.clone(),
            origin,
            user: user.map(str::to_owned),
            right: *right,
            is_deny: access == "deny",
            levels: levels.clone(),
        };
        Ok(rights.iter().map(rule).collect())
    }

    fn with_partial_levels(&self, replace: impl Fn(&str) -> Level) -> Self {
        let level = |level: &Level| match level {
            Level::Partial(text) => replace(text),
            other => other.clone(),
        };
        Self { levels: self.levels.iter().map(level).collect(), ..self.clone() }
    }

    fn has_leading_wildcard(&self) -> bool {
        matches!(self.levels[0], Level::One | Level::Rest)
    }

    /// Returns the first level if it starts with `$`.
    fn dollar_root(&self) -> Option<&str> {
        match &self.levels[0] {
            Level::Text(text) if text.starts_with('$') => Some(text.as_str()),
            _ => None,
        }
    }

    /// Returns whether both rules can apply to the same request.
    fn overlaps(&self, other: &Self) -> bool {
        let share_user = self.user.is_none() || other.user.is_none() || self.user == other.user;
        share_user && self.right == other.right && share_topic(&self.levels, &other.levels)
    }

    /// Formats the filter for a policy, in MQTT spelling where that is unambiguous.
    fn pattern(&self) -> String {
        let needs_escape = |c: char| c.is_control() || matches!(c, '{' | '}' | '+' | '#' | '/');
        let is_plain = |level: &Level| !matches!(level, Level::Text(text) if text.contains(needs_escape));
        let is_mqtt = self.levels.len() > 1 && self.levels.iter().all(is_plain);
        let segment = |level: &Level| match level {
            Level::Text(text) | Level::Partial(text) if is_mqtt => text.clone(),
            Level::Text(text) | Level::Partial(text) => {
                let mut escaped = String::new();
                push_level(text, &mut escaped);
                escaped
            }
            Level::One if is_mqtt => "+".to_owned(),
            Level::One => "*".to_owned(),
            Level::Rest => "#".to_owned(),
            Level::User => "{user}".to_owned(),
            Level::Client => "{client}".to_owned(),
        };
        self.levels.iter().map(segment).collect::<Vec<_>>().join(if is_mqtt { "/" } else { "." })
    }
}

/// Returns whether any topic can match both filters.
fn share_topic(one: &[Level], other: &[Level]) -> bool {
    match (one, other) {
        ([Level::Rest], _) | (_, [Level::Rest]) | ([], []) => true,
        ([Level::Text(left), ..], [Level::Text(right), ..]) if left != right => false,
        ([_, one @ ..], [_, other @ ..]) => share_topic(one, other),
        _ => false,
    }
}
