use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use macula_proto::{Key, NodeId, SecretKey, UnixMillis};

use super::mesh_test::{Faults, SimulatedMesh, key};
use super::node::WATCHES_SCANNED;
use super::*;
use crate::{DirectoryError, Found};

fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

#[test]
fn isolated_node_replicates_record_after_joining() {
    let mut mesh = SimulatedMesh::joined(1, 30);
    let lone = mesh.add();
    assert_eq!(mesh.find(lone, key(1), 1), Err(DirectoryError::NoPeers));
    assert_eq!(mesh.announce(lone, key(1), "early").unwrap().holders, 1);
    assert_eq!(mesh.find(lone, key(1), 1).unwrap().records.len(), 1);
    let seed = mesh.ids[0];
    assert!(mesh.find(seed, key(1), 1).unwrap().records.is_empty());

    mesh.meet(lone, seed);
    mesh.run_for(seconds(5));
    let holding = mesh.closest(&key(1), 20).iter().filter(|id| !mesh.nodes[id].store().is_empty()).count();
    assert!(holding >= 18, "{holding} of the 20 closest hold the record");
    assert_eq!(mesh.find(seed, key(1), 1).unwrap().records.len(), 1);
}

#[test]
fn lookups_find_closest_nodes_and_records_among_300_nodes() {
    let mut mesh = SimulatedMesh::joined(2, 300);
    let mut recall = 0;
    for n in 0..20 {
        let from = mesh.ids[(n as usize * 37) % 300];
        let trace = mesh.trace(from, key(n));
        let truth: Vec<NodeId> =
            mesh.closest(&key(n), 21).into_iter().filter(|id| *id != from).take(20).collect();
        recall += trace.closest.iter().filter(|contact| truth.contains(&contact.id)).count();
        assert!(trace.hops <= 4, "{} hops", trace.hops);
    }
    assert!(recall >= 396, "{recall} of 400");

    for n in 0..20 {
        let announcer = mesh.ids[n as usize * 7];
        let finder = mesh.ids[299 - n as usize * 3];
        assert_eq!(mesh.announce(announcer, key(n), "value").unwrap().holders, 20);
        let found = mesh.find(finder, key(n), 1).unwrap();
        assert_eq!(found.by(&announcer).unwrap().value, "value");
        assert!(found.is_complete());
    }
}

#[test]
fn records_survive_packet_loss_and_mass_failure() {
    let faults = Faults { loss: 2, latency_ms: (5, 80) };
    let mut mesh = SimulatedMesh::new(3, faults, KademliaConfig::default());
    mesh.grow(300);
    for n in 0..20 {
        let announcer = mesh.ids[n as usize * 3 + 1];
        let holders = mesh.announce(announcer, key(n), "value").unwrap().holders;
        assert!(holders >= 15, "{holders} holders");
    }
    // The deaths are not reported, so the routing tables still contain the dead nodes.
    mesh.dead = mesh.ids.iter().skip(100).step_by(3).take(60).copied().collect();
    let alive: Vec<NodeId> = mesh.ids.iter().filter(|id| !mesh.dead.contains(id)).copied().collect();
    let mut slowest = Duration::ZERO;
    for n in 0..20 {
        let started = mesh.now;
        let found = mesh.find(alive[n as usize * 11], key(n), 1).unwrap();
        slowest = slowest.max(mesh.now - started);
        assert_eq!(found.records.len(), 1, "key {n}");
    }
    assert!(slowest < seconds(4), "dead nodes delayed a lookup by {slowest:?}");
    let mut recall = 0;
    for n in 20..40 {
        let from = alive[n as usize * 5];
        let trace = mesh.trace(from, key(n));
        let truth: Vec<NodeId> =
            mesh.closest(&key(n), 21).into_iter().filter(|id| *id != from).take(20).collect();
        recall += trace.closest.iter().filter(|contact| truth.contains(&contact.id)).count();
    }
    assert!(recall >= 360, "{recall} of 400");
}

