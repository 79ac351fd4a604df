//! Tests of each authentication failure, on both sides of a real connection.

use macula_proto::{NodeId, SecretKey};

use super::*;
use crate::identity::{CertificateKey, certificate_params};
use crate::quic::certificate::peer_chain;
use crate::quic::testing::*;
use crate::quic::tls::Credentials;
use crate::{CloseReason, Identity, QuicConfig, Target, Transport as _, TransportError};

/// Dials in both directions, and asserts that each dial fails with `refusal` and is counted by the good node.
async fn refused_both_ways(good: QuicConfig, bad: QuicConfig, refusal: Refusal) {
    let good = start(good);
    let bad = start(bad);
    let found = bad.transport.connect(Target::Addr(good.addr())).await.map(|info| info.id);
    assert!(
        matches!(&found, Err(TransportError::Refused { refusal: said, .. }) if *said == refusal),
        "{found:?}"
    );
    eventually("the listener counts it", || good.transport.metrics().refusals(&refusal) == 1).await;
    let found = good.transport.connect(Target::Addr(bad.addr())).await.map(|info| info.id);
    assert!(
        matches!(&found, Err(TransportError::Refused { refusal: said, .. }) if *said == refusal),
        "{found:?}"
    );
    assert_eq!(good.transport.metrics().refusals(&refusal), 2);
    assert!(good.transport.peers().is_empty() && bad.transport.peers().is_empty());
}

fn signed_by(signer: &SecretKey, subject: NodeId, past: bool) -> Identity {
    let mut params = certificate_params(&subject);
    if past {
        params.not_after = rcgen::date_time_ymd(2001, 1, 1);
    }
    let certificate = params.self_signed(&CertificateKey::new(signer)).unwrap();
    Identity::from_parts(signer.clone(), vec![certificate.der().clone()])
}

#[tokio::test]
async fn another_node_at_the_address_is_a_wrong_peer() {
    let a = start(config());
    let b = start(config());
    let c = start(config());
    let mut contact = c.contact();
    contact.addrs = vec![b.addr()];
    let error = a.transport.connect(Target::Contact(contact)).await.unwrap_err();
    assert!(
        matches!(error, TransportError::WrongPeer { expected, found, .. } if expected == c.id() && found == b.id()),
        "{error}"
    );
    assert!(b.transport.peers().is_empty());
}

#[tokio::test]
async fn a_certificate_without_its_key_is_refused() {
    let victim = Identity::generate();
    // The thief presents the victim's certificate but signs with its own key.
    let thief = Identity::from_parts(SecretKey::from_seed([9; 32]), victim.chain().to_vec());
    refused_both_ways(config(), config_of(thief), Refusal::KeyNotProven).await;
}

#[tokio::test]
async fn a_subject_that_names_another_id_is_refused() {
    let secret = SecretKey::from_seed([9; 32]);
    let liar = signed_by(&secret, Identity::generate().id(), false);
    refused_both_ways(config(), config_of(liar), Refusal::SubjectMismatch).await;
}

#[tokio::test]
async fn open_trust_ignores_validity_period() {
    let secret = SecretKey::from_seed([9; 32]);
    let a = start(config());
    let late = start(config_of(signed_by(&secret, secret.node_id(), true)));
    late.transport.connect(Target::Addr(a.addr())).await.unwrap();
    let other = start(config());
    other.transport.connect(Target::Addr(late.addr())).await.unwrap();
}

#[tokio::test]
async fn open_trust_accepts_ca_signed_certificates() {
    let certified = config_of(TestAuthority::new(8).issue(Dates::Past));
    let open = start(config());
    let certified = start(certified);
    open.transport.connect(Target::Addr(certified.addr())).await.unwrap();
    let other = start(config());
    certified.transport.connect(Target::Addr(other.addr())).await.unwrap();
    let link = |node: &Node, peer: &Node| node.transport.inner.pool.lock().current(&peer.id()).unwrap();
    let chain = certified.transport.inner.credentials.identity().chain().to_vec();
    for node in [&open, &other] {
        assert_eq!(
            peer_chain(&link(node, &certified).connection),
            chain,
            "the node presents its CA-issued certificate"
        );
    }
}

