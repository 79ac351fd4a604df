use rand::SeedableRng;

use super::*;

fn arrivals(faults: &Faults, seed: u64) -> Vec<[Option<Duration>; 2]> {
    let mut rng = StdRng::seed_from_u64(seed);
    (0..2000).map(|_| faults.datagram_trips(&mut rng)).collect()
}

#[test]
fn a_perfect_network_delivers_once_and_at_once() {
    assert!(arrivals(&Faults::default(), 1).iter().all(|trips| *trips == [Some(Duration::ZERO), None]));
}

#[test]
fn the_same_seed_gives_the_same_faults() {
    let faults = Faults { reordering: 0.1, duplication: 0.1, ..Faults::wan() };
    assert_eq!(arrivals(&faults, 7), arrivals(&faults, 7));
    assert_ne!(arrivals(&faults, 7), arrivals(&faults, 8));
}

#[test]
fn fault_rates_match_configuration() {
    let faults = Faults { loss: 0.2, duplication: 0.1, ..Faults::default() };
    let copies: usize = arrivals(&faults, 3).iter().map(|trips| trips.iter().flatten().count()).sum();
    // 2000 × 1.1 × 0.8 = 1760 expected.
    assert!((1650..1870).contains(&copies), "{copies}");
}

#[test]
fn loss_adds_bounded_delay_to_reliable_frames() {
    let mut rng = StdRng::seed_from_u64(5);
    let faults = Faults { latency: Duration::from_millis(10), loss: 0.5, ..Faults::default() };
    let trips: Vec<_> = (0..1000).map(|_| faults.reliable_trip(&mut rng)).collect();
    assert!(trips.contains(&faults.latency), "some frames arrive without retransmission");
    assert!(trips.iter().any(|trip| *trip > 3 * faults.latency), "some are retransmitted");
    assert!(trips.iter().all(|trip| *trip < Duration::from_secs(60)));
}

#[test]
fn bandwidth_sets_transmission_time() {
    let faults = Faults { bandwidth_bytes_per_s: Some(1000), ..Faults::default() };
    assert_eq!(faults.transmission(250), Duration::from_millis(250));
    assert_eq!(Faults::default().transmission(1 << 30), Duration::ZERO);
}
