//! Collects unvalidated values from files, the environment and the program.

pub(crate) mod encoding;
mod env;
pub(crate) mod file;
pub(crate) mod path;
pub(crate) mod versioned;

use std::fmt::Display;
use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use toml::Spanned;
use toml::de::{DeTable, DeValue};

use self::encoding::decoded;
use self::env::{PREFIX, Variable, classify};
use self::file::SourceFile;
use self::path::expanded;
use crate::data_dir::BaseDirs;
use crate::error::{ConfigError, Origin};
use crate::hint::nearest;
use crate::schema::key::{from_text, raw};
use crate::schema::{KEYS, SECTIONS, key_index};
use crate::value::Raw;
use crate::{Config, ConfigErrors};

/// Maximum size of a configuration file.
const FILE_BYTES_MAX: u64 = 1024 * 1024;

/// Maximum number of syntax errors reported per file. Every bad character can cause one, and each may quote a
/// whole line.
const SYNTAX_ERRORS_MAX: usize = 16;

/// A builder that layers values from files, the environment and the program.
///
/// Regardless of the order of calls, the program overrides the environment, and the environment overrides
/// files. A later file overrides an earlier one. Errors are collected, and [`RawConfig::build`] reports them
/// together.
///
/// ```
/// use macula_config::RawConfig;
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
    /// One slot per entry of [`KEYS`].
    values: Vec<Option<(Raw, Origin)>>,
    errors: Vec<ConfigError>,
    warnings: Vec<String>,
    files: Vec<SourceFile>,
}

impl Default for RawConfig {
    fn default() -> Self {
        Self::new()
    }
}

impl RawConfig {
    /// Creates a builder with no values set.
    pub fn new() -> Self {
        Self { values: vec![None; KEYS.len()], errors: vec![], warnings: vec![], files: vec![] }
    }

    /// Reads a TOML file encoded in UTF-8, or in UTF-16 with a byte-order mark. A leading `~` in `path` is
    /// expanded.
    pub fn file(self, path: impl AsRef<Path>) -> Self {
        self.file_in(path.as_ref(), &BaseDirs::from_environment())
    }

    fn file_in(mut self, path: &Path, dirs: &BaseDirs) -> Self {
        let found = path.to_str().map_or_else(|| Ok(path.into()), expanded);
        match found.and_then(|found| Ok((read_text(&found)?, found))) {
            Ok((text, found)) => {
                let mut config = self.text(&found, &text);
                let file = SourceFile::new(found, text, dirs);
                if let Some(location) = &file.lost_location {
                    config = config.text(&file.path, location);
                }
                config.files.push(file);
                config
            }
            Err(cause) => {
                self.errors.push(ConfigError::Unreadable { path: path.into(), cause });
                self
            }
        }
    }

    /// Reads TOML from a string. `path` names the source in errors, and is the base for relative paths in it.
    pub fn text(mut self, path: impl Into<PathBuf>, text: &str) -> Self {
        let path = Arc::new(path.into());
        let text = &*versioned::unmarked(text);
        let origin = |at: usize| Origin::File { path: path.clone(), line: line_of(text, at) };
        let (table, errors) = parse_toml(text);
        let line = |error: &toml::de::Error| line_of(text, error.span().map_or(0, |span| span.start));
        let unreadable: Vec<usize> = errors.iter().map(line).collect();
        self.errors.extend(errors.iter().zip(&unreadable).map(|(error, line)| ConfigError::Syntax {
            origin: Origin::File { path: path.clone(), line: *line },
            cause: explain_toml_error(error.message(), text.lines().nth(line - 1).unwrap_or_default()),
        }));
        // After an invalid section header, keys cannot be attributed to a section.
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

    /// Reads the environment of the current process; see [`env_from`](Self::env_from).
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

    /// Reads the given environment variables.
    ///
    /// A variable that is empty or contains only whitespace and quotes is treated as unset. If `MACULA_SEEDS`
    /// and `MACULA_BOOTSTRAP_SEEDS` differ, the former is used and a warning is recorded.
    ///
    /// A misspelled key or a key without its section is an error, such as `MACULA_CA_FILE` for
    /// `MACULA_QUIC_CA_FILE`. Other variables that start with `MACULA_` cause a warning. Those generated by
    /// container platforms, such as `MACULA_SERVICE_HOST`, are ignored.
    pub fn env_from(mut self, variables: impl IntoIterator<Item = (String, String)>) -> Self {
        let is_set = |value: &str| !matches!(from_text(value), Raw::Plain(text) if text.trim().is_empty());
        let mut variables: Vec<_> =
            variables.into_iter().filter(|(name, value)| name.starts_with(PREFIX) && is_set(value)).collect();
        variables.sort();
        for (name, value) in variables {
            let origin = Origin::Env(name.clone());
            match classify(&name, &value) {
                Variable::Sets(key) => self.assign(key, Raw::Plain(value), origin),
                Variable::Misspelled(suggestion) => {
                    self.errors.push(ConfigError::Unknown { key: name, origin, hint: Some(suggestion) });
                }
                Variable::Suspicious(suggestion) => {
                    let hint = suggestion
                        .map(|suggestion| format!("; did you mean {suggestion}?"))
                        .unwrap_or_default();
                    self.warnings.push(format!(
                        "environment variable {name} is ignored: it is not a configuration key{hint}"
                    ));
                }
                Variable::Foreign => {}
            }
        }
        self
    }

    /// Sets a key on behalf of the program, overriding files and the environment.
    pub fn set(mut self, key: &str, value: impl Into<Raw>) -> Self {
        self.assign(key, value.into(), Origin::Program);
        self
    }

    /// Like [`set`](Self::set), for a key whose value is a list.
    pub fn set_list(mut self, key: &str, items: impl IntoIterator<Item: Display>) -> Self {
        let items = items.into_iter().map(|item| item.to_string()).collect();
        self.assign(key, Raw::List(items), Origin::Program);
        self
    }

    /// Validates all values and returns the configuration.
    ///
    /// # Errors
    /// Returns all errors, including at most 16 syntax errors per file.
    pub fn build(self) -> Result<Config, ConfigErrors> {
        let (config, errors) = self.resolve();
        if errors.is_empty() { Ok(config) } else { Err(ConfigErrors(errors)) }
    }

    /// Like [`build`](Self::build), but also returns a configuration if there are errors, with the default in
    /// place of each invalid value.
    pub(crate) fn resolve(self) -> (Config, Vec<ConfigError>) {
        Config::from_raw(self.values, self.files, self.errors, self.warnings)
    }

    /// Warns about an empty unknown section. In a non-empty one, each key is already an error.
    fn check_section(&mut self, name: &str, origin: &Origin) {
        let sections = SECTIONS.iter().map(|(section, _)| *section);
        if sections.clone().any(|section| section == name) {
            return;
        }
        let suggestion = nearest(name, sections).map(|section| format!("; did you mean `[{section}]`?"));
        self.warnings
            .push(format!("{origin}: there is no section `[{name}]`{}", suggestion.unwrap_or_default()));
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
                "environment variable {first} is ignored: {second} sets `{name}` to a different value; remove one of them"
            ));
        }
        if slot.as_ref().is_none_or(|(_, present)| rank(present) <= rank(&origin)) {
            *slot = Some((raw, origin));
        }
    }
}

