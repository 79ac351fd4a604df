//! The node's configuration, provided by [`macula_config`].
//!
//! [`RawConfig`] collects values from files, the environment and the program, and validates them into a
//! [`Config`]. [`KEYS`] and `docs/CONFIGURATION.md` describe every key.
//!
//! These two types wrap their namesakes in [`macula_config`], so that this crate can add
//! [`RawConfig::check`], which also inspects the node's credentials and policy. All other items are
//! re-exports.

pub(crate) mod check;
mod reconfigure;

use std::fmt;
use std::ops::Deref;
use std::path::{Path, PathBuf};

pub(crate) use macula_config::parsing::{explain_toml_error, nearest, read_text};
pub use macula_config::{
    AdminSection, Anonymous, BootstrapSection, Change, ConfigError, ConfigErrors, Entry, ForwardedHeader,
    GatewaySection, GroupTiming, IpRange, IpRangeError, KEYS, Key, Kind, LogFormat, LogSection,
    MembershipSection, NodeIdSetting, NodeSection, Origin, PlatformSection, PubsubSection, QuicSection, Raw,
    RoutingSection, RoutingStrategy, RpcSection, Rule, Sections, SecuritySection, StateSection,
    SupervisionSection, Tag, TagError, TextError, Value, decoded, expanded, first_line, reference_page,
};
use macula_proto::{NodeId, Realm};
pub use macula_transport::tls_files;

pub use self::check::Findings;
pub use self::reconfigure::ConfigChange;

/// A builder that layers values from files, the environment and the program.
///
/// Regardless of the order of calls, the program overrides the environment, and the environment overrides
/// files. [`build`](Self::build) reports all errors together. See [`macula_config::RawConfig`] for details.
///
/// ```
/// use macula::config::RawConfig;
///
/// let config = RawConfig::new().text("macula.toml", "[node]\nname = \"edge\"\n").build()?;
/// assert_eq!(config.node.name, "edge");
/// # Ok::<(), macula::config::ConfigErrors>(())
/// ```
#[derive(Clone, Default)]
pub struct RawConfig(macula_config::RawConfig);

impl RawConfig {
    /// Creates a builder with no values set.
    pub fn new() -> Self {
        Self::default()
    }

    /// Reads a TOML file. A later file overrides an earlier one.
    pub fn file(self, path: impl AsRef<Path>) -> Self {
        Self(self.0.file(path))
    }

    /// Reads TOML from a string. `path` names the source in errors, and is the base for relative paths in it.
    pub fn text(self, path: impl Into<PathBuf>, text: &str) -> Self {
        Self(self.0.text(path, text))
    }

    /// Reads the `MACULA_*` variables of the current process.
    pub fn env(self) -> Self {
        Self(self.0.env())
    }

    /// Reads the given environment variables.
    pub fn env_from(self, variables: impl IntoIterator<Item = (String, String)>) -> Self {
        Self(self.0.env_from(variables))
    }

    /// Sets a key on behalf of the program, overriding files and the environment.
    pub fn set(self, key: &str, value: impl Into<Raw>) -> Self {
        Self(self.0.set(key, value))
    }

    /// Like [`set`](Self::set), for a key whose value is a list.
    pub fn set_list(self, key: &str, items: impl IntoIterator<Item: fmt::Display>) -> Self {
        Self(self.0.set_list(key, items))
    }

    /// Validates all values and returns the configuration.
    ///
    /// # Errors
    /// Returns all errors, including at most 16 syntax errors per file.
    pub fn build(self) -> Result<Config, ConfigErrors> {
        self.0.build().map(Config)
    }

    pub(crate) fn resolve(self) -> (Config, Vec<ConfigError>) {
        let (config, errors) = self.0.resolve();
        (Config(config), errors)
    }
}

impl From<macula_config::RawConfig> for RawConfig {
    fn from(raw: macula_config::RawConfig) -> Self {
        Self(raw)
    }
}

impl fmt::Debug for RawConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A validated configuration. Values are read as fields, such as `config.quic.idle_timeout`.
#[derive(Clone, Default)]
pub struct Config(macula_config::Config);

impl Config {
    /// Returns a builder that starts from the defaults.
    pub fn builder() -> RawConfig {
        RawConfig::new()
    }

    /// Returns the value of a key.
    ///
    /// # Errors
    /// [`ConfigError::Unknown`] if there is no such key.
    pub fn get(&self, key: &str) -> Result<Value, ConfigError> {
        self.0.get(key)
    }

    /// Returns the value of a key together with its source.
    ///
    /// # Errors
    /// [`ConfigError::Unknown`] if there is no such key.
    pub fn entry(&self, key: &str) -> Result<Entry, ConfigError> {
        self.0.entry(key)
    }

    /// Returns all keys with their values and sources, in the order of [`KEYS`].
    pub fn entries(&self) -> Vec<Entry> {
        self.0.entries()
    }

    /// Changes a key in this value. To reconfigure a running node, use
    /// [`Operator::set_config`](crate::Operator::set_config).
    ///
    /// # Errors
    /// [`ConfigError::Unknown`] if there is no such key, [`ConfigError::Fixed`] if the key requires a
    /// restart, or [`ConfigError::Invalid`] if the value is rejected. The configuration is then unchanged.
    pub fn set(&mut self, key: &str, value: impl Into<Raw>) -> Result<Entry, ConfigError> {
        self.0.set(key, value)
    }

    /// Checks `node.id` against the id derived from the node's key.
    ///
    /// # Errors
    /// [`ConfigError::Invalid`] if a different id is configured.
    pub fn check_id(&self, found: NodeId) -> Result<(), ConfigError> {
        self.0.check_id(found)
    }

    /// Returns warnings about settings that are valid but suspicious.
    pub fn warnings(&self) -> &[String] {
        self.0.warnings()
    }

    pub(crate) fn set_all(&mut self, values: Vec<(String, Raw)>) -> Result<Vec<Entry>, ConfigError> {
        self.0.set_all(values)
    }

    pub(crate) fn restore(&mut self, entries: &[Entry]) -> Result<(), ConfigError> {
        self.0.restore(entries)
    }

    pub(crate) fn enter_realms(&mut self, certified: &[Realm]) -> Result<(), ConfigError> {
        self.0.enter_realms(certified)
    }
}

impl Deref for Config {
    type Target = Sections;

    fn deref(&self) -> &Sections {
        &self.0
    }
}

impl From<macula_config::Config> for Config {
    fn from(config: macula_config::Config) -> Self {
        Self(config)
    }
}

impl fmt::Debug for Config {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
