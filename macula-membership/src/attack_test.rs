//! Tests that malicious members can only start refutable suspicions and fill bounded collections.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use macula_proto::{Contact, Ed25519Verifier, NodeId, SecretKey, Signer as _, Timestamp, UnixMillis};

use crate::overlay::is_monitor;
use crate::statement::Presence;
use crate::{
    Accusation, Effect, Effects, Incarnation, Machine, MachineParts, MemberState, PACKET_BYTES_MAX, Packet,
    PacketKind, Refused, RefusedLabel, Statement, SwimConfig, SwimMetrics, Tags, Update,
};

/// Number of the malicious node.
const LIAR: u32 = 9;

fn key(n: u32) -> SecretKey {
    let mut seed = [0xa7; 32];
    seed[..4].copy_from_slice(&n.to_le_bytes());
    SecretKey::from_seed(seed)
}

fn id(n: u32) -> NodeId {
    key(n).node_id()
}

fn at(ms: u64) -> Timestamp {
    Timestamp::from_start(Duration::from_millis(ms))
}

fn contact(n: u32) -> Contact {
    let [_, a, b, c] = n.to_be_bytes();
    Contact::new(id(n), SocketAddr::from(([10, a, b, c], 4_000)))
}

/// Creates node 1, connected to `others` and knowing each of them at incarnation 5.
fn machine_with(config: SwimConfig, others: &[u32]) -> Machine {
    let parts = MachineParts {
        config,
        contact: contact(1),
        tags: Tags::new(),
        incarnation_min: Incarnation::default(),
        signer: Arc::new(key(1)),
        verifier: Arc::new(Ed25519Verifier),
        metrics: SwimMetrics::default(),
        unix: UnixMillis(1_000),
        seed: 1,
    };
    let mut machine = Machine::new(parts, at(0));
    for other in others {
        receive(&mut machine, at(0), vec![alive(*other, 5, "")]);
        machine.on_link_up(at(0), id(*other), &mut Effects::new());
    }
    machine
}

fn machine(others: &[u32]) -> Machine {
    machine_with(SwimConfig::default(), others)
}

fn alive(n: u32, incarnation: u64, tag: &str) -> Update {
    Update::Statement(statement(n, incarnation, tag))
}

fn statement(n: u32, incarnation: u64, tag: &str) -> Arc<Statement> {
    let tags = Arc::new(Tags::from([("tag".to_owned(), tag.to_owned())]));
    let presence = Presence { contact: Arc::new(contact(n)), tags, instance: 7 };
    Arc::new(Statement::alive(&key(n), Incarnation(incarnation), presence, UnixMillis(0)))
}

fn leave(n: u32, incarnation: u64) -> Update {
    Update::Statement(Arc::new(Statement::leave(
        &key(n),
        id(n),
        Incarnation(incarnation),
        UnixMillis(0),
        false,
    )))
}

/// Returns a report, signed by node `by`, that node `n` is dead.
fn dead(n: u32, incarnation: u64, by: u32) -> Update {
    Update::Dead(Arc::new(Accusation::new(&key(by), id(n), Incarnation(incarnation))))
}

/// Returns a death report that names `by` as the accuser but is signed by the malicious node.
fn forged(n: u32, incarnation: u64, by: u32) -> Update {
    let mut signed = Accusation::new(&key(LIAR), id(n), Incarnation(incarnation)).signed().clone();
    signed.public_key = key(by).public_key().as_bytes().to_vec().into();
    Update::Dead(Arc::new(Accusation::parse(signed).expect("well formed")))
}

/// Delivers `updates` from the malicious node.
fn receive(machine: &mut Machine, now: Timestamp, updates: Vec<Update>) -> Effects {
    let mut out = Effects::new();
    let packet = Packet { kind: PacketKind::Gossip, sequence: 0, target: None, updates };
    machine.on_packet(now, id(LIAR), &packet, &mut out);
    out
}

