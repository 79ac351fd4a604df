//! Parses the settings that the tables of links and bridges have in common.

use std::collections::BTreeMap;
use std::fs;
use std::net::Ipv6Addr;
use std::path::{Path, PathBuf};

use macula::Realm;
use macula::config::{Kind, Raw, Rule, Value, decoded, expanded};
use macula::pubsub::durable::WhenFull;
use macula_http::messaging::without_slashes;
use toml::Spanned;
use toml::de::{DeString, DeValue};

use crate::scope::QueueLimits;

/// Maximum size of the links file and of a password file.
const FILE_BYTES_MAX: u64 = 1024 * 1024;

/// A key and its value in a TOML table.
pub(crate) type Entry<'a, 'i> = (&'a Spanned<DeString<'i>>, &'a Spanned<DeValue<'i>>);

/// An error at a byte offset of the links file.
pub(crate) struct ParseError {
    pub(crate) at: usize,
    pub(crate) why: String,
}

impl ParseError {
    pub(crate) fn at<T>(item: &Spanned<T>, why: impl Into<String>) -> Self {
        Self { at: item.span().start, why: why.into() }
    }
}

pub(crate) const BACKLOG_BYTES_MAX: (&str, Kind) =
    ("backlog_bytes_max", Kind::Size { min: 1 << 16, max: 1 << 40 });

pub(crate) const WHEN_FULL: (&str, Kind) = ("when_full", Kind::Choice(&["refuse", "drop-oldest"]));

pub(crate) const REALM: Rule = Rule {
    expects: "a realm",
    check: |text| text.parse::<Realm>().map(drop).map_err(|error| error.to_string()),
};

/// Parses the part of a URL after its scheme into a host and a port.
pub(crate) fn parse_authority(rest: &str, default_port: u16) -> Option<(String, u16)> {
    let rest = rest.strip_suffix('/').unwrap_or(rest);
    let (host, port) = match rest.rsplit_once(':').filter(|(_, port)| !port.ends_with(']')) {
        Some((host, port)) => (host, port.parse().ok()?),
        None => (rest, default_port),
    };
    let host = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
    let is_name =
        |name: &str| !name.is_empty() && name.chars().all(|c| c.is_alphanumeric() || ".-_".contains(c));
    let (address, zone) = host.split_once('%').unwrap_or((host, "0"));
    let is_host = is_name(host) || address.parse::<Ipv6Addr>().is_ok() && is_name(zone);
    is_host.then(|| (host.into(), port))
}

/// Returns whether `text` may contain `user:password`, a URL, or later lines of the file after a missing
/// quote.
pub(crate) fn may_hold_password(text: &str) -> bool {
    text.contains([':', '@', '=', '\n'])
}

/// Describes a key that is not among the `known` keys of a table, such as "a link".
pub(crate) fn unknown_key(table: &str, known: &[&str], key: &str) -> String {
    let is_word = key.chars().all(|c| c.is_ascii_alphabetic() || "_-".contains(c));
    let quoted = if is_word { format!(" `{key}`") } else { String::new() };
    format!("unknown key{quoted}: {table} may have {}", known.join(", "))
}

/// Validates the value of one key.
pub(crate) fn field(key: &str, kind: Kind, value: &Spanned<DeValue<'_>>) -> Result<Value, String> {
    let text = |item: &Spanned<DeValue<'_>>| item.get_ref().as_str().map(String::from);
    let raw = match value.get_ref() {
        DeValue::Array(items) => items.iter().map(text).collect::<Option<Vec<_>>>().map(Raw::List),
        DeValue::Boolean(flag) => Some(Raw::Flag(*flag)),
        DeValue::Integer(number)
            if matches!(
                kind,
                Kind::Duration { .. } | Kind::Count { .. } | Kind::Size { .. } | Kind::Choice(_)
            ) =>
        {
            Some(Raw::Plain(number.to_string()))
        }
        one => one.as_str().map(|text| match kind {
            Kind::List { .. } => Raw::List(vec![text.into()]),
            _ => Raw::Text(text.into()),
        }),
    };
    let raw = raw.ok_or_else(|| format!("`{key}`: expected {}", kind.rule()))?;
    kind.read(&raw).map_err(|rule| match (key, &raw) {
        // The validation errors of these keys never quote the value.
        ("url" | "user" | "password_file", _) => format!("`{key}`: {rule}"),
        (_, Raw::Text(text) | Raw::Plain(text)) if !may_hold_password(text) => {
            format!("`{key}` is {raw}: {rule}")
        }
        (_, Raw::List(items)) if !items.iter().any(|item| may_hold_password(item)) => {
            format!("`{key}` is {raw}: {rule}")
        }
        _ => format!("`{key}`: expected {}", kind.rule()),
    })
}

