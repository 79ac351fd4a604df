//! The resolved configuration: checked once, then only read, but for keys that may change at run time.

use std::borrow::Cow;
use std::ops::Deref;

use macula_proto::{NodeId, Realm};

use super::error::{ConfigError, Origin};
use super::field::NodeIdSetting;
use super::hint::nearest;
use super::key::{Change, Key};
use super::path::{Found, resolve};
use super::schema::{KEYS, Sections};
use super::value::{Kind, Raw, Value};
use super::{RawConfig, key_index};
use crate::mesh::Ticket;
use crate::tags;

/// A checked configuration: `config.quic.idle_timeout`.
///
/// ```
/// use macula::config::Config;
///
/// let mut config = Config::default();
/// assert_eq!(config.get("quic.connections_max")?.to_string(), "100");
/// config.set("log.level", "debug")?;
/// let refusal = config.set("node.address", "0.0.0.0:1").unwrap_err();
/// assert!(refusal.to_string().contains("cannot be changed while the node runs"));
/// # Ok::<(), macula::config::ConfigError>(())
/// ```
#[derive(Clone, Debug)]
pub struct Config {
    sections: Sections,
    /// One for each of [`KEYS`].
    settings: Vec<Setting>,
    warnings: Vec<String>,
}

/// A key with its value and who set it.
#[derive(Clone, Debug)]
pub struct Entry {
    /// The key.
    pub key: &'static Key,
    /// Its value.
    pub value: Value,
    /// Who set it.
    pub origin: Origin,
    /// Whether it can be changed while the node runs.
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

/// The key whose value is a secret.
const TICKET: &str = "bootstrap.ticket";

/// A rule between keys.
pub(super) struct Law {
    /// The keys it is about; the first is the one to blame.
    pub(super) keys: &'static [&'static str],
    holds: fn(&Sections) -> bool,
    pub(super) rule: &'static str,
}

/// The rules between keys.
pub(super) const LAWS: &[Law] = &[
    Law {
        keys: &["node.tags"],
        holds: |all| tags::are_distinct(&all.node.tags),
        rule: "no name may be given twice",
    },
    Law {
        keys: &["node.tags"],
        holds: |all| tags::fit(&all.node.tags),
        rule: "names and values must have at most 512 bytes in all",
    },
    Law {
        keys: &["quic.cert_file", "quic.key_file"],
        holds: |all| all.quic.cert_file.is_none() || all.quic.key_file.is_some(),
        rule: "a certificate needs its private key: set `quic.key_file` too",
    },
    Law {
        keys: &["quic.ca_file", "quic.cert_file"],
        holds: |all| all.quic.ca_file.is_none() || all.quic.cert_file.is_some(),
        rule: "where peers must be certified, so must this node: set `quic.cert_file` too",
    },
    Law {
        keys: &["quic.crl_file", "quic.ca_file"],
        holds: |all| all.quic.crl_file.is_none() || all.quic.ca_file.is_some(),
        rule: "only an authority revokes certificates: set `quic.ca_file` too",
    },
    Law {
        keys: &["admin.https_key_file", "admin.https_cert_file"],
        holds: |all| all.admin.https_key_file.is_none() || all.admin.https_cert_file.is_some(),
        rule: "a key needs its certificate: set `admin.https_cert_file` too",
    },
    Law {
        keys: &["gateway.key_file", "gateway.cert_file"],
        holds: |all| all.gateway.key_file.is_none() || all.gateway.cert_file.is_some(),
        rule: "a key needs its certificate: set `gateway.cert_file` too",
    },
    Law {
        keys: &["security.passphrase_file", "quic.cert_file"],
        holds: |all| all.security.passphrase_file.is_none() || all.quic.cert_file.is_none(),
        rule: "it has no effect with `quic.cert_file`: it protects the key of a mesh's own authority, and does not decrypt `quic.key_file`",
    },
    Law {
        keys: &["membership.suspect_timeout", "membership.protocol_period"],
        holds: |all| all.membership.suspect_timeout >= all.membership.protocol_period.saturating_mul(2),
        rule: "it must be at least twice `membership.protocol_period`, or a refutation cannot arrive in time",
    },
    Law {
        keys: &["platform.voters"],
        holds: |all| !all.platform.voters.is_multiple_of(2),
        rule: "it must be odd: an even number survives no more losses than the odd one below it",
    },
    Law {
        keys: &["routing.alpha", "routing.k"],
        holds: |all| all.routing.alpha <= all.routing.k,
        rule: "it must not be more than `routing.k`: a lookup never knows more nodes worth asking",
    },
];

