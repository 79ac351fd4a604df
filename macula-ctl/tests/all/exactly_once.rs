//! Messages of QoS 2 come once, though their gateway is killed while they are under way, or cannot take them yet.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{ErrorKind, Read as _, Result, Write as _};
use std::net::{TcpStream, UdpSocket};
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::thread;

use crate::gateway::{mqtt, start};
use crate::support::{PATIENCE, User};

/// So many messages are under way at once. Their packet identifiers are used again at once.
const WINDOW: usize = 10;

const PUBLISH: u8 = 0x34;
const REPEATED: u8 = 0x08;
const PUBREC: u8 = 0x50;
const PUBREL: u8 = 0x62;
const PUBCOMP: u8 = 0x70;

/// In a CONNACK: the client is to try again.
const UNAVAILABLE: u8 = 3;

/// For a port that is opened again after a kill: at 127.0.0.1, another test or a client may take it meanwhile.
const QUIET: &str = "127.0.0.2:0";

/// A client of MQTT 3.1.1 that goes on with its session at the next gateway when it loses one.
struct Client<'a> {
    user: &'a User,
    id: &'a str,
    gateways: &'a [String],
    stream: TcpStream,
}

impl<'a> Client<'a> {
    fn connect(user: &'a User, id: &'a str, gateways: &'a [String]) -> Self {
        Self { user, id, gateways, stream: find(user, id, gateways) }
    }

    fn go_on(&mut self) {
        self.stream = find(self.user, self.id, self.gateways);
    }

    fn send(&mut self, first: u8, body: &[u8]) -> Result<()> {
        self.stream.write_all(&[&[first, body.len() as u8], body].concat())
    }

    /// The next packet. All are short.
    fn next(&mut self) -> Result<(u8, Vec<u8>)> {
        let mut head = [0; 2];
        self.stream.read_exact(&mut head)?;
        let mut body = vec![0; head[1].into()];
        self.stream.read_exact(&mut body)?;
        Ok((head[0], body))
    }

    fn subscribe(&mut self, topic: &str) {
        self.send(0x82, &[&[0, 1, 0, topic.len() as u8], topic.as_bytes(), &[2]].concat()).unwrap();
        assert_eq!(self.next().unwrap(), (0x90, vec![0, 1, 2]));
    }

    fn publish(&mut self, flags: u8, packet: u16, number: usize) -> Result<()> {
        let body = [&b"\0\x01t"[..], &packet.to_be_bytes(), number.to_string().as_bytes()].concat();
        self.send(PUBLISH | flags, &body)
    }

    /// Publishes numbers, until a gateway is done with all.
    fn publish_all(&mut self, mut numbers: Range<usize>) {
        let mut under_way = BTreeMap::new();
        while !numbers.is_empty() || !under_way.is_empty() {
            if self.publish_some(&mut numbers, &mut under_way).is_ok() {
                continue;
            }
            self.go_on();
            for (packet, (number, is_received)) in &under_way {
                // An error shows again when the answer is read.
                let _ = match is_received {
                    true => self.send(PUBREL, &packet.to_be_bytes()),
                    false => self.publish(REPEATED, *packet, *number),
                };
            }
        }
    }

    /// `under_way`: by packet identifier, and whether the gateway has received it.
    fn publish_some(
        &mut self,
        numbers: &mut Range<usize>,
        under_way: &mut BTreeMap<u16, (usize, bool)>,
    ) -> Result<()> {
        while under_way.len() < WINDOW
            && let Some(number) = numbers.next()
        {
            let packet = (1..).find(|packet| !under_way.contains_key(packet)).unwrap();
            under_way.insert(packet, (number, false));
            self.publish(0, packet, number)?;
        }
        let (first, body) = self.next()?;
        let packet = u16::from_be_bytes([body[0], body[1]]);
        match first {
            PUBREC => {
                under_way.get_mut(&packet).unwrap().1 = true;
                self.send(PUBREL, &body)
            }
            PUBCOMP => {
                assert!(under_way.remove(&packet).is_some());
                Ok(())
            }
            _ => panic!("{first:x} {body:?}"),
        }
    }