#[test]
fn legacy_peers_get_self_signed_certificate_only_in_open_mesh() {
    let authority = TestAuthority::new(7);
    let mut config = config_under(&authority);
    let chain = config.identity.chain().to_vec();
    let shown =
        |config: &QuicConfig| Credentials::new(config).unwrap().certificate_for([].into_iter()).cert.clone();
    assert_eq!(shown(&config), chain);
    config.trust = Trust::Open;
    assert_eq!(shown(&config), Identity::from_secret(config.identity.secret().clone()).chain());
}

#[tokio::test]
async fn nodes_under_one_authority_connect() {
    let authority = TestAuthority::new(7);
    let a = start(config_under(&authority));
    let b = start(config_under(&authority));
    assert_eq!(a.transport.connect(Target::Addr(b.addr())).await.unwrap().id, b.id());
}

#[tokio::test]
async fn a_self_signed_node_does_not_get_in_under_an_authority() {
    let authority = TestAuthority::new(7);
    // The outsider trusts the authority, but is not certified by it.
    let mut outsider = config();
    outsider.trust = authority.trust(&[]);
    refused_both_ways(config_under(&authority), outsider, Refusal::UnknownAuthority).await;
}

#[tokio::test]
async fn an_expired_certificate_is_refused_under_an_authority() {
    let authority = TestAuthority::new(7);
    let mut late = config_of(authority.issue(Dates::Past));
    late.trust = authority.trust(&[]);
    refused_both_ways(config_under(&authority), late, Refusal::Expired).await;
}

#[tokio::test]
async fn a_revoked_certificate_is_refused() {
    let authority = TestAuthority::new(7);
    let revoked = config_under(&authority);
    let mut good = config_under(&authority);
    good.trust = authority.trust(&[&revoked.identity]);
    refused_both_ways(good, revoked, Refusal::Revoked).await;
}

#[tokio::test]
async fn revocation_disconnects_only_that_peer() {
    let authority = TestAuthority::new(7);
    let bad = config_under(&authority);
    let identity = bad.identity.clone();
    let a = start(config_under(&authority));
    let b = start(bad);
    let c = start(config_under(&authority));
    for peer in [&b, &c] {
        a.transport.connect(Target::Addr(peer.addr())).await.unwrap();
    }
    a.transport.reload_trust(&authority.trust(&[&identity])).unwrap();
    assert_eq!(a.until_down(&b).await, CloseReason::Revoked);
    assert_eq!(b.until_down(&a).await, CloseReason::Revoked);
    assert_eq!(a.transport.peers()[0].id, c.id());
    let again = b.transport.connect(Target::Addr(a.addr())).await.unwrap_err();
    assert!(matches!(again, TransportError::Refused { refusal: Refusal::Revoked, .. }), "{again}");
}

#[tokio::test]
async fn a_renewed_certificate_is_shown_without_a_restart_and_another_key_is_not() {
    let authority = TestAuthority::new(7);
    let mut late = config_of(authority.issue(Dates::Past));
    late.trust = authority.trust(&[]);
    let key = late.identity.key_pem();
    let secret = late.identity.secret().clone();
    let a = start(config_under(&authority));
    let b = start(late);
    assert!(b.transport.connect(Target::Addr(a.addr())).await.is_err());
    let renewed = authority.renew(&secret);
    assert_eq!(renewed.key_pem(), key);
    b.transport.reload_identity(renewed).unwrap();
    b.transport.connect(Target::Addr(a.addr())).await.unwrap();
    assert!(b.transport.reload_identity(Identity::generate()).is_err());
}

