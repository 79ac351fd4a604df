//! The MQTT 5 clients of the sites and the server. Each has a persistent session, and stays with its gateway.

use std::cell::RefMut;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use macula_gateway::testing::probe::{Connect, Probe, block, text};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use tokio::io::DuplexStream;
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::bugs::PlantedBug;
use super::history::{
    CLOUD, ClientIndex, Connection, Delivery, Ending, HostIndex, LIFETIME, Message, MessageIndex, Role,
    SiteIndex, Topic,
};
use super::{POLL_INTERVAL, World};
use crate::sessions::history::now;
use crate::sessions::session::{
    DISCONNECT, DUP, FAILURE, PUBACK, PUBCOMP, PUBLISH, PUBREC, PUBREL, Publish, RETAIN, SUBACK, SUBSCRIBE,
    split_varint,
};

const MESSAGE_EXPIRY: u8 = 0x02;
const IN_FLIGHT_MAX: usize = 10;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
const RECONNECT_DELAY: Duration = Duration::from_secs(1);

/// Length of the hub's connections while its site is busy.
const BUSY_STAY: Duration = Duration::from_secs(3);

/// Silence after which a new subscription has all its retained values.
const RETAINED_TIMEOUT: Duration = Duration::from_secs(1);

struct Client {
    world: Rc<World>,
    index: ClientIndex,
    role: Role,
    host: HostIndex,
    /// The QoS of all its messages and subscriptions.
    qos: u8,
    rng: StdRng,
    /// Its incomplete exchanges. The packet identifier follows from the message.
    in_flight: Vec<MessageIndex>,
    /// Packet identifiers of received QoS 2 messages that the gateway has not released.
    unreleased: BTreeSet<u16>,
}

/// Starts the clients of a site. With two gateways, the hub uses the second.
pub(super) fn start_all(world: &Rc<World>, site: SiteIndex) {
    let hosts: Vec<_> = (0..world.hosts.len()).filter(|host| world.hosts[*host].place.site == site).collect();
    let roles: &[Role] =
        if site == CLOUD { &[Role::Backend, Role::Control] } else { &[Role::Hub, Role::Valve, Role::Sensor] };
    for &role in roles {
        let host = hosts[if role == Role::Hub { hosts.len() - 1 } else { 0 }];
        let index = world.history.borrow_mut().add_client(role, host);
        let mut rng = StdRng::seed_from_u64(world.seed ^ ((index as u64) << 48));
        let qos = if rng.random_bool(0.3) { 2 } else { 1 };
        world.history.borrow_mut().clients[index].qos = qos;
        let world = world.clone();
        spawn_local(
            Client { world, index, role, host, qos, rng, in_flight: Vec::new(), unreleased: BTreeSet::new() }
                .run(),
        );
    }
}

/// Records the retained values that a new subscription gets at each gateway.
pub(super) async fn read_retained(world: &World) {
    for (index, host) in world.hosts.iter().enumerate() {
        let Some(stream) = host.process().and_then(|process| process.connect()) else { continue };
        let mut probe = connect("observer", host.place.site).to(stream).await;
        probe.subscribe("#", 0, 0, &mut Vec::new()).await;
        let mut values = BTreeMap::new();
        while let Ok(Some(packet)) = timeout(RETAINED_TIMEOUT, probe.bytes()).await {
            values.extend(
                Publish::parse(&packet, 5)
                    .and_then(|it| Some((it.topic, it.payload.parse::<MessageIndex>().ok()?))),
            );
        }
        world.history.borrow_mut().retained.insert(index, values);
    }
}

fn connect(id: &str, site: SiteIndex) -> Connect<'_> {
    Connect { user: (site == CLOUD).then_some("backend"), keep_alive_secs: 0, ..Connect::new(id) }
}

impl Client {
    async fn run(mut self) {
        loop {
            let process = self.world.hosts[self.host].process();
            let Some((stream, process)) = process.and_then(|it| Some((it.connect()?, it))) else {
                sleep(POLL_INTERVAL).await;
                continue;
            };
            self.world.history.borrow_mut().clients[self.index].connections.push(Connection::opened(now()));
            let ending = tokio::select! {
                biased;
                () = process.exited.cancelled() => Ending::Closed,
                ending = self.converse(stream) => ending.unwrap_or(Ending::Closed),
            };
            self.note(format_args!("is disconnected: {ending:?}"));
            self.connection().period.end = now();
            self.connection().ending = Some(ending);
            let absence = match (ending, self.role) {
                // Two sites in one scope take each other's sessions, which would make the run take minutes.
                (Ending::Closed, _) if self.world.has_bug(PlantedBug::WrongScope) => 20 * RECONNECT_DELAY,
                (Ending::Closed, _) => RECONNECT_DELAY,
                (_, Role::Valve) => self.millis(5_000..20_000),
                _ => self.millis(1_000..5_000),
            };
            sleep(absence).await;
        }
    }

