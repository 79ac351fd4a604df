//! The definition of a configuration key.

use toml::de::{DeTable, DeValue};

use crate::value::{Kind, Raw, Value, without_quotes};

/// The definition of a configuration key.
#[derive(Clone, Copy, Debug)]
pub struct Key {
    /// The full name, including the section, such as `quic.idle_timeout`.
    pub name: &'static str,
    /// The type and range of valid values.
    pub kind: Kind,
    /// The default in environment variable syntax, or `None` if the key is optional.
    pub default: Option<&'static str>,
    /// The documentation, in Markdown.
    pub doc: &'static str,
    /// Whether the key can be changed while the node runs.
    pub change: Change,
}

/// Whether a key can be changed while the node runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// A change takes effect immediately.
    Live,
    /// A change requires a restart, for the given reason.
    Restart(&'static str),
}

impl Key {
    /// Returns the name of the key's environment variable, such as `MACULA_QUIC_IDLE_TIMEOUT`.
    pub fn env(&self) -> String {
        format!("MACULA_{}", self.name.replace('.', "_").to_ascii_uppercase())
    }

    /// Returns the name of the key's section.
    pub fn section(&self) -> &'static str {
        self.name.split_once('.').map_or(self.name, |(section, _)| section)
    }

    /// Returns the key's name without its section.
    pub fn field(&self) -> &'static str {
        self.name.split_once('.').map_or(self.name, |(_, field)| field)
    }

    /// Parses a value, or describes the rule that it violates. Empty untyped text unsets an optional key.
    pub(crate) fn read(&self, raw: &Raw) -> Result<Value, String> {
        let Raw::Plain(text) = raw else { return self.kind.read(raw) };
        match from_text(text) {
            Raw::Plain(text) if text.trim().is_empty() && self.default.is_none() => Ok(Value::Unset),
            raw => self.kind.read(&raw),
        }
    }

    /// Returns a warning if `raw` is a duration without a unit that was probably meant in seconds.
    ///
    /// ```
    /// use macula_config::{KEYS, Raw};
    ///
    /// let timeout = KEYS.iter().find(|key| key.name == "rpc.default_timeout").unwrap();
    /// let warning = timeout.unit_warning(&Raw::from("10"));
    /// assert_eq!(warning.unwrap(), "10 without a unit is 10ms; write 10s for seconds");
    /// assert_eq!(timeout.unit_warning(&Raw::from("10ms")), None);
    /// ```
    pub fn unit_warning(&self, raw: &Raw) -> Option<String> {
        let default = match self.default_value() {
            Value::Duration(default) => Some(default),
            _ => None,
        };
        match raw {
            Raw::Plain(text) => self.kind.unit_warning(&from_text(text), default),
            raw => self.kind.unit_warning(raw, default),
        }
    }

    /// Returns the parsed default.
    pub fn default_value(&self) -> Value {
        let Some(default) = self.default else { return Value::Unset };
        self.read(&Raw::Plain(default.into())).expect("every default is valid for its key")
    }
}

/// Interprets untyped text, also accepting TOML syntax for quoted strings and lists.
pub(crate) fn from_text(text: &str) -> Raw {
    let bare = text.trim();
    if !bare.starts_with(['"', '\'', '[']) {
        return Raw::Plain(text.into());
    }
    let line = format!("value = {bare}");
    let parsed = DeTable::parse(&line).ok().filter(|table| table.get_ref().len() == 1);
    match parsed.and_then(|table| table.get_ref().get("value").map(|value| raw(value.get_ref()))) {
        Some(Raw::List(items)) => Raw::List(items),
        // Quotes left over from a shell or Compose file do not make the value a string.
        Some(Raw::Text(text)) => Raw::Plain(text),
        _ => Raw::Plain(without_quotes(bare).into()),
    }
}

pub(crate) fn raw(value: &DeValue<'_>) -> Raw {
    match value {
        DeValue::String(text) => Raw::Text(text.clone().into_owned()),
        DeValue::Integer(number) => i64::from_str_radix(number.as_str(), number.radix())
            .map_or_else(|_| Raw::Unusable(number.to_string()), Raw::Integer),
        DeValue::Array(items) => items
            .iter()
            .map(|item| item.get_ref().as_str().map(String::from))
            .collect::<Option<_>>()
            .map_or_else(|| Raw::Unusable("a list with items that are not strings".into()), Raw::List),
        DeValue::Boolean(flag) => Raw::Flag(*flag),
        DeValue::Float(number) => Raw::Unusable(number.to_string()),
        DeValue::Datetime(date) => Raw::Unusable(date.to_string()),
        DeValue::Table(_) => Raw::Unusable("a table".into()),
    }
}