#[test]
fn record_is_handed_over_as_mesh_grows() {
    let mut mesh = SimulatedMesh::joined(4, 10);
    let announcer = mesh.ids[3];
    mesh.announce(announcer, key(1), "old").unwrap();
    // With the announcer dead, only the holders can hand the record over.
    mesh.dead.insert(announcer);
    mesh.grow(120);
    let finder = *mesh.ids.last().unwrap();
    let found = mesh.find(finder, key(1), 1).unwrap();
    assert_eq!(found.records.len(), 1);
    let holding = mesh.closest(&key(1), 20).iter().filter(|id| !mesh.nodes[id].store().is_empty()).count();
    assert!(holding >= 15, "{holding} of the 20 closest hold it");
}

#[test]
fn changes_are_pushed_to_all_watchers() {
    let mut mesh = SimulatedMesh::joined(5, 120);
    let watchers: Vec<NodeId> = mesh.ids.iter().skip(10).step_by(10).copied().collect();
    for watcher in &watchers {
        mesh.watch(*watcher, key(1));
    }
    mesh.run_for(seconds(2));
    let announcer = mesh.ids[77];
    let announced = mesh.announce(announcer, key(1), "first").unwrap();
    assert_eq!((announced.watchers_told, announced.watchers_lapsed), (watchers.len(), 0));
    for watcher in &watchers {
        assert_eq!(mesh.values(*watcher, key(1)), ["first"]);
    }
    // Announcing the same value again does not notify the watchers.
    let again = mesh.announce(announcer, key(1), "first").unwrap();
    assert_eq!((again.watchers_told, again.watchers_lapsed), (0, 0));
    mesh.withdraw(announcer, key(1)).unwrap();
    for watcher in &watchers {
        assert!(mesh.values(*watcher, key(1)).is_empty());
    }

    // Kill four watchers. Their notifications time out without blocking the others.
    mesh.dead = watchers[..4].iter().copied().collect();
    let announced = mesh.announce(announcer, key(1), "second").unwrap();
    assert_eq!((announced.watchers_told, announced.watchers_lapsed), (watchers.len() - 4, 4));
}

#[test]
fn dead_announcers_records_are_hidden_until_it_returns() {
    let mut mesh = SimulatedMesh::joined(15, 60);
    let announcer = mesh.ids[7];
    let watcher = mesh.ids[8];
    mesh.announce(announcer, key(1), "value").unwrap();
    let others: Vec<NodeId> = mesh.ids.iter().filter(|id| **id != announcer).copied().collect();
    mesh.dead.insert(announcer);
    others.iter().for_each(|id| mesh.lose(*id, announcer));
    assert_eq!(mesh.find(mesh.ids[20], key(1), 1).unwrap(), Found::default());
    mesh.watch(watcher, key(1));
    mesh.run_for(seconds(1));
    assert!(mesh.values(watcher, key(1)).is_empty());
    mesh.dead.remove(&announcer);
    // The announcer was wrongly declared dead. It never noticed, so it has not announced its record again.
    others.iter().for_each(|id| mesh.back(*id, announcer));
    mesh.run_for(seconds(1));
    assert_eq!(mesh.values(watcher, key(1)), ["value"]);
    assert_eq!(mesh.find(mesh.ids[20], key(1), 1).unwrap().records.len(), 1);
}

#[test]
fn records_of_dead_announcers_are_not_handed_over() {
    let mut mesh = SimulatedMesh::joined(17, 6);
    let dead = mesh.ids[2];
    let other = mesh.ids[3];
    mesh.announce(dead, key(1), "of the dead").unwrap();
    mesh.announce(other, key(1), "of the living").unwrap();
    mesh.dead.insert(dead);
    for id in mesh.ids.clone().into_iter().filter(|id| *id != dead) {
        mesh.lose(id, dead);
    }
    // In a mesh this small the new node holds every key, but it is not told about earlier deaths.
    let newcomer = mesh.add();
    let seed = mesh.ids[0];
    mesh.meet(newcomer, seed);
    mesh.run_for(seconds(5));
    mesh.watch(newcomer, key(1));
    mesh.run_for(seconds(2));
    assert_eq!(mesh.values(newcomer, key(1)), ["of the living"]);
}

