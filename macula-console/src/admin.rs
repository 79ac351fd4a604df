//! Binds the admin socket and serves it until the node closes.

use std::path::Path;
use std::sync::Arc;

use axum::Extension;
use macula::Node;
use macula_http::{SHUTDOWN_GRACE, serve_local};
use macula_proto::erase::boxed;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::caller::Caller;
use crate::http::guarded_router;
use crate::listener::SocketListener;
use crate::shared::Shared;
use crate::sys::{Listener, SocketFile, listen};
use crate::{AdminError, Control, FleetRollout, remote, routes, socket_links};

/// The admin API of one node, served on its admin socket and on the address in `admin.http`.
///
/// The socket file is removed when this value is dropped or the node closes.
pub struct Admin {
    socket: Option<(Listener, SocketFileGuard)>,
    shared: Arc<Shared>,
    closed: CancellationToken,
    /// Keeps the node running.
    node_guard: Option<Node>,
}

macula_proto::opaque_debug!(Admin);

impl Admin {
    /// Binds the socket with mode 0600, so that only its owner can connect. A missing directory is created
    /// with mode 0700, and a stale socket file is replaced.
    ///
    /// On Windows, `path` becomes a file that names a pipe, which only its owner can open.
    ///
    /// # Errors
    /// [`AdminError::InUse`] if another process is listening on `path`.
    pub fn bind(path: &Path, node: Node, control: Control) -> Result<Self, AdminError> {
        let admin = Self::open(path, &node, control)?;
        Ok(Self { node_guard: Some(node), ..admin })
    }

    /// Like [`Self::bind`], for a node that is managed only by its program, through `admin.http` or from other nodes.
    ///
    /// # Errors
    /// [`AdminError::Http`] or [`AdminError::Https`] if `admin.http` cannot be served.
    pub fn without_socket(node: Node, control: Control) -> Result<Self, AdminError> {
        let shared = Shared::new(&node, control);
        shared.http_server.start(&|| guarded_router(&shared), &node)?;
        Ok(Self { socket: None, shared, closed: node.closed(), node_guard: Some(node) })
    }

    /// Like [`Self::bind`], but does not keep the node running.
    pub(crate) fn open(path: &Path, node: &Node, control: Control) -> Result<Self, AdminError> {
        let listener = listen(path)?;
        let file = SocketFileGuard(SocketFile::new(&listener, path, socket_links::make(path, node)));
        let shared = Shared::new(node, control);
        shared.http_server.start(&|| guarded_router(&shared), node)?;
        let closing = file.0.clone();
        let served = Arc::downgrade(&shared);
        node.operator().attach_admin_socket(path.to_owned(), move || {
            closing.remove();
            if let Some(shared) = served.upgrade() {
                shared.http_server.close();
            }
        });
        Ok(Self { socket: Some((listener, file)), shared, closed: node.closed(), node_guard: None })
    }

    /// Returns the socket's path, which is empty [without one](Self::without_socket).
    pub fn path(&self) -> &Path {
        self.socket.as_ref().map_or(Path::new(""), |(_, file)| &file.0.path)
    }

    /// Returns the handle for applying a fleet file and following its rollout.
    pub fn rollout(&self) -> FleetRollout {
        self.shared.rollout.clone()
    }

    /// Serves until the node closes, then gives clients one second to read pending responses.
    pub async fn serve(self) {
        let Self { socket, shared, closed, node_guard: _node_guard } = self;
        let following = shared.clone();
        let followed = closed.clone();
        tokio::spawn(boxed(async move {
            following
                .http_server
                .watch_config(&|| guarded_router(&following), &following.node, followed)
                .await;
        }));
        tokio::spawn(boxed(shared.rollout.clone().run()));
        let site = shared.clone();
        tokio::spawn(boxed(async move { site.site_settings.watch(&site.node).await }));
        tokio::spawn(boxed(shared.history.clone().run()));
        let connections = TaskTracker::new();
        remote::serve(&shared, &connections);
        if let Some((listener, file)) = socket {
            let router = routes::router(shared.clone()).layer(Extension(Caller::local()));
            let mut listening = SocketListener::new(listener, file.0.clone());
            while let Some((stream, admission)) = closed.run_until_cancelled(listening.accept()).await {
                connections.spawn(boxed(serve_local(
                    Box::new(stream),
                    admission,
                    router.clone(),
                    closed.clone(),
                )));
            }
        } else {
            closed.cancelled().await;
            shared.http_server.close();
        }
        connections.close();
        let drained = async {
            connections.wait().await;
            shared.http_server.until_empty().await;
        };
        // A client that stops reading must not block the process from exiting.
        let _ = timeout(SHUTDOWN_GRACE, drained).await;
    }
}

/// Removes the socket file on drop.
struct SocketFileGuard(SocketFile);

impl Drop for SocketFileGuard {
    fn drop(&mut self) {
        self.0.remove();
    }
}
