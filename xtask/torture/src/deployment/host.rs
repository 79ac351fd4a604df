//! A machine with a clock, a disk and the process of one node.

use std::cell::{Cell, RefCell};
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use macula::membership::MemberState;
use macula::testing::{Injected, LineFaults, MemoryUdp};
use macula::{Node, NodeId};
use macula_gateway::testing::TestGateway;
use macula_proto::SystemClock;
use macula_simulated_os::{Disk, Machine, Unsynced};
use tempfile::TempDir;
use tokio::io::DuplexStream;
use tokio::runtime::Handle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::World;
use super::bugs::PlantedBug;
use super::history::{CLOUD, Place};
use super::uplinks::{external_addr, listen_addr};
use crate::replay;

/// The servers' users file. The password is `secret`.
const USERS: &str = "backend:$6$c2FsdHNhbHRzYWx0$\
    3aiBbchfIZo+1WYrkPzJjQxZ79F/NmwLQ+wF073kTd+6ANhaic8G/jWF/X4sqSFUKpLNdm1FZjBck6HQ8knM3A==\n";

const SITE_SETTINGS: [(&str, &str); 4] = [
    ("admin.remote", "change"),
    ("scope.enabled", "true"),
    ("scope.export", "meter/#"),
    ("scope.import", "command/#"),
];

pub(super) struct Host {
    pub(super) place: Place,
    /// The ids of all nodes that have run here, oldest first.
    pub(super) ids: RefCell<Vec<NodeId>>,
    /// Number of faults that make the clients of its site busy: the sensor publishes fast, and the hub reconnects often.
    pub(super) rushes: Cell<u32>,
    /// Whether its sessions keep so few messages in memory that a short absence needs the disk.
    pub(super) has_short_queues: Cell<bool>,
    network: MemoryUdp,
    directory: TempDir,
    /// Each process has its own copy of the data directory, since a frozen one keeps its locks.
    incarnation: Cell<u32>,
    clock_error_ms: Cell<i64>,
    capacity_bytes: Cell<Option<u64>>,
    running: RefCell<Option<(Rc<Machine>, Process)>>,
}

#[derive(Clone)]
pub(super) struct Process {
    pub(super) lines: LineFaults,
    pub(super) disk: Arc<Disk>,
    /// Anything that the process does once this is cancelled must be ignored.
    pub(super) exited: CancellationToken,
    runtime: &'static Handle,
    /// Set when the start is complete. It is never dropped, as in a process that is killed.
    gateway: &'static OnceLock<TestGateway>,
}

impl Host {
    pub(super) fn new(place: Place, network: MemoryUdp) -> Self {
        let directory = tempfile::tempdir().expect("a temporary directory");
        std::fs::write(directory.path().join("users"), USERS).expect("the file should be written");
        Self {
            place,
            ids: RefCell::default(),
            rushes: Cell::new(0),
            has_short_queues: Cell::new(false),
            network,
            directory,
            incarnation: Cell::new(0),
            clock_error_ms: Cell::new(0),
            capacity_bytes: Cell::new(None),
            running: RefCell::default(),
        }
    }

    /// Returns the process, which may still be starting.
    pub(super) fn process(&self) -> Option<Process> {
        self.running
            .borrow()
            .as_ref()
            .map(|(_, process)| process.clone())
            .filter(|it| !it.exited.is_cancelled())
    }

    /// Runs a task on the node's machine. Returns `None` if the node is down, or ends first.
    pub(super) async fn run<F>(&self, task: impl FnOnce(Node) -> F + Send + 'static) -> Option<F::Output>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        let process = self.process()?;
        let node = process.node()?.clone();
        let (sender, receiver) = tokio::sync::oneshot::channel();
        process.runtime.spawn(macula_proto::erase::boxed(async move { _ = sender.send(task(node).await) }));
        process.exited.run_until_cancelled(receiver).await?.ok().filter(|_| !process.exited.is_cancelled())
    }

    pub(super) fn id(&self) -> Option<NodeId> {
        self.ids.borrow().last().copied()
    }

    /// Returns whether the node is running, and considers `other` alive.
    pub(super) fn sees(&self, other: &Self) -> bool {
        let Some(node) = self.process().and_then(|process| process.node()) else { return false };
        node.members().iter().any(|it| Some(it.id()) == other.id() && it.state == MemberState::Alive)
    }

