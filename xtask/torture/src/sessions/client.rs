//! MQTT clients that reconnect whenever a connection ends, and that drop or move their own connections.

use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use macula_gateway::testing::probe::{Connect, Probe};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use tokio::io::DuplexStream;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::history::{Event, Presence};
use super::plan::SessionFault;
use super::session::{Packet, Publish, SWITCH_TOPIC, Session};
use super::{Phase, World};

const CONNACK_TIMEOUT: Duration = Duration::from_secs(30);

/// Time without a packet after which a gateway is assumed to have nothing more to send.
const SILENCE: Duration = Duration::from_secs(4);

/// Maximum number of a publisher's incomplete exchanges.
const IN_FLIGHT_MAX: usize = 8;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    Publisher,
    /// Repeats one payload and one packet identifier at QoS 2.
    Switch,
    /// A member of a shared subscription.
    Worker,
    /// A late subscriber first connects during the faults.
    Subscriber {
        qos: u8,
        is_late: bool,
    },
    /// A mortal device loses power for good during the faults.
    Device {
        is_mortal: bool,
    },
}

#[derive(Clone, Copy)]
pub(super) struct Profile {
    pub(super) name: &'static str,
    role: Role,
    is_persistent: bool,
}

pub(super) const WORKERS: [&str; 2] = ["worker-a", "worker-b"];

pub(super) const PROFILES: [Profile; 13] = [
    Profile { name: "switch", role: Role::Switch, is_persistent: true },
    Profile { name: WORKERS[0], role: Role::Worker, is_persistent: true },
    Profile { name: WORKERS[1], role: Role::Worker, is_persistent: true },
    Profile { name: "pub-a", role: Role::Publisher, is_persistent: true },
    Profile { name: "pub-b", role: Role::Publisher, is_persistent: true },
    Profile { name: "sub-qos1", role: Role::Subscriber { qos: 1, is_late: false }, is_persistent: true },
    Profile { name: "sub-qos2", role: Role::Subscriber { qos: 2, is_late: false }, is_persistent: true },
    Profile { name: "sub-late", role: Role::Subscriber { qos: 2, is_late: true }, is_persistent: true },
    Profile { name: "sub-clean", role: Role::Subscriber { qos: 2, is_late: false }, is_persistent: false },
    Profile { name: "dev-a", role: Role::Device { is_mortal: false }, is_persistent: true },
    Profile { name: "dev-b", role: Role::Device { is_mortal: false }, is_persistent: false },
    Profile { name: "dev-c", role: Role::Device { is_mortal: true }, is_persistent: true },
    Profile { name: "dev-d", role: Role::Device { is_mortal: true }, is_persistent: false },
];

/// The reason why a client stopped using a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum End {
    ClosedByGateway,
    GatewayExited,
    Dropped,
    Moved,
    PoweredOff,
    RunOver,
}

/// A connection that a client left open when it moved.
struct HalfOpen {
    probe: Probe,
    gateway: usize,
    exited: CancellationToken,
}

pub(super) struct Client {
    world: Rc<World>,
    profile: Profile,
    level: u8,
    is_mobile: bool,
    rng: StdRng,
    session: Session,
    gateway: usize,
    /// The time at which a late subscriber starts or a mortal device stops.
    cue: Instant,
    next_burst: Instant,
    /// Number of connection attempts, which identifies the connection in a device's status.
    attempts: u32,
    half_open: Vec<HalfOpen>,
}

impl Client {
    pub(super) fn new(world: Rc<World>, profile: Profile, cue: Duration, seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let level: u8 = if profile.role == Role::Switch { 5 } else { rng.random_range(4..=5) };
        let mut gateways = world.cluster.running();
        // Each side of a scope's boundary has its own groups.
        gateways.retain(|it| profile.role != Role::Worker || world.cluster.topic_prefix(*it).is_empty());
        let gateway = *gateways.choose(&mut rng).expect("two gateways are running");
        let prefix =
            if profile.role == Role::Worker { "$share/jobs/" } else { world.cluster.topic_prefix(gateway) };
        let mut session = Session::new(profile.name, level, prefix.to_owned(), world.recorder.clone());
        // The first connection sends these.
        match profile.role {
            Role::Worker => _ = session.subscribe(0, 1),
            Role::Subscriber { qos, .. } => {
                let topics =
                    if world.faults.contains(&SessionFault::Subscribe) { 0..1 } else { 0..SWITCH_TOPIC };
                for topic in topics.chain((level == 5).then_some(SWITCH_TOPIC)) {
                    session.subscribe(topic, qos);
                }
            }
            _ => {}
        }
        let now = Instant::now();
        Self {
            world,
            profile,
            level,
            is_mobile: rng.random_bool(0.7),
            rng,
            session,
            gateway,
            cue: now + cue,
            next_burst: now,
            attempts: 0,
            half_open: Vec::new(),
        }
    }

