use macula_proto::SecretKey;

use super::*;

fn at(minutes: u64) -> Timestamp {
    Timestamp::from_start(Duration::from_secs(minutes * 60))
}

#[test]
fn refusal_is_cleared_by_acceptance_or_age() {
    let [one, two, three] = [1, 2, 3].map(|seed| SecretKey::from_seed([seed; 32]).node_id());
    let peer_refusals = PeerRefusals::default();
    peer_refusals.refused(one, Refusal::Realm, at(0));
    assert_eq!(peer_refusals.first(), None, "realm refusals are ignored");
    peer_refusals.refused(one, Refusal::Revoked, at(0));
    peer_refusals.refused(two, Refusal::Revoked, at(1));
    assert_eq!(peer_refusals.first(), Some(CertificateWarning::by_peer(one, Refusal::Revoked)));
    peer_refusals.accepted(&one, at(2));
    peer_refusals.accepted(&three, at(15));
    assert_eq!(peer_refusals.first(), Some(CertificateWarning::by_peer(two, Refusal::Revoked)));
    peer_refusals.accepted(&three, at(16));
    assert_eq!(peer_refusals.first(), None);
}

#[test]
fn each_refusal_kind_is_logged_once() {
    let peer = |n: usize| {
        let mut bytes = [0; 32];
        bytes[..8].copy_from_slice(&n.to_be_bytes());
        NodeId::from_bytes(bytes)
    };
    let mut table = RefusalTable::default();
    let mut logged = |n: usize, refusal, minutes| table.note(peer(n), &refusal, at(minutes));
    let all = (0..PEERS_MAX * 2).filter(|n| logged(*n, Refusal::Revoked, 0)).count();
    let beyond = (0..PEERS_MAX).filter(|n| logged(PEERS_MAX * 2 + n, Refusal::Expired, 1)).count();
    assert_eq!((all, beyond), (1, 1));
    let changes = (0..100).filter(|n| {
        let refusal = if n % 2 == 0 { Refusal::UnknownAuthority } else { Refusal::Expired };
        logged(0, refusal, 2)
    });
    assert_eq!(changes.count(), 1);
    assert!(!logged(PEERS_MAX * 4, Refusal::Revoked, 60), "the earlier refusal is still recorded");
    assert!(logged(PEERS_MAX * 4, Refusal::UnknownAuthority, 60));
}
