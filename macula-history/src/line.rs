//! Formats readings as InfluxDB line protocol.
//!
//! The databases that read this format differ in their escapes. Only those that all of them understand are used.

use std::collections::{HashMap, HashSet};
use std::fmt::Write as _;

use macula_proto::{PublicationTime, UnixMillis, spelling};
use serde_json::Value;

/// Maximum size of a payload that is exported, which is InfluxDB's limit for a string.
const PAYLOAD_BYTES_MAX: usize = 64 * 1024;

/// Maximum number of fields of a JSON payload. A larger one is a document rather than a reading, and is exported as text.
const FIELDS_MAX: usize = 256;

/// Maximum length of a field's name.
const NAME_BYTES_MAX: usize = 127;

/// Minimum number of topics whose latest times are remembered.
const TOPICS_MIN: usize = 20_000;

const EARLIEST_MS: u64 = UnixMillis::PLAUSIBLE_MIN.0;

/// Maximum time by which an uncertain reading may follow its append. VictoriaMetrics ignores one that is two days ahead.
const AHEAD_MS_MAX: u64 = 86_400_000;

/// The names of the tags and of the writer's own fields, and those that a database reserves.
const RESERVED: [&str; 15] = [
    "site",
    "topic",
    "repeat",
    "text",
    "payload_bytes",
    "time_uncertain",
    "time_given_ms",
    "time",
    "timestamp",
    "_time",
    "_field",
    "_measurement",
    "_value",
    "_start",
    "_stop",
];

/// Suffix reserved for fields that hold a JSON string.
const TEXT_SUFFIX: &str = "_text";

/// Formats the messages of one log, in their order.
///
/// The site and the topic become tags, and the members of a JSON payload fields. Readings of one topic and millisecond get the
/// tag `repeat` from the second on, so that none replaces another.
///
/// ```
/// use macula::pubsub::{PublicationTime, UnixMillis};
/// use macula_history::LineWriter;
///
/// let mut writer = LineWriter::new("readings", "sites");
/// let appended = UnixMillis(1_800_000_060_000);
/// let time = PublicationTime::uncertain(UnixMillis(1_800_000_000_000));
/// assert_eq!(
///     writer.line("sites.van.meter.hall", time, appended, br#"{"power":{"l1":7.5}}"#),
///     "readings,site=van,topic=meter/hall power_l1=7.5,time_uncertain=true 1800000000000000000\n"
/// );
/// ```
#[derive(Debug)]
pub struct LineWriter {
    measurement: String,
    prefix: String,
    /// For each topic, the time of its latest reading and the number of earlier ones with that time.
    latest: HashMap<String, (u64, u32)>,
    /// The former content of `latest`, from when it was full.
    older: HashMap<String, (u64, u32)>,
}

impl LineWriter {
    /// Creates a writer for the topics of a fleet whose `scope.prefix` is `prefix`.
    pub fn new(measurement: &str, prefix: &str) -> Self {
        Self {
            // Not all databases unescape an equals sign in a measurement.
            measurement: escape_name(&measurement.replace('=', "_")),
            prefix: format!("{}.", spelling::canonical(prefix)),
            latest: HashMap::new(),
            older: HashMap::new(),
        }
    }

    /// Returns the line for a message, with its line break. The topic may have either spelling.
    ///
    /// Databases silently ignore a time far from the present. If an uncertain `time` is impossible, the line therefore has that at
    /// which the log has `appended` the message.
    pub fn line(
        &mut self,
        topic: &str,
        time: PublicationTime,
        appended: UnixMillis,
        payload: &[u8],
    ) -> String {
        let possible = EARLIEST_MS..=appended.0.saturating_add(AHEAD_MS_MAX);
        let is_replaced = time.is_uncertain && !possible.contains(&time.at.0) && appended.0 >= EARLIEST_MS;
        let time_ms = if is_replaced { appended.0 } else { time.at.0 };
        let topic = spelling::canonical(topic);
        let mut line = self.measurement.clone();
        // Replaced times may alternate with others, so they are counted apart.
        let repeat = self.count_repeat(format!("{}{topic}", u8::from(is_replaced)), time_ms);
        if repeat > 0 {
            let _ = write!(line, ",repeat={repeat}");
        }
        let (site, local) =
            topic.strip_prefix(&self.prefix).and_then(|rest| rest.split_once('.')).unwrap_or(("", &topic));
        for (tag, value) in
            [("site", spelling::level(site).into_owned()), ("topic", spelling::to_mqtt(local))]
        {
            if !value.is_empty() {
                let _ = write!(line, ",{tag}={}", escape_name(&value));
            }
        }
        let mut fields = fields_of(payload);
        fields.extend(time.is_uncertain.then(|| "time_uncertain=true".into()));
        fields.extend(is_replaced.then(|| format!("time_given_ms={}", time.at.0)));
        let _ = writeln!(line, " {} {}", fields.join(","), u128::from(time_ms) * 1_000_000);
        line
    }

