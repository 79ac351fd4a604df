//! Tests of limits and timeouts against misbehaving and unreachable peers.

use std::time::{Duration, Instant};

use bytes::Bytes;
use macula_proto::limits::PAYLOAD_BYTES_MAX;
use macula_proto::{FrameKind, wire};
use quinn::ConnectionError;
use tokio::net::UdpSocket;

use super::*;
use crate::quic::link::CONTROL_REQUESTS_MAX;
use crate::quic::testing::*;
use crate::{Refusal, StreamRx as _};

const SHORT: Duration = Duration::from_millis(300);

fn short_timeouts() -> QuicConfig {
    let mut config = config();
    config.handshake_timeout = SHORT;
    config.first_frame_timeout = SHORT;
    config
}

impl Node {
    /// Completes a TLS handshake with `to` without sending a hello.
    async fn tls_only(&self, to: &Self) -> Connection {
        let inner = &self.transport.inner;
        let mut config = inner.credentials.client(None, None, Arc::default()).unwrap();
        config.transport_config(inner.transport_config.clone());
        inner.endpoint.connect_with(config, to.addr(), "macula").unwrap().await.unwrap()
    }

    fn link(&self, to: &Self) -> Arc<Link> {
        self.transport.inner.pool.lock().current(&to.id()).unwrap()
    }
}

fn frame(kind: FrameKind, header: &impl prost::Message) -> Bytes {
    Frame::new(kind, header, Bytes::new()).unwrap().to_bytes()
}

/// Binds a socket that never responds.
async fn silent_socket() -> (UdpSocket, SocketAddr) {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let addr = socket.local_addr().unwrap();
    (socket, addr)
}

#[tokio::test]
async fn silent_dialler_times_out() {
    let a = start(config());
    let b = start(short_timeouts());
    let connection = a.tls_only(&b).await;
    connection.closed().await;
    assert!(b.transport.peers().is_empty());
}

#[tokio::test]
async fn streams_and_data_are_limited_before_hello() {
    let a = start(config());
    let b = start(config());
    let connection = a.tls_only(&b).await;
    let (mut tx, _rx) = connection.open_bi().await.unwrap();
    assert!(timeout(Duration::ZERO, connection.open_bi()).await.is_err(), "a second stream was allowed");
    assert!(timeout(Duration::ZERO, connection.open_uni()).await.is_err(), "a lane was allowed");
    let endless = numbered(1, PAYLOAD_BYTES_MAX).to_bytes();
    assert!(tx.write_all(&endless).await.is_err(), "the oversized frame was accepted");
    assert_eq!(b.transport.metrics().drops(Dropped::BadFrame), 1);
}

#[tokio::test]
async fn hello_with_wrong_binding_is_refused() {
    let a = start(config());
    let b = start(config());
    let connection = a.tls_only(&b).await;
    let (mut tx, _rx) = connection.open_bi().await.unwrap();
    let body = prost::Message::encode_to_vec(&wire::HelloBody {
        major: 1,
        realms: vec![String::new()],
        contact: Some(a.contact().to_wire()),
        binding: vec![0; 32].into(),
        ..Default::default()
    });
    let identity = a.transport.inner.credentials.identity();
    let signed = macula_proto::seal(identity.secret(), macula_proto::Domain::HELLO, body.into());
    tx.write_all(&frame(FrameKind::HELLO, &wire::Hello { signed: Some(signed) })).await.unwrap();
    let ConnectionError::ApplicationClosed(close) = connection.closed().await else {
        panic!("expected an application close")
    };
    assert_eq!(close.error_code, Refusal::TamperedHello.close_code());
    assert_eq!(b.transport.metrics().refusals(&Refusal::TamperedHello), 1);
}

#[tokio::test]
async fn silent_handshakes_neither_pile_up_nor_disturb_a_peer() {
    let mut narrow = config();
    narrow.half_open_max = 4;
    narrow.retry_above = 2;
    let a = start(config());
    let b = start(narrow);
    let c = start(short_timeouts());
    a.transport.connect(Target::Addr(b.addr())).await.unwrap();
    let mut silent = Vec::new();
    for _ in 0..4 {
        // From the third attempt on, the listener requires a retry token.
        silent.push(c.tls_only(&b).await);
    }
    let refused = c.transport.connect(Target::Addr(b.addr())).await.unwrap_err();
    assert!(matches!(refused, TransportError::Unreachable { .. }), "{refused}");
    assert!(b.transport.metrics().drops(Dropped::HalfOpen) > 0);
    let lane = a.transport.lane(b.id(), LaneId::DATA).await.unwrap();
    lane.send(numbered(1, 10)).await.unwrap();
    assert_eq!(b.until_lane_number().await, 1);
}

