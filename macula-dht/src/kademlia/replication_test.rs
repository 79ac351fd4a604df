//! Tests that persistent records outlive their announcers and holders, and that stale replicas do not
//! resurface.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use macula_proto::{Key, NodeId};

use super::mesh_test::{Faults, SimulatedMesh, key};
use super::{Effect, KademliaConfig, Node, Request, Response, StoreOutcome, Stored};

const HOUR: Duration = Duration::from_hours(1);

/// A mesh with infrequent maintenance, so that days can be simulated quickly. Every node knows the process
/// instance id of each peer.
struct LongRunningMesh {
    mesh: SimulatedMesh,
    instances: BTreeMap<NodeId, u64>,
}

impl LongRunningMesh {
    fn new(seed: u64, count: usize) -> Self {
        let config = KademliaConfig { refresh_interval: 12 * HOUR, ..KademliaConfig::default() };
        let mut mesh = SimulatedMesh::new(seed, Faults { loss: 0, latency_ms: (1, 5) }, config);
        mesh.grow(count);
        let instances = mesh.ids.iter().map(|id| (*id, 0)).collect();
        let mut days = Self { mesh, instances };
        days.introduce();
        days
    }

    fn introduce(&mut self) {
        for to in self.mesh.ids.clone() {
            for (id, life) in self.instances.clone().into_iter().filter(|(id, _)| *id != to) {
                self.mesh.with(to, |node, now, out| node.set_peer_instance(now, &id, life, out));
            }
        }
    }

    /// Stops a node permanently and notifies the others.
    fn dies(&mut self, id: NodeId) {
        self.mesh.dead.insert(id);
        for other in self.mesh.ids.clone().into_iter().filter(|other| *other != id) {
            self.mesh.lose(other, id);
        }
    }

    /// Restarts a node before any peer declares it dead.
    fn crashes(&mut self, id: NodeId) {
        let life = self.instances[&id] + 1;
        self.instances.insert(id, life);
        self.mesh.restart(id, 0);
        self.mesh.live(id, life);
        let other = *self.mesh.ids.iter().find(|other| **other != id).unwrap();
        self.mesh.meet(id, other);
        self.introduce();
    }

    fn wakes(&mut self, id: NodeId) {
        self.mesh.dead.remove(&id);
        self.mesh.meet(id, self.mesh.ids[0]);
        self.mesh.with(id, Node::on_timeout);
    }

    fn found(&mut self, by: usize) -> Vec<Bytes> {
        let found = self.mesh.find(self.mesh.ids[by], key(1), 1).unwrap();
        found.records.into_iter().map(|record| record.value).collect()
    }
}

#[test]
fn persistent_record_outlives_announcer_and_original_holders() {
    let mut days = LongRunningMesh::new(1, 6);
    let announcer = days.mesh.ids[5];
    days.mesh.announce_lasting(announcer, key(1), "lasting");
    days.mesh.announce(announcer, key(2), "usual").unwrap();
    days.dies(announcer);
    for _ in 0..3 {
        days.mesh.run_for(20 * HOUR);
        assert_eq!(days.found(0), ["lasting"]);
    }
    assert!(days.mesh.find(days.mesh.ids[0], key(2), 1).unwrap().records.is_empty());
    // Replace the original holders with new nodes, one at a time.
    let holders: [_; 5] = days.mesh.ids[..5].try_into().unwrap();
    for oldest in holders {
        let newcomer = days.mesh.add();
        days.mesh.meet(newcomer, oldest);
        days.mesh.run_for(Duration::from_secs(10));
        days.dies(oldest);
    }
    assert_eq!(days.found(days.mesh.ids.len() - 1), ["lasting"]);
}

#[test]
fn abandoned_records_expire_when_retention_is_off() {
    let mut days = LongRunningMesh::new(3, 6);
    let [gone, there] = [days.mesh.ids[5], days.mesh.ids[4]];
    days.mesh.announce_lasting(gone, key(1), "abandoned");
    days.mesh.announce_lasting(there, key(1), "renewed");
    days.dies(gone);
    days.mesh.run_for(60 * HOUR);
    assert_eq!(days.found(0).len(), 2);
    for id in days.mesh.ids.clone() {
        days.mesh.with(id, |node, _, _| node.keep_abandoned(false));
    }
    days.mesh.run_for(3 * HOUR);
    assert_eq!(days.found(0), ["renewed"]);
}