#[test]
fn watch_started_in_isolation_is_looked_up_on_first_contact() {
    // Run right after startup, while the monotonic clock is still near zero.
    let mut mesh = SimulatedMesh::new(18, Faults { loss: 0, latency_ms: (1, 5) }, KademliaConfig::default());
    let announcer = mesh.add();
    let newcomer = mesh.add();
    mesh.announce(announcer, key(1), "value").unwrap();
    mesh.watch(newcomer, key(1));
    assert!(mesh.values(newcomer, key(1)).is_empty());
    mesh.meet(newcomer, announcer);
    mesh.run_for(Duration::from_millis(500));
    assert_eq!(mesh.values(newcomer, key(1)), ["value"]);
}

#[test]
fn second_watch_after_first_contact_triggers_lookup() {
    let mut mesh = SimulatedMesh::new(19, Faults { loss: 0, latency_ms: (1, 2) }, KademliaConfig::default());
    let announcer = mesh.add();
    let newcomer = mesh.add();
    mesh.announce(announcer, key(1), "value").unwrap();
    mesh.watch(newcomer, key(1));
    mesh.meet(newcomer, announcer);
    mesh.watch(newcomer, key(1));
    // Wait for less than the renewal delay of the first watch, so that only the second can trigger the
    // lookup.
    mesh.run_for(Duration::from_millis(50));
    assert_eq!(mesh.values(newcomer, key(1)), ["value"]);
}

#[test]
fn watch_hides_dead_announcer_before_holders_do() {
    let mut mesh = SimulatedMesh::joined(16, 8);
    let announcer = mesh.ids[2];
    let other = mesh.ids[3];
    let watcher = mesh.ids[4];
    mesh.announce(announcer, key(1), "value").unwrap();
    mesh.announce(other, key(1), "other").unwrap();
    mesh.watch(watcher, key(1));
    mesh.run_for(seconds(2));
    assert_eq!(mesh.values(watcher, key(1)).len(), 2);
    // Every node is a holder in this small mesh, so the watch is renewed at holders that still consider the
    // announcer alive.
    mesh.dead.insert(announcer);
    mesh.lose(watcher, announcer);
    assert_eq!(mesh.values(watcher, key(1)), ["other"]);
    mesh.run_for(seconds(5));
    assert_eq!(mesh.values(watcher, key(1)), ["other"], "it is not shown again");
    mesh.dead.remove(&announcer);
    mesh.back(watcher, announcer);
    assert_eq!(mesh.values(watcher, key(1)).len(), 2);

    mesh.lose(watcher, announcer);
    mesh.announce(announcer, key(1), "again").unwrap();
    mesh.run_for(seconds(1));
    let shown = mesh.values(watcher, key(1));
    assert!(
        shown.len() == 2 && shown.contains(&"again".into()),
        "a new announcement should be visible: {shown:?}"
    );
}

#[test]
fn failed_watch_recovers_once_peer_is_reported_dead() {
    let mut mesh = SimulatedMesh::joined(20, 2);
    let watcher = mesh.ids[0];
    let other = mesh.ids[1];
    mesh.dead.insert(other);
    mesh.watch(watcher, key(1));
    mesh.run_for(seconds(20));
    assert!(mesh.shown[&(watcher, key(1))].is_err());
    mesh.lose(watcher, other);
    mesh.run_for(seconds(1));
    assert!(mesh.values(watcher, key(1)).is_empty());
}

#[test]
fn watch_does_not_back_off_if_a_peer_returns_during_a_failing_lookup() {
    for outage_secs in 60..100 {
        let mut mesh = SimulatedMesh::joined(20, 2);
        let watcher = mesh.ids[0];
        let other = mesh.ids[1];
        mesh.dead.insert(other);
        mesh.watch(watcher, key(1));
        mesh.run_for(seconds(outage_secs));
        mesh.dead.remove(&other);
        mesh.lose(watcher, other);
        mesh.back(watcher, other);
        mesh.meet(watcher, other);
        mesh.run_for(seconds(10));
        assert!(mesh.shown[&(watcher, key(1))].is_ok(), "after an outage of {outage_secs} s");
    }
}

