//! Arguments of `sites`, `ssh` and `forward`.

use std::ffi::OsString;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum, value_parser};

use super::values::{duration, pair, text};

#[derive(Debug, Args)]
pub(crate) struct SitesArgs {
    /// Show the sites' last answers, instead of asking the live ones
    #[arg(long)]
    pub(crate) cached: bool,
    #[command(flatten)]
    pub(crate) filter: SiteFilter,
    #[command(subcommand)]
    pub(crate) command: Option<SitesCommand>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum SitesCommand {
    /// List the sites, as `sites` alone does
    #[command(alias = "ls")]
    List {
        /// Show the sites' last answers, instead of asking the live ones
        #[arg(long)]
        cached: bool,
        #[command(flatten)]
        filter: SiteFilter,
    },
    /// Rename a site, even while it is offline
    ///
    /// The site keeps its key, settings, users, retained values, waiting messages and history, and restarts once when it
    /// learns the name. Its old name stays reserved for it. Needs the authority's key.
    Rename {
        /// The site's name, or the name or id of a board in `fleet waiting`
        old: String,
        /// The new name: up to 32 letters, digits, `_` and `-`
        new: String,
    },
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
    /// Run a command on many sites, and print one row for each
    ///
    /// The command runs as with `--site`, on every selected site except this node. The exit code is 1 if it fails on any of
    /// them, which it does on an absent site unless `--state alive` leaves that out.
    Run(SitesRun),
    /// Print an SSH configuration or an Ansible inventory that reaches the sites through the mesh
    Export(SitesExport),
}

/// The conditions that a site must all meet.
#[derive(Debug, Default, PartialEq, Eq, Args)]
pub(crate) struct SiteFilter {
    /// Select the sites that have this tag; may be repeated
    #[arg(long = "tag", value_name = "NAME=VALUE", value_parser = pair)]
    pub(crate) tags: Vec<(String, String)>,
    /// Select the sites that have one of these names; a final `*` matches any ending
    #[arg(long = "name", value_name = "SITE", value_delimiter = ',')]
    pub(crate) names: Vec<String>,
    /// Select the sites that are in one of these states
    #[arg(long = "state", value_name = "STATE", value_delimiter = ',')]
    #[arg(value_parser = ["alive", "suspect", "missing", "left", "revoked"])]
    pub(crate) states: Vec<String>,
    /// Select the sites that are absent or not healthy
    #[arg(long)]
    pub(crate) problems: bool,
}

#[derive(Debug, Args)]
pub(crate) struct SitesRun {
    #[command(flatten)]
    pub(crate) filter: SiteFilter,
    /// Maximum number of sites on which the command runs at once
    #[arg(long, value_name = "COUNT", default_value_t = 16, value_parser = value_parser!(u16).range(1..=128))]
    pub(crate) parallel: u16,
    /// Finish this number of sites before starting the next ones, and start no more after a failure
    #[arg(long, value_name = "COUNT", value_parser = value_parser!(u16).range(1..))]
    pub(crate) batch: Option<u16>,
    /// Time after which the command counts as failed on a site
    #[arg(long, value_name = "TIME", default_value = "6m", value_parser = duration)]
    pub(crate) timeout: Duration,
    /// Read standard input, and pass it to the command for each site
    #[arg(long)]
    pub(crate) stdin: bool,
    /// Command of `macula_ctl`, with its arguments
    #[arg(value_name = "COMMAND", required = true, trailing_var_arg = true)]
    pub(crate) command: Vec<OsString>,
}

#[derive(Debug, Args)]
pub(crate) struct SitesExport {
    /// Kind of file to print
    #[arg(value_enum, ignore_case = true)]
    pub(crate) format: SitesExportFormat,
    #[command(flatten)]
    pub(crate) filter: SiteFilter,
    /// Name under which the sites offer their SSH servers
    #[arg(long, value_name = "NAME", default_value = "ssh")]
    pub(crate) service: String,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum SitesExportFormat {
    /// A `Host` section for each site, named SITE.macula
    Ssh,
    /// An inventory in JSON, with a group for each tag
    Ansible,
}

#[derive(Debug, Args)]
pub(crate) struct Forward {
    /// Site, given by name, id or unique id prefix
    #[arg(value_name = "SITE")]
    pub(crate) name: String,
    /// Name of the service
    pub(crate) service: String,
    /// Port on 127.0.0.1 whose connections are forwarded; 0 picks a free one
    #[arg(long, short, default_value_t = 0)]
    pub(crate) port: u16,
    /// Forward standard input and output instead, as OpenSSH's `ProxyCommand` needs
    #[arg(long, conflicts_with = "port")]
    pub(crate) stdio: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Ssh {
    /// Name under which the site offers its SSH server
    #[arg(long, value_name = "NAME", default_value = "ssh")]
    pub(crate) service: String,
    /// Site, given by name or id. The words after it go to `ssh`: its options, and a command to run
    #[arg(value_name = "[USER@]SITE", required = true, trailing_var_arg = true, value_parser = text)]
    pub(crate) words: Vec<String>,
}
