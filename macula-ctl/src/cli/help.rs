//! Layout of `--help`: command groups, help topics and hidden options.

use clap::builder::Styles;
use clap::error::{ContextKind, ContextValue};
use clap::{Arg, Command};

/// The daily jobs that `--help` shows: headings, with commands and their purposes.
const OVERVIEW: [(&str, &[(&str, &str)]); 2] = [
    (
        "Sites and devices",
        &[
            ("sites", "List the sites and their problems"),
            ("status [SITE]", "Show the state of this node or of a site"),
            ("history [SITE]", "Print recorded readings, e.g. --since yesterday"),
            ("ssh, forward", "Log in to a site, or reach another of its services"),
            ("fleet, invite", "Set up the server, add sites and change their settings"),
            ("clients, user", "List the connected devices, or add a login for one"),
            ("console", "Open the web console"),
        ],
    ),
    (
        "Applications",
        &[
            ("start, stop, dev", "Run a node, or a local test mesh"),
            ("publish, subscribe", "Send and receive messages, e.g. on home/+/light"),
            ("retained", "Show the latest values of topics"),
            ("call, serve", "Call and provide procedures"),
            ("health, trace", "Find out what is wrong, or why a message is missing"),
        ],
    ),
];

const OVERVIEW_FOOTER: &str = "
Shared state and coordination: state, lock, election, log
Options: --node NAME, --site SITE, --output json, --slashes, --version
`macula_ctl help commands` lists all commands, and `help COMMAND` explains one.";

/// Headings and commands of `help commands`, in display order. The descriptions come from clap.
const GROUPS: [(&str, &[&str]); 9] = [
    ("Sites", &["sites", "status", "history", "ssh", "forward", "fleet", "console"]),
    (
        "Topics and procedures",
        &[
            "publish",
            "subscribe",
            "call",
            "serve",
            "retained",
            "durable",
            "outbox",
            "subscriptions",
            "registrations",
            "providers",
            "survey",
            "plugin",
        ],
    ),
    ("Shared state and coordination", &["state", "lock", "election", "log", "raft"]),
    (
        "Nodes and membership",
        &[
            "start", "dev", "stop", "nodes", "members", "join", "leave", "seeds", "tags", "config",
            "restart", "backup", "restore", "resume",
        ],
    ),
    ("Security", &["mesh", "invite", "cert", "authz", "token"]),
    ("Gateway", &["clients", "user", "links", "import"]),
    ("Monitoring", &["top", "health", "events", "logs", "metrics", "bench"]),
    ("Troubleshooting", &["check", "trace", "peers", "routing-table", "lookup", "trees", "debug"]),
    ("Shell integration", &["context", "completions", "man"]),
];

/// Width of the name column in the lists of commands and topics.
const NAME_WIDTH: usize = 18;

/// A page that is printed by `macula_ctl help NAME`.
pub(super) struct Topic {
    name: &'static str,
    summary: &'static str,
    pub(super) text: &'static str,
}

static TOPICS: [Topic; 4] = [
    Topic { name: "exit-codes", summary: "Meaning of each exit code", text: EXIT_CODES },
    Topic { name: "signals", summary: "How commands react to Ctrl-C and other signals", text: SIGNALS },
    Topic { name: "output", summary: "Output formats for people and scripts", text: OUTPUT },
    Topic { name: "durations", summary: "Syntax of timeouts and other durations", text: DURATIONS },
];

pub(super) const EXIT_CODES: &str = "\
Exit codes:
   0  success
   1  any other failure
   2  invalid command line, value or configuration
   3  no node answers, or the node stopped during a command such as `subscribe`
   4  procedure, key, log or other object not found
   5  timeout
   6  denied by a policy
   7  the procedure's handler failed, or a plugin failed
   8  overloaded
   9  already exists or is in use
  10  another node was unreachable, or the connection to it was lost
  11  the lock was lost, and `lock run` killed its program
  12  the node exited before it answered, or while `lock run` held a lock (the program is killed)

Otherwise, `lock run` exits with its program's exit code. If a signal terminates that program or
`log append`, the exit code is 128 plus the signal number.";

const SIGNALS: &str = "\
SIGINT (Ctrl-C), SIGTERM, SIGQUIT and SIGHUP stop every command gracefully:
  start              transfers leadership, leaves the mesh and exits; a second signal other than
                     SIGHUP makes it exit immediately
  serve              kills the running programs and their child processes
  election campaign  resigns, so that the next candidate becomes leader
  lock run           forwards the signal, kills its program after 10 s, and releases the lock