impl Config {
    /// Begins a configuration with nothing but defaults.
    pub fn builder() -> RawConfig {
        RawConfig::new()
    }

    /// The value of a key.
    ///
    /// # Errors
    /// [`ConfigError::Unknown`], with a hint.
    pub fn get(&self, key: &str) -> Result<Value, ConfigError> {
        self.entry(key).map(|entry| entry.value)
    }

    /// A key with its value and who set it.
    ///
    /// # Errors
    /// [`ConfigError::Unknown`], with a hint.
    pub fn entry(&self, key: &str) -> Result<Entry, ConfigError> {
        self.find(key).map(|at| self.entry_at(at))
    }

    /// All keys with their values and who set them, in the order of the reference page.
    pub fn entries(&self) -> Vec<Entry> {
        (0..KEYS.len()).map(|at| self.entry_at(at)).collect()
    }

    /// Changes a key while the node runs. The caller hands the new value to whoever uses it.
    ///
    /// # Errors
    /// [`ConfigError::Unknown`], [`ConfigError::Fixed`] for a key that needs a restart, and
    /// [`ConfigError::Invalid`]; then nothing has changed.
    pub fn set(&mut self, key: &str, value: impl Into<Raw>) -> Result<Entry, ConfigError> {
        Ok(self.set_all(vec![(key.to_owned(), value.into())])?.remove(0))
    }

