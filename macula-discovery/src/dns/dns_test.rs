//! Tests of SRV and host lookups against a mock DNS server.

use tokio::net::UdpSocket;

use super::mock::{HOST, SERVICE, answer, labels, record, server};
use super::*;
use crate::{Resolver, Seed};

#[tokio::test]
async fn targets_are_sorted_by_priority_and_not_cached() {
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
    assert!(ports("mesh.example").await.unwrap_err().contains("no SRV target"));
    let none = ports("_other._udp.mesh.example").await.unwrap_err();
    assert!(none.contains("_other._udp.mesh.example has no SRV records"), "{none}");
}

#[tokio::test]
async fn internationalized_names_stay_in_ascii_form() {
    let (server, records) = server().await;
    let target = "xn--bcher-kva.example";
    *records.lock() = vec![SrvRecord { target: target.into(), ..record(1, 1) }];
    let found = look_up(&resolver(&[server]).unwrap(), SERVICE).await.unwrap();
    assert_eq!(found[0].target, target);
}

#[tokio::test]
async fn targets_are_resolved_by_configured_servers() {
    let (server, records) = server().await;
    let addrs = vec!["127.0.0.7".parse().unwrap()];
    *records.lock() = vec![
        SrvRecord { target: HOST.into(), ..record(1, 1) },
        SrvRecord { target: "b.mesh.example".into(), addrs, ..record(2, 2) },
    ];
    let found = Resolver::new(&[server]).addresses(&"mesh.example".parse().unwrap()).await.unwrap();
    assert_eq!(found, ["127.0.0.1:1", "127.0.0.7:2"].map(|addr| addr.parse().unwrap()));
    // A domain without SRV records is resolved as a host.
    let found = Resolver::new(&[server]).addresses(&HOST.parse().unwrap()).await.unwrap();
    assert_eq!(found, [SocketAddr::from(([127, 0, 0, 1], DEFAULT_PORT))]);
}

#[tokio::test]
async fn failed_srv_query_falls_back_to_host_lookup() {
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
        assert_eq!(found.unwrap(), [SocketAddr::from(([127, 0, 0, 1], DEFAULT_PORT))], "{code:?}");
    }
}

#[tokio::test]
async fn unanswered_aaaa_query_does_not_hide_a_record() {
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
    assert_eq!(found.unwrap(), [SocketAddr::from(([127, 0, 0, 1], DEFAULT_PORT))]);
}
