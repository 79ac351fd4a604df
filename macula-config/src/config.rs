//! The validated configuration, and changes to it at run time.

use std::borrow::Cow;
use std::ops::Deref;

use macula_discovery::AdvertisedAddr;
use macula_proto::{NodeId, Realm};
use macula_trust::Ticket;

use crate::RawConfig;
use crate::constraint::{CONSTRAINTS, Constraint};
use crate::error::{ConfigError, Origin};
use crate::hint::nearest;
use crate::ineffective::{self, IneffectiveSetting};
use crate::schema::field::NodeIdSetting;
use crate::schema::key::{Change, Key};
use crate::schema::{KEYS, Sections, key_index};
use crate::source::file::SourceFile;
use crate::source::path::{ResolvedPath, resolve};
use crate::value::{Kind, Raw, Value, redacted};

/// A validated configuration. Values are read as fields, such as `config.quic.idle_timeout`.
///
/// ```
/// use macula_config::Config;
///
/// let mut config = Config::default();
/// assert_eq!(config.get("quic.connections_max")?.to_string(), "100");
/// config.set("log.level", "debug")?;
/// let error = config.set("node.address", "0.0.0.0:1").unwrap_err();
/// assert!(error.to_string().contains("cannot be changed while the node runs"));
/// # Ok::<(), macula_config::ConfigError>(())
/// ```
#[derive(Clone, Debug)]
pub struct Config {
    sections: Sections,
    /// One setting per entry of [`KEYS`].
    settings: Vec<Setting>,
    warnings: Vec<String>,
    pub(crate) files: Vec<SourceFile>,
}

/// A key with its current value and the source of that value.
#[derive(Clone, Debug)]
pub struct Entry {
    /// The key's definition.
    pub key: &'static Key,
    /// The current value.
    pub value: Value,
    /// The source of the value.
    pub origin: Origin,
    /// Whether the key can be changed while the node runs.
    pub runtime: bool,
}

#[derive(Clone)]
struct Setting {
    value: Value,
    origin: Origin,
}

impl std::fmt::Debug for Setting {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} from {}", Ticket::redact(&format!("{:?}", self.value)), self.origin)
    }
}

