//! Converts bridges to tables of the links file.

use std::path::Path;

use super::authorities::Authorities;
use super::conf::Section;
use super::conversion::{BridgeTable, Conversion, GeneratedFile, Table};
use super::directive::{Directive, LineError};
use super::limits::QUEUE_MESSAGES;
use super::mappings::{self, Direction, Mapping};
use super::transaction::Transaction;
use crate::error::CliError;
use crate::sys::file::shell_word;
use crate::sys::process::host_name;

const LINKS_FILE: &str = "links.toml";

/// The `bridge_capath` that stands for the system's authorities, which are a bridge's default.
const SYSTEM_AUTHORITIES: &str = "/etc/ssl/certs";

/// The rate above which AWS IoT Core discards the messages of a connection.
const AWS_MESSAGES_PER_SECOND: u32 = 100;

/// The broker's settings for queues, which apply to its bridges too.
struct Queues {
    /// The value of `queue_qos0_messages`.
    keeps_qos0: bool,
    /// The line `max_queued_messages` and its value, if it sets a limit.
    limit: Option<(Directive, u64)>,
}

/// Generates the links file if there are bridges.
pub(super) fn convert(sections: Vec<Section>, global: &Section, conversion: &mut Conversion) {
    let queues = Queues::read(global);
    let mut names: Vec<String> = Vec::new();
    for mut section in sections {
        let Some(connection) = section.take("connection") else { continue };
        if let Some(key) = section.take_all(&["bridge_psk", "bridge_identity"]).first() {
            conversion.note(key, "the bridge is not converted, because pre-shared keys are not supported");
            continue;
        }
        let name = unique_name(connection.word(), &names);
        let bridge = Bridge { connection, section, name: &name, table: Table::default() };
        let table = bridge.convert(&queues, conversion);
        if let Some(table) = conversion.or_note(table, "the bridge is not converted") {
            conversion.bridges.push(table);
            names.push(name);
        }
    }
    if !conversion.bridges.is_empty() {
        let file = links_file(&conversion.bridges, &conversion.directory);
        conversion.gateway.set_path("links_file", Some(file.path.as_path()));
        conversion.files.push(file);
    }
}

/// Removes and reports the bridges that the gateway rejects, because it would then run none of the others.
///
/// The files that the bridges refer to must have been written.
pub(super) fn remove_invalid(
    conversion: &mut Conversion,
    transaction: &mut Transaction,
) -> Result<(), CliError> {
    let path = conversion.directory.join(LINKS_FILE);
    if conversion.bridges.is_empty() || macula_gateway::check_links_file(&path).is_ok() {
        return Ok(());
    }
    let mut valid = Vec::new();
    for bridge in std::mem::take(&mut conversion.bridges) {
        valid.push(bridge);
        transaction.write(&links_file(&valid, &conversion.directory))?;
        if let Err(error) = macula_gateway::check_links_file(&path)
            && let Some(bridge) = valid.pop()
        {
            // The position in the links file is about to become meaningless.
            let located = error.strip_prefix(&*path.to_string_lossy()).and_then(|rest| rest.split_once(": "));
            let cause = located.map_or(&*error, |(_, cause)| cause);
            conversion.note(&bridge.connection, format!("the bridge is not converted: {cause}"));
        }
    }
    transaction.write(&links_file(&valid, &conversion.directory))
}

fn links_file(bridges: &[BridgeTable], directory: &Path) -> GeneratedFile {
    let tables: Vec<&str> = bridges.iter().map(|bridge| bridge.text.as_str()).collect();
    GeneratedFile { path: directory.join(LINKS_FILE), content: tables.join("\n"), is_secret: false }
}

impl Queues {
    /// Reads the settings without taking them, because the conversion of the limits needs them too.
    fn read(global: &Section) -> Self {
        let find = |name: &str| global.0.iter().rfind(|line| line.name == name);
        Self {
            keeps_qos0: find("queue_qos0_messages").is_some_and(|line| matches!(line.flag(), Ok(true))),
            limit: find("max_queued_messages").and_then(|line| Some((line.clone(), line.limit().ok()??))),
        }
    }

    /// Returns the text that limits a mapping's queue, and reports how the limit differs.
    fn limit_key(&self, conversion: &mut Conversion) -> String {
        let Some((line, limit)) = &self.limit else { return String::new() };
        let consequence =
            "a bridge applies it to each `topic`, and keeps the newest messages instead of the oldest";
        conversion.note(line, consequence);
        format!(", queue_messages_max = {}", limit.min(QUEUE_MESSAGES.end()))
    }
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
    fn convert(mut self, queues: &Queues, conversion: &mut Conversion) -> Result<BridgeTable, LineError> {
        self.convert_address(conversion)?;
        let is_clean = self.section.take_flag("cleansession")?;
        let is_locally_clean = self.section.take_flag("local_cleansession")?.or(is_clean) == Some(true);
        self.convert_session(conversion)?;
        if let Some(is_clean) = is_clean {
            self.table.set("clean_session", is_clean);
        }
        self.convert_topics((!is_locally_clean).then_some(queues), conversion)?;
        conversion.note_rest(&self.section);
        Ok(BridgeTable {
            text: format!("[bridge.{}]\n{}", self.name, self.table),
            connection: self.connection,
        })
    }

