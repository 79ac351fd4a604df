//! A test mesh of pub/sub nodes on the in-memory network and directory.

#![allow(dead_code, clippy::unwrap_used, reason = "test support; not every test binary uses all of it")]

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use macula_dht::{MemoryDirectory, MemoryDirectoryNetwork};
use macula_proto::{
    AllowAll, Clock, Ed25519Verifier, Frame, Gate, Liveness, Name, NodeId, Realm, SecretKey, Unwatched,
};
use macula_pubsub::{
    LastValues, Message, Payload, PubSub, PubSubConfig, Published, StoredValueReader, SubscribeOptions,
    Subscription,
};
use macula_testkit::{RunningNode, in_time};
use macula_transport::memory::{MemoryConfig, MemoryNetwork, MemoryRx, MemoryTransport, MemoryTx};
use macula_transport::{Inbound, LaneId, LaneMemory, PeerEvent, TokioClock, Transport};

pub(crate) type Node = PubSub<MemoryTransport, MemoryDirectory>;

pub(crate) struct Mesh {
    pub(crate) network: MemoryNetwork,
    pub(crate) directory: MemoryDirectoryNetwork,
    pub(crate) config: PubSubConfig,
    pub(crate) gate: Arc<dyn Gate>,
    pub(crate) liveness: Arc<dyn Liveness>,
    /// The clock given to nodes that are started from now on.
    pub(crate) clock: Arc<dyn Clock>,
    /// Whether nodes that are started from now on use trees.
    pub(crate) has_trees: bool,
    /// Store for the retained values of nodes that are started from now on. Requires `has_trees`.
    pub(crate) values: Option<Arc<dyn LastValues>>,
    epoch: u64,
    running: BTreeMap<u8, RunningNode<NodeId>>,
}

struct Handler(Node);

impl Inbound<MemoryTransport> for Handler {
    fn on_peer(&self, _event: PeerEvent) {}

    fn on_datagram(&self, _from: NodeId, _frame: Frame) {}

    async fn on_lane(&self, _from: NodeId, _lane: LaneId, _frame: Frame) {}

    async fn on_lane_with(&self, from: NodeId, _lane: LaneId, frame: Frame, memory: &mut LaneMemory) {
        self.0.on_lane_frame_with(from, frame, memory).await;
    }

    fn on_lane_pause(&self, _from: NodeId, _lane: LaneId) {
        self.0.on_lane_pause();
    }

    async fn on_stream(&self, _from: NodeId, _first: Frame, _tx: MemoryTx, _rx: MemoryRx) {}
}

impl Mesh {
    pub(crate) fn new() -> Self {
        let realms = ["default", "other"].map(|realm| realm.parse().unwrap());
        Self {
            network: MemoryNetwork::new(1),
            directory: MemoryDirectoryNetwork::default(),
            config: PubSubConfig { realms: BTreeSet::from(realms), ..PubSubConfig::default() },
            gate: Arc::new(AllowAll),
            liveness: Arc::new(Unwatched),
            clock: Arc::new(TokioClock::default()),
            has_trees: false,
            values: None,
            epoch: 0,
            running: BTreeMap::new(),
        }
    }

    /// Starts node `n`.
    pub(crate) fn node(&mut self, n: u8) -> Node {
        self.node_with(n, MemoryConfig::from(n))
    }

    pub(crate) fn node_with(&mut self, n: u8, config: MemoryConfig) -> Node {
        self.epoch += 1;
        let transport = self.network.node(config);
        let directory = self.directory.directory_of(transport.local());
        let node = PubSub::new(
            transport.clone(),
            directory,
            self.gate.clone(),
            self.liveness.clone(),
            self.clock.clone(),
            self.epoch,
            self.config.clone(),
        );
        let node = if self.has_trees {
            let key = Arc::new(SecretKey::from_seed([n; 32]));
            node.with_trees(key, Arc::new(Ed25519Verifier), u64::from(n))
        } else {
            node
        };
        if let Some(values) = &self.values {
            let reader = StoredValueReader::new(self.gate.clone(), Arc::new(Ed25519Verifier));
            node.set_retained_store(values.clone(), reader);
        }
        let id = transport.local().id;
        let handler = Handler(node.clone());
        let layer = node.clone();
        let serve = |stop| async move { transport.serve(handler, stop).await };
        self.running.insert(n, RunningNode::spawn(id, serve, |stop| async move { layer.run(stop).await }));
        node
    }

    pub(crate) fn nodes<const N: usize>(&mut self) -> [Node; N] {
        std::array::from_fn(|n| self.node(n as u8 + 1))
    }

    pub(crate) fn id(&self, n: u8) -> NodeId {
        self.running[&n].node
    }

    pub(crate) fn stop(&self, n: u8) {
        self.running[&n].cancel();
    }
}

pub(crate) fn name(topic: &str) -> Name {
    topic.parse().unwrap()
}

pub(crate) fn realm() -> Realm {
    Realm::default()
}

pub(crate) async fn subscribe(node: &Node, pattern: &str) -> Subscription {
    node.subscribe(&realm(), pattern.parse().unwrap(), SubscribeOptions::default()).await.unwrap()
}

pub(crate) async fn publish(node: &Node, topic: &str, n: u32) -> Published {
    node.publish(&realm(), &name(topic), Payload::new(n.to_string())).await.unwrap()
}

pub(crate) async fn next(subscription: &mut Subscription) -> Message {
    in_time("a message", subscription.recv()).await.unwrap()
}

pub(crate) async fn number(subscription: &mut Subscription) -> u32 {
    std::str::from_utf8(&next(subscription).await.payload).unwrap().parse().unwrap()
}

/// Advances paused time, running everything that becomes due.
pub(crate) async fn let_pass(time: Duration) {
    tokio::time::sleep(time).await; // tidy: allow(sleep): time is paused, so this is deterministic
}
