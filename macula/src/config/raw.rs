//! The raw configuration: what the sources say, before it is checked.

use std::fmt::Display;
use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::error::{ConfigError, Origin};
use super::hint::nearest;
use super::path::expanded;
use super::schema::{KEYS, SECTIONS};
use super::text::decoded;
use super::value::{Raw, without_quotes};
use super::variable::{PREFIX, Variable, understand};
use super::{Config, ConfigErrors, key_index};

/// Larger configuration files are refused unread, in bytes.
const FILE_BYTES_MAX: u64 = 1024 * 1024;

/// Most errors of syntax that are reported of a file. Each wrong character may be one, and each message may quote its whole line.
const SYNTAX_ERRORS_MAX: usize = 16;

/// What files, the environment and the program say, one on top of the other.
///
/// Whatever the order of the calls, the program wins over the environment, the environment over files, and of
/// two files the one read later. Nothing fails before [`RawConfig::build`], which reports everything at once.
///
/// ```
/// use macula::config::RawConfig;
///
/// let config = RawConfig::new()
///     .text("macula.toml", "[node]\nname = \"edge\"\n[rpc]\ndefault_timeout = \"2s\"\n")
///     .env_from([("MACULA_NODE_NAME".to_string(), "edge-7".to_string())])
///     .set("node.address", "127.0.0.1:0")
///     .build()?;
/// assert_eq!(config.node.name, "edge-7");
/// assert_eq!(config.entry("node.name")?.origin.to_string(), "environment variable MACULA_NODE_NAME");
/// assert_eq!(config.entry("rpc.default_timeout")?.origin.to_string(), "macula.toml:4");
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
pub struct RawConfig {
    /// One for each of [`KEYS`].
    values: Vec<Option<(Raw, Origin)>>,
    errors: Vec<ConfigError>,
    warnings: Vec<String>,
}

impl Default for RawConfig {
    fn default() -> Self {
        Self::new()
    }
}

impl RawConfig {
    /// Nothing but defaults.
    pub fn new() -> Self {
        Self { values: vec![None; KEYS.len()], errors: vec![], warnings: vec![] }
    }

    /// Reads a TOML file, in UTF-8, or in UTF-16 with a byte-order mark. `~` at the beginning of its path is the home directory.
    pub fn file(mut self, path: impl AsRef<Path>) -> Self {
        let path = path.as_ref();
        let found = path.to_str().map_or_else(|| Ok(path.into()), expanded);
        match found.and_then(|found| Ok((read_text(&found)?, found))) {
            Ok((text, found)) => self.text(found, &text),
            Err(cause) => {
                self.errors.push(ConfigError::Unreadable { path: path.into(), cause });
                self
            }
        }
    }

    /// Reads TOML that is already in memory; `path` is what messages call it, and relative paths in it are beside that.
    pub fn text(mut self, path: impl Into<PathBuf>, text: &str) -> Self {
        let path = Arc::new(path.into());
        let origin = |at: usize| Origin::File { path: path.clone(), line: line_of(text, at) };
        let (table, errors) = parse_toml(text);
        let line = |error: &toml::de::Error| line_of(text, error.span().map_or(0, |span| span.start));
        let unreadable: Vec<usize> = errors.iter().map(line).collect();
        self.errors.extend(errors.iter().zip(&unreadable).map(|(error, line)| ConfigError::Syntax {
            origin: Origin::File { path: path.clone(), line: *line },
            cause: explained(error.message(), text.lines().nth(line - 1).unwrap_or_default()),
        }));
        // Below a section that cannot be read nobody knows whose keys there are.
        let is_section =
            |line: &usize| text.lines().nth(line - 1).is_none_or(|line| line.trim().starts_with('['));
        if unreadable.len() == SYNTAX_ERRORS_MAX || unreadable.iter().any(is_section) {
            return self;
        }
        for (section, content) in table.get_ref() {
            let DeValue::Table(fields) = content.get_ref() else {
                if !unreadable.contains(&line_of(text, section.span().start)) {
                    self.assign(section.get_ref(), raw(content.get_ref()), origin(section.span().start));
                }
                continue;
            };
            if fields.is_empty() {
                self.check_section(section.get_ref(), &origin(section.span().start));
            }
            for (field, value) in fields {
                let name = format!("{}.{}", section.get_ref(), field.get_ref());
                if !unreadable.contains(&line_of(text, field.span().start)) {
                    self.assign(&name, raw(value.get_ref()), origin(field.span().start));
                }
            }
        }
        self
    }

