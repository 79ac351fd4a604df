//! Arguments of `authz`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use super::RealmArg;
use super::values::path;

#[derive(Debug, Subcommand)]
pub(crate) enum AuthzCommand {
    /// Validate a policy file without a running node. Exits with 2 if it is invalid
    Check {
        /// Policy file (TOML); `-` reads stdin
        #[arg(value_name = "FILE", value_parser = path)]
        file: PathBuf,
    },
    /// Show whether an action is allowed and which rule decides. Exits with 6 if it is denied
    Explain(Explain),
    /// Show the active policy
    Show,
}

#[derive(Debug, Args)]
pub(crate) struct Explain {
    /// Principal: a node (id, unique id prefix or name), user:NAME or role:NAME
    pub(crate) who: String,
    /// Requested right: publish, subscribe, durable, call, register, elect, lock, log, state or admin
    #[arg(value_name = "RIGHT")]
    pub(crate) right: String,
    /// Name or pattern that the right applies to; for `admin`, viewer or operator
    #[arg(value_name = "OBJECT")]
    pub(crate) object: String,
    /// MQTT client identifier of a user, which replaces `{client}` in the policy
    #[arg(long, value_name = "ID")]
    pub(crate) client: Option<String>,
    /// Evaluate this policy file instead of querying a node; `-` reads stdin
    #[arg(long, value_name = "FILE", value_parser = path)]
    pub(crate) policy: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) scope: RealmArg,
}
