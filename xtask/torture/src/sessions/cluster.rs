//! The gateways of a run and their data directories.

use std::cell::RefCell;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use macula::{Node, NodeBuilder};
use macula_gateway::testing::{TestGateway, TestMesh};
use macula_proto::NodeId;
use macula_transport::memory::{Faults, MemoryNetwork};
use tempfile::TempDir;
use tokio::io::DuplexStream;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

pub(crate) struct Cluster {
    mesh: TestMesh,
    sites: RefCell<Vec<Site>>,
    directory: TempDir,
    settings: Vec<(&'static str, &'static str)>,
}

#[derive(Default)]
struct Site {
    /// Set on the first start.
    id: Option<NodeId>,
    /// Number of stops so far. Each incarnation has its own copy of the data directory.
    incarnation: u32,
    running: Option<Running>,
}

struct Running {
    gateway: TestGateway,
    exited: CancellationToken,
}

impl Cluster {
    /// Creates a cluster of `size` gateways, none of which is running.
    pub(crate) fn new(seed: u64, size: usize) -> Self {
        let mesh = TestMesh::new(seed);
        mesh.network().set_faults(Faults::lan());
        let sites = RefCell::new((0..size).map(|_| Site::default()).collect());
        let directory = tempfile::tempdir().expect("a temporary directory");
        Self { mesh, sites, directory, settings: Vec::new() }
    }

    /// Sets configuration keys for all nodes.
    pub(crate) fn with_settings(self, settings: Vec<(&'static str, &'static str)>) -> Self {
        Self { settings, ..self }
    }

    /// Adds a gateway that is not running, and returns its index.
    pub(crate) fn add(&self) -> usize {
        self.sites.borrow_mut().push(Site::default());
        self.size() - 1
    }

    pub(crate) fn size(&self) -> usize {
        self.sites.borrow().len()
    }

    pub(crate) fn network(&self) -> &MemoryNetwork {
        self.mesh.network()
    }

    /// Returns the node ids of the selected gateways, except those that have never started.
    pub(crate) fn ids(&self, is_selected: impl Fn(usize) -> bool) -> Vec<NodeId> {
        let sites = self.sites.borrow();
        (0..sites.len()).filter(|index| is_selected(*index)).filter_map(|index| sites[index].id).collect()
    }

    pub(crate) fn running(&self) -> Vec<usize> {
        let sites = self.sites.borrow();
        (0..sites.len()).filter(|index| sites[*index].running.is_some()).collect()
    }

    /// Returns whether each running gateway knows all the other running ones, as members and as gateways.
    pub(crate) fn is_whole(&self) -> bool {
        self.is_whole_with(0)
    }

    /// Like [`is_whole`](Self::is_whole), in a mesh that also has `plain_nodes` without a gateway.
    pub(crate) fn is_whole_with(&self, plain_nodes: usize) -> bool {
        let count = self.running().len();
        let sites = self.sites.borrow();
        sites.iter().filter_map(|site| site.running.as_ref()).all(|Running { gateway, .. }| {
            gateway.other_gateways() + 1 == count && gateway.node().members().len() == count + plain_nodes
        })
    }

    /// Opens a connection if the gateway is running. The caller must not use it once the token is cancelled.
    pub(crate) fn connect(&self, index: usize) -> Option<(DuplexStream, CancellationToken)> {
        let sites = self.sites.borrow();
        let running = sites[index].running.as_ref()?;
        Some((running.gateway.connect(), running.exited.clone()))
    }

    /// Returns a running gateway's node. The caller must not use it once the token is cancelled.
    pub(crate) fn node(&self, index: usize) -> Option<(Node, CancellationToken)> {
        let sites = self.sites.borrow();
        let running = sites[index].running.as_ref()?;
        Some((running.gateway.node().clone(), running.exited.clone()))
    }

    /// Starts a node without a gateway, which the caller must shut down. It is always eligible as a voter.
    pub(crate) async fn start_plain_node(&self, name: &str) -> Node {
        let builder = self.builder(name, self.directory.path().join(name)).set("platform.eligible", "true");
        Box::pin(self.mesh.node(builder.listen("10.0.1.1:4000"))).await
    }

    /// Starts a gateway that is not running, and returns its node id.
    pub(crate) async fn start(&self, index: usize) -> NodeId {
        let builder = self.builder(&format!("g{index}"), self.data_dir(index));
        let builder = builder.listen(&format!("10.0.0.{}:4000", index + 1));
        let gateway = Box::pin(self.mesh.gateway(builder)).await;
        let id = gateway.node().node_id();
        let mut sites = self.sites.borrow_mut();
        sites[index].id = Some(id);
        sites[index].running = Some(Running { gateway, exited: CancellationToken::new() });
        id
    }

    /// Stops a gateway as SIGKILL would: no peer, client or later incarnation sees the effects of its shutdown.
    pub(crate) async fn kill(&self, index: usize) {
        wait_for_disks().await;
        let Some(running) = self.take(index) else { return };
        running.exited.cancel();
        self.copy_data_dir(index);
        self.mesh.crash(running.gateway).await;
    }

    /// Stops a gateway gracefully.
    pub(crate) async fn shut_down(&self, index: usize) {
        let Some(running) = self.take(index) else { return };
        running.gateway.node().shutdown().await;
        // Free the address even if a task still holds the transport.
        self.network().crash(running.gateway.node().node_id());
        running.exited.cancel();
        wait_for_disks().await;
        self.copy_data_dir(index);
    }

    fn builder(&self, name: &str, data_dir: PathBuf) -> NodeBuilder {
        let builder = Node::builder().name(name).data_dir(data_dir);
        self.settings.iter().fold(builder, |builder, (key, value)| builder.set(key, *value))
    }

    fn take(&self, index: usize) -> Option<Running> {
        self.sites.borrow_mut()[index].running.take()
    }

    fn data_dir(&self, index: usize) -> PathBuf {
        self.directory.path().join(format!("{index}-{}", self.sites.borrow()[index].incarnation))
    }

    /// Gives the next incarnation the files as they are now. No write may be in progress.
    fn copy_data_dir(&self, index: usize) {
        let current = self.data_dir(index);
        self.sites.borrow_mut()[index].incarnation += 1;
        copy_tree(&current, &self.data_dir(index)).expect("the data directory should be copied");
    }
}

/// Waits until no write is in progress. Paused time does not advance while a blocking task is running.
async fn wait_for_disks() {
    sleep(Duration::from_millis(1)).await;
}

fn copy_tree(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir(to)?;
    fs::set_permissions(to, fs::metadata(from)?.permissions())?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_tree(&entry.path(), &target)?;
        } else if entry.file_type()?.is_file() {
            fs::copy(entry.path(), target)?;
        }
    }
    Ok(())
}