    pub(super) async fn run(mut self) {
        if matches!(self.profile.role, Role::Subscriber { is_late: true, .. }) {
            sleep_until(self.cue).await;
        }
        let stop = self.world.stop.clone();
        while !stop.is_cancelled() {
            let Some((mut probe, exited)) = self.connect().await else {
                self.fail_over();
                sleep(self.millis(1..2_000)).await;
                continue;
            };
            let end = tokio::select! {
                biased;
                () = exited.cancelled() => End::GatewayExited,
                () = stop.cancelled() => End::RunOver,
                end = self.serve(&mut probe) => end,
            };
            if end == End::RunOver {
                return self.finish().await;
            }
            let stays_open = end == End::Moved && self.rng.random_bool(0.5);
            self.record(Event::Closed(format!(
                "{end:?}{}",
                if stays_open { ", left half-open" } else { "" }
            )));
            if stays_open {
                self.half_open.push(HalfOpen { probe, gateway: self.gateway, exited });
            } else {
                drop(probe);
            }
            match end {
                End::PoweredOff => return,
                End::Dropped => self.world.took_effect.borrow_mut().push(SessionFault::Drop),
                End::Moved => {
                    if self.change_gateway() {
                        self.world.took_effect.borrow_mut().push(SessionFault::Move);
                    }
                }
                _ => self.fail_over(),
            }
            let millis = match self.rng.random_range(0..10) {
                0 if self.world.phase.get() == Phase::Faults => 4_000..30_000,
                0..=3 => 20..4_000,
                _ => 1..20,
            };
            sleep(self.millis(millis)).await;
        }
        self.record(Event::Failure("is not connected at the end".to_owned()));
    }

    async fn connect(&mut self) -> Option<(Probe, CancellationToken)> {
        let gateway = self.gateway;
        let (stream, exited) = self.world.cluster.connect(gateway)?;
        self.record(Event::Connecting { gateway });
        self.attempts += 1;
        let gives_up = self.may_inject(SessionFault::Drop) && self.rng.random_bool(0.05);
        let limit = if gives_up { self.millis(0..5) } else { CONNACK_TIMEOUT };
        let outcome = tokio::select! {
            biased;
            () = exited.cancelled() => None,
            outcome = timeout(limit, self.handshake(stream)) => outcome.ok(),
        };
        let Some(probe) = outcome.filter(Probe::is_accepted) else {
            self.record(Event::Note(format!("was not accepted by g{gateway} within {limit:?}")));
            // The gateway may have started a new session, and the CONNACK that says so may be lost.
            self.session.doubt_subscriptions();
            return None;
        };
        let session = match (self.profile.is_persistent, probe.has_session()) {
            (false, _) => Presence::Clean,
            (true, false) => Presence::Absent,
            (true, true) => Presence::Present,
        };
        self.record(Event::Connected { gateway, session });
        Some((probe, exited))
    }

    async fn handshake(&self, stream: DuplexStream) -> Probe {
        let topic = status_topic(&self.world, self.gateway, self.profile.name);
        let offline = format!("offline {}", self.attempts);
        let connect = Connect {
            level: self.level,
            // Without a Keep Alive, only a takeover can end a half-open connection.
            keep_alive_secs: 0,
            will: matches!(self.profile.role, Role::Device { .. }).then_some(topic.as_str()),
            will_payload: &offline,
            will_retain: true,
            ..Connect::new(self.profile.name)
        };
        let connect = if self.profile.is_persistent { connect.persistent(u32::MAX) } else { connect };
        connect.to(stream).await
    }

    /// Uses a connection until it ends. The session stays consistent if this is cancelled.
    async fn serve(&mut self, probe: &mut Probe) -> End {
        let role = self.profile.role;
        let is_mortal = matches!(role, Role::Device { is_mortal: true });
        let mut packets = self.greeting(probe.has_session());
        let mut interrupt_at = Instant::now() + self.millis(1_000..40_000);
        loop {
            for packet in std::mem::take(&mut packets) {
                // If the connection is closed, the next read reports it.
                let _ = probe.try_send(packet.first, &packet.body).await;
                // Interruptions at random times would rarely fall inside an exchange.
                if self.rng.random_bool(0.01) {
                    interrupt_at = Instant::now() + self.millis(0..4);
                }
            }
            tokio::select! {
                biased;
                () = sleep_until(self.cue), if is_mortal => return End::PoweredOff,
                () = sleep_until(interrupt_at) => match self.interruption() {
                    Some(end) => return end,
                    None => interrupt_at = Instant::now() + self.millis(1_000..40_000),
                },
                () = sleep_until(self.next_burst) => packets = self.burst(),
                () = probe.readable() => {
                    let Some(packet) = probe.bytes().await else { return End::ClosedByGateway };
                    packets.extend(self.session.receive(&packet));
                    sleep(self.millis(0..3)).await;
                }
            }
        }
    }

