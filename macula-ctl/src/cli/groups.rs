//! Arguments of `log`, `history`, `raft`, `election` and `lock`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use macula_console::api::WrittenTime;

use super::RealmArg;
use super::values::{age, duration, path, size, text, wait};

/// Name and realm of an election or log.
#[derive(Debug, Args)]
pub(crate) struct Named {
    /// Name of the log or election
    pub(crate) name: String,
    #[command(flatten)]
    pub(crate) scope: RealmArg,
}

#[derive(Debug, Subcommand)]
pub(crate) enum LogCommand {
    /// List the logs
    List(RealmArg),
    /// Append entries atomically. Without arguments, appends lines from stdin as they arrive
    ///
    /// Passing `-` also reads stdin, but accepts empty input.
    Append {
        #[command(flatten)]
        named: Named,
        /// Fencing token from an election or lock; the append is rejected if the log has seen a newer token.
        /// `lock run` provides it in $MACULA_LOCK_TOKEN
        #[arg(long, value_name = "TOKEN")]
        token: Option<String>,
        /// Entries to append
        #[arg(value_parser = text)]
        entries: Vec<String>,
    },
    /// Print the entries of a log
    Read {
        #[command(flatten)]
        named: Named,
        /// First offset to print; 0 starts at the oldest entry
        #[arg(long, value_name = "OFFSET", default_value_t = 0)]
        from: u64,
        /// Maximum number of entries; if more remain, the next offset is printed on stderr
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
        count: Option<u64>,
    },
    /// Print captured messages by topic and time of publication
    ///
    /// A time is now, an age such as 2h or "2 hours ago", a date such as today, yesterday, 2026-03-01 or
    /// 2026-03-01T14:30+01:00 (UTC by default), or a Unix time. Messages are printed in the order of their arrival.
    History(LogHistory),
    /// Show or change a log's retention limits
    ///
    /// Omitted limits are left unchanged. Entries beyond a limit are deleted on all nodes. Size and age
    /// limits delete up to a sixteenth of the log at a time, so the log may exceed them by that much. In a
    /// terminal, the command asks for confirmation before deleting 100 or more entries.
    Retain {
        #[command(flatten)]
        named: Named,
        /// Maximum number of entries; 0 removes the limit
        #[arg(long, value_name = "COUNT")]
        entries: Option<u64>,
        /// Maximum total size, e.g. 64KiB or 8MB; 0 removes the limit
        #[arg(long, value_name = "SIZE", value_parser = size)]
        bytes: Option<u64>,
        /// Maximum age of entries, e.g. 12h or 30d; 0 removes the limit
        #[arg(long, value_name = "TIME", value_parser = age)]
        age: Option<Duration>,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
    /// Compress a log, and divide its size limit among the sites
    ///
    /// When the log is full, the sites that take the most then lose their oldest entries first. This is permanent, and release
    /// 0.4.0 can no longer run on the members of the group. `fleet init` does it for the logs that it creates.
    Share {
        #[command(flatten)]
        named: Named,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
    /// List the sites' parts of a shared log
    Sites(Named),
    /// Delete a site's entries from a shared log, on all nodes
    DeleteSite {
        #[command(flatten)]
        named: Named,
        /// Name of the site, which may be retired
        #[arg(value_name = "SITE", value_parser = text)]
        of: String,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
    /// Delete a log and its entries on all nodes
    Delete {
        #[command(flatten)]
        named: Named,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
    /// Print the entries of a log and follow new ones until Ctrl-C
    Tail {
        #[command(flatten)]
        named: Named,
        /// First offset to print; 0 starts at the oldest entry
        #[arg(long, value_name = "OFFSET", default_value_t = 0)]
        from: u64,
    },
    /// Store every message that matches a pattern in a log
    ///
    /// The node keeps capturing after this command returns, and resumes after a restart. Each message is stored
    /// once, even if it was published while either side was offline. A log has one capture; running the command
    /// again changes its pattern. The node needs a data directory.
    Capture {
        #[command(flatten)]
        named: Named,
        /// Topic or pattern, e.g. home.*.light or home/+/light; `#` matches zero or more segments
        #[arg(value_parser = text)]
        pattern: String,
    },
    /// List the captures
    Captures(RealmArg),
    /// End a log's capture. Messages that it has not stored yet go to the next one
    StopCapture(Named),
    /// Process a log's entries together with other workers, until Ctrl-C
    ///
    /// Each entry goes to one of the workers with the same --as name. It is acknowledged once it is printed, or
    /// when the program exits with 0, and is otherwise delivered again. After the last attempt it moves to the
    /// log LOG.NAME.dead. Omitted settings of an existing consumer are left unchanged.
    Consume(LogConsume),
    /// List the consumers with their positions and backlogs
    Consumers(RealmArg),
    /// Delete a consumer and its position
    DeleteConsumer {
        #[command(flatten)]
        named: Named,
        /// Consumer name
        consumer: String,
    },
}

#[derive(Debug, Args)]
pub(crate) struct LogHistory {
    #[command(flatten)]
    pub(crate) named: Named,
    /// Topic or pattern
    #[arg(value_parser = text, default_value = "#")]
    pub(crate) pattern: String,
    #[command(flatten)]
    pub(crate) options: HistoryOptions,
}

#[derive(Debug, Args)]
pub(crate) struct History {
    /// Name of a site, or a topic or pattern such as sites/+/meter
    #[arg(value_name = "SITE|PATTERN", value_parser = text, default_value = "#")]
    pub(crate) subject: String,
    /// Log to read [default: `readings`, or else the only log]
    #[arg(long, value_name = "NAME")]
    pub(crate) log: Option<String>,
    #[command(flatten)]
    pub(crate) scope: RealmArg,
    #[command(flatten)]
    pub(crate) options: HistoryOptions,
}

#[derive(Debug, Args)]
pub(crate) struct HistoryOptions {
    /// Omit messages that were published earlier
    #[arg(long, value_name = "TIME")]
    pub(crate) since: Option<WrittenTime>,
    /// Omit messages that were published then or later
    #[arg(long, value_name = "TIME")]
    pub(crate) until: Option<WrittenTime>,
    /// Print CSV, for a spreadsheet or a database
    #[arg(long)]
    pub(crate) csv: bool,
    /// Print InfluxDB line protocol, as the export posts it
    #[arg(long, conflicts_with = "csv")]
    pub(crate) line_protocol: bool,
}

#[derive(Debug, Args)]
pub(crate) struct LogConsume {
    #[command(flatten)]
    pub(crate) named: Named,
    /// Consumer name; the consumer is created if it does not exist
    #[arg(long = "as", value_name = "NAME")]
    pub(crate) consumer: String,
    /// Program to run for each entry, with the entry on stdin and $MACULA_OFFSET, $MACULA_ATTEMPT and
    /// $MACULA_TOPIC set
    #[arg(long, value_name = "PROGRAM", value_parser = path)]
    pub(crate) exec: Option<PathBuf>,
    /// Arguments passed to the program
    #[arg(last = true, requires = "exec")]
    pub(crate) args: Vec<String>,
    /// Time after which an unacknowledged entry is delivered again and its program is killed [default: 30s]
    #[arg(long, value_parser = duration, value_name = "TIME")]
    pub(crate) timeout: Option<Duration>,
    /// Delay before a failed entry is delivered again [default: 1s]
    #[arg(long, value_parser = wait, value_name = "TIME")]
    pub(crate) retry_delay: Option<Duration>,
    /// Maximum number of deliveries of an entry [default: 5]
    #[arg(long, value_name = "N")]
    pub(crate) attempts: Option<u32>,
    /// First offset of a new consumer [default: the oldest entry]
    #[arg(long, value_name = "OFFSET")]
    pub(crate) from: Option<u64>,
    /// Exit after this number of deliveries
    #[arg(long, value_name = "N")]
    pub(crate) count: Option<usize>,
}

/// Arguments that select a member of a Raft group.
#[derive(Debug, Args)]
pub(crate) struct MemberArgs {
    /// Node id, unique id prefix or name
    pub(crate) id: String,
    #[command(flatten)]
    pub(crate) scope: RealmArg,
}

#[derive(Debug, Subcommand)]
pub(crate) enum RaftCommand {
    /// Show the leader, the voters and this node's role for each realm
    Status,
    /// List the members of a group
    Members(RealmArg),
    /// Make a node a voter once it has caught up
    Add(MemberArgs),
    /// Remove a node from the group. Another node replaces it if one is available; `add` undoes the removal
    Remove(MemberArgs),
    /// Transfer leadership to another voter
    Transfer {
        /// New leader, by id, unique id prefix or name [default: any other voter]
        id: Option<String>,
        #[command(flatten)]
        scope: RealmArg,
    },
    /// Recover a group that has permanently lost its majority, using this node's data
    ///
    /// Changes that reached only the lost voters are lost. Run this on the member with the highest applied
    /// index in `raft status`, and make sure the others are down. Logs accept entries immediately; elections
    /// and locks resume after a minute.
    Recover {
        /// Proceed only if the node's group has this id, as shown by `raft status`
        #[arg(long, value_name = "ID")]
        group: Option<String>,
        #[command(flatten)]
        scope: RealmArg,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
        /// Recover even if the group appears healthy
        #[arg(long)]
        force: bool,
    },
    /// Leave a group and delete this node's copy of it. Use this when a realm has two groups
    Abandon {
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
        /// Proceed even if this node is a voter in a healthy group
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        scope: RealmArg,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum ElectionCommand {
    /// List the elections that have a leader
    List(RealmArg),
    /// Print the current leader and each change until Ctrl-C
    Observe(Named),
    /// Campaign for leadership until Ctrl-C, and print each leader change
    ///
    /// A node that loses leadership becomes a candidate again. Exits with 3 if the node stops.
    Campaign {
        #[command(flatten)]
        named: Named,
        /// Value shown to observers while this node leads, such as an address; `-` reads it from stdin
        #[arg(long, default_value = "", value_parser = text)]
        value: String,
    },
    /// End the node's candidacy or leadership
    Resign(Named),
}

#[derive(Debug, Subcommand)]
pub(crate) enum LockCommand {
    /// List the locks that are currently held
    List(RealmArg),
    /// Run a program while holding a lock
    ///
    /// The fencing token is passed in $MACULA_LOCK_TOKEN. If the lock is lost, the program is killed, along
    /// with its process group unless it runs in a terminal. Exits with the program's exit code, with 11 if
    /// the lock was lost, or with 12 if the node stopped or crashed.
    Run(LockRun),
}

#[derive(Debug, Args)]
pub(crate) struct LockRun {
    /// Lock name
    pub(crate) name: String,
    /// Acquire the lock in shared mode
    #[arg(long)]
    pub(crate) shared: bool,
    /// Fail immediately if the lock is not available
    #[arg(long = "try", conflicts_with = "wait")]
    pub(crate) at_once: bool,
    /// Maximum time to wait for the lock, e.g. 500ms or 10s [default: 1h]
    #[arg(long, value_parser = duration, value_name = "TIME")]
    pub(crate) wait: Option<Duration>,
    #[command(flatten)]
    pub(crate) scope: RealmArg,
    /// Program to run, and its arguments
    #[arg(last = true, required = true)]
    pub(crate) command: Vec<String>,
}
