//! The gateways of a run and their data directories.

use std::cell::RefCell;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use macula::membership::MemberState;
use macula::pubsub::durable::DropReason;
use macula::{Node, NodeBuilder};
use macula_gateway::testing::{TestGateway, TestMesh};
use macula_proto::NodeId;
use macula_simulated_os::{Disk, Unsynced};
use macula_transport::memory::{Faults, MemoryNetwork};
use tempfile::TempDir;
use tokio::io::DuplexStream;
use tokio::task::spawn_local;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

/// The settings of the gateways in a scope. All topics cross its boundary, so all clients expect the same messages.
const SCOPE: [(&str, &str); 4] =
    [("scope.enabled", "true"), ("scope.name", "home"), ("scope.export", "#"), ("scope.import", "#")];

pub(crate) struct Cluster {
    /// Whether all gateways but the first are in a scope.
    has_scope: bool,
    mesh: TestMesh,
    sites: RefCell<Vec<Site>>,
    /// The losses on disks that were destroyed or restored, less those on their replacements.
    dropped: RefCell<Vec<(String, i64)>>,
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
    /// The losses that the last process has listed.
    losses: Vec<(String, i64)>,
    is_disk_replaced: bool,
}

struct Running {
    gateway: TestGateway,
    disk: Arc<Disk>,
    exited: CancellationToken,
}

impl Cluster {
    /// Creates a cluster of `size` gateways, none of which is running.
    pub(crate) fn new(seed: u64, size: usize) -> Self {
        let mesh = TestMesh::new(seed);
        mesh.network().set_faults(Faults::lan());
        let sites = RefCell::new((0..size).map(|_| Site::default()).collect());
        let directory = tempfile::tempdir().expect("a temporary directory");
        Self { has_scope: false, mesh, sites, dropped: RefCell::default(), directory, settings: Vec::new() }
    }

    /// Sets configuration keys for all nodes.
    pub(crate) fn with_settings(self, settings: Vec<(&'static str, &'static str)>) -> Self {
        Self { settings, ..self }
    }

    pub(crate) fn with_scope(self, has_scope: bool) -> Self {
        Self { has_scope, ..self }
    }

    pub(crate) fn is_in_scope(&self, index: usize) -> bool {
        self.has_scope && index > 0
    }

