use std::sync::Arc;
use std::time::Duration;

use macula_proto::{Contact, IdPrefix, NETWORK_TAG, SecretKey, UnixMillis};

use super::*;
use crate::heartbeat::{
    HEARTBEAT_INTERVAL_MAX, HEARTBEAT_INTERVAL_MIN, HEARTBEAT_PERIODS, TIERS_TAG, chosen_heartbeat_interval,
    tiers_tag,
};
use crate::machine::MachineParts;
use crate::machine::tests::{id, receive, sends, with_peer};
use crate::message::{BucketDigest, DigestEntry, Packet, PacketKind};
use crate::segment::{SEGMENT_TAG, Segment};
use crate::statement::Presence;
use crate::sync_schedule::SyncSchedule;
use crate::topology::UNTESTED_PERIODS;
use crate::{Accusation, Incarnation, Statement, SwimConfig, SwimMetrics, SyncMessage, Tags, Update};

const HUB: u8 = 2;
const SECOND: Duration = Duration::from_secs(1);

fn tags(network: &str) -> Tags {
    tags_with_heartbeat(network, None)
}

fn tags_with_heartbeat(network: &str, interval: Option<Duration>) -> Tags {
    Tags::from([(NETWORK_TAG.to_owned(), network.to_owned()), (TIERS_TAG.to_owned(), tiers_tag(interval))])
}

fn alive(n: u8, incarnation: u64, tags: Tags) -> Update {
    let contact = Arc::new(Contact::new(id(n), ([10, 0, 0, n], 4_000).into()));
    let presence = Presence { contact, tags: Arc::new(tags), instance: 1 };
    let key = SecretKey::from_seed([n; 32]);
    Update::Statement(Arc::new(Statement::alive(&key, Incarnation(incarnation), presence, UnixMillis(0))))
}

/// Creates node 1 in a mesh with one public member and the private members 10 to 29, each in its own site.
/// Only the public member is connected.
fn node(network: &str) -> (Machine, Timestamp) {
    let (mut machine, mut now) = with_peer(&[HUB]);
    machine.set_tags(now, tags(network), &mut Effects::new()).unwrap();
    receive(&mut machine, now, vec![alive(HUB, 6, tags("public relay"))]);
    receive(
        &mut machine,
        now,
        (10..30).map(|n| alive(n, 6, tags(&format!("private site=8.8.8.{n}")))).collect(),
    );
    run(&mut machine, &mut now, 120, true);
    (machine, now)
}

/// Runs the timers for `seconds`. Syncs end at once, and pings are answered if `is_answered`.
fn run(machine: &mut Machine, now: &mut Timestamp, seconds: u32, is_answered: bool) -> Effects {
    let end = *now + SECOND * seconds;
    let mut all = Effects::new();
    while machine.deadline() <= end {
        *now = machine.deadline().max(*now);
        let mut out = Effects::new();
        machine.on_timeout(*now, &mut out);
        for (to, kind, sequence) in sends(&out) {
            if kind == PacketKind::Ping && is_answered {
                let ack = Packet { kind: PacketKind::Ack, sequence, target: None, updates: Vec::new() };
                machine.on_packet(*now, to, &ack, &mut all);
            }
        }
        synced(&out).into_iter().for_each(|id| machine.on_sync_end(id, is_answered));
        all.extend(out);
    }
    *now = end;
    all
}

fn synced(out: &[Effect]) -> Vec<NodeId> {
    out.iter().filter_map(|it| if let Effect::Sync(contact) = it { Some(contact.id) } else { None }).collect()
}

fn dials(out: &[Effect]) -> usize {
    out.iter().filter(|effect| matches!(effect, Effect::Connect(_))).count()
}

#[test]
fn idle_private_node_sends_only_heartbeats() {
    for (network, heartbeats) in [("private", 33..=34), ("private metered", 10..=11)] {
        let (mut machine, mut now) = node(network);
        let out = run(&mut machine, &mut now, 600, true);
        assert!(heartbeats.contains(&out.len()), "{network}: {out:?}");
        assert_eq!(
            sends(&out).iter().filter(|it| (it.0, it.1) == (id(HUB), PacketKind::Ping)).count(),
            out.len()
        );
    }
}

#[test]
fn chosen_interval_replaces_the_default_one() {
    for (network, seconds) in [("private", 1), ("private", 30), ("private metered", 5)] {
        let (mut machine, mut now) = node(network);
        let tags = tags_with_heartbeat(network, Some(SECOND * seconds));
        machine.set_tags(now, tags, &mut Effects::new()).unwrap();
        run(&mut machine, &mut now, 120, true);
        let out = run(&mut machine, &mut now, 600, true);
        assert_eq!(out.len() as u32, 600 / seconds, "{network}, {seconds} s");
    }
}

