//! The commands by which nodes find each other, as clap sees them.

use std::time::Duration;

use clap::{Args, Subcommand};

use super::values::duration;

#[derive(Debug, Args)]
pub(crate) struct Check {
    /// A node of the mesh, as host:port, or a domain with SRV records: what would keep a node that is started here from joining through it?
    ///
    /// Realms and certificate come from the environment (MACULA_NODE_REALMS, MACULA_QUIC_CERT_FILE, …), as for `start`. With `--node`, that
    /// running node tries the address instead. Without an address, the running node is checked.
    #[arg(value_name = "ADDR")]
    pub(crate) addr: Option<String>,
    /// Go through the production checklist: closed mesh, policy, data that lasts, enough voters and seeds, protected ports, system limits
    ///
    /// Whatever a plain `check` finds wrong follows at the end. Warnings do not change the exit code.
    #[arg(long, conflicts_with = "addr")]
    pub(crate) production: bool,
    /// Check again until nothing fails, for at most this time, as in 30s
    #[arg(long, value_parser = duration, value_name = "TIME")]
    pub(crate) wait: Option<Duration>,
}

#[derive(Debug, Args)]
pub(crate) struct Join {
    /// A node of the mesh, as host:port, a domain with SRV records, or a ticket of `invite`
    #[arg(value_name = "ADDR")]
    pub(crate) addr: String,
}

#[derive(Debug, Subcommand)]
pub(crate) enum SeedsCommand {
    /// List the seeds, what came of them, and through which the node joined
    ///
    /// Nodes on the local network are there too if `bootstrap.multicast` is set, and so are those peers of the last run that were tried.
    List,
    /// Add a seed
    Add {
        /// Its address, as host:port, or a domain with SRV records
        addr: String,
    },
    /// Remove a seed
    Remove {
        /// Its address, as host:port
        addr: String,
    },
}
