//! The simulated network: listen addresses, partitions and faults.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use macula_proto::NodeId;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::Notify;

use super::connection::Connection;
use super::endpoint::{Endpoint, Stage};
use super::{Faults, MemoryConfig, MemoryTransport};

/// A simulated network for one test. Cheap to clone; all clones refer to the same network.
///
/// ```no_run
/// use macula_transport::memory::{Faults, MemoryNetwork};
/// use macula_transport::Transport;
///
/// let network = MemoryNetwork::new(42);
/// let (a, b) = (network.node(1), network.node(2)); // 10.0.0.1:4000 and 10.0.0.2:4000
/// network.set_faults(Faults::wan());
/// network.partition(a.local().id, b.local().id);
/// network.heal_all();
/// ```
#[derive(Clone)]
pub struct MemoryNetwork {
    shared: Arc<Network>,
}

pub(super) struct Network {
    state: Mutex<State>,
    /// Signalled when faults, partitions, pauses or listeners change.
    changed: Notify,
    uses: AtomicU64,
}

struct State {
    rng: StdRng,
    faults: Faults,
    link_faults: BTreeMap<(NodeId, NodeId), Faults>,
    cut: BTreeSet<(NodeId, NodeId)>,
    paused: BTreeSet<NodeId>,
    endpoints: BTreeMap<SocketAddr, Weak<Endpoint>>,
    /// The newest connection of each pair, keyed with the lower id first. Used to merge simultaneous dials.
    connections: BTreeMap<(NodeId, NodeId), Weak<Connection>>,
    addrs_given: u16,
}

impl MemoryNetwork {
    /// Creates a network without faults. `seed` determines all later random choices.
    pub fn new(seed: u64) -> Self {
        let state = State {
            rng: StdRng::seed_from_u64(seed),
            faults: Faults::default(),
            link_faults: BTreeMap::new(),
            cut: BTreeSet::new(),
            paused: BTreeSet::new(),
            endpoints: BTreeMap::new(),
            connections: BTreeMap::new(),
            addrs_given: 0,
        };
        Self {
            shared: Arc::new(Network {
                state: Mutex::new(state),
                changed: Notify::new(),
                uses: AtomicU64::new(0),
            }),
        }
    }

    /// Adds a node, given a [`MemoryConfig`], a key or a number.
    ///
    /// Given a number `n`, the node has a fixed key and the address 10.0.0.n:4000. Given a key, it is
    /// assigned the next free address. The node accepts connections once [`serve`](crate::Transport::serve)
    /// runs. To restart a node, stop or [`crash`](Self::crash) it and add it again.
    ///
    /// # Panics
    /// If a running node already has the address.
    pub fn node(&self, config: impl Into<MemoryConfig>) -> MemoryTransport {
        self.endpoint(config.into())
    }

    /// Adds a node with the given settings. See [`node`](Self::node).
    ///
    /// # Panics
    /// If a running node already has the address.
    pub fn endpoint(&self, config: MemoryConfig) -> MemoryTransport {
        let mut state = self.shared.state.lock();
        let listen = config.listen.unwrap_or_else(|| state.next_addr());
        let taken = state.endpoints.get(&listen).is_some_and(|endpoint| endpoint.strong_count() > 0);
        assert!(!taken, "{listen} is in use: stop or crash the node there first");
        // Always draw a value, so that setting `instance` does not change later random choices.
        let drawn = state.rng.random();
        let instance = config.instance.unwrap_or(drawn);
        let endpoint = Arc::new(Endpoint::new(self.shared.clone(), config, listen, instance));
        state.endpoints.insert(listen, Arc::downgrade(&endpoint));
        MemoryTransport::new(endpoint)
    }

    /// Adds every node's address to the address books of all other nodes.
    pub fn introduce_all(&self) {
        let endpoints = self.shared.endpoints();
        for one in &endpoints {
            for other in endpoints.iter().filter(|other| other.id() != one.id()) {
                one.config.book.learn(&other.contact);
            }
        }
    }

    /// Sets the default faults, which apply to every direction without an override.
    pub fn set_faults(&self, faults: Faults) {
        self.shared.change(|state| state.faults = faults);
    }

    /// Overrides the faults for traffic from `from` to `to`.
    pub fn set_faults_between(&self, from: NodeId, to: NodeId, faults: Faults) {
        self.shared.change(|state| state.link_faults.insert((from, to), faults));
    }

    /// Removes the override for traffic from `from` to `to`.
    pub fn clear_faults_between(&self, from: NodeId, to: NodeId) {
        self.shared.change(|state| state.link_faults.remove(&(from, to)));
    }

