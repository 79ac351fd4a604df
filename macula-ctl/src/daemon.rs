//! Serves the admin sockets and gateways of running nodes until shutdown.

use std::io::ErrorKind;

use macula::Node;
use macula_console::{Admin, AdminError, Control};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::error::CliError;
use crate::logging::LogHandle;
use crate::signals::{second_stop_signal, stop_requested};
use crate::{log_buffer, output, process, stderr};

/// Runs until a signal or `stop`, then shuts all nodes down gracefully. A second Ctrl-C or SIGTERM skips the
/// rest of the shutdown. `ready` is called once the admin sockets accept requests.
pub(crate) async fn run(
    nodes: Vec<Node>,
    log: LogHandle,
    ready: impl AsyncFnOnce() -> Result<(), CliError>,
) -> Result<(), CliError> {
    process::raise_open_files();
    let stop = CancellationToken::new();
    let mut admins = Vec::new();
    for node in &nodes {
        let log = log.clone();
        let control = Control::new(stop.clone(), move |level| log.set(level)).with_log(log_buffer::last);
        let socket = node.operator().admin_socket().to_owned();
        admins.push(Admin::bind(&socket, node.clone(), control).map_err(|error| failed(&error))?);
        macula_gateway::open(node).map_err(|error| {
            CliError::start(error.to_string(), Some(error.hint().into()), error.is_in_use())
        })?;
    }
    let sockets: Vec<_> = admins.into_iter().map(|admin| tokio::spawn(admin.serve())).collect();
    // Programs that wait for the ready document expect the startup log to be complete.
    if !output::is_human_readable() {
        stderr::flush();
    }
    // Install the signal handlers first, since a signal may follow the announcement immediately.
    let signal = stop_requested();
    ready().await?;
    tokio::select! {
        outcome = signal => outcome?,
        () = stop.cancelled() => {}
    }
    if let several @ 2.. = nodes.len() {
        output::say(&format!("stopping {several} nodes"));
    }
    let shutdown = async {
        let mut ends: JoinSet<()> = JoinSet::new();
        for node in nodes {
            ends.spawn(async move { node.shutdown().await });
        }
        ends.join_all().await;
    };
    tokio::select! {
        () = shutdown => {}
        outcome = second_stop_signal() => {
            outcome?;
            output::say("stopped immediately, without leaving the mesh gracefully");
        }
    }
    for socket in sockets {
        // A task that panicked has nothing left to clean up.
        let _ = socket.await;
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
                "another node runs under this name: `macula_ctl nodes` lists the running nodes, --name \
                 sets another name"
                    .into()
            }
            AdminError::Io { cause, .. } => format!(
                "{}; the socket is in $XDG_RUNTIME_DIR/macula unless `admin.socket` is set",
                output::advice(cause)
            ),
            _ => "set another path with the configuration key `admin.socket`".into(),
        }),
        matches!(error, AdminError::InUse(_)),
    )
}
