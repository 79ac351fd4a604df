//! Ties a node and its admin socket to the lifetime of its handles.

use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use macula_proto::erase::{BoxFuture, Opaque, WeakOpaque, boxed};

use crate::Node;
use crate::Operator;
use crate::node::Inner;
use crate::supervisor::Shutdown;

/// Time allowed for tasks to stop when a node is dropped without a shutdown.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// Time allowed for the gateway and the plugins of such a node to stop.
const SERVICES_TIMEOUT: Duration = Duration::from_secs(3);

/// Time allowed for the stores to close their files.
pub(super) const RELEASE_TIMEOUT: Duration = Duration::from_secs(7);

/// Returns a future that completes once the node is closed, and that stops it if its last handle is dropped.
///
/// The node is also closed if the future is dropped, which happens when the node's runtime ends.
pub(super) fn watch_lifetime(node: &Node) -> BoxFuture<'static, ()> {
    let guard = CloseOnDrop(Node { _lifetime: None, inner: node.inner.clone() });
    boxed(async move {
        let inner = &guard.0.inner;
        if inner.closed.run_until_cancelled(inner.dropped.cancelled()).await.is_some() {
            stop(&guard.0).await;
        }
        drop(guard);
    })
}

struct CloseOnDrop(Node);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        close(&self.0);
    }
}

/// Stops all tasks at once, without leaving the mesh or handing anything over.
async fn stop(node: &Node) {
    let inner = &node.inner;
    let _first = inner.shutdown.lock().await;
    if inner.closed.is_cancelled() {
        return;
    }
    inner.core.is_forwarding_stopped.send_replace(true);
    let services = async {
        let gateway = inner.gateway.get().map(|gateway| gateway.close());
        let plugins = inner.plugins.get().map(|plugins| plugins.close());
        for closing in gateway.into_iter().chain(plugins) {
            closing.await;
        }
    };
    Shutdown::new()
        .stage("stop", SERVICES_TIMEOUT, async {
            tokio::join!(services, inner.supervisor.stop(STOP_TIMEOUT));
        })
        .stage("release", RELEASE_TIMEOUT, release(node))
        .run()
        .await;
    close(node);
}

/// Frees the port and the data directory, because the application may start a new node while it still holds handles of
/// this one. If the disk hangs, the directory stays locked.
pub(super) fn release(node: &Node) -> BoxFuture<'_, ()> {
    let inner = &node.inner;
    boxed(async move {
        release_socket(node);
        inner.core.durable.close().await;
        inner.groups.close_stores().await;
        if let Some(data) = &inner.data {
            data.unlock();
        }
    })
}

fn release_socket(node: &Node) {
    if let Some(quic) = node.inner.core.transport.as_quic() {
        quic.release_socket();
    }
}

/// Ends all handles, even if the tasks that normally do so have not run to their end.
pub(super) fn close(node: &Node) {
    let inner = &node.inner;
    release_socket(node);
    inner.core.pubsub.close();
    inner.core.rpc.close();
    inner.core.durable.abort();
    inner.discovery.close();
    inner.admin.close();
    inner.closed.cancel();
}

/// A handle to a [`Node`] that does not keep it running. Use it in background tasks that should end when the
/// application drops the node.
///
/// ```
/// # #[tokio::main]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let node = macula::Node::builder().listen("127.0.0.1:0").start().await?;
/// let (seen, closed) = (node.downgrade(), node.closed());
/// assert_eq!(seen.upgrade().map(|node| node.members().len()), Some(1));
/// drop(node);
/// closed.cancelled().await;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct WeakNode(WeakOpaque<Inner>);

impl WeakNode {
    /// Returns the node if it still exists. The returned handle does not keep it running either.
    pub fn upgrade(&self) -> Option<Node> {
        Some(Node { _lifetime: None, inner: self.0.upgrade()? })
    }
}

impl fmt::Debug for WeakNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("WeakNode")
    }
}

impl Node {
    /// Returns a handle that does not keep this node running.
    pub fn downgrade(&self) -> WeakNode {
        WeakNode(Opaque::downgrade(&self.inner))
    }
}

impl<'a> Operator<'a> {
    /// Returns the path of the admin socket: the actual one if it is open, and otherwise the one at which
    /// `macula_ctl --node NAME` expects it.
    ///
    /// The socket is opened by `macula_ctl start`, or by `NodeBuilder::admin()` from the `macula-console`
    /// crate. Use [`open_admin_socket`](Self::open_admin_socket) to find out whether it is open.
    pub fn admin_socket(self) -> &'a Path {
        self.node.inner.admin.path()
    }

    /// Returns the path of the admin socket if it is open.
    pub fn open_admin_socket(self) -> Option<&'a Path> {
        self.node.inner.admin.open_path()
    }

    /// Records that the admin API is served at `path`. The node calls `close` when it stops, which must
    /// remove the socket.
    ///
    /// Returns `false` and drops `close` if an admin socket is already attached.
    pub fn attach_admin_socket(self, path: PathBuf, close: impl FnOnce() + Send + 'static) -> bool {
        let is_first = self.node.inner.admin.attach(path, Box::new(close));
        // The node may have stopped concurrently.
        if self.node.inner.closed.is_cancelled() {
            self.node.inner.admin.close();
        }
        is_first
    }
}