/// Runs the timers until `end`, acknowledging every ping, and returns the packets sent.
fn run(machine: &mut Machine, mut now: Timestamp, end: Timestamp) -> Vec<(NodeId, Packet)> {
    let mut sent = Vec::new();
    while machine.deadline() < end {
        now = machine.deadline().max(now);
        let mut out = Effects::new();
        machine.on_timeout(now, &mut out);
        for effect in out {
            let Effect::Send { to, packet } = effect else { continue };
            if packet.kind == PacketKind::Ping {
                let ack = Packet {
                    kind: PacketKind::Ack,
                    sequence: packet.sequence,
                    target: None,
                    updates: vec![],
                };
                machine.on_packet(now, to, &ack, &mut Effects::new());
            }
            sent.push((to, packet));
        }
    }
    sent
}

fn refused(machine: &Machine, reason: Refused) -> u64 {
    machine.metrics.refused.get_or_create(&RefusedLabel { reason }).get()
}

#[test]
fn single_false_accuser_counts_once_and_can_be_refuted() {
    let mut machine = machine(&[2, 3, 4, 5, LIAR]);
    let names = [3, 4, 5].map(|by| forged(2, 5, by));
    receive(&mut machine, at(5_000), names.to_vec());
    assert_eq!(machine.state_of(&id(2)), Some(MemberState::Alive));
    assert_eq!(refused(&machine, Refused::Forged), 3);
    receive(&mut machine, at(5_000), [dead(2, 5, LIAR)].into_iter().chain(names).collect());
    receive(&mut machine, at(5_000), vec![dead(2, 5, 77), dead(2, 5, LIAR)]);
    assert_eq!(machine.state_of(&id(2)), Some(MemberState::Suspect));
    // Without confirmations, the suspicion lasts six times the minimum timeout of four seconds.
    run(&mut machine, at(5_000), at(28_900));
    assert_eq!(machine.state_of(&id(2)), Some(MemberState::Suspect));
    receive(&mut machine, at(28_900), vec![alive(2, 6, "")]);
    assert_eq!(machine.state_of(&id(2)), Some(MemberState::Alive));
    run(&mut machine, at(28_900), at(60_000));
    assert_eq!(machine.state_of(&id(2)), Some(MemberState::Alive));
}

#[test]
fn colluding_accusers_leave_time_to_refute() {
    let mut machine = machine(&[2, 3, 4, 5, LIAR]);
    receive(&mut machine, at(5_000), [3, 4, 5, LIAR].map(|by| dead(2, 5, by)).to_vec());
    run(&mut machine, at(5_000), at(8_900));
    assert_eq!(machine.state_of(&id(2)), Some(MemberState::Suspect), "the minimum timeout is four seconds");
    receive(&mut machine, at(8_900), vec![alive(2, 6, "")]);
    run(&mut machine, at(8_900), at(60_000));
    assert_eq!(machine.state_of(&id(2)), Some(MemberState::Alive));
}

#[test]
fn accusations_from_non_monitors_are_rejected() {
    let others: Vec<u32> = (100..300).chain([LIAR]).collect();
    let stmts: Vec<Arc<Statement>> = others.iter().map(|n| statement(*n, 5, "")).collect();
    let mut machine = machine(&[]);
    receive(&mut machine, at(0), stmts.iter().cloned().map(Update::Statement).collect());
    let false_accusations = others.iter().filter(|n| **n != LIAR).map(|n| dead(*n, 5, LIAR));
    receive(&mut machine, at(30_000), false_accusations.collect());
    let accepted = machine.suspects_len();
    // About eight accusations are expected to pass on each of the three rings.
    assert!((8..50).contains(&accepted), "{accepted} of 200");
    assert_eq!(refused(&machine, Refused::NoWatcher) as usize, 200 - accepted);
    for stmt in &stmts {
        let may = stmts.iter().filter(|other| other != &stmt && is_monitor(other, stmt, 3, 202)).count();
        assert!((4..50).contains(&may), "{may} members may monitor {stmt:?}");
    }
}