    /// Changes several keys, or none. Rules between keys are checked on the result only.
    pub(crate) fn set_all(&mut self, values: Vec<(String, Raw)>) -> Result<Vec<Entry>, ConfigError> {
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

    /// Puts back entries that this configuration had before.
    pub(crate) fn restore(&mut self, entries: &[Entry]) -> Result<(), ConfigError> {
        let mut settings = self.settings.clone();
        for entry in entries {
            settings[self.find(entry.key.name)?] =
                Setting { value: entry.value.clone(), origin: entry.origin.clone() };
        }
        self.replace_settings(settings)
    }

    fn replace_settings(&mut self, settings: Vec<Setting>) -> Result<(), ConfigError> {
        let sections = sections(&settings);
        if let Some(error) = broken_laws(&sections, &settings, &[]).into_iter().next() {
            return Err(error);
        }
        self.sections = sections;
        self.settings = settings;
        Ok(())
    }

    /// Compares `node.id` with the id that the node's key really has.
    ///
    /// # Errors
    /// [`ConfigError::Invalid`] if another id is configured.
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

    /// Has the node be in the realms that its certificate names. If others are configured, each must be one of them.
    ///
    /// # Errors
    /// [`ConfigError::Invalid`] if one is not.
    pub(crate) fn enter_realms(&mut self, certified: &[Realm]) -> Result<(), ConfigError> {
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
        let rule = format!("this node's certificate is for these realms alone: {}", named.join(", "));
        Err(ConfigError::Invalid { key: key.name, value: value.to_string(), rule, origin })
    }

    /// Oddities that did not keep the configuration from being resolved, for the log.
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// The configuration, with defaults in the place of what is wrong, and all that is.
    pub(super) fn from_raw(
        raw: Vec<Option<(Raw, Origin)>>,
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
        errors.extend(broken_laws(&sections, &settings, &failed));
        warnings.extend(unused(&sections, &settings));
        (Self { sections, settings, warnings }, errors)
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

/// All defaults.
impl Default for Config {
    fn default() -> Self {
        RawConfig::new().build().expect("the defaults obey the rules: a test resolves them")
    }
}

/// Reading only: a value that changed behind the list of sources would make that list lie.
impl Deref for Config {
    type Target = Sections;

    fn deref(&self) -> &Sections {
        &self.sections
    }
}

/// Reads a key's value; of a path, finds the file that is meant.
fn read(key: &Key, raw: &Raw, origin: &Origin, warnings: &mut Vec<String>) -> Result<Value, String> {
    // Other keys are shown in status pages and logs.
    if key.name != TICKET && matches!(Ticket::redact(&raw.to_string()), Cow::Owned(_)) {
        return Err(format!("a ticket is a secret, and belongs in `{TICKET}` or `--join`"));
    }
    let value = key.read(raw)?;
    warnings.extend(key.doubt(raw).map(|doubt| format!("{origin}: `{}`: {doubt}", key.name)));
    let (Kind::Path, Value::Text(written)) = (key.kind, &value) else { return Ok(value) };
    let Found { path, warning } = resolve(written, origin)?;
    warnings.extend(warning.map(|warning| format!("{origin}: `{}`: {warning}", key.name)));
    Ok(Value::Text(
        path.into_os_string().into_string().map_err(|_| "it leads to a place whose name is not UTF-8")?,
    ))
}

fn sections(settings: &[Setting]) -> Sections {
    Sections::from_values(settings.iter().map(|setting| &setting.value))
}

/// Returns warnings about security settings that nothing uses. They are not errors: listeners can be opened while the node runs, and the
/// lifetime of certificates protects nothing on a node that issues none.
fn unused(all: &Sections, settings: &[Setting]) -> Vec<String> {
    const NO_LISTENER: &str = "no listener uses it yet, such as `gateway.mqtt_tls` or `gateway.http_tls`";
    let gateway = &all.gateway;
    let listeners = [gateway.http, gateway.http_tls, gateway.mqtt, gateway.mqtt_tls, gateway.mqtt_ws];
    let has_gateway = listeners.iter().any(Option::is_some);
    let has_https = all.admin.http.is_some() || has_gateway && gateway.cert_file.is_none();
    let rules = [
        ("gateway.cert_file", has_gateway, NO_LISTENER),
        ("gateway.client_ca_file", has_gateway, NO_LISTENER),
        ("admin.https_cert_file", has_https, "no listener uses it yet, such as `admin.http`"),
        (
            "security.certificate_life",
            all.quic.cert_file.is_none(),
            "a node with `quic.cert_file` issues no certificates",
        ),
    ];
    let warning = |(key, is_used, why): (&str, bool, &str)| {
        let Setting { value, origin } = &settings[key_index(key)?];
        let is_set = *origin != Origin::Default && !matches!(value, Value::Unset);
        (is_set && !is_used).then(|| format!("{origin}: `{key}` has no effect: {why}"))
    };
    rules.into_iter().filter_map(warning).collect()
}

/// The laws that do not hold, but for those about a key that is already known to be wrong.
fn broken_laws(all: &Sections, settings: &[Setting], failed: &[&str]) -> Vec<ConfigError> {
    let judged = |law: &&Law| !law.keys.iter().any(|key| failed.contains(key));
    let broken = LAWS.iter().filter(judged).filter(|law| !(law.holds)(all));
    broken.filter_map(|law| blame(law, settings)).collect()
}

/// Blames the first key that somebody set: a default is nobody's mistake.
fn blame(law: &Law, settings: &[Setting]) -> Option<ConfigError> {
    let set = |key: &&&str| key_index(key).is_some_and(|at| settings[at].origin != Origin::Default);
    let name = law.keys.iter().find(set).or(law.keys.first())?;
    let at = key_index(name)?;
    let Setting { value, origin } = settings[at].clone();
    let rule = if Some(name) == law.keys.first() { law.rule.into() } else { about(law) };
    Some(ConfigError::Invalid { key: KEYS[at].name, value: value.to_string(), rule, origin })
}

fn about(law: &Law) -> String {
    format!("`{}`: {}", law.keys[0], law.rule)
}

fn invalid(key: &'static str, raw: &Raw, rule: String, origin: Origin) -> ConfigError {
    let value = Ticket::redact(&raw.to_string()).into_owned();
    let value = match value.rsplit_once('@') {
        // A ticket with a typing error has its secret all the same.
        _ if key == TICKET => value.chars().take(8).chain("…\"".chars()).collect(),
        // So has an address with a password.
        Some((_, host)) if value.contains("://") => format!("\"…@{host}"),
        _ => value,
    };
    ConfigError::Invalid { key, value, rule, origin }
}