    /// Returns the first packets of a connection.
    fn greeting(&mut self, has_session: bool) -> Vec<Packet> {
        let mut packets = self.session.resume(has_session);
        if let Role::Device { .. } = self.profile.role {
            let online = format!("online {}", self.attempts);
            self.record(Event::Note(format!("publishes {online:?}")));
            let topic = status_topic(&self.world, self.gateway, self.profile.name);
            packets.push(self.session.publish_retained(&topic, &online));
        }
        packets
    }

    /// Returns the next messages of a publisher, or the next change of a subscriber.
    fn burst(&mut self) -> Vec<Packet> {
        self.next_burst = Instant::now() + self.millis(100..4_000);
        if self.world.phase.get() == Phase::Drain {
            return Vec::new();
        }
        let may_change = self.may_inject(SessionFault::Subscribe);
        let Self { session, rng, .. } = self;
        match self.profile.role {
            Role::Publisher => {
                let count = IN_FLIGHT_MAX.saturating_sub(session.in_flight()).min(rng.random_range(1..=4));
                (0..count)
                    .map(|_| session.publish_next(rng.random_range(0..SWITCH_TOPIC), rng.random_range(1..=2)))
                    .collect()
            }
            Role::Switch if session.in_flight() == 0 => vec![session.publish_next(SWITCH_TOPIC, 2)],
            Role::Subscriber { qos, .. } if may_change => {
                let topic = rng.random_range(1..SWITCH_TOPIC);
                match rng.random_range(0..20) {
                    0 => vec![session.unsubscribe(topic)],
                    1..=4 => vec![session.subscribe(topic, qos)],
                    _ => Vec::new(),
                }
            }
            _ => Vec::new(),
        }
    }

    fn interruption(&mut self) -> Option<End> {
        match (self.may_inject(SessionFault::Drop), self.may_inject(SessionFault::Move)) {
            (false, false) => None,
            (true, false) => Some(End::Dropped),
            (false, true) => Some(End::Moved),
            (true, true) => Some(if self.rng.random_bool(0.5) { End::Dropped } else { End::Moved }),
        }
    }

    fn may_inject(&self, fault: SessionFault) -> bool {
        self.world.phase.get() == Phase::Faults
            && self.world.faults.contains(&fault)
            && (self.is_mobile || fault != SessionFault::Move)
    }

    /// Decides whether to try another gateway after a failure.
    fn fail_over(&mut self) {
        if self.may_inject(SessionFault::Move) && self.rng.random_bool(0.5) {
            self.change_gateway();
        }
    }

    /// Picks another running gateway, and returns whether there is one.
    fn change_gateway(&mut self) -> bool {
        let others = self.world.cluster.partners(self.gateway);
        let Some(&gateway) = others.choose(&mut self.rng) else { return false };
        self.gateway = gateway;
        true
    }

    /// Records the final state of a connected client.
    async fn finish(&mut self) {
        let in_flight = self.session.in_flight();
        if in_flight > 0 {
            self.record(Event::Failure(format!("has {in_flight} incomplete exchanges at the end")));
        }
        let mut open = 1;
        for HalfOpen { mut probe, gateway, exited } in std::mem::take(&mut self.half_open) {
            let closed = async { while probe.bytes().await.is_some() {} };
            if !exited.is_cancelled() && timeout(SILENCE, closed).await.is_err() {
                self.record(Event::Note(format!("still has an old connection to g{gateway}")));
                open += 1;
            }
        }
        self.record(Event::OpenConnections(open));
    }

    fn millis(&mut self, range: Range<u64>) -> Duration {
        Duration::from_millis(self.rng.random_range(range))
    }

    fn record(&self, event: Event) {
        self.world.recorder.record(self.profile.name, event);
    }
}

/// Records each device's retained status as a new client of `gateway` sees it.
pub(super) async fn read_statuses(world: &World, gateway: usize) {
    let Some((stream, _)) = world.cluster.connect(gateway) else { return };
    let id = format!("inspector-{gateway}");
    let mut probe = Connect::new(&id).to(stream).await;
    probe.subscribe(&status_topic(world, gateway, "#"), 0, 0, &mut Vec::new()).await;
    let devices: Vec<Profile> =
        PROFILES.into_iter().filter(|profile| matches!(profile.role, Role::Device { .. })).collect();
    let mut statuses = BTreeMap::new();
    while statuses.len() < devices.len() {
        let Ok(Some(packet)) = timeout(SILENCE, probe.bytes()).await else { break };
        statuses.extend(Publish::parse(&packet, 5).map(|publish| (publish.topic, publish.payload)));
    }
    for device in devices {
        let payload = statuses.remove(&status_topic(world, gateway, device.name));
        world.recorder.record(device.name, Event::Status { gateway, payload });
    }
}

fn status_topic(world: &World, gateway: usize, device: &str) -> String {
    format!("{}status/{device}", world.cluster.topic_prefix(gateway))
}