#[test]
fn sequential_crashes_lose_no_records() {
    for count in [2, 3] {
        let mut days = LongRunningMesh::new(2, count);
        days.mesh.announce_lasting(days.mesh.ids[0], key(1), "lasting");
        for id in days.mesh.ids.clone() {
            days.crashes(id);
            days.mesh.run_for(Duration::from_secs(5));
        }
        assert_eq!(days.found(0), ["lasting"], "{count} nodes");
    }
}

#[test]
fn stale_replica_does_not_resurrect_withdrawn_record() {
    // Test both before and after the withdrawal expires.
    for hours in [20, 30] {
        let mut days = LongRunningMesh::new(3, 5);
        let announcer = days.mesh.ids[1];
        let sleeper = days.mesh.ids[3];
        days.mesh.announce_lasting(announcer, key(1), "cleared");
        days.mesh.dead.insert(sleeper);
        days.mesh.withdraw(announcer, key(1)).unwrap();
        days.dies(announcer);
        days.mesh.run_for(hours * HOUR);
        days.wakes(sleeper);
        days.mesh.run_for(3 * HOUR);
        for by in [0, 3] {
            assert_eq!(days.found(by), [""; 0], "after {hours} h, at {by}");
        }
    }
}

#[test]
fn stale_replica_is_replaced_by_newer_record() {
    let mut days = LongRunningMesh::new(4, 5);
    let announcer = days.mesh.ids[1];
    let sleeper = days.mesh.ids[3];
    days.mesh.announce_lasting(announcer, key(1), "old");
    days.mesh.dead.insert(sleeper);
    days.mesh.announce_lasting(announcer, key(1), "new");
    days.dies(announcer);
    days.wakes(sleeper);
    days.mesh.run_for(2 * HOUR);
    let held = days.mesh.nodes[&sleeper].store().get(&key(1), &announcer).unwrap().body().value.clone();
    assert_eq!(held, "new");
}

#[test]
fn restarted_announcer_replaces_and_withdraws_old_record() {
    let mut days = LongRunningMesh::new(5, 3);
    let announcer = days.mesh.ids[1];
    days.mesh.announce_lasting(announcer, key(1), "before");
    days.crashes(announcer);
    days.mesh.run_for(Duration::from_secs(5));
    assert_eq!(days.found(1), ["before"]);
    days.mesh.announce_lasting(announcer, key(1), "after");
    assert_eq!(days.found(1), ["after"]);
    days.mesh.withdraw(announcer, key(1)).unwrap();
    days.mesh.run_for(30 * HOUR);
    assert_eq!(days.found(1), [""; 0]);
}

#[test]
fn burst_of_new_nodes_all_receive_their_records() {
    let mut mesh = SimulatedMesh::joined(6, 25);
    let announcer = mesh.ids[0];
    let key = Key::from(announcer);
    assert_eq!(mesh.announce(announcer, key, "value").unwrap().holders, 20);
    let old: BTreeSet<NodeId> = mesh.ids.iter().copied().collect();
    for _ in 0..400 {
        let newcomer = mesh.add();
        mesh.meet(announcer, newcomer);
    }
    let mut given = BTreeSet::new();
    for _ in 0..300 {
        mesh.now += Duration::from_millis(10);
        mesh.with(announcer, |node, now, out| {
            node.on_timeout(now, out);
            // Acknowledge each store without delivering it, so that the receivers do not replicate further.
            while let Some(effect) = out.pop() {
                if let Effect::Send { id, to, request: Request::Store(records), .. } = effect {
                    given.insert(to.id);
                    let outcomes = vec![StoreOutcome::default(); records.len()];
                    let stored = Stored { outcomes, ..Stored::default() };
                    node.on_response(now, id, Response::Stored(stored), out);
                }
            }
        });
    }
    let closest = mesh.closest(&key, 20).into_iter().filter(|id| !old.contains(id));
    let missing: Vec<NodeId> = closest.filter(|id| !given.contains(id)).collect();
    assert!(missing.is_empty(), "{missing:?}");
}
