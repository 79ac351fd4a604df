//! Converts bridges to tables of the links file.

use std::path::Path;

use super::authorities::Authorities;
use super::conf::{Directive, Section};
use super::conversion::{Conversion, Table, quoted};
use crate::error::CliError;

/// The `bridge_capath` that stands for the system's authorities, which are a bridge's default.
const SYSTEM_AUTHORITIES: &str = "/etc/ssl/certs";

/// Generates the links file if there are bridges.
pub(super) fn convert(sections: Vec<Section>, conversion: &mut Conversion) -> Result<(), CliError> {
    let mut names: Vec<String> = Vec::new();
    let mut tables = Vec::new();
    for mut section in sections {
        let Some(connection) = section.take("connection") else { continue };
        if let Some(key) = section.take_all(&["bridge_psk", "bridge_identity"]).first() {
            conversion.note(key, "the bridge is not converted, because pre-shared keys are not supported");
            continue;
        }
        let name = unique_name(connection.word(), &names);
        let mut bridge = Bridge { connection, section, name: &name, table: Table::default() };
        bridge.convert_address(conversion)?;
        bridge.convert_session(conversion)?;
        bridge.convert_topics()?;
        conversion.note_rest(&bridge.section);
        tables.push(format!("[bridge.{name}]\n{}", bridge.table));
        names.push(name);
    }
    if !tables.is_empty() {
        let path = conversion.add_file("links.toml", tables.join("\n"), false);
        conversion.gateway.set_path("links_file", Some(path.as_path()));
        conversion.links_file = Some(path);
    }
    Ok(())
}

/// Derives a name that is valid for a table and a file, and is not in `taken`.
fn unique_name(connection: &str, taken: &[String]) -> String {
    let safe = |c: char| if c.is_ascii_alphanumeric() || c == '_' { c } else { '-' };
    let mut name: String = connection.chars().take(24).map(safe).collect();
    while name.is_empty() || taken.contains(&name) {
        name += &taken.len().to_string();
    }
    name
}

struct Bridge<'a> {
    connection: Directive,
    section: Section,
    name: &'a str,
    table: Table,
}