/// Returns a warning if `key` of `table` is a duration without a unit that was probably meant in seconds.
pub(crate) fn unit_warning(
    table: &Spanned<DeValue<'_>>,
    key: &str,
    kind: Kind,
    default: Option<std::time::Duration>,
) -> Option<String> {
    let number = table.get_ref().get(key)?.get_ref().as_integer()?;
    let warning = kind.unit_warning(&Raw::Plain(number.to_string()), default)?;
    Some(format!("`{key}`: {warning}"))
}

/// The validated values of one table.
pub(crate) struct Values(pub(crate) BTreeMap<&'static str, Value>);

impl Values {
    /// Validates the entries of a table, such as "a link", against its `keys`.
    pub(crate) fn read(
        table: &str,
        keys: &[(&'static str, Kind)],
        entries: Vec<Entry<'_, '_>>,
    ) -> Result<Self, ParseError> {
        let mut values = BTreeMap::new();
        for (written, value) in entries {
            let Some(&(key, kind)) = keys.iter().find(|(key, _)| *key == &**written.get_ref()) else {
                let known: Vec<&str> = keys.iter().map(|(key, _)| *key).collect();
                return Err(ParseError::at(written, unknown_key(table, &known, written.get_ref())));
            };
            values.insert(key, field(key, kind, value).map_err(|why| ParseError::at(written, why))?);
        }
        Ok(Self(values))
    }

    pub(crate) fn text(&self, key: &str) -> Option<&str> {
        if let Some(Value::Text(text)) = self.0.get(key) { Some(text) } else { None }
    }

    /// Returns the items of a list, which were validated when it was read.
    pub(crate) fn all<T: std::str::FromStr>(&self, key: &str) -> Vec<T> {
        let Some(Value::List(items)) = self.0.get(key) else { return Vec::new() };
        items.iter().filter_map(|item| without_slashes(item).parse().ok()).collect()
    }

    /// Returns the path configured under `key`. Relative paths are resolved against the directory of `links_file`.
    pub(crate) fn path(&self, key: &str, links_file: &Path) -> Result<Option<PathBuf>, String> {
        let Some(written) = self.text(key) else { return Ok(None) };
        let directory = links_file.parent().unwrap_or(Path::new(""));
        let path = expanded(written)
            .map_err(|_| format!("`{key}`: `~` cannot be expanded: write the whole path"))?;
        let path = directory.join(path);
        let may_quote = match key {
            "password_file" => is_evidently_a_path(written, &path),
            _ => path.exists() || !may_hold_password(written),
        };
        if !may_quote {
            return Err(format!(
                "`{key}` names no file: write a path, absolute or relative to this file (the value is not shown, as it may be a password)"
            ));
        }
        Ok(Some(path))
    }

    pub(crate) fn queue_limits(&self) -> QueueLimits {
        let policy = |word| if word == "refuse" { WhenFull::Refuse } else { WhenFull::DropOldest };
        QueueLimits {
            bytes_max: match self.0.get(BACKLOG_BYTES_MAX.0) {
                Some(Value::Count(bytes)) => Some(*bytes),
                _ => None,
            },
            when_full: self.text(WHEN_FULL.0).map(policy),
            is_acknowledged_only: false,
        }
    }

    /// Returns a prefix with its trailing dot, or an empty string.
    pub(crate) fn prefix(&self, key: &str) -> String {
        self.text(key).map(|prefix| format!("{}.", without_slashes(prefix))).unwrap_or_default()
    }
}

/// Returns the first line of a file.
pub(crate) fn read_password(path: &Path) -> Result<String, String> {
    let text = text_of(path)?;
    match text.split(['\r', '\n']).next() {
        Some(password) if !password.is_empty() => Ok(password.to_owned()),
        _ => Err(format!("{}: its first line is empty: write the password there", path.display())),
    }
}

pub(crate) fn text_of(path: &Path) -> Result<String, String> {
    let failed = |error: &dyn std::fmt::Display| format!("{} cannot be read: {error}", path.display());
    if fs::metadata(path).map_err(|error| failed(&error))?.len() > FILE_BYTES_MAX {
        return Err(failed(&format!("it has more than {FILE_BYTES_MAX} bytes")));
    }
    let bytes = fs::read(path).map_err(|error| failed(&error))?;
    let text = decoded(&bytes).map_err(|error| failed(&error))?;
    // Some editors end lines with a bare carriage return.
    Ok(if text.contains('\n') { text.into_owned() } else { text.replace('\r', "\n") })
}

/// Returns whether the value of `password_file` is clearly a path rather than the password itself.
fn is_evidently_a_path(written: &str, path: &Path) -> bool {
    let has_directory = written.contains('/') && path.parent().is_some_and(Path::is_dir);
    let ending = written.rsplit(['.', '-', '_']).next().unwrap_or_default();
    path.exists() || has_directory || ["password", "passwd", "pass", "pw", "secret", "txt"].contains(&ending)
}