    /// Runs one connection. Returns `None` if the gateway ends it.
    async fn converse(&mut self, stream: DuplexStream) -> Option<Ending> {
        let will = (self.role == Role::Sensor).then(|| self.new_message(self.site(), Topic::Status));
        let mut probe = self.open(stream, will).await?;
        let stay = if self.role == Role::Valve { 2_000..8_000 } else { 10_000..120_000 };
        let opened_at = Instant::now();
        let leaves_at = opened_at + self.millis(stay);
        let mut acts_at = Instant::now() + self.millis(0..2_000);
        loop {
            tokio::select! {
                biased;
                () = probe.readable() => {
                    let packet = probe.bytes().await?;
                    self.receive(&mut probe, &packet).await?;
                }
                () = sleep_until(acts_at), if !self.world.is_draining.get() => {
                    let is_restless = self.role == Role::Hub && self.is_busy();
                    if acts_at >= leaves_at || (is_restless && acts_at >= opened_at + BUSY_STAY) {
                        return self.leave(probe, will).await;
                    }
                    self.publish_next(&mut probe).await?;
                    let usual = if self.is_busy() { 50..500 } else { 500..6_000 };
                    let pause = if self.rng.random_bool(0.2) { 0..50 } else { usual };
                    acts_at = Instant::now() + self.millis(pause);
                }
            }
        }
    }

    async fn open(&mut self, stream: DuplexStream, will: Option<MessageIndex>) -> Option<Probe> {
        let will_topic = Topic::Status.name(self.site(), self.site());
        let will_payload = will.map(|it| it.to_string()).unwrap_or_default();
        if let Some(will) = will {
            self.message(will).is_will = true;
            self.message(will).qos = 1;
            self.message(will).sent.push(now());
        }
        let has_will = will.is_some() && !self.world.has_bug(PlantedBug::ForgetWill);
        let connect = Connect {
            will: has_will.then_some(&will_topic),
            will_payload: &will_payload,
            will_retain: true,
            ..connect(self.role.name(), self.site()).persistent(u32::MAX)
        };
        let mut probe = timeout(CONNECT_TIMEOUT, connect.to(stream)).await.ok().filter(Probe::is_accepted)?;
        self.note(format_args!("is connected, session: {}, will: {will:?}", probe.has_session()));
        self.connection().has_session = probe.has_session();
        if !probe.has_session() {
            self.in_flight.clear();
            self.unreleased.clear();
        }
        for message in self.in_flight.clone() {
            self.transmit(&mut probe, message).await?;
        }
        if will.is_some() {
            let birth = self.new_message(self.site(), Topic::Status);
            self.in_flight.push(birth);
            self.transmit(&mut probe, birth).await?;
        }
        self.subscribe(&mut probe).await?;
        Some(probe)
    }

    /// Subscribes on every connection, as most clients do.
    async fn subscribe(&self, probe: &mut Probe) -> Option<()> {
        let filters: &[&str] = match self.role {
            Role::Hub => &["meter/#", "home/#", "command/#"],
            Role::Valve => &["command/#"],
            Role::Backend => &["sites/+/meter/#"],
            _ => {
                self.connection().ready = Some(now());
                return Some(());
            }
        };
        let mut body = vec![0, 1, 0];
        filters.iter().for_each(|filter| body.extend([text(filter), vec![self.qos]].concat()));
        probe.try_send(SUBSCRIBE, &body).await.ok()
    }

    async fn leave(&mut self, mut probe: Probe, will: Option<MessageIndex>) -> Option<Ending> {
        if self.rng.random_bool(0.3) {
            return probe.try_send(DISCONNECT, &[]).await.ok().map(|()| Ending::Orderly);
        }
        will.into_iter().for_each(|will| self.message(will).acknowledged = Some(now()));
        Some(Ending::Vanished)
    }

    async fn publish_next(&mut self, probe: &mut Probe) -> Option<()> {
        use Topic::*;
        let (site, topics): (_, &[Topic]) = match self.role {
            _ if self.in_flight.len() >= IN_FLIGHT_MAX => return Some(()),
            Role::Sensor => (self.site(), &[Reading, Reading, Reading, Alert, State, Motion, Scene, Forged]),
            Role::Control => {
                let last = self.world.hosts.last()?.place.site;
                // The last site has the most faults.
                (self.rng.random_range(1..=last + 2).min(last), &[Command, Command, Pulse, Setpoint])
            }
            _ => return Some(()),
        };
        let topic = *topics.choose(&mut self.rng)?;
        let message = self.new_message(site, topic);
        self.message(message).clears = Topic::RETAINED.contains(&topic) && self.rng.random_bool(0.2);
        self.in_flight.push(message);
        self.transmit(probe, message).await
    }

