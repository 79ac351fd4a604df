use super::*;
use rand::SeedableRng as _;
use rand::rngs::StdRng;

fn id(n: u32) -> NodeId {
    let mut bytes = [0; 32];
    bytes[..4].copy_from_slice(&n.to_be_bytes());
    NodeId::from_bytes(bytes)
}

fn addr(port: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], port))
}

#[test]
fn pauses_double_with_jitter_up_to_the_longest_and_a_success_clears_them() {
    let min = Duration::from_secs(1);
    let max = Duration::from_secs(8);
    let mut backoff = DialFailures::new(min, max);
    let mut rng = StdRng::seed_from_u64(1);
    let mut now = Timestamp::ZERO;
    for full in [1, 2, 4, 8, 8, 8] {
        backoff.failed(id(1), &[addr(1)], "why".into(), now, &mut rng);
        let (pause, cause) = backoff.wait(&id(1), &[addr(1)], now).unwrap();
        assert_eq!(cause, "why");
        let full = Duration::from_secs(full);
        assert!(full / 2 <= pause && pause <= full, "{pause:?} of {full:?}");
        now = now + pause;
        assert_eq!(backoff.wait(&id(1), &[addr(1)], now), None);
    }
    backoff.failed(id(1), &[addr(1)], "why".into(), now, &mut rng);
    backoff.succeeded(&id(1));
    assert_eq!(backoff.wait(&id(1), &[addr(1)], now), None);
}

#[test]
fn a_new_address_is_tried_at_once_and_a_bounded_number_is_remembered() {
    let mut backoff = DialFailures::new(Duration::from_secs(1), Duration::from_secs(8));
    let mut rng = StdRng::seed_from_u64(1);
    let waits =
        |backoff: &DialFailures, addrs: &[SocketAddr]| backoff.wait(&id(1), addrs, Timestamp::ZERO).is_some();
    backoff.failed(id(1), &[addr(1)], String::new(), Timestamp::ZERO, &mut rng);
    assert!(waits(&backoff, &[addr(1)]) && !waits(&backoff, &[addr(1), addr(2)]));
    backoff.failed(id(1), &[addr(2)], String::new(), Timestamp::ZERO, &mut rng);
    assert!(waits(&backoff, &[addr(1), addr(2)]));
    for port in 3..=ADDRS_MAX as u16 + 1 {
        backoff.failed(id(1), &[addr(port)], String::new(), Timestamp::ZERO, &mut rng);
    }
    assert!(!waits(&backoff, &[addr(1)]) && waits(&backoff, &[addr(2)]));
}

#[test]
fn failure_table_is_bounded() {
    let mut backoff = DialFailures::new(Duration::from_secs(1), Duration::from_secs(8));
    let mut rng = StdRng::seed_from_u64(1);
    for n in 0..PEERS_MAX as u32 + 10 {
        let now = Timestamp::from_start(Duration::from_secs(u64::from(n)));
        backoff.failed(id(n), &[addr(1)], String::new(), now, &mut rng);
    }
    assert_eq!(backoff.failures.len(), PEERS_MAX);
}
