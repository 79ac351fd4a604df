//! Publishers, and consumers that stay away for long enough to fill their backlogs.

use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use macula::coordination::LogOffset;
use macula::pubsub::durable::{Delivery, DurableSubscription, WhenFull};
use macula::pubsub::{MissReason, Missed, SubscribeOptions};
use macula::{Error, Node};
use macula_gateway::testing::probe::{Connect, Probe, block, text};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep};

use super::accounts::{Destination, Kind, Machine, Outcome, Sent};
use super::{Phase, World};
use crate::sessions::session::{FAILURE, PUBACK, PUBLISH, Publish};

/// Size of a payload. Sixteen fill the smallest possible backlog.
const PAYLOAD_BYTES: usize = 4_000;
const BACKLOG_BYTES_MAX: u64 = 64 * 1024;

const PUBLISH_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(super) const ALL_TOPICS: &str = "data.#";
pub(super) const STRICT_TOPIC: &str = "data.strict";
const OTHER_TOPIC: &str = "data.other";

/// Publishes numbered messages on a machine, one at a time. Every other gateway's publisher uses MQTT.
pub(super) async fn publish(world: Rc<World>, machine: Machine, seed: u64) {
    let mut rng = StdRng::seed_from_u64(seed);
    loop {
        sleep(millis(&mut rng, 200..3_000)).await;
        let phase = world.phase.get();
        let is_active = matches!(phase, Phase::Faults | Phase::Final) && !world.is_paused.get();
        let Some((node, exited)) = world.node(machine).filter(|_| is_active) else { continue };
        let is_strict = rng.random_bool(0.4);
        let is_final = phase == Phase::Final;
        let may_be_refused = !is_final && (is_strict || world.has_scrap.get());
        let number = world.accounts.borrow().sent.len();
        let sent =
            Sent { publisher: machine, is_strict, may_be_refused, is_final, outcome: Outcome::Unknown };
        world.accounts.borrow_mut().sent.push(sent);

        let topic = if is_strict { STRICT_TOPIC } else { OTHER_TOPIC };
        let payload = format!("{number:<PAYLOAD_BYTES$}");
        let sending = async {
            match machine {
                Machine::Gateway(index) if index % 2 == 1 => {
                    publish_mqtt(&world, index, topic, &payload).await
                }
                _ => publish_directly(&node, topic, payload).await,
            }
        };
        let outcome = exited.run_until_cancelled(sending).await.unwrap_or(Outcome::Unknown);
        // A node that is shutting down may refuse any message.
        if outcome == Outcome::Acknowledged || world.node(machine).is_some() {
            world.accounts.borrow_mut().sent[number].outcome = outcome;
        }
    }
}

async fn publish_directly(node: &Node, topic: &str, payload: String) -> Outcome {
    let message = macula::Publish::new(topic, payload).expect("the topic is valid");
    // A gateway that has just become unreachable also misses the live copy, and the result then gives that reason.
    let is_stored = |missed: &Missed| {
        matches!(missed.reason, MissReason::InOutbox | MissReason::Silent | MissReason::Unreachable)
    };
    match node.publish_acknowledged(message, PUBLISH_TIMEOUT).await {
        Ok(acknowledged) if acknowledged.missed.iter().all(is_stored) => Outcome::Acknowledged,
        Ok(acknowledged) => Outcome::Refused(format!("{acknowledged:?}")),
        Err(error) => Outcome::Refused(error.to_string()),
    }
}

async fn publish_mqtt(world: &World, gateway: usize, topic: &str, payload: &str) -> Outcome {
    let Some((stream, _)) = world.cluster.connect(gateway) else { return Outcome::Unknown };
    let mut probe = Connect::new(&format!("sensor-{gateway}")).to(stream).await;
    let body = [text(&topic.replace('.', "/")), vec![0, 1], block(5, &[]), payload.into()].concat();
    // If the connection is closed, the read reports it.
    let _ = probe.try_send(PUBLISH | 0b10, &body).await;
    match probe.bytes().await.as_deref() {
        Some([PUBACK, _, 0, 1, reason @ ..]) if reason.first().is_none_or(|it| *it < FAILURE) => {
            Outcome::Acknowledged
        }
        packet => Outcome::Refused(packet.unwrap_or(b"closed").escape_ascii().to_string()),
    }
}

/// Subscribes on `host`, and starts the destination's consumer.
pub(super) async fn start_destination(world: &Rc<World>, destination: Destination, host: Machine, seed: u64) {
    let Destination { name, kind, .. } = destination;
    let (node, _) = world.node(host).expect("the host is running");
    match (kind, host) {
        (Kind::Session, Machine::Gateway(index)) => {
            let (stream, _) = world.cluster.connect(index).expect("the host is running");
            assert_eq!(persistent(name).to(stream).await.try_subscribe("data/#").await, 1);
        }
        (Kind::Capture, _) => {
            let log = node.log(name).expect("the name is valid");
            log.capture(STRICT_TOPIC).await.expect("the capture should start");
        }
        _ => drop(attach(&node, destination).await.expect("the subscription should be created")),
    }
    world.note(&format!("{name} subscribes at {host:?}"));
    if kind != Kind::Session {
        world.hosts.borrow_mut().insert(name, host);
    }
    if kind != Kind::Capture {
        spawn_local(consume(world.clone(), destination, StdRng::seed_from_u64(seed)));
    }
}