SIGHUP does not reload the configuration. Use `config set` to change a running node. Changed
certificate files are reloaded automatically.

Signals that were ignored when the command started, as under `nohup` or in the background of a
script, remain ignored. SIGTERM is always handled.

On Windows, Ctrl-C, Ctrl-Break and closing the console have the same effect. Windows ends a process
five seconds after its console is closed.";

const OUTPUT: &str = "\
Data goes to stdout, and everything else to stderr.

`-o json` prints one JSON document, and `-o ndjson` prints one per line. Streaming commands such as
`subscribe` print one per line in both formats. An error is also printed as {\"error\": …}, unless
other output has already started.

`completions` and `metrics` only print text, and `lock run` leaves stdout to its program.

Tables and plain text escape control characters. JSON contains the text unchanged, and `call --raw`
writes the result as raw bytes. Set NO_COLOR to disable colours.

Topics are printed with dots. `--slashes` or MACULA_SLASHES=1 prints them as MQTT does, in tables and
in the messages of every format. In a terminal, a pattern with slashes does the same for plain text.";

const DURATIONS: &str = "\
Write durations with a unit, e.g. 500ms, 10s, 1m30s or 30d. A bare number means seconds in options,
but milliseconds in `config set` and in configuration files.";

impl Topic {
    /// Returns the topic that a command line requests with `help NAME`.
    pub(super) fn requested_in(arguments: &[String]) -> Option<&'static Self> {
        let [.., help, name] = arguments else { return None };
        TOPICS.iter().find(|topic| help == "help" && topic.name == name)
    }
}

/// Returns whether a command line asks for the list of all commands.
pub(super) fn is_list_requested(arguments: &[String]) -> bool {
    matches!(arguments, [.., help, name] if help == "help" && matches!(&**name, "commands" | "all"))
}

/// Adds the list of help topics to the error for `help NAME` with an unknown name.
pub(super) fn suggest_topics(error: &mut clap::Error, arguments: &[String]) {
    if matches!(arguments, [.., help, _name] if help == "help") {
        let names: Vec<_> = TOPICS.iter().map(|topic| topic.name).collect();
        let tip = format!(
            "the help topics are {}; `macula_ctl help commands` lists the commands",
            names.join(", ")
        );
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
}

/// Returns a hidden replacement for the global `--node` option, for commands that do not accept it.
pub(super) fn no_node() -> Arg {
    Arg::new("node").long("node").short('n').hide(true)
}

/// Returns the text of all help topics.
pub(super) fn all_topics() -> String {
    TOPICS.each_ref().map(|topic| topic.text).join("\n\n")
}

/// Builds the template of `--help`, which fits on one screen.
pub(super) fn overview_template(styles: &Styles) -> String {
    let mut template = String::from("{about-with-newline}\n{usage-heading} {usage}\n");
    for (title, jobs) in OVERVIEW {
        template += &heading(styles, title);
        for (commands, purpose) in jobs {
            template += &entry(styles, commands, purpose);
        }
    }
    template + OVERVIEW_FOOTER
}

/// Returns the text of `help commands`.
pub(super) fn command_list(command: &Command) -> String {
    command.clone().help_template(list_template(command)).render_help().to_string()
}

/// Builds the template of `help commands`, since clap can only list subcommands under a single heading.
fn list_template(command: &Command) -> String {
    let styles = command.get_styles();
    let mut template = String::from("{about-with-newline}\n{usage-heading} {usage}\n");
    for (title, names) in GROUPS {
        template += &heading(styles, title);
        for subcommand in names.iter().filter_map(|name| command.find_subcommand(name)) {
            let about = subcommand.get_about().map(ToString::to_string).unwrap_or_default();
            template += &entry(styles, subcommand.get_name(), &about);
        }
    }
    template += &heading(styles, "Options");
    template += "{options}\n";
    template += &heading(styles, "Help topics");
    for topic in &TOPICS {
        template += &entry(styles, topic.name, topic.summary);
    }
    template + "\nRun `macula_ctl help COMMAND` or `macula_ctl help TOPIC` for details."
}

fn heading(styles: &Styles, title: &str) -> String {
    let style = styles.get_header();
    format!("\n{style}{title}:{style:#}\n")
}

fn entry(styles: &Styles, name: &str, description: &str) -> String {
    let style = styles.get_literal();
    format!("  {style}{name:NAME_WIDTH$}{style:#}  {description}\n")
}

#[cfg(test)]
#[path = "help_test.rs"]
mod tests;