#[test]
fn interval_in_a_tag_is_clamped_and_unknown_words_are_ignored() {
    let parsed =
        ["", "ms=soon", "solar ms=2500", "ms=0", "ms=18446744073709551615"].map(chosen_heartbeat_interval);
    let [min, max] = [HEARTBEAT_INTERVAL_MIN, HEARTBEAT_INTERVAL_MAX].map(Some);
    assert_eq!(parsed, [None, None, Some(SECOND * 5 / 2), min, max]);
}

#[test]
fn hub_notices_a_silent_dependant_according_to_its_interval() {
    for (interval, expected_secs) in [(None, 30..=35), (Some(SECOND * 5), 13..=17), (Some(SECOND), 7..=10)] {
        let (mut machine, mut now) = with_peer(&[]);
        machine.set_tags(now, tags("public relay"), &mut Effects::new()).unwrap();
        receive(&mut machine, now, vec![alive(10, 6, tags_with_heartbeat("private", interval))]);
        machine.on_link_up(now, id(10), &mut Effects::new());
        run(&mut machine, &mut now, 120, true);
        machine.on_heard(now, id(10));
        let mut seconds = 0;
        while machine.state_of(&id(10)) != Some(MemberState::Dead) && seconds < 100 {
            run(&mut machine, &mut now, 1, false);
            seconds += 1;
        }
        assert!(expected_secs.contains(&seconds), "{interval:?}: dead after {seconds} s");
    }
}

#[test]
fn members_of_one_site_probe_each_other_every_period() {
    let (mut machine, mut now) = node("private site=8.8.8.10");
    machine.on_link_up(now, id(10), &mut Effects::new());
    run(&mut machine, &mut now, 120, true);
    receive(&mut machine, now, vec![alive(10, 7, tags("private site=8.8.8.10"))]);
    let out = run(&mut machine, &mut now, 60, true);
    let pings = sends(&out).iter().filter(|it| (it.0, it.1) == (id(10), PacketKind::Ping)).count();
    assert!(pings >= 55, "{pings}");
}

#[test]
fn member_of_an_earlier_release_restores_the_common_rings() {
    let (mut machine, mut now) = node("private");
    assert_eq!(machine.neighbours(), [id(HUB)]);
    receive(&mut machine, now, vec![alive(3, 1, Tags::new())]);
    run(&mut machine, &mut now, 2, true);
    assert!(machine.neighbours().iter().any(|id| machine.topology.is_private(id)));
}

#[test]
fn unanswered_traffic_starts_a_probe_only_across_an_uplink() {
    let (mut machine, now) = node("private");
    let mut out = Effects::new();
    machine.on_unanswered(now, id(10), &mut out);
    assert_eq!(dials(&out), 1);

    let (mut machine, now) = with_peer(&[2]);
    let mut out = Effects::new();
    machine.on_unanswered(now, id(2), &mut out);
    assert_eq!(out, []);
}

#[test]
fn differing_hashes_start_syncs_with_backoff() {
    let (mut machine, mut now) = node("private");
    let mut syncs = |machine: &mut Machine, hash: u64, heartbeats: u32| {
        let mut out = Effects::new();
        for _ in 0..heartbeats {
            now = now + SECOND * HEARTBEAT_PERIODS;
            let packet =
                Packet { kind: PacketKind::Gossip, sequence: hash, target: None, updates: Vec::new() };
            machine.on_packet(now, id(HUB), &packet, &mut out);
            machine.on_sync_end(id(HUB), true);
        }
        synced(&out).len()
    };
    let own = machine.topology.roster().list_hash();
    assert_eq!(syncs(&mut machine, own, 10), 0);
    assert_eq!(syncs(&mut machine, !own, 1), 0);
    assert_eq!(syncs(&mut machine, !own, 200), 8);
    assert_eq!(syncs(&mut machine, own, 1), 0);
    assert_eq!(syncs(&mut machine, !own, 2), 1);
}