    /// Starts the node. After a failure, the machine is down again.
    pub(super) async fn start(&self, world: &World, ticket: Option<&str>) -> Result<(), String> {
        let machine = Machine::boot();
        machine.set_clock_error(self.clock_error_ms.get());
        self.network.set_as_default(machine.runtime());
        replay::name_runtime(machine.runtime(), self.place.to_string());
        let process = Process {
            lines: LineFaults::default(),
            disk: Disk::mount(&self.data_dir()).expect("the data directory should be created"),
            exited: CancellationToken::new(),
            runtime: machine.runtime(),
            gateway: Box::leak(Box::default()),
        };
        process.disk.set_capacity(self.capacity_bytes.get());
        self.running.replace(Some((machine, process.clone())));
        world.uplinks.apply(self.place.site, &world.hosts);

        let builder = ticket.into_iter().fold(self.builder(world), macula::NodeBuilder::ticket);
        let network = Some(self.network.clone());
        let starting = process.runtime.spawn(Box::pin(async move {
            let boot_clock = Some(Arc::new(SystemClock::default()) as _);
            let injected =
                Injected { network, line_faults: Some(process.lines), boot_clock, ..Injected::default() };
            let node = builder.injected(injected).start().await.map_err(|error| error.to_string())?;
            let gateway = TestGateway::start(node).await;
            Ok(process.gateway.get_or_init(|| gateway).node().node_id())
        }));
        match starting.await.unwrap_or_else(|panic| Err(panic.to_string())) {
            Ok(id) => {
                world.note(format_args!("{} runs as {}", self.place, id.short()));
                self.ids.borrow_mut().push(id);
                Ok(())
            }
            Err(error) => {
                world.note(format_args!("{} does not start: {error}", self.place));
                self.kill(world).await;
                Err(error)
            }
        }
    }

    pub(super) async fn kill(&self, world: &World) {
        self.crash(world, Unsynced::Kept, Duration::ZERO).await;
    }

    /// Ends the process just before its next sync, or else after `delay_max`.
    pub(super) async fn crash(&self, world: &World, unsynced: Unsynced, delay_max: Duration) {
        let Some(process) = self.process() else { return };
        self.incarnation.update(|count| count + 1);
        let next = self.data_dir();
        let peers: Vec<_> =
            world.hosts.iter().flat_map(|it| [listen_addr(it.place), external_addr(it.place)]).collect();
        let Process { lines, disk, exited, .. } = process.clone();
        // The machine runs until the end of its turn.
        let end = move || {
            if !exited.is_cancelled() {
                exited.cancel();
                peers.iter().for_each(|peer| lines.cut(*peer));
                disk.reboot_into(&next, unsynced).expect("the data directory should be copied");
            }
        };
        process.disk.before_next_sync(end.clone());
        if timeout(delay_max, process.exited.cancelled()).await.is_err() {
            end();
        }
        self.running.take();
        self.network.unbind(listen_addr(self.place));
    }

    /// Gives a stopped machine an empty disk.
    pub(super) fn replace_disk(&self) {
        self.incarnation.update(|count| count + 1);
        self.capacity_bytes.set(None);
    }

    pub(super) fn set_clock_error(&self, millis: i64) {
        self.clock_error_ms.set(millis);
        self.running.borrow().iter().for_each(|(machine, _)| machine.set_clock_error(millis));
    }

    pub(super) fn set_capacity(&self, bytes: Option<u64>) {
        self.capacity_bytes.set(bytes);
        self.process().iter().for_each(|process| process.disk.set_capacity(bytes));
    }

    /// Returns the directory that the node is using, or will use at its next start.
    pub(super) fn data_dir(&self) -> PathBuf {
        self.directory.path().join(self.incarnation.get().to_string())
    }

    fn builder(&self, world: &World) -> macula::NodeBuilder {
        let is_site = self.place.site != CLOUD;
        let users = self.directory.path().join("users").display().to_string();
        let mut settings = vec![("security.policy_from_mesh", "true")];
        match is_site {
            true => settings.extend(SITE_SETTINGS),
            false => settings.push(("gateway.users_file", &users)),
        }
        settings.extend((!self.place.has_clock).then_some(("durable.clock", "untrusted")));
        settings.extend(self.has_short_queues.get().then_some(("gateway.queue_messages_max", "6")));
        settings.extend(match world.bug {
            Some(PlantedBug::LeakTopics) if is_site => Some(("scope.export", "#")),
            Some(PlantedBug::SkipPolicy) if self.place.site > 1 => {
                Some(("security.policy_from_mesh", "false"))
            }
            Some(PlantedBug::TrustClock) => Some(("durable.clock", "trusted")),
            _ => None,
        });
        let builder = Node::builder()
            .name(&self.place.to_string())
            .data_dir(self.data_dir())
            .listen(&listen_addr(self.place).to_string())
            .on_this_runtime();
        settings.into_iter().fold(builder, |builder, (key, value)| builder.set(key, value))
    }
}

impl Process {
    /// Opens an MQTT connection, once the gateway has started.
    pub(super) fn connect(&self) -> Option<DuplexStream> {
        let _runtime = self.runtime.enter();
        Some(self.gateway.get()?.connect())
    }

    pub(super) fn node(&self) -> Option<&'static Node> {
        Some(self.gateway.get()?.node())
    }
}
