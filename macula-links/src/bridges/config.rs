//! Parses the `[bridge.NAME]` tables of the links file.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use macula::Realm;
use macula::config::tls_files::{authorities, certified_key};
use macula::config::{Kind, Rule, Value};
use macula::diagnostics::LinkTraffic;
use macula_http::client_tls;
use macula_mqtt::codec::Version;
use macula_mqtt::topics::is_portable;
use rustls::ClientConfig;
use rustls::sign::SingleCertAndKey;

use super::mapping::{Mapping, Mappings, mesh_name};
use crate::route::Addresses;
use crate::scope::{NAMES_MAX, QueueLimits};
use crate::settings::{
    BACKLOG_BYTES_MAX, Entry, ParseError, REALM, Values, WHEN_FULL, parse_authority, read_password,
    unit_warning,
};

const KEEP_ALIVE: Duration = Duration::from_secs(60);
const KEEP_ALIVE_RANGE: Kind =
    Kind::Duration { min: Duration::from_secs(1), max: Duration::from_secs(65_535) };

/// The keys that only apply to TLS.
const TLS_KEYS: [&str; 4] = ["certificate_file", "client_certificate_file", "client_key_file", "alpn"];

/// The valid keys of a bridge's table, in the order the manual lists them.
const KEYS: [(&str, Kind); 24] = [
    ("url", Kind::Text(URL)),
    // Listed for error messages only. `Mapping::read` parses it.
    ("topics", Kind::Flag),
    ("protocol", Kind::Choice(&["3.1.1", "5"])),
    ("user", Kind::Text(TEXT)),
    ("password_file", Kind::Path),
    ("client_id", Kind::Text(TEXT)),
    ("failover", Kind::Flag),
    ("keep_alive", KEEP_ALIVE_RANGE),
    ("clean_session", Kind::Flag),
    ("bridge_protocol", Kind::Flag),
    ("outgoing_retain", Kind::Flag),
    ("outgoing_time", Kind::Flag),
    ("packet_bytes_max", Kind::Size { min: 64, max: 256 * 1024 * 1024 }),
    ("messages_per_second_max", Kind::Count { min: 1, max: 1_000_000, unit: "messages" }),
    ("certificate_file", Kind::Path),
    ("client_certificate_file", Kind::Path),
    ("client_key_file", Kind::Path),
    ("alpn", Kind::Text(ALPN)),
    ("state_topic", Kind::Text(TOPIC)),
    ("state_topic_there", Kind::Text(TOPIC)),
    ("realm", Kind::Text(REALM)),
    ("queue_qos0", Kind::Flag),
    BACKLOG_BYTES_MAX,
    WHEN_FULL,
];

const URL: Rule = Rule {
    expects: "the address of an MQTT broker, such as `mqtts://broker.example.org:8883`",
    check: |text| match parse_url(text) {
        Some(_) => Ok(()),
        None if text.contains('@') => Err("user and password belong in `user` and `password_file`".into()),
        None => Err("it must have the scheme `mqtt` or `mqtts`, a host, and no path".into()),
    },
};

const TEXT: Rule = Rule { expects: "text", check: check_text };

const ALPN: Rule = Rule {
    expects: "the name of an application protocol",
    check: |text| {
        if (1..=255).contains(&text.len()) { Ok(()) } else { Err("it must have 1 to 255 bytes".into()) }
    },
};

const TOPIC: Rule = Rule {
    expects: "an MQTT topic without wildcards",
    check: |text| check_text(text).and_then(|()| mesh_name(text).map(drop).map_err(String::from)),
};

/// The settings of a bridge.
pub(crate) struct Bridge {
    pub(crate) name: String,
    pub(crate) realm: Realm,
    /// The password, certificate and key files that the bridge refers to.
    pub(crate) files: Vec<PathBuf>,
    pub(super) host: String,
    pub(super) port: u16,
    pub(super) tls: Option<Arc<ClientConfig>>,
    pub(super) version: Version,
    pub(super) user: Option<String>,
    pub(super) password: Option<String>,
    pub(super) client_id: Option<String>,
    pub(super) has_failover: bool,
    pub(super) keep_alive: Duration,
    pub(super) is_clean: bool,
    pub(super) tries_bridge_protocol: bool,
    pub(super) sends_retain_flag: bool,
    pub(super) sends_time: bool,
    pub(super) packet_bytes_max: usize,
    pub(super) messages_per_second_max: Option<u32>,
    pub(super) state_topic: Option<String>,
    pub(super) state_topic_there: Option<String>,
    pub(super) mappings: Mappings,
    pub(super) queue: QueueLimits,
    /// The counter of the node that runs the bridge.
    pub(super) traffic: LinkTraffic,
    pub(super) addresses: Addresses,
    /// A broker that takes the place of the network.
    #[cfg(test)]
    pub(super) scripted: Option<super::brokers_test::Broker>,
    /// Warnings about durations without a unit.
    unit_warnings: Vec<String>,
    /// All settings and file contents, for detecting changes.
    fingerprint: Vec<String>,
}