#[tokio::test]
async fn abandoned_dials_do_not_lock_out_a_peer() {
    let mut narrow = config();
    narrow.half_open_max = 4;
    narrow.retry_above = 4;
    let a = start(config());
    let b = start(narrow);
    let inner = &a.transport.inner;
    for _ in 0..16 {
        // The dial ends before its first packet has left, so that packet closes the connection.
        let config = inner.credentials.client(None, None, Arc::default()).unwrap();
        drop(inner.endpoint.connect_with(config, b.addr(), "macula").unwrap());
        tokio::task::yield_now().await;
    }
    a.transport.connect(Target::Addr(b.addr())).await.unwrap();
    assert_eq!(b.transport.inner.endpoint.open_connections(), 1);
}

#[tokio::test]
async fn an_abandoned_dial_does_not_keep_answering_retries() {
    let mut busy = config();
    busy.retry_above = 0;
    let a = start(config());
    let b = start(busy);
    let inner = &a.transport.inner;
    let config = inner.credentials.client(None, None, Arc::default()).unwrap();
    drop(inner.endpoint.connect_with(config, b.addr(), "macula").unwrap());
    eventually("its second closing packet is ignored", || b.transport.metrics().drops(Dropped::HalfOpen) > 0)
        .await;
    a.transport.connect(Target::Addr(b.addr())).await.unwrap();
}

#[tokio::test]
async fn garbage_packets_do_not_disturb_a_peer() {
    let a = start(config());
    let b = start(config());
    let lane = a.knows(&b).transport.lane(b.id(), LaneId::DATA).await.unwrap();
    let (socket, _) = silent_socket().await;
    for n in 0..2_000_u32 {
        let mut garbage = vec![0; 1 + (n as usize * 7) % 1_300];
        rand::Rng::fill_bytes(&mut StdRng::seed_from_u64(u64::from(n)), &mut garbage);
        let _ = socket.send_to(&garbage, b.addr()).await;
        if n % 100 == 0 {
            lane.send(numbered(n / 100, 100)).await.unwrap();
        }
    }
    for n in 0..20 {
        assert_eq!(b.until_lane_number().await, n);
    }
    assert_eq!(b.transport.peers().len(), 1);
}

#[tokio::test]
async fn control_requests_are_limited_per_peer() {
    let a = start(config());
    let b = start(config());
    let c = start(config());
    let find = || Frame::new(FrameKind::DHT_FIND, &wire::Ping {}, Bytes::new()).unwrap();
    a.knows(&b);
    let mut served = Vec::new();
    for _ in 0..CONTROL_REQUESTS_MAX {
        let (tx, mut rx) = a.transport.stream(b.id(), find()).await.unwrap();
        rx.recv().await.unwrap();
        served.push((tx, rx));
    }
    let (_tx, mut waiting) = a.transport.stream(b.id(), find()).await.unwrap();
    let (_other_tx, mut other) = c.knows(&b).transport.stream(b.id(), find()).await.unwrap();
    other.recv().await.unwrap();
    assert!(timeout(Duration::ZERO, waiting.recv()).await.is_err(), "the limit was exceeded");
    served.pop();
    waiting.recv().await.unwrap();
}

#[tokio::test]
async fn per_source_limit_is_enforced() {
    let mut strict = config();
    strict.loopback_exempt = false;
    strict.per_source_max = 1;
    let a = start(strict);
    let b = start(config());
    let c = start(config());
    b.transport.connect(Target::Addr(a.addr())).await.unwrap();
    let refused = c.transport.connect(Target::Addr(a.addr())).await.unwrap_err();
    assert!(matches!(refused, TransportError::Refused { refusal: Refusal::Full, .. }), "{refused}");
    b.stop().await;
    eventually("the source's slot is released", || a.transport.metrics().connections() == 0).await;
    c.transport.connect(Target::Addr(a.addr())).await.unwrap();
}

#[tokio::test]
async fn local_addresses_are_exempt_from_source_limit() {
    let everywhere = |per_source_max| {
        let mut config = config();
        config.listen = "0.0.0.0:0".parse().unwrap();
        config.per_source_max = per_source_max;
        start(config)
    };
    let a = everywhere(1);
    let b = everywhere(1);
    let c = everywhere(1);
    // Use the externally reachable address, if this machine has one.
    let reachable = Target::Addr(a.contact().addrs[0]);
    b.transport.connect(reachable.clone()).await.unwrap();
    c.transport.connect(reachable).await.unwrap();
}

#[tokio::test]
async fn a_lane_opened_twice_or_beyond_the_last_ends_the_connection() {
    for lanes in [[1, 1], [0, 8]] {
        let a = start(config());
        let b = start(config());
        a.transport.connect(Target::Addr(b.addr())).await.unwrap();
        let link = a.link(&b);
        for lane in lanes {
            let mut stream = link.connection.open_uni().await.unwrap();
            stream.write_all(&frame(FrameKind::LANE_OPEN, &wire::LaneOpen { lane })).await.unwrap();
        }
        assert_eq!(a.until_down(&b).await, CloseReason::Protocol);
        assert_eq!(b.until_down(&a).await, CloseReason::Protocol);
    }
}

