//! Arguments of `config`, `tags` and `context`.

use std::path::PathBuf;

use clap::Subcommand;

use super::mesh::StoppedNodeArgs;
use super::values::{pair, text};

#[derive(Debug, Subcommand)]
pub(crate) enum ConfigCommand {
    /// List all keys with their values and sources
    List,
    /// Print one value
    Get {
        /// Key, e.g. membership.protocol_period
        key: String,
    },
    /// Change one or more values on the running node
    Set {
        /// Key, e.g. membership.protocol_period
        key: String,
        /// New value in configuration file syntax; `-` reads it from stdin. Give durations a unit, e.g. 10s,
        /// since a bare number means milliseconds
        #[arg(value_parser = text)]
        value: String,
        /// Further key-value pairs. All changes apply atomically, so a certificate and its key can be
        /// replaced together
        #[arg(value_parser = text, value_name = "KEY VALUE")]
        more: Vec<String>,
        /// Keep the values across restarts, where they override the file, the environment and options. A key
        /// that needs a restart changes at the next start
        #[arg(long)]
        save: bool,
    },
    /// Remove saved values, and return live keys to their configured values. Also works on a stopped node
    Unset {
        /// Keys, e.g. gateway.mqtt
        #[arg(required = true, value_name = "KEY")]
        keys: Vec<String>,
        #[command(flatten)]
        stopped: StoppedNodeArgs,
    },
    /// Validate a configuration file, the files it refers to and the environment, without starting a node.
    /// Exits with 2 on errors
    Check {
        /// Configuration file (TOML); `-` reads stdin. If omitted, only the environment is checked
        #[arg(value_name = "FILE")]
        file: Option<PathBuf>,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum TagsCommand {
    /// List the node's tags
    List,
    /// Add or update tags until the node stops
    ///
    /// To keep a tag across restarts, use `start --tag` or `config set node.tags … --save`.
    Set {
        /// Tags to set, e.g. zone=eu-west
        #[arg(required = true, value_name = "NAME=VALUE", value_parser = pair)]
        tags: Vec<(String, String)>,
    },
    /// Remove tags until the node stops
    Remove {
        /// Names of the tags to remove
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum ContextCommand {
    /// Show the saved default node
    Show,
    /// Save the default node for commands
    Set {
        /// Name, address or socket path
        // Not named `node`, which would clash with the global option.
        #[arg(value_name = "NODE")]
        choice: String,
    },
    /// Clear the saved default node
    Clear,
}
