//! Command-line definition and parsing.

mod access;
mod authz;
mod backup;
pub(crate) mod bench;
mod clients;
pub(crate) mod completion;
mod discovery;
#[cfg(test)]
mod docs_test;
mod durable;
mod fleet;
mod groups;
mod health;
mod help;
mod import;
mod mesh;
mod monitoring;
mod plugin;
#[cfg(test)]
mod released_test;
mod run;
mod settings;
mod sites;
mod state;
mod tips;
mod trace;
mod usage_error;
mod values;

use std::path::PathBuf;
use std::time::Duration;

use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{Arg, ArgGroup, Args, CommandFactory as _, FromArgMatches, Parser, Subcommand};
use clap_complete::Shell;
use macula_console::api;

use crate::output::{self, Format};
use help::no_node;
use usage_error::refuse;
use values::{canonical_topic, duration, lifetime, one_of, pair, path, procedure, text};

pub(crate) use access::{Console, TokenCommand};
pub(crate) use authz::{AuthzCommand, Explain};
pub(crate) use backup::{Backup, Restore};
pub(crate) use clients::{Clients, ClientsCommand, GatewayScope, UserCommand};
pub(crate) use discovery::{Check, Join, SeedsCommand};
pub(crate) use durable::{DurableCommand, OutboxArgs, OutboxCommand, WhenFull};
pub(crate) use fleet::{FleetApply, FleetCommand, FleetImage, FleetInit, FleetJoin};
pub(crate) use groups::{
    ElectionCommand, History, HistoryOptions, LockCommand, LockRun, LogCommand, LogConsume, LogHistory,
    MemberArgs, Named, RaftCommand,
};
pub(crate) use health::{Health, Metrics};
pub(crate) use import::{ImportCommand, ImportMosquitto, PathMapping};
pub(crate) use mesh::{CertCommand, Invite, InviteCommand, MeshCommand, PassphraseSource, StoppedNodeArgs};
pub(crate) use monitoring::{DebugCommand, Events, Logs, Top};
pub(crate) use plugin::{PluginAdd, PluginCommand, PluginTest};
pub(crate) use run::{Dev, Start, Stop};
pub(crate) use settings::{ConfigCommand, ContextCommand, TagsCommand};
pub(crate) use sites::{
    Forward, SiteFilter, SitesArgs, SitesCommand, SitesExport, SitesExportFormat, SitesRun, Ssh,
};
pub(crate) use state::{Elements, Replication, StateCommand, StatePath};
pub(crate) use trace::{TraceCall, TraceCommand, TracePublish};

/// Run Macula nodes and control running ones
#[derive(Debug, Parser)]
#[command(name = "macula_ctl", version, propagate_version = true)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) global: Global,
    #[command(subcommand)]
    pub(crate) command: Command,
}

impl Cli {
    /// Parses the command line. Prints help or a usage error and exits if there is no command to run.
    pub(crate) fn read() -> Self {
        let mut command = Self::definition();
        let arguments = values::escape_dashes(std::env::args_os());
        let matches = command
            .try_get_matches_from_mut(arguments)
            .unwrap_or_else(|error| refuse(error, &Self::definition()));
        let mut cli =
            Self::from_arg_matches(&matches).unwrap_or_else(|error| refuse(error, &Self::definition()));
        // `MACULA_NODE` may be set for other commands, so only an explicit `--node` can conflict.
        let is_explicit_node = matches.value_source("node") == Some(ValueSource::CommandLine);
        if let Some(why) = cli.command.node_option_conflict().filter(|_| is_explicit_node) {
            let why = format!("`--node` does not apply here: {why}");
            refuse(command.error(ErrorKind::ArgumentConflict, why), &command);
        }
        if let Some(why) = cli.command.site_option_conflict().filter(|_| cli.global.site.is_some()) {
            refuse(
                command.error(ErrorKind::ArgumentConflict, format!("`--site` does not apply here: {why}")),
                &command,
            );
        }
        // An empty variable counts as unset, as it does in the configuration.
        _ = cli
            .global
            .node
            .take_if(|node| !is_explicit_node && node.trim_matches([' ', '"', '\'']).is_empty());
        cli.global.is_explicit_node = is_explicit_node;
        if let Some(name) = cli.command.repeated() {
            output::say(&format!("note: `{name}` is given twice; using the last value"));
        }
        if cfg!(windows) && std::env::args_os().any(|word| word.as_encoded_bytes().starts_with(b"'")) {
            output::say(
                "note: single quotes are part of an argument in cmd; use double quotes to enclose it",
            );
        }
        cli
    }