    fn count_repeat(&mut self, topic: String, time_ms: u64) -> u32 {
        let previous = self.latest.get(&topic).or_else(|| self.older.get(&topic));
        let repeat =
            previous.filter(|(at, _)| *at == time_ms).map_or(0, |(_, repeat)| repeat.saturating_add(1));
        if self.latest.len() >= TOPICS_MIN {
            self.older = std::mem::take(&mut self.latest);
        }
        self.latest.insert(topic, (time_ms, repeat));
        repeat
    }
}

/// Returns at least one field. A name never has two types, or one device could make a database refuse the others' readings.
fn fields_of(payload: &[u8]) -> Vec<String> {
    let text =
        str::from_utf8(payload).ok().filter(|text| !text.is_empty() && text.len() <= PAYLOAD_BYTES_MAX);
    let Some(text) = text.map(|text| text.trim_start_matches('\u{feff}')) else {
        return vec![format!("payload_bytes={}i", payload.len())];
    };
    let text = match serde_json::from_str(text) {
        Ok(Value::String(quoted)) => quoted,
        Ok(value @ (Value::Object(_) | Value::Array(_))) => {
            let mut fields = Fields::default();
            if fields.add("", &value).is_some() && !fields.written.is_empty() {
                return fields.written;
            }
            text.to_owned()
        }
        _ => text.to_owned(),
    };
    let mut fields: Vec<_> =
        meaning(&text).map(|number| format!("value={}", float(number))).into_iter().collect();
    fields.extend(number(&text).is_none().then(|| format!("text={}", quote(&text))));
    fields
}

fn number(text: &str) -> Option<f64> {
    text.trim().parse().ok().filter(|number: &f64| number.is_finite())
}

/// Returns the number that a text spells, or 1 or 0 for the state of a switch.
fn meaning(text: &str) -> Option<f64> {
    match text.trim().to_ascii_lowercase().as_str() {
        "on" | "true" => Some(1.0),
        "off" | "false" => Some(0.0),
        _ => number(text),
    }
}

/// The fields of a JSON payload.
#[derive(Default)]
struct Fields {
    written: Vec<String>,
    names: HashSet<String>,
}

impl Fields {
    /// Adds a value and its members, and returns `None` if that exceeds a limit.
    fn add(&mut self, name: &str, value: &Value) -> Option<()> {
        if name.len() > NAME_BYTES_MAX {
            return None;
        }
        let nested =
            |member: &str| if name.is_empty() { member.to_owned() } else { format!("{name}_{member}") };
        match value {
            Value::Null => {}
            Value::Object(members) => {
                members.iter().try_for_each(|(member, value)| self.add(&nested(member), value))?;
            }
            Value::Array(items) => {
                items
                    .iter()
                    .enumerate()
                    .try_for_each(|(index, item)| self.add(&nested(&index.to_string()), item))?;
            }
            Value::Bool(flag) => self.push(name, "", &float(u8::from(*flag).into())),
            // A device may write the same member as 21 and as 21.5.
            Value::Number(number) => self.push(name, "", &float(number.as_f64()?)),
            Value::String(text) => {
                if let Some(number) = meaning(text) {
                    self.push(name, "", &float(number));
                }
                self.push(name, TEXT_SUFFIX, &quote(text));
            }
        }
        (self.written.len() <= FIELDS_MAX).then_some(())
    }

    fn push(&mut self, name: &str, suffix: &str, value: &str) {
        let mut name = name.to_owned();
        let is_reserved =
            |name: &str| name.is_empty() || name.ends_with(TEXT_SUFFIX) || RESERVED.contains(&name);
        while (suffix.is_empty() && is_reserved(&name)) || !self.names.insert(format!("{name}{suffix}")) {
            name.push('_');
        }
        self.written.push(format!("{}{suffix}={value}", escape_name(&name)));
    }
}

fn float(number: f64) -> String {
    if number == 0.0 || (1e-6..1e18).contains(&number.abs()) {
        number.to_string()
    } else {
        format!("{number:e}")
    }
}

/// Escapes a measurement, a tag or the name of a field. Characters without a portable escape are percent-encoded.
fn escape_name(name: &str) -> String {
    let mut escaped = String::with_capacity(name.len());
    for (at, character) in name.char_indices() {
        match character {
            '%' if name
                .as_bytes()
                .get(at + 1..at + 3)
                .is_some_and(|it| it.iter().all(u8::is_ascii_hexdigit)) =>
            {
                escaped.push_str("%25");
            }
            ',' | '=' | ' ' => escaped.extend(['\\', character]),
            '\\' | '"' | '\0'..='\x1f' | '\x7f' => _ = write!(escaped, "%{:02X}", u32::from(character)),
            _ => escaped.push(character),
        }
    }
    escaped
}

/// Quotes a string. A line break would end the line for some databases, so it is stored as `\n` or `\r`.
fn quote(text: &str) -> String {
    let mut quoted = String::from('"');
    for character in text.chars() {
        match character {
            '"' | '\\' => quoted.extend(['\\', character]),
            '\n' => quoted.push_str(r"\\n"),
            '\r' => quoted.push_str(r"\\r"),
            _ => quoted.push(character),
        }
    }
    quoted + "\""
}

#[cfg(test)]
#[path = "line_test.rs"]
mod tests;