#[tokio::test]
async fn malformed_frame_closes_connection() {
    let a = start(config());
    let b = start(config());
    a.transport.connect(Target::Addr(b.addr())).await.unwrap();
    let mut stream = a.link(&b).connection.open_uni().await.unwrap();
    stream.write_all(&[0xff; 64]).await.unwrap();
    assert_eq!(b.until_down(&a).await, CloseReason::Protocol);
    assert_eq!(b.transport.metrics().drops(Dropped::BadFrame), 1);
}

#[tokio::test]
async fn malformed_datagram_is_counted_and_dropped() {
    let a = start(config());
    let b = start(config());
    a.transport.connect(Target::Addr(b.addr())).await.unwrap();
    a.link(&b).connection.send_datagram(Bytes::from_static(&[0xff; 20])).unwrap();
    eventually("it is counted", || b.transport.metrics().drops(Dropped::BadFrame) == 1).await;
    assert_eq!(b.transport.peers().len(), 1);
}

#[tokio::test]
async fn first_frame_timeout_closes_only_the_stream() {
    let a = start(config());
    let b = start(short_timeouts());
    a.transport.connect(Target::Addr(b.addr())).await.unwrap();
    let (mut tx, _rx) = a.link(&b).connection.open_bi().await.unwrap();
    tx.write_all(&[40]).await.unwrap();
    assert!(tx.stopped().await.unwrap().is_some(), "the peer stopped the stream");
    assert_eq!(b.transport.metrics().drops(Dropped::SilentStream), 1);
    assert_eq!(b.transport.peers().len(), 1);
}

#[tokio::test]
async fn dial_by_address_bypasses_and_clears_backoff() {
    let a = start(short_timeouts());
    let b = start(config());
    let (_socket, nowhere) = silent_socket().await;
    let absent = Target::Contact(Contact::new(b.id(), nowhere));
    let first = a.transport.connect(absent.clone()).await.unwrap_err();
    assert!(matches!(&first, TransportError::Unreachable { addrs, .. } if *addrs == [nowhere]), "{first}");
    let second = a.transport.connect(absent).await.unwrap_err();
    assert!(matches!(second, TransportError::BackingOff { .. }), "{second}");
    a.transport.connect(Target::Addr(b.addr())).await.unwrap();
    assert!(a.transport.inner.may_dial(&b.id(), &[]).is_ok(), "connecting clears the backoff");
}

#[tokio::test]
async fn is_back_clears_backoff() {
    let a = start(short_timeouts());
    let (_socket, nowhere) = silent_socket().await;
    let absent = Contact::new(start(config()).id(), nowhere);
    for _ in 0..2 {
        let failed = a.transport.connect(Target::Contact(absent.clone())).await.unwrap_err();
        assert!(matches!(failed, TransportError::Unreachable { .. }), "{failed}");
        a.transport.is_back(&absent.id);
    }
}

#[tokio::test]
async fn joined_dial_reports_own_wait_time() {
    let a = start(short_timeouts());
    let (_socket, nowhere) = silent_socket().await;
    let half = a.transport.inner.config.handshake_timeout / 2;
    let first = timeout(half, a.transport.connect(Target::Addr(nowhere))).await;
    assert!(first.is_err(), "the dial is still pending when its first caller times out");
    let asked = Instant::now();
    let late = a.transport.connect(Target::Addr(nowhere)).await.unwrap_err();
    let spent = asked.elapsed();
    assert!(
        matches!(late, TransportError::Unreachable { waited, .. } if waited <= spent),
        "{late}, in {spent:?}"
    );
}

#[tokio::test]
async fn an_address_of_the_other_family_is_refused_at_once() {
    let a = start(config());
    let refused = a.transport.connect(Target::Addr("[::1]:4000".parse().unwrap())).await.unwrap_err();
    let said = format!("IPv6 addresses cannot be reached from {}, where this node listens", a.addr());
    assert_eq!(refused.to_string(), said);
}

#[tokio::test]
async fn a_peer_that_moved_is_reached_while_its_old_address_is_still_being_tried() {
    let a = start(config());
    let b = start(config());
    let (_socket, nowhere) = silent_socket().await;
    let old = a.transport.connect(Target::Contact(Contact::new(b.id(), nowhere)));
    let new = async {
        // Let the dial to the old address start first.
        tokio::task::yield_now().await;
        a.transport.connect(Target::Contact(Contact::new(b.id(), b.addr()))).await
    };
    let (old, new) = tokio::join!(old, new);
    assert_eq!((old.unwrap().id, new.unwrap().id), (b.id(), b.id()), "both callers get the connection");
    assert!(a.transport.inner.dials.lock().is_empty());
}

