//! A counter that two nodes change concurrently, using only this crate and the transport.
//!
//! Run it with `cargo run -p macula-state --example state_alone`.

#![expect(clippy::disallowed_methods, reason = "the program supplies the layer's randomness")]

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use macula_proto::{AllowAll, Frame, NodeId, Realm};
use macula_state::{
    Edit, Kind, ObjectId, ReplicaNode, SharedState, StateConfig, StateEnvironment, StatePeers, StateStore,
    View,
};
use macula_transport::{
    AddressBook, Identity, Inbound, LaneId, PeerEvent, QuicConfig, QuicRx, QuicTransport, QuicTx, TokioClock,
    Transport,
};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

type Layer = SharedState<QuicTransport>;

/// Routes the transport's events to the layer.
struct Route(Layer);

impl Inbound<QuicTransport> for Route {
    fn on_peer(&self, event: PeerEvent) {
        self.0.on_peer(&event);
    }

    fn on_datagram(&self, _from: NodeId, _frame: Frame) {}

    async fn on_lane(&self, from: NodeId, _lane: LaneId, frame: Frame) {
        if self.0.on_frame(from, &frame) {
            tokio::task::yield_now().await;
        }
    }

    async fn on_stream(&self, from: NodeId, first: Frame, tx: QuicTx, rx: QuicRx) {
        self.0.on_stream(from, first, tx, rx).await;
    }
}

/// A fixed list of replicas that never restart. A real deployment would use a membership layer.
struct Replicas([NodeId; 2]);

impl StatePeers for Replicas {
    fn keepers(&self, _realm: &Realm) -> Vec<(ReplicaNode, u64)> {
        self.0.map(|node| (ReplicaNode { node, is_durable: false }, 1)).into()
    }
}

fn bind(book: &Arc<AddressBook>) -> Result<QuicTransport, Box<dyn Error>> {
    let config = QuicConfig::new(Identity::generate(), "127.0.0.1:0".parse()?);
    let transport = QuicTransport::bind(config, book.clone())?;
    book.learn(&transport.local());
    Ok(transport)
}

/// Starts a node with an in-memory store. `StateStore::at` keeps the objects in a file.
fn start(transport: QuicTransport, peers: Arc<Replicas>) -> Layer {
    let environment = StateEnvironment {
        transport: transport.clone(),
        store: StateStore::in_memory(),
        peers,
        clock: Arc::new(TokioClock::default()),
        gate: Arc::new(AllowAll),
        seed: rand::random(),
    };
    let layer = SharedState::new(environment, [Realm::default()], &StateConfig::default());
    let route = Route(layer.clone());
    tokio::spawn(async move { transport.serve(route, CancellationToken::new()).await });
    let running = layer.clone();
    tokio::spawn(async move { running.run(CancellationToken::new()).await });
    layer
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let book = Arc::new(AddressBook::new(1_000));
    let transports = [bind(&book)?, bind(&book)?];
    let replicas = Arc::new(Replicas(transports.each_ref().map(|transport| transport.local().id)));
    let [front_door, back_door] = transports.map(|transport| start(transport, replicas.clone()));

    let id = ObjectId { name: "visits".parse()?, kind: Kind::Counter };
    let front = front_door.open(&Realm::default(), id.clone()).await?;
    let back = back_door.open(&Realm::default(), id).await?;
    front.edit(Edit::Count(2), 0).await?;
    back.edit(Edit::Count(3), 0).await?;
    for counter in [front, back] {
        let mut changes = counter.changes();
        while counter.view(&[]) != View::Counter(5) {
            timeout(Duration::from_secs(60), changes.changed()).await??;
        }
    }
    println!("both nodes have counted 5 visits");
    Ok(())
}

#[test]
fn replicas_converge() -> Result<(), Box<dyn Error>> {
    main()
}