    /// Takes what comes, until the number `last` is there.
    fn take_all(&mut self, last: usize, taken: &AtomicUsize) -> Vec<usize> {
        let mut numbers = Vec::new();
        let mut under_way = BTreeSet::new();
        while !(numbers.contains(&last) && under_way.is_empty()) {
            let Ok((first, body)) = self.next() else {
                self.go_on();
                continue;
            };
            let at = if first == PUBREL { 0 } else { 3 };
            let packet = [body[at], body[at + 1]];
            let answer = if first == PUBREL {
                under_way.remove(&packet);
                PUBCOMP
            } else {
                if under_way.insert(packet) {
                    numbers.push(std::str::from_utf8(&body[5..]).unwrap().parse().unwrap());
                    taken.fetch_add(1, Relaxed);
                }
                PUBREC
            };
            // An error shows again when the next packet is read.
            let _ = self.send(answer, &packet);
        }
        numbers.sort_unstable();
        numbers
    }
}

/// Publishes the numbers from 0 to `last`. Whatever comes twice comes before that one.
fn publish_up_to(last: usize, user: &User, gateways: &[String]) {
    let mut publisher = Client::connect(user, "p", gateways);
    publisher.publish_all(0..last);
    publisher.publish_all(last..last + 1);
}

fn wait_until_they_know_each_other(user: &User, gateways: &[String; 2]) {
    static PROBES: AtomicUsize = AtomicUsize::new(0);
    for (from, to) in [(0, 1), (1, 0)] {
        user.until("gateways know each other", || {
            let id = format!("probe{}", PROBES.fetch_add(1, Relaxed));
            hello(&gateways[from], &id).is_ok() && hello(&gateways[to], &id).is_ok_and(|found| found.1)
        });
    }
}

/// Connects to the first gateway that answers.
fn find(user: &User, id: &str, gateways: &[String]) -> TcpStream {
    let mut found = None;
    user.until("a gateway lets the client in", || {
        found = gateways.iter().find_map(|gateway| hello(gateway, id).ok());
        found.is_some()
    });
    found.unwrap().0
}

/// Connects, and says whether the session was there.
fn hello(gateway: &str, id: &str) -> Result<(TcpStream, bool)> {
    let mut stream = TcpStream::connect(gateway)?;
    stream.set_read_timeout(Some(PATIENCE))?;
    let body = [&b"\0\x04MQTT\x04\0\0\x3C\0"[..], &[id.len() as u8], id.as_bytes()].concat();
    stream.write_all(&[&[0x10, body.len() as u8], &body[..]].concat())?;
    let mut answer = [0; 4];
    stream.read_exact(&mut answer)?;
    if answer[3] == UNAVAILABLE {
        return Err(ErrorKind::ConnectionRefused.into());
    }
    assert_eq!((answer[0], answer[3]), (0x20, 0), "it is let in");
    Ok((stream, answer[2] == 1))
}

#[test]
fn a_killed_gateway_leaves_no_message_twice_and_none_out() {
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
    wait_until_they_know_each_other(&user, &gateways);
    let mut program = user.stream(&["--node", "c", "subscribe", "t", "-o", "ndjson"], "subscribed to t");
    let mut subscriber = Client::connect(&user, "s", &gateways[1..]);
    subscriber.subscribe("t");
    let mut next = || program.json()["payload"].as_str().unwrap().parse::<usize>().unwrap();

    let taken = AtomicUsize::new(0);
    thread::scope(|scope| {
        let subscribing = scope.spawn(|| subscriber.take_all(COUNT, &taken));
        let publishing = scope.spawn(|| publish_up_to(COUNT, &user, &gateways));
        let mut numbers: Vec<usize> = (0..100).map(|_| next()).collect();
        a.kill();
        while !numbers.contains(&COUNT) {
            numbers.push(next());
        }
        numbers.sort_unstable();
        assert_eq!(numbers, (0..=COUNT).collect::<Vec<_>>(), "at a program");
        assert_eq!(subscribing.join().unwrap(), (0..=COUNT).collect::<Vec<_>>(), "at a client");
        publishing.join().unwrap();
    });
    drop(b);
}