impl Bridge<'_> {
    /// Converts the broker's address and the TLS settings.
    fn convert_address(&mut self, conversion: &mut Conversion) -> Result<(), CliError> {
        let address = self.section.take_all(&["address", "addresses"]).pop();
        let address = address.ok_or_else(|| self.connection.invalid("needs an `address`"))?;
        // The port defaults to 1883 even with TLS, and an IPv6 address has no brackets.
        let (host, port) = address.word().rsplit_once(':').unwrap_or((address.word(), "1883"));
        let host = host.trim_matches(['[', ']']);
        if host.is_empty() || port.parse::<u16>().is_err() {
            return Err(address.invalid("must have the form `HOST[:PORT]`"));
        }
        if address.words().count() > 1 {
            conversion.note(&address, "the bridge uses only the first address");
        }
        let authorities = Authorities::take(&mut self.section, "bridge_")?;
        let uses_system = self.section.take_flag("bridge_tls_use_os_certs")? == Some(true);
        let is_tls = authorities.is_some() || uses_system;
        let scheme = if is_tls { "mqtts" } else { "mqtt" };
        let host = if host.contains(':') { format!("[{host}]") } else { host.to_owned() };
        self.table.set_text("url", &format!("{scheme}://{host}:{port}"));
        if !is_tls {
            return Ok(());
        }
        let is_system = |given: &Authorities| {
            given.file.is_none() && given.directory.as_deref() == Some(Path::new(SYSTEM_AUTHORITIES))
        };
        if let Some(authorities) = authorities.filter(|given| !is_system(given)) {
            let bundle = authorities.bundle(&format!("bridge-{}-ca.pem", self.name), conversion)?;
            self.table.set_path("certificate_file", bundle.as_deref());
        }
        self.table.set_path("client_certificate_file", self.section.take_path("bridge_certfile")?.as_deref());
        self.table.set_path("client_key_file", self.section.take_path("bridge_keyfile")?.as_deref());
        if let Some(alpn) = self.section.take("bridge_alpn") {
            self.table.set_text("alpn", &alpn.value);
        }
        Ok(())
    }

    /// Converts the credentials and the other contents of CONNECT.
    fn convert_session(&mut self, conversion: &mut Conversion) -> Result<(), CliError> {
        if let Some(user) = self.section.take_all(&["remote_username", "username"]).pop() {
            self.table.set_text("user", &user.value);
            if let Some(password) = self.section.take_all(&["remote_password", "password"]).pop() {
                let name = format!("bridge-{}.password", self.name);
                let path = conversion.add_file(&name, format!("{}\n", password.value), true);
                self.table.set_path("password_file", Some(path.as_path()));
            }
        }
        // Mosquitto's default id resumes its session at the remote broker.
        let client_id = match self.section.take_all(&["remote_clientid", "clientid"]).pop() {
            Some(id) => id.value,
            None => format!("{}.{}", host_name(), self.connection.word()),
        };
        self.table.set_text("client_id", &client_id);
        self.table.set("failover", true);
        if let Some(version) = self.section.take("bridge_protocol_version") {
            match version.word() {
                "mqttv50" => self.table.set_text("protocol", "5"),
                "mqttv311" => {}
                _ => conversion.note(&version, "the bridge uses MQTT 3.1.1"),
            }
        }
        if let Some(interval) = self.section.take("keepalive_interval") {
            let seconds = interval.limit()?.unwrap_or_default().clamp(5, 18 * 3_600);
            self.table.set_text("keep_alive", &format!("{seconds}s"));
        }
        if let Some(size) = self.section.take("bridge_max_packet_size")
            && let Some(bytes) = size.limit()?
        {
            self.table.set("packet_bytes_max", bytes.clamp(64, 256 << 20));
        }
        for (name, key) in [
            ("cleansession", "clean_session"),
            ("try_private", "bridge_protocol"),
            ("bridge_outgoing_retain", "outgoing_retain"),
        ] {
            if let Some(is_on) = self.section.take_flag(name)? {
                self.table.set(key, is_on);
            }
        }
        self.convert_notifications(&client_id)
    }

    fn convert_notifications(&mut self, client_id: &str) -> Result<(), CliError> {
        let topic = match self.section.take("notification_topic") {
            Some(topic) => topic.value,
            None => format!("$SYS/broker/connection/{client_id}/state"),
        };
        let is_local_only = self.section.take_flag("notifications_local_only")? == Some(true);
        if self.section.take_flag("notifications")? != Some(false) {
            self.table.set_text("state_topic", &topic);
            if !is_local_only {
                self.table.set_text("state_topic_there", &topic);
            }
        }
        Ok(())
    }

    /// Converts the lines `topic FILTER [DIRECTION [QOS [LOCAL_PREFIX [REMOTE_PREFIX]]]]`.
    fn convert_topics(&mut self) -> Result<(), CliError> {
        let mut mappings = Vec::new();
        for topic in self.section.take_all(&["topic"]) {
            let fields = topic_fields(&topic.value);
            let field = |at: usize, default: &'static str| fields.get(at).copied().unwrap_or(default);
            let filter = field(0, "");
            let direction = field(1, "out").to_ascii_lowercase();
            let qos = field(2, "0");
            if fields.is_empty()
                || !matches!(&*direction, "in" | "out" | "both")
                || !matches!(qos, "0" | "1" | "2")
            {
                return Err(topic.invalid("must have the form `FILTER [in|out|both [QOS [PREFIX PREFIX]]]`"));
            }
            let mut mapping =
                format!("filter = {}, direction = \"{direction}\", qos = {qos}", quoted(filter));
            for (key, prefix) in [("prefix", field(3, "")), ("prefix_there", field(4, ""))] {
                if !prefix.is_empty() {
                    mapping += &format!(", {key} = {}", quoted(prefix));
                }
            }
            mappings.push(format!("{{ {mapping} }}"));
        }
        if mappings.is_empty() {
            return Err(self.connection.invalid("needs a `topic`"));
        }
        self.table.set_list("topics", &mappings);
        Ok(())
    }
}

/// Splits the value of a `topic` line. Fields may be quoted, and `#` starts a comment after the first one.
fn topic_fields(value: &str) -> Vec<&str> {
    let mut fields = Vec::new();
    let mut rest = value;
    while !rest.is_empty() && (fields.is_empty() || !rest.starts_with('#')) {
        let in_quotes = rest.strip_prefix('"').and_then(|rest| rest.split_once('"'));
        let (field, after) = in_quotes.or_else(|| rest.split_once([' ', '\t'])).unwrap_or((rest, ""));
        fields.push(field);
        rest = after.trim_ascii_start();
    }
    fields
}

fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}