    /// Sends a message's PUBLISH, or its PUBREL once the PUBREC has arrived.
    async fn transmit(&self, probe: &mut Probe, index: MessageIndex) -> Option<()> {
        let message = self.message(index).clone();
        if message.acknowledged.is_some() {
            return probe.try_send(PUBREL, &packet_id(index)).await.ok();
        }
        let mut first = PUBLISH | (message.qos << 1);
        first |= if message.sent.is_empty() { 0 } else { DUP };
        first |= if Topic::RETAINED.contains(&message.topic) { RETAIN } else { 0 };
        let mut properties = Vec::new();
        if message.topic.expires() && !self.world.has_bug(PlantedBug::IgnoreExpiry) {
            properties.push(MESSAGE_EXPIRY);
            properties.extend((LIFETIME.as_secs() as u32).to_be_bytes());
        }
        let topic = message.topic.name(message.site, self.site());
        let payload = if message.clears { String::new() } else { index.to_string() };
        self.note(format_args!("sends #{index} to {topic} at QoS {}: {payload:?}", message.qos));
        self.message(index).sent.push(now());
        if self.world.has_bug(PlantedBug::WaitForUplink) {
            sleep(2 * self.world.uplinks.link(self.site(), CLOUD).delay).await;
        }
        let body = [text(&topic), packet_id(index).to_vec(), block(5, &properties), payload.into()].concat();
        probe.try_send(first, &body).await.ok()
    }

    async fn receive(&mut self, probe: &mut Probe, packet: &[u8]) -> Option<()> {
        if let Some(publish) = Publish::parse(packet, 5) {
            return self.deliver(probe, publish, packet[0] & RETAIN != 0).await;
        }
        let (_, body) = split_varint(&packet[1..])?;
        match (packet[0], body) {
            (first @ (PUBACK | PUBREC | PUBCOMP), [high, low, rest @ ..]) => {
                let index = *self.in_flight.iter().find(|it| packet_id(**it) == [*high, *low])?;
                let is_refused = rest.first().is_some_and(|reason| *reason >= FAILURE);
                self.note(format_args!("gets {first:#x} for #{index} {}", rest.escape_ascii()));
                match first {
                    PUBCOMP => {}
                    _ if is_refused => self.message(index).refused = Some(now()),
                    _ => self.message(index).acknowledged = Some(now()),
                }
                if first == PUBREC && !is_refused {
                    return self.transmit(probe, index).await;
                }
                self.in_flight.retain(|other| *other != index);
            }
            (PUBREL, [high, low, ..]) => {
                self.unreleased.remove(&u16::from_be_bytes([*high, *low]));
                probe.try_send(PUBCOMP, &[*high, *low]).await.ok()?;
            }
            (SUBACK, [_, _, 0, reasons @ ..]) if reasons.iter().all(|reason| *reason < FAILURE) => {
                self.note(format_args!("is subscribed"));
                self.connection().ready = Some(now());
            }
            _ => {
                self.note(format_args!("gets {}", packet.escape_ascii()));
                return None;
            }
        }
        Some(())
    }

    async fn deliver(&mut self, probe: &mut Probe, publish: Publish, is_replay: bool) -> Option<()> {
        let Publish { topic, payload, qos, packet_id, .. } = publish;
        let is_new = qos < 2 || self.unreleased.insert(packet_id);
        self.note(format_args!("gets #{payload} as packet {packet_id} at QoS {qos}, retained: {is_replay}"));
        if let Some(message) = payload.parse().ok().filter(|_| is_new) {
            let delivery = Delivery { message, at: now(), topic, is_replay, time: None };
            self.world.history.borrow_mut().clients[self.index].deliveries.push(delivery);
        }
        match qos {
            0 => Some(()),
            _ => probe.try_send(if qos == 1 { PUBACK } else { PUBREC }, &packet_id.to_be_bytes()).await.ok(),
        }
    }

    fn new_message(&self, site: SiteIndex, topic: Topic) -> MessageIndex {
        let messages = &mut self.world.history.borrow_mut().messages;
        messages.push(Message::new(self.index, site, topic, self.qos));
        messages.len() - 1
    }

    fn message(&self, index: MessageIndex) -> RefMut<'_, Message> {
        RefMut::map(self.world.history.borrow_mut(), |history| &mut history.messages[index])
    }

    fn connection(&self) -> RefMut<'_, Connection> {
        RefMut::map(self.world.history.borrow_mut(), |history| {
            history.clients[self.index].connections.last_mut().expect("the client has connected")
        })
    }

    fn site(&self) -> SiteIndex {
        self.world.hosts[self.host].place.site
    }

    fn is_busy(&self) -> bool {
        self.world.hosts.iter().any(|host| host.place.site == self.site() && host.rushes.get() > 0)
    }

    fn millis(&mut self, range: Range<u64>) -> Duration {
        Duration::from_millis(self.rng.random_range(range))
    }

    fn note(&self, text: std::fmt::Arguments<'_>) {
        self.world.note(format_args!("{}@{} {text}", self.role.name(), self.world.hosts[self.host].place));
    }
}

const fn packet_id(message: MessageIndex) -> [u8; 2] {
    ((message % u16::MAX as usize) as u16 + 1).to_be_bytes()
}
