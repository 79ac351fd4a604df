//! A machine whose service manager keeps a node running, with its gateway and its admin API.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use macula::testing::{Injected, MemoryUdp};
use macula::{Node, NodeBuilder, NodeId};
use macula_console::{Admin, Control, FleetRollout};
use macula_gateway::testing::TestGateway;
use macula_proto::SystemClock;
use macula_proto::erase::boxed;
use macula_simulated_os::{Disk, HeapAccount, Machine, Unsynced};
use tokio::io::DuplexStream;
use tokio::runtime::Handle;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::traffic::Receiver;
use crate::replay;
use crate::sessions::history::now;

const BOOT_TIME: Duration = Duration::from_millis(250);

/// How long a power cut waits for a sync to interrupt.
const SYNC_TIMEOUT: Duration = Duration::from_secs(2);

const LOSS: f64 = 0.2;

#[derive(Default)]
pub(super) struct Host {
    pub(super) name: String,
    pub(super) network: MemoryUdp,
    /// The index of a board's site, and its own among all boards.
    pub(super) site: usize,
    pub(super) number: u16,
    /// The clients that have had a session with their subscription here.
    pub(super) subscribers: RefCell<BTreeSet<Receiver>>,
    /// Whether the server's reports about this board may describe a clone that it has admitted.
    pub(super) is_impersonated: Cell<bool>,
    /// Whether a copy of this board's card is about to run, or running.
    pub(super) has_clone: Cell<bool>,
    /// Whether a fault is keeping the card full.
    pub(super) has_full_disk: Cell<bool>,
    /// Counts the memory of the processes that start from now on.
    pub(super) heap: Cell<Option<HeapAccount>>,
    listen: &'static str,
    settings: Vec<(&'static str, String)>,
    directory: PathBuf,
    /// Each process has its own copy of the data directory, since a frozen one keeps its locks.
    incarnation: Cell<u32>,
    id: Cell<Option<NodeId>>,
    /// The times at which the first and the latest process have started.
    starts: Cell<Option<(Duration, Duration)>>,
    off_since: Cell<Duration>,
    off_until: Cell<Duration>,
    impairments: RefCell<Vec<Impairment>>,
    capacity_bytes: Cell<Option<u64>>,
    /// The disk writes of the processes that have ended.
    written_bytes: Cell<u64>,
    process: RefCell<Option<Process>>,
}

/// Of overlapping impairments, the greatest applies.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Impairment {
    Lossy,
    Cut,
}

#[derive(Clone)]
struct Process {
    runtime: &'static Handle,
    network: MemoryUdp,
    disk: Arc<Disk>,
    next_data_dir: PathBuf,
    /// Requests an orderly exit.
    stop: CancellationToken,
    /// Anything that the process does once this is cancelled must be ignored.
    exited: CancellationToken,
    /// Set when the start is complete.
    services: Arc<OnceLock<(TestGateway, FleetRollout)>>,
}

impl Host {
    pub(super) fn new(
        name: String,
        network: MemoryUdp,
        listen: &'static str,
        directory: PathBuf,
        settings: Vec<(&'static str, String)>,
    ) -> Self {
        Self { name, network, listen, settings, directory, ..Self::default() }
    }

    /// Starts the node whenever it has exited and the machine is on. Returns the error of a start that fails.
    pub(super) async fn supervise(&self) -> String {
        loop {
            sleep(BOOT_TIME).await;
            if now() >= self.off_until.get()
                && let Err(error) = self.run_process().await
            {
                return error;
            }
        }
    }

    /// Returns the times at which the first and the latest process have started.
    pub(super) fn starts(&self) -> (Duration, Duration) {
        self.starts.get().unwrap_or_default()
    }

    /// Returns the node, unless it is down, starting or stopping.
    pub(super) fn node(&self) -> Option<Node> {
        let process = self.process().filter(|process| !process.stop.is_cancelled())?;
        Some(process.services.get()?.0.node().clone())
    }

    pub(super) fn rollout(&self) -> Option<FleetRollout> {
        self.node()?;
        Some(self.process()?.services.get()?.1.clone())
    }

    /// Returns the id that the node had when it last ran.
    pub(super) fn id(&self) -> Option<NodeId> {
        self.node().map(|node| node.node_id()).or(self.id.get())
    }

    /// Runs a task on the node's machine. Returns `None` if the node is down, or ends first.
    pub(super) async fn run<F>(
        &self,
        task: impl FnOnce(Node, FleetRollout) -> F + Send + 'static,
    ) -> Option<F::Output>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        let node = self.node()?;
        let rollout = self.rollout()?;
        let Process { runtime, exited, stop, .. } = self.process()?;
        let (sender, receiver) = tokio::sync::oneshot::channel();
        runtime.spawn(boxed(async move { _ = sender.send(task(node, rollout).await) }));
        exited
            .run_until_cancelled(receiver)
            .await?
            .ok()
            .filter(|_| !exited.is_cancelled() && !stop.is_cancelled())
    }

