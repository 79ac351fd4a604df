use std::net::SocketAddr;
use std::time::Duration;

use macula_proto::{Ed25519Verifier, SecretKey};
use proptest::prelude::*;

use super::*;
use crate::health::LocalHealth;
use crate::message::UnconfirmedSuspicion;
use crate::{Accusation, Event, Refused, RefusedLabel};

fn key(n: u8) -> SecretKey {
    SecretKey::from_seed([n; 32])
}

pub(crate) fn id(n: u8) -> NodeId {
    key(n).node_id()
}

pub(crate) fn at(ms: u64) -> Timestamp {
    Timestamp::from_start(Duration::from_millis(ms))
}

fn machine_with(n: u8, config: SwimConfig) -> Machine {
    let parts = MachineParts {
        config,
        contact: contact(n),
        tags: Tags::new(),
        incarnation_min: Incarnation::default(),
        signer: Arc::new(key(n)),
        verifier: Arc::new(Ed25519Verifier),
        metrics: SwimMetrics::default(),
        unix: UnixMillis(1_000),
        seed: n.into(),
    };
    Machine::new(parts, at(0))
}

fn machine(n: u8) -> Machine {
    machine_with(n, SwimConfig::default())
}

fn contact(n: u8) -> Contact {
    Contact::new(id(n), SocketAddr::from(([10, 0, 0, n], 4_000)))
}

pub(crate) fn alive(n: u8, incarnation: u64) -> Update {
    let presence = Presence { contact: Arc::new(contact(n)), tags: Arc::default(), instance: incarnation };
    Update::Statement(Arc::new(Statement::alive(&key(n), Incarnation(incarnation), presence, UnixMillis(0))))
}

fn leave(n: u8, incarnation: u64) -> Update {
    Update::Statement(Arc::new(Statement::leave(
        &key(n),
        id(n),
        Incarnation(incarnation),
        UnixMillis(0),
        false,
    )))
}

fn suspect(n: u8, incarnation: u64, by: u8) -> Update {
    Update::Suspect(Arc::new(Accusation::new(&key(by), id(n), Incarnation(incarnation))))
}

fn dead(n: u8, incarnation: u64, by: u8) -> Update {
    Update::Dead(Arc::new(Accusation::new(&key(by), id(n), Incarnation(incarnation))))
}

fn gossip(updates: Vec<Update>) -> Packet {
    Packet { kind: PacketKind::Gossip, sequence: 0, target: None, updates }
}

/// Delivers `updates` from node 99.
pub(crate) fn receive(machine: &mut Machine, now: Timestamp, updates: Vec<Update>) -> Effects {
    let mut out = Effects::new();
    machine.on_packet(now, id(99), &gossip(updates), &mut out);
    out
}

pub(crate) fn sends(out: &[Effect]) -> Vec<(NodeId, PacketKind, u64)> {
    let send = |effect: &Effect| match effect {
        Effect::Send { to, packet } => Some((*to, packet.kind, packet.sequence)),
        _ => None,
    };
    out.iter().filter_map(send).collect()
}

pub(crate) fn events(out: &[Effect]) -> Vec<&Event> {
    out.iter()
        .filter_map(|effect| if let Effect::Event(event) = effect { Some(event) } else { None })
        .collect()
}

/// Advances time until a timer produces an effect, for at most a minute.
pub(crate) fn tick(machine: &mut Machine, now: &mut Timestamp) -> Effects {
    let mut out = Effects::new();
    let end = *now + Duration::from_secs(60);
    while out.is_empty() && *now < end {
        *now = machine.deadline().max(*now);
        machine.on_timeout(*now, &mut out);
    }
    out
}

/// Creates node 1, connected to the nodes in `links` and with an empty gossip queue.
pub(crate) fn with_peer(links: &[u8]) -> (Machine, Timestamp) {
    let mut machine = machine(1);
    receive(&mut machine, at(1), links.iter().map(|n| alive(*n, 5)).collect());
    for n in links {
        machine.on_link_up(at(1), id(*n), &mut Effects::new());
    }
    machine.disseminator = Disseminator::new(machine.config.clone(), machine.metrics.clone(), 7);
    (machine, at(1))
}