#[test]
fn watch_moves_to_new_holders() {
    let mut mesh = SimulatedMesh::joined(6, 80);
    let watcher = mesh.ids[5];
    let announcer = mesh.ids[40];
    mesh.watch(watcher, key(1));
    mesh.run_for(seconds(2));
    let holders: Vec<NodeId> =
        mesh.closest(&key(1), 20).into_iter().filter(|id| *id != watcher && *id != announcer).collect();
    for holder in holders {
        mesh.dead.insert(holder);
        let living: Vec<NodeId> = mesh.ids.iter().filter(|id| !mesh.dead.contains(id)).copied().collect();
        for id in living {
            mesh.with(id, |node, now, out| node.peer_lost(now, &holder, out));
        }
    }
    mesh.run_for(seconds(5));
    let announced = mesh.announce(announcer, key(1), "late").unwrap();
    assert_eq!(announced.watchers_told, 1);
    assert_eq!(mesh.values(watcher, key(1)), ["late"]);
}

#[test]
fn pushes_stop_after_unwatch() {
    let mut mesh = SimulatedMesh::joined(7, 40);
    let watcher = mesh.ids[5];
    let announcer = mesh.ids[30];
    mesh.watch(watcher, key(1));
    mesh.run_for(seconds(2));
    mesh.with(watcher, |node, _, _| node.unwatch(&key(1)));
    mesh.announce(announcer, key(1), "one").unwrap();
    let received = mesh.metrics.notifies_received.get();
    assert!(received > 0, "the holders did not know yet");
    mesh.announce(announcer, key(1), "two").unwrap();
    assert_eq!(mesh.metrics.notifies_received.get(), received, "they learned it from the first push");
}

#[test]
fn large_results_are_paged_then_sampled() {
    let config = KademliaConfig {
        quotas: Quotas { answer_records: 150, ..Quotas::default() },
        ..KademliaConfig::default()
    };
    let mut mesh = SimulatedMesh::new(8, Faults { loss: 0, latency_ms: (5, 10) }, config);
    mesh.grow(240);
    let value: &'static str = Box::leak("x".repeat(1000).into_boxed_str());
    for n in 0..120 {
        mesh.announce(mesh.ids[n], key(1), value).unwrap();
    }
    let found = mesh.find(mesh.ids[239], key(1), 1).unwrap();
    assert_eq!((found.records.len(), found.is_complete()), (120, true), "three pages");
    for n in 120..240 {
        mesh.announce(mesh.ids[n], key(1), value).unwrap();
    }
    let found = mesh.find(mesh.ids[0], key(1), 1).unwrap();
    assert!((30..240).contains(&found.records.len()), "{} are a sample", found.records.len());
    assert_eq!(found.estimate, 240);
    assert!(!found.is_complete());
    mesh.watch(mesh.ids[3], key(1));
    mesh.run_for(seconds(2));
    assert_eq!(mesh.shown[&(mesh.ids[3], key(1))].as_ref().unwrap().estimate, 240);
}

#[test]
fn records_expire_unless_republished() {
    let mut mesh = SimulatedMesh::joined(9, 40);
    let living = mesh.ids[10];
    let dying = mesh.ids[20];
    mesh.announce(living, key(1), "living").unwrap();
    mesh.announce(dying, key(1), "dying").unwrap();
    mesh.dead.insert(dying);
    let finder = mesh.ids[30];
    mesh.run_for(seconds(55 * 60));
    assert_eq!(mesh.find(finder, key(1), 1).unwrap().records.len(), 2);
    mesh.run_for(seconds(10 * 60));
    let found = mesh.find(finder, key(1), 1).unwrap();
    assert_eq!((found.records.len(), found.by(&living).is_some()), (1, true));
    mesh.run_for(seconds(60 * 60));
    assert_eq!(mesh.find(finder, key(1), 1).unwrap().records.len(), 1);
    mesh.withdraw(living, key(1)).unwrap();
    mesh.run_for(seconds(65 * 60));
    let others = mesh.nodes.iter().filter(|(id, _)| !mesh.dead.contains(id));
    let held: usize = others.map(|(_, node)| node.store().len()).sum();
    assert_eq!(held, 0, "withdrawals are forgotten as well, in the end");
}

