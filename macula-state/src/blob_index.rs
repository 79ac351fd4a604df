//! Tracks the sealed registers that refer to a blob, and decides which nodes store it. It performs no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use macula_proto::NodeId;

use super::blob_store::BlobKey;
use super::follow::EXPIRY_GRACE;
use super::object::ObjectId;
use super::object_table::ObjectTable;
use super::replica::Replica;
use crate::blob_store::BlobRef;
use crate::content::Kind;
use crate::now::Now;

/// A sealed value that refers to a blob.
#[derive(Debug)]
pub(super) struct BlobRecord {
    pub(super) id: ObjectId,
    pub(super) value: Bytes,
    pub(super) blob: BlobRef,
    pub(super) key: BlobKey,
}

/// The registers whose current value refers to a blob.
#[derive(Debug, Default)]
pub(super) struct BlobIndex(BTreeMap<ObjectId, IndexEntry>);

#[derive(Debug)]
struct IndexEntry {
    record: Arc<BlobRecord>,
    /// Whether the mesh may depend on this node's copy of the blob. The register must not be evicted then,
    /// since the blob would be collected with it.
    is_needed: bool,
}

/// This node's part in the replication of one blob.
#[derive(Debug)]
pub(super) struct BlobRole {
    pub(super) record: Arc<BlobRecord>,
    pub(super) is_holder: bool,
    /// Whether the register is in the offline cache.
    pub(super) is_cached: bool,
    /// The holders to which this node offers the blob. Replicas of a register fetch it from each other instead.
    pub(super) receivers: Vec<NodeId>,
}

impl BlobRecord {
    pub(super) fn new(id: ObjectId, value: Bytes, blob: BlobRef) -> Self {
        Self { key: BlobKey::of(&id.name, &blob), id, value, blob }
    }
}

impl BlobIndex {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the blob to which a register refers.
    pub(super) fn key_of(&self, id: &ObjectId) -> Option<BlobKey> {
        self.0.get(id).map(|entry| entry.record.key)
    }

    pub(super) fn record_of(&self, id: &ObjectId) -> Option<Arc<BlobRecord>> {
        self.0.get(id).map(|entry| entry.record.clone())
    }

    /// Returns the blobs of all registers but `id`.
    pub(super) fn others(&self, id: &ObjectId) -> Vec<Arc<BlobRecord>> {
        self.0.iter().filter(|(other, _)| *other != id).map(|(_, entry)| entry.record.clone()).collect()
    }

    pub(super) fn is_needed(&self, id: &ObjectId) -> bool {
        self.0.get(id).is_some_and(|entry| entry.is_needed)
    }

    /// Records whether the mesh depends on this node's copy of a blob, unless it has been replaced.
    pub(super) fn set_needed(&mut self, record: &BlobRecord, is_needed: bool) {
        if let Some(entry) = self.0.get_mut(&record.id).filter(|entry| entry.record.key == record.key) {
            entry.is_needed = is_needed;
        }
    }

    /// Returns the blobs on which the mesh may depend.
    pub(super) fn needed(&self) -> Vec<Arc<BlobRecord>> {
        self.0.values().filter(|entry| entry.is_needed).map(|entry| entry.record.clone()).collect()
    }
}

impl Replica {
    /// Updates the index after an object has changed.
    pub(super) fn index_blob(&mut self, id: &ObjectId) {
        if id.kind != Kind::Sealed {
            return;
        }
        let value = register_value(&self.table, id);
        let Some((value, blob)) = value.and_then(|value| Some((value.clone(), self.sealed.blob(value)?)))
        else {
            self.blobs.0.remove(id);
            return;
        };
        let record = Arc::new(BlobRecord::new(id.clone(), value, blob));
        self.blobs.0.insert(id.clone(), IndexEntry { record, is_needed: true });
    }

    /// Indexes the objects that were loaded before their values could be interpreted.
    pub(super) fn index_all_blobs(&mut self) {
        self.table.sealed_ids().iter().for_each(|id| self.index_blob(id));
    }

    /// Returns the blobs that must not be collected, and drops evicted registers from the index.
    pub(super) fn referenced_blobs(&mut self, now: Now) -> BTreeSet<BlobKey> {
        let table = &self.table;
        self.blobs.0.retain(|id, entry| register_value(table, id) == Some(&entry.record.value));
        let may_collect = self.wall_clock.may_collect(&self.table, now);
        let is_over = |id: &ObjectId| {
            let expired_for = table.get(id).and_then(|entry| entry.object.expired_for(now.unix));
            may_collect && expired_for >= Some(EXPIRY_GRACE)
        };
        let records = self.blobs.0.values().map(|entry| &entry.record);
        records.filter(|record| !is_over(&record.id)).map(|record| record.key).collect()
    }