#[test]
fn address_change_is_gossiped() {
    let (mut machine, now) = with_peer(&[2]);
    let mut out = Effects::new();
    let before = machine.local().incarnation;
    machine.set_contact(now, contact(1), &mut out);
    assert!(out.is_empty(), "an unchanged contact should have no effect");
    let moved = Contact { addrs: contact(7).addrs, ..contact(1) };
    machine.set_contact(now, moved.clone(), &mut out);
    assert!(matches!(events(&out)[..], [Event::Updated(member)] if *member.contact == moved));
    assert!(machine.local().incarnation > before && machine.disseminator.queued() > 0);
}

#[test]
fn unconnected_member_is_dialled_then_pinged() {
    let mut machine = machine(1);
    let out = receive(&mut machine, at(1), vec![alive(2, 5)]);
    assert!(matches!(events(&out)[..], [Event::Joined(member)] if member.id() == id(2)));
    let mut now = at(1);
    let dial = Effect::Connect(Arc::new(contact(2)));
    // The first sync may come before the dial.
    let out = [tick(&mut machine, &mut now), tick(&mut machine, &mut now)].concat();
    assert!(out.contains(&dial), "{out:?}");
    let mut out = Effects::new();
    machine.on_link_up(now, id(2), &mut out);
    assert!(matches!(sends(&out)[..], [(to, PacketKind::Ping, _)] if to == id(2)));
}

/// Returns the intervals in seconds between eight syncs with node 2, which acknowledges all pings.
fn sync_pauses(machine: &mut Machine, now: &mut Timestamp) -> Vec<f64> {
    let mut at = Vec::new();
    while at.len() < 8 {
        let out = tick(machine, now);
        for (_, _, sequence) in sends(&out).into_iter().filter(|(_, kind, _)| *kind == PacketKind::Ping) {
            let ack = Packet { kind: PacketKind::Ack, sequence, target: None, updates: Vec::new() };
            machine.on_packet(*now, id(2), &ack, &mut Effects::new());
        }
        if out.iter().any(|effect| matches!(effect, Effect::Sync(_))) {
            machine.on_sync_end(id(2), true);
            at.push(*now);
        }
    }
    at.windows(2).map(|pair| pair[1].since(pair[0]).as_secs_f64()).collect()
}

#[test]
fn sync_interval_backs_off_after_start_and_rejoin() {
    let (mut machine, mut now) = with_peer(&[2]);
    for _ in 0..2 {
        let pauses = sync_pauses(&mut machine, &mut now);
        for (pause, expected) in pauses.iter().zip([1.0, 2.0, 4.0, 8.0, 16.0, 30.0, 30.0]) {
            assert!((0.7..1.3).contains(&(pause / expected)), "{pauses:?}");
        }
        machine.leave(now, &mut Effects::new());
        machine.rejoin(now);
        receive(&mut machine, now, vec![alive(2, 5)]);
    }
}

#[test]
fn heavy_churn_shortens_sync_interval() {
    let (mut machine, mut now) = with_peer(&[2]);
    sync_pauses(&mut machine, &mut now);
    let few = (1..=32).map(|incarnation| alive(3, incarnation));
    receive(&mut machine, now, few.chain([leave(3, 32)]).collect());
    let pauses = sync_pauses(&mut machine, &mut now);
    for (pause, expected) in pauses.iter().zip([7.5, 15.0, 30.0, 30.0]) {
        assert!((0.7..1.3).contains(&(pause / expected)), "{pauses:?}");
    }
}

#[test]
fn light_churn_keeps_sync_interval() {
    let (mut machine, mut now) = with_peer(&[2]);
    sync_pauses(&mut machine, &mut now);
    receive(
        &mut machine,
        now,
        (1..=31).map(|incarnation| alive(3, incarnation)).chain([leave(3, 31)]).collect(),
    );
    let pauses = sync_pauses(&mut machine, &mut now);
    assert!(pauses.iter().all(|pause| *pause > 20.0), "{pauses:?}");
}