#[test]
fn accusation_is_regossiped_halfway_and_corrected() {
    let mut doubting = machine(&[2, 3, LIAR]);
    receive(&mut doubting, at(5_000), vec![dead(2, 5, 3)]);
    run(&mut doubting, at(5_000), at(6_900));
    let sent = run(&mut doubting, at(6_900), at(7_600));
    let suspicion = |update: &&Update| matches!(update, Update::Suspect(_)) && update.subject() == id(2);
    let sent = sent
        .iter()
        .flat_map(|(_, packet)| &packet.updates)
        .find(suspicion)
        .expect("the accusation should be gossiped again");
    let mut knowing = machine(&[2, 3, LIAR]);
    receive(&mut knowing, at(0), vec![alive(2, 6, "")]);
    let out = receive(&mut knowing, at(7_500), vec![sent.clone()]);
    let [Effect::Send { to, packet }] = &out[..] else { panic!("{out:?}") };
    assert!(
        *to == id(LIAR) && packet.updates.contains(&alive(2, 6, "")),
        "the sender should receive the newer statement"
    );
    assert_eq!(knowing.state_of(&id(2)), Some(MemberState::Alive));
}

#[test]
fn accusations_are_postponed_after_refutation() {
    let mut machine = machine(&[2, 3, LIAR]);
    receive(&mut machine, at(5_000), vec![dead(2, 5, LIAR), alive(2, 6, "")]);
    for ms in (5_000..9_000).step_by(100) {
        receive(&mut machine, at(ms), vec![dead(2, 6, LIAR), dead(2, 6, 3)]);
        assert_eq!(machine.state_of(&id(2)), Some(MemberState::Alive), "after {ms} ms");
    }
    assert_eq!(machine.metrics.suspected.get(), 1);
    run(&mut machine, at(8_900), at(9_100));
    assert_eq!(machine.state_of(&id(2)), Some(MemberState::Suspect), "it may have died since");
}

#[test]
fn accusations_against_new_member_are_postponed() {
    let mut machine = machine(&[2, 3, LIAR]);
    receive(&mut machine, at(3_900), vec![dead(2, 5, LIAR)]);
    run(&mut machine, at(3_900), at(3_990));
    assert_eq!(machine.state_of(&id(2)), Some(MemberState::Alive));
    run(&mut machine, at(3_990), at(4_100));
    assert_eq!(
        machine.state_of(&id(2)),
        Some(MemberState::Suspect),
        "the postponed accusation should take effect"
    );
}

#[test]
fn accusation_applies_only_to_named_incarnation() {
    let mut machine = machine(&[2, 3, LIAR]);
    receive(&mut machine, at(5_000), vec![dead(2, 4, LIAR), dead(2, 6, LIAR), dead(2, u64::MAX, 3)]);
    assert_eq!(machine.state_of(&id(2)), Some(MemberState::Alive));
    receive(&mut machine, at(10_000), vec![alive(2, 7, "new")]);
    receive(&mut machine, at(10_000), vec![dead(2, 7, 3)]);
    assert_eq!(machine.state_of(&id(2)), Some(MemberState::Suspect));
}

#[test]
fn accusation_flood_causes_one_refutation() {
    let mut machine = machine(&[2, 3, 4, LIAR]);
    let own = machine.local().incarnation.0;
    let flood =
        |own: u64| [2, 3, 4, LIAR].iter().flat_map(|by| [dead(1, own, *by), dead(1, own + 1, *by)]).collect();
    receive(&mut machine, at(1_000), flood(own));
    assert_eq!((machine.local().incarnation.0, machine.health_score()), (own + 1, 1));
    receive(&mut machine, at(1_100), flood(own + 1));
    assert_eq!((machine.local().incarnation.0, machine.health_score()), (own + 1, 1));
    // After a third of the minimum timeout it refutes again, in time for a genuine suspicion.
    receive(&mut machine, at(2_400), flood(own + 1));
    assert_eq!(machine.local().incarnation.0, own + 2);
}