    /// Converts the broker's address and the TLS settings.
    fn convert_address(&mut self, conversion: &mut Conversion) -> Result<(), LineError> {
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
        if is_aws_iot(&host) {
            self.table.set("messages_per_second_max", AWS_MESSAGES_PER_SECOND);
        }
        let insecure = self.section.take("bridge_insecure");
        if !is_tls {
            return Ok(());
        }
        if let Some(insecure) = insecure
            && insecure.flag()?
        {
            let pinned = conversion.directory.join(format!("bridge-{}.pem", self.name));
            let consequence = format!(
                "the bridge verifies the broker's certificate and name. If that fails, pin the certificate: run \
                 `openssl s_client -connect {} </dev/null | openssl x509 >{}`, check that it is the broker's, and \
                 name that file in `certificate_file` in {LINKS_FILE}",
                shell_word(&format!("{host}:{port}")),
                shell_word(&pinned.to_string_lossy())
            );
            conversion.note(&insecure, consequence);
        }
        let is_system = |given: &Authorities| {
            given.file.is_none() && given.directory.as_deref() == Some(Path::new(SYSTEM_AUTHORITIES))
        };
        if let Some(authorities) = authorities.filter(|given| !is_system(given)) {
            let bundle = authorities.bundle(&format!("bridge-{}-ca.pem", self.name), conversion);
            let bundle = bundle.map_err(|error| LineError {
                hint: "correct its `bridge_capath` and import again",
                ..self.connection.invalid(format!("has unusable CAs: {error}"))
            })?;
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
    fn convert_session(&mut self, conversion: &mut Conversion) -> Result<(), LineError> {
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
        if let Some(interval) = self.section.take("keepalive_interval")
            && let Some(seconds) = conversion.or_note(interval.limit(), "it has no effect")
        {
            let seconds = seconds.unwrap_or_default().clamp(5, 18 * 3_600);
            self.table.set_text("keep_alive", &format!("{seconds}s"));
        }
        if let Some((_, bytes)) = conversion.take_limit(&mut self.section, "bridge_max_packet_size") {
            self.table.set("packet_bytes_max", bytes.clamp(64, 256 << 20));
        }
        for (name, key) in [("try_private", "bridge_protocol"), ("bridge_outgoing_retain", "outgoing_retain")]
        {
            if let Some(is_on) = self.section.take_flag(name)? {
                self.table.set(key, is_on);
            }
        }
        self.convert_notifications(&client_id)
    }

    fn convert_notifications(&mut self, client_id: &str) -> Result<(), LineError> {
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

    /// Returns the valid `topic` lines, and reports those whose effect changes.
    fn take_topics(&mut self, conversion: &mut Conversion) -> Vec<Mapping> {
        let parse = |line: Directive| {
            Some((conversion.or_note(Mapping::parse(&line), "its topics are not bridged")?, line))
        };
        let (lines, directives): (Vec<_>, Vec<_>) =
            self.section.take_all(&["topic"]).into_iter().filter_map(parse).unzip();
        for (line, directive) in lines.iter().zip(&directives) {
            if line.has_lower_incoming_exception(&lines) {
                let consequence = "its QoS may also apply to the incoming topics of a more specific line with a \
                                   lower QoS, so the broker may queue those during an outage";
                conversion.note(directive, consequence);
            }
        }
        lines
    }

    /// Converts the `topic` lines. `queues` is `None` if mosquitto discards the bridge's queue when it reconnects.
    fn convert_topics(
        &mut self,
        queues: Option<&Queues>,
        conversion: &mut Conversion,
    ) -> Result<(), LineError> {
        let lines = self.take_topics(conversion);
        if lines.is_empty() {
            return Err(self.connection.invalid("needs a valid `topic`"));
        }
        let mut entries = Vec::new();
        let mut omits_qos0 = false;
        for mapping in mappings::in_order(&lines) {
            conversion.mention_topic(&mapping.source(Direction::Out));
            let queue_keys = match queues.filter(|queues| mapping.qos > 0 || queues.keeps_qos0) {
                _ if !mapping.has(Direction::Out) => String::new(),
                None => ", queue = false".to_owned(),
                Some(queues) => {
                    omits_qos0 = !queues.keeps_qos0;
                    queues.limit_key(conversion)
                }
            };
            entries.push(format!("{{ {mapping}{queue_keys} }}"));
        }
        if omits_qos0 {
            self.table.set("queue_qos0", false);
        }
        self.table.set_list("topics", &entries);
        Ok(())
    }
}

/// Returns whether `host` is an endpoint of AWS IoT Core, such as `a1b2-ats.iot.eu-west-1.amazonaws.com`.
fn is_aws_iot(host: &str) -> bool {
    let host = host.to_ascii_lowercase();
    host.contains(".iot.")
        && [".amazonaws.com", ".amazonaws.com.cn", ".api.aws"].iter().any(|domain| host.ends_with(domain))
}