#[test]
fn ack_echoes_ping_sequence() {
    let (mut machine, now) = with_peer(&[2]);
    let mut out = Effects::new();
    let ping = Packet { kind: PacketKind::Ping, sequence: 42, target: None, updates: Vec::new() };
    machine.on_packet(now, id(2), &ping, &mut out);
    assert_eq!(sends(&out), [(id(2), PacketKind::Ack, 42)]);
}

#[test]
fn unresponsive_member_is_probed_indirectly_then_suspected_then_dead() {
    let (mut machine, mut now) = with_peer(&[2, 3]);
    machine.topology.links_mut().remove(&id(3));
    // Probe only node 3, and fail its dial.
    let mut out = Effects::new();
    machine.start_probe(now, id(3), &mut out);
    assert_eq!(out, [Effect::Connect(Arc::new(contact(3)))]);
    out.clear();
    machine.on_dial_failed(now, id(3), false, &mut out);
    assert!(matches!(sends(&out)[..], [(to, PacketKind::PingReq, _)] if to == id(2)), "{out:?}");

    let mut seen = Vec::new();
    let end = now + Duration::from_secs(40);
    while now < end {
        let out = tick(&mut machine, &mut now);
        // Node 2 stays responsive, and every dial to node 3 fails.
        for (to, kind, sequence) in sends(&out) {
            if to == id(2) && kind == PacketKind::Ping {
                machine.on_ack(now, to, sequence, &mut Effects::new());
            }
        }
        if out.iter().any(|effect| matches!(effect, Effect::Connect(_))) {
            machine.on_dial_failed(now, id(3), false, &mut Effects::new());
        }
        seen.extend(events(&out).into_iter().cloned());
    }
    assert!(matches!(&seen[..], [Event::Suspected(_), Event::Confirmed(_)]), "{seen:?}");
    assert_eq!(machine.state_of(&id(3)), Some(MemberState::Dead));
}

/// Runs the timers for `span` without delivering any responses.
fn silence(machine: &mut Machine, now: &mut Timestamp, span: Duration) -> Effects {
    let mut out = Effects::new();
    let end = *now + span;
    while *now < end {
        out.extend(tick(machine, now));
    }
    out
}

#[test]
fn newer_statement_counts_as_ack() {
    let (mut machine, mut now) = with_peer(&[2]);
    machine.start_probe(now, id(2), &mut Effects::new());
    receive(&mut machine, now, vec![alive(2, 6)]);
    let newer = machine.prober.due(at(u64::MAX)).pop();
    while machine.prober.due(at(u64::MAX)).pop() == newer {
        tick(&mut machine, &mut now);
    }
    assert_eq!(machine.state_of(&id(2)), Some(MemberState::Alive));
}

#[test]
fn unconfirmed_suspect_is_probed_repeatedly() {
    let (mut machine, mut now) = with_peer(&[2, 3, 4, 5]);
    machine.accuse(now, id(2), &mut Effects::new());
    let out = silence(&mut machine, &mut now, Duration::from_secs(8));
    let doubted = out.iter().filter(|effect| {
        matches!(effect, Effect::Send { to, packet } if *to == id(2)
            && packet.updates.contains(&Update::Doubt(UnconfirmedSuspicion { id: id(2), incarnation: Incarnation(5) })))
    });
    assert!(doubted.count() > 4);
}

#[test]
fn unresponsive_neighbour_is_suspected_within_one_and_a_half_periods() {
    let (mut machine, now) = with_peer(&[2, 3]);
    machine.start_probe(now, id(3), &mut Effects::new());
    let mut at = now;
    let mut suspected = None;
    while suspected.is_none() && at.since(now) < Duration::from_secs(10) {
        let out = tick(&mut machine, &mut at);
        for (to, kind, sequence) in sends(&out) {
            let answer = if to != id(2) {
                continue;
            } else if kind == PacketKind::Ping {
                PacketKind::Ack
            } else {
                PacketKind::Nack
            };
            let answer = Packet { kind: answer, sequence, target: None, updates: Vec::new() };
            machine.on_packet(at, to, &answer, &mut Effects::new());
        }
        suspected =
            events(&out).iter().any(|event| matches!(event, Event::Suspected(_))).then(|| at.since(now));
    }
    let config = SwimConfig::default();
    assert_eq!(suspected, Some(config.probe_timeout.mul_f64(2.2)));
    assert!(suspected < Some(config.protocol_period.mul_f64(1.5)));
}

