//! Restores the member list after a restart or an outage, so that only its changes cross an uplink.
//!
//! A statement is *dormant* if an earlier run has saved it, or if its member was presumed dead and then forgotten. Such
//! members, and those that are still presumed dead, count as alive again once a peer's bucket hash shows that it lists
//! exactly the same ones. An outdated statement therefore only makes its bucket differ.

use std::sync::Arc;

use bytes::Bytes;
use macula_proto::{NodeId, Timestamp, wire};
use prost::Message as _;

use crate::effect::Effects;
use crate::machine::Machine;
use crate::message::BUCKETS;
use crate::roster::{Entry, bucket_of, hash_of};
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
}

impl Machine {
    /// Like [`begin_sync`](Self::begin_sync), but cheaper after an outage. The caller must pass each reply to
    /// [`AssumedMembers::on_reply`], and call [`close_sync`](Self::close_sync) after the last one.
    pub fn open_sync(&self) -> (SyncMessage, AssumedMembers) {
        let hashes = self.restored_buckets();
        (SyncMessage::Buckets(Box::new(hashes)), AssumedMembers(self.restorable().cloned().collect()))
    }

    /// Restores the members that `peer` has not contradicted in a complete sync.
    pub fn close_sync(&mut self, now: Timestamp, peer: NodeId, assumed: AssumedMembers, out: &mut Effects) {
        self.tiers.synced_with = Some(peer);
        for statement in assumed.0 {
            self.on_statement(now, None, &statement, false, out);
            self.revive(now, statement.id(), out);
        }
        // A private peer may have lost its uplink as well.
        if !self.is_private(&peer) {
            self.dormant.clear();
        }
    }

    /// Restores a restarted hub's members from the hashes of a dependant that has kept running. Those of a restarted
    /// one may be as outdated as the hub's.
    pub(crate) fn restore_for_dependant(
        &mut self,
        now: Timestamp,
        from: NodeId,
        theirs: &[u64; BUCKETS],
        out: &mut Effects,
    ) {
        let Some(dependant) = self.dormant.get(&from).filter(|it| it.relays().contains(&self.me.into()))
        else {
            return;
        };
        let saved = add_hashes([0; BUCKETS], self.dormant.values().filter(|it| it.id() != self.me));
        // The dependant may list neither run of this node, the earlier one or the current one.
        let own =
            [0, self.dormant.get(&self.me).map_or(0, |it| hash_of(it)), hash_of(self.own().statement())];
        let is_listed = |it: &Statement| own.contains(&theirs[index(it)].wrapping_sub(saved[index(it)]));
        if !is_listed(dependant) {
            return;
        }
        for (id, statement) in std::mem::take(&mut self.dormant) {
            if id != self.me && is_listed(&statement) {
                self.on_statement(now, None, &statement, false, out);
            }
        }
    }

    /// Encodes the statements that are worth saving. Returns `None` unless some member is private.
    pub(crate) fn export_members(&self) -> Option<Vec<u8>> {
        let live = self.roster.iter().filter(|entry| entry.state().is_present()).map(Entry::statement);
        let statements: Vec<_> = live.chain(self.restorable()).collect();
        let encoded = statements.iter().flat_map(|it| it.signed().encode_length_delimited_to_vec());
        statements.iter().any(|it| it.is_private()).then(|| encoded.collect())
    }

    /// Makes exported statements dormant, up to the first damaged one. They are verified when they are restored.
    pub(crate) fn import_members(&mut self, mut saved: Bytes) {
        while self.dormant.len() < self.config.members_max
            && let Ok(signed) = wire::Signed::decode_length_delimited(&mut saved)
            && let Ok(statement) = Statement::parse_alive(signed)
        {
            self.dormant.insert(statement.id(), Arc::new(statement));
        }
    }

    /// Returns the hashes that the buckets would have with all members restored.
    pub(crate) fn restored_buckets(&self) -> [u64; BUCKETS] {
        add_hashes(*self.roster.buckets(), self.restorable())
    }

    pub(crate) fn is_or_was_private(&self, id: &NodeId) -> bool {
        self.is_private(id) || self.dormant.get(id).is_some_and(|it| it.is_private())
    }

    fn restorable(&self) -> impl Iterator<Item = &Arc<Statement>> {
        let presumed = self.tiers.presumed_dead.iter().filter_map(|id| self.roster.get(id));
        let dormant = self.dormant.values().filter(|it| self.roster.get(&it.id()).is_none());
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
