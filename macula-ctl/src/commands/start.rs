//! `start`: runs one node in the foreground.

use std::path::{Path, absolute};

use macula::config::{ConfigError, ConfigErrors, Origin, RawConfig, expanded, saved};
use macula::data_dir::DataDirError;
use macula::error::BindError;
use macula::mesh::Ticket;
use macula::{Config, Node, StartError, WeakNode};
use macula_console::api::ErrorInfo;
use serde::Serialize;
use tokio_util::sync::CancellationToken;

use super::messages::text_of_stdin;
use crate::cli::Start;
use crate::daemon;
use crate::error::CliError;
use crate::logging::LogHandle;
use crate::signals::stop_requested;
use crate::sys::file::shell_word;
use crate::{logging, output, reexec, service, stderr};

/// JSON document that `start` prints once the node is running.
#[derive(Debug, Serialize)]
struct Ready {
    event: &'static str,
    name: String,
    id: String,
    listen: Vec<String>,
    socket: String,
}

pub(crate) async fn start(args: Start) -> Result<(), CliError> {
    reexec::prepare().map_err(CliError::io("cannot start the node's process"))?;
    let config = sources(&args)?.build().map_err(|errors| misconfigured(&errors))?;
    let preview = saved::preview(&config);
    let log = open_log(&preview).or_else(|_| open_log(&config))?;
    if args.config.as_deref().is_some_and(service::uses) {
        service::await_addresses(&preview).await;
    }
    if output::is_human_readable() {
        // Keep the startup log back until `announce` has printed its line.
        stderr::hold();
    }
    let name = config.node.name.clone();
    let has_own_socket = config.admin.socket.is_some();
    let can_restart = args.config.as_deref().is_none_or(can_be_read_again);
    let node = Node::start(config.clone()).await.map_err(|error| match error {
        StartError::SavedConfig(cause) if can_restart => {
            reexec::set_requested(true);
            failed(&cause, &config)
        }
        error => failed(&error, &config),
    })?;
    let restart = CancellationToken::new();
    let requested = restart.clone();
    let running = node.downgrade();
    node.operator().on_restart(move || {
        if !can_restart {
            return Err("its configuration came from a pipe, which cannot be read again".into());
        }
        check_restart(&args, &running).inspect(|()| requested.cancel())
    });
    let ready = Ready {
        event: "ready",
        name,
        id: node.node_id().to_string(),
        listen: node.listen_addrs().iter().map(ToString::to_string).collect(),
        socket: absolute(node.operator().admin_socket())
            .unwrap_or_else(|_| node.operator().admin_socket().into())
            .display()
            .to_string(),
    };
    let reached_by = match &ready.socket {
        // With a custom socket, the name could select a different node.
        socket if has_own_socket && socket.contains(' ') => shell_word(socket),
        socket if has_own_socket => socket.clone(),
        _ => ready.name.clone(),
    };
    let signal = || stop_or_restart(restart);
    let outcome = daemon::run(vec![node], log, signal, async || announce(&ready, &reached_by)).await;
    reexec::set_requested(can_restart && reexec::is_requested());
    outcome
}

fn open_log(config: &Config) -> Result<LogHandle, CliError> {
    let traces = config.log.traces.as_deref().map(|collector| (collector, config.node.name.as_str()));
    logging::init(&config.log.level, config.log.format, traces)
}

fn can_be_read_again(file: &Path) -> bool {
    let path = file.to_str().and_then(|file| expanded(file).ok());
    file != Path::new("-") && path.as_deref().unwrap_or(file).is_file()
}

/// Fails if the node would not come back, for example because its configuration file has a new mistake.
fn check_restart(args: &Start, node: &WeakNode) -> Result<(), String> {
    let config = sources(args).map_err(|error| error.to_string())?.build().map_err(|errors| {
        let mistakes: Vec<String> = errors.0.iter().map(locate).collect();
        format!("its configuration is no longer valid: {}", mistakes.join("; "))
    })?;
    saved::unusable_files(&config).first().map_or(Ok(()), |error| Err(error.to_string()))?;
    let Some(node) = node.upgrade() else { return Ok(()) };
    macula::diagnostics::check_restart(&node, &config)
        .map_err(|error| format!("it would not start again: {error}"))
}

/// Returns the place and the key of a mistake. Its full description may quote secrets, which another site must not see.
fn locate(error: &ConfigError) -> String {
    match error {
        ConfigError::Syntax { origin, .. } => format!("{origin}: not valid TOML"),
        ConfigError::Invalid { key, origin, .. } => format!("{origin}: `{key}` has an invalid value"),
        ConfigError::Policy { origin, .. } => format!("{origin}: not a valid policy"),
        // A key that resembles no real one may be a line of a secret.
        ConfigError::Unknown { origin, hint: None, .. } => format!("{origin}: unknown key"),
        other => other.to_string(),
    }
}

/// Waits for a stop signal or for `restart`.
fn stop_or_restart(restart: CancellationToken) -> impl Future<Output = Result<(), CliError>> {
    let stop = stop_requested();
    async move {
        let stopped = restart.run_until_cancelled(stop).await;
        reexec::set_requested(stopped.is_none());
        stopped.unwrap_or(Ok(()))
    }
}

