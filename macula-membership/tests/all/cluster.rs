//! A test cluster on the in-memory network, which runs [`Swim`] or another membership protocol.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use macula_membership::conformance::{Faulty, Harness};
use macula_membership::{Membership, Swim, SwimConfig};
use macula_proto::{Ed25519Verifier, Frame, NodeId};
use macula_testkit::RunningNode;
use macula_transport::memory::{MemoryConfig, MemoryNetwork, MemoryRx, MemoryTransport, MemoryTx};
use macula_transport::{Inbound, LaneId, PeerEvent, Target, TokioClock, Transport};
use parking_lot::Mutex;

pub(crate) type Node = Swim<MemoryTransport>;
pub(crate) type SwimCluster = Cluster<SwimConfig>;
pub(crate) type Running = RunningNode<MemoryTransport>;

struct Route(Node);

impl Inbound<MemoryTransport> for Route {
    fn on_peer(&self, event: PeerEvent) {
        self.0.on_peer(&event);
    }

    fn on_datagram(&self, from: NodeId, frame: Frame) {
        self.0.on_datagram(from, frame);
    }

    async fn on_lane(&self, _: NodeId, _: LaneId, _: Frame) {}

    async fn on_stream(&self, from: NodeId, first: Frame, tx: MemoryTx, rx: MemoryRx) {
        self.0.on_stream(from, first, tx, rx).await;
    }
}

/// The configuration of a membership protocol.
pub(crate) trait Protocol: Default {
    type Node: Membership;

    /// Starts node `n` on `transport`.
    fn spawn(&self, n: u8, transport: MemoryTransport, clock: TokioClock) -> (Self::Node, Running);
}

impl Protocol for SwimConfig {
    type Node = Node;

    fn spawn(&self, n: u8, transport: MemoryTransport, clock: TokioClock) -> (Node, Running) {
        let key = Arc::new(MemoryConfig::from(n).key);
        let verifier = Arc::new(Ed25519Verifier);
        let (swim, driver) =
            Swim::new(transport.clone(), self.clone(), key, verifier, Arc::new(clock), n.into());
        let route = Route(swim.clone());
        let serving = transport.clone();
        let serve = |stop| async move { serving.serve(route, stop).await };
        (swim, RunningNode::spawn(transport, serve, |stop| driver.run(stop)))
    }
}

pub(crate) struct Cluster<P> {
    pub(crate) network: MemoryNetwork,
    clock: TokioClock,
    pub(crate) config: P,
    pub(crate) running: Mutex<BTreeMap<u8, Running>>,
}

impl<P: Protocol> Cluster<P> {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            network: MemoryNetwork::new(seed),
            clock: TokioClock::default(),
            config: P::default(),
            running: Mutex::default(),
        }
    }

    pub(crate) fn node(&self, n: u8) -> P::Node {
        let (node, running) = self.config.spawn(n, self.network.node(n), self.clock);
        self.running.lock().insert(n, running);
        node
    }

    pub(crate) fn kill(&self, n: u8) {
        let running = self.running.lock().remove(&n).expect("the node should be running");
        self.network.crash(running.node.local().id);
        running.abort_layer();
    }
}

impl<P: Protocol> Harness for Cluster<P> {
    type Membership = P::Node;

    async fn start(&self, n: u8) -> P::Node {
        self.node(n)
    }

    async fn crash(&self, n: u8) {
        self.kill(n);
        // tidy: allow(sleep): time is paused; a restart must see a later wall clock
        tokio::time::sleep(Duration::from_millis(10)).await;
    }

    fn nobody(&self) -> Target {
        Target::Addr(SocketAddr::from(([10, 0, 0, 250], 4_000)))
    }
}

impl<P: Protocol> Faulty for Cluster<P> {
    fn partition(&self, one: &[NodeId], other: &[NodeId]) {
        self.network.partition_sides(one, other);
    }

    fn heal(&self) {
        self.network.heal_all();
    }
}
