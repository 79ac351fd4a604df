//! Arguments of `backup` and `restore`.

use std::path::PathBuf;

use clap::Args;

use super::StoppedNodeArgs;
use super::values::path;

#[derive(Debug, Args)]
pub(crate) struct Backup {
    /// File to create, or `-` for stdout; a name that ends in `.gz` or `.tgz` selects gzip
    #[arg(value_parser = path)]
    pub(crate) file: PathBuf,
    /// Replace the file if it exists
    #[arg(long)]
    pub(crate) force: bool,
    #[command(flatten)]
    pub(crate) stopped: StoppedNodeArgs,
}

#[derive(Debug, Args)]
pub(crate) struct Restore {
    /// File that `backup` has written, or `-` for stdin
    #[arg(value_parser = path)]
    pub(crate) file: PathBuf,
    /// Only verify and describe the file
    #[arg(long)]
    pub(crate) check: bool,
    /// Keep the node's open tickets valid, even those that were used or withdrawn after the backup
    #[arg(long, conflicts_with = "check")]
    pub(crate) keep_tickets: bool,
    /// Let the node resume without waiting for other members, like `resume`
    #[arg(long, conflicts_with = "check")]
    pub(crate) alone: bool,
    #[command(flatten)]
    pub(crate) target: StoppedNodeArgs,
}
