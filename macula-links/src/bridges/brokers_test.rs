//! Whole bridges against a scripted broker that imitates real ones, with a paused clock.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use macula::pubsub::Payload;
use macula::testing::MemoryNetwork;
use macula::{Node, Publish, Realm, Subscription};
use macula_gateway_core::clock;
use macula_gateway_core::hub::{Hub, Service};
use macula_gateway_core::properties::payload;
use macula_gateway_core::statistics::Statistics;
use macula_http::Stream;
use macula_mqtt::codec::Properties;
use macula_mqtt::topics;
use macula_testkit::mqtt::{lengths, packet, text};
use parking_lot::Mutex;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

use super::RunningBridge;
use super::mapping::covers;
use crate::file;

mod refusals;
mod values;

/// A broker's reaction to a packet that it does not accept.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Reaction {
    #[default]
    Close,
    Ignore,
    /// An MQTT 5 Reason Code.
    Code(u8),
    /// The same, followed by closing the connection, as mosquitto 2.0.11 does.
    CodeAndClose(u8),
}

/// The subscriptions for which a broker sends retained values.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Reveals {
    #[default]
    Always,
    WithoutWildcards,
    /// As with a user who may only publish.
    Never,
}

/// The ways in which a broker differs from mosquitto.
#[derive(Clone, Copy, Default)]
struct Quirks {
    /// The reaction to all that the following fields exclude, to the payload `poison` and to a space in a topic.
    reaction: Reaction,
    messages_per_second: Option<usize>,
    qos_max: Option<u8>,
    refuses_retain: bool,
    /// The return code for the bridge protocol.
    bridge_code: u8,
    echoes: bool,
    sends_copy_per_subscription: bool,
    /// Whether a resumed session gets the retained values again, as with Aedes.
    replays_values: bool,
    reveals: Reveals,
    /// Whether live messages lose their retain flag.
    clears_flag: bool,
    refuses_subscriptions: bool,
    payload_bytes_max: Option<usize>,
    session_expiry_secs: Option<u32>,
}

const AWS: Quirks = Quirks {
    reaction: Reaction::Ignore,
    messages_per_second: Some(100),
    qos_max: Some(1),
    refuses_retain: false,
    bridge_code: 0,
    echoes: false,
    sends_copy_per_subscription: false,
    replays_values: false,
    reveals: Reveals::WithoutWildcards,
    clears_flag: true,
    refuses_subscriptions: false,
    payload_bytes_max: None,
    session_expiry_secs: Some(3_600),
};

#[derive(Clone, Default)]
pub(super) struct Broker(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    quirks: Quirks,
    is_down: bool,
    /// Whether the bridge's packets vanish.
    is_silent: bool,
    has_session: bool,
    is_v5: bool,
    connection: Option<mpsc::Sender<Vec<u8>>>,
    subscriptions: BTreeMap<String, u8>,
    retained: BTreeMap<String, String>,
    /// The accepted messages, as topic and payload.
    accepted: Vec<String>,
    recent: VecDeque<Instant>,
    /// The types of all packets so far.
    kinds: BTreeSet<u8>,
    connections: usize,
    allows_spaces: bool,
}

impl Broker {
    pub(super) fn accept(&self) -> Result<Box<dyn Stream>, String> {
        let mut state = self.0.lock();
        if state.is_down {
            return Err("unreachable".into());
        }
        let (near, far) = duplex(1 << 20);
        let (sender, packets) = mpsc::channel(1 << 20);
        state.connection = Some(sender);
        state.connections += 1;
        tokio::spawn(self.clone().serve(far, packets));
        Ok(Box::new(near))
    }

    async fn serve(self, mut stream: DuplexStream, mut packets: mpsc::Receiver<Vec<u8>>) -> Option<()> {
        let mut input = Vec::new();
        loop {
            tokio::select! {
                biased;
                packet = packets.recv() => stream.write_all(&packet?).await.ok()?,
                read = stream.read_buf(&mut input) => read.ok().filter(|bytes| *bytes > 0).map(drop)?,
            }
            while let Some((header, body)) =
                lengths(&input).filter(|(header, body)| header + body <= input.len())
            {
                let packet: Vec<u8> = input.drain(..header + body).collect();
                let mut state = self.0.lock();
                if !state.is_silent && !packets.is_closed() {
                    state.handle(packet[0], &packet[header..]);
                }
            }
        }
    }

    fn set_down(&self, is_down: bool) {
        let mut state = self.0.lock();
        state.is_down = is_down;
        state.is_silent = false;
        state.connection.take_if(|_| is_down);
    }

