//! Arguments of `state`.

use std::time::Duration;

use clap::{Args, Subcommand};

use super::RealmArg;
use super::values::{canonical_topic, lifetime, text, whole};

/// Path to a state object or to a field of a map.
#[derive(Debug, Args)]
pub(crate) struct StatePath {
    /// Object name
    pub(crate) name: String,
    /// Map field; repeat for nested maps
    #[arg(long, value_name = "FIELD", value_parser = text)]
    pub(crate) field: Vec<String>,
    #[command(flatten)]
    pub(crate) scope: RealmArg,
}

/// Replication required before a write is reported as done.
#[derive(Debug, Args)]
pub(crate) struct Replication {
    /// Wait until N other nodes (1 to 4) have persisted the change. Exits with 10 on timeout
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=4))]
    pub(crate) keepers: Option<u8>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum StateCommand {
    /// Print an object's value
    Get {
        #[command(flatten)]
        location: StatePath,
        /// Object kind, if several objects share the name
        #[arg(long, ignore_case = true, value_parser = KINDS)]
        kind: Option<String>,
        /// Write the value to stdout as raw bytes
        #[arg(long)]
        raw: bool,
    },
    /// Set a value, replacing the previous one
    Set {
        #[command(flatten)]
        location: StatePath,
        /// Value as text; `-` reads arbitrary bytes from stdin
        #[arg(value_parser = text)]
        value: String,
        /// Conflict handling: `lww` (the default) keeps the last write, `mv` keeps all concurrent writes
        #[arg(long, ignore_case = true, value_parser = ["lww", "mv"])]
        kind: Option<String>,
        /// Expire the value after this time, e.g. 90s or 12h
        #[arg(long = "for", value_name = "TIME", value_parser = lifetime, conflicts_with = "field")]
        lifetime: Option<Duration>,
        #[command(flatten)]
        replication: Replication,
    },
    /// Add elements to a set
    Add(Elements),
    /// Remove elements from a set
    Remove(Elements),
    /// Increment a counter and print its value
    Incr {
        #[command(flatten)]
        location: StatePath,
        /// Amount to add; may be negative
        #[arg(long, value_name = "N", default_value = "1", value_parser = whole, allow_negative_numbers = true)]
        by: i64,
        #[command(flatten)]
        replication: Replication,
    },
    /// List objects and their values
    List {
        /// List only objects whose name starts with this prefix; `$plugins.` shows the internal objects of plugins
        #[arg(default_value = "", value_parser = canonical_topic)]
        prefix: String,
        #[command(flatten)]
        scope: RealmArg,
    },
    /// Print an object's value and each change until Ctrl-C
    ///
    /// The object does not have to exist yet. Changes in quick succession may be merged.
    Watch {
        #[command(flatten)]
        location: StatePath,
        /// Object kind, if several objects share the name [default: all kinds]
        #[arg(long, ignore_case = true, value_parser = KINDS)]
        kind: Option<String>,
    },
    /// Delete an object or a map field on all nodes
    Delete {
        #[command(flatten)]
        location: StatePath,
        /// Object kind, if several objects share the name
        #[arg(long, ignore_case = true, value_parser = KINDS, conflicts_with = "field")]
        kind: Option<String>,
        #[command(flatten)]
        replication: Replication,
    },
}

const KINDS: [&str; 5] = ["lww", "mv", "counter", "set", "map"];

/// Arguments of `state add` and `state remove`.
#[derive(Debug, Args)]
pub(crate) struct Elements {
    #[command(flatten)]
    pub(crate) location: StatePath,
    /// Set elements; `-` reads one per line from stdin
    #[arg(required = true, value_name = "ELEMENT", value_parser = text)]
    pub(crate) elements: Vec<String>,
    #[command(flatten)]
    pub(crate) replication: Replication,
}