    /// Opens an MQTT connection, and returns it with a token that is cancelled when the process exits.
    pub(super) fn connect(&self) -> Option<(DuplexStream, CancellationToken)> {
        self.node()?;
        let process = self.process()?;
        let _runtime = process.runtime.enter();
        Some((process.services.get()?.0.connect(), process.exited.clone()))
    }

    /// Delays the next start until at least `downtime` from now.
    pub(super) fn keep_off(&self, downtime: Duration) {
        self.off_since.set(now());
        self.off_until.update(|until| until.max(now().saturating_add(downtime)));
    }

    /// Returns the time at which the machine was last switched off.
    pub(super) fn off_since(&self) -> Duration {
        self.off_since.get()
    }

    pub(super) fn is_destroyed(&self) -> bool {
        self.off_until.get() == Duration::MAX
    }

    /// Stops the node in order. Returns `None` if it is not running.
    pub(super) async fn stop(&self, downtime: Duration) -> Option<()> {
        let Process { stop, exited, .. } = self.process()?;
        stop.cancel();
        exited.cancelled().await;
        self.keep_off(downtime);
        Some(())
    }

    /// Ends the process at the sync that follows `syncs` others, or else shortly. Returns `None` if it is not running.
    pub(super) async fn cut_power(&self, unsynced: Unsynced, syncs: u32, downtime: Duration) -> Option<()> {
        let process = self.process()?;
        process.clone().end_after(syncs, unsynced);
        if timeout(SYNC_TIMEOUT, process.exited.cancelled()).await.is_err() {
            process.end(unsynced);
        }
        self.keep_off(downtime);
        Some(())
    }

    pub(super) fn destroy(&self) {
        self.keep_off(Duration::MAX);
        self.process().iter().for_each(|process| process.end(Unsynced::Lost));
    }

    pub(super) async fn impair(&self, impairment: Impairment, length: Duration) {
        self.impairments.borrow_mut().push(impairment);
        self.update_router();
        sleep(length).await;
        let index = self.impairments.borrow().iter().position(|it| *it == impairment);
        self.impairments.borrow_mut().remove(index.expect("it was added"));
        self.update_router();
    }

    pub(super) fn impairment(&self) -> Option<Impairment> {
        self.impairments.borrow().iter().copied().max()
    }

    /// Limits the card to its files and `free_bytes` more, or lifts the limit.
    pub(super) fn set_free_space(&self, free_bytes: Option<u64>) {
        let used_bytes = Disk::mount(&self.data_dir()).expect("the directory should be created").used_bytes();
        self.capacity_bytes.set(free_bytes.map(|free_bytes| used_bytes + free_bytes));
        self.process().iter().for_each(|process| process.disk.set_capacity(self.capacity_bytes.get()));
    }

    /// Returns the directory that the node is using, or will use at its next start.
    pub(super) fn data_dir(&self) -> PathBuf {
        self.directory.join(self.incarnation.get().to_string())
    }

    /// Copies the data directory to `target`. Returns `None` unless the node is running.
    pub(super) fn copy_card(&self, target: &Path) -> Option<()> {
        self.node()?;
        std::fs::create_dir_all(target.parent()?).expect("the directory should be created");
        self.process()?.disk.copy_to(target, Unsynced::Lost).expect("the data directory should be copied");
        Some(())
    }

    pub(super) fn written_bytes(&self) -> u64 {
        self.written_bytes.get() + self.process.borrow().as_ref().map_or(0, |it| it.disk.usage().bytes)
    }