    /// Publishes as another client, whose messages the broker does not queue.
    fn publish(&self, topic: &str, payload: &str, qos: u8, retain: bool) {
        let mut state = self.0.lock();
        state.store(topic, payload, retain);
        state.forward(topic, payload, qos, retain);
    }

    fn accepted(&self) -> Vec<String> {
        self.0.lock().accepted.clone()
    }

    fn retained(&self) -> Vec<String> {
        self.0.lock().retained.iter().map(|(topic, value)| format!("{topic} {value}")).collect()
    }
}

/// Splits off a length-prefixed string.
fn field(bytes: &[u8]) -> (&str, &[u8]) {
    let (text, rest) = bytes[2..].split_at(usize::from(u16::from_be_bytes([bytes[0], bytes[1]])));
    (std::str::from_utf8(text).unwrap(), rest)
}

impl State {
    fn handle(&mut self, first: u8, body: &[u8]) {
        self.kinds.insert(first >> 4);
        let qos_max = self.quirks.qos_max.unwrap_or(2);
        match first >> 4 {
            1 => self.connect(body[6], body[7], qos_max),
            3 => self.receive(first, body, qos_max),
            6 if qos_max < 2 => self.refuse(0x70, body),
            6 => self.send(0x70, &[&body[..2]]),
            8 => {
                let (filter, options) = field(&body[2 + self.properties().len()..]);
                let qos = options[0] & 3;
                if qos > qos_max
                    || filter == "poison"
                    || self.quirks.refuses_subscriptions
                    || self.dislikes(filter)
                {
                    return self.refuse(0x90, &[&body[..2], self.properties()].concat());
                }
                self.subscriptions.insert(filter.into(), qos);
                self.send(0x90, &[&body[..2], self.properties(), &[qos]]);
                self.send_values(filter);
            }
            10 => {
                self.subscriptions.remove(field(&body[2 + self.properties().len()..]).0);
                self.send(0xB0, &[&body[..2]]);
            }
            12 => self.send(0xD0, &[]),
            _ => {}
        }
    }

    fn connect(&mut self, level: u8, flags: u8, qos_max: u8) {
        self.is_v5 = level == 5;
        if flags >> 3 & 3 > qos_max || (flags & 0x20 != 0 && self.quirks.refuses_retain) {
            if self.is_v5 {
                self.send(0x20, &[&[0, 0x9B, 0]]);
            }
            self.connection = None;
            return;
        }
        let code = if level & 0x80 == 0 { 0 } else { self.quirks.bridge_code };
        if flags & 2 != 0 {
            self.end_session();
        }
        let properties = match self.quirks.session_expiry_secs.filter(|_| self.is_v5) {
            Some(secs) => [&[5, 0x11][..], &secs.to_be_bytes()].concat(),
            None => self.properties().to_vec(),
        };
        self.send(0x20, &[&[u8::from(self.has_session && code == 0), code], &properties]);
        self.has_session |= code == 0;
        if self.quirks.replays_values {
            self.subscriptions.keys().for_each(|filter| self.send_values(filter));
        }
    }

    fn dislikes(&self, topic: &str) -> bool {
        topic.contains(' ') && !self.allows_spaces
    }

    fn end_session(&mut self) {
        self.has_session = false;
        self.subscriptions.clear();
    }

    fn send_values(&self, filter: &str) {
        match self.quirks.reveals {
            Reveals::Never => return,
            Reveals::WithoutWildcards if filter.contains(['+', '#']) => return,
            _ => {}
        }
        for (topic, value) in self.retained.iter().filter(|(topic, _)| covers(filter, topic)) {
            self.deliver(topic, value, 0, true);
        }
    }

    fn receive(&mut self, first: u8, body: &[u8], qos_max: u8) {
        let qos = first >> 1 & 3;
        let retain = first & 1 != 0;
        let (topic, rest) = field(body);
        let (id, rest) = rest.split_at(if qos == 0 { 0 } else { 2 });
        let payload =
            std::str::from_utf8(&rest[if self.is_v5 { 1 + usize::from(rest[0]) } else { 0 }..]).unwrap();
        let answer = if qos == 2 { 0x50 } else { 0x40 };
        self.recent.retain(|at| at.elapsed() < Duration::from_secs(1));
        let is_over_limit = self.quirks.messages_per_second.is_some_and(|limit| self.recent.len() >= limit);
        let is_too_large = self.quirks.payload_bytes_max.is_some_and(|limit| payload.len() > limit);
        let is_disliked = payload == "poison" || is_too_large || self.dislikes(topic);
        if is_over_limit || qos > qos_max || (retain && self.quirks.refuses_retain) || is_disliked {
            return self.refuse(answer, id);
        }
        self.recent.push_back(Instant::now());
        self.accepted.push(format!("{topic} {payload}"));
        self.store(topic, payload, retain);
        if qos > 0 {
            self.send(answer, &[id]);
        }
        if self.quirks.echoes {
            self.forward(topic, payload, qos, retain);
        }
    }

