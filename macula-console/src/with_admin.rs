//! Adds the admin socket to a node that is embedded in an application.

use std::error::Error;
use std::sync::mpsc;
use std::thread;

use macula::{Node, NodeBuilder};
use macula_proto::erase::boxed;
use tokio_util::sync::CancellationToken;

use crate::socket_links::numbered_paths;
use crate::{Admin, AdminError, Control};

/// Adds the admin socket to an embedded node, so that `macula_ctl` can manage it like one started with
/// `macula_ctl start`.
///
/// ```
/// use macula::Node;
/// use macula_console::WithAdmin;
///
/// # #[tokio::main]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let place = tempfile::tempdir()?;
/// # let socket = place.path().join("s").display().to_string();
/// let builder = Node::builder().name("thermostat").listen("127.0.0.1:0");
/// # let builder = builder.set("admin.socket", socket);
/// let node = builder.admin().start().await?;
/// assert!(node.operator().open_admin_socket().is_some()); // `macula_ctl --node thermostat status`
/// node.shutdown().await;
/// assert!(node.operator().open_admin_socket().is_none());
/// # Ok(())
/// # }
/// ```
///
/// The socket runs on a dedicated thread, so it stays responsive when the application is busy. It needs no
/// data directory, and its file is removed when the node closes.
///
/// If another process has a node with the same name, the socket gets a numeric suffix, as in
/// `macula_ctl --node thermostat-2`, and `macula_ctl nodes` lists both. If `admin.socket` is set, only that
/// path is used.
pub trait WithAdmin: Sized {
    /// Opens the admin socket when the node starts.
    ///
    /// `macula_ctl stop` shuts the node down, which the application can observe with [`Node::closed`]. The
    /// log level cannot be changed through the socket.
    #[must_use]
    fn admin(self) -> Self;

    /// As [`admin`](Self::admin), for a program that handles `macula_ctl stop` and `macula_ctl log LEVEL`
    /// itself.
    #[must_use]
    fn admin_with(self, control: Control) -> Self;
}

impl WithAdmin for NodeBuilder {
    fn admin(self) -> Self {
        self.on_start(|node| serve(node, None).map_err(explained))
    }

    fn admin_with(self, control: Control) -> Self {
        self.on_start(|node| serve(node, Some(control)).map_err(explained))
    }
}

/// Converts the error into a startup error with advice.
fn explained(error: AdminError) -> Box<dyn Error + Send + Sync> {
    match error {
        AdminError::Http { .. } | AdminError::Https(_) => error.into(),
        error => {
            format!("the admin socket could not be opened: {error}; set `admin.socket` to use another path")
                .into()
        }
    }
}

/// Serves the socket on a dedicated thread, and returns once it is bound.
fn serve(node: &Node, control: Option<Control>) -> Result<(), AdminError> {
    let (opened, is_open) = mpsc::sync_channel(1);
    let path = node.operator().admin_socket().to_owned();
    let weak = node.downgrade();
    let failed = |cause| AdminError::Io { path: path.clone(), cause };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(failed)?;
    let body = move || {
        runtime.block_on(async {
            let Some(node) = weak.upgrade() else { return };
            let control = control.unwrap_or_else(|| shutting_down(&node));
            let admin = open(&node, &control);
            drop(node);
            match admin {
                Ok(admin) => {
                    let handle = admin.rollout();
                    handle.set_registered(true);
                    // The thread that started the node is blocked on this.
                    let _ = opened.send(Ok(()));
                    admin.serve().await;
                    handle.set_registered(false);
                }
                Err(error) => _ = opened.send(Err(error)),
            }
        });
    };
    thread::Builder::new().name("macula-admin".into()).spawn(body).map_err(failed)?;
    is_open.recv().unwrap_or_else(|_| {
        Err(failed(std::io::Error::other("the admin socket's thread exited unexpectedly")))
    })
}

/// Returns hooks that shut the node down on `stop` and refuse to change the log level.
fn shutting_down(node: &Node) -> Control {
    let stop = CancellationToken::new();
    let weak = node.downgrade();
    let stop_requested = stop.clone();
    tokio::spawn(boxed(async move {
        stop_requested.cancelled().await;
        if let Some(node) = weak.upgrade() {
            node.shutdown().await;
        }
    }));
    Control::new(stop, |_| Err("the log level of this node is controlled by its application".into()))
}

/// Binds the default path, or a numbered one if another process has a node with this name.
fn open(node: &Node, control: &Control) -> Result<Admin, AdminError> {
    let wanted = node.operator().admin_socket().to_owned();
    let is_chosen = node.operator().config().admin.socket.is_some();
    let mut outcome = Err(AdminError::InUse(wanted.clone()));
    for place in numbered_paths(wanted.clone()) {
        outcome = Admin::open(&place, node, control.clone());
        if is_chosen || !matches!(outcome, Err(AdminError::InUse(_))) {
            break;
        }
    }
    if let Ok(admin) = &outcome
        && admin.path() != wanted
    {
        let reached_by = admin.path().file_stem().unwrap_or_default().display();
        tracing::warn!(node = %node.name(), %reached_by, "another process has a node with this name; pass the value of `reached_by` to `--node`");
    }
    outcome
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ApplyOptions;
    use crate::FleetRollout;

    #[tokio::test]
    async fn an_embedded_server_has_a_rollout_until_it_stops() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("s").display().to_string();
        let builder = Node::builder().listen("127.0.0.1:0").data_dir(directory.path().join("data"));
        let node = builder.set("admin.socket", socket).admin().start().await.unwrap();
        node.operator().mesh().create("fleet", Vec::new()).await.unwrap();
        let rollout = FleetRollout::of(&node).unwrap();
        let version =
            rollout.apply("[all]\nscope.export = ['meter/#']", ApplyOptions::default()).await.unwrap();
        assert_eq!(FleetRollout::of(&node).unwrap().file().unwrap().version, version);
        node.shutdown().await;
        assert!(FleetRollout::of(&node).is_none());
    }
}