    /// Returns the command-line definition with its help layout.
    pub(crate) fn definition() -> clap::Command {
        // All commands parse `--at`, so that those without support for it can explain the error.
        let hidden = || Arg::new("at").long("at").value_name("HOST:PORT").global(true).hide(true);
        let command = Self::command().mut_subcommands(|command| match command.get_name() {
            "members" | "providers" => command,
            _ => command.arg(hidden()),
        });
        let template = help::overview_template(command.get_styles());
        command.help_template(template)
    }

    /// Returns the definition for man pages, in which the main page includes all help topics.
    pub(crate) fn manual() -> clap::Command {
        Self::definition().after_help(help::all_topics())
    }
}

impl Command {
    /// Returns the reason why this command does not accept `--node`, if it does not.
    fn node_option_conflict(&self) -> Option<&'static str> {
        Some(match self {
            Self::Start(_) => "it selects a running node; use `start --name NAME` to name a new one",
            Self::Dev(_) => "`dev` starts nodes of its own, dev1, dev2 and so on",
            Self::Nodes => "`nodes` lists all nodes on this machine; use `--node NAME status` to show one",
            Self::Context(_) => "use `context set NAME` to save the default node",
            Self::Config(ConfigCommand::Check { .. }) | Self::Authz(AuthzCommand::Check { .. }) => {
                "this command checks a file, not a node"
            }
            Self::Authz(AuthzCommand::Explain(Explain { policy: Some(_), .. })) => {
                "`--policy` evaluates a file, not a node"
            }
            Self::Stop(Stop { nodes, all }) if *all || !nodes.is_empty() => {
                "the arguments of `stop` already select the nodes"
            }
            Self::User(command) if command.file().is_some() => {
                "`--file` edits a file without contacting a node"
            }
            Self::Import(_) => "`import` sets up a new node; `--to DIR` selects its directory",
            Self::Completions { .. }
            | Self::Man { .. }
            | Self::Plugin(PluginCommand::New { .. } | PluginCommand::Test(_)) => {
                "this command does not contact a node"
            }
            Self::Bench(bench) if bench.target().is_elsewhere() => {
                "`--join` and `--alone` already select the mesh"
            }
            _ => return None,
        })
    }

    /// Returns the reason why this command does not accept `--site`, if it does not.
    pub(crate) fn site_option_conflict(&self) -> Option<&'static str> {
        Some(match self {
            Self::Stop(_) | Self::Leave => "the site could not be reached afterwards",
            Self::Backup(_) | Self::Restore(_) => "a backup has secrets, which never leave a site",
            Self::Console(_) => "open this node's console, and choose the site in its menu",
            Self::Authz(AuthzCommand::Deploy { .. } | AuthzCommand::Withdraw) => {
                "this command reaches all sites"
            }
            Self::Fleet(_) => "run it at the server, or at the board for `reset`",
            Self::Status { name: Some(_) } => "the argument of `status` is the site",
            Self::Ssh(_) => "the first argument of `ssh` is the site",
            Self::Forward(_) => "the first argument of `forward` is the site",
            Self::Sites(SitesArgs {
                command: Some(SitesCommand::Run(_) | SitesCommand::Export(_)), ..
            }) => "select the sites with `--name` or `--tag`",
            Self::Bench(_) => "a benchmark runs on this machine",
            Self::Start(_) | Self::Dev(_) | Self::Nodes | Self::Context(_) => {
                "this command acts on this machine"
            }
            _ => return self.node_option_conflict(),
        })
    }

    /// Returns the topic patterns among the arguments, as they were typed.
    pub(crate) fn patterns(&self) -> Vec<&String> {
        match self {
            Self::Subscribe(Subscribe { pattern, .. })
            | Self::Retained(Retained { pattern, .. })
            | Self::History(History { subject: pattern, .. })
            | Self::Log(LogArgs {
                command:
                    Some(LogCommand::Capture { pattern, .. } | LogCommand::History(LogHistory { pattern, .. })),
                ..
            }) => vec![pattern],
            Self::Plugin(PluginCommand::Add(add)) => add.on.iter().chain(&add.validate).collect(),
            _ => Vec::new(),
        }
    }

    /// Returns the first name of a header, tag or setting that is given more than once.
    fn repeated(&self) -> Option<&str> {
        match self {
            Self::Publish(Publish { header, .. }) | Self::Call(Call { header, .. }) => repeated_name(header),
            Self::Tags(TagsCommand::Set { tags }) => repeated_name(tags),
            Self::Plugin(PluginCommand::Add(add)) => {
                repeated_name(&add.tags).or(repeated_name(&add.settings))
            }
            Self::Plugin(PluginCommand::Test(test)) => {
                [&test.header, &test.settings, &test.tags].into_iter().find_map(|pairs| repeated_name(pairs))
            }
            _ => None,
        }
    }
}

