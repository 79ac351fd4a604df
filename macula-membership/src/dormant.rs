//! Restores the member list after a restart or an outage, so that only its changes cross an uplink.
//!
//! A statement is *dormant* if an earlier run has saved it, or if its member was presumed dead and then forgotten. Such
//! members, and those that are still presumed dead, count as alive again once a peer's bucket hash shows that it lists
//! exactly the same ones. An outdated statement therefore only makes its bucket differ.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use macula_proto::{NodeId, wire};
use prost::Message as _;

use crate::message::BUCKETS;
use crate::roster::{Entry, bucket_of, hash_of};
use crate::topology::Topology;
use crate::{Statement, SyncMessage};

/// The members that an initiator has added to its hashes, although it does not list them as alive.
#[derive(Debug, Default)]
pub struct AssumedMembers(Vec<Arc<Statement>>);

impl AssumedMembers {
    /// Removes the members of the buckets for which the responder has sent a digest.
    pub fn on_reply(&mut self, reply: &SyncMessage) {
        if let SyncMessage::Digest { buckets, .. } = reply {
            self.0.retain(|it| buckets.iter().all(|bucket| usize::from(bucket.index) != index(it)));
        }
    }

    pub(crate) fn into_statements(self) -> Vec<Arc<Statement>> {
        self.0
    }
}

/// The dormant statements, by member.
#[derive(Debug)]
pub(crate) struct DormantMembers {
    statements: BTreeMap<NodeId, Arc<Statement>>,
    len_max: usize,
}

impl DormantMembers {
    pub(crate) const fn new(len_max: usize) -> Self {
        Self { statements: BTreeMap::new(), len_max }
    }

    /// Adds a statement if there is room.
    pub(crate) fn insert(&mut self, statement: Arc<Statement>) {
        if self.statements.len() < self.len_max {
            self.statements.insert(statement.id(), statement);
        }
    }

    pub(crate) fn clear(&mut self) {
        self.statements.clear();
    }

    pub(crate) fn assumed(&self, topology: &Topology) -> AssumedMembers {
        AssumedMembers(self.restorable(topology).cloned().collect())
    }

    /// Returns a restarted hub's members, given the hashes of a dependant that has kept running. Those of a restarted
    /// one may be as outdated as the hub's, and those of a segment say nothing about the others.
    pub(crate) fn restore_for_dependant(
        &mut self,
        topology: &Topology,
        from: NodeId,
        theirs: &[u64; BUCKETS],
    ) -> Vec<Arc<Statement>> {
        let is_witness =
            |it: &&Arc<Statement>| it.relays().contains(&topology.me().into()) && it.segment().is_none();
        let Some(dependant) = self.statements.get(&from).filter(is_witness) else {
            return Vec::new();
        };
        let saved = add_hashes([0; BUCKETS], self.statements.values().filter(|it| it.id() != topology.me()));
        // The dependant may list neither run of this node, the earlier one or the current one.
        let own = [
            0,
            self.statements.get(&topology.me()).map_or(0, |it| hash_of(it)),
            hash_of(topology.own().statement()),
        ];
        let is_listed = |it: &Statement| own.contains(&theirs[index(it)].wrapping_sub(saved[index(it)]));
        if !is_listed(dependant) {
            return Vec::new();
        }
        std::mem::take(&mut self.statements)
            .into_values()
            .filter(|it| it.id() != topology.me() && is_listed(it))
            .collect()
    }

    /// Encodes the statements that are worth saving. Returns `None` unless some member is private.
    pub(crate) fn export(&self, topology: &Topology) -> Option<Vec<u8>> {
        let live = topology.roster().iter().filter(|entry| entry.state().is_present()).map(Entry::statement);
        // A hub may never restore the member of a segment, and would then keep its statement for ever.
        let absent = self.restorable(topology).filter(|it| it.segment().is_none());
        let statements: Vec<_> = live.chain(absent).collect();
        let encoded = statements.iter().flat_map(|it| it.signed().encode_length_delimited_to_vec());
        statements.iter().any(|it| it.is_private()).then(|| encoded.collect())
    }

    /// Makes exported statements dormant, up to the first damaged one. They are verified when they are restored.
    pub(crate) fn import(&mut self, mut saved: Bytes) {
        while self.statements.len() < self.len_max
            && let Ok(signed) = wire::Signed::decode_length_delimited(&mut saved)
            && let Ok(statement) = Statement::parse_alive(signed)
        {
            self.statements.insert(statement.id(), Arc::new(statement));
        }
    }

    /// Returns the hashes that the buckets would have with all members restored.
    pub(crate) fn restored_buckets(&self, topology: &Topology) -> [u64; BUCKETS] {
        add_hashes(*topology.roster().buckets(), self.restorable(topology))
    }

    pub(crate) fn is_private(&self, id: &NodeId) -> bool {
        self.statements.get(id).is_some_and(|it| it.is_private())
    }

    fn restorable<'a>(&'a self, topology: &'a Topology) -> impl Iterator<Item = &'a Arc<Statement>> {
        let presumed = topology.presumed_dead().iter().filter_map(|id| topology.roster().get(id));
        let dormant = self.statements.values().filter(|it| topology.roster().get(&it.id()).is_none());
        presumed.map(Entry::statement).chain(dormant)
    }
}

fn index(statement: &Statement) -> usize {
    bucket_of(&statement.id()).into()
}

fn add_hashes<'a>(
    mut hashes: [u64; BUCKETS],
    statements: impl Iterator<Item = &'a Arc<Statement>>,
) -> [u64; BUCKETS] {
    for statement in statements {
        let hash = &mut hashes[index(statement)];
        *hash = hash.wrapping_add(hash_of(statement));
    }
    hashes
}
