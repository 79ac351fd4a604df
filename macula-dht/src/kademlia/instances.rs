//! Tracks each peer's process instances, so that regular records from earlier instances can be discarded.
//!
//! A crashed node cannot withdraw its records and does not remember them after a restart. The membership
//! layer identifies each run of a node (an instance) by a random number.

use std::collections::BTreeMap;

use macula_proto::NodeId;

use super::record::RecordBody;

/// Maximum number of peers tracked.
const NODES_MAX: usize = 65_536;

/// Maximum number of earlier instances remembered per peer.
const PAST_MAX: usize = 4;

#[derive(Debug, Default)]
pub(super) struct PeerInstances {
    nodes: BTreeMap<NodeId, InstanceHistory>,
}

#[derive(Debug)]
struct InstanceHistory {
    current: u64,
    /// Earlier instances, oldest first.
    past: Vec<u64>,
}

impl PeerInstances {
    /// Sets a peer's current instance. Returns whether it replaced a different one.
    pub(super) fn set(&mut self, id: NodeId, life: u64) -> bool {
        let known = self.nodes.len();
        match self.nodes.get_mut(&id) {
            Some(node) if node.current == life => false,
            Some(node) => {
                if node.past.len() >= PAST_MAX {
                    node.past.remove(0);
                }
                node.past.push(std::mem::replace(&mut node.current, life));
                node.past.retain(|past| *past != life);
                true
            }
            None => {
                if known < NODES_MAX {
                    self.nodes.insert(id, InstanceHistory { current: life, past: Vec::new() });
                }
                false
            }
        }
    }

    /// Returns whether a record is non-persistent and was signed by an earlier instance of its announcer.
    pub(super) fn is_past(&self, body: &RecordBody) -> bool {
        !body.lasting && self.nodes.get(&body.announcer.id).is_some_and(|node| node.past.contains(&body.life))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::Bytes;
    use macula_proto::{Contact, Key, UnixMillis};

    use super::*;

    fn record(life: u64) -> RecordBody {
        RecordBody {
            key: Key::from_bytes([9; 32]),
            announcer: Contact::new(NodeId::from_bytes([1; 32]), "127.0.0.1:4000".parse().unwrap()),
            value: Bytes::new(),
            sequence: 1,
            issued: UnixMillis(0),
            ttl: Duration::from_mins(1),
            withdrawn: false,
            lasting: false,
            life,
        }
    }

    #[test]
    fn only_persistent_records_survive_restart() {
        let mut instances = PeerInstances::default();
        let id = NodeId::from_bytes([1; 32]);
        assert!(!instances.is_past(&record(7)));
        assert!(!instances.set(id, 7) && !instances.set(id, 7));
        assert!(
            !instances.is_past(&record(7)) && !instances.is_past(&record(8)),
            "8 may be a newer, unreported instance"
        );
        assert!(instances.set(id, 8));
        assert!(instances.is_past(&record(7)) && !instances.is_past(&record(8)));
        assert!(!instances.is_past(&RecordBody { lasting: true, ..record(7) }));
    }

    #[test]
    fn only_recent_instances_are_remembered() {
        let mut instances = PeerInstances::default();
        let id = NodeId::from_bytes([1; 32]);
        for life in 1..=PAST_MAX as u64 + 2 {
            instances.set(id, life);
        }
        assert_eq!((1..=2).map(|life| instances.is_past(&record(life))).collect::<Vec<_>>(), [false, true]);
    }
}
