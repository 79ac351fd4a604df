//! Arguments of `check`, `join` and `seeds`.

use std::time::Duration;

use clap::{Args, Subcommand};

use super::values::duration;

#[derive(Debug, Args)]
pub(crate) struct Check {
    /// Check whether a node started on this machine could join through this address (host:port, or a domain
    /// with SRV records)
    ///
    /// Realms and certificate are read from the environment (MACULA_NODE_REALMS, MACULA_QUIC_CERT_FILE, …),
    /// like `start`. With `--node`, that running node tests the address instead. Without an address, the
    /// running node itself is checked.
    #[arg(value_name = "ADDR")]
    pub(crate) addr: Option<String>,
    /// Run the production checklist: closed mesh, policy, durable storage, enough voters and seeds, protected
    /// ports, system limits
    ///
    /// Problems found by a plain `check` are listed at the end. Warnings do not affect the exit code.
    #[arg(long, conflicts_with = "addr")]
    pub(crate) production: bool,
    /// Retry until all checks pass, for at most this long, e.g. 30s
    #[arg(long, value_parser = duration, value_name = "TIME")]
    pub(crate) wait: Option<Duration>,
}

#[derive(Debug, Args)]
pub(crate) struct Join {
    /// Address of a member (host:port), a domain with SRV records, or a ticket from `invite`
    #[arg(value_name = "ADDR")]
    pub(crate) addr: String,
}

#[derive(Debug, Subcommand)]
pub(crate) enum SeedsCommand {
    /// List the seeds, the result of the last attempt, and the seed the node joined through
    ///
    /// The list includes nodes found on the local network if `bootstrap.multicast` is set, and peers from the
    /// previous run that were tried.
    List,
    /// Add a seed
    Add {
        /// Address as host:port, or a domain with SRV records
        addr: String,
    },
    /// Remove a seed
    Remove {
        /// Address as host:port
        addr: String,
    },
}
