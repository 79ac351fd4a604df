//! Publish/subscribe between two nodes over QUIC, using only this crate, the transport and an in-memory directory.
//!
//! Run it with `cargo run -p macula-pubsub --example pubsub_alone`. Nodes in different processes need a shared
//! directory, such as the Kademlia of `macula-dht`.

#![expect(clippy::disallowed_methods, reason = "the program supplies the layer's randomness")]

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use macula_dht::{MemoryDirectory, MemoryDirectoryNetwork};
use macula_proto::{AllowAll, Frame, NodeId, Realm, Unwatched};
use macula_pubsub::{Payload, PubSub, PubSubConfig, SubscribeOptions};
use macula_transport::{
    AddressBook, Identity, Inbound, LaneId, LaneMemory, PeerEvent, QuicConfig, QuicRx, QuicTransport, QuicTx,
    TokioClock, Transport,
};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

type Layer = PubSub<QuicTransport, MemoryDirectory>;

/// Routes the frames of lanes to the layer.
struct Route(Layer);

impl Inbound<QuicTransport> for Route {
    fn on_peer(&self, _event: PeerEvent) {}

    fn on_datagram(&self, _from: NodeId, _frame: Frame) {}

    async fn on_lane(&self, from: NodeId, _lane: LaneId, frame: Frame) {
        self.0.on_lane_frame(from, frame).await;
    }

    async fn on_lane_with(&self, from: NodeId, _lane: LaneId, frame: Frame, memory: &mut LaneMemory) {
        self.0.on_lane_frame_with(from, frame, memory).await;
    }

    async fn on_stream(&self, _from: NodeId, _first: Frame, _tx: QuicTx, _rx: QuicRx) {}
}

fn start(records: &MemoryDirectoryNetwork) -> Result<Layer, Box<dyn Error>> {
    let config = QuicConfig::new(Identity::generate(), "127.0.0.1:0".parse()?);
    let transport = QuicTransport::bind(config, Arc::new(AddressBook::new(1_000)))?;
    let layer = PubSub::new(
        transport.clone(),
        records.directory_of(transport.local()),
        Arc::new(AllowAll),
        Arc::new(Unwatched),
        Arc::new(TokioClock::default()),
        rand::random(),
        PubSubConfig::default(),
    );
    let route = Route(layer.clone());
    tokio::spawn(async move { transport.serve(route, CancellationToken::new()).await });
    let running = layer.clone();
    tokio::spawn(async move { running.run(CancellationToken::new()).await });
    Ok(layer)
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let records = MemoryDirectoryNetwork::default();
    let realm = Realm::default();
    let display = start(&records)?;
    let sensor = start(&records)?;

    let mut rooms = display.subscribe(&realm, "home.*".parse()?, SubscribeOptions::default()).await?;
    let receiving = tokio::spawn(async move { rooms.recv().await });
    sensor.publish(&realm, &"home.kitchen".parse()?, Payload::new("21.5")).await?;
    let message = timeout(Duration::from_secs(60), receiving).await??.ok_or("the display has stopped")?;
    println!("{}: {:?}", message.topic, message.payload);
    assert_eq!(message.payload, "21.5");
    Ok(())
}

#[test]
fn waiting_subscriber_gets_the_message() -> Result<(), Box<dyn Error>> {
    main()
}
