//! The result of converting a configuration: settings, files, and notes on what was not converted.

use std::collections::BTreeSet;
use std::fmt::{self, Display};
use std::path::{Path, PathBuf};

use serde::Serialize;

use super::conf::Section;
use super::directive::{Directive, LineError};
use super::directives;
use crate::sys::file::shell_word;

/// Name of the generated users file.
pub(super) const USERS_FILE: &str = "users";

/// The files and settings of the new node. Nothing is on disk yet.
#[derive(Debug, Default)]
pub(super) struct Conversion {
    /// The directory for the generated files.
    pub(super) directory: PathBuf,
    /// The directory for the users file instead, which the node must be able to change.
    pub(super) users_directory: Option<PathBuf>,
    /// The keys of the `[gateway]` section.
    pub(super) gateway: Table,
    /// The keys of the `[pubsub]` section.
    pub(super) pubsub: Table,
    /// Whether mosquitto has a listener that the node does not open, or opens without admitting its clients.
    pub(super) omits_listeners: bool,
    pub(super) policy_file: Option<PathBuf>,
    pub(super) bridges: Vec<BridgeTable>,
    /// The first levels that start with `$` among the topics of the ACL files and the bridges.
    pub(super) dollar_levels: BTreeSet<String>,
    pub(super) files: Vec<GeneratedFile>,
    pub(super) notes: Vec<Note>,
}

impl Conversion {
    /// Adds a file and returns its path.
    pub(super) fn add_file(&mut self, name: &str, content: String, is_secret: bool) -> PathBuf {
        let path = self.path_of(name);
        self.files.push(GeneratedFile { path: path.clone(), content, is_secret });
        path
    }

    fn path_of(&self, name: &str) -> PathBuf {
        self.users_directory.as_ref().filter(|_| name == USERS_FILE).unwrap_or(&self.directory).join(name)
    }

    /// Records that a directive was not converted, or only in part.
    pub(super) fn note(&mut self, directive: &Directive, consequence: impl Into<String>) {
        self.notes.push(Note {
            file: directive.file().display().to_string(),
            line: directive.line,
            directive: directive.name.clone(),
            consequence: consequence.into(),
        });
    }

    /// Returns the result of converting some lines, or records its error together with the `consequence`.
    pub(super) fn or_note<T>(&mut self, result: Result<T, LineError>, consequence: &str) -> Option<T> {
        let note = |LineError { directive, problem, hint }| {
            self.note(&directive, format!("{consequence}, because this line {problem}; {hint}"));
        };
        result.map_err(note).ok()
    }

    /// Takes a limit such as `max_connections`. Returns `None` if there is none, or reports an invalid one.
    pub(super) fn take_limit(&mut self, section: &mut Section, name: &str) -> Option<(Directive, u64)> {
        let directive = section.take(name)?;
        let limit = self.or_note(directive.limit(), "it has no effect")??;
        Some((directive, limit))
    }

    /// Records a local topic or filter, so that `--retained` can ask for it if wildcards do not match it.
    pub(super) fn mention_topic(&mut self, topic: &str) {
        let first = topic.split('/').next().unwrap_or_default();
        if first.starts_with('$') && !first.contains(char::is_control) {
            self.dollar_levels.insert(first.to_owned());
        }
    }

    /// Records a note for each directive that remains in a section.
    pub(super) fn note_rest(&mut self, section: &Section) {
        for directive in section.0.iter().filter(|directive| !directives::is_debian_default(directive)) {
            let mut consequence = directives::consequence(&directive.name).to_owned();
            if directives::is_plugin(&directive.name) {
                consequence += &format!(", and add each user with `{}`", self.add_user_command());
            }
            self.note(directive, consequence);
        }
    }

    /// Returns the shell command that adds a user to the generated users file.
    pub(super) fn add_user_command(&self) -> String {
        let file = self.path_of(USERS_FILE);
        format!("macula_ctl user add NAME --file {}", shell_word(&file.to_string_lossy()))
    }
}

#[derive(Debug)]
pub(super) struct GeneratedFile {
    pub(super) path: PathBuf,
    pub(super) content: String,
    /// Whether the file contains passwords or their hashes.
    pub(super) is_secret: bool,
}

/// A line that was not converted. Its value is omitted, because it may be a password.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(super) struct Note {
    pub(super) file: String,
    pub(super) line: usize,
    pub(super) directive: String,
    pub(super) consequence: String,
}

impl Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}: {}: {}", self.file, self.line, self.directive, self.consequence)
    }
}

/// The `key = value` lines of a TOML table.
#[derive(Debug, Default)]
pub(super) struct Table(String);

impl Table {
    /// Adds a number, a boolean or a value that is already in TOML syntax.
    pub(super) fn set(&mut self, key: &str, value: impl Display) {
        self.0 += &format!("{key} = {value}\n");
    }

    pub(super) fn set_text(&mut self, key: &str, text: &str) {
        self.set(key, quoted(text));
    }

    /// Adds a path, if there is one.
    pub(super) fn set_path(&mut self, key: &str, path: Option<&Path>) {
        if let Some(path) = path {
            self.set_text(key, &path.to_string_lossy());
        }
    }

    /// Adds an array of values that are in TOML syntax, unless it is empty.
    pub(super) fn set_list(&mut self, key: &str, items: &[String]) {
        match items {
            [] => {}
            [item] => self.set(key, format!("[{item}]")),
            _ => self.set(key, format!("[\n  {},\n]", items.join(",\n  "))),
        }
    }
}

impl Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Formats a TOML string, which differs from a JSON string only in that DEL must be escaped.
pub(super) fn quoted(text: &str) -> String {
    serde_json::Value::from(text).to_string().replace('\u{7f}', "\\u007f")
}

/// A converted bridge.
#[derive(Debug)]
pub(super) struct BridgeTable {
    pub(super) connection: Directive,
    pub(super) text: String,
}
