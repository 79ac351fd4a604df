//! Tracks which changes are on disk, and acknowledges those of peers once they are.

use macula_proto::NodeId;

use crate::message::Message;
use crate::object_table::ObjectTable;
use crate::outbox::Durability;
use crate::peer_queues::PeerQueues;
use crate::saved::SaveNumber;

/// Maximum number of acknowledgements waiting for a disk write.
const SAVES_MAX: usize = 10_000;

#[derive(Debug, Default)]
pub(crate) struct Saves {
    /// Peers' `Save` requests, each waiting for a local change to reach the disk before it is acknowledged.
    requests: Vec<SaveRequest>,
    /// All changes up to this number have been written to the store.
    written: SaveNumber,
    /// All changes up to this number have also been synced.
    saved: SaveNumber,
    /// A caller or a peer is waiting for the changes up to this number to be synced.
    sync_wanted: SaveNumber,
}

#[derive(Debug)]
struct SaveRequest {
    from: NodeId,
    number: u64,
    /// The latest local change when the request arrived.
    change: SaveNumber,
    durability: Durability,
}

impl Saves {
    /// Records that all changes up to `number` are stored, and sends the acknowledgements that are due.
    pub(crate) fn on_stored(&mut self, peers: &mut PeerQueues, number: SaveNumber, durability: Durability) {
        self.written = self.written.max(number);
        if durability == Durability::Synced {
            self.saved = self.saved.max(number);
        }
        self.send_due_acks(peers);
    }

    /// Returns the number of the latest change that has been written, if it has not been synced.
    pub(crate) fn unsynced(&self) -> Option<SaveNumber> {
        (self.written > self.saved).then_some(self.written)
    }

    /// Requests that the changes up to `number` are synced without delay.
    pub(crate) fn want_sync(&mut self, number: SaveNumber) {
        self.sync_wanted = self.sync_wanted.max(number);
    }

    /// Returns whether a caller or a peer waits for a write.
    pub(crate) const fn is_awaited(&self) -> bool {
        self.is_sync_wanted() || !self.requests.is_empty()
    }

    pub(crate) const fn is_sync_wanted(&self) -> bool {
        self.sync_wanted > self.saved
    }

    /// Handles a peer's request to acknowledge its earlier messages once they are stored.
    pub(crate) fn on_save(
        &mut self,
        peers: &mut PeerQueues,
        table: &ObjectTable,
        from: NodeId,
        number: u64,
        skips_sync: bool,
    ) {
        let change = table.last_save();
        // A follower takes an acknowledgement as covering its earlier requests, so it must not overtake them.
        let awaits_sync =
            |earlier: &SaveRequest| earlier.from == from && earlier.durability == Durability::Synced;
        let mut durability = Durability::Written;
        if !skips_sync || self.requests.iter().any(awaits_sync) {
            durability = Durability::Synced;
            self.want_sync(change);
        }
        let is_refused = peers.get_mut(&from).is_some_and(|peer| std::mem::take(&mut peer.is_refused));
        if !is_refused && self.requests.len() < SAVES_MAX {
            self.requests.push(SaveRequest { from, number, change, durability });
            self.send_due_acks(peers);
        }
    }

    fn send_due_acks(&mut self, peers: &mut PeerQueues) {
        let is_due = |request: &mut SaveRequest| match request.durability {
            Durability::Written => request.change <= self.written,
            Durability::Synced => request.change <= self.saved,
        };
        let due: Vec<_> = self.requests.extract_if(.., is_due).collect();
        for SaveRequest { from, number, .. } in due {
            peers.send(from, Message::Saved(number));
        }
    }
}