    fn refuse(&mut self, answer: u8, head: &[u8]) {
        match self.quirks.reaction {
            Reaction::Close => self.connection = None,
            Reaction::Code(code) if !head.is_empty() => self.send(answer, &[head, &[code]]),
            Reaction::CodeAndClose(code) => {
                self.send(answer, &[head, &[code]]);
                self.connection = None;
            }
            _ => {}
        }
    }

    fn store(&mut self, topic: &str, payload: &str, retain: bool) {
        if retain && payload.is_empty() {
            self.retained.remove(topic);
        } else if retain {
            self.retained.insert(topic.into(), payload.into());
        }
    }

    fn forward(&self, topic: &str, payload: &str, qos: u8, retain: bool) {
        let retain = retain && !self.quirks.clears_flag;
        let matching = self.subscriptions.iter().filter(|(filter, _)| covers(filter, topic));
        let mut granted: Vec<u8> = matching.map(|(_, granted)| qos.min(*granted).min(1)).collect();
        granted.sort_unstable();
        let skipped =
            if self.quirks.sends_copy_per_subscription { 0 } else { granted.len().saturating_sub(1) };
        granted.into_iter().skip(skipped).for_each(|qos| self.deliver(topic, payload, qos, retain));
    }

    fn deliver(&self, topic: &str, payload: &str, qos: u8, retain: bool) {
        let id: &[u8] = if qos == 0 { &[] } else { &[0, 1] };
        self.send(
            0x30 | qos << 1 | u8::from(retain),
            &[&text(topic), id, self.properties(), payload.as_bytes()],
        );
    }

    fn properties(&self) -> &'static [u8] {
        if self.is_v5 { &[0] } else { &[] }
    }

    fn send(&self, first: u8, parts: &[&[u8]]) {
        if let Some(connection) = self.connection.as_ref().filter(|_| !self.is_silent) {
            let _ = connection.try_send(packet(first, parts));
        }
    }
}

/// A node with a bridge to a scripted broker.
struct House {
    node: Node,
    hub: Arc<Hub>,
    broker: Broker,
    bridge: Option<RunningBridge>,
    settings: String,
    _directory: TempDir,
}

impl House {
    async fn start(quirks: Quirks, settings: &str) -> Self {
        clock::simulate();
        let directory = tempfile::tempdir().unwrap();
        let builder = Node::builder().data_dir(directory.path()).in_memory(&MemoryNetwork::new(1));
        let node = builder.start().await.unwrap();
        let services: Vec<Box<dyn Service>> = vec![Box::<Statistics>::default()];
        let hub = Hub::new(node.clone(), services);
        let broker = Broker(Arc::new(Mutex::new(State { quirks, ..State::default() })));
        let mut house =
            Self { node, hub, broker, bridge: None, settings: settings.into(), _directory: directory };
        house.restart().await;
        house
    }

    /// Starts the bridge anew, and waits until it is up.
    async fn restart(&mut self) {
        self.bridge = None;
        let table = format!("[bridge.a]\nurl = 'mqtt://broker'\n{}", self.settings);
        let mut bridge =
            file::parse(&table, "links.toml".as_ref(), &Realm::default()).unwrap().bridges.remove(0);
        bridge.scripted = Some(self.broker.clone());
        self.bridge = Some(RunningBridge::start(&self.hub, bridge));
        self.within(30, "the bridge to be up", || self.info().trouble.is_none()).await;
        sleep(Duration::from_secs(1)).await;
    }

    fn info(&self) -> macula::gateway::MeshLink {
        self.bridge.as_ref().unwrap().status.info()
    }

    fn warning(&self) -> String {
        self.bridge.as_ref().unwrap().status.warning().unwrap_or_default()
    }

    /// Publishes as an MQTT client does.
    async fn publish(&self, topic: &str, payload: &str, qos: u8, retain: bool) {
        let mut content = Payload::new(payload.to_owned());
        let name = topics::name(topic).unwrap();
        if retain && payload.is_empty() {
            self.node.clear_retained(self.node.realm(), name.as_str()).await.unwrap();
            content = content.header("mqtt-qos", macula::pubsub::clearing::CLEARED);
        } else if qos == 2 {
            content = content.header("mqtt-qos", "2");
        }
        let message = Publish::to(name, content).retained(retain && !payload.is_empty());
        if qos == 0 {
            self.node.publish_with(message).await.unwrap();
        } else {
            assert!(
                self.node.publish_acknowledged(message, Duration::from_secs(10)).await.unwrap().is_complete()
            );
        }
    }