#[test]
fn each_probe_phase_is_retried_before_suspicion() {
    let (mut machine, now) = with_peer(&[2, 3]);
    let mut out = Effects::new();
    machine.start_probe(now, id(3), &mut out);
    let mut at = now;
    let mut steps = sends(&out);
    let ping = steps[0];
    let request = (id(2), PacketKind::PingReq, ping.2);
    while machine.state_of(&id(3)) == Some(MemberState::Alive) {
        let sent = sends(&tick(&mut machine, &mut at));
        steps.extend(sent.into_iter().filter(|step| *step == request || *step == ping));
    }
    assert_eq!(steps, [ping, ping, ping, request, ping, request]);
    assert_eq!(at.since(now), SwimConfig::default().probe_timeout.mul_f64(2.2));
}

#[test]
fn duplicate_ping_req_pings_again_and_acks_once() {
    let (mut machine, now) = with_peer(&[2, 3]);
    let ask = Packet { kind: PacketKind::PingReq, sequence: 7, target: Some(id(3)), updates: Vec::new() };
    let mut out = Effects::new();
    machine.on_packet(now, id(2), &ask, &mut out);
    machine.on_packet(now, id(2), &ask, &mut out);
    let [first, again] = sends(&out)[..] else { panic!("{out:?}") };
    assert_eq!(first, again);
    out.clear();
    machine.on_ack(now, id(3), first.2, &mut out);
    machine.on_ack(now, id(3), first.2, &mut out);
    assert_eq!(sends(&out), [(id(2), PacketKind::Ack, 7)]);
}

#[test]
fn local_health_stays_zero_when_disabled() {
    let mut machine = machine_with(1, SwimConfig { health_max: 0, ..SwimConfig::default() });
    machine.prober.on_suspected();
    assert_eq!(machine.health_score(), 0);
    assert_eq!(machine.prober.health().scale(Duration::from_secs(1)), Duration::from_secs(1));
}

#[test]
fn only_target_and_helpers_can_ack_probe() {
    let (mut machine, now) = with_peer(&[2, 3]);
    machine.topology.links_mut().remove(&id(3));
    let mut out = Effects::new();
    machine.start_probe(now, id(3), &mut out);
    machine.on_dial_failed(now, id(3), false, &mut out);
    let (_, _, sequence) = sends(&out)[0];
    machine.on_ack(now, id(9), sequence, &mut out);
    assert_eq!(machine.prober.queues()[0].len, 1);
    machine.on_ack(now, id(2), sequence, &mut out);
    assert!(machine.prober.queues()[0].len == 0);
    assert_eq!(machine.state_of(&id(2)), Some(MemberState::Alive));
}

#[test]
fn local_dial_failure_does_not_blame_member() {
    let (mut machine, now) = with_peer(&[2, 3]);
    machine.topology.links_mut().remove(&id(3));
    let mut out = Effects::new();
    machine.start_probe(now, id(3), &mut out);
    out.clear();
    machine.on_dial_failed(now, id(3), true, &mut out);
    assert!(out.is_empty() && machine.prober.queues()[0].len == 0);
}

#[test]
fn helper_relays_ack_and_sends_nack_on_timeout() {
    let (mut machine, now) = with_peer(&[2, 3]);
    let ask = Packet { kind: PacketKind::PingReq, sequence: 7, target: Some(id(3)), updates: Vec::new() };
    let mut out = Effects::new();
    machine.on_packet(now, id(2), &ask, &mut out);
    let [(to, PacketKind::Ping, sequence)] = sends(&out)[..] else { panic!("{out:?}") };
    assert_eq!(to, id(3));
    let mut late = Effects::new();
    machine.expire_probes(now + Duration::from_millis(400), &mut late);
    assert_eq!(sends(&late), [(id(2), PacketKind::Nack, 7)]);
    out.clear();
    machine.on_ack(now, id(3), sequence, &mut out);
    assert_eq!(sends(&out), [(id(2), PacketKind::Ack, 7)]);
}

