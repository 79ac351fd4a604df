//! One node announces, another finds, with no more of Macula than this crate and the transport.
//!
//! `cargo run -p macula-dht --example dht_alone` runs three nodes on the loopback and ends by itself.

use std::error::Error;
use std::sync::Arc;

use macula_dht::{Directory, Kademlia, KademliaConfig};
use macula_proto::{AllowAll, Ed25519Verifier, Frame, Key, NodeId, Realm, Service};
use macula_transport::{
    AddressBook, Identity, Inbound, LaneId, PeerEvent, QuicConfig, QuicRx, QuicTransport, QuicTx, Target,
    TokioClock, Transport,
};
use tokio_util::sync::CancellationToken;

/// Hands what arrives to the directory. Another layer on the same transport gets its frames here as well: each frame says
/// which service it is for.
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
        // A stream that nobody takes is dropped, which tells the peer so.
        if first.kind().service() == Service::Directory {
            self.0.on_stream(from, first, tx, rx).await;
        }
    }
}

/// Starts a node on a free port. It knows nobody yet.
#[allow(clippy::disallowed_methods, reason = "the library takes randomness as a seed: here it is drawn")]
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
    // Cancelling it would end both tasks in order. Here they go on until the program ends.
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

    // The switch came too late to hear that, and knows one address: not the lamp's.
    let (_, switch) = start()?;
    println!("the switch starts and knows {} nodes", switch.routing_table().await?.len());
    println!("the switch joined and knows {} nodes", switch.bootstrap(vec![seed]).await?);
    let found = switch.find(key).await?;
    for record in &found.records {
        println!("the switch found: {}", String::from_utf8_lossy(&record.value));
    }
    Ok(())
}
