//! The location and state of a node's admin socket.

use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use parking_lot::Mutex;

pub(crate) struct AdminSocket {
    /// The path at which `macula_ctl` expects the socket.
    path: PathBuf,
    open: OnceLock<Open>,
    /// The reason why `admin.http` is not served as configured.
    pub(crate) http_error: Mutex<Option<String>>,
}

struct Open {
    path: PathBuf,
    /// Removes the socket when the node stops.
    close: Mutex<Option<Box<dyn FnOnce() + Send>>>,
}

impl AdminSocket {
    pub(crate) const fn at(path: PathBuf) -> Self {
        Self { path, open: OnceLock::new(), http_error: Mutex::new(None) }
    }

    /// Returns the actual path once the socket has been opened, and the expected one before.
    pub(crate) fn path(&self) -> &Path {
        self.open.get().map_or(&self.path, |open| &open.path)
    }

    pub(crate) fn open_path(&self) -> Option<&Path> {
        let open = self.open.get()?;
        open.close.lock().is_some().then_some(open.path.as_path())
    }

    /// Records that the socket is open. Returns `false` if one has been attached before.
    pub(crate) fn attach(&self, path: PathBuf, close: Box<dyn FnOnce() + Send>) -> bool {
        self.open.set(Open { path, close: Mutex::new(Some(close)) }).is_ok()
    }

    /// Removes the socket if it is open.
    pub(crate) fn close(&self) {
        if let Some(close) = self.open.get().and_then(|open| open.close.lock().take()) {
            close();
        }
    }
}