fn repeated_name(pairs: &[(String, String)]) -> Option<&str> {
    let names = || pairs.iter().map(|(name, _)| name);
    names()
        .enumerate()
        .find(|(at, name)| names().take(*at).any(|other| other == *name))
        .map(|(_, name)| &**name)
}

/// Options shared by all commands.
#[derive(Debug, Clone, Args)]
pub(crate) struct Global {
    /// Node to control: its name, address or admin socket path
    #[arg(long, short, global = true, env = "MACULA_NODE", value_name = "NAME|ADDR")]
    pub(crate) node: Option<String>,
    /// Whether the node was selected on the command line rather than through the environment.
    #[arg(skip)]
    pub(crate) is_explicit_node: bool,
    /// Run the command on another member of the mesh, through this machine's node: its name or id
    ///
    /// The mesh must be closed, and the local node an operator. A site allows reading by default, and changes
    /// only if its `admin.remote` is `change`.
    #[arg(long, global = true, value_name = "SITE", conflicts_with = "at")]
    pub(crate) site: Option<String>,
    /// Query the remote node at this address without running a local one (`members` and `providers` only)
    ///
    /// The command does not join the mesh. It reads realms and certificate from the environment
    /// (MACULA_NODE_REALMS, MACULA_QUIC_CERT_FILE, …), like `start`. If the mesh requires certificates, use
    /// one that no running node uses. The leaders of groups and elections are only visible to members.
    #[arg(long, global = true, value_name = "HOST:PORT")]
    pub(crate) at: Option<String>,
    /// Output format
    #[arg(long, short, global = true, value_enum, ignore_case = true, default_value_t = Format::Table)]
    pub(crate) output: Format,
    /// Print topics and procedures as MQTT writes them, e.g. home/+/light
    #[arg(long, global = true, env = "MACULA_SLASHES", value_parser = clap::builder::FalseyValueParser::new())]
    pub(crate) slashes: bool,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run a node in the foreground until Ctrl-C or `stop`
    Start(Start),
    /// Run a local test mesh in one process and print its web console address
    Dev(Dev),
    /// Stop one, several or all nodes
    Stop(Stop),
    /// Restart a node that `start` runs, and wait until it answers again
    ///
    /// The node shuts down in order, and its process runs the same command again. That reads the configuration
    /// file and the saved values anew, and runs the release that is now installed.
    Restart,
    /// Show the health, addresses and tasks of the node or of a site
    Status {
        /// Site, given by name or id. If it does not answer, its last known state is shown
        #[arg(value_name = "SITE")]
        name: Option<String>,
    },
    /// Run the node's health checks, including liveness and readiness
    Health(Health),
    /// Diagnose connectivity problems and suggest fixes
    Check(Check),
    /// Trace a message or call to find out why it does not arrive
    #[command(subcommand)]
    Trace(TraceCommand),
    /// List the members of the mesh, or watch for changes
    Members(Members),
    /// List every enrolled node, including absent ones, or act on many of them
    ///
    /// Live sites are asked for their health, backlog and failing plugins. BACKLOG HERE counts the messages that wait
    /// on this node for the site, and BACKLOG THERE those that wait on the site for other nodes.
    Sites(SitesArgs),
    /// Set up many sites from one image and one file
    #[command(subcommand)]
    Fleet(FleetCommand),
    /// Connect to a TCP service of a site, such as its SSH server
    ///
    /// The site lists its services in `forward.services`. The mesh must be closed, and the local node must be an operator
    /// or have the right `connect`. Connections survive changes of the path, and outages of up to two minutes.
    Forward(Forward),
    /// Log in to a site with OpenSSH, through the mesh
    ///
    /// The site must list its SSH server in `forward.services`, as in `ssh=127.0.0.1:22`. To OpenSSH, the host is named
    /// SITE.macula. The exit code is that of `ssh`.
    Ssh(Ssh),
    /// Print recorded messages by site, topic and time
    ///
    /// `fleet init` and `log capture` start the recording. A time is now, an age such as 2h, or a date such as today,
    /// yesterday or 2026-03-01T14:30+01:00 (UTC by default).
    History(History),
    /// List the node's open connections
    Peers,
    /// Show the directory's (Kademlia) routing table
    RoutingTable,
    /// Look up a key in the directory
    Lookup(Lookup),
    /// List the node's subscriptions
    Subscriptions,
    /// List the node's fan-out trees and its neighbours in each
    Trees,
    /// List the procedures that the node provides
    Registrations,
    /// List the nodes that provide a procedure
    Providers(Providers),
    /// List the subscriptions and procedures of this node and up to 64 others
    Survey(RealmArg),
    /// List the nodes running on this machine
    #[command(arg(no_node()))]
    Nodes,
    /// Create and manage an invitation-only mesh
    #[command(subcommand)]
    Mesh(MeshCommand),
    /// Create a ticket that admits another node to the mesh
    Invite(Invite),
    /// Manage the node's certificate and the certificate authority
    #[command(subcommand)]
    Cert(CertCommand),
    /// Join a mesh through one of its members
    Join(Join),
    /// Leave the mesh and keep running alone
    ///
    /// Elections, locks and logs are unavailable until the node joins again.
    Leave,
    /// Copy the data directory of a running or stopped node into one file
    ///
    /// The file contains the node's keys. Configured files outside the data directory are listed, but not copied.
    Backup(Backup),
    /// Verify a backup, and restore it into an empty data directory
    ///
    /// The directory is the one that `start` would use for the node's name in the backup, unless --node, --data-dir
    /// or --config selects another.
    Restore(Restore),
    /// Let a restored node stop waiting for the members that it may have had
    ///
    /// This confirms that the original node is off, and that the absent members are gone or had no vote. Otherwise, entries
    /// that they have confirmed since the backup are lost. On a new server that waits for a Raft group whose voters are all
    /// absent, it founds an empty group.
    Resume {
        /// Also confirm that the clock is right, although it shows an earlier time than the backup
        #[arg(long)]
        trust_clock: bool,
    },
    /// Print messages on matching topics until Ctrl-C
    Subscribe(Subscribe),
    /// Publish a message
    Publish(Publish),
    /// Show the retained values of matching topics, or clear them
    Retained(Retained),
    /// List, move or delete durable subscriptions, and list lost messages
    #[command(subcommand)]
    Durable(DurableCommand),
    /// Show the messages stored for other nodes, or discard them
    Outbox(OutboxArgs),
    /// Call a procedure and print its result
    Call(Call),
    /// Provide a procedure by running a program for each call
    ///
    /// The program reads the arguments from stdin and writes the result to stdout.
    Serve(Serve),
    /// Benchmark messages, calls, lookups, logs and locks
    ///
    /// The benchmark starts its own nodes. Ctrl-C stops it early and prints the results so far.
    #[command(subcommand)]
    Bench(bench::Bench),
    /// Show or change the node's configuration, or validate a file
    #[command(subcommand)]
    Config(ConfigCommand),
    /// Inspect the access policy, or validate a policy file
    #[command(subcommand)]
    Authz(AuthzCommand),
    /// Open the node's web console and sign in
    Console(Console),
    /// Manage access tokens for the HTTP API
    #[command(subcommand)]
    Token(TokenCommand),
    /// List or disconnect MQTT, HTTP and WebSocket clients
    Clients(Clients),
    /// List the links to other meshes
    Links,
    /// Manage gateway users and their passwords
    #[command(subcommand)]
    User(UserCommand),
    /// Set up a node that replaces a mosquitto broker
    #[command(subcommand, arg(no_node()))]
    Import(ImportCommand),
    /// Create, test and deploy WebAssembly plugins that process messages and calls
    #[command(subcommand)]
    Plugin(PluginCommand),
    /// Show or change the seed addresses used to join a mesh
    #[command(subcommand)]
    Seeds(SeedsCommand),
    /// Show or change the node's tags, which all members can see
    #[command(subcommand)]
    Tags(TagsCommand),
    /// Use replicated logs, or change the node's log level
    Log(LogArgs),
    /// Manage the Raft group behind a realm's elections, locks and logs
    #[command(subcommand)]
    Raft(RaftCommand),
    /// List, observe or campaign in leader elections
    #[command(subcommand)]
    Election(ElectionCommand),
    /// List locks, or run a program while holding one
    #[command(subcommand)]
    Lock(LockCommand),
    /// Read and write shared state (CRDTs)
    #[command(subcommand)]
    State(StateCommand),
    /// Show a live view of members, connections, messages and calls
    Top(Top),
    /// Print the node's recent events, or follow new ones
    Events(Events),
    /// Print the last lines of the node's log, or follow new ones
    Logs(Logs),
    /// Collect diagnostic information for a bug report
    #[command(subcommand)]
    Debug(DebugCommand),
    /// Print the node's metrics in OpenMetrics or Prometheus format
    Metrics(Metrics),
    /// Save or show the default node for commands
    #[command(subcommand, arg(no_node()))]
    Context(ContextCommand),
    /// Print a shell completion script
    #[command(arg(no_node()))]
    Completions {
        /// Shell to generate the script for
        shell: Shell,
        /// Command line up to the cursor, for which the script requests the names of sites
        #[arg(last = true, hide = true)]
        line: Vec<String>,
    },
    /// Write the man pages to a directory
    #[command(arg(no_node()))]
    Man {
        /// Output directory; created if missing
        #[arg(value_parser = path)]
        directory: PathBuf,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Members {
    /// Include dead and departed members that have not expired yet
    #[arg(long)]
    pub(crate) all: bool,
    /// Keep running and print each change: joined, suspected, refuted, confirmed dead, left, updated
    #[arg(long, conflicts_with = "all")]
    pub(crate) watch: bool,
}

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("what").required(true).args(["key", "topic", "procedure"])))]
pub(crate) struct Lookup {
    /// Key as 52 base32 characters, as printed by `lookup --topic` and `lookup --procedure`
    pub(crate) key: Option<String>,
    /// Look up the announcements for this topic
    #[arg(long, value_parser = canonical_topic)]
    pub(crate) topic: Option<String>,
    /// Look up the announcements for this procedure
    #[arg(long, value_parser = procedure)]
    pub(crate) procedure: Option<String>,
    /// Show the round, target node, response and duration of each request
    #[arg(long)]
    pub(crate) trace: bool,
}