    fn process(&self) -> Option<Process> {
        self.process.borrow().clone().filter(|process| !process.exited.is_cancelled())
    }

    async fn run_process(&self) -> Result<(), String> {
        self.starts.update(|starts| Some((starts.map_or_else(now, |(first, _)| first), now())));
        let machine = Machine::boot();
        machine.set_heap_account(self.heap.get());
        self.network.set_as_default(machine.runtime());
        replay::name_runtime(machine.runtime(), self.name.clone());
        let data_dir = self.data_dir();
        let process = Process {
            runtime: machine.runtime(),
            network: self.network.clone(),
            disk: Disk::mount(&data_dir).expect("the data directory should be created"),
            next_data_dir: self.directory.join((self.incarnation.get() + 1).to_string()),
            stop: CancellationToken::new(),
            exited: CancellationToken::new(),
            services: Arc::default(),
        };
        process.disk.set_capacity(self.capacity_bytes.get());
        self.process.replace(Some(process.clone()));
        self.update_router();
        let main = process.runtime.spawn(Box::pin(process.clone().main(self.builder())));
        let exit = process.exited.run_until_cancelled(main).await;

        process.end(Unsynced::Kept);
        self.id.update(|id| process.services.get().map(|it| it.0.node().node_id()).or(id));
        self.written_bytes.set(self.written_bytes());
        self.process.take();
        self.incarnation.update(|count| count + 1);
        self.network.unbind(self.listen.parse().expect("the address is valid"));
        let Some(exit) = exit else { return Ok(()) };
        // Each board restarts after its enrolment, which would otherwise double the size of a large simulation.
        drop(process);
        machine.free();
        std::fs::remove_dir_all(data_dir).expect("the old directory should be removed");
        exit.unwrap_or_else(|panic| Err(panic.to_string()))
    }

    fn builder(&self) -> NodeBuilder {
        let builder = Node::builder().name(&self.name).data_dir(self.data_dir()).listen(self.listen);
        let builder = builder
            .machine(macula::config::Machine::new(&self.name, &format!("{}-{}", self.listen, self.number)));
        self.settings
            .iter()
            .fold(builder.on_this_runtime(), |builder, (key, value)| builder.set(key, value.as_str()))
    }

    fn update_router(&self) {
        let blocks: fn(IpAddr) -> bool = match self.impairment() {
            Some(Impairment::Cut) => |_| true,
            Some(Impairment::Lossy) => |_| rand::random_bool(LOSS),
            None => |_| false,
        };
        self.network.change_router(|router| router.blocks = blocks);
    }
}

impl Process {
    /// Does the work of `macula_ctl start`.
    async fn main(self, builder: NodeBuilder) -> Result<(), String> {
        let boot_clock = Some(Arc::new(SystemClock::default()) as _);
        let injected = Injected { network: Some(self.network), boot_clock, ..Injected::default() };
        let node = builder.injected(injected).start().await.map_err(|error| error.to_string())?;
        let stop = self.stop.clone();
        node.operator().on_restart(move || {
            stop.cancel();
            Ok(())
        });
        let control = Control::new(self.stop.clone(), |_| Ok(()));
        let admin = Admin::without_socket(node.clone(), control).map_err(|error| error.to_string())?;
        let gateway = TestGateway::start(node.clone()).await;
        self.services.get_or_init(|| (gateway, admin.rollout()));
        tokio::spawn(boxed(admin.serve()));
        self.stop.cancelled().await;
        node.shutdown().await;
        Ok(())
    }

    fn end_after(self, syncs: u32, unsynced: Unsynced) {
        self.disk.clone().before_next_sync(move || match syncs {
            0 => self.end(unsynced),
            _ => self.end_after(syncs - 1, unsynced),
        });
    }

    /// Takes away the network and the disk, since the machine runs until the end of its turn.
    fn end(&self, unsynced: Unsynced) {
        if !self.exited.is_cancelled() {
            self.exited.cancel();
            self.network.change_router(|router| router.blocks = |_| true);
            self.disk
                .reboot_into(&self.next_data_dir, unsynced)
                .expect("the data directory should be copied");
        }
    }
}
