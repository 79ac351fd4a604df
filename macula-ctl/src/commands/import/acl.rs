//! Converts an ACL file to a policy.
//!
//! Mosquitto uses the first match among a user's `topic deny` rules, its other `topic` rules, the `pattern
//! deny` rules and the other `pattern` rules. `topic` rules before any `user` line apply to anonymous clients
//! only, and `pattern` rules apply to all clients wherever they stand. In a policy, every deny rule wins, so
//! the result can be narrower than the original.

use std::collections::{BTreeMap, BTreeSet};

use macula::authorization::Right;
use macula::pubsub::spelling::push_level;

use super::access::{Rules, SharedAccess};
use super::conf::read_directives;
use super::conversion::{Conversion, Table, quoted};
use super::directive::{Directive, LineError};
use super::passwords::{ANONYMOUS, is_valid_name};
use super::path_lookup::PathLookup;
use crate::error::CliError;

/// Generates the policy, if there is an ACL file.
pub(super) fn convert(
    access: &SharedAccess,
    users: &[String],
    conversion: &mut Conversion,
) -> Result<(), CliError> {
    let acl = Acl::load(&access.user_rules, access, users, conversion)?;
    let policy = if access.user_rules.acl_file != access.anonymous_rules.acl_file {
        let anonymous = Acl::load(&access.anonymous_rules, access, &[], conversion)?;
        acl.policy_with_anonymous(&anonymous, conversion)
    } else if acl.is_unrestricted {
        return Ok(());
    } else {
        acl.policy()
    };
    conversion.policy_file = Some(conversion.add_file("policy.toml", policy.text(), false));
    // Mosquitto applies an ACL file to messages only, and some clients treat a refused subscription as an error.
    conversion.gateway.set("acknowledge_forbidden_subscriptions", true);
    Ok(())
}

struct Acl {
    rules: Vec<Rule>,
    /// The names in the ACL file and the password file.
    users: BTreeSet<String>,
    /// Whether there is no ACL file.
    is_unrestricted: bool,
}

/// The patterns of a policy by user and key. `None` stands for all users.
#[derive(Default)]
struct Policy(BTreeMap<Option<String>, Patterns>);

type Patterns = BTreeMap<String, BTreeSet<String>>;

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
}

/// One level of a topic filter.
#[derive(Clone, PartialEq, Eq)]
enum Level {
    Text(String),
    /// `+`
    One,
    /// Like `+`, but also matches a first level that starts with `$`.
    Any,
    /// `#`, which is never the first level.
    Rest,
    /// `%u`
    User,
    /// `%c`
    Client,
    /// A level that contains `%u` or `%c` among other text, which policies cannot express.
    Partial(String),
}

impl Acl {
    /// Reads the ACL file of `rules`, and rewrites the rules that a policy would interpret differently.
    fn load(
        rules: &Rules,
        access: &SharedAccess,
        users: &[String],
        conversion: &mut Conversion,
    ) -> Result<Self, CliError> {
        let mut acl = Self::read(rules, access.has_users(), conversion)?;
        acl.users.extend(users.iter().cloned());
        acl.replace_partial_placeholders(conversion);
        acl.restrict_sys_writes();
        acl.remove_ineffective_denials();
        acl.exclude_unsafe_users(conversion);
        acl.note_overridden_rules(conversion);
        Ok(acl)
    }

