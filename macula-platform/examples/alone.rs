//! An election and a log that survive the loss of their leader, using only this crate and the transport.
//!
//! `cargo run -p macula-platform --example platform_alone` starts three nodes on the loopback interface and
//! exits after a few seconds.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_platform::{
    Coordination, CoordinationConfig, CoordinationEnvironment, Founding, LogOffset, Peers, RedbStore,
    StoreMetrics, StoreOptions,
};
use macula_proto::{AllowAll, Frame, Liveness, NodeId, Realm, Service};
use macula_transport::{
    AddressBook, Identity, Inbound, LaneId, PeerEvent, QuicConfig, QuicRx, QuicTransport, QuicTx, Target,
    TokioClock, Transport,
};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

type Layer = Coordination<QuicTransport, RedbStore>;

/// Routes inbound streams to the layer. Each frame names its service, so other layers could share the
/// transport.
struct Route(Layer);

impl Inbound<QuicTransport> for Route {
    fn on_peer(&self, _event: PeerEvent) {}

    fn on_datagram(&self, _from: NodeId, _frame: Frame) {}

    async fn on_lane(&self, _from: NodeId, _lane: LaneId, _frame: Frame) {}

    async fn on_stream(&self, from: NodeId, first: Frame, tx: QuicTx, rx: QuicRx) {
        // Dropping an unhandled stream resets it.
        if first.kind().service() == Service::Platform {
            self.0.on_stream(from, first, tx, rx).await;
        }
    }
}

/// Treats connected peers as the membership. A real deployment would use a membership layer.
struct Connected(QuicTransport);

impl Liveness for Connected {
    fn is_gone(&self, _id: &NodeId) -> bool {
        false
    }
}

impl Peers for Connected {
    fn others(&self, _realm: &Realm) -> Vec<NodeId> {
        self.0.peers().into_iter().map(|peer| peer.id).collect()
    }
}

/// A running node. Dropping it aborts its tasks, which simulates a crash.
struct Node {
    name: &'static str,
    transport: QuicTransport,
    layer: Layer,
    _tasks: JoinSet<()>,
}

/// Starts a node on a free port with an in-memory store. Open a `RedbStore` on a file for persistence.
#[allow(
    clippy::disallowed_methods,
    reason = "the library takes a seed, which the application has to generate"
)]
fn start(name: &'static str, founding: Founding) -> Result<Node, Box<dyn Error>> {
    let config = QuicConfig::new(Identity::generate(), "127.0.0.1:0".parse()?);
    let transport = QuicTransport::bind(config, Arc::new(AddressBook::new(1_000)))?;
    let environment = CoordinationEnvironment {
        transport: transport.clone(),
        store: Arc::new(RedbStore::in_memory(StoreOptions::default(), StoreMetrics::default())),
        peers: Arc::new(Connected(transport.clone())),
        clock: Arc::new(TokioClock::default()),
        gate: Arc::new(AllowAll),
        seed: rand::random(),
    };
    let config = CoordinationConfig { founding, ..CoordinationConfig::default() };
    let layer = Coordination::new(environment, [Realm::default()], &config);
    // Cancelling this token would shut down gracefully. Here the tasks run until the node is dropped.
    let stop = CancellationToken::new();
    let mut tasks = JoinSet::new();
    let running = layer.clone();
    let runs_until = stop.clone();
    tasks.spawn(async move { running.run(runs_until).await });
    let serving = transport.clone();
    let route = Route(layer.clone());
    tasks.spawn(async move { serving.serve(route, stop).await });
    Ok(Node { name, transport, layer, _tasks: tasks })
}

/// Returns whether the node sees three voters. Once all do, the group can survive the loss of its founder.
fn is_voter_of_three(node: &Node) -> bool {
    let group = node.layer.status().remove(0).member;
    group.is_some_and(|group| group.voters.len() == 3 && !group.is_changing)
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let realm = Realm::default();
    let mut nodes = vec![
        start("anna", Founding::Alone)?,
        start("bert", Founding::Others)?,
        start("cleo", Founding::Others)?,
    ];
    for (at, node) in nodes.iter().enumerate() {
        for other in &nodes[..at] {
            node.transport.connect(Target::Contact(other.transport.local())).await?;
        }
    }
    for node in &nodes {
        let grant_status =
            node.layer.election(&realm, "matchmaking".parse()?)?.campaign(Bytes::new()).await?;
        println!("{} stands for election: {grant_status:?}", node.name);
        let offset = node.layer.log(&realm, "orders".parse()?)?.append(node.name).await?;
        println!("{} appended entry {offset}", node.name);
    }
    while !nodes.iter().all(is_voter_of_three) {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }

    println!("anna, who founded the group and leads the election, crashes");
    drop(nodes.remove(0));
    let bert = nodes[0].layer.election(&realm, "matchmaking".parse()?)?;
    let mut changes = bert.changes();
    while !changes.next().await.is_leader {}
    println!("bert leads now, with token {}", bert.token().ok_or("he lost it again")?);
    let page = nodes[1].layer.log(&realm, "orders".parse()?)?.read(LogOffset(0)).await?;
    for entry in page.entries {
        println!("cleo reads entry {}: {}", entry.offset, String::from_utf8_lossy(&entry.entry));
    }
    Ok(())
}