#[test]
fn a_gateway_that_is_killed_with_both_clients_goes_on_where_it_was() {
    const COUNT: usize = 400;
    let user = User::new();
    let mut node = start(&user, "a", &[("MACULA_GATEWAY_MQTT", QUIET)]);
    let gateways = [mqtt(&user, "a")];
    let mut subscriber = Client::connect(&user, "s", &gateways);
    subscriber.subscribe("t");
    let taken = AtomicUsize::new(0);
    thread::scope(|scope| {
        let subscribing = scope.spawn(|| subscriber.take_all(COUNT, &taken));
        let publishing = scope.spawn(|| publish_up_to(COUNT, &user, &gateways));
        for killed_at in [100, 200, 300] {
            user.until("messages come", || taken.load(Relaxed) >= killed_at);
            node.kill();
            node = start(&user, "a", &[("MACULA_GATEWAY_MQTT", &gateways[0])]);
        }
        publishing.join().unwrap();
        assert_eq!(subscribing.join().unwrap(), (0..=COUNT).collect::<Vec<_>>());
    });
}

#[test]
fn a_restarted_gateway_confirms_nothing_before_its_sessions_subscribe_again() {
    let user = User::new();
    let node = start(&user, "a", &[("MACULA_GATEWAY_MQTT", QUIET)]);
    let gateways = [mqtt(&user, "a")];
    let mut subscriber = Client::connect(&user, "s", &gateways);
    // They are restored in the order of their names, a few at a time.
    (0..500).for_each(|number| subscriber.subscribe(&format!("other{number}")));
    subscriber.subscribe("t");
    node.kill();
    let _node = thread::scope(|scope| {
        scope.spawn(|| publish_up_to(3, &user, &gateways));
        start(&user, "a", &[("MACULA_GATEWAY_MQTT", &gateways[0])])
    });
    assert_eq!(subscriber.take_all(3, &AtomicUsize::new(0)), [0, 1, 2, 3]);
}

#[test]
fn a_gateway_that_cannot_join_its_mesh_confirms_nothing_until_it_has() {
    let user = User::new();
    let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
    let _a = start(&user, "a", &[("MACULA_BOOTSTRAP_SEEDS", &silent.local_addr().unwrap().to_string())]);
    let gateways = [mqtt(&user, "a")];
    let b = user.start("b", &[]);
    let mut program = user.stream(&["--node", "b", "subscribe", "t", "-o", "ndjson"], "subscribed to t");
    let mut publisher = Client::connect(&user, "p", &gateways);
    publisher.publish(0, 1, 7).unwrap();
    assert_eq!(publisher.next().unwrap_err().kind(), ErrorKind::UnexpectedEof, "it ends without an answer");

    user.json(&["--node", "a", "join", &b.addr()]);
    publisher.go_on();
    publisher.publish(REPEATED, 1, 7).unwrap();
    assert_eq!(publisher.next().unwrap(), (PUBREC, vec![0, 1]));
    assert_eq!(program.json()["payload"], "7");
}

#[test]
fn a_copy_that_is_back_first_after_a_power_cut_keeps_what_it_confirms() {
    let user = User::new();
    let a = start(&user, "a", &[("MACULA_GATEWAY_MQTT", QUIET)]);
    let b = start(&user, "b", &[("MACULA_GATEWAY_MQTT", QUIET), ("MACULA_SEEDS", &a.addr())]);
    let gateways = [mqtt(&user, "a"), mqtt(&user, "b")];
    wait_until_they_know_each_other(&user, &gateways);
    Client::connect(&user, "s", &gateways[1..]).subscribe("t");
    user.until("the copy subscribes", || {
        user.ctl(&["--node", "a", "subscriptions"]).stdout().contains(" t ")
    });
    // The copy has this on its disk, and its session with it.
    publish_up_to(0, &user, &gateways[..1]);
    b.kill();
    a.kill();

    let a = start(&user, "a", &[("MACULA_GATEWAY_MQTT", &gateways[0])]);
    Client::connect(&user, "later", &gateways[..1]).publish_all(1..4);
    let _b = start(&user, "b", &[("MACULA_GATEWAY_MQTT", &gateways[1]), ("MACULA_SEEDS", &a.addr())]);
    wait_until_they_know_each_other(&user, &gateways);
    let mut subscriber = Client::connect(&user, "s", &gateways[1..]);
    assert_eq!(subscriber.take_all(3, &AtomicUsize::new(0)), [0, 1, 2, 3]);
}
