//! QoS 2 messages are delivered exactly once, even if the gateway is killed or not ready.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{ErrorKind, Result};
use std::net::UdpSocket;
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::thread;

use macula_testkit::blocking::wait_until;
use macula_testkit::mqtt::{Client as Connection, Options};
use macula_testkit::reserve_addr;

use crate::gateway::{mqtt, start};
use crate::support::User;

/// Number of messages in flight. Packet identifiers are reused immediately.
const WINDOW: usize = 10;

const PUBLISH: u8 = 0x34;
const REPEATED: u8 = 0x08;
const PUBREC: u8 = 0x50;
const PUBREL: u8 = 0x62;
const PUBCOMP: u8 = 0x70;

/// An MQTT 3.1.1 client that resumes its session on the next gateway after a disconnect.
struct Client<'a> {
    id: &'a str,
    gateways: &'a [String],
    connection: Connection,
}

impl<'a> Client<'a> {
    fn connect(id: &'a str, gateways: &'a [String]) -> Self {
        Self { id, gateways, connection: find(id, gateways) }
    }

    fn reconnect(&mut self) {
        self.connection = find(self.id, self.gateways);
    }

    fn send(&mut self, first: u8, body: &[u8]) -> Result<()> {
        self.connection.send(first, &[body])
    }

    fn publish(&mut self, flags: u8, packet: u16, number: usize) -> Result<()> {
        let body = [&b"\0\x01t"[..], &packet.to_be_bytes(), number.to_string().as_bytes()].concat();
        self.send(PUBLISH | flags, &body)
    }

    /// Publishes `numbers` and waits until a gateway has completed all of them.
    fn publish_all(&mut self, mut numbers: Range<usize>) {
        let mut in_flight = BTreeMap::new();
        while !numbers.is_empty() || !in_flight.is_empty() {
            if self.publish_some(&mut numbers, &mut in_flight).is_ok() {
                continue;
            }
            self.reconnect();
            for (packet, (number, is_received)) in &in_flight {
                // A write error resurfaces on the next read.
                let _ = match is_received {
                    true => self.send(PUBREL, &packet.to_be_bytes()),
                    false => self.publish(REPEATED, *packet, *number),
                };
            }
        }
    }

    /// `in_flight` tracks the messages in flight by packet identifier, and whether their PUBREC has arrived.
    fn publish_some(
        &mut self,
        numbers: &mut Range<usize>,
        in_flight: &mut BTreeMap<u16, (usize, bool)>,
    ) -> Result<()> {
        while in_flight.len() < WINDOW
            && let Some(number) = numbers.next()
        {
            let packet = (1..).find(|packet| !in_flight.contains_key(packet)).unwrap();
            in_flight.insert(packet, (number, false));
            self.publish(0, packet, number)?;
        }
        let (first, body) = self.connection.read()?;
        let packet = u16::from_be_bytes([body[0], body[1]]);
        match first {
            PUBREC => {
                in_flight.get_mut(&packet).unwrap().1 = true;
                self.send(PUBREL, &body)
            }
            PUBCOMP => {
                assert!(in_flight.remove(&packet).is_some());
                Ok(())
            }
            _ => panic!("{first:x} {body:?}"),
        }
    }

    /// Receives messages until the number `last` has arrived.
    fn take_all(&mut self, last: usize, taken: &AtomicUsize) -> Vec<usize> {
        let mut numbers = Vec::new();
        let mut in_flight = BTreeSet::new();
        while !(numbers.contains(&last) && in_flight.is_empty()) {
            let Ok((first, body)) = self.connection.read() else {
                self.reconnect();
                continue;
            };
            let at = if first == PUBREL { 0 } else { 3 };
            let packet = [body[at], body[at + 1]];
            let answer = if first == PUBREL {
                in_flight.remove(&packet);
                PUBCOMP
            } else {
                if in_flight.insert(packet) {
                    numbers.push(std::str::from_utf8(&body[5..]).unwrap().parse().unwrap());
                    taken.fetch_add(1, Relaxed);
                }
                PUBREC
            };
            // A write error resurfaces on the next read.
            let _ = self.send(answer, &packet);
        }
        numbers.sort_unstable();
        numbers
    }
}

/// Publishes the numbers 0 to `last`. Any duplicate arrives before `last`.
fn publish_up_to(last: usize, gateways: &[String]) {
    let mut publisher = Client::connect("p", gateways);
    publisher.publish_all(0..last);
    publisher.publish_all(last..last + 1);
}

fn wait_for_both_gateways(gateways: &[String; 2]) {
    static PROBES: AtomicUsize = AtomicUsize::new(0);
    for (from, to) in [(0, 1), (1, 0)] {
        wait_until("gateways know each other", || {
            let id = format!("probe{}", PROBES.fetch_add(1, Relaxed));
            hello(&gateways[from], &id).is_ok()
                && hello(&gateways[to], &id).is_ok_and(|found| found.has_session)
        });
    }
}

/// Connects to the first gateway that answers.
fn find(id: &str, gateways: &[String]) -> Connection {
    let mut found = None;
    wait_until("a gateway accepts the client", || {
        found = gateways.iter().find_map(|gateway| hello(gateway, id).ok());
        found.is_some()
    });
    found.unwrap()
}

fn hello(gateway: &str, id: &str) -> Result<Connection> {
    let connected = Connection::connect(gateway, id, Options::PERSISTENT);
    connected.inspect_err(|error| assert_ne!(error.kind(), ErrorKind::PermissionDenied, "{error}"))
}

