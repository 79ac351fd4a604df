use macula_proto::SecretKey;

use super::*;

const BINDING: [u8; 32] = [7; 32];
const REMOTE: &str = "192.0.2.7:4433";

fn local_hello(identity: &Identity) -> LocalHello {
    LocalHello {
        contact: Contact::new(identity.id(), "198.51.100.1:4433".parse().unwrap()),
        realms: vec![Realm::default()],
        capabilities: Capabilities(5),
        versions: VersionRange::CURRENT,
        agent: "test/1\n".into(),
        instance: 3,
        board: Board::default(),
        age: Duration::from_secs(4),
        is_closed: false,
    }
}

fn two() -> (Identity, Identity) {
    (
        Identity::from_secret(SecretKey::from_seed([1; 32])),
        Identity::from_secret(SecretKey::from_seed([2; 32])),
    )
}

/// Validates a peer's hello after applying `change` to it.
fn judged(change: impl FnOnce(&mut LocalHello)) -> Result<PeerHello, Refusal> {
    judged_with(None, change)
}

/// Like [`judged`], for a certificate that restricts the peer to the realms in `named`.
fn judged_with(
    named: Option<Vec<Realm>>,
    change: impl FnOnce(&mut LocalHello),
) -> Result<PeerHello, Refusal> {
    let (me, peer) = two();
    let mut theirs = local_hello(&peer);
    change(&mut theirs);
    let frame = hello(&theirs, &peer, &BINDING).unwrap();
    check(&frame, &local_hello(&me), peer.id(), named, &BINDING, REMOTE.parse().unwrap())
}

#[test]
fn valid_hello_is_accepted() {
    let peer = judged(|_| {}).unwrap();
    assert_eq!((peer.version, peer.instance, peer.capabilities), (Version::CURRENT, 3, Capabilities(5)));
    assert_eq!(peer.age, Duration::from_secs(4));
    assert_eq!(peer.agent, "test/1", "no control characters");
    assert_eq!(peer.contact.addrs, ["198.51.100.1:4433".parse().unwrap()]);
}

#[test]
fn unusable_addresses_fall_back_to_observed_address() {
    let peer = judged(|theirs| theirs.contact.addrs = vec!["0.0.0.0:4433".parse().unwrap()]).unwrap();
    assert_eq!(peer.contact.addrs, [REMOTE.parse().unwrap()]);
}

#[test]
fn other_versions_and_realms_have_their_own_refusals() {
    let other = VersionRange { major: 2, ..VersionRange::CURRENT };
    assert_eq!(judged(|theirs| theirs.versions = other).unwrap_err(), Refusal::Version);
    assert_eq!(judged(|theirs| theirs.realms = vec!["acme".parse().unwrap()]).unwrap_err(), Refusal::Realm);
    assert_eq!(judged(|theirs| theirs.realms.clear()).unwrap_err(), Refusal::Realm);
}

#[test]
fn certificate_restricts_realms_without_refusing_peer() {
    let default: Realm = Realm::default();
    let acme: Realm = "acme".parse().unwrap();
    let realms = |named: &Realm, said: &[&Realm]| {
        let said = said.iter().map(|realm| (*realm).clone()).collect();
        judged_with(Some(vec![named.clone()]), |theirs| theirs.realms = said).unwrap().realms
    };
    assert_eq!(
        realms(&acme, &[&default, &acme]),
        std::slice::from_ref(&acme),
        "the uncertified realm is dropped"
    );
    assert_eq!(realms(&acme, &[&default]), []);
}

#[test]
fn a_hello_of_another_connection_or_node_is_tampered() {
    let (me, peer) = two();
    let remote = REMOTE.parse().unwrap();
    let good = hello(&local_hello(&peer), &peer, &BINDING).unwrap();
    let judge = |frame: &Frame, id, binding: &[u8]| {
        check(frame, &local_hello(&me), id, None, binding, remote).unwrap_err()
    };
    assert_eq!(judge(&good, peer.id(), &[8; 32]), Refusal::TamperedHello, "replayed on another connection");
    assert_eq!(judge(&good, me.id(), &BINDING), Refusal::TamperedHello, "signed by a different node");
    let foreign = hello(&local_hello(&me), &peer, &BINDING).unwrap();
    assert_eq!(
        judge(&foreign, peer.id(), &BINDING),
        Refusal::TamperedHello,
        "contains another node's contact"
    );

    let mut envelope: wire::Hello = good.header().unwrap();
    let signed = envelope.signed.as_mut().unwrap();
    let mut body = signed.body.to_vec();
    *body.last_mut().unwrap() ^= 1;
    signed.body = body.into();
    let tampered = frame(FrameKind::HELLO, &envelope).unwrap();
    assert_eq!(judge(&tampered, peer.id(), &BINDING), Refusal::TamperedHello, "modified in transit");
    let empty = frame(FrameKind::HELLO, &wire::Hello { signed: None }).unwrap();
    assert_eq!(judge(&empty, peer.id(), &BINDING), Refusal::TamperedHello);
}
