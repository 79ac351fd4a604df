//! Changes of which the author wants to know at how many keepers they are on the disk.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use macula_proto::{NodeId, Timestamp};

use super::keepers::Shard;
use super::object::{Change, Kind, ObjectId};
use super::replica::{Now, Replica};

/// Whoever waits has given up by then, and may not have said so.
const WAITED_MAX: Duration = Duration::from_secs(60);

/// Names a change that is waited for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct CopiesId(u64);

#[derive(Debug, Default)]
pub(crate) struct Copies {
    waited: BTreeMap<CopiesId, Copied>,
    last: u64,
}

#[derive(Debug)]
struct Copied {
    since: Timestamp,
    object: ObjectId,
    change: Change,
    /// What each keeper answers when it is there.
    asked: BTreeMap<NodeId, u64>,
    at: BTreeSet<NodeId>,
}

impl Copies {
    pub(super) fn forget_old(&mut self, now: Timestamp) {
        self.waited.retain(|_, copied| now.since(copied.since) < WAITED_MAX);
    }
}

impl Replica {
    /// Sends a change to all other keepers, and has those with disks say when it is there. Of a sealed value, all say so: it is to be wherever
    /// somebody may ask for it.
    pub(super) fn want_copies(&mut self, now: Now, id: &ObjectId, change: &Change) -> CopiesId {
        let mut asked = BTreeMap::new();
        for keeper in self.keepers.others(id.shard()).to_vec() {
            if self.keepers.is_durable(&keeper) || id.kind == Kind::Sealed {
                asked.extend(self.copy_to(keeper, id, change).map(|number| (keeper, number)));
            } else {
                self.send_change(keeper, id, change, true);
            }
        }
        self.copies.last += 1;
        let waited = CopiesId(self.copies.last);
        let since = now.clock;
        let object = id.clone();
        let change = change.clone();
        let at = BTreeSet::new();
        self.copies.waited.insert(waited, Copied { since, object, change, asked, at });
        waited
    }

    /// Returns what the node will answer, if there is room for the change.
    fn copy_to(&mut self, node: NodeId, id: &ObjectId, change: &Change) -> Option<u64> {
        self.post(node, |outbox| outbox.change(id, change, true).then(|| outbox.want_saved()))
    }

    /// A node may not see these objects: what it answers says nothing about them.
    pub(crate) fn kept_from(&mut self, node: &NodeId, objects: &BTreeSet<ObjectId>) {
        if let Some(handover) = &mut self.handover {
            handover.withhold(node, objects);
        }
        for copied in self.copies.waited.values_mut().filter(|copied| objects.contains(&copied.object)) {
            copied.asked.remove(node);
        }
    }

    /// At how many other keepers a change is on the disk, and at how many it may be in the end, as things are.
    pub(crate) fn copies(&self, id: CopiesId) -> (usize, usize) {
        let Some(copied) = self.copies.waited.get(&id) else { return (0, 0) };
        let may_come = |node: &&NodeId| copied.at.contains(*node) || self.keepers.is_there(node);
        (copied.at.len(), copied.asked.keys().filter(may_come).count())
    }

    /// On how many disks of other keepers a change to an object can be.
    pub(crate) fn copies_max(&self, id: &ObjectId) -> usize {
        self.keepers.others(id.shard()).iter().filter(|node| self.keepers.is_durable(node)).count()
    }

    /// Nobody waits for it any more.
    pub(crate) fn forget_copies(&mut self, id: CopiesId) {
        self.copies.waited.remove(&id);
    }

    pub(super) fn on_saved(&mut self, from: NodeId, number: u64) {
        let Some(peer) = self.peers.get_mut(&from).filter(|peer| peer.outbox.has_asked(number)) else {
            return;
        };
        peer.saved = peer.saved.max(number);
        for copied in self.copies.waited.values_mut() {
            // It does not answer for what it could not take in, so another answer says nothing about this change.
            if copied.asked.get(&from) == Some(&number) {
                copied.at.insert(from);
            }
        }
    }

    /// What was sent to a node may be lost: it gets the changes again that somebody waits for.
    pub(super) fn copy_again(&mut self, node: &NodeId) {
        self.copy_if(*node, |copied| copied.asked.contains_key(node) && !copied.at.contains(node));
    }

    /// Other keepers of a shard are there than before: those that are new get the changes that somebody waits for.
    pub(super) fn copy_to_new(&mut self, shard: Shard) {
        if self.copies.waited.is_empty() {
            return;
        }
        for keeper in self.keepers.others(shard).to_vec() {
            if self.keepers.is_durable(&keeper) {
                self.copy_if(keeper, |copied| {
                    copied.object.shard() == shard && !copied.asked.contains_key(&keeper)
                });
            }
        }
    }

    fn copy_if(&mut self, node: NodeId, lacks: impl Fn(&Copied) -> bool) {
        let lacking = self.copies.waited.iter().filter(|(_, copied)| lacks(copied));
        let lacking = lacking.map(|(waited, copied)| (*waited, copied.object.clone(), copied.change.clone()));
        for (waited, object, change) in lacking.collect::<Vec<_>>() {
            if let Some(number) = self.copy_to(node, &object, &change) {
                self.copies.waited.entry(waited).and_modify(|copied| _ = copied.asked.insert(node, number));
            }
        }
    }
}