/// Returns whether `peer` is accepted, and asserts that the order of `lists` does not matter.
fn lets_in(
    authorities: &[&TestAuthority],
    lists: &[&CertificateRevocationListDer<'static>],
    peer: &Identity,
) -> bool {
    let algorithms = provider().signature_verification_algorithms.all;
    let verdict = |lists: Vec<CertificateRevocationListDer<'static>>| {
        let roots = authorities.iter().map(|authority| authority.root.clone()).collect();
        let store = TrustStore::new(&Trust::Authority { roots, crls: lists }, &[], algorithms).unwrap();
        match store.check(&peer.chain()[0], &[], Side::Dialler, UnixTime::now()) {
            Ok(_) => true,
            Err(Refusal::Revoked) => false,
            Err(other) => panic!("{other}"),
        }
    };
    let verdicts = [
        verdict(lists.iter().copied().cloned().collect()),
        verdict(lists.iter().rev().copied().cloned().collect()),
    ];
    assert_eq!(verdicts[0], verdicts[1], "the order of lists does not matter");
    verdicts[0]
}

#[test]
fn newest_crl_wins_in_any_order() {
    let authority = TestAuthority::new(7);
    let peer = authority.issue(Dates::Good);
    let old = authority.list(2020, &[]);
    let new = authority.list(2021, &[&peer]);
    assert!(!lets_in(&[&authority], &[&old, &new], &peer));
    let released = authority.list(2022, &[]);
    assert!(lets_in(&[&authority], &[&new, &released], &peer));
}

#[test]
fn ca_key_rotation_preserves_access_and_revocations() {
    let old = TestAuthority::new(7);
    let new = TestAuthority::named_as(7, 8);
    let before = old.issue(Dates::Good);
    let after = new.issue(Dates::Good);
    let revoked = old.issue(Dates::Good);
    let lists = [&old.list(2020, &[&revoked]), &new.list(2021, &[])];
    for peer in [&before, &after] {
        assert!(lets_in(&[&old, &new], &lists, peer));
    }
    assert!(!lets_in(&[&old, &new], &lists, &revoked));
    assert!(lets_in(&[&new], &lists, &after), "the old CA is removed but its list remains");
    let late = [&old.list(2020, &[]), &new.list(2021, &[&revoked])];
    assert!(!lets_in(&[&old, &new], &late, &revoked), "the new key revokes what the old one signed");
}

#[test]
fn crl_from_unknown_issuer_is_an_error() {
    let authority = TestAuthority::new(7);
    let stranger = TestAuthority::new(8);
    let trust = Trust::Authority { roots: vec![authority.root], crls: vec![stranger.list(2020, &[])] };
    let stored = TrustStore::new(&trust, &[], provider().signature_verification_algorithms.all);
    assert!(matches!(stored, Err(TrustError::Foreign { .. })));
}

#[test]
fn rotated_intermediate_revokes_older_certificates() {
    let root = TestAuthority::new(7);
    let old = root.below(8, 8, |_| {});
    let new = root.below(8, 9, |_| {});
    let before = old.issue(Dates::Good);
    let after = new.issue(Dates::Good);
    let revoked = old.issue(Dates::Good);
    let crls = vec![new.list(2021, &[&revoked]), root.list(2021, &[])];
    let trust = Trust::Authority { roots: vec![root.root], crls };
    let store = |own: &Identity| {
        TrustStore::new(&trust, own.chain(), provider().signature_verification_algorithms.all).unwrap()
    };
    let check = |store: &TrustStore, peer: &Identity| {
        let (leaf, others) = peer.chain().split_first().unwrap();
        store.check(leaf, others, Side::Dialler, UnixTime::now()).map(drop)
    };
    assert_eq!(check(&store(&after), &revoked), Err(Refusal::Revoked), "the new key is in this node's chain");

    let late = store(&before);
    assert_eq!(check(&late, &revoked), Ok(()), "the new key is not known yet");
    assert!(!late.take_new_signer());
    assert_eq!(check(&late, &after), Ok(()));
    assert!(late.take_new_signer() && !late.take_new_signer());
    assert_eq!(check(&late, &revoked), Err(Refusal::Revoked), "a peer's chain revealed the new key");
    assert_eq!(check(&late, &before), Ok(()));
}

