//! An election and a log that outlive their leader, with no more of Macula than this crate and the transport.
//!
//! `cargo run -p macula-platform --example platform_alone` runs three nodes on the loopback and ends by itself after some
//! seconds.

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

/// Hands what arrives to the layer. Another layer on the same transport gets its frames here as well: each frame says
/// which service it is for.
struct Route(Layer);

impl Inbound<QuicTransport> for Route {
    fn on_peer(&self, _event: PeerEvent) {}

    fn on_datagram(&self, _from: NodeId, _frame: Frame) {}

    async fn on_lane(&self, _from: NodeId, _lane: LaneId, _frame: Frame) {}

    async fn on_stream(&self, from: NodeId, first: Frame, tx: QuicTx, rx: QuicRx) {
        // A stream that nobody takes is dropped, which tells the peer so.
        if first.kind().service() == Service::Platform {
            self.0.on_stream(from, first, tx, rx).await;
        }
    }
}

/// Who is connected is around: a membership layer would know better.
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

/// A running node. Dropped, it is dead: its tasks end at once, without a goodbye.
struct Node {
    name: &'static str,
    transport: QuicTransport,
    layer: Layer,
    _tasks: JoinSet<()>,
}

/// Starts a node on a free port. What it keeps is gone with it: for more, open a `RedbStore` on a file.
#[allow(clippy::disallowed_methods, reason = "the library takes randomness as a seed: here it is drawn")]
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
    // Cancelling it would end both tasks in order. Here they go on until the node is dropped.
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

/// Until all three know that they vote, the group cannot do without its founder.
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
        let standing = node.layer.election(&realm, "matchmaking".parse()?)?.campaign(Bytes::new()).await?;
        println!("{} stands for election: {standing:?}", node.name);
        let offset = node.layer.log(&realm, "orders".parse()?)?.append(node.name).await?;
        println!("{} appended entry {offset}", node.name);
    }
    while !nodes.iter().all(is_voter_of_three) {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }

    println!("anna, who founded the group and leads the election, dies without a word");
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
