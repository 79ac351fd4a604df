//! The data that the parts of the plugin host share.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use macula::plugin::{LogLine, PluginError, PluginStatus};
use macula::tasks::spawn_blocking;
use macula::{Node, WeakNode};
use macula_proto::sort::CollectTree as _;
use parking_lot::{Mutex, RwLock};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::monitor::Monitor;
use crate::storage::{Records, Storage};

pub(crate) struct Shared {
    pub(crate) node: WeakNode,
    pub(crate) storage: Option<Storage>,
    /// Locked while the records are being saved.
    pub(crate) records: tokio::sync::Mutex<Records>,
    /// The plugins that are assigned to this node.
    pub(crate) monitors: RwLock<BTreeMap<String, Arc<Monitor>>>,
    /// The reconciler's own problems, each with a fix.
    pub(crate) problems: Mutex<Vec<(String, String)>>,
    /// Held while this node makes a deployment.
    pub(crate) deploying: tokio::sync::Mutex<()>,
    /// Wakes the reconciler.
    pub(crate) changed: Arc<Notify>,
    pub(crate) stop: CancellationToken,
    pub(crate) stopped: CancellationToken,
}

impl Shared {
    /// Returns a handle that does not keep the node running.
    pub(crate) fn node(&self) -> Result<Node, PluginError> {
        self.node.upgrade().ok_or_else(|| PluginError::Unavailable(macula::Error::Closed.to_string()))
    }

    /// Accesses the disk without blocking the runtime.
    pub(crate) async fn on_disk<T: Send + 'static>(
        &self,
        work: impl FnOnce(Storage) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let storage = self.storage.clone().ok_or_else(|| io::Error::other(NO_DATA_DIR))?;
        spawn_blocking(move || work(storage)).await?
    }

    pub(crate) fn statuses(&self) -> BTreeMap<String, PluginStatus> {
        let node_name = self.node().map(|node| node.name()).unwrap_or_default();
        self.monitors
            .read()
            .iter()
            .map(|(name, monitor)| (name.clone(), monitor.status(&node_name)))
            .collect_tree()
    }

    pub(crate) fn logs(&self, name: &str) -> Result<Vec<LogLine>, PluginError> {
        let lines = self.monitors.read().get(name).map(|monitor| monitor.lines());
        lines.ok_or_else(|| {
            PluginError::NotFound(format!("plugin `{}` is not assigned to that node", name.escape_debug()))
        })
    }
}

pub(crate) const NO_DATA_DIR: &str = "plugins need a data directory, and this node has none";