/// Alternates between absence and consumption during the faults, and consumes without a break afterwards.
async fn consume(world: Rc<World>, destination: Destination, mut rng: StdRng) {
    loop {
        wait_during_faults(&world, millis(&mut rng, 0..destination.absence_secs_max * 1_000)).await;
        let stay = millis(&mut rng, 20..20_000);
        let leaving = async {
            wait_during_faults(&world, stay).await;
            if world.phase.get() > Phase::Faults {
                std::future::pending::<()>().await;
            }
        };
        match destination.kind {
            Kind::Session => visit_session(&world, destination.name, leaving, &mut rng).await,
            _ => visit_subscription(&world, destination, leaving).await,
        }
    }
}

/// Waits for `duration`, or until the faults have ended.
async fn wait_during_faults(world: &World, duration: Duration) {
    let until = Instant::now() + duration;
    loop {
        sleep(POLL_INTERVAL.min(duration)).await;
        if Instant::now() >= until || world.phase.get() > Phase::Faults {
            return;
        }
    }
}

/// Resumes a session on any gateway, and acknowledges its messages until `leaving` completes.
async fn visit_session(
    world: &World,
    name: &'static str,
    leaving: impl Future<Output = ()>,
    rng: &mut StdRng,
) {
    let Some(&gateway) = world.cluster.running().choose(rng) else { return };
    let Some((stream, exited)) = world.cluster.connect(gateway).filter(|_| !world.is_unsettled.get()) else {
        return;
    };
    let Some(mut probe) = exited.run_until_cancelled(persistent(name).to(stream)).await else { return };
    if !probe.is_accepted() {
        return;
    }
    if !probe.has_session() {
        return world.fail(format!("{name} has no session at g{gateway}"));
    }
    world.note(&format!("{name} connects to g{gateway}"));
    tokio::select! {
        biased;
        () = exited.cancelled() => {}
        () = leaving => {}
        () = read_session(world, name, &mut probe) => {}
    }
    world.note(&format!("{name} disconnects"));
}

async fn read_session(world: &World, name: &'static str, probe: &mut Probe) {
    while let Some(publish) = probe.bytes().await.and_then(|packet| Publish::parse(&packet, 5)) {
        receive(world, name, publish.payload.as_bytes());
        // If the connection is closed, the next read reports it.
        let _ = probe.try_send(PUBACK, &publish.packet_id.to_be_bytes()).await;
    }
}

async fn visit_subscription(world: &World, destination: Destination, leaving: impl Future<Output = ()>) {
    let name = destination.name;
    let host = world.hosts.borrow().get(name).copied();
    let Some((node, exited)) = host.and_then(|host| world.node(host)) else { return };
    let reading = async {
        let Ok(mut subscription) = attach(&node, destination).await else { return };
        while let Ok(delivery) = subscription.recv().await {
            match delivery {
                Delivery::Message(message) => receive(world, name, &message.payload),
                Delivery::Gap(gap) => {
                    world.accounts.borrow_mut().of(name).gaps += gap.messages;
                    *world.gaps_seen.borrow_mut().entry((node.node_id(), name)).or_default() += gap.messages;
                }
            }
        }
    };
    tokio::select! {
        biased;
        () = exited.cancelled() => {}
        () = leaving => {}
        () = reading => {}
    }
}

pub(super) async fn read_capture(world: &World, name: &'static str) -> Result<(), Error> {
    let log = world.edge.log(name)?;
    let mut next = LogOffset(0);
    loop {
        let entries = log.read(next).await?.entries;
        let Some(last) = entries.last() else { break };
        next = LogOffset(last.offset.0 + 1);
        for entry in &entries {
            receive(world, name, &entry.message().map(|it| it.payload).unwrap_or_default());
        }
    }
    let missed = log.capture_info().await?.map_or(0, |info| info.missed);
    world.accounts.borrow_mut().of(name).gaps += missed;
    Ok(())
}

async fn attach(node: &Node, destination: Destination) -> Result<DurableSubscription, Error> {
    match destination.kind.refuses() {
        true => subscribe(node, destination.name, STRICT_TOPIC, WhenFull::Refuse).await,
        false => subscribe(node, destination.name, ALL_TOPICS, WhenFull::DropOldest).await,
    }
}

/// Attaches to a named subscription with the smallest possible backlog.
pub(super) async fn subscribe(
    node: &Node,
    name: &str,
    pattern: &str,
    when_full: WhenFull,
) -> Result<DurableSubscription, Error> {
    let options = SubscribeOptions::default().durable(name)?;
    let options = options.when_full(when_full).backlog_bytes_max(BACKLOG_BYTES_MAX);
    node.subscribe_durable(node.realm(), pattern, options).await
}

fn receive(world: &World, name: &'static str, payload: &[u8]) {
    let number = str::from_utf8(payload).ok().and_then(|text| text.trim_end().parse().ok());
    match number.filter(|number| *number < world.accounts.borrow().sent.len()) {
        Some(number) => world.accounts.borrow_mut().of(name).received.push(number),
        None => world.fail(format!("{name} got a message that was never sent")),
    }
}

fn persistent(name: &str) -> Connect<'_> {
    Connect { keep_alive_secs: 0, ..Connect::new(name) }.persistent(u32::MAX)
}

pub(super) fn millis(rng: &mut StdRng, range: Range<u64>) -> Duration {
    Duration::from_millis(rng.random_range(range))
}
