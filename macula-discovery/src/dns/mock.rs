//! A minimal DNS server on the loopback interface, for tests.

#![allow(clippy::unwrap_used, reason = "test support code fails by panicking")]

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::net::UdpSocket;

use super::srv::SrvRecord;

/// The only name with SRV records.
pub(super) const SERVICE: &str = "_macula._udp.mesh.example";

/// The only name with an A record.
pub(super) const HOST: &str = "a.mesh.example";

pub(super) type Records = Arc<Mutex<Vec<SrvRecord>>>;

/// Starts a DNS server whose SRV records for `mesh.example` point to `ports` on localhost, in that order of
/// priority. Returns the server's address.
pub async fn serve_srv_records(ports: &[u16]) -> SocketAddr {
    let (addr, records) = server().await;
    *records.lock() = (1..).zip(ports).map(|(priority, port)| record(priority, *port)).collect();
    addr
}

pub(super) async fn server() -> (SocketAddr, Records) {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let addr = socket.local_addr().unwrap();
    let records = Records::default();
    let shared = records.clone();
    tokio::spawn(async move {
        let mut query = [0; 512];
        while let Ok((length, from)) = socket.recv_from(&mut query).await {
            let answer = answer(&query[..length], &shared.lock());
            socket.send_to(&answer, from).await.unwrap();
        }
    });
    (addr, records)
}

/// Builds the response to `query` (RFC 1035 §4.1).
pub(super) fn answer(query: &[u8], records: &[SrvRecord]) -> Vec<u8> {
    let name = query[12..].iter().position(|byte| *byte == 0).unwrap() + 1;
    let question = &query[12..12 + name + 4];
    let mut answers = Vec::new();
    let mut additional = Vec::new();
    if question == [&labels(SERVICE)[..], &[0, SRV, 0, 1]].concat() {
        for SrvRecord { priority, weight, port, target, addrs } in records {
            let mut data: Vec<u8> =
                [*priority, *weight, *port].iter().flat_map(|number| number.to_be_bytes()).collect();
            data.extend(labels(target));
            answers.push(resource(SERVICE, SRV, &data));
            additional.extend(addrs.iter().map(|addr| match addr {
                IpAddr::V4(addr) => resource(target, A, &addr.octets()),
                IpAddr::V6(_) => unreachable!("no test uses IPv6 targets"),
            }));
        }
    } else if question == [&labels(HOST)[..], &[0, A, 0, 1]].concat() {
        answers.push(resource(HOST, A, &[127, 0, 0, 1]));
    }
    let code = if answers.is_empty() { 3 } else { 0 };
    let counts = [0, 1, 0, answers.len() as u8, 0, 0, 0, additional.len() as u8];
    let header = [query[0], query[1], 0x81, 0x80 | code];
    [&header[..], &counts, question, &answers.concat(), &additional.concat()].concat()
}

// Record types.
const A: u8 = 1;
const SRV: u8 = 33;

/// Encodes a resource record with a TTL of one second.
fn resource(name: &str, kind: u8, data: &[u8]) -> Vec<u8> {
    [&labels(name)[..], &[0, kind, 0, 1, 0, 0, 0, 1, 0, data.len() as u8], data].concat()
}

pub(super) fn labels(name: &str) -> Vec<u8> {
    let labels = name.split('.').filter(|label| !label.is_empty());
    let mut bytes: Vec<u8> =
        labels.flat_map(|label| [&[label.len() as u8], label.as_bytes()].concat()).collect();
    bytes.push(0);
    bytes
}

pub(super) fn record(priority: u16, port: u16) -> SrvRecord {
    SrvRecord { priority, weight: 0, port, target: "localhost".into(), addrs: Vec::new() }
}
