//! Customization of how policy files are read, and the errors from reading them.

use std::fmt;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use macula_proto::Name;

use crate::Ticket;

/// Hooks that customize how policy files are read and how their errors are described.
///
/// They let a node treat policy files like its other configuration files, with the same encodings and hints.
/// The default reads UTF-8 and gives no hints.
#[derive(Clone, Copy, Debug)]
pub struct PolicyLoader {
    /// Reads a text file.
    pub read_text: fn(path: &Path) -> Result<String, String>,
    /// Validates a pattern. It must reject everything that the default rejects.
    pub check_pattern: fn(pattern: &str) -> Result<(), String>,
    /// Adds advice to a TOML syntax error, given the text of the offending line.
    pub explain_syntax: fn(message: &str, line: &str) -> String,
    /// Returns the candidate that is the most likely correction of a misspelled word.
    pub suggest: for<'a> fn(word: &str, candidates: &[&'a str]) -> Option<&'a str>,
}

impl Default for PolicyLoader {
    fn default() -> Self {
        Self {
            read_text: |path| fs::read_to_string(path).map_err(|error| error.to_string()),
            check_pattern,
            explain_syntax: |message, _| message.to_owned(),
            suggest: |_, _| None,
        }
    }
}

/// Accepts a pattern if replacing its wildcards with a literal segment yields a valid name.
fn check_pattern(pattern: &str) -> Result<(), String> {
    let literal = |segment| if matches!(segment, "*" | "#") { "x" } else { segment };
    let name = pattern.split('.').map(literal).collect::<Vec<_>>().join(".");
    match name.parse::<Name>() {
        Ok(_) => Ok(()),
        Err(_) => Err(format!("`{}` is not a valid pattern", pattern.escape_debug())),
    }
}

/// One problem with a policy file.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PolicyError {
    /// The file cannot be read.
    #[error("{}: cannot be read: {cause}", Ticket::redact(&path.to_string_lossy()))]
    Unreadable {
        /// The file's path.
        path: PathBuf,
        /// The underlying error.
        cause: String,
    },
    /// The file is not valid TOML.
    #[error("{}:{line}: not valid TOML: {}", path.display(), Ticket::redact(cause))]
    Syntax {
        /// The file's path.
        path: Arc<PathBuf>,
        /// The line number, starting at 1.
        line: usize,
        /// The parser's message.
        cause: String,
    },
    /// The file is valid TOML, but not a valid policy.
    #[error("{}:{line}: {cause}", path.display())]
    Invalid {
        /// The file's path.
        path: Arc<PathBuf>,
        /// The line number, starting at 1.
        line: usize,
        /// The mistake and how to fix it.
        cause: String,
    },
}

/// All problems with a policy file, in line order. Displays one per line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PolicyErrors(pub Vec<PolicyError>);

impl fmt::Display for PolicyErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n"))
    }
}

impl std::error::Error for PolicyErrors {}
