//! Policy files, read with the encodings, hints and error types of configuration files.
//!
//! The rules are evaluated by [`macula_trust::policy`].

mod permission;

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use macula_proto::Realm;
use macula_pubsub::Pattern;
use macula_trust::policy::{
    self as engine, Decision, MatchedRule, PolicyError, PolicyErrors, PolicyLoader, Principal, Right,
};

pub use self::permission::{Permission, PermissionError};
use crate::hint::nearest;
use crate::source::{explain_toml_error, read_text};
use crate::{ConfigError, ConfigErrors, Origin};

/// Reads policy files with the same encodings and hints as configuration files.
pub const LOADER: PolicyLoader = PolicyLoader {
    read_text,
    check_pattern: |text| text.parse::<Pattern>().map(drop).map_err(|error| error.to_string()),
    explain_syntax: explain_toml_error,
    suggest: |word, candidates| nearest(word, candidates.iter().copied()),
};

/// A set of rules that grant rights to principals. Anything not granted is denied.
///
/// docs/reference/policy.md describes the file format.
///
/// ```
/// use macula_config::policy::{Permission, Policy};
/// use macula_proto::Realm;
///
/// let text = "[everybody]\nsubscribe = [\"weather.#\"]\n[role.sensor]\npublish = [\"home.*.temperature\"]\n";
/// let policy = Policy::parse("policy.toml", text)?;
/// let may = |who: &str, right, object| {
///     let permission = Permission::new(right, object).unwrap();
///     policy.explain(&who.parse().unwrap(), &[], &Realm::default(), &permission)
/// };
/// assert!(may("role:sensor", "publish", "home.hall.temperature").is_allowed);
/// assert!(may("role:sensor", "subscribe", "weather.*.wind").is_allowed);
/// assert!(!may("role:sensor", "subscribe", "#").is_allowed, "the rules cover only part of `#`");
/// # Ok::<(), macula_config::ConfigErrors>(())
/// ```
#[derive(Clone, Debug)]
pub struct Policy {
    inner: Arc<engine::Policy>,
    /// Copied out of `inner`, because a `const fn` cannot dereference an `Arc`.
    digest: [u8; 8],
}

impl Policy {
    /// Reads a policy file in UTF-8, or in UTF-16 with a byte-order mark.
    ///
    /// # Errors
    /// Returns every mistake found, each with its line number and a suggested fix.
    pub fn read(path: impl AsRef<Path>) -> Result<Self, ConfigErrors> {
        let path = path.as_ref();
        let text = read_text(path)
            .map_err(|cause| ConfigErrors(vec![ConfigError::Unreadable { path: path.into(), cause }]))?;
        Self::parse(path, &text)
    }

    /// Parses a policy from a string. `path` is used only in messages.
    ///
    /// # Errors
    /// As for [`read`](Self::read).
    pub fn parse(path: impl Into<PathBuf>, text: &str) -> Result<Self, ConfigErrors> {
        let policy = engine::Policy::parse_with(path, text, &LOADER).map_err(config_errors)?;
        Ok(Self::new(Arc::new(policy)))
    }

    /// Returns the path of the policy file.
    pub fn path(&self) -> &Path {
        self.inner.path()
    }

    /// Returns the number of rules.
    pub fn len(&self) -> usize {
        self.inner.len()
    }

    /// Returns whether there are no rules. Always false, because parsing rejects a policy without rules.
    pub fn is_empty(&self) -> bool {
        self.inner.is_empty()
    }

    /// Returns a hash of the rules that ignores their order and any comments.
    pub const fn digest(&self) -> [u8; 8] {
        self.digest
    }

    /// Returns likely mistakes that did not prevent parsing.
    pub fn warnings(&self) -> &[String] {
        self.inner.warnings()
    }

    /// Returns the [`warnings`](Self::warnings) about rules that probably allow or deny nothing.
    pub fn ineffective_rules(&self) -> &[String] {
        self.inner.ineffective_rules()
    }