    /// Begins an outage, and waits until the bridge has noticed it. A message would otherwise be in flight, and not queued.
    async fn cut_off(&self) {
        self.broker.set_down(true);
        self.within(1, "the bridge to be down", || self.info().trouble.is_some()).await;
    }

    /// Queues numbered readings during an outage, and returns them.
    async fn queue(&self, count: usize, qos: u8) -> Vec<String> {
        self.cut_off().await;
        for number in 0..count {
            self.publish("t", &number.to_string(), qos, false).await;
        }
        self.broker.set_down(false);
        (0..count).map(|number| format!("t {number}")).collect()
    }

    async fn retained(&self) -> Vec<String> {
        let found = self.node.retained(self.node.realm(), "#").await.unwrap().values;
        found.iter().map(|value| format!("{} {}", value.topic, value.payload.bytes.escape_ascii())).collect()
    }

    /// Ends an outage, and waits until the bridge has caught up.
    async fn reconnect(&self) {
        self.broker.set_down(true);
        sleep(Duration::from_secs(1)).await;
        self.broker.set_down(false);
        self.within(40, "the bridge to be up", || self.info().trouble.is_none()).await;
        sleep(Duration::from_secs(12)).await;
    }

    async fn within(&self, secs: u64, what: &str, is_done: impl Fn() -> bool) {
        let waiting = async {
            while !is_done() {
                sleep(Duration::from_millis(100)).await;
            }
        };
        let ended = timeout(Duration::from_secs(secs), waiting).await;
        let accepted = self.broker.accepted();
        assert!(
            ended.is_ok(),
            "{what}: {:?}, {} accepted, last {:?}",
            self.info(),
            accepted.len(),
            accepted.last()
        );
    }

    async fn drained_within(&self, secs: u64) {
        self.within(secs, "the queue to drain", || self.info().waiting == 0).await;
    }
}

async fn received(subscription: &mut Subscription) -> Vec<String> {
    let mut all = Vec::new();
    while let Ok(Some(message)) = timeout(Duration::from_secs(1), subscription.recv()).await {
        all.push(format!("{} {}", message.topic, message.payload.escape_ascii()));
    }
    all
}

fn mapping(protocol: &str, keys: &str) -> String {
    format!("protocol = '{protocol}'\ntopics = [{{ filter = '#', {keys} }}]")
}