#[test]
fn refutation_is_piggybacked_on_ack() {
    let (mut machine, now) = with_peer(&[2]);
    let own = machine.local().incarnation;
    let ping =
        Packet { kind: PacketKind::Ping, sequence: 1, target: None, updates: vec![suspect(1, own.0, 2)] };
    let mut out = Effects::new();
    machine.on_packet(now, id(2), &ping, &mut out);
    assert_eq!(machine.local().incarnation, own.next());
    let [Effect::Send { packet, .. }] = &out[..] else { panic!("{out:?}") };
    let refuted = |update: &Update| matches!(update, Update::Statement(s) if s.incarnation() == own.next());
    assert!(packet.updates.iter().any(refuted));
}

#[test]
fn peers_cannot_raise_incarnation() {
    let (mut machine, now) = with_peer(&[2]);
    let own = machine.local().incarnation;
    receive(&mut machine, now, vec![suspect(1, u64::MAX, 2), dead(1, u64::MAX, 2), dead(1, own.0 + 1, 2)]);
    assert_eq!(machine.local().incarnation, own);
    receive(&mut machine, now, vec![suspect(2, u64::MAX, 2), alive(2, 5)]);
    assert_eq!(machine.incarnation_of(&id(2)), Some(Incarnation(5)));
    receive(&mut machine, now, vec![alive(2, 6)]);
    assert_eq!(machine.state_of(&id(2)), Some(MemberState::Alive));
}

#[test]
fn death_report_only_starts_suspicion() {
    let (mut machine, now) = with_peer(&[2, 3, 4, 5]);
    let now = now + machine.config.suspect_timeout;
    receive(&mut machine, now, vec![dead(2, 5, 3)]);
    assert_eq!(machine.state_of(&id(2)), Some(MemberState::Suspect));
    receive(&mut machine, now, vec![dead(2, 5, 4), dead(2, 5, 5)]);
    assert_eq!(machine.state_of(&id(2)), Some(MemberState::Suspect));
}

#[test]
fn own_statement_from_earlier_run_is_superseded() {
    let mut machine = machine(1);
    let Update::Statement(old) = alive(1, 9_000) else { unreachable!() };
    receive(&mut machine, at(1), vec![Update::Statement(old)]);
    assert_eq!(machine.local().incarnation, Incarnation(9_001));
    // Conflicting statements are superseded at most once per second.
    receive(&mut machine, at(500), vec![alive(1, 9_500)]);
    assert_eq!(machine.local().incarnation, Incarnation(9_001));
    receive(&mut machine, at(1_500), vec![alive(1, 9_500)]);
    assert_eq!(machine.local().incarnation, Incarnation(9_501));
}

#[test]
fn duplicate_identity_is_reported_while_active() {
    let mut machine = machine(1);
    let stmt = |incarnation| {
        let contact = Arc::new(Contact::new(id(1), SocketAddr::from(([10, 0, 0, 77], 4_000))));
        let presence = Presence { contact, tags: Arc::default(), instance: 7 };
        let statement = Statement::alive(&key(1), Incarnation(incarnation), presence, UnixMillis(0));
        Update::Statement(Arc::new(statement))
    };
    // A statement from an earlier run at the same address is not a conflict.
    receive(&mut machine, at(1), vec![alive(1, 9_000)]);
    assert_eq!((machine.rival(at(1)), machine.metrics.contested.get()), (None, 0));
    let out = receive(&mut machine, at(2_000), vec![stmt(9_500)]);
    assert!(
        matches!(&out[..], [Effect::Connect(rival)] if rival.id == id(1)),
        "the other process should be dialled: {out:?}"
    );
    let rival = machine.rival(at(61_000)).map(|rival| rival.addrs[0].to_string());
    assert_eq!((rival.as_deref(), machine.metrics.contested.get()), (Some("10.0.0.77:4000"), 1));
    assert_eq!(machine.rival(at(62_000)), None, "the conflict should expire after a minute");
}