#[test]
fn watcher_keeps_a_record_that_is_announced_again_before_the_restart_is_known() {
    for (back_ms, holders_know) in [(0, false), (25_000, false), (25_000, true)] {
        let mut mesh = SimulatedMesh::joined(17, 30);
        let announcer = mesh.ids[2];
        let watcher = mesh.ids[4];
        let holders: Vec<NodeId> =
            mesh.ids.iter().copied().filter(|id| ![announcer, watcher].contains(id)).collect();
        let set_instance = |mesh: &mut SimulatedMesh, ids: &[NodeId], life: u64| {
            for id in ids {
                mesh.with(*id, |node, now, out| node.set_peer_instance(now, &announcer, life, out));
            }
        };
        set_instance(&mut mesh, &holders, 1);
        set_instance(&mut mesh, &[watcher], 1);
        mesh.live(announcer, 1);
        mesh.announce(announcer, key(1), "same").unwrap();
        mesh.watch(watcher, key(1));
        mesh.run_for(seconds(2));

        mesh.restart(announcer, back_ms);
        mesh.live(announcer, 2);
        mesh.meet(announcer, holders[0]);
        if holders_know {
            set_instance(&mut mesh, &holders, 2);
        }
        mesh.announce(announcer, key(1), "same").unwrap();
        set_instance(&mut mesh, &[watcher], 2);
        assert_eq!(mesh.values(watcher, key(1)), ["same"], "{back_ms} ms, {holders_know}");
    }
}

#[test]
fn records_from_previous_instance_are_ignored() {
    let mut mesh = SimulatedMesh::joined(17, 30);
    let announcer = mesh.ids[2];
    let watcher = mesh.ids[4];
    let finder = mesh.ids[6];
    let ids: Vec<NodeId> = mesh.ids.iter().copied().filter(|id| *id != announcer).collect();
    let set_instance = |mesh: &mut SimulatedMesh, id: NodeId, life: u64| {
        mesh.with(id, |node, now, out| node.set_peer_instance(now, &announcer, life, out));
    };
    ids.iter().for_each(|id| set_instance(&mut mesh, *id, 1));
    mesh.live(announcer, 1);
    mesh.announce(announcer, key(1), "old").unwrap();
    mesh.announce_lasting(announcer, key(2), "lasting");
    mesh.watch(watcher, key(1));
    mesh.run_for(seconds(2));
    assert_eq!(mesh.values(watcher, key(1)), ["old"]);

    // Restart the announcer. Its new records are valid even before the others learn of the restart.
    mesh.live(announcer, 2);
    mesh.announce(announcer, key(3), "new").unwrap();
    set_instance(&mut mesh, watcher, 2);
    assert_eq!(
        mesh.values(watcher, key(1)),
        [""; 0],
        "the watcher should drop the record before the holders do"
    );
    ids.iter().for_each(|id| set_instance(&mut mesh, *id, 2));
    mesh.run_for(seconds(60));
    assert_eq!(mesh.values(watcher, key(1)), [""; 0]);
    for (at, expected) in [(1, None), (2, Some("lasting")), (3, Some("new"))] {
        let found = mesh.find(finder, key(at), 1).unwrap();
        assert_eq!(found.by(&announcer).map(|record| record.value.clone()), expected.map(Into::into));
    }
    mesh.announce(announcer, key(1), "again").unwrap();
    mesh.run_for(seconds(1));
    assert_eq!(mesh.values(watcher, key(1)), ["again"]);
}

#[test]
fn dead_peer_delays_small_mesh_lookup_briefly() {
    let mut mesh = SimulatedMesh::joined(18, 5);
    mesh.announce(mesh.ids[1], key(1), "value").unwrap();
    mesh.dead.insert(mesh.ids[2]);
    let before = mesh.now;
    assert_eq!(mesh.find(mesh.ids[3], key(1), 1).unwrap().records.len(), 1);
    let took = mesh.now - before;
    assert!(took < Duration::from_millis(1_700), "{took:?}");
}