#[tokio::test(start_paused = true)]
async fn backlog_drains_at_the_rate_limit_of_aws() {
    for (protocol, reaction) in
        [("3.1.1", Reaction::Ignore), ("5", Reaction::Code(0x97)), ("3.1.1", Reaction::Close)]
    {
        let house = House::start(Quirks { reaction, ..AWS }, &mapping(protocol, "qos = 1")).await;
        let readings = house.queue(1_500, 1).await;
        house.drained_within(33).await;
        let accepted = house.broker.accepted();
        assert_eq!(accepted.len(), readings.len(), "{reaction:?}");
        // A discarded message can only be overtaken by those that were already on their way.
        for (index, reading) in readings.iter().enumerate() {
            assert!(
                accepted[index.saturating_sub(20)..].iter().take(41).any(|it| it == reading),
                "{reaction:?} {reading}"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn configured_rate_protects_messages_without_acknowledgements() {
    let house =
        House::start(AWS, &format!("messages_per_second_max = 100\n{}", mapping("3.1.1", "qos = 0"))).await;
    let readings = house.queue(500, 0).await;
    house.drained_within(8).await;
    assert_eq!(house.broker.accepted(), readings);
}

#[tokio::test(start_paused = true)]
async fn qos_2_is_not_used_unless_a_message_has_it() {
    let mut house = House::start(AWS, &mapping("3.1.1", "qos = 2")).await;
    house.restart().await;
    house.publish("t", "1", 1, false).await;
    house.drained_within(1).await;
    assert!(!house.broker.0.lock().kinds.contains(&6), "PUBREL");
}

#[tokio::test(start_paused = true)]
async fn messages_and_subscriptions_fall_back_to_the_qos_of_the_broker() {
    let brokers = [
        ("3.1.1", Reaction::Ignore, 1),
        ("3.1.1", Reaction::Close, 1),
        ("3.1.1", Reaction::Close, 0),
        ("5", Reaction::Code(0x9B), 0),
    ];
    for (protocol, reaction, qos_max) in brokers {
        let quirks = Quirks { reaction, qos_max: Some(qos_max), ..Quirks::default() };
        let settings =
            format!("state_topic_there = 'state'\n{}", mapping(protocol, "direction = 'both', qos = 2"));
        let house = House::start(quirks, &settings).await;
        let readings = house.queue(30, 2).await;
        house.drained_within(45).await;
        let mut accepted = house.broker.accepted();
        accepted.retain(|message| message != "state 1");
        assert_eq!((accepted, house.info().dropped), (readings, 0), "{reaction:?} {qos_max}");
        assert!(house.warning().contains(&format!("sent with QoS {qos_max}")), "{}", house.warning());
        assert!(
            house.warning().contains(&format!("only QoS {qos_max} for the subscription")),
            "{}",
            house.warning()
        );
        assert_eq!(house.warning().contains("will"), qos_max == 0);
        let mut here = house.node.subscribe("down").await.unwrap();
        house.broker.publish("down", "1", 1, false);
        assert_eq!(received(&mut here).await, ["down 1"]);
    }
}

#[tokio::test(start_paused = true)]
async fn retain_flag_is_given_up_before_any_message() {
    let settings = format!("state_topic_there = 'state'\n{}", mapping("3.1.1", "qos = 1"));
    let house = House::start(Quirks { refuses_retain: true, ..Quirks::default() }, &settings).await;
    for topic in ["a", "b", "c"] {
        house.publish(topic, "1", 1, true).await;
    }
    house.drained_within(20).await;
    let accepted = house.broker.accepted();
    assert!(["a 1", "b 1", "c 1"].iter().all(|it| accepted.contains(&(*it).into())), "{accepted:?}");
    assert!(house.warning().contains("retain flag"));
    assert_eq!(house.info().dropped, 0);
}

#[tokio::test(start_paused = true)]
async fn one_refused_message_is_dropped_and_the_others_follow() {
    for (protocol, reaction) in
        [("3.1.1", Reaction::Close), ("3.1.1", Reaction::Ignore), ("5", Reaction::Code(0x97))]
    {
        for qos in [1, 2] {
            let house =
                House::start(Quirks { reaction, ..Quirks::default() }, &mapping(protocol, "qos = 2")).await;
            house.publish("t", "first", qos, false).await;
            house.drained_within(1).await;
            house.cut_off().await;
            house.publish("bad", "poison", qos, false).await;
            let readings = house.queue(40, qos).await;
            house.drained_within(80).await;
            let accepted = house.broker.accepted();
            assert!(readings.iter().all(|reading| accepted.contains(reading)), "{reaction:?} {qos}");
            assert_eq!((house.info().dropped, house.warning()), (1, String::new()), "{reaction:?} {qos}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn refused_value_or_subscription_does_not_keep_the_bridge_down() {
    let topics =
        "topics = [{ filter = 'up/#', queue = false }, { filter = 'poison', direction = 'in', qos = 1 }]";
    let house = House::start(Quirks::default(), topics).await;
    assert!(house.warning().contains("closes the connection on the subscription to `poison`"));
    house.publish("up/a", "poison", 0, true).await;
    sleep(Duration::from_secs(120)).await;
    house.publish("up/b", "1", 0, false).await;
    house.within(1, "the reading", || house.broker.accepted() == ["up/b 1"]).await;
}

#[tokio::test(start_paused = true)]
async fn broker_that_acknowledges_nothing_costs_no_message_and_is_reported() {
    let quirks = Quirks { reaction: Reaction::Ignore, messages_per_second: Some(0), ..Quirks::default() };
    let house = House::start(quirks, &mapping("3.1.1", "qos = 1")).await;
    let readings = house.queue(50, 1).await;
    sleep(Duration::from_secs(900)).await;
    assert!(house.info().trouble.unwrap().contains("does not acknowledge a message with QoS 1"));
    house.broker.0.lock().quirks = Quirks::default();
    house.drained_within(180).await;
    assert_eq!(BTreeSet::from_iter(house.broker.accepted()), BTreeSet::from_iter(readings));
}

#[tokio::test(start_paused = true)]
async fn echoes_are_discarded_and_equal_messages_of_other_clients_are_not() {
    // mosquitto, EMQX and Mochi.
    for (echoes, bridge_code) in [(false, 0), (true, 0), (true, 0x82)] {
        let quirks = Quirks { echoes, bridge_code, ..Quirks::default() };
        let house = House::start(quirks, &mapping("3.1.1", "direction = 'both', qos = 1")).await;
        let mut here = house.node.subscribe("lamp").await.unwrap();
        for round in 0..6 {
            let (messages, ()) =
                tokio::join!(received(&mut here), house.publish("lamp", "TOGGLE", 1, round % 2 == 1));
            assert_eq!(messages, ["lamp TOGGLE"], "{echoes} {round}");
            house.broker.publish("lamp", "TOGGLE", 1, false);
            assert_eq!(received(&mut here).await, ["lamp TOGGLE"], "{echoes} {round}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn overlapping_mappings_deliver_a_message_once() {
    for filters in [[("#", 1), ("a/#", 1)], [("#", 0), ("a/#", 1)], [("+/b", 1), ("a/+", 1)]] {
        for sends_copy_per_subscription in [false, true] {
            let topics = filters
                .map(|(filter, qos)| format!("{{ filter = '{filter}', direction = 'in', qos = {qos} }}"));
            let quirks = Quirks { sends_copy_per_subscription, ..Quirks::default() };
            let house = House::start(quirks, &format!("topics = [{}]", topics.join(", "))).await;
            let mut here = house.node.subscribe("#").await.unwrap();
            for (qos, count) in [(1, 1), (0, 1), (1, 2), (0, 2), (1, 1)] {
                (0..count).for_each(|_| house.broker.publish("a/b", "on", qos, false));
                assert_eq!(
                    received(&mut here).await.len(),
                    count,
                    "{filters:?} {sends_copy_per_subscription} {qos}"
                );
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn retained_values_converge_after_an_outage() {
    for settings in [
        mapping("3.1.1", "direction = 'both', qos = 1"),
        mapping("5", "direction = 'both', qos = 1"),
        mapping("3.1.1", "direction = 'both', queue = false"),
        format!("queue_qos0 = false\n{}", mapping("5", "direction = 'both', qos = 1")),
    ] {
        let house = House::start(Quirks::default(), &settings).await;
        for topic in ["cleared", "door", "mixed", "setting"] {
            house.publish(topic, "old", 0, true).await;
        }
        sleep(Duration::from_secs(10)).await;
        house.broker.0.lock().is_silent = true;
        house.publish("door", "open", 0, true).await;
        sleep(Duration::from_secs(1)).await;
        house.broker.set_down(true);
        sleep(Duration::from_secs(1)).await;
        house.publish("cleared", "", 0, true).await;
        house.publish("mixed", "earlier", 1, true).await;
        house.publish("mixed", "later", 0, true).await;
        house.broker.publish("setting", "new", 0, true);
        house.reconnect().await;
        let current = ["door open", "mixed later", "setting new"];
        assert_eq!(house.broker.retained(), current, "{settings}");
        assert_eq!(house.retained().await, current, "{settings}");

        house.broker.0.lock().retained.insert("door".into(), "old".into());
        house.reconnect().await;
        assert_eq!(house.broker.retained(), current, "after a crash of the broker: {settings}");

        *house.broker.0.lock() = State::default();
        house.reconnect().await;
        assert_eq!(house.broker.retained(), current, "after a restart without persistence: {settings}");
        assert_eq!(house.retained().await, current, "{settings}");
    }
}

#[tokio::test(start_paused = true)]
async fn changes_of_an_outage_survive_new_sessions_and_restarts() {
    for keys in ["qos = 1", "qos = 0", "qos = 1, queue = false"] {
        for (is_clean, replays_values, restarts) in [
            (true, false, false),
            (true, false, true),
            (false, false, true),
            (false, true, false),
            (false, true, true),
        ] {
            let settings = format!(
                "clean_session = {is_clean}\n{}",
                mapping("3.1.1", &format!("direction = 'both', {keys}"))
            );
            let case = format!("{settings} {replays_values} {restarts}");
            let mut house = House::start(Quirks { replays_values, ..Quirks::default() }, &settings).await;
            house.publish("alarm", "old", 1, true).await;
            house.publish("door", "old", 1, true).await;
            house.broker.publish("setting", "old", 1, true);
            sleep(Duration::from_secs(10)).await;
            house.broker.set_down(true);
            sleep(Duration::from_secs(1)).await;
            house.publish("alarm", "", 1, true).await;
            house.publish("door", "open", 1, true).await;
            house.broker.publish("setting", "new", 0, true);
            let mut alarms = house.node.subscribe("alarm").await.unwrap();
            if restarts {
                house.bridge = None;
                sleep(Duration::from_secs(1)).await;
                house.broker.set_down(false);
                house.restart().await;
            } else {
                house.reconnect().await;
            }
            let current = ["door open", "setting new"];
            assert_eq!(house.broker.retained(), current, "{case}");
            assert_eq!(house.retained().await, current, "{case}");
            assert!(replays_values || received(&mut alarms).await.is_empty(), "{case}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn retained_message_of_a_backlog_is_not_repeated_as_a_value() {
    let house = House::start(Quirks::default(), &mapping("3.1.1", "qos = 2")).await;
    house.cut_off().await;
    house.publish("door", "open", 2, true).await;
    house.reconnect().await;
    assert_eq!(house.broker.accepted(), ["door open"]);
}

#[tokio::test(start_paused = true)]
async fn retained_message_that_is_sent_again_is_not_repeated_as_a_value() {
    let house = House::start(Quirks::default(), &mapping("3.1.1", "qos = 2")).await;
    house.broker.0.lock().is_silent = true;
    house.publish("door", "open", 2, true).await;
    sleep(Duration::from_secs(1)).await;
    house.reconnect().await;
    assert_eq!(house.broker.accepted(), ["door open"]);
}

#[tokio::test(start_paused = true)]
async fn message_limit_counts_only_the_messages_of_its_mapping() {
    let topics = "topics = [{ filter = 'few', qos = 1, queue_messages_max = 2 }, { filter = 't', qos = 1 }]";
    let house = House::start(Quirks::default(), topics).await;
    house.broker.set_down(true);
    for payload in ["1", "2", "3"] {
        house.publish("few", payload, 1, false).await;
    }
    let mut expected = house.queue(5_000, 1).await;
    house.drained_within(60).await;
    expected.extend(["few 2".into(), "few 3".into()]);
    assert_eq!((house.broker.accepted(), house.info().dropped), (expected, 1));
}

#[tokio::test(start_paused = true)]
async fn message_limit_may_exceed_what_is_held_in_memory() {
    let house =
        House::start(Quirks::default(), &mapping("3.1.1", "qos = 1, queue_messages_max = 4500")).await;
    let readings = house.queue(5_000, 1).await;
    house.drained_within(60).await;
    assert_eq!(house.broker.accepted(), readings[500..]);
}

#[tokio::test(start_paused = true)]
async fn value_that_was_lost_at_qos_0_is_sent_on_the_next_connection() {
    let house = House::start(Quirks::default(), &mapping("3.1.1", "qos = 1")).await;
    house.publish("door", "closed", 0, true).await;
    sleep(Duration::from_secs(1)).await;
    house.broker.0.lock().is_silent = true;
    house.publish("door", "open", 0, true).await;
    sleep(Duration::from_secs(1)).await;
    house.reconnect().await;
    assert_eq!(house.broker.retained(), ["door open"]);
}

#[tokio::test(start_paused = true)]
async fn each_mapping_queues_as_it_is_told() {
    let topics = "queue_qos0 = false\ntopics = [{ filter = 'button', qos = 1, queue = false }, \
                  { filter = 'brief', qos = 1, queue_expiry = '10s' }, { filter = 'few', qos = 1, queue_messages_max = 2 }, \
                  { filter = 'all', qos = 1 }]";
    let house = House::start(Quirks::default(), topics).await;
    house.broker.0.lock().is_silent = true;
    house.publish("brief", "expired", 1, false).await;
    house.publish("button", "unacknowledged", 1, false).await;
    sleep(Duration::from_secs(11)).await;
    house.broker.set_down(true);
    sleep(Duration::from_secs(1)).await;
    for (topic, payload, qos) in [
        ("button", "1", 1),
        ("all", "0", 0),
        ("all", "1", 1),
        ("few", "1", 1),
        ("few", "2", 1),
        ("few", "3", 1),
    ] {
        house.publish(topic, payload, qos, false).await;
    }
    assert_eq!(house.info().waiting, 5, "unqueued messages are not stored");
    house.reconnect().await;
    house.publish("button", "2", 1, false).await;
    house.publish("all", "2", 0, false).await;
    sleep(Duration::from_secs(1)).await;
    assert_eq!(house.broker.accepted(), ["all 1", "few 2", "few 3", "button 2", "all 2"]);
    assert_eq!(house.info().dropped, 5);
}

#[tokio::test(start_paused = true)]
async fn backlog_is_still_sent_after_queueing_was_turned_off() {
    let mut house = House::start(Quirks::default(), &mapping("3.1.1", "qos = 1")).await;
    house.cut_off().await;
    house.publish("t", "stored", 1, false).await;
    house.bridge = None;
    house.broker.set_down(false);
    house.settings = mapping("3.1.1", "qos = 1, queue = false");
    house.restart().await;
    house.publish("t", "live", 1, false).await;
    house.drained_within(1).await;
    sleep(Duration::from_secs(1)).await;
    assert_eq!(house.broker.accepted(), ["t stored", "t live"]);
}

#[tokio::test(start_paused = true)]
async fn statistics_of_the_gateway_are_bridged() {
    let house = House::start(
        Quirks::default(),
        "topics = [{ filter = 'uptime', prefix = '$SYS/broker/', prefix_there = 'house/' }]",
    )
    .await;
    house.within(25, "three samples", || house.broker.accepted().len() == 3).await;
    assert!(house.broker.retained()[0].starts_with("house/uptime "));
}

#[tokio::test(start_paused = true)]
async fn recipes_of_the_manual_work() {
    let manual =
        std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/bridges.md"))
            .unwrap();
    let emqx = Quirks { sends_copy_per_subscription: true, ..Quirks::default() };
    for (name, quirks) in [("mosquitto", Quirks::default()), ("aws", AWS), ("emqx", emqx)] {
        let (_, recipe) = manual.split_once(&format!("[bridge.{name}]\n")).unwrap();
        // The scripted broker has no address, and needs no files.
        let lines = recipe.lines().take_while(|line| *line != "```");
        let settings: Vec<&str> =
            lines.filter(|line| !line.starts_with("url") && !line.contains("_file")).collect();
        let house = House::start(quirks, &settings.join("\n")).await;
        let mut here = house.node.subscribe("commands.#").await.unwrap();
        house.broker.publish("commands/pump", "on", 1, false);
        assert_eq!(received(&mut here).await, ["commands.pump on"]);
        for _ in 0..200 {
            house.publish("sensors/hall", "21.5", 1, false).await;
        }
        house.drained_within(3).await;
        assert_eq!((house.broker.accepted().len(), house.warning()), (200, String::new()), "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn short_or_lost_session_is_reported() {
    let incoming = |protocol| mapping(protocol, "direction = 'in', qos = 1");
    let house = House::start(AWS, &incoming("5")).await;
    assert!(house.info().warning.unwrap().contains("limits the session expiry to 3600 s"));
    let house = House::start(AWS, &format!("clean_session = true\n{}", incoming("5"))).await;
    assert_eq!(house.warning(), "");

    let house = House::start(AWS, &incoming("3.1.1")).await;
    assert_eq!(house.warning(), "");
    house.broker.0.lock().end_session();
    house.reconnect().await;
    assert!(house.warning().contains("did not keep the session"));
    house.reconnect().await;
    assert_eq!(house.warning(), "");
}

#[tokio::test(start_paused = true)]
async fn only_messages_that_reach_the_broker_count_as_sent() {
    let topics = "topics = [{ filter = 'brief', qos = 1, queue_expiry = '10s' }, { filter = '#', qos = 1 }]";
    let house = House::start(Quirks::default(), topics).await;
    house.publish("value", "1", 1, true).await;
    house.drained_within(1).await;
    house.cut_off().await;
    house.publish("brief", "1", 1, false).await;
    let properties = Properties { message_expiry: Some(5), ..Properties::default() };
    let expiring = payload("1".into(), &properties, clock::unix().as_secs());
    let expiring = Publish::to(topics::name("reading").unwrap(), expiring);
    house.node.publish_acknowledged(expiring, Duration::from_secs(10)).await.unwrap();
    sleep(Duration::from_secs(20)).await;
    house.reconnect().await;
    assert_eq!(house.broker.accepted(), ["value 1"]);
    assert_eq!((house.info().sent, house.info().dropped), (1, 2));
}

#[tokio::test(start_paused = true)]
async fn excluded_topics_cross_in_neither_direction() {
    let keys = "direction = 'both', qos = 1, prefix_there = 'house/', exclude = ['private/#', '+/debug']";
    let house = House::start(Quirks::default(), &mapping("5", keys)).await;
    for topic in ["private/diary", "hall/debug", "hall/lamp"] {
        house.publish(topic, "1", 1, true).await;
    }
    house.reconnect().await;
    assert_eq!(house.broker.accepted(), ["house/hall/lamp 1"]);
    let mut here = house.node.subscribe("*.x").await.unwrap();
    house.broker.publish("house/private/x", "1", 1, false);
    house.broker.publish("house/hall/x", "1", 1, false);
    assert_eq!(received(&mut here).await, ["hall.x 1"]);
    let info = house.info();
    assert_eq!((info.sent, info.waiting, info.dropped, info.refused), (1, 0, 0, 0));
}