impl Bridge {
    /// Creates a bridge with the default settings.
    pub(super) fn new(name: &str, host: String, port: u16, mappings: Mappings) -> Self {
        Self {
            name: name.into(),
            realm: Realm::default(),
            files: Vec::new(),
            host,
            port,
            tls: None,
            version: Version::V311,
            user: None,
            password: None,
            client_id: None,
            has_failover: false,
            keep_alive: KEEP_ALIVE,
            is_clean: false,
            tries_bridge_protocol: true,
            sends_retain_flag: true,
            sends_time: false,
            packet_bytes_max: usize::MAX,
            messages_per_second_max: None,
            traffic: LinkTraffic::default(),
            addresses: Addresses::default(),
            #[cfg(test)]
            scripted: None,
            state_topic: None,
            state_topic_there: None,
            mappings,
            queue: QueueLimits::default(),
            unit_warnings: Vec::new(),
            fingerprint: Vec::new(),
        }
    }

    /// Parses a bridge's table in the links file at `file`, and reads the files that it refers to.
    pub(crate) fn read(entry: Entry<'_, '_>, file: &Path, here: &Realm) -> Result<Self, ParseError> {
        let (name, content) = entry;
        let mut mappings = Mappings::default();
        let mut others = Vec::new();
        let mut unit_warnings =
            Vec::from_iter(unit_warning(content, "keep_alive", KEEP_ALIVE_RANGE, Some(KEEP_ALIVE)));
        for (key, value) in content.get_ref().as_table().into_iter().flatten() {
            if &**key.get_ref() != "topics" {
                others.push((key, value));
                continue;
            }
            let Some(items) = value.get_ref().as_array().filter(|items| items.len() <= NAMES_MAX) else {
                let why = format!("`topics`: expected a list of up to {NAMES_MAX} topic mappings");
                return Err(ParseError::at(key, why));
            };
            mappings = Mappings(items.iter().map(Mapping::read).collect::<Result<_, _>>()?);
            unit_warnings.extend(
                items
                    .iter()
                    .filter_map(|item| unit_warning(item, "queue_expiry", super::mapping::EXPIRY, None)),
            );
        }
        let values = Values::read("a bridge", &KEYS, others)?;
        let bridge = Self::from_values(name.get_ref(), &values, mappings, file, here);
        let bridge = bridge.map(|bridge| Self { unit_warnings, ..bridge });
        bridge.map_err(|why| ParseError::at(name, format!("[bridge.{}]: {why}", name.get_ref())))
    }

    /// Returns whether both bridges have the same configuration.
    pub(crate) fn is(&self, other: &Self) -> bool {
        (&self.name, &self.realm, &self.fingerprint) == (&other.name, &other.realm, &other.fingerprint)
            && self.unit_warnings == other.unit_warnings
    }

    /// Returns a warning for each topic mapping or duration that is probably misspelled.
    pub(crate) fn warnings(&self) -> impl Iterator<Item = String> {
        let warnings =
            self.mappings.0.iter().filter_map(Mapping::warning).chain(self.unit_warnings.iter().cloned());
        warnings.map(|warning| format!("[bridge.{}]: {warning}", self.name))
    }

    /// Returns whether a message of this mapping is queued during an outage.
    pub(super) const fn queues(&self, mapping: &Mapping, is_acknowledged: bool) -> bool {
        mapping.is_queued && (is_acknowledged || !self.queue.is_acknowledged_only)
    }

    /// Returns the broker's URL.
    pub(super) fn url(&self) -> String {
        let scheme = if self.tls.is_some() { "mqtts" } else { "mqtt" };
        let host = if self.host.contains(':') { format!("[{}]", self.host) } else { self.host.clone() };
        format!("{scheme}://{host}:{}", self.port)
    }