#[derive(Debug, Args)]
pub(crate) struct RealmArg {
    /// Realm [default: the node's first realm]
    #[arg(long)]
    pub(crate) realm: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct Subscribe {
    /// Topic or pattern, e.g. home.*.light or home/+/light; `#` matches zero or more segments
    #[arg(value_parser = text)]
    pub(crate) pattern: String,
    /// Print only messages that match this filter, e.g. 'header.kind == "order" && json.amount > 10'
    #[arg(long, value_name = "FILTER")]
    pub(crate) filter: Option<String>,
    /// Behaviour when the queue is full
    #[arg(long, ignore_case = true, default_value = "drop-oldest", value_parser = one_of::<String>(&[
        ("drop-oldest", "Drop the oldest messages"),
        ("wait", "Block publishers for up to their `--wait` time"),
    ]))]
    pub(crate) lag: String,
    /// Maximum number of messages queued on the node
    #[arg(long, value_name = "N", default_value_t = 1024, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub(crate) queue: u32,
    /// Join this queue group; each message is delivered to one member of the group
    #[arg(long, value_name = "NAME", conflicts_with = "retained")]
    pub(crate) group: Option<String>,
    /// First print the values that were published with `--retain`
    #[arg(long)]
    pub(crate) retained: bool,
    /// Use the durable subscription with this name, which stores messages while this command is not running
    ///
    /// The subscription is created if necessary. A message is acknowledged once it has been written to stdout,
    /// and the next run resumes after it. The subscription keeps its expiry, limit and policy unless they are
    /// given again. `durable delete` ends it.
    #[arg(long, value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    #[arg(conflicts_with_all = ["group", "retained", "lag", "queue"])]
    pub(crate) durable: Option<String>,
    /// Time after which the unused durable subscription expires, e.g. 7d [default: the node's `durable.expiry`]
    #[arg(long, value_parser = lifetime, value_name = "TIME", requires = "durable")]
    #[arg(conflicts_with_all = ["group", "retained", "lag", "queue"])]
    pub(crate) expiry: Option<Duration>,
    /// Policy for the durable subscription's full backlog [default: the node's `durable.when_full`]
    #[arg(long, value_name = "POLICY", requires = "durable")]
    #[arg(conflicts_with_all = ["group", "retained", "lag", "queue"])]
    pub(crate) when_full: Option<WhenFull>,
    /// Size limit of the durable subscription's backlog on each node, e.g. 20MiB [default: `durable.backlog_bytes_max`]
    #[arg(long, value_parser = values::size, value_name = "SIZE", requires = "durable")]
    #[arg(conflicts_with_all = ["group", "retained", "lag", "queue"])]
    pub(crate) backlog_max: Option<u64>,
    #[command(flatten)]
    pub(crate) scope: RealmArg,
    /// Exit after receiving N messages
    #[arg(long, value_name = "N")]
    pub(crate) count: Option<u64>,
}