    /// Returns this node's role for each blob that has not expired.
    pub(super) fn blob_roles(&mut self, now: Now) -> Vec<BlobRole> {
        let mut records = Vec::new();
        for (id, entry) in &mut self.blobs.0 {
            if self.table.get(id).is_some_and(|stored| stored.object.expired_for(now.unix).is_none()) {
                records.push(entry.record.clone());
            } else {
                entry.is_needed = false;
            }
        }
        let mut holders_of = BTreeMap::new();
        let role = |record: Arc<BlobRecord>| {
            let shard = record.id.shard();
            let holders: &Vec<NodeId> =
                holders_of.entry(shard).or_insert_with(|| self.placement.blob_holders(shard));
            let replicas = self.placement.of(shard);
            let fetches = |node: &NodeId| replicas.contains(&self.me) && replicas.contains(node);
            BlobRole {
                is_holder: holders.contains(&self.me),
                is_cached: self.cache.holds(&record.id) || self.watch.holds(&record.id),
                receivers: holders
                    .iter()
                    .copied()
                    .filter(|node| *node != self.me && !fetches(node))
                    .collect(),
                record,
            }
        };
        records.into_iter().map(role).collect()
    }
}

fn register_value<'a>(table: &'a ObjectTable, id: &ObjectId) -> Option<&'a Bytes> {
    table.register(id)?.raw()
}

#[cfg(test)]
mod tests {
    use macula_proto::{Name, Realm, Timestamp, UnixMillis};

    use super::super::placement::{REPLICATION_FACTOR, ReplicaNode};
    use super::super::sealed::{Proofs, Sealed, Written};
    use super::*;
    use crate::shard::Shard;

    /// Treats every value as a reference to a blob with the same content.
    struct AllBlobs;

    impl Proofs for AllBlobs {
        fn written(&self, _: &Realm, _: &Name, _: &Bytes) -> Option<Written> {
            None
        }

        fn blob(&self, value: &Bytes) -> Option<BlobRef> {
            Some(BlobRef::of(value))
        }
    }

    fn node(number: u8) -> NodeId {
        NodeId::from_bytes([number; 32])
    }

    fn at(seconds: u64) -> Now {
        Now { clock: Timestamp::ZERO, unix: UnixMillis(1_800_000_000_000 + seconds * 1_000) }
    }

    fn replica() -> Replica {
        let mut replica = Replica::new(node(0), Realm::default(), 1 << 20, 1);
        replica.sealed = Sealed::by(Arc::new(AllBlobs));
        replica
    }

    #[test]
    fn replaced_and_expired_blobs_lose_their_reference() {
        let mut replica = replica();
        let id = ObjectId { name: "camera".parse().unwrap(), kind: Kind::Sealed };
        for (second, content) in [(0, "first"), (1, "second")] {
            let written = Written { at: at(second).unix, by: node(0), number: 1, until: Some(at(10).unix) };
            replica.put(at(second), &id, &written.to_change(Bytes::from(content)), None).unwrap();
        }
        let second = BTreeSet::from([BlobKey::of(&id.name, &BlobRef::of(b"second"))]);
        assert_eq!(replica.referenced_blobs(at(2)), second);
        assert_eq!(replica.blob_roles(at(2)).len(), 1);
        assert!(replica.blob_roles(at(10)).is_empty(), "an expired blob is not replicated");
        assert_eq!(replica.referenced_blobs(at(10)), second, "other clocks may be behind");
        assert!(replica.referenced_blobs(at(10 + EXPIRY_GRACE.as_secs())).is_empty());
    }

    #[test]
    fn other_nodes_hold_the_blobs_of_outdated_replicas() {
        let mut replica = replica();
        let members: Vec<_> =
            (0..8).map(|number| ReplicaNode { node: node(number), is_durable: true }).collect();
        replica.placement.update(&members);
        let shard = Shard(0);
        assert_eq!(replica.placement.blob_holders(shard), replica.placement.of(shard));
        replica.placement.outdated = replica.placement.of(shard).iter().copied().collect();
        let holders = replica.placement.blob_holders(shard);
        assert_eq!(holders.len(), members.len() - REPLICATION_FACTOR);
        assert!(holders.iter().all(|node| !replica.placement.outdated.contains(node)));
    }
}
