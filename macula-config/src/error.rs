//! Configuration errors, and the sources that they refer to.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use macula_trust::Ticket;

/// The source of a value. Later variants take precedence over earlier ones, regardless of the order in which
/// the sources are read.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Origin {
    /// The built-in default.
    Default,
    /// A configuration file.
    File {
        /// The path of the file.
        path: Arc<PathBuf>,
        /// The line number, starting at 1.
        line: usize,
    },
    /// An environment variable.
    Env(String),
    /// The program, through a builder or a command-line option.
    Program,
    /// A change made while the node was running.
    Runtime,
    /// The node's certificate.
    Certificate,
    /// A value saved in the data directory. It overrides the program, and a change at run time overrides it.
    Saved,
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Default => f.write_str("default"),
            Self::File { path, line } => write!(f, "{}:{line}", path.display()),
            Self::Env(name) => write!(f, "environment variable {name}"),
            Self::Program => f.write_str("program"),
            Self::Runtime => f.write_str("changed at run time"),
            Self::Certificate => f.write_str("this node's certificate"),
            Self::Saved => f.write_str("saved"),
        }
    }
}

/// A single problem with a configuration.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// A file cannot be read.
    #[error("{}: cannot be read: {cause}", Ticket::redact(&path.to_string_lossy()))]
    Unreadable {
        /// The path of the file.
        path: PathBuf,
        /// The I/O or encoding error.
        cause: String,
    },
    /// A file is not valid TOML.
    #[error("{origin}: not valid TOML: {}", Ticket::redact(cause))]
    Syntax {
        /// The location of the error.
        origin: Origin,
        /// The parser's message, with advice if available.
        cause: String,
    },
    /// The key does not exist.
    #[error("{origin}: unknown key `{}`{}", Ticket::redact(key), did_you_mean(hint))]
    Unknown {
        /// The key, as given.
        key: String,
        /// The source that named the key.
        origin: Origin,
        /// A similar valid name, if there is one.
        hint: Option<String>,
    },
    /// A value is invalid for its key, or violates a constraint between keys.
    #[error("{origin}: `{key}` is {value}: {rule}")]
    Invalid {
        /// The name of the key.
        key: &'static str,
        /// The value as given, with secrets redacted.
        value: String,
        /// A description of the violated rule.
        rule: String,
        /// The source of the value.
        origin: Origin,
    },
    /// The policy in `security.policy_file` is invalid.
    #[error("{origin}: {fault}")]
    Policy {
        /// The location of the error.
        origin: Origin,
        /// A description of the error and how to fix it.
        fault: String,
    },
    /// The key cannot be changed while the node runs.
    #[error("`{key}` cannot be changed while the node runs: {why}. Set it in the configuration and restart")]
    Fixed {
        /// The name of the key.
        key: &'static str,
        /// The reason why a restart is required.
        why: &'static str,
    },
    /// The key cannot be saved in the data directory.
    #[error("`{key}` cannot be saved: {why}. Set it in the configuration and restart")]
    Unsavable {
        /// The name of the key.
        key: &'static str,
        /// The reason why it cannot.
        why: &'static str,
    },
    /// The saved values cannot be written.
    #[error("the change cannot be saved: {cause}")]
    Storage {
        /// The I/O error, or the reason why there is no file to write.
        cause: String,
    },
    /// Another node has asked to change a key that controls its own access.
    #[error("`{key}` can only be changed at the site itself")]
    LocalOnly {
        /// The name of the key.
        key: &'static str,
    },
    /// Another node has asked for a new service or address in `forward.services`.
    #[error(
        "the service `{0}` can only be added at the site itself, unless the site sets `forward.remote_additions`"
    )]
    ServiceAddition(String),
    /// A fleet file has the wrong structure.
    #[error("{origin}: {fault}")]
    Fleet {
        /// The location of the error.
        origin: Origin,
        /// A description of the error and how to fix it.
        fault: String,
    },
}

fn did_you_mean(hint: &Option<String>) -> String {
    hint.as_ref().map(|hint| format!("; did you mean `{hint}`?")).unwrap_or_default()
}

/// A non-empty list of all problems with a configuration, displayed one per line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigErrors(pub Vec<ConfigError>);

impl fmt::Display for ConfigErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, error) in self.0.iter().enumerate() {
            let line_break = if at == 0 { "" } else { "\n" };
            write!(f, "{line_break}{error}")?;
        }
        Ok(())
    }
}

impl std::error::Error for ConfigErrors {}
