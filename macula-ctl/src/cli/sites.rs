//! Arguments of `sites`.

use clap::{Args, Subcommand};

#[derive(Debug, Args)]
pub(crate) struct SitesArgs {
    /// Show the sites' last answers, instead of asking the live ones
    #[arg(long)]
    pub(crate) cached: bool,
    #[command(subcommand)]
    pub(crate) command: Option<SitesCommand>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum SitesCommand {
    /// Retire a site, even one that is long gone
    ///
    /// Revokes its certificate, removes it from the list, ends its MQTT sessions, and deletes its durable subscriptions
    /// with their backlogs on all nodes. To keep a subscription, run `durable move` first. Needs the authority's key.
    Retire {
        /// Site, given by name, id or unique id prefix
        #[arg(value_name = "SITE")]
        name: String,
        /// Retire the site even if it is alive
        #[arg(long, visible_alias = "force")]
        yes: bool,
    },
}
