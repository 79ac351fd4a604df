//! Detects members joining, leaving and crashing, using only this crate and the transport.
//!
//! `cargo run -p macula-membership --example alone` runs three nodes on the loopback interface and exits
//! after a few seconds.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use macula_membership::{Event, EventError, EventReceiver, Member, Membership, Swim, SwimOptions, Tags};
use macula_proto::{Ed25519Verifier, Frame, NodeId, Service};
use macula_transport::{
    AddressBook, Identity, Inbound, LaneId, PeerEvent, QuicConfig, QuicRx, QuicTransport, QuicTx, Target,
    TokioClock, Transport,
};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

/// Routes inbound traffic to the membership layer. Each frame names its service, so other layers that share
/// the transport would be dispatched here too.
struct Route(Swim<QuicTransport>);

impl Inbound<QuicTransport> for Route {
    fn on_peer(&self, event: PeerEvent) {
        self.0.on_peer(&event);
    }

    fn on_datagram(&self, from: NodeId, frame: Frame) {
        if frame.kind().service() == Service::Membership {
            self.0.on_datagram(from, frame);
        }
    }

    async fn on_lane(&self, _from: NodeId, _lane: LaneId, _frame: Frame) {}

    async fn on_stream(&self, from: NodeId, first: Frame, tx: QuicTx, rx: QuicRx) {
        // Dropping an unhandled stream notifies the peer.
        if first.kind().service() == Service::Membership {
            self.0.on_stream(from, first, tx, rx).await;
        }
    }
}

/// A running node. Dropping it aborts its tasks, which looks like a crash to the other members.
struct Node {
    swim: Swim<QuicTransport>,
    _tasks: JoinSet<()>,
}

/// Starts a node on a free port and publishes `name` as a tag.
#[allow(clippy::disallowed_methods, reason = "the application supplies the random seed")]
fn start(name: &str) -> Result<Node, Box<dyn Error>> {
    let identity = Identity::generate();
    let key = Arc::new(identity.secret().clone());
    let config = QuicConfig::new(identity, "127.0.0.1:0".parse()?);
    let transport = QuicTransport::bind(config, Arc::new(AddressBook::new(1_000)))?;
    let options = SwimOptions { tags: Tags::from([("name".into(), name.into())]), ..SwimOptions::default() };
    let verifier = Arc::new(Ed25519Verifier);
    let clock = Arc::new(TokioClock::default());
    let (swim, driver) =
        Swim::with_options(transport.clone(), options, key, verifier, clock, rand::random())?;
    // Cancelling this token would shut both tasks down gracefully. Here they run until the node is dropped.
    let stop = CancellationToken::new();
    let mut tasks = JoinSet::new();
    tasks.spawn(driver.run(stop.clone()));
    let route = Route(swim.clone());
    tasks.spawn(async move { transport.serve(route, stop).await });
    Ok(Node { swim, _tasks: tasks })
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let anna = start("anna")?;
    let watching = tokio::spawn(print_until_one_is_dead(anna.swim.subscribe()));
    let seed = Target::Contact((*anna.swim.local().contact).clone());

    let bert = start("bert")?;
    let cleo = start("cleo")?;
    for newcomer in [&bert, &cleo] {
        let joined = newcomer.swim.join(vec![seed.clone()]).await?;
        println!("{} joins and knows {} members", name(&newcomer.swim.local()), joined.members);
    }
    println!("bert leaves");
    bert.swim.leave(Duration::from_secs(2)).await?;
    println!("cleo crashes");
    drop(cleo);

    watching.await??;
    println!("members now: {}", anna.swim.members().len());
    Ok(())
}

/// Prints membership events until a member is declared dead.
async fn print_until_one_is_dead(mut events: EventReceiver) -> Result<(), EventError> {
    loop {
        let event = events.recv().await?;
        println!("  anna sees: {} {}", name(event.member()), what(&event));
        if matches!(event, Event::Confirmed(_)) {
            return Ok(());
        }
    }
}

fn name(member: &Member) -> &str {
    member.tags.get("name").map_or("unnamed", String::as_str)
}

fn what(event: &Event) -> &'static str {
    match event {
        Event::Joined(_) => "joined",
        Event::Suspected(_) => "is suspected",
        Event::Refuted(_) => "refuted the suspicion",
        Event::Confirmed(_) => "is dead",
        Event::Left(_) => "left",
        _ => "was updated",
    }
}
