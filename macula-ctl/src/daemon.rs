//! Serves the admin sockets and gateways of running nodes until shutdown.

use std::io::ErrorKind;

use macula::Node;
use macula_console::{Admin, AdminError, Control};
use macula_proto::erase::boxed;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::error::CliError;
use crate::logging::LogHandle;
use crate::signals::second_stop_signal;
use crate::sys::{process, socket};
use crate::{log_buffer, output, reexec, stderr};

/// Runs until the future from `signal` completes or `stop` has been sent to every node. `ready` is called once the
/// admin sockets accept requests.
pub(crate) async fn run<F: Future<Output = Result<(), CliError>>>(
    nodes: Vec<Node>,
    log: LogHandle,
    signal: impl FnOnce() -> F,
    ready: impl AsyncFnOnce() -> Result<(), CliError>,
) -> Result<(), CliError> {
    process::raise_open_files();
    let nodes: Vec<_> = nodes.into_iter().map(|node| (node, CancellationToken::new())).collect();
    let mut admins = Vec::new();
    for (node, stop) in &nodes {
        let log = log.clone();
        let control = Control::new(stop.clone(), move |level| log.set(level))
            .with_log(log_buffer::last)
            .with_live_log(log_buffer::after);
        let socket = node.operator().admin_socket().to_owned();
        let blame = |error: &CliError| reexec::set_requested(node.operator().report_start_failure(error));
        admins.push(
            Admin::bind(&socket, node.clone(), control).map_err(|error| failed(&error)).inspect_err(blame)?,
        );
        // Validators must be in place before the gateway accepts its first message.
        macula_plugin::open(node).await;
        macula_gateway::open(node)
            .map_err(|error| CliError::start(error.to_string(), Some(error.hint().into()), error.is_in_use()))
            .inspect_err(blame)?;
    }
    let sockets: Vec<_> = admins.into_iter().map(|admin| tokio::spawn(boxed(admin.serve()))).collect();
    // Programs that wait for the ready document expect the startup log to be complete.
    if !output::is_human_readable() {
        stderr::flush();
    }
    // Install the signal handlers first, since a signal may follow the announcement immediately.
    let signal = signal();
    ready().await?;
    shut_down_on_request(nodes, signal).await?;
    for socket in sockets {
        // A task that panicked has nothing left to clean up.
        let _ = socket.await;
    }
    Ok(())
}

/// Shuts each node down gracefully when its token is cancelled, and all of them when `signal` completes. Once
/// all nodes are stopping, Ctrl-C or SIGTERM skips the rest of the shutdown.
async fn shut_down_on_request(
    nodes: Vec<(Node, CancellationToken)>,
    signal: impl Future<Output = Result<(), CliError>>,
) -> Result<(), CliError> {
    let mut stops = Vec::new();
    let mut shutdowns = JoinSet::new();
    for (node, stop) in nodes {
        stops.push(stop.clone());
        shutdowns.spawn(boxed(async move {
            stop.cancelled().await;
            node.shutdown().await;
        }));
    }
    let all_stopping = async {
        for stop in &stops {
            stop.cancelled().await;
        }
    };
    tokio::select! {
        outcome = signal => outcome?,
        () = all_stopping => {}
    }
    stops.retain(|stop| !stop.is_cancelled());
    if let several @ 2.. = stops.len() {
        output::say(&format!("stopping {several} nodes"));
    }
    stops.iter().for_each(CancellationToken::cancel);
    tokio::select! {
        _ = shutdowns.join_all() => {}
        outcome = second_stop_signal() => {
            reexec::set_requested(false);
            outcome?;
            output::say("stopped immediately, without leaving the mesh gracefully");
        }
    }
    Ok(())
}

fn failed(error: &AdminError) -> CliError {
    if let AdminError::Http { cause, .. } = error {
        let is_in_use = cause.kind() == ErrorKind::AddrInUse;
        let hint = if is_in_use { "choose another port" } else { "choose an address of this machine" };
        return CliError::start(error.to_string(), Some(hint.into()), is_in_use);
    }
    if let AdminError::Https(_) = error {
        return CliError::start(error.to_string(), None, false);
    }
    CliError::start(
        format!("the admin socket could not be opened: {error}"),
        Some(match error {
            AdminError::InUse(_) => {
                "another node runs under this name: `macula_ctl nodes` lists the running nodes; choose \
                 another name with `start --name`, or rerun `dev`, which picks free names"
                    .into()
            }
            AdminError::Io { cause, .. } => format!(
                "{}; the socket is in {} unless `admin.socket` is set",
                output::advice(cause),
                socket::DEFAULT_DIR
            ),
            _ => "set another path with the configuration key `admin.socket`".into(),
        }),
        matches!(error, AdminError::InUse(_)),
    )
}

#[cfg(test)]
#[path = "daemon_test.rs"]
mod tests;