/// Only the member itself can sign the maximum incarnation. It then cannot refute until it has been
/// forgotten.
#[test]
fn maximum_incarnation_affects_only_its_signer_until_forgotten() {
    let mut machine = machine(&[2, 3, LIAR]);
    receive(&mut machine, at(0), vec![alive(2, u64::MAX, "")]);
    receive(&mut machine, at(5_000), vec![dead(2, u64::MAX, LIAR), alive(2, u64::MAX, "again")]);
    assert_eq!(machine.state_of(&id(2)), Some(MemberState::Suspect), "the same incarnation refutes nothing");
    run(&mut machine, at(5_000), at(60_000));
    assert_eq!(machine.state_of(&id(2)), Some(MemberState::Dead));
    assert_eq!(
        (machine.state_of(&id(3)), machine.local().incarnation),
        (Some(MemberState::Alive), Incarnation(1_000))
    );
    run(&mut machine, at(60_000), at(3_700_000));
    assert_eq!(machine.state_of(&id(2)), None, "forgotten");
    receive(&mut machine, at(3_700_000), vec![alive(2, u64::MAX, "")]);
    assert_eq!(machine.state_of(&id(2)), Some(MemberState::Alive));
}

#[test]
fn updates_for_old_incarnation_are_ignored() {
    let mut machine = machine(&[2, 3, LIAR]);
    let old = alive(2, 4, "old");
    let goodbye = leave(2, 4);
    let before = machine.version();
    for ms in 0..100 {
        assert_eq!(
            receive(&mut machine, at(ms), vec![old.clone(), goodbye.clone(), dead(2, 4, LIAR)]).len(),
            1
        );
    }
    assert_eq!((machine.version(), machine.state_of(&id(2))), (before, Some(MemberState::Alive)));
    receive(&mut machine, at(200), vec![leave(2, 5), old, alive(2, 5, "")]);
    assert_eq!(
        machine.state_of(&id(2)),
        Some(MemberState::Left),
        "stale statements must not revive a departed member"
    );
}

#[test]
fn accusations_of_unknown_members_leave_no_state() {
    let mut machine = machine(&[2, LIAR]);
    let before = machine.queues();
    for ms in 0..100 {
        let nobody = (1_000..1_018).map(|n| dead(n, ms, LIAR)).collect();
        let out = receive(&mut machine, at(ms), nobody);
        assert!(out.is_empty());
    }
    assert_eq!(machine.queues(), before);
}

#[test]
fn fake_members_do_not_evict_live_members() {
    let config = SwimConfig { members_max: 20, news_max: 16, ..SwimConfig::default() };
    let mut machine = machine_with(config, &[2, 3, LIAR]);
    for n in 100..300 {
        receive(&mut machine, at(n.into()), vec![alive(n, 1, "")]);
        let full = machine.queues().into_iter().find(|queue| queue.len > queue.max);
        assert_eq!(full, None);
    }
    assert_eq!(machine.members_len(), 20);
    assert_eq!(refused(&machine, Refused::MembersFull), 200 - 16);
    for n in [2, 3, LIAR] {
        assert_eq!(machine.state_of(&id(n)), Some(MemberState::Alive));
    }
}

