//! The schedule of gateway and network faults. Clients inject their own faults.

use std::time::Duration;

use clap::ValueEnum;
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use tokio::time::{Instant, sleep};

use super::World;
use super::history::{Cause, Event, MESH, now};
use crate::faults::Fault;
use crate::report::name;
use crate::simulated::network;

/// Extra run time while some kind of fault has not taken effect yet.
const EXTRA_TIME: Duration = Duration::from_secs(180);

/// Time allowed for the gateways to find each other without faults.
const HEAL_TIMEOUT: Duration = Duration::from_secs(120);

/// Time for which an outage still counts after the mesh looks whole, while connections are reestablished.
const RECONNECT_GRACE: Duration = Duration::from_secs(3);

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A kind of fault. A fault of a gateway or its links takes effect if that gateway is serving a client.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(super) enum SessionFault {
    /// One or two gateways are killed and later restarted
    Kill,
    /// A gateway shuts down gracefully and is later restarted
    Restart,
    /// One or two gateways are partitioned from the others
    Partition,
    /// One or two gateways can receive but not send, or the other way round
    OneWay,
    /// A gateway's mesh traffic is held back, while its timers and clients keep running
    Pause,
    /// The whole network delays, loses and reorders packets
    Late,
    /// A gateway joins while the clients are running
    Join,
    /// A client's connection drops
    Drop,
    /// A client moves to another gateway, and may leave its old connection open
    Move,
}

impl SessionFault {
    const fn of_network(self) -> Option<Fault> {
        match self {
            Self::Partition => Some(Fault::Partition),
            Self::OneWay => Some(Fault::OneWay),
            Self::Pause => Some(Fault::Stop),
            Self::Late => Some(Fault::Late),
            Self::Kill | Self::Restart | Self::Join | Self::Drop | Self::Move => None,
        }
    }

    /// Returns whether the fault is injected and repaired in rounds.
    const fn is_scheduled(self) -> bool {
        !matches!(self, Self::Join | Self::Drop | Self::Move)
    }
}

/// Injects rounds of one or two overlapping faults for at least `duration`, and repairs them all.
pub(super) async fn inject(world: &World, duration: Duration, rng: &mut StdRng) {
    let until = Instant::now() + duration;
    let join_at = Instant::now() + duration.mul_f64(rng.random_range(0.0..0.5));
    let is_missing = |fault: &SessionFault| !world.took_effect.borrow().contains(fault);
    let mut deck: Vec<SessionFault> = Vec::new();
    while Instant::now() < until
        || (world.faults.iter().any(is_missing) && Instant::now() < until + EXTRA_TIME)
    {
        if world.faults.contains(&SessionFault::Join)
            && is_missing(&SessionFault::Join)
            && Instant::now() >= join_at
        {
            join(world).await;
            observe(world, Duration::from_millis(rng.random_range(0..4_000))).await;
        }
        if deck.is_empty() {
            deck.extend(world.faults.iter().copied().filter(|fault| fault.is_scheduled()));
            deck.shuffle(rng);
        }
        let count = if rng.random_bool(0.3) { 2 } else { 1 };
        let mut begun = Vec::new();
        for fault in deck.split_off(deck.len().saturating_sub(count)) {
            begun.push((fault, begin(world, fault, rng).await));
            // Long faults outlast failure detection.
            let millis = if rng.random_bool(0.4) { 12_000..35_000 } else { 50..5_000 };
            sleep(Duration::from_millis(rng.random_range(millis))).await;
        }
        for (fault, victims) in begun {
            end(world, fault, &victims).await;
        }
        observe(world, Duration::from_millis(rng.random_range(500..10_000))).await;
    }
}

/// Waits until the gateways have found each other, and records a failure if they do not.
pub(super) async fn wait_until_whole(world: &World) {
    let deadline = Instant::now() + HEAL_TIMEOUT;
    loop {
        observe(world, POLL_INTERVAL).await;
        if world.cluster.is_whole() {
            return;
        }
        if Instant::now() >= deadline {
            world.recorder.record(MESH, Event::Failure("the gateways did not find each other".to_owned()));
            return;
        }
    }
}

/// Waits for `duration` while no fault is active, and ends the recorded outages once the mesh is whole.
async fn observe(world: &World, duration: Duration) {
    let until = Instant::now() + duration;
    while Instant::now() < until {
        sleep(POLL_INTERVAL).await;
        if world.cluster.is_whole() && world.recorder.end_outages(now() + RECONNECT_GRACE) {
            note(world, "is whole".to_owned());
        }
    }
}

async fn join(world: &World) {
    let gateway = world.cluster.size() - 1;
    world.recorder.begin_outage(vec![gateway], Cause::Join);
    let id = world.cluster.start(gateway).await;
    note(world, format!("g{gateway} joins as {id}"));
    world.took_effect.borrow_mut().push(SessionFault::Join);
}

/// Injects `fault` at a gateway that has clients, if there is one, and returns the victims.
async fn begin(world: &World, fault: SessionFault, rng: &mut StdRng) -> Vec<usize> {
    let cluster = &world.cluster;
    let running = cluster.running();
    let mut busy = world.recorder.busy_gateways();
    busy.retain(|gateway| running.contains(gateway));
    let Some(&first) = busy.choose(rng).or(running.first()) else { return Vec::new() };
    let mut victims = vec![first];
    let allows_two = matches!(fault, SessionFault::Kill | SessionFault::Partition | SessionFault::OneWay);
    if allows_two && running.len() > 2 && rng.random_bool(0.3) {
        victims.extend(running.choose(rng).copied().filter(|second| *second != first));
    }
    note(world, format!("{} begins at gateways {victims:?}", name(&fault)));
    if !busy.is_empty() {
        world.took_effect.borrow_mut().push(fault);
    }

    if let Some(network_fault) = fault.of_network() {
        let side = cluster.ids(|gateway| victims.contains(&gateway));
        let others = cluster.ids(|gateway| !victims.contains(&gateway));
        network::begin(cluster.network(), network_fault, &side, &others, rng);
        if fault != SessionFault::Late {
            world.recorder.begin_outage(victims.clone(), Cause::Network);
        }
        return victims;
    }
    for &victim in &victims {
        world.recorder.begin_outage(vec![victim], Cause::Down);
        if fault == SessionFault::Kill {
            cluster.kill(victim).await;
        } else {
            cluster.shut_down(victim).await;
        }
    }
    victims
}

async fn end(world: &World, fault: SessionFault, victims: &[usize]) {
    let cluster = &world.cluster;
    note(world, format!("{} ends at gateways {victims:?}", name(&fault)));
    if let Some(network_fault) = fault.of_network() {
        network::end(cluster.network(), network_fault, &cluster.ids(|gateway| victims.contains(&gateway)));
        return;
    }
    for &victim in victims {
        cluster.start(victim).await;
    }
}

fn note(world: &World, text: String) {
    world.recorder.record(MESH, Event::Note(text));
}