#[test]
fn node_with_wrong_clock_can_announce_and_find() {
    let mut mesh = SimulatedMesh::joined(20, 30);
    let behind = mesh.ids[5];
    let other = mesh.ids[9];
    mesh.announce(behind, key(1), "before").unwrap();
    mesh.set_back(behind, 365 * 24 * 3_600_000);
    mesh.announce(other, key(2), "other").unwrap();
    assert_eq!(mesh.find(behind, key(2), 1).unwrap().records.len(), 1, "the lookup should correct the clock");
    assert_eq!(mesh.announce(behind, key(3), "value").unwrap().holders, 20);
    mesh.announce(behind, key(1), "after").unwrap();
    for (at, value) in [(1, "after"), (3, "value")] {
        assert_eq!(mesh.find(other, key(at), 1).unwrap().by(&behind).unwrap().value, value);
    }
    mesh.run_for(seconds(3 * 3_600));
    assert_eq!(mesh.find(other, key(3), 1).unwrap().records.len(), 1, "it stays announced");
    mesh.withdraw(behind, key(1)).unwrap();
    assert_eq!(mesh.find(other, key(1), 1).unwrap().records.len(), 0);
}

#[test]
fn records_reach_a_holder_that_restarts_with_a_later_clock() {
    let mut mesh = SimulatedMesh::new(20, Faults { loss: 0, latency_ms: (1, 5) }, KademliaConfig::default());
    let [behind, ahead] = [mesh.add(), mesh.add()];
    for (id, other) in [(behind, ahead), (ahead, behind)] {
        mesh.set_back(id, 24 * 3_600_000);
        mesh.meet(id, other);
    }
    mesh.with(behind, |node, now, out| node.set_peer_instance(now, &ahead, 1, out));
    mesh.announce(behind, key(1), "value").unwrap();
    mesh.run_for(seconds(100));
    mesh.restart(ahead, 0);
    mesh.meet(ahead, behind);
    mesh.with(behind, |node, now, out| node.set_peer_instance(now, &ahead, 2, out));
    mesh.run_for(seconds(2));
    assert_eq!(mesh.find(ahead, key(1), 1).unwrap().records.len(), 1);
}

#[test]
fn record_signed_with_fast_clock_stays_stored() {
    let mut mesh = SimulatedMesh::joined(21, 4);
    let announcer = mesh.ids[0];
    let holder = mesh.ids[1];
    mesh.announce(announcer, key(1), "value").unwrap();
    // Simulate that all clocks were a year ahead and have now been corrected.
    for id in mesh.ids.clone() {
        mesh.set_back(id, 365 * 24 * 3_600_000);
    }
    for minute in 0..180 {
        mesh.run_for(seconds(60));
        assert!(mesh.nodes[&holder].store().get(&key(1), &announcer).is_some(), "after {minute} minutes");
    }
}

#[test]
fn only_peer_gets_full_request_timeout() {
    let mut mesh = SimulatedMesh::joined(19, 2);
    mesh.dead.insert(mesh.ids[0]);
    let before = mesh.now;
    assert!(mesh.find(mesh.ids[1], key(1), 1).is_err());
    assert_eq!(mesh.now - before, KademliaConfig::default().request_timeout);
}

#[test]
fn withdrawal_supersedes_late_older_record() {
    let mut mesh = SimulatedMesh::joined(10, 25);
    let announcer = mesh.ids[3];
    let holder = mesh.closest(&key(1), 1)[0];
    let (announcer, holder) = if announcer == holder { (mesh.ids[4], holder) } else { (announcer, holder) };
    mesh.announce(announcer, key(1), "old").unwrap();
    let old = mesh.nodes[&holder].store().get(&key(1), &announcer).unwrap().clone();
    mesh.withdraw(announcer, key(1)).unwrap();
    let stored = mesh.store(holder, vec![old.envelope().clone()]);
    assert_eq!(stored.outcomes[0].refusal, Some(Refusal::Outdated));
    assert!(stored.outcomes[0].newer.is_some());
    assert!(mesh.find(mesh.ids[7], key(1), 1).unwrap().records.is_empty());
}