#[test]
fn departed_members_keep_last_known_state() {
    let (mut machine, now) = with_peer(&[2, 3]);
    receive(&mut machine, now, vec![leave(2, 5)]);
    let gone: Vec<_> = machine.gone_members().map(|member| (member.id(), member.state)).collect();
    assert_eq!(gone, [(id(2), MemberState::Left)]);
    assert_eq!(machine.gone_members().next().unwrap().contact.addrs, []);
    machine.leave(now, &mut Effects::new());
    assert_eq!(machine.gone_members().count(), 1, "the local node should not be listed");
}

#[test]
fn forged_statement_is_counted_and_ignored() {
    let mut machine = machine(1);
    let Update::Statement(good) = alive(2, 5) else { unreachable!() };
    let mut signed = good.signed().clone();
    let mut bytes = signed.signature.to_vec();
    bytes[0] ^= 1;
    signed.signature = bytes.into();
    let forged = Statement::parse_alive(signed).expect("well formed");
    let out = receive(&mut machine, at(1), vec![Update::Statement(Arc::new(forged))]);
    assert!(out.is_empty());
    assert_eq!(machine.state_of(&id(2)), None);
    let refused = machine.metrics.refused.get_or_create(&RefusedLabel { reason: Refused::Forged }).get();
    assert_eq!(refused, 1);
}

#[test]
fn full_member_list_evicts_only_tombstones() {
    let mut machine = machine_with(1, SwimConfig { members_max: 3, ..SwimConfig::default() });
    receive(&mut machine, at(1), vec![alive(2, 5), alive(3, 5), alive(4, 5)]);
    assert_eq!(machine.state_of(&id(4)), None);
    receive(&mut machine, at(2), vec![leave(2, 5), alive(4, 5)]);
    assert_eq!((machine.state_of(&id(2)), machine.state_of(&id(4))), (None, Some(MemberState::Alive)));
}

#[test]
fn tombstone_blocks_stale_updates() {
    let (mut machine, now) = with_peer(&[2]);
    receive(&mut machine, now, vec![leave(2, 5), alive(2, 5), suspect(2, 5, 3)]);
    assert_eq!(machine.state_of(&id(2)), Some(MemberState::Left));
    machine.forget(now + Duration::from_secs(3_599));
    assert_eq!(machine.state_of(&id(2)), Some(MemberState::Left));
    machine.forget(now + Duration::from_secs(3_600));
    assert_eq!(machine.state_of(&id(2)), None);
}

#[test]
fn forgotten_dead_members_are_redialled() {
    let mut machine = machine(1);
    receive(&mut machine, at(1), vec![alive(2, 5)]);
    machine.declare_dead(at(2), id(2), &mut Effects::new());
    let later = at(2) + machine.config.forget_after;
    machine.forget(later);
    assert_eq!(machine.state_of(&id(2)), None);
    let tries = |machine: &mut Machine, now| {
        let mut out = Effects::new();
        machine.lost.cancel_redials();
        machine.recontact_at = now;
        machine.redial(now, &mut out);
        out.contains(&Effect::Sync(Arc::new(contact(2))))
    };
    assert!(tries(&mut machine, later));
    machine.on_sync_end(id(2), false);
    machine.forget(later + machine.config.forget_after * 24);
    assert!(!tries(&mut machine, later), "lost contacts should expire");

    receive(&mut machine, later, vec![alive(3, 5)]);
    machine.declare_dead(later, id(3), &mut Effects::new());
    let later = later + machine.config.forget_after;
    machine.forget(later);
    receive(&mut machine, later, vec![alive(3, 6)]);
    assert!(machine.lost.queues()[1].len == 0, "a returning member should leave the lost contacts");
}

#[test]
fn local_health_scales_probe_interval() {
    let mut health = LocalHealth::new(8);
    health.worsen(2);
    assert_eq!(health.scale(Duration::from_secs(1)), Duration::from_secs(3));
    health.worsen(100);
    assert_eq!(health.score(), 8);
    health.improve();
    assert_eq!(health.score(), 7);
}

fn any_statement() -> impl Strategy<Value = Update> {
    (2u8..5, 0u64..4, any::<bool>())
        .prop_map(|(n, inc, goes)| if goes { leave(n, inc) } else { alive(n, inc) })
}

