//! Arguments of `console` and `token`.

use std::time::Duration;

use clap::{Args, Subcommand};
use macula_console::api::Role;

use super::values::{lifetime, one_of};

#[derive(Debug, Args)]
pub(crate) struct Console {
    /// Print a sign-in link instead of opening a browser. The link works once and expires after a minute
    #[arg(long)]
    pub(crate) print: bool,
    /// Sign out all browsers, and close the port if `console` opened it
    #[arg(long, conflicts_with = "print")]
    pub(crate) close: bool,
}

#[derive(Debug, Subcommand)]
pub(crate) enum TokenCommand {
    /// Create a token for the HTTP API
    Create {
        /// Token owner, e.g. anna or prometheus; policies refer to it as `user:NAME`
        name: String,
        /// Role granted by the token; a policy may restrict it further
        #[arg(long, ignore_case = true, default_value = "viewer", value_parser = one_of::<Role>(&[
            ("viewer", "Read-only access"),
            ("operator", "Read and write access"),
        ]))]
        role: Role,
        /// Lifetime of the token, e.g. 12h or 90d [default: until revoked]
        #[arg(long, value_parser = lifetime, value_name = "TIME")]
        expires: Option<Duration>,
    },
    /// List the node's tokens
    List,
    /// Revoke one token, or all tokens of an owner. Sessions that use them end immediately
    Revoke {
        /// Owner name, or a token id from `token list`
        #[arg(value_name = "NAME|ID")]
        token: String,
    },
}
