//! Arguments of `fleet`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};

use super::mesh::StoppedNodeArgs;
use super::values::{duration, lifetime, path, size};

#[derive(Debug, Subcommand)]
pub(crate) enum FleetCommand {
    /// Make this node the server of a fleet
    ///
    /// Closes the mesh, deploys a policy that confines each site, records readings and changes in the logs `readings` and
    /// `audit`, lets other operators change this node, and restarts it. Writes fleet.toml, policy.toml and site.toml into the
    /// current directory. Running it again keeps whatever exists.
    Init(FleetInit),
    /// Print the configuration for all boards, with a new ticket
    Image(FleetImage),
    /// Make a board that already serves MQTT devices a site, with its ports, users and retained values
    ///
    /// Run it on the board. It combines site.toml with the node's configuration, and takes the node out of a mesh of its
    /// own. It stops and starts the Debian package's service. Any other node must be stopped first.
    Join(FleetJoin),
    /// Show how a file differs from the applied one
    Diff {
        /// Fleet file
        #[arg(default_value = "fleet.toml")]
        file: PathBuf,
    },
    /// Give all sites the settings and users of a file, offline ones when they return
    ///
    /// The exit code is 1 if a site has refused or rolled back its settings.
    Apply(FleetApply),
    /// Print the applied file, with hashes for its passwords
    Show,
    /// List the boards that lack an approval, or ask for a name that is taken
    Waiting,
    /// Let a waiting board enrol
    Approve {
        /// Name or id of the board
        board: String,
    },
    /// Let the next board with a site's name take over that site, which retires the old board
    Replace {
        /// Name of the site
        #[arg(value_name = "SITE")]
        name: String,
        /// Keep the site's board after all
        #[arg(long)]
        cancel: bool,
        /// Let the server also pass on the waiting messages on topics that the site does not export
        #[arg(long, conflicts_with = "cancel")]
        private: bool,
    },
    /// Make the clone of a site's card the site's board, when the original is gone for good
    ///
    /// The clone delivers its waiting messages under the site's name, and the original is refused from then on.
    Adopt {
        /// Name of the site
        #[arg(value_name = "SITE")]
        name: String,
    },
    /// Delete a stopped node's key and data, so that its card can be cloned
    Reset {
        /// Confirm that undelivered messages are deleted too
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        stopped: StoppedNodeArgs,
    },
}

#[derive(Debug, Args)]
pub(crate) struct FleetInit {
    /// Host name or address at which the sites reach this node
    #[arg(long, value_name = "HOST")]
    pub(crate) advertise: Option<String>,
    /// Name of the mesh, if it is new
    #[arg(long, value_name = "NAME", default_value = "fleet")]
    pub(crate) mesh: String,
    /// Size limit of the log `readings`, if it is new [default: a fifth of the free disk space]
    #[arg(long, value_name = "SIZE", value_parser = size)]
    pub(crate) history: Option<u64>,
    #[command(flatten)]
    pub(crate) image: FleetImage,
}

#[derive(Debug, Args)]
pub(crate) struct FleetImage {
    /// Source of each site's name; `node` is `node.name`
    #[arg(long, value_name = "SOURCE", default_value = "hostname", value_parser = ["hostname", "serial", "node"])]
    pub(crate) name_from: String,
    /// Lifetime of the ticket
    #[arg(long, value_name = "TIME", default_value = "1825d", value_parser = lifetime)]
    pub(crate) expires: Duration,
    /// Hold each new board until `fleet approve`
    #[arg(long)]
    pub(crate) approval: bool,
    /// Keep the ticket valid when this node is restored from a backup
    #[arg(long)]
    pub(crate) survive_restore: bool,
}

#[derive(Debug, Args)]
pub(crate) struct FleetJoin {
    /// The site.toml of the fleet's server
    #[arg(value_parser = path)]
    pub(crate) site_file: PathBuf,
    /// Configuration file of the board's node
    #[arg(long, value_name = "FILE", value_parser = path, default_value = crate::service::CONFIG_FILE)]
    pub(crate) config: PathBuf,
    /// First import the configuration and the retained messages of the running mosquitto
    #[arg(long, value_name = "FILE", value_parser = path, num_args = 0..=1)]
    #[arg(default_missing_value = crate::sys::file::MOSQUITTO_CONF)]
    pub(crate) mosquitto: Option<PathBuf>,
    /// User at mosquitto who may read all topics. The password is prompted for, or read from stdin
    #[arg(long, value_name = "NAME", requires = "mosquitto")]
    pub(crate) user: Option<String>,
    /// Address of mosquitto [default: its first MQTT listener without TLS]
    #[arg(long, value_name = "HOST:PORT", requires = "mosquitto")]
    pub(crate) broker: Option<String>,
    /// Join even if the board's access rules, bridges or other members stop working
    #[arg(long)]
    pub(crate) force: bool,
}

#[derive(Debug, Args)]
pub(crate) struct FleetApply {
    /// Fleet file
    #[arg(default_value = "fleet.toml")]
    pub(crate) file: PathBuf,
    /// Change this number of sites at a time, and no more after a failure
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) batch: Option<u16>,
    /// Also try the settings that sites have refused, rolled back or changed by hand
    #[arg(long)]
    pub(crate) retry: bool,
    /// Maximum time to wait for the live sites. The server continues afterwards
    #[arg(long, value_name = "TIME", default_value = "1m", value_parser = duration)]
    pub(crate) wait: Duration,
}