    fn read(rules: &Rules, has_users: bool, conversion: &mut Conversion) -> Result<Self, CliError> {
        let mut acl =
            Self { rules: Vec::new(), users: BTreeSet::new(), is_unrestricted: rules.acl_file.is_none() };
        let Some(file) = &rules.acl_file else { return Ok(acl) };
        // `None` while the rules of an invalid user are skipped.
        let mut user = Some(ANONYMOUS.to_owned());
        for directive in read_directives(file, &PathLookup::default())? {
            match &*directive.name {
                "user" | "topic" | "pattern" if directive.value.is_empty() => {
                    return Err(directive.invalid("needs a value").into());
                }
                "user" => {
                    user = Some(directive.value.clone()).filter(|name| is_valid_name(name));
                    acl.users.extend(user.clone());
                    if user.is_none() {
                        conversion
                            .note(&directive, "the name is reserved or invalid, so its rules are skipped");
                    } else if !has_users {
                        let consequence = "this user has no password, and counts as anonymous until you add \
                                           it with `macula_ctl user add`";
                        conversion.note(&directive, consequence);
                    }
                }
                "topic" if user.is_none() => {}
                "topic" => acl.rules.extend(Rule::parse(&directive, user.as_deref(), false)?),
                "pattern" => acl.rules.extend(Rule::parse(&directive, None, rules.is_client_user)?),
                _ => return Err(directive.invalid("is not `user`, `topic` or `pattern`").into()),
            }
        }
        for rule in &acl.rules {
            if let Level::Text(first) = &rule.levels[0] {
                conversion.mention_topic(first);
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
                self.rules.push(rule.with_partial_levels(|_| Level::Any));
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

    /// Narrows write rules for topics that start with `$SYS` to the states of bridges, as mosquitto does.
    fn restrict_sys_writes(&mut self) {
        let text = |level: &str| Level::Text(level.into());
        let states = [text("$SYS"), text("broker"), text("connection"), Level::One, text("state")];
        self.rules.retain_mut(|rule| {
            let is_sys = matches!(&rule.levels[0], Level::Text(root) if root.starts_with("$SYS"));
            if !is_sys || rule.is_deny || rule.right != Right::Publish {
                return true;
            }
            if !share_topic(&rule.levels, &states) {
                return false;
            }
            let narrower = |(at, state): (usize, &Level)| match rule.levels.get(at) {
                None | Some(Level::One | Level::Rest) => state.clone(),
                Some(own) => own.clone(),
            };
            let levels = states.iter().enumerate().map(narrower).collect();
            rule.levels = levels;
            true
        });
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
        let is_shared_denial = |rule: &&Rule| rule.origin == Origin::Pattern && rule.is_deny;
        for rule in self.rules.iter().filter(|rule| rule.origin == Origin::Topic && !rule.is_deny) {
            for denial in self.rules.iter().filter(is_shared_denial).filter(|denial| denial.overlaps(rule)) {
                conversion.note(&rule.directive, format!("line {} now overrides it", denial.directive.line));
            }
        }
    }

    fn policy(&self) -> Policy {
        let mut policy = Policy::default();
        let mut add = |user: Option<String>, key: String, pattern: &str| {
            policy.0.entry(user).or_default().entry(key).or_default().insert(quoted(pattern));
        };
        if self.is_unrestricted {
            add(None, Right::Publish.key().into(), "#");
            add(None, Right::Subscribe.key().into(), "#");
        }
        for rule in &self.rules {
            let key = format!("{}{}", if rule.is_deny { "deny_" } else { "" }, rule.right.key());
            add(rule.user.clone(), key, &rule.pattern());
        }
        policy
    }

    /// Returns a policy with these rules for users, and the rules of another listener for anonymous clients.
    fn policy_with_anonymous(&self, anonymous: &Self, conversion: &mut Conversion) -> Policy {
        let mut policy = self.policy();
        policy.0.remove(&Some(ANONYMOUS.to_owned()));
        // The rules for all users reach anonymous clients too.
        if anonymous.is_unrestricted {
            for rule in self.rules.iter().filter(|rule| rule.user.is_none() && rule.is_deny) {
                conversion
                    .note(&rule.directive, "it also applies to the anonymous clients of other listeners");
            }
        } else if let Some(shared) = policy.0.remove(&None) {
            for user in &self.users {
                policy.extend(user, &shared);
            }
        }
        for (user, patterns) in anonymous.policy().0 {
            if user.is_none_or(|user| user == ANONYMOUS) {
                policy.extend(ANONYMOUS, &patterns);
            }
        }
        policy
    }
}

impl Policy {
    fn extend(&mut self, user: &str, added: &Patterns) {
        let own = self.0.entry(Some(user.to_owned())).or_default();
        for (key, patterns) in added {
            own.entry(key.clone()).or_default().extend(patterns.iter().cloned());
        }
    }

    fn text(self) -> String {
        let mut nodes = Table::default();
        for right in Right::ALL {
            nodes.set_list(right.key(), &[quoted("#")]);
        }
        let mut text = format!("# Only invited nodes can join the mesh.\n[all_nodes]\n{nodes}");
        for (user, keys) in self.0 {
            let header =
                user.map_or_else(|| "all_users".to_owned(), |user| format!("user.{}", quoted(&user)));
            let mut table = Table::default();
            for (key, patterns) in keys {
                table.set_list(&key, &patterns.into_iter().collect::<Vec<_>>());
            }
            text += &format!("\n[{header}]\n{table}");
        }
        text
    }
}

impl Rule {
    /// Parses `[read|write|readwrite|deny] FILTER` into one rule per right. `user` is `None` for a `pattern`.
    fn parse(
        directive: &Directive,
        user: Option<&str>,
        is_client_user: bool,
    ) -> Result<Vec<Self>, LineError> {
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
        // In a policy, `#` also matches `$` topics, but `+/#` does not.
        if levels == [Level::Rest] {
            levels.insert(0, Level::One);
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

    /// Returns whether both rules can apply to the same request.
    fn overlaps(&self, other: &Self) -> bool {
        let share_user = self.user.is_none() || other.user.is_none() || self.user == other.user;
        let is_hidden = matches!(
            (&self.levels[0], &other.levels[0]),
            (Level::One, Level::Text(root)) | (Level::Text(root), Level::One) if root.starts_with('$')
        );
        share_user && self.right == other.right && !is_hidden && share_topic(&self.levels, &other.levels)
    }

    /// Formats the filter for a policy, in MQTT spelling where that is unambiguous.
    fn pattern(&self) -> String {
        let needs_escape = |c: char| c.is_control() || matches!(c, '{' | '}' | '+' | '#' | '/');
        let is_plain = |level: &Level| !matches!(level, Level::Text(text) if text.contains(needs_escape));
        let is_mqtt =
            self.levels.len() > 1 && self.levels[0] != Level::Any && self.levels.iter().all(is_plain);
        let segment = |(at, level): (usize, &Level)| match level {
            Level::Text(text) | Level::Partial(text) if is_mqtt => text.clone(),
            Level::Text(text) | Level::Partial(text) => {
                let mut escaped = String::new();
                push_level(text, &mut escaped);
                escaped
            }
            Level::One if at == 0 => "+".to_owned(),
            Level::One | Level::Any => if is_mqtt { "+" } else { "*" }.to_owned(),
            Level::Rest => "#".to_owned(),
            Level::User => "{user}".to_owned(),
            Level::Client => "{client}".to_owned(),
        };
        self.levels.iter().enumerate().map(segment).collect::<Vec<_>>().join(if is_mqtt { "/" } else { "." })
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