#[derive(Debug, Args)]
pub(crate) struct Publish {
    /// Topic to publish to, e.g. home.light or home/light
    #[arg(value_parser = canonical_topic)]
    pub(crate) topic: String,
    /// Message as JSON or plain text; `-` reads it from stdin
    #[arg(value_parser = text)]
    pub(crate) message: String,
    #[command(flatten)]
    pub(crate) scope: RealmArg,
    /// Add a header; may be repeated
    #[arg(long, value_name = "KEY=VALUE", value_parser = pair)]
    pub(crate) header: Vec<(String, String)>,
    /// Message id for deduplication; subscribers receive it once, even if it is republished on another node
    #[arg(long, value_name = "ID", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub(crate) id: Option<String>,
    /// Maximum time to wait for space in full queues, e.g. 500ms [default: drop the message]
    #[arg(long, value_parser = duration, value_name = "TIME")]
    pub(crate) wait: Option<Duration>,
    /// Wait until all subscribers acknowledge the message, or it is in the outbox for durable ones. Exits with
    /// 10 on timeout, and with 0 if there are no subscribers
    #[arg(long)]
    pub(crate) ack: bool,
    /// Retain the message as the topic's last value, for later `subscribe --retained`
    #[arg(long)]
    pub(crate) retain: bool,
    /// Lifetime of the retained value, e.g. 10m or 7d [default: until replaced or cleared]
    #[arg(long = "for", value_parser = lifetime, value_name = "TIME", requires = "retain")]
    pub(crate) lifetime: Option<Duration>,
    /// Timeout for `--ack`, e.g. 500ms or 1m
    #[arg(long, value_parser = duration, value_name = "TIME", default_value = "10s", requires = "ack")]
    pub(crate) timeout: Duration,
}