fn announce(ready: &Ready, reached_by: &str) -> Result<(), CliError> {
    if !output::is_human_readable() {
        // The reader may have closed the pipe after the first document.
        return if reexec::has_announced() { Ok(()) } else { output::line(ready) };
    }
    output::say_first(&format!(
        "node `{}` ({}) listens on {}; press Ctrl-C or run `macula_ctl --node {reached_by} stop` to stop it",
        ready.name,
        super::inspect::short(&ready.id),
        ready.listen.join(", "),
    ));
    Ok(())
}

/// Collects the configuration's sources. The command line overrides the environment, which overrides the file.
fn sources(args: &Start) -> Result<RawConfig, CliError> {
    let mut builder = RawConfig::new().env();
    if let Some(file) = &args.config {
        builder = read(builder, file)?;
    }
    if let Some(name) = &args.name {
        builder = builder.set("node.name", name);
    }
    if let Some(listen) = &args.listen {
        builder = builder.set("node.address", listen);
    }
    if let Some(dir) = &args.data_dir {
        builder = builder.set("node.data_dir", dir.display());
    }
    if !args.advertise.is_empty() {
        builder = builder.set("node.advertise", args.advertise.join(","));
    }
    if !args.realm.is_empty() {
        builder = builder.set("node.realms", args.realm.join(","));
    }
    if !args.tag.is_empty() {
        builder = builder.set_list("node.tags", &args.tag);
    }
    let (tickets, seeds): (Vec<&String>, Vec<&String>) =
        args.join.iter().partition(|join| Ticket::is_meant(join));
    if let [ticket, others @ ..] = &*tickets {
        if !others.is_empty() {
            return Err(CliError::usage("a node uses one ticket", "pass only one ticket to --join"));
        }
        builder = builder.set("bootstrap.ticket", *ticket);
    }
    if !seeds.is_empty() {
        // Scripts often pass an empty `--join` for the first node.
        if seeds.iter().all(|addr| addr.trim().is_empty()) {
            output::say("note: `--join` is empty, so this node waits for others to join it");
        }
        builder = builder
            .set("bootstrap.seeds", seeds.iter().map(|seed| seed.as_str()).collect::<Vec<_>>().join(","));
    }
    if let Some(level) = &args.log_level {
        builder = builder.set("log.level", level);
    }
    if let Some(format) = &args.log_format {
        builder = builder.set("log.format", format);
    }
    Ok(builder)
}

/// Reads a configuration file, or stdin for `-`.
pub(super) fn read(builder: RawConfig, file: &Path) -> Result<RawConfig, CliError> {
    if file != Path::new("-") {
        return Ok(builder.file(file));
    }
    Ok(builder.text("stdin", &text_of_stdin()?))
}

fn failed(error: &StartError, config: &Config) -> CliError {
    if let StartError::Mesh(error) = error {
        let mut info = ErrorInfo::from(macula::Error::Mesh(error.clone()));
        info.message = format!("the node could not start: {}", info.message);
        return CliError::Node(info);
    }
    let hint = match error {
        StartError::Config(errors) => return misconfigured(errors),
        StartError::Bind(BindError::InUse(_)) => Some(
            "another process is using this UDP port: choose another with `--listen`, or omit it to use \
             the first free port"
                .into(),
        ),
        StartError::NoPort { .. } => Some("`--listen ADDR:0` uses any free port".into()),
        StartError::DataDir(DataDirError::InUse { .. }) if config.node.data_dir.is_some() => {
            Some("`macula_ctl nodes` lists the running nodes; `--data-dir` selects another directory".into())
        }
        StartError::DataDir(DataDirError::InUse { .. }) => Some(format!(
            "`macula_ctl --node {} status` shows the running node; use `--name` to start a second one",
            config.node.name
        )),
        StartError::DataDir(DataDirError::Io { cause, .. }) => {
            Some(format!("{}; `--data-dir` sets the node's data directory", output::advice(cause)))
        }
        _ => None,
    };
    CliError::start(format!("the node could not start: {error}"), hint, error.is_in_use())
}

/// Converts configuration errors to a usage error. Values from the command line are reported under their
/// option's name.
pub(super) fn misconfigured(errors: &ConfigErrors) -> CliError {
    let lines: Vec<_> = errors
        .0
        .iter()
        .map(|error| match error {
            ConfigError::Invalid { key, value, rule, origin: Origin::Program } => {
                format!("{} {value}: {rule}", option_of(key))
            }
            other => other.to_string(),
        })
        .collect();
    let hint = match &*errors.0 {
        [ConfigError::Unreadable { cause, .. }] if cause.contains("(os error") => {
            "check the path, and that the node's user may read the file; the service runs as the user `macula`"
        }
        _ => "docs/reference/configuration.md lists every key with its range and default",
    };
    CliError::usage(lines.join("\n"), hint)
}

/// Returns the `start` option that sets `key`.
fn option_of(key: &str) -> String {
    match key {
        "node.name" => "--name".into(),
        "node.address" => "--listen".into(),
        "node.data_dir" => "--data-dir".into(),
        "node.advertise" => "--advertise".into(),
        "node.realms" => "--realm".into(),
        "node.tags" => "--tag".into(),
        "bootstrap.seeds" | "bootstrap.ticket" => "--join".into(),
        "log.level" => "--log-level".into(),
        "log.format" => "--log-format".into(),
        other => format!("`{other}`"),
    }
}