/// Returns the precedence of a source. A higher rank overrides a lower one.
fn rank(origin: &Origin) -> u8 {
    match origin {
        Origin::Default => 0,
        Origin::File { .. } => 1,
        Origin::Env(_) => 2,
        Origin::Program => 3,
        Origin::Saved | Origin::Runtime | Origin::Certificate => 4,
    }
}

/// Reads a text file of up to 1 MiB in any encoding that [`decoded`] accepts.
///
/// # Errors
/// Returns a message if the file is unreadable, too large or not text.
pub(crate) fn read_text(path: &Path) -> Result<String, String> {
    let mut bytes = vec![];
    let file = File::open(path).map_err(|error| error.to_string())?;
    file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes).map_err(|error| error.to_string())?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(format!("it has more than {FILE_BYTES_MAX} bytes"));
    }
    let text = decoded(&bytes).map_err(|error| error.to_string())?;
    // Some editors end lines with a bare carriage return.
    Ok(if text.contains('\n') { text.into_owned() } else { text.replace('\r', "\n") })
}

/// Parses as much of `text` as possible, and returns the result with the first 16 syntax errors.
fn parse_toml(text: &str) -> (Spanned<DeTable<'_>>, Vec<toml::de::Error>) {
    let (table, mut errors) = DeTable::parse_recoverable(text);
    errors.truncate(SYNTAX_ERRORS_MAX);
    (table, errors)
}

pub(crate) fn line_of(text: &str, at: usize) -> usize {
    1 + text.bytes().take(at).filter(|byte| *byte == b'\n').count()
}

/// Extends the TOML parser's `message` about `line` with advice for common mistakes.
pub(crate) fn explain_toml_error(message: &str, line: &str) -> String {
    if message == "duplicate key" {
        let advice = match line.trim_start().starts_with('[') {
            true => "the section is already defined above: move these keys there",
            false => "the key is already set above: remove one of the two lines",
        };
        return format!("{message}; {advice}");
    }
    let is_unusual = |c: &char| c.is_whitespace() && !matches!(c, ' ' | '\t' | '\r');
    if let Some(blank) = line.chars().find(is_unusual) {
        return format!(
            "{message}; the line contains whitespace that TOML does not allow ({}): replace it with a space",
            blank.escape_unicode()
        );
    }
    corrected_value(line).map_or_else(|| message.into(), |value| format!("{message}; write it as {value}"))
}

/// Returns the correct TOML for a line's value if its quotes are missing or typographic.
fn corrected_value(line: &str) -> Option<String> {
    let (_, value) = line.split_once('=')?;
    let written = value.split('#').next()?.trim();
    let value = written.trim_matches(['"', '\'', '“', '”', '„', '‘', '’']);
    // If the value parses, the error is elsewhere in the line.
    let is_invalid = DeTable::parse(&format!("value = {written}")).is_err();
    let is_fixable = is_invalid && !value.is_empty() && !value.contains(['[', '{', '"', '=']);
    is_fixable.then(|| match &*value.to_ascii_lowercase() {
        flag @ ("true" | "false") => flag.into(),
        _ => format!("{value:?}"),
    })
}