#[test]
fn crl_signer_is_learned_from_checked_chain() {
    let root = TestAuthority::new(7);
    let below = root.below(8, 8, |_| {});
    let peer = below.issue(Dates::Good);
    let revoked = below.issue(Dates::Good);
    let trust = Trust::Authority { roots: vec![root.root], crls: vec![below.list(2021, &[&revoked])] };
    let checker = crate::ChainChecker::new(&trust).unwrap();
    assert_eq!(checker.check(peer.chain()).map(|found| found.id), Ok(peer.id()));
    assert_eq!(checker.check(revoked.chain()).map(drop), Err(Refusal::Revoked));
}

#[test]
fn files_that_cannot_be_used_are_named() {
    let dir = tempfile::tempdir().unwrap();
    let at = |name: &str| dir.path().join(name);
    let authority = TestAuthority::new(7);
    let stranger = TestAuthority::new(8);
    let own = authority.issue(Dates::Good);
    for (name, content) in [
        ("authority.crt", authority.root.to_vec()),
        ("list.crl", authority.list(2020, &[]).to_vec()),
        ("strange.crl", stranger.list(2020, &[]).to_vec()),
        ("empty.crl", Vec::new()),
    ] {
        std::fs::write(at(name), content).unwrap();
    }
    let load = |roots: &str, lists: &str| Trust::load(&at(roots), Some(&at(lists)), &own);
    assert!(load("authority.crt", "list.crl").is_ok());
    for (roots, lists, guilty, why) in [
        ("authority.crt", "empty.crl", "empty.crl", "empty"),
        ("authority.crt", "authority.crt", "authority.crt", "expected a revocation list"),
        ("authority.crt", "strange.crl", "strange.crl", "no configured authority"),
        ("authority.crt", "none.crl", "none.crl", "(os error 2)"),
        ("list.crl", "list.crl", "list.crl", "expected a certificate"),
        (".", "list.crl", ".", if cfg!(windows) { "(os error 5)" } else { "directory" }),
    ] {
        let error = load(roots, lists).unwrap_err().to_string();
        assert!(error.contains(&format!("{guilty}: ")) && error.contains(why), "{error}");
    }
}

#[test]
fn invalid_trust_returns_specific_errors() {
    let algorithms: &'static [&'static dyn SignatureVerificationAlgorithm] = &[];
    let none = Trust::Authority { roots: Vec::new(), crls: Vec::new() };
    assert!(matches!(TrustStore::new(&none, &[], algorithms), Err(TrustError::NoRoots)));
    let garbage = Trust::Authority { roots: vec![vec![1, 2, 3].into()], crls: Vec::new() };
    assert!(matches!(TrustStore::new(&garbage, &[], algorithms), Err(TrustError::Root { index: 0, .. })));
    let root = TestAuthority::new(7).root;
    let bad_list = Trust::Authority { roots: vec![root], crls: vec![vec![1].into()] };
    assert!(matches!(TrustStore::new(&bad_list, &[], algorithms), Err(TrustError::Crl { index: 0, .. })));
}

#[tokio::test]
async fn peers_share_an_application_protocol_or_do_not_connect() {
    let speaking = |names: &[&str]| {
        let mut config = config();
        config.alpn = names.iter().map(|name| (*name).to_owned()).collect();
        config
    };
    let both = start(speaking(&["acme/1", "macula/1"]));
    let own = start(speaking(&["acme/1"]));
    let usual = start(config());
    both.transport.connect(Target::Addr(own.addr())).await.unwrap();
    both.transport.connect(Target::Addr(usual.addr())).await.unwrap();
    let refused = own.transport.connect(Target::Addr(usual.addr())).await.unwrap_err();
    assert!(matches!(&refused, TransportError::Refused { refusal: Refusal::Version, .. }), "{refused}");
    eventually("counted", || usual.transport.metrics().refusals(&Refusal::Version) == 1).await;
}
