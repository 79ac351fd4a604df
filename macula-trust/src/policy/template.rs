//! Patterns as they are written in a policy file: in any spelling, and with placeholders.

use std::borrow::Cow;

use macula_proto::spelling::{canonical, push_level, readable};

use super::cover::{PLUS, Rule};
use super::{PolicyLoader, Principal};

const USER: &str = "{user}";
const CLIENT: &str = "{client}";
const SCOPE: &str = "{scope}";

/// The prefix of the role by which a certificate names the scope of its node, as in `scope.van`.
pub const SCOPE_ROLE_PREFIX: &str = "scope.";

/// Returns the name of the scope among the roles of a certificate.
pub fn certified_scope(roles: &[String]) -> Option<&str> {
    roles.iter().find_map(|role| role.strip_prefix(SCOPE_ROLE_PREFIX)).filter(|name| !name.is_empty())
}

/// The user name of gateway clients without credentials, which is no value for `{user}`.
const ANONYMOUS: &str = "anonymous";

/// Whether a rule allows or denies the names that it matches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Effect {
    Allow,
    Deny,
}

/// A rule whose placeholders, if any, have yet to be replaced.
#[derive(Clone, Debug)]
pub(super) struct Template {
    /// The pattern in canonical spelling, except for a leading `+`. Its placeholders are literal segments, which match
    /// no valid name.
    pub(super) rule: Rule,
    /// The pattern as shown in messages.
    pub(super) text: String,
    pub(super) has_placeholder: bool,
}

impl Template {
    pub(super) fn parse(loader: &PolicyLoader, text: &str, line: usize) -> Result<Self, String> {
        let separator = if text.contains('/') { "/" } else { "." };
        let written: Vec<&str> = text.split(separator).collect();
        written.iter().try_for_each(|segment| check_placeholder(segment))?;
        let starts_with_plus = written[0] == PLUS;
        let mut sample: Vec<&str> =
            written.iter().map(|segment| if is_placeholder(segment) { "x" } else { *segment }).collect();
        if starts_with_plus {
            sample[0] = "x";
        }
        let sample = sample.join(separator);
        let sample = canonical(&sample);
        let quoted = format!("`{}`", text.escape_debug());
        (loader.check_pattern)(&sample).map_err(|error| error.replace(&format!("`{sample}`"), &quoted))?;
        let mut segments: Vec<&str> = sample.split('.').collect();
        if starts_with_plus {
            segments[0] = PLUS;
        }
        let mut has_placeholder = false;
        for (segment, written) in segments.iter_mut().zip(written) {
            if is_placeholder(written) {
                *segment = written;
                has_placeholder = true;
            }
        }
        let pattern = segments.join(".");
        let text = if pattern == text { readable(text).into_owned() } else { text.to_owned() };
        Ok(Self { rule: Rule::new(pattern, line), text, has_placeholder })
    }

    /// Returns a pattern for all names that the rule can match, whatever replaces its placeholders.
    pub(super) fn widest_pattern(&self) -> String {
        let segments = self.rule.pattern.split('.');
        segments
            .map(|segment| if is_placeholder(segment) { "*" } else { segment })
            .collect::<Vec<_>>()
            .join(".")
    }

    pub(super) fn uses_client(&self) -> bool {
        self.rule.pattern.split('.').any(|segment| segment == CLIENT)
    }

    pub(super) fn uses_scope(&self) -> bool {
        self.rule.pattern.split('.').any(|segment| segment == SCOPE)
    }

    /// Returns the position of `{scope}` in every name that the rule matches, if that is fixed.
    pub(super) fn scope_level(&self) -> Option<usize> {
        self.rule
            .pattern
            .split('.')
            .take_while(|segment| *segment != "#")
            .position(|segment| segment == SCOPE)
    }

    /// Returns whether a node can have a value for each placeholder.
    pub(super) fn is_for_nodes(&self) -> bool {
        !self.has_placeholder || !self.rule.pattern.split('.').any(|segment| matches!(segment, USER | CLIENT))
    }

    /// Returns the rule for `principal`, whose site has the name `scope`, or `None` if it does not apply.
    pub(super) fn resolve(
        &self,
        principal: &Principal,
        scope: Option<&str>,
        effect: Effect,
    ) -> Option<Cow<'_, Rule>> {
        if !self.has_placeholder {
            return Some(Cow::Borrowed(&self.rule));
        }
        let (user, client) = match principal {
            Principal::Node(_) if !self.is_for_nodes() => return None,
            Principal::User(user) => (Some(user.as_str()), None),
            Principal::Client { user, id } => (Some(user.as_str()), Some(id.as_str())),
            Principal::Node(_) | Principal::Role(_) => (None, None),
        };
        let mut pattern = String::new();
        for segment in self.rule.pattern.split('.') {
            if segment == SCOPE {
                push_level(scope?, &mut pattern);
            } else if is_placeholder(segment) {
                let value = if segment == USER { user.filter(|user| *user != ANONYMOUS) } else { client };
                match value.filter(|value| !value.is_empty()) {
                    Some(value) => push_level(value, &mut pattern),
                    // Otherwise a client could evade the rule by switching to a protocol without identifiers.
                    None if effect == Effect::Deny => pattern.push('*'),
                    None => return None,
                }
            } else {
                pattern.push_str(segment);
            }
            pattern.push('.');
        }
        pattern.pop();
        Some(Cow::Owned(Rule::new(pattern, self.rule.line)))
    }
}

fn is_placeholder(segment: &str) -> bool {
    matches!(segment, USER | CLIENT | SCOPE)
}

/// Rejects misplaced and misspelled placeholders, which would silently match nothing.
fn check_placeholder(segment: &str) -> Result<(), String> {
    if is_placeholder(segment) {
        return Ok(());
    }
    let shown = segment.escape_debug();
    if [USER, CLIENT, SCOPE].iter().any(|placeholder| segment.contains(placeholder)) {
        return Err(format!("`{USER}`, `{CLIENT}` and `{SCOPE}` must be whole segments, unlike `{shown}`"));
    }
    let word = segment.strip_prefix('{').and_then(|rest| rest.strip_suffix('}'));
    if word.is_some_and(|word| !word.is_empty() && word.chars().all(|c| c.is_ascii_alphabetic() || c == '_'))
    {
        return Err(format!(
            "unknown placeholder `{shown}`: use `{USER}`, `{CLIENT}` or `{SCOPE}`. In a pattern with dots, `-_7b` and `-_7d` are literal braces"
        ));
    }
    Ok(())
}