#[test]
fn stranded_node_gives_up_on_other_sites_and_takes_them_back_without_accusing_them() {
    let (mut machine, mut now) = node("private");
    let out = run(&mut machine, &mut now, 120, false);
    assert_eq!((machine.members_len(), dials(&out)), (1, 0));
    assert!(synced(&out).iter().all(|to| *to == id(HUB)));

    receive(&mut machine, now, vec![alive(HUB, 7, tags("public relay"))]);
    let bucket = |n: u8| {
        let state = if n == 10 { MemberState::Dead } else { MemberState::Alive };
        let entries = vec![DigestEntry { id: id(n), incarnation: Incarnation(6), state }];
        BucketDigest { index: id(n).as_bytes()[0], complete: false, entries }
    };
    let digest = SyncMessage::Digest { buckets: (10..30).map(bucket).collect(), last: true };
    let mut replies = Vec::new();
    machine.on_sync(now, id(HUB), &digest, &mut replies, &mut Effects::new());
    assert_eq!(replies, [SyncMessage::Exchange { updates: Vec::new(), wants: Vec::new(), last: true }]);
    assert_eq!((machine.members_len(), machine.state_of(&id(10))), (21, Some(MemberState::Dead)));
}

/// Returns a hub that has just heard from its dependant 10, and then suspects it because traffic went unanswered.
fn hub_with_suspect() -> (Machine, Timestamp) {
    let (mut machine, mut now) = with_peer(&[]);
    machine.set_tags(now, tags("public relay"), &mut Effects::new()).unwrap();
    receive(&mut machine, now, [10, 11].map(|n| alive(n, 6, tags("private site=8.8.8.8"))).into());
    run(&mut machine, &mut now, 2, true);
    machine.on_heard(now, id(10));
    machine.accuse(now, id(10), &mut Effects::new());
    assert_eq!(machine.state_of(&id(10)), Some(MemberState::Suspect));
    (machine, now)
}

#[test]
fn dependant_is_not_declared_dead_before_its_next_heartbeat() {
    let (mut machine, mut now) = hub_with_suspect();
    run(&mut machine, &mut now, HEARTBEAT_PERIODS + 2, false);
    assert_eq!(machine.state_of(&id(10)), Some(MemberState::Suspect));
    run(&mut machine, &mut now, 30, false);
    assert_eq!(machine.state_of(&id(10)), Some(MemberState::Dead));
}

#[test]
fn neighbour_of_a_dependant_ends_the_wait_for_its_heartbeat() {
    let (mut machine, mut now) = hub_with_suspect();
    let accusation = Accusation::new(&SecretKey::from_seed([11; 32]), id(10), Incarnation(6));
    machine.on_accusation(now, Some(id(11)), &Arc::new(accusation), &mut Effects::new());
    run(&mut machine, &mut now, 10, false);
    assert_eq!(machine.state_of(&id(10)), Some(MemberState::Dead));
}

#[test]
fn other_members_wait_as_long_as_the_hub_asks() {
    let (mut machine, mut now) = node("private");
    let relayed = format!("private site=8.8.8.10 via={:016x}", IdPrefix::from(id(HUB)).0);
    receive(&mut machine, now, vec![alive(10, 7, tags(&relayed))]);
    let hub = SecretKey::from_seed([HUB; 32]);
    let accusation = Accusation::with_grace(&hub, id(10), Incarnation(7), 50 * SECOND);
    let received = Accusation::parse(accusation.signed().clone()).unwrap();
    receive(&mut machine, now, vec![Update::Suspect(Arc::new(received))]);
    run(&mut machine, &mut now, 50, true);
    assert_eq!(machine.state_of(&id(10)), Some(MemberState::Suspect));
    run(&mut machine, &mut now, 15, true);
    assert_eq!(machine.state_of(&id(10)), Some(MemberState::Dead));
}

#[test]
fn stranded_node_does_not_answer_the_announcements_of_other_stranded_sites() {
    let (mut machine, mut now) = node("private");
    run(&mut machine, &mut now, 120, false);
    let announced = machine.local().incarnation;
    receive(
        &mut machine,
        now,
        (10..30).map(|n| alive(n, 7, tags(&format!("private site=8.8.8.{n}")))).collect(),
    );
    run(&mut machine, &mut now, 120, false);
    assert_eq!((machine.members_len(), machine.local().incarnation), (1, announced));
}

/// Creates the restarted hub, which knows no other member and has not tested its reachability.
fn restarted_hub(now: Timestamp) -> Machine {
    let parts = MachineParts {
        config: SwimConfig::default(),
        contact: Contact::new(id(HUB), ([10, 0, 0, HUB], 4_000).into()),
        tags: tags("local relay"),
        incarnation_min: Incarnation(7),
        signer: Arc::new(SecretKey::from_seed([HUB; 32])),
        verifier: node("private").0.verifier,
        metrics: SwimMetrics::default(),
        unix: UnixMillis(0),
        seed: 1,
    };
    Machine::new(parts, now)
}

