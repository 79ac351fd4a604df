//! Arguments of `events`, `logs`, `debug` and `top`.

use std::path::PathBuf;

use clap::builder::PossibleValuesParser;
use clap::{Args, Subcommand};
use macula::diagnostics::Layer;
use macula_console::api::EventLevel;

use super::values::{one_of, path};

#[derive(Debug, Args)]
pub(crate) struct Events {
    /// Keep printing new events until Ctrl-C
    #[arg(long, short)]
    pub(crate) follow: bool,
    /// Print only events from this layer; may be repeated
    #[arg(long, value_name = "LAYER", value_parser = PossibleValuesParser::new(Layer::ALL.map(Layer::name)))]
    pub(crate) layer: Vec<String>,
    /// Minimum severity to print
    #[arg(long, value_name = "LEVEL", default_value = "debug", ignore_case = true, value_parser = one_of::<EventLevel>(&[
        ("debug", "All events"),
        ("info", "Notable events, warnings and errors"),
        ("warn", "Warnings and errors"),
        ("error", "Errors only"),
    ]))]
    pub(crate) level: EventLevel,
    /// Maximum number of past events [default: all that the node has buffered, or 10 with `--follow`]
    #[arg(long, value_name = "COUNT")]
    pub(crate) last: Option<usize>,
}

#[derive(Debug, Args)]
pub(crate) struct Logs {
    /// Keep printing new lines until Ctrl-C
    #[arg(long, short)]
    pub(crate) follow: bool,
    /// Maximum number of past lines [default: the 500 that the node has buffered, or 10 with `--follow`]
    #[arg(long, value_name = "COUNT")]
    pub(crate) last: Option<usize>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum DebugCommand {
    /// Write versions, configuration, health, members, events and the log to one file for a bug report
    ///
    /// The file contains node names, addresses, topics and procedures, but no keys, tickets, tokens or
    /// payloads.
    Bundle {
        /// File to create; `-` writes to stdout [default: macula-debug-NODE-DATE.txt]
        #[arg(value_name = "FILE", value_parser = path)]
        file: Option<PathBuf>,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Top {
    /// Print one snapshot and exit. This is the default without a terminal
    #[arg(long)]
    pub(crate) once: bool,
}
