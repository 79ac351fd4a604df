//! Look-ups at a DNS server of the test's own, on a port of the loopback.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::net::UdpSocket;

use super::*;
use crate::Node;
use crate::bootstrap::Seed;
use crate::bootstrap::resolver::Resolver;

/// The only service that the server knows.
const SERVICE: &str = "_macula._udp.mesh.example";

/// The only host whose address it tells when asked.
const HOST: &str = "a.mesh.example";

type Records = Arc<Mutex<Vec<SrvRecord>>>;

async fn server() -> (SocketAddr, Records) {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let addr = socket.local_addr().unwrap();
    let records = Records::default();
    let known = records.clone();
    tokio::spawn(async move {
        let mut query = [0; 512];
        while let Ok((length, from)) = socket.recv_from(&mut query).await {
            let answer = answer(&query[..length], &known.lock());
            socket.send_to(&answer, from).await.unwrap();
        }
    });
    (addr, records)
}

/// RFC 1035 §4.1. The question is repeated.
fn answer(query: &[u8], records: &[SrvRecord]) -> Vec<u8> {
    let name = query[12..].iter().position(|byte| *byte == 0).unwrap() + 1;
    let question = &query[12..12 + name + 4];
    let mut answers = Vec::new();
    let mut further = Vec::new();
    if question == [&labels(SERVICE)[..], &[0, SRV, 0, 1]].concat() {
        for SrvRecord { priority, weight, port, target, addrs } in records {
            let mut data: Vec<u8> =
                [*priority, *weight, *port].iter().flat_map(|number| number.to_be_bytes()).collect();
            data.extend(labels(target));
            answers.push(resource(SERVICE, SRV, &data));
            further.extend(addrs.iter().map(|addr| match addr {
                IpAddr::V4(addr) => resource(target, A, &addr.octets()),
                IpAddr::V6(_) => unreachable!("no test has one"),
            }));
        }
    } else if question == [&labels(HOST)[..], &[0, A, 0, 1]].concat() {
        answers.push(resource(HOST, A, &[127, 0, 0, 1]));
    }
    let code = if answers.is_empty() { 3 } else { 0 };
    let counts = [0, 1, 0, answers.len() as u8, 0, 0, 0, further.len() as u8];
    let heading = [query[0], query[1], 0x81, 0x80 | code];
    [&heading[..], &counts, question, &answers.concat(), &further.concat()].concat()
}

/// Types of records.
const A: u8 = 1;
const SRV: u8 = 33;

/// A record that is good for a second.
fn resource(name: &str, kind: u8, data: &[u8]) -> Vec<u8> {
    [&labels(name)[..], &[0, kind, 0, 1, 0, 0, 0, 1, 0, data.len() as u8], data].concat()
}

fn labels(name: &str) -> Vec<u8> {
    let labels = name.split('.').filter(|label| !label.is_empty());
    let mut bytes: Vec<u8> =
        labels.flat_map(|label| [&[label.len() as u8], label.as_bytes()].concat()).collect();
    bytes.push(0);
    bytes
}

fn record(priority: u16, port: u16) -> SrvRecord {
    SrvRecord { priority, weight: 0, port, target: "localhost".into(), addrs: Vec::new() }
}

#[tokio::test]
async fn targets_come_by_priority_and_a_change_is_seen_at_the_next_look_up() {
    let (server, records) = server().await;
    let resolver = Resolver::new(&[server]);
    let ports = async |seed: &str| {
        let found = resolver.addresses(&seed.parse::<Seed>().unwrap()).await;
        let found = found.map_err(|error| error.to_string())?;
        assert!(found.iter().all(|addr| addr.ip().is_loopback()), "{found:?}");
        let mut ports: Vec<_> = found.iter().map(SocketAddr::port).collect();
        ports.dedup();
        Ok::<_, String>(ports)
    };
    *records.lock() = vec![record(20, 2), record(10, 1), record(30, 3)];
    assert_eq!(ports("mesh.example").await, Ok(vec![1, 2, 3]));
    *records.lock() = vec![record(0, 4)];
    assert_eq!(ports("mesh.example").await, Ok(vec![4]));
    assert_eq!(ports(SERVICE).await, Ok(vec![4]));
    *records.lock() = vec![SrvRecord { target: ".".into(), ..record(0, 0) }];
    assert!(ports("mesh.example").await.unwrap_err().contains("name no host"));
    let none = ports("_other._udp.mesh.example").await.unwrap_err();
    assert!(none.contains("_other._udp.mesh.example has no SRV records"), "{none}");
}

