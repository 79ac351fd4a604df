//! A durable subscription that gets a message from before its consumer attached, using only this crate and the transport.
//!
//! Run it with `cargo run -p macula-stream --example stream_alone`.

use std::error::Error;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use macula_proto::{AllowAll, Ed25519Verifier, Frame, NodeId, Realm, Unwatched};
use macula_pubsub::{Payload, SubscribeOptions};
use macula_stream::{Delivery, Durable, DurableConfig, Environment, Outgoing, Storage};
use macula_transport::{
    AddressBook, Identity, Inbound, LaneId, PeerEvent, QuicConfig, QuicRx, QuicTransport, QuicTx, Target,
    TokioClock, Transport,
};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

const TIMEOUT: Duration = Duration::from_secs(60);

type Layer = Durable<QuicTransport>;

/// Routes the transport's events to the layer.
struct Route(Layer);

impl Inbound<QuicTransport> for Route {
    fn on_peer(&self, event: PeerEvent) {
        self.0.on_peer(&event);
    }

    fn on_datagram(&self, _from: NodeId, _frame: Frame) {}

    async fn on_lane(&self, _from: NodeId, _lane: LaneId, _frame: Frame) {}

    async fn on_stream(&self, from: NodeId, first: Frame, tx: QuicTx, rx: QuicRx) {
        self.0.on_stream(from, first, tx, rx).await;
    }
}

fn start(directory: PathBuf) -> Result<(Layer, QuicTransport), Box<dyn Error>> {
    let identity = Identity::generate();
    let environment = Environment {
        signer: identity.signer(),
        verifier: Arc::new(Ed25519Verifier),
        clock: Arc::new(TokioClock::default()),
        gate: Arc::new(AllowAll),
        liveness: Arc::new(Unwatched),
    };
    let quic = QuicConfig::new(identity, "127.0.0.1:0".parse()?);
    let transport = QuicTransport::bind(quic, Arc::new(AddressBook::new(1_000)))?;
    let mut config = DurableConfig::default();
    config.storage = Storage::Directory(directory);
    let layer = Durable::open(transport.clone(), config, environment)?;

    let route = Route(layer.clone());
    let serving = transport.clone();
    tokio::spawn(async move { serving.serve(route, CancellationToken::new()).await });
    let running = layer.clone();
    tokio::spawn(async move { running.run(CancellationToken::new()).await });
    Ok((layer, transport))
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let data = tempfile::tempdir()?;
    let realm = Realm::default();
    let options = SubscribeOptions::default().durable("archive")?.explicit_ack();
    let (server, server_transport) = start(data.path().join("server"))?;
    drop(server.subscribe(&realm, "meter.#".parse()?, options.clone()).await?);

    let (meter, meter_transport) = start(data.path().join("meter"))?;
    meter_transport.connect(Target::Contact(server_transport.local())).await?;
    // Gossip would also bring the subscription, but only after this reading.
    meter.learn_from(server_transport.local().id).await;
    let reading = Outgoing {
        realm: &realm,
        topic: &"meter.kitchen".parse()?,
        payload: &Payload::new("21.5"),
        is_retained: false,
        is_acknowledged: true,
        exemption: None,
    };
    meter.record(reading)?.ok_or("the meter knows no subscription")?.stored(TIMEOUT).await?;

    let mut archive = server.subscribe(&realm, "meter.#".parse()?, options).await?;
    let Delivery::Message(mut message) = timeout(TIMEOUT, archive.recv()).await?? else {
        return Err("the reading was dropped".into());
    };
    println!("{}: {:?}", message.topic, message.payload);
    assert_eq!(message.payload, "21.5");
    message.acknowledge();
    archive.commit().await?;
    Ok(())
}

#[test]
fn absent_consumer_gets_the_message() -> Result<(), Box<dyn Error>> {
    main()
}