    fn from_values(
        name: &str,
        values: &Values,
        mappings: Mappings,
        file: &Path,
        here: &Realm,
    ) -> Result<Self, String> {
        let url = values.text("url").ok_or("`url` is missing")?;
        let (host, port, is_encrypted) = parse_url(url).ok_or("`url` is invalid")?;
        if mappings.0.is_empty() {
            return Err("`topics` is missing or empty: write `topics = [{ filter = \"sensors/#\" }]`".into());
        }
        if !is_encrypted && let Some(key) = TLS_KEYS.iter().find(|key| values.text(key).is_some()) {
            return Err(format!(
                "`{key}` has no effect without TLS: begin `url` with mqtts://, or remove the key"
            ));
        }
        let has_failover = values.0.get("failover") == Some(&Value::Flag(true));
        if has_failover && values.text("client_id").is_none() {
            return Err(
                "`failover` needs a `client_id`, under which the nodes share the broker's session".into()
            );
        }
        let sends_time = values.0.get("outgoing_time") == Some(&Value::Flag(true));
        if sends_time && values.text("protocol") != Some("5") {
            return Err(
                "`outgoing_time` needs `protocol = \"5\"`, because MQTT 3.1.1 has no user properties".into(),
            );
        }
        let password_file = values.path("password_file", file)?;
        if password_file.is_some() && values.text("user").is_none() {
            return Err("`password_file` needs a `user`".into());
        }
        let password = password_file.as_deref().map(read_password).transpose();
        let password = password.map_err(|error| format!("`password_file`: {error}"))?;
        let text = |key: &str| values.text(key).map(String::from);
        let mut bridge = Self {
            realm: values.text("realm").and_then(|realm| realm.parse().ok()).unwrap_or_else(|| here.clone()),
            files: password_file.into_iter().collect(),
            fingerprint: vec![format!("{:?}", values.0), format!("{mappings:?}"), format!("{password:?}")],
            version: if values.text("protocol") == Some("5") { Version::V5 } else { Version::V311 },
            user: text("user"),
            password,
            client_id: text("client_id"),
            has_failover,
            sends_time,
            keep_alive: match values.0.get("keep_alive") {
                Some(Value::Duration(interval)) => Duration::from_secs(interval.as_secs()),
                _ => KEEP_ALIVE,
            },
            is_clean: values.0.get("clean_session") == Some(&Value::Flag(true)),
            tries_bridge_protocol: values.0.get("bridge_protocol") != Some(&Value::Flag(false)),
            sends_retain_flag: values.0.get("outgoing_retain") != Some(&Value::Flag(false)),
            packet_bytes_max: match values.0.get("packet_bytes_max") {
                Some(Value::Count(bytes)) => *bytes as usize,
                _ => usize::MAX,
            },
            messages_per_second_max: match values.0.get("messages_per_second_max") {
                Some(Value::Count(count)) => u32::try_from(*count).ok(),
                _ => None,
            },
            state_topic: text("state_topic"),
            state_topic_there: text("state_topic_there"),
            queue: QueueLimits {
                is_acknowledged_only: values.0.get("queue_qos0") == Some(&Value::Flag(false)),
                ..values.queue_limits()
            },
            ..Self::new(name, host, port, mappings)
        };
        if is_encrypted {
            bridge.load_tls(values, file)?;
        }
        Ok(bridge)
    }

    fn load_tls(&mut self, values: &Values, file: &Path) -> Result<(), String> {
        let config = match values.path("certificate_file", file)? {
            Some(path) => {
                let trusted = authorities(&path).map_err(|error| format!("`certificate_file`: {error}"))?;
                self.fingerprint.push(format!("{trusted:?}"));
                self.files.push(path);
                client_tls::config(&trusted)
            }
            None => client_tls::system_config(),
        };
        let config = config.map_err(|error| format!("`certificate_file`: {error}"))?;
        let mut config = Arc::unwrap_or_clone(config);
        config.alpn_protocols.extend(values.text("alpn").map(|protocol| protocol.as_bytes().to_vec()));
        match (values.path("client_certificate_file", file)?, values.path("client_key_file", file)?) {
            (None, None) => {}
            (Some(chain), Some(key)) => {
                let own = certified_key(&chain, &key).map_err(|error| error.to_string())?;
                self.fingerprint.push(format!("{:?}", own.cert));
                self.files.extend([chain, key]);
                config.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(own));
            }
            _ => return Err("`client_certificate_file` and `client_key_file` must be set together".into()),
        }
        self.tls = Some(Arc::new(config));
        Ok(())
    }
}

/// Parses a URL into its host, its port and whether it uses TLS.
fn parse_url(url: &str) -> Option<(String, u16, bool)> {
    let (scheme, rest) = url.split_once("://")?;
    let (default_port, is_encrypted) = match scheme {
        "mqtt" | "tcp" => (1883, false),
        "mqtts" | "ssl" => (8883, true),
        _ => return None,
    };
    let (host, port) = parse_authority(rest, default_port)?;
    Some((host, port, is_encrypted))
}

fn check_text(text: &str) -> Result<(), String> {
    if (1..=usize::from(u16::MAX)).contains(&text.len()) && is_portable(text) {
        Ok(())
    } else {
        Err("it must have 1 to 65,535 bytes, and no control characters".into())
    }
}