#[tokio::test]
async fn names_with_other_letters_stay_as_dns_writes_them() {
    let (server, records) = server().await;
    let target = "xn--bcher-kva.example";
    *records.lock() = vec![SrvRecord { target: target.into(), ..record(1, 1) }];
    let found = look_up(&resolver(&[server]).unwrap(), SERVICE).await.unwrap();
    assert_eq!(found[0].target, target);
}

#[tokio::test]
async fn hosts_that_only_these_servers_know_are_found() {
    let (server, records) = server().await;
    let addrs = vec!["127.0.0.7".parse().unwrap()];
    *records.lock() = vec![
        SrvRecord { target: HOST.into(), ..record(1, 1) },
        SrvRecord { target: "b.mesh.example".into(), addrs, ..record(2, 2) },
    ];
    let found = Resolver::new(&[server]).addresses(&"mesh.example".parse().unwrap()).await.unwrap();
    assert_eq!(found, ["127.0.0.1:1", "127.0.0.7:2"].map(|addr| addr.parse().unwrap()));
    // A domain without such records is a host.
    let found = Resolver::new(&[server]).addresses(&HOST.parse().unwrap()).await.unwrap();
    assert_eq!(found, [SocketAddr::from(([127, 0, 0, 1], PORT))]);
}

#[tokio::test]
async fn a_node_joins_through_the_records_of_a_domain_though_the_first_target_is_silent() {
    let (server, records) = server().await;
    let first = Node::builder().listen("127.0.0.1:0").start().await.unwrap();
    let silent = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let port = |addr: SocketAddr| addr.port();
    *records.lock() =
        vec![record(1, port(silent.local_addr().unwrap())), record(2, port(first.listen_addrs()[0]))];
    let second = Node::builder().listen("127.0.0.1:0").seed("mesh.example");
    let second = second.set("bootstrap.dns_servers", server.to_string()).start().await.unwrap();
    second.joined().await.unwrap();
    assert_eq!(second.members().len(), 2);
    for node in [second, first] {
        node.shutdown().await;
    }
}

#[tokio::test]
async fn a_host_is_found_although_its_srv_query_fails_or_is_not_answered() {
    const SERVER_FAILURE: u8 = 2;
    const REFUSED: u8 = 5;
    for code in [Some(SERVER_FAILURE), Some(REFUSED), None] {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let server = socket.local_addr().unwrap();
        tokio::spawn(async move {
            let mut query = [0; 512];
            while let Ok((length, from)) = socket.recv_from(&mut query).await {
                let mut answer = answer(&query[..length], &[]);
                if query[12..].starts_with(b"\x07_macula") {
                    let Some(code) = code else { continue };
                    answer[3] = 0x80 | code;
                }
                socket.send_to(&answer, from).await.unwrap();
            }
        });
        let found = Resolver::new(&[server]).addresses(&HOST.parse().unwrap()).await;
        assert_eq!(found.unwrap(), [SocketAddr::from(([127, 0, 0, 1], PORT))], "{code:?}");
    }
}

#[tokio::test]
async fn a_host_is_found_although_its_aaaa_query_is_not_answered() {
    const AAAA: u8 = 28;
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let server = socket.local_addr().unwrap();
    tokio::spawn(async move {
        let ignored = [&labels(HOST)[..], &[0, AAAA]].concat();
        let mut query = [0; 512];
        while let Ok((length, from)) = socket.recv_from(&mut query).await {
            if !query[12..].starts_with(&ignored) {
                socket.send_to(&answer(&query[..length], &[]), from).await.unwrap();
            }
        }
    });
    let found = Resolver::new(&[server]).addresses(&HOST.parse().unwrap()).await;
    assert_eq!(found.unwrap(), [SocketAddr::from(([127, 0, 0, 1], PORT))]);
}