    /// Returns the text that precedes all topics of a gateway's clients.
    pub(crate) fn topic_prefix(&self, index: usize) -> &'static str {
        if self.has_scope && index == 0 { "sites/home/" } else { "" }
    }

    /// Returns the running gateways that share their sessions with gateway `index`.
    pub(crate) fn partners(&self, index: usize) -> Vec<usize> {
        let mut others = self.running();
        others.retain(|other| *other != index && self.is_in_scope(*other) == self.is_in_scope(index));
        others
    }

    /// Returns whether both gateways are running, and `one` considers `other` alive.
    pub(crate) fn sees(&self, one: usize, other: usize) -> bool {
        let Some(((one, _), (other, _))) = self.node(one).zip(self.node(other)) else { return false };
        one.members().iter().any(|it| it.id() == other.node_id() && it.state == MemberState::Alive)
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
        let mut running =
            sites.iter().enumerate().filter_map(|(index, site)| Some((index, site.running.as_ref()?)));
        running.all(|(index, Running { gateway, .. })| {
            gateway.other_gateways() == self.partners(index).len()
                && gateway.node().members().len() == count + plain_nodes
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

    /// Starts a node without a gateway. It is always eligible as a voter.
    pub(crate) async fn start_plain_node(&self, name: &str) -> Node {
        let builder = self.builder(name, self.directory.path().join(name)).set("platform.eligible", "true");
        Box::pin(self.mesh.node(builder.listen("10.0.1.1:4000"))).await
    }

    /// Starts a gateway that is not running, and returns its node id.
    pub(crate) async fn start(&self, index: usize) -> NodeId {
        let disk = Disk::mount(&self.data_dir(index)).expect("the data directory should be created");
        let mut builder = self.builder(&format!("g{index}"), self.data_dir(index));
        if self.is_in_scope(index) {
            builder = SCOPE.into_iter().fold(builder, |builder, (key, value)| builder.set(key, value));
        }
        let builder = builder.listen(&format!("10.0.0.{}:4000", index + 1));
        let gateway = Box::pin(self.mesh.gateway(builder)).await;
        let id = gateway.node().node_id();
        let mut sites = self.sites.borrow_mut();
        let listed = std::mem::take(&mut sites[index].losses);
        if std::mem::take(&mut sites[index].is_disk_replaced) {
            let restored = dropped(&gateway).map(|(name, messages)| (name, -messages));
            self.dropped.borrow_mut().extend(listed.into_iter().chain(restored));
        }
        sites[index].id = Some(id);
        sites[index].running = Some(Running { gateway, disk, exited: CancellationToken::new() });
        id
    }

    /// Stops a gateway as SIGKILL would: no peer, client or later incarnation sees the effects of its shutdown.
    pub(crate) async fn kill(&self, index: usize) {
        self.crash(index, Unsynced::Kept, Duration::ZERO).await;
    }

    /// Like [`kill`](Self::kill), just before the gateway's next sync or else after `delay_max`.
    pub(crate) async fn crash(&self, index: usize, unsynced: Unsynced, delay_max: Duration) {
        let Some(running) = self.take(index) else { return };
        let end = self.ending(index, &running, unsynced);
        running.disk.before_next_sync(end.clone());
        if timeout(delay_max, running.exited.cancelled()).await.is_err() {
            end();
        }
        self.sites.borrow_mut()[index].losses = dropped(&running.gateway).collect();
        spawn_local(async move {
            running.gateway.node().shutdown().await;
            drop(running);
        });
    }

    /// Returns a backup of a running gateway, unless a fault prevents it.
    pub(crate) async fn backup(&self, index: usize) -> Option<Vec<u8>> {
        let (node, exited) = self.node(index)?;
        let backup = node.operator().backup().await.ok().filter(|_| !exited.is_cancelled())?;
        let mut file = Vec::new();
        backup.write_to(&mut file).ok().map(|_| file)
    }

    /// Stops a gateway gracefully.
    pub(crate) async fn shut_down(&self, index: usize) {
        let Some(running) = self.take(index) else { return };
        running.gateway.node().shutdown().await;
        self.sites.borrow_mut()[index].losses = dropped(&running.gateway).collect();
        self.ending(index, &running, Unsynced::Kept)();
    }

    /// Returns the number of a client's messages that the gateways list as dropped for lack of room.
    pub(crate) fn dropped_for(&self, client: &str) -> usize {
        let sites = self.sites.borrow();
        let running = sites.iter().flat_map(|site| &site.running).flat_map(|it| dropped(&it.gateway));
        total_for(client, sites.iter().flat_map(|site| site.losses.clone()).chain(running).collect())
    }

    /// Like [`dropped_for`](Self::dropped_for), for the lists that were lost with their disks.
    pub(crate) fn dropped_on_lost_disks(&self, client: &str) -> usize {
        total_for(client, self.dropped.borrow().clone())
    }

    /// Returns the age of the oldest message that a running gateway has stored for other nodes.
    pub(crate) fn outbox_age(&self, index: usize) -> Option<Duration> {
        let backlogs = self.node(index)?.0.operator().backlogs();
        backlogs.iter().filter(|it| !it.is_local && it.messages > 0).filter_map(|it| it.age).max()
    }

    pub(crate) fn disk(&self, index: usize) -> Option<Arc<Disk>> {
        Some(self.sites.borrow()[index].running.as_ref()?.disk.clone())
    }

    /// Returns the directory that a gateway is using, or will use at its next start.
    pub(crate) fn data_dir(&self, index: usize) -> PathBuf {
        self.directory.path().join(format!("{index}-{}", self.sites.borrow()[index].incarnation))
    }

    /// Returns the directory of a stopped gateway, whose content the caller is going to replace.
    pub(crate) fn replace_data_dir(&self, index: usize) -> PathBuf {
        self.sites.borrow_mut()[index].is_disk_replaced = true;
        self.data_dir(index)
    }

    fn builder(&self, name: &str, data_dir: PathBuf) -> NodeBuilder {
        let builder = Node::builder().name(name).data_dir(data_dir);
        self.settings.iter().fold(builder, |builder, (key, value)| builder.set(key, *value))
    }

    fn take(&self, index: usize) -> Option<Running> {
        let site = &mut self.sites.borrow_mut()[index];
        site.running.take().inspect(|_| site.incarnation += 1)
    }

    /// Returns a function that cuts a gateway off from its peers and clients, and leaves its files to the next incarnation.
    fn ending(
        &self,
        index: usize,
        running: &Running,
        unsynced: Unsynced,
    ) -> impl Fn() + Clone + Send + use<> {
        let network = self.network().clone();
        let id = running.gateway.node().node_id();
        let exited = running.exited.clone();
        let disk = running.disk.clone();
        let next = self.data_dir(index);
        move || {
            if !exited.is_cancelled() {
                exited.cancel();
                network.crash(id);
                disk.reboot_into(&next, unsynced).expect("the data directory should be copied");
            }
        }
    }
}

fn dropped(gateway: &TestGateway) -> impl Iterator<Item = (String, i64)> + use<> {
    let losses = gateway.node().operator().losses().into_iter();
    losses.filter(|loss| loss.reason == DropReason::Full).map(|loss| (loss.name, loss.messages.cast_signed()))
}

fn total_for(client: &str, mut losses: Vec<(String, i64)>) -> usize {
    losses.retain(|(name, _)| name.starts_with(&format!("client {client} ")));
    losses.iter().map(|(_, messages)| messages).sum::<i64>().try_into().unwrap_or(0)
}
