//! [`WithAdmin`]: the admin socket of a node that lives in an application.

use std::error::Error;
use std::sync::mpsc;
use std::thread;

use macula::{Node, NodeBuilder};
use tokio_util::sync::CancellationToken;

use crate::links::namesakes;
use crate::{Admin, AdminError, Control};

/// Gives a program's own node its admin socket, so that `macula_ctl` sees it as it sees one that `macula_ctl start` runs:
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
/// assert!(node.open_admin_socket().is_some()); // `macula_ctl --node thermostat status`
/// node.shutdown().await;
/// assert!(node.open_admin_socket().is_none());
/// # Ok(())
/// # }
/// ```
///
/// The socket is served by a thread of its own, however busy the program is, and its file goes with the node. It needs no data
/// directory. Where another process has a node of the same name, this one's socket gets a number: `macula_ctl --node thermostat-2`,
/// and `macula_ctl nodes` lists both. With the key `admin.socket` set, there is that place and no other.
pub trait WithAdmin: Sized {
    /// Opens the admin socket when the node starts. `macula_ctl stop` shuts the node down then, which the program sees by
    /// [`Node::closed`]; the log stays the program's own.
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

/// Why the program did not start.
fn explained(error: AdminError) -> Box<dyn Error + Send + Sync> {
    match error {
        AdminError::Http { .. } | AdminError::Https(_) => error.into(),
        error => {
            format!("the admin socket could not be opened: {error}; the key `admin.socket` moves it").into()
        }
    }
}

/// Serves the socket on a thread of its own; returns once it is open.
fn serve(node: &Node, control: Option<Control>) -> Result<(), AdminError> {
    let (opened, is_open) = mpsc::sync_channel(1);
    let path = node.admin_socket().to_owned();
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
                    // Whoever started the node waits for this.
                    let _ = opened.send(Ok(()));
                    admin.serve().await;
                }
                Err(error) => _ = opened.send(Err(error)),
            }
        });
    };
    thread::Builder::new().name("macula-admin".into()).spawn(body).map_err(failed)?;
    is_open
        .recv()
        .unwrap_or_else(|_| Err(failed(std::io::Error::other("the thread of the admin socket died"))))
}

/// Who says `stop` shuts the node down.
fn shutting_down(node: &Node) -> Control {
    let stop = CancellationToken::new();
    let weak = node.downgrade();
    let told = stop.clone();
    tokio::spawn(async move {
        told.cancelled().await;
        if let Some(node) = weak.upgrade() {
            node.shutdown().await;
        }
    });
    Control::new(stop, |_| Err("the log of this node is its program's, which sets the level itself".into()))
}

/// Opens the socket at its place, or beside it if another process has a node of this name.
fn open(node: &Node, control: &Control) -> Result<Admin, AdminError> {
    let wanted = node.admin_socket().to_owned();
    let is_chosen = node.config().admin.socket.is_some();
    let mut outcome = Err(AdminError::InUse(wanted.clone()));
    for place in namesakes(wanted.clone()) {
        outcome = Admin::open(&place, node, control.clone());
        if is_chosen || !matches!(outcome, Err(AdminError::InUse(_))) {
            break;
        }
    }
    if let Ok(admin) = &outcome
        && admin.path() != wanted
    {
        let reached_by = admin.path().file_stem().unwrap_or_default().display();
        tracing::warn!(node = %node.name(), %reached_by, "another process has a node of this name; `--node` takes another one for this");
    }
    outcome
}
