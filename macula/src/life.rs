//! How long a node lives, and what goes with it: its admin socket.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock, Weak};

use parking_lot::Mutex;

use crate::Node;
use crate::node::Inner;

/// Shared by all clones of a [`Node`]. When the last one is dropped, the node stops.
pub(crate) struct Life(Weak<Inner>);

impl Life {
    pub(crate) fn of(inner: &Arc<Inner>) -> Arc<Self> {
        Arc::new(Self(Arc::downgrade(inner)))
    }
}

impl Drop for Life {
    fn drop(&mut self) {
        if let Some(inner) = self.0.upgrade() {
            inner.admin.close();
            inner.over.cancel();
            inner.closed.cancel();
        }
    }
}

/// A handle to a [`Node`] that does not keep it running. Use it in tasks that serve a node for as long as the
/// program uses it.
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
pub struct WeakNode(Weak<Inner>);

impl WeakNode {
    /// The node, if it still exists. The result does not keep it running either: it stops when the last other
    /// [`Node`] is dropped.
    pub fn upgrade(&self) -> Option<Node> {
        Some(Node { _life: None, inner: self.0.upgrade()? })
    }
}

impl fmt::Debug for WeakNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("WeakNode")
    }
}

/// The admin socket of a node, open or not.
pub(crate) struct AdminSocket {
    /// Where `macula_ctl` looks for it.
    place: PathBuf,
    open: OnceLock<Open>,
}

struct Open {
    path: PathBuf,
    /// Removes it, when the node ends.
    close: Mutex<Option<Box<dyn FnOnce() + Send>>>,
}

impl AdminSocket {
    pub(crate) const fn at(place: PathBuf) -> Self {
        Self { place, open: OnceLock::new() }
    }

    /// The node is over: nobody shall find the socket any more.
    pub(crate) fn close(&self) {
        if let Some(close) = self.open.get().and_then(|open| open.close.lock().take()) {
            close();
        }
    }
}

impl Node {
    /// Returns a handle that does not keep this node running.
    pub fn downgrade(&self) -> WeakNode {
        WeakNode(Arc::downgrade(&self.inner))
    }

    /// Where this node's admin socket belongs, so that `macula_ctl --node NAME` finds it; once it is open, where it is.
    ///
    /// Nobody listens there unless the program opened it: `macula_ctl start` does, and so does a program with
    /// `NodeBuilder::admin()` of the crate `macula-console`. [`open_admin_socket`](Self::open_admin_socket) tells.
    pub fn admin_socket(&self) -> &Path {
        self.inner.admin.open.get().map_or(&self.inner.admin.place, |open| &open.path)
    }

    /// Where this node's admin API is served, if it is.
    pub fn open_admin_socket(&self) -> Option<&Path> {
        let open = self.inner.admin.open.get()?;
        open.close.lock().is_some().then_some(open.path.as_path())
    }

    /// For whoever serves this node's admin API: it is at `path` from now on. `close` is called when the node ends, and has to remove the
    /// socket. Returns `false`, and forgets `close`, if the API is served elsewhere already.
    pub fn serves_admin_at(&self, path: PathBuf, close: impl FnOnce() + Send + 'static) -> bool {
        let open = Open { path, close: Mutex::new(Some(Box::new(close))) };
        let is_first = self.inner.admin.open.set(open).is_ok();
        // The node may have ended meanwhile.
        if self.inner.closed.is_cancelled() {
            self.inner.admin.close();
        }
        is_first
    }
}
