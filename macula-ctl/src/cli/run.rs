//! Arguments of `start`, `stop` and `dev`.

use std::path::PathBuf;

use clap::Args;

use super::help::no_node;

#[derive(Debug, Args)]
#[command(arg(no_node()))]
pub(crate) struct Start {
    /// Node name, which also names its data directory and admin socket
    #[arg(long, value_name = "NAME")]
    pub(crate) name: Option<String>,
    /// Seed to join through: host:port, a domain with SRV records, or a ticket from `invite`; may be repeated
    #[arg(long, value_name = "ADDR")]
    pub(crate) join: Vec<String>,
    /// UDP address to listen on [default: the first free port from 4000]
    #[arg(long, value_name = "ADDR")]
    pub(crate) listen: Option<String>,
    /// Host name or address, with an optional port, at which other nodes reach this one; may be repeated
    #[arg(long, value_name = "ADDR")]
    pub(crate) advertise: Vec<String>,
    /// Realm to join; may be repeated
    #[arg(long, value_name = "REALM")]
    pub(crate) realm: Vec<String>,
    /// Tag that all members can see; may be repeated
    #[arg(long, value_name = "NAME=VALUE")]
    pub(crate) tag: Vec<String>,
    /// Directory for the node's key and state
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: Option<PathBuf>,
    /// Configuration file (TOML); `-` reads stdin
    #[arg(long, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// Log level: error, warn, info, debug, trace, or a filter such as `info,macula_dht=debug`
    #[arg(long, value_name = "LEVEL")]
    pub(crate) log_level: Option<String>,
    /// Log format
    #[arg(long, value_name = "FORMAT", value_parser = ["text", "json"], ignore_case = true)]
    pub(crate) log_format: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct Stop {
    /// Nodes to stop, by name or address [default: the node selected by `--node`]
    #[arg(value_name = "NODE")]
    pub(crate) nodes: Vec<String>,
    /// Stop all of this user's nodes on this machine
    #[arg(long, conflicts_with = "nodes")]
    pub(crate) all: bool,
}

#[derive(Debug, Args)]
#[command(arg(no_node()))]
pub(crate) struct Dev {
    /// Number of nodes
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u8).range(1..=64))]
    pub(crate) nodes: u8,
    /// Do not join other local nodes that were started with `dev` or `bootstrap.multicast`
    #[arg(long)]
    pub(crate) alone: bool,
    /// Log level
    #[arg(long, value_name = "LEVEL", default_value = "warn")]
    pub(crate) log_level: String,
}