#[test]
fn forged_expired_and_foreign_records_are_refused() {
    let mut mesh = SimulatedMesh::joined(11, 3);
    let holder = mesh.ids[1];
    let secret = SecretKey::from_seed([99; 32]);
    let body = RecordBody {
        key: key(1),
        announcer: macula_proto::Contact::new(secret.node_id(), "127.0.0.1:1".parse().unwrap()),
        value: Bytes::from_static(b"v"),
        sequence: 1,
        issued: mesh.time().unix,
        ttl: seconds(60),
        withdrawn: false,
        lasting: false,
        life: 0,
    };
    let signer = mesh.signer(&secret);
    let sign = |change: &dyn Fn(&mut RecordBody)| {
        let mut body = body.clone();
        change(&mut body);
        SignedRecord::sign(&signer, body).envelope().clone()
    };
    let mut tampered = sign(&|_| ());
    tampered.signature = Bytes::from(vec![0; 64]);
    let foreign = sign(&|body| body.announcer.id = NodeId::from_bytes([1; 32]));
    let expired = sign(&|body| body.issued = UnixMillis(1_000));
    let good = sign(&|_| ());
    let stored = mesh.store(holder, vec![tampered, foreign, expired, good]);
    let refusals: Vec<_> = stored.outcomes.iter().map(|outcome| outcome.refusal).collect();
    assert_eq!(refusals, [Some(Refusal::Invalid), Some(Refusal::Invalid), Some(Refusal::Expired), None]);
    assert_eq!(mesh.nodes[&holder].store().len(), 1);
}

#[test]
fn node_with_clock_set_back_supersedes_its_old_record() {
    let mut mesh = SimulatedMesh::joined(12, 30);
    let announcer = mesh.ids[9];
    mesh.announce(announcer, key(1), "former").unwrap();
    // Set the clock back by less than the threshold for skew correction.
    mesh.restart(announcer, 25_000);
    mesh.meet(announcer, mesh.ids[0]);
    mesh.run_for(seconds(5));
    mesh.announce(announcer, key(1), "latter").unwrap();
    let found = mesh.find(mesh.ids[20], key(1), 1).unwrap();
    assert_eq!(found.by(&announcer).unwrap().value, "latter");
}

#[test]
fn slow_peer_does_not_stall_lookup() {
    let mut mesh = SimulatedMesh::joined(13, 100);
    let near: Vec<NodeId> = mesh.closest(&key(1), 3);
    let from = *mesh.ids.iter().find(|id| !near.contains(id)).unwrap();
    for id in &near {
        mesh.slow.insert(*id, 4_000);
    }
    let started = mesh.now;
    let trace = mesh.trace(from, key(1));
    assert!(mesh.now - started < seconds(2), "{:?}", mesh.now - started);
    assert_eq!(trace.closest.len(), 20, "other nodes should replace the slow ones");
    assert!(mesh.metrics.peers_hedged.get() >= 3);
}

#[test]
fn disjoint_paths_find_same_records() {
    let mut mesh = SimulatedMesh::joined(14, 100);
    let announcer = mesh.ids[3];
    let finder = mesh.ids[60];
    mesh.announce(announcer, key(1), "value").unwrap();
    for paths in 1..=4 {
        assert_eq!(mesh.find(finder, key(1), paths).unwrap().records.len(), 1, "{paths} paths");
    }
}

#[test]
fn same_seed_is_deterministic() {
    let run = |seed| {
        let mut mesh =
            SimulatedMesh::new(seed, Faults { loss: 5, latency_ms: (1, 90) }, KademliaConfig::default());
        mesh.grow(40);
        mesh.announce(mesh.ids[7], key(1), "v").unwrap();
        mesh.watch(mesh.ids[9], key(1));
        mesh.run_for(seconds(100));
        let tables: Vec<_> = mesh.nodes.values().map(Node::save_table).collect();
        (mesh.requests, tables)
    };
    assert_eq!(run(1), run(1));
    assert_ne!(run(1).0, run(2).0);
}

#[test]
fn idle_mesh_sends_few_requests() {
    let mut mesh = SimulatedMesh::joined(15, 100);
    for n in 0..10 {
        mesh.announce(mesh.ids[n as usize * 9], key(n), "v").unwrap();
    }
    let before = mesh.requests;
    mesh.run_for(seconds(30 * 60));
    let per_node_and_second = (mesh.requests - before) as f64 / 100.0 / 1800.0;
    assert!(per_node_and_second < 0.5, "{per_node_and_second} requests a second and node");
    let tables: BTreeSet<bool> = mesh.nodes.values().map(|node| node.table().len() >= 20).collect();
    assert_eq!(tables, BTreeSet::from([true]));
}