/// The only key whose value is a secret.
const TICKET: &str = "bootstrap.ticket";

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
        self.entry(key).map(|entry| entry.value)
    }

    /// Returns the value of a key together with its source.
    ///
    /// # Errors
    /// [`ConfigError::Unknown`] if there is no such key.
    pub fn entry(&self, key: &str) -> Result<Entry, ConfigError> {
        self.find(key).map(|at| self.entry_at(at))
    }

    /// Returns all keys with their values and sources, in the order of [`KEYS`].
    pub fn entries(&self) -> Vec<Entry> {
        (0..KEYS.len()).map(|at| self.entry_at(at)).collect()
    }

    /// Returns all entries of `node.advertise`, including host names and addresses without a port.
    ///
    /// ```
    /// let config = macula_config::RawConfig::new().set("node.advertise", "home.example.org").build()?;
    /// assert_eq!(config.advertised()[0].host(), "home.example.org");
    /// # Ok::<(), macula_config::ConfigErrors>(())
    /// ```
    pub fn advertised(&self) -> Vec<AdvertisedAddr> {
        let Ok(Value::List(items)) = self.get("node.advertise") else { return Vec::new() };
        items.iter().filter_map(|item| item.parse().ok()).collect()
    }

    /// Changes a key at run time. The caller is responsible for applying the new value.
    ///
    /// # Errors
    /// [`ConfigError::Unknown`] if there is no such key, [`ConfigError::Fixed`] if the key requires a
    /// restart, or [`ConfigError::Invalid`] if the value is rejected. The configuration is then unchanged.
    pub fn set(&mut self, key: &str, value: impl Into<Raw>) -> Result<Entry, ConfigError> {
        Ok(self.set_all(vec![(key.to_owned(), value.into())])?.remove(0))
    }

    /// Changes several keys atomically. Constraints between keys are checked only on the result.
    ///
    /// # Errors
    /// As for [`set`](Self::set). Giving a key twice is also an error.
    pub fn set_all(&mut self, values: Vec<(String, Raw)>) -> Result<Vec<Entry>, ConfigError> {
        let mut settings = self.settings.clone();
        let mut changed = Vec::new();
        for (key, raw) in values {
            let at = self.find(&key)?;
            let key = &KEYS[at];
            if let Change::Restart(why) = key.change {
                return Err(ConfigError::Fixed { key: key.name, why });
            }
            if changed.contains(&at) {
                return Err(invalid(key.name, &raw, "the key is given twice".into(), Origin::Runtime));
            }
            let value = read(key, &raw, &Origin::Runtime, &mut Vec::new());
            let value = value.map_err(|rule| invalid(key.name, &raw, rule, Origin::Runtime))?;
            settings[at] = Setting { value, origin: Origin::Runtime };
            changed.push(at);
        }
        self.replace_settings(settings)?;
        Ok(changed.into_iter().map(|at| self.entry_at(at)).collect())
    }

    /// Restores the values and sources of entries that were read earlier.
    ///
    /// # Errors
    /// [`ConfigError::Invalid`] if the result violates a constraint. The configuration is then unchanged.
    pub fn restore(&mut self, entries: &[Entry]) -> Result<(), ConfigError> {
        let mut settings = self.settings.clone();
        for entry in entries {
            settings[self.find(entry.key.name)?] =
                Setting { value: entry.value.clone(), origin: entry.origin.clone() };
        }
        self.replace_settings(settings)
    }

    /// Validates one value without regard to the other keys.
    pub(crate) fn parse(&self, key: &str, raw: &Raw, origin: Origin) -> Result<Entry, ConfigError> {
        let entry = self.entry(key)?;
        match read(entry.key, raw, &origin, &mut Vec::new()) {
            Ok(value) => Ok(Entry { value, origin, ..entry }),
            Err(rule) => Err(invalid(entry.key.name, raw, rule, origin)),
        }
    }

    fn replace_settings(&mut self, settings: Vec<Setting>) -> Result<(), ConfigError> {
        let sections = sections(&settings);
        if let Some(error) = violations(&sections, &settings, &[]).into_iter().next() {
            return Err(error);
        }
        self.sections = sections;
        self.settings = settings;
        Ok(())
    }

    /// Checks `node.id` against the id derived from the node's key.
    ///
    /// # Errors
    /// [`ConfigError::Invalid`] if a different id is configured.
    pub fn check_id(&self, found: NodeId) -> Result<(), ConfigError> {
        match self.node.id {
            NodeIdSetting::Exactly(id) if id != found => {
                let Entry { key, value, origin, .. } = self.entry("node.id")?;
                let rule = format!("the node's key belongs to {found}");
                Err(ConfigError::Invalid { key: key.name, value: value.to_string(), rule, origin })
            }
            NodeIdSetting::Exactly(_) | NodeIdSetting::Auto => Ok(()),
        }
    }

    /// Sets `node.realms` to the realms of the node's certificate, unless the key was set explicitly.
    ///
    /// # Errors
    /// [`ConfigError::Invalid`] if an explicitly configured realm is not in `certified`.
    pub fn enter_realms(&mut self, certified: &[Realm]) -> Result<(), ConfigError> {
        let at = self.find("node.realms")?;
        if self.settings[at].origin == Origin::Default {
            let realms = Value::List(certified.iter().map(ToString::to_string).collect());
            self.settings[at] = Setting { value: realms, origin: Origin::Certificate };
            self.sections = sections(&self.settings);
            return Ok(());
        }
        if self.node.realms.iter().all(|realm| certified.contains(realm)) {
            return Ok(());
        }
        let Entry { key, value, origin, .. } = self.entry_at(at);
        let named: Vec<_> = certified.iter().map(Realm::as_str).collect();
        let rule = format!("this node's certificate is valid only for these realms: {}", named.join(", "));
        Err(ConfigError::Invalid { key: key.name, value: value.to_string(), rule, origin })
    }

    /// Returns warnings about settings that are valid but suspicious. The caller should log them.
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// Returns the settings that have no effect at the moment. `certified_scope` is the scope in the node's certificate.
    pub fn ineffective_settings(&self, certified_scope: Option<&str>) -> Vec<IneffectiveSetting> {
        let origin = |key: &str| {
            let at = key_index(key).expect("the rules name only keys of the schema");
            let Setting { value, origin } = &self.settings[at];
            (*origin != Origin::Default && *value != KEYS[at].default_value()).then(|| origin.clone())
        };
        let is_scope_chosen = self.entry("scope.enabled").is_ok_and(|entry| entry.origin != Origin::Default);
        ineffective::find(&self.sections, &origin, is_scope_chosen, certified_scope)
    }

    /// Validates raw values, substituting the default for each invalid one, and returns all errors.
    pub(crate) fn from_raw(
        raw: Vec<Option<(Raw, Origin)>>,
        files: Vec<SourceFile>,
        mut errors: Vec<ConfigError>,
        mut warnings: Vec<String>,
    ) -> (Self, Vec<ConfigError>) {
        let mut settings = vec![];
        let mut failed = vec![];
        for (key, given) in KEYS.iter().zip(raw) {
            let default = || Setting { value: key.default_value(), origin: Origin::Default };
            settings.push(match given {
                None => default(),
                Some((raw, origin)) => match read(key, &raw, &origin, &mut warnings) {
                    Ok(value) => Setting { value, origin },
                    Err(rule) => {
                        errors.push(invalid(key.name, &raw, rule, origin));
                        failed.push(key.name);
                        default()
                    }
                },
            });
        }
        let sections = sections(&settings);
        errors.extend(violations(&sections, &settings, &failed));
        let mut config = Self { sections, settings, warnings, files };
        let ineffective = config.ineffective_settings(None);
        config.warnings.extend(ineffective.into_iter().map(|setting| setting.message));
        (config, errors)
    }

    fn find(&self, key: &str) -> Result<usize, ConfigError> {
        key_index(key).ok_or_else(|| ConfigError::Unknown {
            key: key.into(),
            origin: Origin::Runtime,
            hint: nearest(key, KEYS.iter().map(|key| key.name)).map(String::from),
        })
    }

    fn entry_at(&self, at: usize) -> Entry {
        let Setting { value, origin } = self.settings[at].clone();
        let key = &KEYS[at];
        Entry { key, value, origin, runtime: key.change == Change::Live }
    }
}