#[tokio::test]
async fn an_address_that_does_not_answer_does_not_hold_up_the_next() {
    let a = start(config());
    let b = start(config());
    let (_socket, nowhere) = silent_socket().await;
    let contact = Contact { id: b.id(), addrs: vec![nowhere, b.addr()] };
    let info = a.transport.connect(Target::Contact(contact)).await.unwrap();
    assert_eq!(info.remote, b.addr());
    assert_eq!(a.book.addrs(&b.id())[0], b.addr(), "the working address comes first");
}

#[tokio::test]
async fn one_port_serves_ipv4_and_ipv6() {
    let mut both = config();
    both.listen = "[::]:0".parse().unwrap();
    let mut six = config();
    six.listen = "[::1]:0".parse().unwrap();
    let both = start(both);
    let four = start(config());
    let six = start(six);
    let port = both.addr().port();
    let info = four.transport.connect(Target::Addr(([127, 0, 0, 1], port).into())).await.unwrap();
    assert!(info.remote.is_ipv4());
    let info =
        six.transport.connect(Target::Addr(SocketAddr::new("::1".parse().unwrap(), port))).await.unwrap();
    assert!(info.remote.is_ipv6());
    both.until_up(&six).await;
    let remotes: Vec<SocketAddr> = both.transport.peers().iter().map(|info| info.remote).collect();
    assert!(remotes.contains(&four.addr()) && remotes.contains(&six.addr()), "{remotes:?}");
    assert!(both.contact().addrs.iter().all(|addr| !addr.ip().is_unspecified()));
    // A dual-stack node can also dial IPv4.
    let again = start(config());
    both.transport.connect(Target::Addr(again.addr())).await.unwrap();
    let unreachable = again.transport.connect(Target::Contact(six.contact())).await.unwrap_err();
    assert!(matches!(unreachable, TransportError::NoAddress(_)), "a v4 socket: {unreachable}");
}

#[tokio::test]
async fn an_evicted_connection_delivers_what_its_lanes_had_accepted() {
    let mut narrow = config();
    narrow.connections_max = 1;
    let a = start(narrow);
    let b = start_slow(config(), Duration::from_millis(1));
    let c = start(config());
    let lane = a.knows(&b).transport.lane(b.id(), LaneId::DATA).await.unwrap();
    for n in 0..100 {
        lane.send(numbered(n, 2_000)).await.unwrap();
    }
    // The connection cannot be evicted until all frames are acknowledged.
    while let Err(error) = a.transport.connect(Target::Contact(c.contact())).await {
        assert!(matches!(error, TransportError::PoolFull(1)), "{error}");
        // tidy: allow(sleep): there is no event to wait for when frames are acknowledged
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    for n in 0..100 {
        assert_eq!(b.until_lane_number().await, n);
    }
    assert_eq!(b.until_down(&a).await, CloseReason::Evicted);
    assert_eq!(a.transport.peers().len(), 1);
}

#[tokio::test]
async fn config_error_names_the_setting() {
    let mut short_timeouts = config();
    let mut nameless = config();
    short_timeouts.dead_after = short_timeouts.keep_alive;
    nameless.alpn = vec![String::new()];
    for (name, config) in [("`dead_after`", short_timeouts), ("`alpn`", nameless)] {
        let error = QuicTransport::bind(config, Arc::new(AddressBook::new(1))).unwrap_err();
        assert!(error.to_string().contains(name), "{error}");
    }
}

#[tokio::test]
async fn a_peer_that_was_killed_and_restarted_is_noticed_with_the_next_packet() {
    let b = start(config());
    let mut doomed = config();
    let target = Target::Contact(b.contact());
    let (identity, addr) = tokio::task::spawn_blocking({
        let doomed = doomed.clone();
        move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            let identity = doomed.identity.clone();
            let transport = runtime.block_on(async {
                let transport = QuicTransport::bind(doomed, Arc::new(AddressBook::new(1))).unwrap();
                let connected = transport.connect(target);
                connected.await.map(|_| transport)
            });
            // Drop the runtime first, so that no task can send a close frame.
            drop(runtime);
            (identity, transport.unwrap().local_addr())
        }
    })
    .await
    .unwrap();
    b.until(|seen| matches!(seen, Seen::Up(up) if up == identity.id()).then_some(())).await;
    doomed.listen = addr;
    let _restarted = start(doomed);
    b.transport.datagram(identity.id(), numbered(1, 200)).unwrap();
    let reason = b.until(|seen| match seen {
        Seen::Down(_, reason) => Some(reason),
        _ => None,
    });
    assert_eq!(reason.await, CloseReason::Lost);
}