#[test]
fn killed_gateway_neither_duplicates_nor_loses_messages() {
    const COUNT: usize = 400;
    let user = User::new();
    let a = start(&user, "a", &[]);
    let join = a.addr();
    let b = user.launch(
        "b",
        &["start", "--name", "b", "--listen", "127.0.0.1:0", "--join", &join, "-o", "ndjson"],
        &[("MACULA_GATEWAY_MQTT", "127.0.0.1:0")],
    );
    let _c = user.start("c", &["--join", &join]);
    user.wait_for_members("a", 3);
    let gateways = [mqtt(&user, "a"), mqtt(&user, "b")];
    wait_for_both_gateways(&gateways);
    let mut program = user.stream(&["--node", "c", "subscribe", "t", "-o", "ndjson"], "subscribed to t");
    let mut subscriber = Client::connect("s", &gateways[1..]);
    subscriber.connection.subscribe("t", 2).unwrap();
    let mut next = || program.json()["payload"].as_str().unwrap().parse::<usize>().unwrap();

    let taken = AtomicUsize::new(0);
    thread::scope(|scope| {
        let subscribing = scope.spawn(|| subscriber.take_all(COUNT, &taken));
        let publishing = scope.spawn(|| publish_up_to(COUNT, &gateways));
        let mut numbers: Vec<usize> = (0..100).map(|_| next()).collect();
        a.kill();
        while !numbers.contains(&COUNT) {
            numbers.push(next());
        }
        numbers.sort_unstable();
        assert_eq!(numbers, (0..=COUNT).collect::<Vec<_>>(), "at the native subscriber");
        assert_eq!(subscribing.join().unwrap(), (0..=COUNT).collect::<Vec<_>>(), "at the MQTT subscriber");
        publishing.join().unwrap();
    });
    drop(b);
}

#[test]
fn restarted_gateway_resumes_both_sessions() {
    const COUNT: usize = 400;
    let user = User::new();
    let mut node = start(&user, "a", &[("MACULA_GATEWAY_MQTT", &reserve_addr().to_string())]);
    let gateways = [mqtt(&user, "a")];
    let mut subscriber = Client::connect("s", &gateways);
    subscriber.connection.subscribe("t", 2).unwrap();
    let taken = AtomicUsize::new(0);
    thread::scope(|scope| {
        let subscribing = scope.spawn(|| subscriber.take_all(COUNT, &taken));
        let publishing = scope.spawn(|| publish_up_to(COUNT, &gateways));
        for killed_at in [100, 200, 300] {
            wait_until("messages arrive", || taken.load(Relaxed) >= killed_at);
            node.kill();
            node = start(&user, "a", &[("MACULA_GATEWAY_MQTT", &gateways[0])]);
        }
        publishing.join().unwrap();
        assert_eq!(subscribing.join().unwrap(), (0..=COUNT).collect::<Vec<_>>());
    });
}

#[test]
fn restarted_gateway_acknowledges_only_after_resubscribing() {
    let user = User::new();
    let node = start(&user, "a", &[("MACULA_GATEWAY_MQTT", &reserve_addr().to_string())]);
    let gateways = [mqtt(&user, "a")];
    let mut subscriber = Client::connect("s", &gateways);
    // Subscriptions are restored in name order, a few at a time.
    (0..500).for_each(|number| subscriber.connection.subscribe(&format!("other{number}"), 2).unwrap());
    subscriber.connection.subscribe("t", 2).unwrap();
    node.kill();
    let _node = thread::scope(|scope| {
        scope.spawn(|| publish_up_to(3, &gateways));
        start(&user, "a", &[("MACULA_GATEWAY_MQTT", &gateways[0])])
    });
    assert_eq!(subscriber.take_all(3, &AtomicUsize::new(0)), [0, 1, 2, 3]);
}

#[test]
fn gateway_serves_local_subscribers_before_joining() {
    let user = User::new();
    let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
    let _a = start(&user, "a", &[("MACULA_BOOTSTRAP_SEEDS", &silent.local_addr().unwrap().to_string())]);
    let gateways = [mqtt(&user, "a")];
    let mut program = user.stream(&["--node", "a", "subscribe", "t", "-o", "ndjson"], "subscribed to t");
    let mut publisher = Client::connect("p", &gateways);
    publisher.publish(0, 1, 7).unwrap();
    assert_eq!(publisher.connection.read().unwrap(), (PUBREC, vec![0, 1]));
    assert_eq!(program.json()["payload"], "7");
}

#[test]
fn replica_that_restarts_first_keeps_acknowledged_messages() {
    let user = User::new();
    let a = start(&user, "a", &[("MACULA_GATEWAY_MQTT", &reserve_addr().to_string())]);
    let b = start(
        &user,
        "b",
        &[("MACULA_GATEWAY_MQTT", &reserve_addr().to_string()), ("MACULA_SEEDS", &a.addr())],
    );
    let gateways = [mqtt(&user, "a"), mqtt(&user, "b")];
    wait_for_both_gateways(&gateways);
    Client::connect("s", &gateways[1..]).connection.subscribe("t", 2).unwrap();
    wait_until("the replica subscribes", || {
        user.ctl(&["--node", "a", "subscriptions"]).stdout().contains(" t ")
    });
    // Once this is acknowledged, the replica has persisted the session.
    publish_up_to(0, &gateways[..1]);
    b.kill();
    a.kill();

    let a = start(&user, "a", &[("MACULA_GATEWAY_MQTT", &gateways[0])]);
    Client::connect("later", &gateways[..1]).publish_all(1..4);
    let _b = start(&user, "b", &[("MACULA_GATEWAY_MQTT", &gateways[1]), ("MACULA_SEEDS", &a.addr())]);
    wait_for_both_gateways(&gateways);
    let mut subscriber = Client::connect("s", &gateways[1..]);
    assert_eq!(subscriber.take_all(3, &AtomicUsize::new(0)), [0, 1, 2, 3]);
}