impl Default for Config {
    fn default() -> Self {
        RawConfig::new().build().expect("the defaults are valid")
    }
}

/// There is no `DerefMut`, because a direct write would bypass validation and leave the recorded source
/// stale.
impl Deref for Config {
    type Target = Sections;

    fn deref(&self) -> &Sections {
        &self.sections
    }
}

/// Parses a key's value, and resolves it if it is a path.
fn read(key: &Key, raw: &Raw, origin: &Origin, warnings: &mut Vec<String>) -> Result<Value, String> {
    // The values of all other keys appear in status pages and logs.
    if key.name != TICKET && matches!(Ticket::redact(&raw.to_string()), Cow::Owned(_)) {
        return Err(format!("a ticket is a secret, and belongs in `{TICKET}` or `--join`"));
    }
    let value = key.read(raw)?;
    warnings.extend(
        key.unit_warning(raw).map(|unit_warning| format!("{origin}: `{}`: {unit_warning}", key.name)),
    );
    let (Kind::Path, Value::Text(written)) = (key.kind, &value) else { return Ok(value) };
    let ResolvedPath { path, warning } = resolve(written, origin)?;
    warnings.extend(warning.map(|warning| format!("{origin}: `{}`: {warning}", key.name)));
    Ok(Value::Text(path.into_os_string().into_string().map_err(|_| "the resolved path is not valid UTF-8")?))
}

fn sections(settings: &[Setting]) -> Sections {
    Sections::from_values(settings.iter().map(|setting| &setting.value))
}

/// Returns an error for each violated constraint, skipping those that involve a key in `failed`.
fn violations(all: &Sections, settings: &[Setting], failed: &[&str]) -> Vec<ConfigError> {
    let is_checked = |constraint: &&Constraint| !constraint.keys.iter().any(|key| failed.contains(key));
    let broken = CONSTRAINTS.iter().filter(is_checked).filter(|constraint| !(constraint.holds)(all));
    broken.filter_map(|constraint| violation_error(constraint, settings)).collect()
}

/// Attributes a violation to the first of its keys that was set explicitly.
fn violation_error(constraint: &Constraint, settings: &[Setting]) -> Option<ConfigError> {
    let set = |key: &&&str| key_index(key).is_some_and(|at| settings[at].origin != Origin::Default);
    let name = constraint.keys.iter().find(set).or(constraint.keys.first())?;
    let at = key_index(name)?;
    let Setting { value, origin } = settings[at].clone();
    let rule = if Some(name) == constraint.keys.first() {
        constraint.rule.into()
    } else {
        qualified_rule(constraint)
    };
    Some(ConfigError::Invalid { key: KEYS[at].name, value: value.to_string(), rule, origin })
}

fn qualified_rule(constraint: &Constraint) -> String {
    format!("`{}`: {}", constraint.keys[0], constraint.rule)
}

/// Masks the login and the query of a quoted URL that may be malformed, since either can contain a password.
fn without_credentials(url: &str) -> String {
    match (url.rfind('@'), url.find('?')) {
        // It is unclear whether the `@` is in the query or the `?` in the password.
        (Some(login_end), Some(query)) if query < login_end => "\"…\"".into(),
        (Some(login_end), Some(query)) => format!("\"…{}?…\"", &url[login_end..query]),
        (Some(login_end), None) => format!("\"…{}", &url[login_end..]),
        (None, Some(query)) => format!("{}?…\"", &url[..query]),
        (None, None) => url.into(),
    }
}

fn invalid(key: &'static str, raw: &Raw, rule: String, origin: Origin) -> ConfigError {
    let value = Ticket::redact(&raw.to_string()).into_owned();
    let value = if key == TICKET {
        // A mistyped ticket still contains its secret.
        value.chars().take(8).chain("…\"".chars()).collect()
    } else if value.contains("://") {
        without_credentials(&value)
    } else {
        value
    };
    // A rule may quote the value.
    ConfigError::Invalid { key, value, rule: redacted(&rule), origin }
}