#[derive(Debug, Args)]
pub(crate) struct Retained {
    /// Topic or pattern, e.g. home.*.light or home/+/light; `#` matches zero or more segments
    #[arg(value_parser = text)]
    pub(crate) pattern: String,
    /// Clear the matching retained values, regardless of their publishers. A pattern needs confirmation
    #[arg(long)]
    pub(crate) clear: bool,
    /// Do not ask for confirmation
    #[arg(long, requires = "clear")]
    pub(crate) yes: bool,
    #[command(flatten)]
    pub(crate) scope: RealmArg,
}

#[derive(Debug, Args)]
pub(crate) struct Call {
    /// Procedure to call, e.g. text.upper or text/upper
    #[arg(value_parser = procedure)]
    pub(crate) procedure: String,
    /// Arguments as JSON or plain text; `-` reads them from stdin
    #[arg(default_value = "null", value_parser = text)]
    pub(crate) arguments: String,
    #[command(flatten)]
    pub(crate) scope: RealmArg,
    /// Call timeout, e.g. 500ms or 1m
    #[arg(long, value_parser = duration, value_name = "TIME")]
    pub(crate) timeout: Option<Duration>,
    /// Retry on another provider even if the handler may already have run
    #[arg(long)]
    pub(crate) idempotent: bool,
    /// Write the result to stdout as raw bytes
    #[arg(long)]
    pub(crate) raw: bool,
    /// Call a specific node, given by id, unique id prefix or name
    #[arg(long, value_name = "ID")]
    pub(crate) to: Option<String>,
    /// Call the leader of this election
    #[arg(long, value_name = "ELECTION", conflicts_with_all = ["to", "strategy", "stream", "parts"])]
    pub(crate) leader_of: Option<String>,
    /// Provider selection strategy [default: the node's `rpc.routing_strategy`]
    #[arg(long, ignore_case = true, value_name = "STRATEGY", value_parser = one_of::<api::Strategy>(&[
        ("local-first", "This node if it provides the procedure, otherwise any provider"),
        ("round-robin", "Each provider in turn"),
        ("random", "A random provider"),
        ("nearest", "The provider with the lowest round-trip time"),
        ("least-loaded", "The provider with the fewest calls in flight"),
    ]))]
    pub(crate) strategy: Option<api::Strategy>,
    /// Bypass the node's response cache
    #[arg(long)]
    pub(crate) fresh: bool,
    /// Add a header; may be repeated
    #[arg(long, value_name = "KEY=VALUE", value_parser = pair)]
    pub(crate) header: Vec<(String, String)>,
    /// Print the parts of a streaming response as they arrive, one per line
    #[arg(long, conflicts_with = "raw")]
    pub(crate) stream: bool,
    /// Send each line of stdin as one part of a streaming request. The response is printed as with --stream
    #[arg(long, conflicts_with = "raw")]
    pub(crate) parts: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Providers {
    /// Procedure name
    #[arg(value_parser = procedure)]
    pub(crate) procedure: String,
    #[command(flatten)]
    pub(crate) scope: RealmArg,
}