/// Runs a whole sync, and returns the number of digest entries and updates that it has transferred.
fn sync(now: Timestamp, initiator: &mut Machine, responder: &mut Machine) -> usize {
    let (opening, mut assumed) = initiator.open_sync();
    let mut messages = vec![opening];
    let mut transferred = 0;
    let (mut from, mut to) = (&mut *initiator, &mut *responder);
    while !messages.is_empty() {
        let mut replies = Vec::new();
        for message in &messages {
            assumed.on_reply(message);
            to.on_sync(now, from.id(), message, &mut replies, &mut Effects::new());
            transferred += match message {
                SyncMessage::Buckets(_) => 0,
                SyncMessage::Digest { buckets, .. } => buckets.iter().map(|it| it.entries.len()).sum(),
                SyncMessage::Exchange { updates, .. } | SyncMessage::Supply { updates, .. } => updates.len(),
            };
        }
        messages = replies;
        std::mem::swap(&mut from, &mut to);
    }
    initiator.close_sync(now, responder.id(), assumed, &mut Effects::new());
    transferred
}

/// Returns a site and its hub, which list the same 22 members.
fn site_and_hub() -> (Machine, Machine, Timestamp) {
    let (mut site, now) = node(&format!("private via={:016x}", IdPrefix::from(id(HUB)).0));
    let mut hub = restarted_hub(now);
    hub.set_tags(now, tags("public relay"), &mut Effects::new()).unwrap();
    sync(now, &mut site, &mut hub);
    (site, hub, now)
}

#[test]
fn returning_site_is_sent_only_the_changes_however_long_it_was_away() {
    for seconds in [120, 7_200] {
        let (mut site, mut hub, mut now) = site_and_hub();
        run(&mut site, &mut now, seconds, false);
        assert_eq!(site.members_len(), 1);
        hub.mark_dead(now, id(10), &mut Effects::new());
        hub.raise_incarnation(now, Incarnation::default());
        assert!(sync(now, &mut hub, &mut site) <= 6);
        assert!(sync(now, &mut site, &mut hub) <= 6);
        assert_eq!(
            (site.members_len(), site.topology.roster().list_hash()),
            (21, hub.topology.roster().list_hash())
        );
    }
}

#[test]
fn restarted_hub_restores_the_saved_members_that_a_running_site_confirms() {
    let (mut site, before, now) = site_and_hub();
    site.mark_dead(now, id(10), &mut Effects::new());
    let mut hub = restarted_hub(now);
    hub.dormant.import(before.dormant.export(&before.topology).unwrap().into());
    assert_eq!(hub.members_len(), 1);
    assert!(sync(now, &mut site, &mut hub) <= 6);
    assert_eq!((hub.members_len(), hub.state_of(&id(10))), (21, None));
}

#[test]
fn two_restarted_nodes_do_not_confirm_each_others_saved_members() {
    let (_, before, now) = site_and_hub();
    let (mut site, _) = with_peer(&[]);
    let mut hub = restarted_hub(now);
    for machine in [&mut site, &mut hub] {
        machine.dormant.import(before.dormant.export(&before.topology).unwrap().into());
    }
    sync(now, &mut site, &mut hub);
    assert!((10..30).all(|n| hub.state_of(&id(n)).or(site.state_of(&id(n))).is_none()));
}

#[test]
fn damaged_saved_members_are_fetched_again() {
    let (_, mut hub, now) = site_and_hub();
    let saved = hub.dormant.export(&hub.topology).unwrap();
    for at in (0..saved.len()).step_by(97) {
        let mut damaged = saved.clone();
        damaged[at] ^= 0x55;
        let (mut site, _) = with_peer(&[]);
        site.dormant.import(damaged.into());
        sync(now, &mut site, &mut hub);
        sync(now, &mut site, &mut hub);
        assert!((10..30).all(|n| site.state_of(&id(n)) == Some(MemberState::Alive)), "byte {at}");
    }
}

#[test]
fn first_sync_after_a_join_does_not_go_to_another_site() {
    let (mut machine, now) = with_peer(&[HUB]);
    machine.set_tags(now, tags("local"), &mut Effects::new()).unwrap();
    receive(&mut machine, now, vec![alive(HUB, 6, tags("public relay"))]);
    receive(&mut machine, now, (10..60).map(|n| alive(n, 6, tags("private"))).collect());
    machine.prober.reset(now + SECOND);
    machine.sync_schedule = SyncSchedule::new(machine.config.clone(), now);
    let mut out = Effects::new();
    machine.on_timeout(now, &mut out);
    assert_eq!(synced(&out), [id(HUB)]);
}

