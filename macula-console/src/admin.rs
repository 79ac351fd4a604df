//! The admin socket, served until the node is closed.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use axum::Extension;
use macula::Node;
use macula_http::{LAST_WORDS, serve_local};
use tokio::net::UnixListener;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::caller::Caller;
use crate::listener::Listening;
use crate::routes::Shared;
use crate::socket::{SocketFile, listen};
use crate::{links, routes};

/// Why the socket could not be opened.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AdminError {
    /// Another process already serves this socket.
    #[error("{}: another node answers there", .0.display())]
    InUse(PathBuf),
    /// The system could not create the socket.
    #[error("{}: {cause}", path.display())]
    Io {
        /// The socket.
        path: PathBuf,
        /// What the system said.
        cause: io::Error,
    },
    /// The port that `admin.http` names cannot be opened.
    #[error("`admin.http`: {addr}: {cause}")]
    Http {
        /// The address.
        addr: SocketAddr,
        /// What the system said.
        cause: io::Error,
    },
    /// There is no certificate for HTTPS.
    #[error("`admin.https_cert_file`: {0}")]
    Https(String),
}

type SetLog = dyn Fn(&str) -> Result<(), String> + Send + Sync;

type LastLines = dyn Fn() -> Vec<String> + Send + Sync;

/// What the API may do to the process around the node.
#[derive(Clone)]
pub struct Control {
    pub(crate) stop: CancellationToken,
    pub(crate) set_log: Arc<SetLog>,
    pub(crate) last_lines: Arc<LastLines>,
}

impl Control {
    /// `stop` is cancelled when a client asks for it: the process then shuts the node down. `set_log` changes the
    /// log level, or says why it cannot.
    pub fn new(
        stop: CancellationToken,
        set_log: impl Fn(&str) -> Result<(), String> + Send + Sync + 'static,
    ) -> Self {
        Self { stop, set_log: Arc::new(set_log), last_lines: Arc::new(Vec::<String>::new) }
    }

    /// Shows the last lines of the process's log, which bug reports hold. Without this, there are none.
    #[must_use]
    pub fn with_log(self, last_lines: impl Fn() -> Vec<String> + Send + Sync + 'static) -> Self {
        Self { last_lines: Arc::new(last_lines), ..self }
    }
}

/// The admin API of one node, on its socket and where `admin.http` says. The socket's file goes when this is dropped, and with the node.
pub struct Admin {
    listener: UnixListener,
    file: Kept,
    shared: Arc<Shared>,
    closed: CancellationToken,
    /// Keeps the node running.
    keeps: Option<Node>,
}

impl Admin {
    /// Opens the socket. Only its user may connect: it has mode 0600, and its directory, if this makes it, 0700.
    ///
    /// # Errors
    /// [`AdminError::InUse`] if a process answers there already; a file that a dead process left is replaced.
    pub fn bind(path: &Path, node: Node, control: Control) -> Result<Self, AdminError> {
        let admin = Self::open(path, &node, control)?;
        Ok(Self { keeps: Some(node), ..admin })
    }

    /// The same, without keeping the node running.
    pub(crate) fn open(path: &Path, node: &Node, control: Control) -> Result<Self, AdminError> {
        let listener = listen(path)?;
        let file = Kept(SocketFile::new(path, links::make(path, node)));
        let shared = Shared::new(node, control);
        shared.door.start(&shared, node)?;
        let closing = file.0.clone();
        let served = Arc::downgrade(&shared);
        node.serves_admin_at(path.to_owned(), move || {
            closing.remove();
            if let Some(shared) = served.upgrade() {
                shared.door.close();
            }
        });
        Ok(Self { listener, file, shared, closed: node.closed(), keeps: None })
    }

    /// Where the socket is.
    pub fn path(&self) -> &Path {
        &self.file.0.path
    }

    /// Serves until the node is closed; clients then have a second to take what is on its way to them.
    pub async fn serve(self) {
        let Self { listener, file, shared, closed, keeps: _keeps } = self;
        let router = routes::router(shared.clone()).layer(Extension(Caller::local()));
        let following = shared.clone();
        let followed = closed.clone();
        tokio::spawn(async move { following.door.follow(&following, followed).await });
        let mut listening = Listening::new(listener, file.0.clone());
        let connections = TaskTracker::new();
        while let Some((stream, admission)) = closed.run_until_cancelled(listening.accept()).await {
            connections.spawn(serve_local(Box::new(stream), admission, router.clone(), closed.clone()));
        }
        drop(listening);
        connections.close();
        let drained = async {
            connections.wait().await;
            shared.door.until_empty().await;
        };
        // A client that does not read must not keep the process.
        let _ = timeout(LAST_WORDS, drained).await;
    }
}

/// Keeps the file until this is dropped.
struct Kept(SocketFile);

impl Drop for Kept {
    fn drop(&mut self) {
        self.0.remove();
    }
}