    /// Blocks all traffic between `a` and `b`.
    pub fn partition(&self, a: NodeId, b: NodeId) {
        self.shared.change(|state| state.cut.extend([(a, b), (b, a)]));
    }

    /// Blocks all traffic between two groups of nodes.
    pub fn partition_sides(&self, one: &[NodeId], other: &[NodeId]) {
        let pairs = one.iter().flat_map(|a| other.iter().flat_map(|b| [(*a, *b), (*b, *a)]));
        self.shared.change(|state| state.cut.extend(pairs));
    }

    /// Blocks traffic from `from` to `to`, leaving the reverse direction open.
    pub fn partition_one_way(&self, from: NodeId, to: NodeId) {
        self.shared.change(|state| state.cut.insert((from, to)));
    }

    /// Removes the partition between `a` and `b` in both directions.
    pub fn heal(&self, a: NodeId, b: NodeId) {
        self.shared.change(|state| {
            state.cut.remove(&(a, b));
            state.cut.remove(&(b, a));
        });
    }

    /// Removes all partitions.
    pub fn heal_all(&self) {
        self.shared.change(|state| state.cut.clear());
    }

    /// Suspends a node's transport, like SIGSTOP. It sends, receives and reports nothing until it is resumed.
    ///
    /// Peers disconnect after their peer timeout. The node's tasks and timers above the transport keep
    /// running.
    pub fn pause(&self, node: NodeId) {
        self.shared.change(|state| state.paused.insert(node));
    }

    /// Resumes a paused node. Pending frames are delivered unless the connection has timed out.
    pub fn resume(&self, node: NodeId) {
        self.shared.change(|state| state.paused.remove(&node));
    }

    /// Starts draining a node's connections, as a change of path does. New streams use new connections.
    pub fn drain(&self, node: NodeId) {
        let endpoints = self.shared.endpoints();
        let of_node = endpoints.iter().filter(|endpoint| endpoint.contact.id == node);
        of_node.flat_map(|endpoint| endpoint.ends()).for_each(|end| end.drain());
    }

    /// Terminates a node, like SIGKILL, and frees its address.
    ///
    /// Its `serve` returns immediately and its undelivered frames are lost. Peers are not notified, and see
    /// [`TimedOut`](crate::CloseReason::TimedOut) after their peer timeout.
    pub fn crash(&self, node: NodeId) {
        for endpoint in self.shared.endpoints() {
            if endpoint.id() == node {
                endpoint.die();
            }
        }
    }
}

impl fmt::Debug for MemoryNetwork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = self.shared.state.lock();
        f.debug_struct("MemoryNetwork")
            .field("endpoints", &state.endpoints.len())
            .field("faults", &state.faults)
            .field("cut", &state.cut)
            .field("paused", &state.paused)
            .finish_non_exhaustive()
    }
}

impl Network {
    /// Wakes all tasks that are waiting for the network to change.
    pub(super) fn announce_change(&self) {
        self.changed.notify_waiters();
    }

    /// Returns the next sequence number for ordering connection uses.
    pub(super) fn next_use(&self) -> u64 {
        self.uses.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns whether the path to `to` is open and `from` is not paused. The receiver checks its own pause
    /// state on delivery.
    pub(super) fn can_send(&self, from: NodeId, to: NodeId) -> bool {
        let state = self.state.lock();
        state.is_open(from, to) && !state.paused.contains(&from)
    }

    /// Returns whether the path from `from` to `to` is open, ignoring pauses.
    pub(super) fn is_open(&self, from: NodeId, to: NodeId) -> bool {
        self.state.lock().is_open(from, to)
    }

    /// Returns whether delivery is blocked in at least one direction.
    pub(super) fn is_silent(&self, a: NodeId, b: NodeId) -> bool {
        let state = self.state.lock();
        !(state.delivers(a, b) && state.delivers(b, a))
    }

    /// Waits until `ready` returns true, re-evaluating it after each change to the network.
    pub(super) async fn until(&self, ready: impl Fn() -> bool) {
        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            // Register for the notification first, so that a concurrent change is not missed.
            changed.as_mut().enable();
            if ready() {
                return;
            }
            changed.await;
        }
    }

    /// Waits until the path is open and neither node is paused.
    pub(super) async fn until_delivers(&self, from: NodeId, to: NodeId) {
        self.until(|| self.state.lock().delivers(from, to)).await;
    }

    /// Waits until `node` is not paused.
    pub(super) async fn until_running(&self, node: NodeId) {
        self.until(|| !self.state.lock().paused.contains(&node)).await;
    }