    /// Takes the process's own environment.
    pub fn env(mut self) -> Self {
        let mut readable = vec![];
        for (name, value) in std::env::vars_os() {
            let Some(name) = name.to_str().filter(|name| name.starts_with(PREFIX)) else { continue };
            match value.into_string() {
                Ok(value) => readable.push((name.to_owned(), value)),
                Err(_) => {
                    self.warnings.push(format!("environment variable {name} is ignored: it is not UTF-8"));
                }
            }
        }
        self.env_from(readable)
    }

    /// Takes environment variables. One that is empty, or holds nothing but blanks and quotes, counts as not set. Where two set one key
    /// to different values, that is warned of: `MACULA_SEEDS` wins over `MACULA_BOOTSTRAP_SEEDS`.
    ///
    /// A variable that is a mistyped key, or one without its section, is an error: `MACULA_CA_FILE` names
    /// `MACULA_QUIC_CA_FILE`. Others that begin like ours are only warned of, and those that container platforms set by
    /// themselves (`MACULA_SERVICE_HOST`) are theirs.
    pub fn env_from(mut self, variables: impl IntoIterator<Item = (String, String)>) -> Self {
        let is_set = |value: &str| !matches!(from_text(value), Raw::Plain(text) if text.trim().is_empty());
        let mut variables: Vec<_> =
            variables.into_iter().filter(|(name, value)| name.starts_with(PREFIX) && is_set(value)).collect();
        variables.sort();
        for (name, value) in variables {
            let origin = Origin::Env(name.clone());
            match understand(&name, &value) {
                Variable::Sets(key) => self.assign(key, Raw::Plain(value), origin),
                Variable::Mistaken(meant) => {
                    self.errors.push(ConfigError::Unknown { key: name, origin, hint: Some(meant) });
                }
                Variable::Odd(meant) => {
                    let hint = meant.map(|meant| format!("; {meant} is one")).unwrap_or_default();
                    self.warnings.push(format!("environment variable {name} is ignored: it is no key{hint}"));
                }
                Variable::Others => {}
            }
        }
        self
    }

    /// Sets a key from the program: a builder, or the command line.
    pub fn set(mut self, key: &str, value: impl Into<Raw>) -> Self {
        self.assign(key, value.into(), Origin::Program);
        self
    }

    /// Sets a key that holds a list.
    pub fn set_list(mut self, key: &str, items: impl IntoIterator<Item: Display>) -> Self {
        let items = items.into_iter().map(|item| item.to_string()).collect();
        self.assign(key, Raw::List(items), Origin::Program);
        self
    }

    /// Checks everything.
    ///
    /// # Errors
    /// All that is wrong, not just the first; of a file that is no TOML, at most 16 errors.
    pub fn build(self) -> Result<Config, ConfigErrors> {
        let (config, errors) = self.resolve();
        if errors.is_empty() { Ok(config) } else { Err(ConfigErrors(errors)) }
    }

    /// The configuration, with defaults in the place of what is wrong, and all that is.
    pub(crate) fn resolve(self) -> (Config, Vec<ConfigError>) {
        Config::from_raw(self.values, self.errors, self.warnings)
    }

    /// Warns of an empty section that does not exist. One with keys is an error for each of them.
    fn check_section(&mut self, name: &str, origin: &Origin) {
        let known = SECTIONS.iter().map(|(section, _)| *section);
        if known.clone().any(|section| section == name) {
            return;
        }
        let meant = nearest(name, known).map(|section| format!("; did you mean `[{section}]`?"));
        self.warnings.push(format!("{origin}: there is no section `[{name}]`{}", meant.unwrap_or_default()));
    }

    fn assign(&mut self, name: &str, raw: Raw, origin: Origin) {
        let Some(at) = key_index(name) else {
            let hint = nearest(name, KEYS.iter().map(|key| key.name)).map(String::from);
            self.errors.push(ConfigError::Unknown { key: name.into(), origin, hint });
            return;
        };
        let key = &KEYS[at];
        let slot = &mut self.values[at];
        if let (Some((hidden, Origin::Env(first))), Origin::Env(second)) = (&*slot, &origin)
            && first != second
            && key.read(hidden) != key.read(&raw)
        {
            self.warnings.push(format!(
                "environment variable {first} is ignored: {second} sets `{name}` too, and to something else; keep one of them"
            ));
        }
        if slot.as_ref().is_none_or(|(_, present)| rank(present) <= rank(&origin)) {
            *slot = Some((raw, origin));
        }
    }
}

