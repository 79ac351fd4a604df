//! Arguments of `plugin`.

use std::path::PathBuf;
use std::time::Duration;

use clap::builder::NonEmptyStringValueParser;
use clap::{ArgGroup, Args, Subcommand};

use super::help::no_node;
use super::values::{duration, pair, path, text, wait};
use crate::commands::plugin::Language;

#[derive(Debug, Subcommand)]
pub(crate) enum PluginCommand {
    /// Create a plugin project with an example and a test
    #[command(arg(no_node()))]
    New {
        /// Plugin name
        name: String,
        /// Language of the project
        #[arg(
            long = "lang",
            value_enum,
            ignore_case = true,
            value_name = "LANGUAGE",
            default_value = "rust"
        )]
        language: Language,
        /// Directory of the project [default: NAME]
        #[arg(long = "dir", value_name = "DIR", value_parser = path)]
        directory: Option<PathBuf>,
    },
    /// Run a module on sample input without a node. Exits with 7 if the plugin fails
    ///
    /// All inputs go to one instance, so the plugin's state carries over from each to the next. The command
    /// prints the outputs, the reply, the log and the fuel that each input used. A node's default limits apply.
    #[command(arg(no_node()))]
    Test(PluginTest),
    /// Deploy a plugin, or replace its module and all its options. Exits with 7 if it fails to start on a node
    ///
    /// In a closed mesh, the plugin runs on each node that has `plugins.enabled` and the tags in `--where`,
    /// including nodes that are offline now. In an open mesh, it is deployed to the selected node only.
    Add(PluginAdd),
    /// List the plugins, or show one plugin's status on each node
    List {
        /// Plugin to show in detail
        #[arg(value_parser = NonEmptyStringValueParser::new())]
        name: Option<String>,
    },
    /// Print a plugin's recent log lines
    Logs {
        /// Plugin name
        #[arg(value_parser = NonEmptyStringValueParser::new())]
        name: String,
        /// Read the log on this node, given by id, unique id prefix or name [default: the selected node]
        #[arg(long, value_name = "NODE")]
        from: Option<String>,
    },
    /// Deploy a plugin's previous module and options as a new version
    Rollback {
        /// Plugin name
        #[arg(value_parser = NonEmptyStringValueParser::new())]
        name: String,
        #[command(flatten)]
        reports: ReportWait,
    },
    /// Remove a plugin from all nodes, with its state and its backlog
    Remove {
        /// Plugin name
        #[arg(value_parser = NonEmptyStringValueParser::new())]
        name: String,
    },
}

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("input").required(true).multiple(true).args(["topic", "call", "tick"])))]
#[command(group(ArgGroup::new("receiver").args(["topic", "call"])))]
pub(crate) struct PluginTest {
    /// WebAssembly module
    #[arg(value_parser = path)]
    pub(crate) file: PathBuf,
    /// Pass each payload as a message on this topic
    #[arg(long, value_parser = text)]
    pub(crate) topic: Option<String>,
    /// Pass each payload as a call to this procedure
    #[arg(long, value_name = "PROCEDURE")]
    pub(crate) call: Option<String>,
    /// Payload as JSON or plain text; `-` reads it from stdin; may be repeated [default: an empty payload]
    #[arg(long, value_parser = text, requires = "receiver")]
    pub(crate) payload: Vec<String>,
    /// Add a header to each payload; may be repeated
    #[arg(long, value_name = "KEY=VALUE", value_parser = pair, requires = "receiver")]
    pub(crate) header: Vec<(String, String)>,
    /// Set the retain flag of each message
    #[arg(long, requires = "topic", conflicts_with = "call")]
    pub(crate) retain: bool,
    /// Ask the plugin to validate the messages, as if a gateway client had sent them
    #[arg(long, requires = "topic", conflicts_with = "call")]
    pub(crate) validate: bool,
    /// Fire the plugin's timer once, after the payloads
    #[arg(long)]
    pub(crate) tick: bool,
    /// Give the plugin a setting; may be repeated
    #[arg(long = "set", value_name = "KEY=VALUE", value_parser = pair)]
    pub(crate) settings: Vec<(String, String)>,
    /// Give the simulated node a tag; may be repeated
    #[arg(long = "tag", value_name = "KEY=VALUE", value_parser = pair)]
    pub(crate) tags: Vec<(String, String)>,
}

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("input").required(true).multiple(true).args(["on", "serve", "validate", "every"])))]
pub(crate) struct PluginAdd {
    /// Plugin name
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    pub(crate) name: String,
    /// WebAssembly module
    #[arg(value_parser = path)]
    pub(crate) file: PathBuf,
    /// Pass the messages that match this pattern to the plugin; may be repeated
    #[arg(long, value_name = "PATTERN", value_parser = text)]
    pub(crate) on: Vec<String>,
    /// Provide this procedure; may be repeated
    #[arg(long, value_name = "PROCEDURE")]
    pub(crate) serve: Vec<String>,
    /// Validate the gateway clients' messages that match this pattern; may be repeated
    #[arg(long, value_name = "PATTERN", value_parser = text)]
    pub(crate) validate: Vec<String>,
    /// Fire the plugin's timer at this interval, e.g. 10s or 5m
    #[arg(long, value_name = "TIME", value_parser = duration)]
    pub(crate) every: Option<Duration>,
    /// Run only on nodes with this tag; if repeated, a node needs all of them
    #[arg(long = "where", value_name = "TAG=VALUE", value_parser = pair)]
    pub(crate) tags: Vec<(String, String)>,
    /// Give the plugin a setting; may be repeated
    #[arg(long = "set", value_name = "KEY=VALUE", value_parser = pair)]
    pub(crate) settings: Vec<(String, String)>,
    /// Receive messages through a durable subscription, so that each is processed once despite crashes
    #[arg(long, requires = "on")]
    pub(crate) durable: bool,
    /// Receive only the messages that are published on the plugin's own node
    #[arg(long, requires = "on")]
    pub(crate) local: bool,
    /// Run on one of the matching nodes at a time
    #[arg(long)]
    pub(crate) single: bool,
    /// Republish the messages on which the plugin fails to this topic
    #[arg(long, value_name = "TOPIC", value_parser = text)]
    pub(crate) errors: Option<String>,
    #[command(flatten)]
    pub(crate) reports: ReportWait,
}

#[derive(Debug, Args)]
pub(crate) struct ReportWait {
    /// Maximum time to wait for the nodes to start the plugin; 0 does not wait
    #[arg(long, value_name = "TIME", value_parser = wait, default_value = "5s")]
    pub(crate) wait: Duration,
}
