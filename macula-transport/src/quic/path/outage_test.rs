use super::*;

const SERVER: NodeId = NodeId::from_bytes([1; 32]);
const HOUR: u64 = 3_600;

fn at(seconds: u64) -> Timestamp {
    Timestamp::from_start(Duration::from_secs(seconds))
}

fn outage(is_metered: bool) -> Outage {
    Outage { since: Some(at(0)), uplink: vec![SERVER], ..Outage::new(is_metered) }
}

fn server() -> SocketAddr {
    ([8, 8, 8, 8], 4_000).into()
}

#[test]
fn long_outage_costs_a_few_probes_however_often_the_node_dials() {
    for (is_metered, server_probes) in [(false, 360), (true, 120)] {
        let mut outage = outage(is_metered);
        let mut steps = Vec::new();
        for second in HOUR..2 * HOUR {
            steps.push(outage.next_step(server(), Some(SERVER), at(second)));
            // The seed's address is dialled without an id.
            steps.extend([None; 2].map(|id| outage.next_step(server(), id, at(second))));
            for site in 2..20 {
                let id = NodeId::from_bytes([site; 32]);
                steps.push(outage.next_step(([192, 168, site, 1], 4_000).into(), Some(id), at(second)));
            }
        }
        let count = |wanted: Step| steps.iter().filter(|step| **step == wanted).count();
        assert_eq!((count(Step::Handshake), count(Step::Probe(SERVER))), (1, server_probes));
        assert_eq!(steps.len() - count(Step::Wait), 1 + 2 * server_probes + 120);
        assert_eq!(count(Step::ProbeAny), server_probes);
    }
}

#[test]
fn dials_are_free_early_in_an_outage_after_an_answer_and_afterwards() {
    let mut outage = outage(false);
    let is_free = |outage: &mut Outage, second| {
        (0..3).all(|_| outage.next_step(server(), Some(SERVER), at(second)) == Step::Handshake)
    };
    assert!(is_free(&mut outage, 19) && !is_free(&mut outage, 100));
    outage.attempts(server(), None).answered_at = Some(at(100));
    assert!(is_free(&mut outage, 101) && !is_free(&mut outage, 200));
    outage.end();
    assert!(is_free(&mut outage, 200));
}

#[test]
fn lost_relay_is_only_probed_until_it_answers() {
    let mut outage = Outage { relays: vec![(SERVER, server())], ..outage(true) };
    for second in 0..300 {
        for expected in [None, Some(SERVER)] {
            assert_ne!(outage.next_step(server(), expected, at(second)), Step::Handshake);
        }
    }
    outage.attempts(server(), None).answered_at = Some(at(300));
    assert_eq!(outage.next_step(server(), Some(SERVER), at(301)), Step::Handshake);
}

#[test]
fn node_that_started_cut_off_probes_unknown_addresses_and_rarely_greets_a_stranger() {
    let mut outage = Outage { since: Some(at(0)), ..Outage::new(false) };
    outage.set_lost_hubs(vec![SERVER], false);
    let mut handshakes = 0;
    for second in 2 * HOUR..3 * HOUR {
        let step = outage.next_step(server(), None, at(second));
        if step == Step::ProbeAny {
            outage.attempts(server(), None).any_answered_at = Some(at(second));
        }
        handshakes += usize::from(step != Step::Wait);
    }
    assert_eq!(handshakes, 1 + 6);
}

#[test]
fn node_that_needs_a_tunnel_tries_one_every_minute() {
    let tunnels = |mut outage: Outage| {
        (HOUR..2 * HOUR).filter(|second| outage.may_tunnel(server(), Some(SERVER), at(*second))).count()
    };
    assert_eq!(tunnels(Outage { was_tunnelled: true, ..outage(true) }), 90);
    assert_eq!(tunnels(outage(true)), 12);
}