/// Which source wins over which.
fn rank(origin: &Origin) -> u8 {
    match origin {
        Origin::Default => 0,
        Origin::File { .. } => 1,
        Origin::Env(_) => 2,
        Origin::Program => 3,
        Origin::Runtime | Origin::Certificate => 4,
    }
}

/// A text file as people save it.
pub(crate) fn read_text(path: &Path) -> Result<String, String> {
    let mut bytes = vec![];
    let file = File::open(path).map_err(|error| error.to_string())?;
    file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes).map_err(|error| error.to_string())?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(format!("it has more than {FILE_BYTES_MAX} bytes"));
    }
    let text = decoded(&bytes).map_err(|error| error.to_string())?;
    // Carriage returns alone end the lines of some editors.
    Ok(if text.contains('\n') { text.into_owned() } else { text.replace('\r', "\n") })
}

/// What can be read of a text, and the first errors.
pub(crate) fn parse_toml(text: &str) -> (Spanned<DeTable<'_>>, Vec<toml::de::Error>) {
    let (table, mut errors) = DeTable::parse_recoverable(text);
    errors.truncate(SYNTAX_ERRORS_MAX);
    (table, errors)
}

fn line_of(text: &str, at: usize) -> usize {
    1 + text.bytes().take(at).filter(|byte| *byte == b'\n').count()
}

/// What the parser says about a line, and what to do.
pub(crate) fn explained(says: &str, line: &str) -> String {
    if says == "duplicate key" {
        let advice = match line.trim_start().starts_with('[') {
            true => "the section begins further up: put its keys there",
            false => "the key is set further up: keep one of the two lines",
        };
        return format!("{says}; {advice}");
    }
    let is_odd = |c: &char| c.is_whitespace() && !matches!(c, ' ' | '\t' | '\r');
    if let Some(blank) = line.chars().find(is_odd) {
        return format!(
            "{says}; there is a blank that TOML does not know ({}): type it anew",
            blank.escape_unicode()
        );
    }
    as_toml(line).map_or_else(|| says.into(), |value| format!("{says}; write it as {value}"))
}

/// The value of a line as TOML has it, if it is one without quotes, or with those of a word processor.
fn as_toml(line: &str) -> Option<String> {
    let (_, value) = line.split_once('=')?;
    let written = value.split('#').next()?.trim();
    let value = written.trim_matches(['"', '\'', '“', '”', '„', '‘', '’']);
    // Else something else is wrong with the line.
    let is_at_fault = DeTable::parse(&format!("value = {written}")).is_err();
    let is_one = is_at_fault && !value.is_empty() && !value.contains(['[', '{', '"', '=']);
    is_one.then(|| match &*value.to_ascii_lowercase() {
        flag @ ("true" | "false") => flag.into(),
        _ => format!("{value:?}"),
    })
}

/// Text without a type. Whoever writes a value as in a file, with quotes or brackets, is understood as well.
pub(super) fn from_text(text: &str) -> Raw {
    let bare = text.trim();
    if !bare.starts_with(['"', '\'', '[']) {
        return Raw::Plain(text.into());
    }
    let line = format!("value = {bare}");
    let parsed = DeTable::parse(&line).ok().filter(|table| table.get_ref().len() == 1);
    match parsed.and_then(|table| table.get_ref().get("value").map(|value| raw(value.get_ref()))) {
        Some(Raw::List(items)) => Raw::List(items),
        // The quotes were the shell's business, or a compose file's: they make no type.
        Some(Raw::Text(text)) => Raw::Plain(text),
        _ => Raw::Plain(without_quotes(bare).into()),
    }
}

fn raw(value: &DeValue<'_>) -> Raw {
    match value {
        DeValue::String(text) => Raw::Text(text.clone().into_owned()),
        DeValue::Integer(number) => i64::from_str_radix(number.as_str(), number.radix())
            .map_or_else(|_| Raw::Unusable(number.to_string()), Raw::Integer),
        DeValue::Array(items) => items
            .iter()
            .map(|item| item.get_ref().as_str().map(String::from))
            .collect::<Option<_>>()
            .map_or_else(|| Raw::Unusable("a list with something else than text in it".into()), Raw::List),
        DeValue::Boolean(flag) => Raw::Flag(*flag),
        DeValue::Float(number) => Raw::Unusable(number.to_string()),
        DeValue::Datetime(date) => Raw::Unusable(date.to_string()),
        DeValue::Table(_) => Raw::Unusable("a table".into()),
    }
}