#[test]
fn first_site_gives_a_restarted_hub_the_sites_that_it_has_presumed_dead() {
    let (mut machine, mut now) = node("private");
    run(&mut machine, &mut now, 120, false);
    assert_eq!(machine.members_len(), 1);
    let mut hub = restarted_hub(now);
    sync(now, &mut machine, &mut hub);
    hub.set_tags(now, tags("public relay"), &mut Effects::new()).unwrap();
    assert_eq!(hub.members_len(), 22);
    sync(now, &mut machine, &mut hub);
    sync(now, &mut machine, &mut hub);
    assert_eq!(machine.topology.roster().list_hash(), hub.topology.roster().list_hash());
}

#[test]
fn returning_site_announces_itself_only_if_the_hub_does_not_list_it() {
    for is_listed in [true, false] {
        let (mut machine, mut now) = node("private");
        let before = machine.topology.own().statement().clone();
        run(&mut machine, &mut now, 120, false);
        let mut hub = restarted_hub(now);
        let mut known = vec![alive(10, 6, tags("private site=8.8.8.10"))];
        known.extend(is_listed.then(|| Update::Statement(before.clone())));
        known.iter().for_each(|update| hub.on_update(now, None, update, &mut Effects::new()));
        sync(now, &mut machine, &mut hub);
        assert_eq!(machine.local().incarnation == before.incarnation(), is_listed);
        assert_eq!(hub.members_len(), 3, "a hub that has a list gets no presumed members");
    }
}

#[test]
fn sites_stay_off_each_others_rings_while_a_restarted_hub_tests_its_reachability() {
    let (mut machine, mut now) = node(&format!("private via={:016x}", IdPrefix::from(id(HUB)).0));
    receive(&mut machine, now, vec![alive(HUB, 7, tags("local relay"))]);
    let out = run(&mut machine, &mut now, UNTESTED_PERIODS - 1, true);
    assert_eq!((machine.neighbours(), dials(&out)), (vec![id(HUB)], 0));
    run(&mut machine, &mut now, 3, true);
    assert!(
        machine.neighbours().iter().any(|id| machine.topology.is_private(id)),
        "the hub has stayed local"
    );
}

#[test]
fn restarted_hub_does_not_probe_a_site_before_its_heartbeat_is_overdue() {
    let mut now = Timestamp::ZERO;
    let mut hub = restarted_hub(now);
    hub.set_tags(now, tags("public relay"), &mut Effects::new()).unwrap();
    let network = format!("private site=8.8.8.10 via={:016x}", IdPrefix::from(id(HUB)).0);
    hub.on_update(now, None, &alive(10, 6, tags(&network)), &mut Effects::new());
    let mut out = run(&mut hub, &mut now, 2, false);
    hub.on_unanswered(now, id(10), &mut out);
    out.extend(run(&mut hub, &mut now, HEARTBEAT_PERIODS, false));
    assert_eq!((dials(&out), hub.state_of(&id(10))), (0, Some(MemberState::Alive)));
    run(&mut hub, &mut now, 60, false);
    assert_eq!(hub.state_of(&id(10)), Some(MemberState::Dead));
}

#[test]
fn reconnected_site_syncs_once_and_then_only_if_the_hash_differs() {
    let (mut machine, mut now) = node("private metered");
    machine.on_link_down(now, id(HUB));
    machine.on_link_up(now, id(HUB), &mut Effects::new());
    assert_eq!(synced(&run(&mut machine, &mut now, 5, true)), [id(HUB)]);
    let mut out = Effects::new();
    machine.on_list_hash(now, id(HUB), !machine.topology.roster().list_hash(), &mut out);
    assert_eq!(synced(&out), [id(HUB)]);
}

#[test]
fn stranded_node_uses_each_of_its_direct_paths_within_a_minute() {
    let (mut machine, mut now) = node("private metered");
    let sites = 10..16;
    for n in sites.clone() {
        receive(&mut machine, now, vec![alive(n, 7, tags(&format!("private metered site=8.8.8.{n}")))]);
        machine.on_link_up(now, id(n), &mut Effects::new());
    }
    machine.mark_dead(now, id(HUB), &mut Effects::new());
    for _ in 0..3 {
        let pinged = sends(&run(&mut machine, &mut now, 55, true));
        assert!(sites.clone().all(|n| pinged.iter().any(|it| (it.0, it.1) == (id(n), PacketKind::Ping))));
    }
}

