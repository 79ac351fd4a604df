//! Tests of changing trust and certificates during live connections and handshakes.

use std::time::Duration;

use macula_proto::Signer as _;
use rcgen::date_time_ymd;

use super::*;
use crate::quic::hello::accept_hello;
use crate::quic::testing::*;
use crate::{AddressBook, Authority, Claims, LaneError, LaneId, Target, Transport as _, TransportError};

#[tokio::test]
async fn peer_revoked_before_hello_is_disconnected() {
    let authority = TestAuthority::new(7);
    let a = start(config_under(&authority));
    let config = config_under(&authority);
    let identity = config.identity.clone();
    // Do not call `serve` on this peer, because the test drives its handshake manually.
    let peer = QuicTransport::bind(config, Arc::new(AddressBook::new(1))).unwrap();
    let dialler = a.transport.clone();
    let addr = peer.local_addr();
    let dial = tokio::spawn(async move { dialler.connect(Target::Addr(addr)).await });
    let connection = peer.inner.endpoint.accept().await.unwrap().await.unwrap();

    a.transport.reload_trust(&authority.trust(&[&identity])).unwrap();
    let me = peer.inner.local_hello();
    // The connection may close before the hello exchange completes.
    let _ = accept_hello(&connection, &me, &identity, a.id(), |_| async { Ok(()) }).await;
    let end = a.until(|seen| match seen {
        Seen::Down(id, reason) if id == identity.id() => Some(reason),
        _ => None,
    });
    assert_eq!(end.await, CloseReason::Revoked);
    assert_eq!(refusal_of(&connection.closed().await), Some(Refusal::Revoked));
    let _ = dial.await.unwrap();
}

#[tokio::test]
async fn revocation_applies_once_crl_signer_is_known() {
    let root = TestAuthority::new(7);
    let old = root.below(8, 8, |_| {});
    let new = root.below(8, 9, |_| {});
    let revoked = old.issue(Dates::Good);
    let crls = vec![new.list(2021, &[&revoked]), root.list(2021, &[])];
    let trust = |crls| Trust::Authority { roots: vec![root.root.clone()], crls };
    let node = |identity, crls| {
        let mut config = config_of(identity);
        config.trust = trust(crls);
        start(config)
    };
    let a = node(old.issue(Dates::Good), crls);
    let b = node(revoked, Vec::new());
    let c = node(new.issue(Dates::Good), Vec::new());
    a.transport.connect(Target::Addr(b.addr())).await.unwrap();
    a.transport.inner.recheck_on_new_signer();
    assert!(a.transport.is_connected(&b.id()));
    a.transport.connect(Target::Addr(c.addr())).await.unwrap();
    // The maintenance task normally calls this periodically.
    a.transport.inner.recheck_on_new_signer();
    assert_eq!(a.until_down(&b).await, CloseReason::Revoked);
    assert!(a.transport.is_connected(&c.id()));
}

#[tokio::test]
async fn refusal_is_reported_until_certificate_changes() {
    let authority = TestAuthority::new(7);
    let config = config_under(&authority);
    let identity = config.identity.clone();
    let a = start(config_under(&authority));
    let b = start(config);
    b.transport.connect(Target::Addr(a.addr())).await.unwrap();
    assert_eq!(b.transport.refused_by_peers(), None);

    // Only `a` gets the new revocation list, so `b` learns of it from the refusal.
    a.transport.reload_trust(&authority.trust(&[&identity])).unwrap();
    b.until_down(&a).await;
    let told = CertificateWarning::by_peer(a.id(), Refusal::Revoked);
    assert_eq!(b.transport.refused_by_peers(), Some(told.clone()));
    assert!(told.to_string().starts_with("peers refuse this node's certificate, node "), "{told}");
    assert!(b.transport.connect(Target::Addr(a.addr())).await.is_err());
    assert_eq!(b.transport.refused_by_peers(), Some(told));

    b.transport.reload_identity(authority.renew(identity.secret())).unwrap();
    assert_eq!(b.transport.refused_by_peers(), None);
    b.transport.connect(Target::Addr(a.addr())).await.unwrap();
}

#[tokio::test]
async fn a_node_is_not_warned_of_a_certificate_that_it_has_replaced() {
    let authority = TestAuthority::new(7);
    let config = config_under(&authority);
    let old = config.identity.clone();
    let a = start(config_under(&authority));
    let b = start(config);
    b.transport.connect(Target::Addr(a.addr())).await.unwrap();
    b.transport.reload_identity(authority.renew(old.secret())).unwrap();
    a.transport.reload_trust(&authority.trust(&[&old])).unwrap();
    assert_eq!(b.until_down(&a).await, CloseReason::Revoked);
    assert_eq!(b.transport.refused_by_peers(), None);
    b.transport.connect(Target::Addr(a.addr())).await.unwrap();
}

#[tokio::test]
async fn uncertified_node_records_refusal() {
    let authority = TestAuthority::new(7);
    let mut outsider = config();
    outsider.trust = authority.trust(&[]);
    let a = start(config_under(&authority));
    let b = start(outsider);
    b.transport.connect(Target::Addr(a.addr())).await.unwrap_err();
    let told = CertificateWarning::by_peer(a.id(), Refusal::UnknownAuthority);
    assert_eq!(b.transport.refused_by_peers(), Some(told));
}

