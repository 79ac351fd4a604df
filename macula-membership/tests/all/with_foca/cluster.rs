//! A test cluster of foca nodes on the in-memory network.

use std::sync::Arc;
use std::time::Duration;

use macula_proto::{Frame, NodeId};
use macula_testkit::RunningNode;
use macula_transport::memory::{MemoryRx, MemoryTransport, MemoryTx};
use macula_transport::{Inbound, LaneId, PeerEvent, TokioClock, Transport};

use super::foca_membership::{FocaMembership, config};
use crate::cluster::{Cluster, Protocol, Running};

pub(crate) type FocaCluster = Cluster<FocaConfig>;
pub(crate) type Node = FocaMembership<MemoryTransport>;

struct Route(Node);

impl Inbound<MemoryTransport> for Route {
    fn on_peer(&self, _: PeerEvent) {}

    fn on_datagram(&self, from: NodeId, frame: Frame) {
        self.0.receive(from, &frame);
    }

    async fn on_lane(&self, _: NodeId, _: LaneId, _: Frame) {}

    async fn on_stream(&self, _: NodeId, _: Frame, _: MemoryTx, _: MemoryRx) {}
}

pub(crate) struct FocaConfig {
    pub(crate) suspect_timeout: Duration,
}

impl Default for FocaConfig {
    fn default() -> Self {
        Self { suspect_timeout: Duration::from_secs(4) }
    }
}

impl Protocol for FocaConfig {
    type Node = Node;

    fn spawn(&self, n: u8, transport: MemoryTransport, clock: TokioClock) -> (Node, Running) {
        let node =
            FocaMembership::new(transport.clone(), config(self.suspect_timeout), Arc::new(clock), n.into());
        let route = Route(node.clone());
        let serving = transport.clone();
        let serve = |stop| async move { serving.serve(route, stop).await };
        (node.clone(), RunningNode::spawn(transport, serve, async move |stop| node.run_timers(stop).await))
    }
}