fn numbered(n: usize) -> Key {
    Key::derive("numbered", &macula_proto::Realm::default(), &n.to_string())
}

#[test]
fn response_cost_is_independent_of_watch_count() {
    let mut mesh = SimulatedMesh::joined(22, 3);
    let watcher = mesh.ids[1];
    let lost = mesh.ids[2];
    (0..1_000).for_each(|n| mesh.watch(watcher, numbered(n)));
    mesh.run_for(seconds(5));
    let before = WATCHES_SCANNED.get();
    mesh.watch(watcher, numbered(1_000));
    mesh.run_for(seconds(1));
    assert_eq!(WATCHES_SCANNED.get(), before, "a response should not scan the watches");
    // When a node without watched records comes back, the watches must not be scanned.
    mesh.lose(watcher, lost);
    let before = WATCHES_SCANNED.get();
    mesh.back(watcher, lost);
    assert_eq!(WATCHES_SCANNED.get(), before);
}

#[test]
fn churn_costs_few_requests_with_many_records() {
    const RECORDS: usize = 640;
    let mut mesh = SimulatedMesh::joined(24, 5);
    let announcer = mesh.ids[1];
    for n in 0..RECORDS {
        let op = mesh.op();
        let value = Bytes::from_static(b"value");
        mesh.with(announcer, |node, now, out| node.announce(now, op, numbered(n), value, out));
    }
    mesh.run_for(seconds(30));
    let before = mesh.requests;
    let newcomer = mesh.add();
    mesh.meet(newcomer, mesh.ids[0]);
    mesh.run_for(seconds(30));
    assert_eq!(mesh.nodes[&newcomer].store().len(), RECORDS);
    // The announcer and three holders each transfer the records in 20 requests.
    let for_newcomer = mesh.requests - before;
    assert!(for_newcomer < RECORDS / 4, "{for_newcomer} requests after the join");

    let before = mesh.requests;
    mesh.dead.insert(newcomer);
    for id in mesh.ids.clone().into_iter().filter(|id| *id != newcomer) {
        mesh.lose(id, newcomer);
    }
    mesh.run_for(seconds(30));
    let after = mesh.requests - before;
    assert!(after < RECORDS / 4, "{after} requests after the departure");
}

#[test]
fn announce_fails_when_all_other_holders_are_full() {
    let quotas = Quotas { per_announcer: 2, ..Quotas::default() };
    let config = KademliaConfig { quotas, ..KademliaConfig::default() };
    let mut mesh = SimulatedMesh::new(25, Faults { loss: 0, latency_ms: (1, 5) }, config);
    mesh.grow(3);
    for n in 0..2 {
        assert_eq!(mesh.announce(mesh.ids[0], key(n), "value").unwrap().holders, 3);
    }
    let refused = mesh.announce(mesh.ids[0], key(2), "value");
    assert_eq!(refused, Err(DirectoryError::Refused("the announcer's share is full".into())));
    let before = mesh.requests;
    mesh.run_for(seconds(300));
    let requests = mesh.requests - before;
    assert!(requests < 100, "{requests} requests for a rejected record");
}

#[test]
fn all_watches_are_renewed_under_backlog() {
    const WATCHES: usize = 450;
    // At ten sequential lookups per second, renewing all watches takes most of the registration time.
    let config = KademliaConfig { background_max: 1, ..KademliaConfig::default() };
    let mut mesh = SimulatedMesh::new(23, Faults { loss: 0, latency_ms: (50, 50) }, config);
    mesh.grow(2);
    let watcher = mesh.ids[0];
    let holder = mesh.ids[1];
    (0..WATCHES).for_each(|n| mesh.watch(watcher, numbered(n)));
    // Wait until the initial burst of renewals is over.
    mesh.run_for(seconds(180));
    for _ in 0..5 {
        mesh.run_for(seconds(31));
        let known = (0..WATCHES).filter(|n| mesh.nodes[&holder].is_watched(mesh.time(), &numbered(*n)));
        assert_eq!(known.count(), WATCHES, "after {:?}", mesh.now);
    }
}