#[derive(Debug, Args)]
pub(crate) struct Serve {
    /// Procedure name
    #[arg(value_parser = procedure)]
    pub(crate) procedure: String,
    /// Program to run for each call: a path such as ./add.sh, or a name to look up in PATH
    #[arg(long, value_name = "PROGRAM", value_parser = path)]
    pub(crate) exec: PathBuf,
    /// Arguments passed to the program
    #[arg(last = true)]
    pub(crate) args: Vec<String>,
    #[command(flatten)]
    pub(crate) scope: RealmArg,
    /// Maximum number of concurrent program runs; further calls are rejected
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u32).range(1..=1024))]
    pub(crate) concurrency: u32,
    /// Allow callers to cache responses for this long, e.g. 10s or 5m
    #[arg(long, value_parser = duration, value_name = "TIME")]
    pub(crate) cache: Option<Duration>,
    /// Send each output line immediately to callers that use `call --stream`; other callers receive all
    /// output at the end
    ///
    /// With `call --parts`, the program's stdin has the arguments on the first line, followed by one part per
    /// line.
    #[arg(long)]
    pub(crate) stream: bool,
    /// Description shown by `macula_ctl providers`; at most 256 bytes
    #[arg(long, value_name = "TEXT", default_value = "")]
    pub(crate) description: String,
}

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true, arg_required_else_help = true)]
pub(crate) struct LogArgs {
    /// Log level: error, warn, info, debug, trace, or a filter such as `info,macula_dht=debug`
    pub(crate) level: Option<String>,
    #[command(subcommand)]
    pub(crate) command: Option<LogCommand>,
}

#[cfg(test)]
#[path = "cli_test.rs"]
mod tests;