type View = Vec<Option<(MemberState, Incarnation)>>;

fn view(machine: &Machine) -> View {
    (2u8..5).map(|n| Some((machine.state_of(&id(n))?, machine.incarnation_of(&id(n))?))).collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    /// Merging statements is independent of order and duplication.
    #[test]
    fn statements_are_commutative_and_idempotent(
        mut updates in prop::collection::vec(any_statement(), 0..12),
        turn in 0usize..12,
    ) {
        let mut one = machine(1);
        let mut two = machine(1);
        receive(&mut one, at(1), updates.clone());
        updates.reverse();
        let turn = turn.min(updates.len());
        updates.rotate_left(turn);
        receive(&mut two, at(2), updates.clone());
        receive(&mut two, at(3), updates);
        prop_assert_eq!(view(&one), view(&two));
    }

    /// Two nodes agree after syncing in both directions.
    #[test]
    fn sync_converges_member_lists(
        mine in prop::collection::vec(any_statement(), 0..8),
        theirs in prop::collection::vec(any_statement(), 0..8),
    ) {
        let mut one = machine(1);
        let mut two = machine(6);
        receive(&mut one, at(1), mine);
        receive(&mut two, at(1), theirs);
        for _ in 0..2 {
            run_sync(&mut one, &mut two);
            run_sync(&mut two, &mut one);
        }
        // One node may have a tombstone for a member that the other has never seen.
        let present = |view: View| -> View {
            view.into_iter().map(|seen| seen.filter(|(state, _)| state.is_present())).collect()
        };
        prop_assert_eq!(present(view(&one)), present(view(&two)));
        prop_assert_eq!(one.topology.roster().buckets(), two.topology.roster().buckets());
    }
}

fn run_sync(initiator: &mut Machine, responder: &mut Machine) {
    let mut out = Effects::new();
    let mut asked = vec![initiator.begin_sync()];
    while !asked.is_empty() {
        let mut answers = Vec::new();
        for message in asked.drain(..) {
            responder.on_sync(at(9), initiator.id(), &message, &mut answers, &mut out);
        }
        for message in answers {
            initiator.on_sync(at(9), responder.id(), &message, &mut asked, &mut out);
        }
    }
}

#[test]
fn final_leave_is_told_from_a_stop() {
    let (mut machine, now) = with_peer(&[2, 3]);
    for (n, is_final) in [(2, false), (3, true)] {
        let key = SecretKey::from_seed([n; 32]);
        let sent = Statement::leave(&key, id(n), Incarnation(9), UnixMillis(0), is_final);
        let received = Statement::parse_leave(sent.signed().clone()).unwrap();
        receive(&mut machine, now, vec![Update::Statement(Arc::new(received))]);
        assert_eq!(machine.state_of(&id(n)), Some(MemberState::Left));
        assert_eq!(machine.has_left_for_good(&id(n)), is_final);
    }
}

#[test]
fn corrected_clock_outranks_the_previous_run_before_the_node_joins() {
    const STARTED_MS: u64 = 1_800_000_040_000;
    let mut machine = machine(1);
    let mut out = Effects::new();
    machine.on_wall_clock(at(20_000), UnixMillis(23_000), &mut out);
    assert_eq!(machine.local().incarnation, Incarnation(1_000), "drift changes nothing");

    machine.on_wall_clock(at(30_000), UnixMillis(STARTED_MS + 30_000), &mut out);
    assert_eq!(events(&out).len(), 1);
    receive(&mut machine, at(31_000), vec![alive(1, STARTED_MS - 40_000)]);
    assert_eq!(machine.local().incarnation, Incarnation(STARTED_MS), "the old statement needs no refutation");
}

#[test]
fn corrected_clock_does_not_change_the_incarnation_of_a_member() {
    let (mut machine, now) = with_peer(&[2]);
    let before = machine.local().incarnation;
    machine.on_wall_clock(now, UnixMillis(1_800_000_000_000), &mut Effects::new());
    assert_eq!(machine.local().incarnation, before);
}