    /// Returns whether the path is open and neither node is paused.
    pub(super) fn delivers(&self, from: NodeId, to: NodeId) -> bool {
        self.state.lock().delivers(from, to)
    }

    /// Samples the transmission time and the delay of reliable data.
    pub(super) fn reliable_trip(&self, from: NodeId, to: NodeId, bytes: usize) -> (Duration, Duration) {
        let mut state = self.state.lock();
        let faults = state.faults_between(from, to).clone();
        (faults.transmission(bytes), faults.reliable_trip(&mut state.rng))
    }

    /// Samples the transmission time of a datagram and the delays of its copies.
    pub(super) fn datagram_trips(
        &self,
        from: NodeId,
        to: NodeId,
        bytes: usize,
    ) -> (Duration, [Option<Duration>; 2]) {
        let mut state = self.state.lock();
        let faults = state.faults_between(from, to).clone();
        (faults.transmission(bytes), faults.datagram_trips(&mut state.rng))
    }

    /// Returns the round-trip time without jitter.
    pub(super) fn rtt(&self, a: NodeId, b: NodeId) -> Duration {
        let state = self.state.lock();
        state.faults_between(a, b).latency + state.faults_between(b, a).latency
    }

    /// Simulates one handshake flight: waits for its delay, and then for any partition to heal.
    pub(super) async fn travel(&self, from: NodeId, to: NodeId) {
        let (transmission, trip) = self.reliable_trip(from, to, HANDSHAKE_BYTES);
        if !(transmission + trip).is_zero() {
            tokio::time::sleep(transmission + trip).await;
        }
        self.until_delivers(from, to).await;
    }

    /// Waits until a node accepts connections at `addr`.
    pub(super) async fn until_listening(&self, addr: SocketAddr) -> Arc<Endpoint> {
        let listening = || {
            let endpoint = self.state.lock().endpoints.get(&addr).and_then(Weak::upgrade)?;
            (endpoint.stage() != Stage::New).then_some(endpoint)
        };
        loop {
            self.until(|| listening().is_some()).await;
            if let Some(endpoint) = listening() {
                return endpoint;
            }
        }
    }

    /// Frees an address.
    pub(super) fn forget_endpoint(&self, addr: SocketAddr) {
        let forgotten = self.state.lock().endpoints.remove(&addr);
        drop(forgotten);
        self.announce_change();
    }

    /// Returns the connection between two nodes if both ends are up.
    pub(super) fn connection(&self, a: NodeId, b: NodeId) -> Option<Arc<Connection>> {
        let connection = self.state.lock().connections.get(&pair(a, b)).and_then(Weak::upgrade);
        connection.filter(|connection| connection.is_up())
    }

    /// Records `connection` as the current one between two nodes.
    pub(super) fn put_connection(&self, a: NodeId, b: NodeId, connection: &Arc<Connection>) {
        let mut state = self.state.lock();
        state.connections.retain(|_, connection| connection.strong_count() > 0);
        state.connections.insert(pair(a, b), Arc::downgrade(connection));
    }

    fn endpoints(&self) -> Vec<Arc<Endpoint>> {
        self.state.lock().endpoints.values().filter_map(Weak::upgrade).collect()
    }

    fn change<R>(&self, change: impl FnOnce(&mut State) -> R) {
        change(&mut self.state.lock());
        self.announce_change();
    }
}

/// Simulated size of a handshake flight, in bytes.
const HANDSHAKE_BYTES: usize = 1200;

impl State {
    fn faults_between(&self, from: NodeId, to: NodeId) -> &Faults {
        self.link_faults.get(&(from, to)).unwrap_or(&self.faults)
    }

    fn is_open(&self, from: NodeId, to: NodeId) -> bool {
        !self.cut.contains(&(from, to)) && !self.faults_between(from, to).is_silent()
    }

    fn delivers(&self, from: NodeId, to: NodeId) -> bool {
        self.is_open(from, to) && !self.paused.contains(&from) && !self.paused.contains(&to)
    }

    fn next_addr(&mut self) -> SocketAddr {
        loop {
            self.addrs_given = self.addrs_given.wrapping_add(1);
            let [high, low] = self.addrs_given.to_be_bytes();
            let addr = SocketAddr::from(([10, 1, high, low], 4000));
            if !self.endpoints.contains_key(&addr) {
                return addr;
            }
        }
    }
}

fn pair(a: NodeId, b: NodeId) -> (NodeId, NodeId) {
    (a.min(b), a.max(b))
}