    /// Returns whether any rule has the placeholder `{client}`. If none has, all clients of a user have the same rights.
    pub fn uses_client(&self) -> bool {
        self.inner.uses_client()
    }

    /// Returns whether any rule allows or denies the right `durable`. If none does, gateways need only the right
    /// `subscribe` to have messages stored for their persistent sessions.
    pub fn uses_durable(&self) -> bool {
        self.inner.uses_durable()
    }

    /// Returns the nodes and users that have a section.
    pub fn principals(&self) -> impl Iterator<Item = &Principal> {
        self.inner.principals()
    }

    /// Returns whether `who` has `right` to a name, or to every name that a pattern matches.
    ///
    /// `roles` are added to those that the file assigns, and usually come from a certificate.
    pub fn allows(&self, who: &Principal, roles: &[String], realm: &Realm, right: Right, name: &str) -> bool {
        self.inner.allows(who, roles, realm, right, name)
    }

    /// Like [`allows`](Self::allows), but one of the names that `pattern` matches is enough.
    pub fn allows_part(
        &self,
        who: &Principal,
        roles: &[String],
        realm: &Realm,
        right: Right,
        pattern: &str,
    ) -> bool {
        self.inner.allows_part(who, roles, realm, right, pattern)
    }

    /// Decides a request and reports the rules responsible. `roles` is as for [`allows`](Self::allows).
    pub fn explain(
        &self,
        who: &Principal,
        roles: &[String],
        realm: &Realm,
        permission: &Permission,
    ) -> Explanation {
        Explanation::new(self.inner.explain(who, roles, realm, permission.as_request()))
    }

    /// Wraps a policy of the engine.
    #[doc(hidden)]
    pub fn new(inner: Arc<engine::Policy>) -> Self {
        Self { digest: inner.digest(), inner }
    }

    /// Returns the policy of the engine.
    #[doc(hidden)]
    pub fn into_inner(self) -> Arc<engine::Policy> {
        self.inner
    }
}

/// Whether a request is allowed, and why.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Explanation {
    /// Whether the request is allowed.
    pub is_allowed: bool,
    /// A human-readable reason.
    pub reason: String,
    /// The rule that allows or denies the request, or several if they only allow it in combination.
    pub rules: Vec<DecidingRule>,
}

impl Explanation {
    /// Converts a decision of the engine.
    #[doc(hidden)]
    pub fn new(decision: Decision) -> Self {
        let rule = |MatchedRule { section, key, value, path, line }| DecidingRule {
            section,
            key,
            value,
            origin: Origin::File { path, line },
        };
        let Decision { is_allowed, reason, rules } = decision;
        Self { is_allowed, reason, rules: rules.into_iter().map(rule).collect() }
    }
}

/// A rule of a policy, with its location.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DecidingRule {
    /// The section header, such as `[role.sensor]`.
    pub section: String,
    /// The key, such as `publish`.
    pub key: &'static str,
    /// The pattern or admin level.
    pub value: String,
    /// The file and line number.
    pub origin: Origin,
}

impl fmt::Display for DecidingRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { section, key, value, origin } = self;
        write!(f, "{section} has {key} = \"{value}\" ({origin})")
    }
}

/// Converts the errors in a policy file to configuration errors.
pub fn config_errors(errors: PolicyErrors) -> ConfigErrors {
    let convert = |error| match error {
        PolicyError::Unreadable { path, cause } => ConfigError::Unreadable { path, cause },
        PolicyError::Syntax { path, line, cause } => {
            ConfigError::Syntax { origin: Origin::File { path, line }, cause }
        }
        PolicyError::Invalid { path, line, cause } => {
            ConfigError::Policy { origin: Origin::File { path, line }, fault: cause }
        }
    };
    ConfigErrors(errors.0.into_iter().map(convert).collect())
}

#[cfg(test)]
#[path = "policy/policy_test.rs"]
mod tests;
