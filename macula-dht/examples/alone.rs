//! Announces a record on one node and finds it from another, using only this crate and the transport.
//!
//! `cargo run -p macula-dht --example dht_alone` runs three nodes on the loopback interface and then exits.

use std::error::Error;
use std::sync::Arc;

use macula_dht::{Directory, Kademlia, KademliaConfig};
use macula_proto::{AllowAll, Ed25519Verifier, Frame, Key, NodeId, Realm, Service};
use macula_transport::{
    AddressBook, Identity, Inbound, LaneId, PeerEvent, QuicConfig, QuicRx, QuicTransport, QuicTx, Target,
    TokioClock, Transport,
};
use tokio_util::sync::CancellationToken;

/// Routes inbound traffic to the directory. Each frame names its service, so other layers that share the
/// transport would be dispatched here too.
struct Route(Kademlia<QuicTransport>);

impl Inbound<QuicTransport> for Route {
    fn on_peer(&self, event: PeerEvent) {
        if let PeerEvent::Up(peer) = event {
            self.0.peer_up(&peer);
        }
    }

    fn on_datagram(&self, _from: NodeId, _frame: Frame) {}

    async fn on_lane(&self, _from: NodeId, _lane: LaneId, _frame: Frame) {}

    async fn on_stream(&self, from: NodeId, first: Frame, tx: QuicTx, rx: QuicRx) {
        // Dropping an unhandled stream notifies the peer.
        if first.kind().service() == Service::Directory {
            self.0.on_stream(from, first, tx, rx).await;
        }
    }
}

/// Starts a node with an empty routing table on a free port.
#[allow(clippy::disallowed_methods, reason = "the application supplies the random seed")]
fn start() -> Result<(QuicTransport, Kademlia<QuicTransport>), Box<dyn Error>> {
    let identity = Identity::generate();
    let key = Arc::new(identity.secret().clone());
    let config = QuicConfig::new(identity, "127.0.0.1:0".parse()?);
    let transport = QuicTransport::bind(config, Arc::new(AddressBook::new(1_000)))?;
    let (directory, driver) = Kademlia::new(
        transport.clone(),
        KademliaConfig::default(),
        key,
        Arc::new(Ed25519Verifier),
        Arc::new(TokioClock::default()),
        Arc::new(AllowAll),
        rand::random(),
    );
    // Cancelling this token would shut both tasks down gracefully. Here they run until the program exits.
    let stop = CancellationToken::new();
    tokio::spawn(driver.run(stop.clone()));
    let serving = transport.clone();
    let route = Route(directory.clone());
    tokio::spawn(async move { serving.serve(route, stop).await });
    Ok((transport, directory))
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let (seed, _first) = start()?;
    let seed = Target::Addr(seed.local_addr());

    let (_, lamp) = start()?;
    lamp.bootstrap(vec![seed.clone()]).await?;
    let key = Key::derive("example", &Realm::default(), "lamps");
    let announced = lamp.announce(key, "in the kitchen".into()).await?;
    println!("the lamp announced itself: {} nodes hold its record", announced.holders);

    // The switch starts after the announcement and only knows the seed's address.
    let (_, switch) = start()?;
    println!("the switch starts and knows {} nodes", switch.routing_table().await?.len());
    println!("the switch joined and knows {} nodes", switch.bootstrap(vec![seed]).await?);
    let found = switch.find(key).await?;
    for record in &found.records {
        println!("the switch found: {}", String::from_utf8_lossy(&record.value));
    }
    Ok(())
}