#[test]
fn forged_statement_does_not_evict_tombstone() {
    let mut machine = machine_with(SwimConfig { members_max: 4, ..SwimConfig::default() }, &[2, 3, LIAR]);
    receive(&mut machine, at(1), vec![leave(2, 5)]);
    let Update::Statement(other) = alive(7, 1, "") else { unreachable!() };
    let mut signed = other.signed().clone();
    signed.signature = vec![0; 64].into();
    let forged = Statement::parse_alive(signed).expect("well formed");
    receive(&mut machine, at(2), vec![Update::Statement(Arc::new(forged)), alive(2, 5, "")]);
    assert_eq!(machine.state_of(&id(2)), Some(MemberState::Left), "the tombstone should be retained");
    assert_eq!(refused(&machine, Refused::Forged), 1);
    receive(&mut machine, at(3), vec![alive(7, 1, "")]);
    assert_eq!((machine.state_of(&id(2)), machine.state_of(&id(7))), (None, Some(MemberState::Alive)));
}

/// Returns the packets and bytes sent in ten seconds. If `changes` is set, one member changes its tags 100
/// times per second.
fn relayed(changes: bool) -> (usize, usize) {
    let mut machine = machine(&[2, 3, 4, LIAR]);
    let mut sent = Vec::new();
    for turn in 0..1_000 {
        let now = at(turn * 10);
        if changes {
            receive(&mut machine, now, vec![alive(LIAR, 6 + turn, &"x".repeat(500))]);
        }
        sent.extend(run(&mut machine, now, at(turn * 10 + 10)));
    }
    (sent.len(), sent.iter().map(|(_, packet)| packet.wire_len()).sum())
}

#[test]
fn tag_flood_is_limited_to_gossip_rate() {
    let (quiet, _) = relayed(false);
    let (packets, bytes) = relayed(true);
    let SwimConfig { gossip_interval, gossip_fanout, .. } = SwimConfig::default();
    let rounds = Duration::from_secs(10).div_duration_f64(gossip_interval) as usize;
    assert!(packets <= quiet + rounds * gossip_fanout, "{packets} packets, {quiet} without");
    assert!(bytes <= packets * PACKET_BYTES_MAX && packets < 1_000, "{bytes} bytes for 1,000 changes");
}

#[test]
fn tag_flood_does_not_starve_other_updates() {
    let mut machine = machine(&[2, 3, 4, LIAR, 10]);
    run(&mut machine, at(0), at(5_000));
    let flood = |machine: &mut Machine, ms: u64| {
        for liar in [LIAR, 10] {
            receive(machine, at(ms), vec![alive(liar, 6 + ms, &"x".repeat(500))]);
        }
    };
    flood(&mut machine, 5_000);
    flood(&mut machine, 5_010);
    receive(&mut machine, at(5_020), vec![alive(3, 6, &"y".repeat(300))]);
    flood(&mut machine, 5_030);
    let sent = run(&mut machine, at(5_030), at(5_250));
    let has_it = |packet: &Packet| packet.updates.iter().any(|update| update.subject() == id(3));
    assert!(sent.iter().any(|(to, packet)| *to == id(2) && has_it(packet)), "{sent:?}");
}

#[test]
fn spoofed_acks_and_nacks_do_not_end_probe() {
    let mut machine = machine(&[2, 3, LIAR]);
    let mut out = Effects::new();
    machine.start_probe(at(100), id(2), &mut out);
    let Some(Effect::Send { packet: Packet { sequence, .. }, .. }) = out.pop() else { panic!("no ping") };
    let answer = |kind| Packet { kind, sequence, target: None, updates: Vec::new() };
    for ms in 100..1_000 {
        machine.on_packet(at(ms), id(LIAR), &answer(PacketKind::Nack), &mut Effects::new());
        machine.on_packet(at(ms), id(77), &answer(PacketKind::Ack), &mut Effects::new());
    }
    assert_eq!(machine.state_of(&id(2)), Some(MemberState::Alive));
    assert_eq!(machine.prober.queues()[0].len, 1, "neither response should end the probe");
    machine.on_packet(at(1_000), id(2), &answer(PacketKind::Ack), &mut Effects::new());
    assert_eq!((machine.prober.queues()[0].len, machine.state_of(&id(2))), (0, Some(MemberState::Alive)));
}