/// Returns the segment of a private node. Nodes 1 and 10 share one.
fn segment(n: u8) -> Segment {
    Segment::named(&n.max(10).to_string())
}

fn segment_tags(n: u8, reachability: &str) -> Tags {
    let mut tags = tags(&format!("{reachability} via={:016x}", IdPrefix::from(id(HUB)).0));
    tags.insert(SEGMENT_TAG.into(), segment(n).to_string());
    tags
}

/// Returns node 1 and its hub, which also lists the members 10 to 29 in their segments.
fn segment_and_hub() -> (Machine, Machine, Timestamp) {
    let (mut site, mut now) = with_peer(&[HUB]);
    let mut hub = restarted_hub(now);
    let assigned: Vec<_> = (10..30).chain([1]).map(|n| (id(n), segment(n))).collect();
    let lookup = Arc::new(move |node: &NodeId| assigned.iter().find(|it| it.0 == *node).map(|it| it.1));
    site.set_segments(lookup.clone());
    hub.set_segments(lookup);
    site.set_tags(now, segment_tags(1, "private"), &mut Effects::new()).unwrap();
    hub.set_tags(now, tags("public relay"), &mut Effects::new()).unwrap();
    receive(&mut hub, now, (10..30).map(|n| alive(n, 6, segment_tags(n, "private"))).collect());
    hub.on_link_up(now, id(1), &mut Effects::new());
    assert!(sync(now, &mut site, &mut hub) <= 5);
    run(&mut hub, &mut now, 2, true);
    (site, hub, now)
}

/// Passes the hub's packets of the next two seconds to node 1, and returns the subjects of their updates.
fn feed(hub: &mut Machine, site: &mut Machine, now: &mut Timestamp) -> Vec<NodeId> {
    let mut subjects = Vec::new();
    for effect in run(hub, now, 2, true) {
        if let Effect::Send { to, packet } = effect
            && to == site.id()
        {
            subjects.extend(packet.updates.iter().map(Update::subject));
            site.on_packet(*now, hub.id(), &packet, &mut Effects::new());
        }
    }
    site.review_tiers(*now, &mut Effects::new());
    subjects
}

#[test]
fn segment_hears_only_of_its_own_members_and_of_those_without_one() {
    let (mut site, mut hub, mut now) = segment_and_hub();
    assert_eq!((site.members_len(), hub.members_len()), (3, 22));
    receive(&mut hub, now, (10..30).map(|n| alive(n, 7, segment_tags(n, "private"))).collect());
    receive(&mut hub, now, vec![alive(40, 1, tags("private"))]);
    hub.accuse(now, id(11), &mut Effects::new());
    assert_eq!(feed(&mut hub, &mut site, &mut now), [id(10), id(40)]);

    let mut out = Effects::new();
    hub.send_list_hash(id(1), &mut out);
    assert_eq!(sends(&out), [(id(1), PacketKind::Gossip, site.topology.roster().list_hash())]);
    assert_eq!(sync(now, &mut site, &mut hub), 0);
    assert!(sync(now, &mut hub, &mut site) <= site.members_len());
}

#[test]
fn member_of_another_segment_is_listed_only_while_it_is_not_private() {
    for is_feed_lost in [false, true] {
        let (mut site, mut hub, mut now) = segment_and_hub();
        receive(&mut hub, now, vec![alive(11, 7, segment_tags(11, "public"))]);
        feed(&mut hub, &mut site, &mut now);
        assert_eq!(site.state_of(&id(11)), Some(MemberState::Alive));

        receive(&mut hub, now, [8, 9].map(|it| alive(11, it, segment_tags(11, "private"))).into());
        if is_feed_lost {
            run(&mut hub, &mut now, 2, true);
            sync(now, &mut site, &mut hub);
        }
        feed(&mut hub, &mut site, &mut now);
        assert_eq!(site.state_of(&id(11)), None, "{is_feed_lost}");
    }
}

#[test]
fn tag_alone_limits_no_list() {
    let (mut site, mut hub, now) = segment_and_hub();
    site.set_segments(Arc::new(|_: &NodeId| None));
    hub.set_segments(Arc::new(|_: &NodeId| None));
    sync(now, &mut site, &mut hub);
    assert_eq!(site.members_len(), 22);
}
