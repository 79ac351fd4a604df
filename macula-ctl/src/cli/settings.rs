//! Commands that change how a node, or this command line, is set up.

use std::path::PathBuf;

use clap::Subcommand;

use super::values::{pair, text};

#[derive(Debug, Subcommand)]
pub(crate) enum ConfigCommand {
    /// List every key, its value and where it was set
    List,
    /// Print one value
    Get {
        /// Key, as in membership.protocol_period
        key: String,
    },
    /// Change one value while the node runs, or several in one step
    Set {
        /// Key, as in membership.protocol_period
        key: String,
        /// New value, as in the configuration file; `-` reads it from stdin. Write a time with its unit, as in 10s: a bare number is milliseconds
        #[arg(value_parser = text)]
        value: String,
        /// More keys, each followed by its value. All keys change or none, as a certificate and its private key need
        #[arg(value_parser = text, value_name = "KEY VALUE")]
        more: Vec<String>,
    },
    /// Check a configuration file, the files that it names and the environment, without starting a node. Exit code 2 if anything is wrong
    Check {
        /// The file (TOML); `-` is stdin. Without it, only the environment is checked
        #[arg(value_name = "FILE")]
        file: Option<PathBuf>,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum TagsCommand {
    /// List the node's tags
    List,
    /// Set tags until the node stops; others stay as they are
    ///
    /// To keep a tag across restarts, use `start --tag`, or `node.tags` in the configuration.
    Set {
        /// As in zone=eu-west
        #[arg(required = true, value_name = "NAME=VALUE", value_parser = pair)]
        tags: Vec<(String, String)>,
    },
    /// Remove tags until the node stops
    Remove {
        /// Their names
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum ContextCommand {
    /// Show the saved node
    Show,
    /// Save the node that commands talk to
    Set {
        /// Name, address or socket path
        // Not `node`: clap would take it for the option of that name.
        #[arg(value_name = "NODE")]
        choice: String,
    },
    /// Forget the saved node
    Clear,
}
