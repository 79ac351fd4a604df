//! Gateways on an in-memory network, for tests that pause tokio's clock.
//!
//! Nodes, gateways and their disk writes all run on the test's current-thread runtime, so time advances only
//! when all of them are idle.
//!
//! ```
//! use std::time::Duration;
//!
//! use macula_gateway::testing::TestMesh;
//!
//! # #[tokio::main(flavor = "current_thread", start_paused = true)]
//! # async fn main() {
//! let mesh = TestMesh::default();
//! let [a, b, c] = mesh.gateways().await;
//! let mqtt_stream = a.connect();
//! mesh.partition(&[&a], &[&b, &c]);
//! tokio::time::sleep(Duration::from_secs(60)).await;
//! assert_eq!(a.node().members().len(), 1);
//! mesh.network().heal_all();
//! # }
//! ```
//!
//! While a test sleeps, running nodes do all their periodic work, which takes too long for a simulated day.
//! [`tokio::time`]'s `advance` skips that work, as if all machines had been suspended.
//!
//! HTTP clients, TLS and links between meshes need real sockets. The lifetimes of retained values are measured
//! by the node, whose wall clock stays that of the system.

pub mod probe;

use std::cell::RefCell;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use macula::testing::MemoryNetwork;
use macula::{Node, NodeBuilder, NodeId, WeakNode};
use macula_gateway_core::connection::Peer;
use macula_gateway_core::hub::Hub;
use macula_http::progress::Progress;
use macula_proto::erase::boxed;
use tokio::io::{DuplexStream, duplex};
use tokio::time::{sleep, timeout};

use crate::gateway::Gateway;
use crate::mqtt;

/// The state machines of replication, for the simulator.
#[doc(hidden)]
pub mod protocol {
    pub use macula_gateway_core::bugs::SessionBug;
    pub use macula_gateway_core::drops::DroppedMessage;
    pub use macula_gateway_core::protocol::*;
}

/// Capacity of a client's connection in each direction.
const CONNECTION_BUFFER_BYTES: usize = 64 * 1024;

/// Time allowed for gateways to discover each other, and the interval at which that is checked.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(60);
const DISCOVERY_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A mesh on an in-memory network. Its methods panic if a node or gateway fails to start.
#[derive(Debug)]
pub struct TestMesh {
    network: MemoryNetwork,
    nodes: RefCell<Vec<WeakNode>>,
}

impl Default for TestMesh {
    fn default() -> Self {
        Self::new(1)
    }
}

impl TestMesh {
    /// Creates an empty mesh. `seed` determines the network's random delays and losses.
    pub fn new(seed: u64) -> Self {
        macula_gateway_core::clock::simulate();
        Self { network: MemoryNetwork::new(seed), nodes: RefCell::default() }
    }

    /// Starts `N` gateways with the default configuration, and waits until each knows all the others.
    pub async fn gateways<const N: usize>(&self) -> [TestGateway; N] {
        let mut gateways = Vec::new();
        for _ in 0..N {
            gateways.push(self.gateway(Node::builder()).await);
        }
        let discovery = async {
            while gateways.iter().any(|gateway| gateway.other_gateways() + 1 < N) {
                sleep(DISCOVERY_POLL_INTERVAL).await;
            }
        };
        timeout(DISCOVERY_TIMEOUT, discovery).await.expect("the gateways should discover each other");
        gateways.try_into().unwrap_or_else(|_| unreachable!("the loop starts N gateways"))
    }

    /// Starts a node with a gateway. To restart a gateway, pass the same data directory again.
    pub async fn gateway(&self, builder: NodeBuilder) -> TestGateway {
        TestGateway::start(self.node(builder).await).await
    }

    /// Starts a node without a gateway. All running nodes are its seeds, but it may not have joined yet.
    pub async fn node(&self, mut builder: NodeBuilder) -> Node {
        for seed in self.nodes.borrow().iter().filter_map(WeakNode::upgrade) {
            if !seed.closed().is_cancelled() {
                builder = builder.seed(&seed.listen_addrs()[0].to_string());
            }
        }
        let node = builder.in_memory(&self.network).start().await.expect("the node should start");
        self.nodes.borrow_mut().push(node.downgrade());
        node
    }

    /// Blocks all traffic between two groups of gateways. Their clients stay connected.
    pub fn partition(&self, one: &[&TestGateway], other: &[&TestGateway]) {
        let ids =
            |side: &[&TestGateway]| -> Vec<NodeId> { side.iter().map(|it| it.node.node_id()).collect() };
        self.network.partition_sides(&ids(one), &ids(other));
    }

    /// Stops a gateway without notifying the other nodes, which have to detect the failure.
    ///
    /// Unlike a killed process, it still disconnects its clients and flushes its sessions to disk.
    pub async fn crash(&self, gateway: TestGateway) {
        self.network.crash(gateway.node.node_id());
        gateway.node.shutdown().await;
    }

    /// Returns the network, to heal partitions or inject other faults.
    pub fn network(&self) -> &MemoryNetwork {
        &self.network
    }
}

/// A node with a gateway that accepts MQTT clients in memory. It stops when it is dropped.
pub struct TestGateway {
    node: Node,
    hub: Arc<Hub>,
}

macula_proto::opaque_debug!(TestGateway);

impl TestGateway {
    /// Adds a gateway to a node that runs [on this runtime](NodeBuilder::on_this_runtime), whatever its network.
    pub async fn start(node: Node) -> Self {
        let gateway = Self::without_listeners(node).await;
        gateway.open_listener();
        gateway
    }

    /// Like [`start`](Self::start), for a node that is not configured to accept clients.
    pub async fn without_listeners(node: Node) -> Self {
        macula_gateway_core::clock::simulate();
        // The gateway must not keep the node running.
        let handle = node.downgrade().upgrade().expect("the node is running");
        let gateway = Gateway::start(handle).await.expect("the gateway should start");
        let hub = gateway.hub.clone();
        tokio::spawn(boxed(gateway.run()));
        Self { node, hub }
    }

    /// Acts as if the first listener had been opened.
    pub fn open_listener(&self) {
        self.hub.sessions.expect_clients();
    }

    /// Returns the gateway's node.
    pub fn node(&self) -> &Node {
        &self.node
    }

    /// Opens an MQTT connection from the loopback address, and returns the client's end.
    pub fn connect(&self) -> DuplexStream {
        let (client, server) = duplex(CONNECTION_BUFFER_BYTES);
        let hub = self.hub.clone();
        let peer = Peer {
            from: Ipv4Addr::LOCALHOST.into(),
            is_local: true,
            chain: Arc::default(),
            methods: None,
            has_unknown_host: false,
            cross_origin: None,
            dead_peer_timeout: macula_http::DeadPeerTimeout::default(),
        };
        tokio::spawn(boxed(mqtt::serve_peer(hub, Box::new(server), peer, Progress::default(), ())));
        client
    }

    /// Returns the number of other gateways that this one currently knows.
    pub fn other_gateways(&self) -> usize {
        self.hub.sessions.other_gateways()
    }

    /// Returns the number of messages that the gateway's sessions have dropped.
    pub fn dropped(&self) -> u64 {
        self.hub.sessions.host().dropped()
    }
}