#[tokio::test]
async fn expired_peer_is_disconnected_and_can_reconnect() {
    let authority = TestAuthority::new(7);
    let start_until = |year| {
        let mut config =
            config_of(authority.issue_with(|params| params.not_after = date_time_ymd(year, 1, 1)));
        config.trust = authority.trust(&[]);
        start(config)
    };
    let [a, b, c] = [2110, 2100, 2110].map(start_until);
    a.transport.connect(Target::Addr(b.addr())).await.unwrap();
    a.transport.connect(Target::Addr(c.addr())).await.unwrap();
    a.transport.inner.recheck_expired(UnixTime::now(), year_2105());
    assert_eq!(a.until_down(&b).await, CloseReason::Evicted);
    assert!(a.transport.is_connected(&c.id()));
    assert_eq!(b.transport.refused_by_peers(), None, "it may have renewed its certificate");
    b.transport.connect(Target::Addr(a.addr())).await.unwrap();
}

#[tokio::test]
async fn open_trust_keeps_expired_peer() {
    let a = start(config());
    let b = start(config());
    a.transport.connect(Target::Addr(b.addr())).await.unwrap();
    let link = a.transport.inner.pool.lock().current(&b.id()).unwrap();
    let after = UnixTime::since_unix_epoch(Duration::from_secs(link.expiries[0] + 1));
    a.transport.inner.recheck_expired(UnixTime::now(), after);
    assert!(!link.draining.is_cancelled() && !link.is_closed());
}

/// Issues a certificate for `node` that is valid starting at `from`, in Unix seconds.
fn certify(authority: &Authority, node: &Node, from: u64) -> Identity {
    let secret = node.transport.inner.credentials.identity().secret().clone();
    let from = UnixMillis(from * 1_000);
    let until = UnixMillis(4_000_000_000_000);
    let certificate = authority.certify(&secret.public_key(), &Claims::default(), from, until).unwrap();
    Identity::with_chain(secret, vec![certificate]).unwrap()
}

fn trust_in(authority: &Authority) -> Trust {
    Trust::Authority { roots: vec![authority.certificate().clone()], crls: Vec::new() }
}

/// Sends a numbered frame, retrying on a new lane if the current one closes.
async fn send_number(from: &QuicTransport, to: NodeId, n: u32) {
    let mut frame = numbered(n, 5_000);
    while let Err(LaneError::Closed(back) | LaneError::Full(back)) =
        from.lane(to, LaneId::DATA).await.unwrap().send(frame).await
    {
        frame = back;
    }
}

#[tokio::test]
async fn a_mesh_is_closed_under_full_lanes_without_losing_anything() {
    const COUNT: u32 = 4_000;
    let authority = Authority::generate("home");
    let a = start(config());
    let b = start(config());
    let stranger = start(config());
    a.knows(&b);
    b.knows(&a);
    a.transport.connect(Target::Id(b.id())).await.unwrap();
    stranger.transport.connect(Target::Addr(a.addr())).await.unwrap();
    let back = b.transport.clone();
    let to = a.id();
    let sending_back = tokio::spawn(async move {
        for n in 0..COUNT {
            send_number(&back, to, n).await;
        }
    });
    for n in 0..COUNT {
        match n {
            800 => a.transport.reload_identity(certify(&authority, &a, 0)).unwrap(),
            1_600 => b.transport.reload_identity(certify(&authority, &b, 0)).unwrap(),
            2_400 => a.transport.reload_trust(&trust_in(&authority)).unwrap(),
            3_200 => b.transport.reload_trust(&trust_in(&authority)).unwrap(),
            _ => {}
        }
        send_number(&a.transport, b.id(), n).await;
    }
    sending_back.await.unwrap();
    for node in [&a, &b] {
        for n in 0..COUNT {
            assert_eq!(node.until_lane_number().await, n, "each frame arrives once, in order");
        }
    }
    eventually("the stranger is gone", || !a.transport.is_connected(&stranger.id())).await;
    let refused = stranger.transport.connect(Target::Addr(a.addr())).await.unwrap_err();
    assert!(
        matches!(refused, TransportError::Refused { refusal: Refusal::UnknownAuthority, .. }),
        "{refused}"
    );
    assert!(a.transport.is_connected(&b.id()));
}

#[tokio::test]
async fn revoked_key_is_refused_until_recertified() {
    let authority = Authority::generate("home");
    let a = start(config());
    let b = start(config());
    let c = start(config());
    for node in [&a, &b, &c] {
        node.transport.reload_identity(certify(&authority, node, 1_000)).unwrap();
        node.transport.reload_trust(&trust_in(&authority)).unwrap();
    }
    for peer in [&b, &c] {
        a.transport.connect(Target::Addr(peer.addr())).await.unwrap();
    }
    a.transport.revoke([(b.id(), UnixMillis(1_000_999))].into());
    assert_eq!(a.until_down(&b).await, CloseReason::Revoked);
    let is_revoked = |error| matches!(error, TransportError::Refused { refusal: Refusal::Revoked, .. });
    b.until_down(&a).await;
    assert!(is_revoked(b.transport.connect(Target::Addr(a.addr())).await.unwrap_err()));
    assert!(is_revoked(a.transport.connect(Target::Addr(b.addr())).await.unwrap_err()));
    assert_eq!(a.transport.metrics().refusals(&Refusal::Revoked), 3);
    assert!(a.transport.is_connected(&c.id()));

    b.transport.revoke([(b.id(), UnixMillis(1_000_999))].into());
    assert!(b.transport.warnings()[0].contains("it is revoked"), "{:?}", b.transport.warnings());
    b.transport.reload_identity(certify(&authority, &b, 1_001)).unwrap();
    assert_eq!(b.transport.warnings(), [""; 0]);
    b.transport.connect(Target::Addr(a.addr())).await.unwrap();
}

fn year_2105() -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_secs(135 * 31_557_600))
}
