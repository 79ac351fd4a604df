//! The shared state protocol as a state machine without I/O, for simulations and tests.
//!
//! Call [`start`](StateMachine::start), then [`tick`](StateMachine::tick) once a second. After each
//! operation, call [`save`](StateMachine::save) and deliver the frames that [`take`](StateMachine::take)
//! returns.

use std::collections::BTreeMap;

use bytes::Bytes;
use macula_proto::{Frame, NodeId, Realm, Timestamp, UnixMillis};

use super::codec::{Decode as _, Encode as _};
use super::edit::{Edit, EditError, View, view};
use super::message::Message;
use super::object::ObjectId;
use super::placement::ReplicaNode;
use super::replica::Replica;
use super::store::restore;
use crate::now::Now;
use crate::row::{Key, Row};
use crate::saved::Saved;

/// Memory limit for the objects of one state machine, in bytes.
const BYTES_MAX: usize = 64 << 20;

/// The simulated disk of a [`StateMachine`]. It survives restarts, and cloning it makes a backup.
#[derive(Clone, Debug, Default)]
pub struct StateDisk(BTreeMap<ObjectId, (Bytes, BTreeMap<Key, Bytes>)>);

impl StateDisk {
    fn write(&mut self, Saved { id, is_new, head, rows, .. }: Saved) {
        let Some(head) = head else {
            self.0.remove(&id);
            return;
        };
        let (written, all) = self.0.entry(id).or_default();
        *written = [head.epoch.to_bytes(), head.content].concat().into();
        if is_new {
            all.clear();
        }
        for (key, row) in rows {
            match row {
                Some(row) => drop(all.insert(key, row)),
                None => drop(all.remove(&key)),
            }
        }
    }
}

/// One node's shared state in one realm, with time, network and disk supplied by the caller.
#[derive(Debug)]
pub struct StateMachine {
    pub(super) replica: Replica,
    realm: Realm,
    disk: StateDisk,
}

impl StateMachine {
    /// Starts a node from the content of `disk`. Each start needs a different `seed`.
    ///
    /// # Panics
    /// If the disk contains a record that cannot be decoded.
    pub fn start(me: NodeId, realm: Realm, disk: StateDisk, seed: u64) -> Self {
        let mut replica = Replica::new(me, realm.clone(), BYTES_MAX, seed);
        for (id, (head, rows)) in &disk.0 {
            let row = |(key, row): (&Key, &Bytes)| {
                (key.clone(), Row::from_bytes(row.clone()).expect("stored rows are valid"))
            };
            let object = restore(id.kind, head.clone(), rows.iter().map(row).collect());
            replica.restore(id.clone(), object.expect("stored objects are valid"));
        }
        Self { replica, realm, disk }
    }

    /// Stops the node and returns its disk. Unsaved changes are lost.
    pub fn stop(self) -> StateDisk {
        self.disk
    }

    /// Returns the node's disk.
    pub const fn disk(&self) -> &StateDisk {
        &self.disk
    }

    /// Runs the periodic work. `members` lists the live nodes that replicate shared state.
    pub fn tick(&mut self, now: (Timestamp, UnixMillis), members: &[ReplicaNode]) {
        self.replica.tick(now.into(), members);
    }

    /// Opens an object. The node receives its updates until each call is matched by a [`close`](Self::close).
    pub fn open(&mut self, now: (Timestamp, UnixMillis), id: &ObjectId) {
        self.replica.open(now.into(), id);
    }

    /// Closes an object.
    pub fn close(&mut self, id: &ObjectId) {
        self.replica.close(id);
    }

    /// Applies an edit. It becomes durable with the next [`save`](Self::save).
    ///
    /// # Errors
    /// [`EditError`] if the edit is rejected. The object is then unchanged.
    pub fn edit(&mut self, now: (Timestamp, UnixMillis), id: &ObjectId, edit: Edit) -> Result<(), EditError> {
        self.replica.edit(now.into(), id, edit, false).map(drop)
    }

    /// Deletes an object.
    pub fn delete(&mut self, now: (Timestamp, UnixMillis), id: &ObjectId) {
        self.replica.delete(now.into(), id, false);
    }

    /// Writes unsaved changes to the disk.
    pub fn save(&mut self) {
        if let Some((number, saved)) = self.replica.table.take_unsaved() {
            saved.into_iter().for_each(|saved| self.disk.write(saved));
            self.replica.saved(number);
        }
    }

    /// Takes the outgoing frames, which must be delivered in order.
    ///
    /// # Panics
    /// If a message does not fit in a frame.
    pub fn take(&mut self) -> Vec<(NodeId, Frame)> {
        let mut frames = Vec::new();
        for to in self.replica.peers.waiting().collect::<Vec<_>>() {
            let frame = |message: Message| message.to_frame(&self.realm).expect("messages fit a frame");
            frames.extend(self.replica.peers.take(&to).into_iter().map(|message| (to, frame(message))));
            // A second call marks the previous batch as delivered.
            self.replica.peers.take(&to);
        }
        frames
    }

    /// Handles a frame from a peer.
    ///
    /// # Panics
    /// If the frame is not a valid shared state message.
    pub fn receive(&mut self, now: (Timestamp, UnixMillis), from: NodeId, frame: &Frame) {
        let (_, message) = Message::realm_of(frame).expect("frame has a valid realm");
        self.replica.on_message(now.into(), from, Message::from_bytes(message).expect("message is valid"));
    }

    /// Reports that `node` is unreachable, or that frames sent to it may have been lost.
    pub fn lost(&mut self, now: (Timestamp, UnixMillis), node: &NodeId) {
        self.replica.lost(now.into(), node);
    }

    /// Returns the content of an object, if this node has it.
    pub fn view(&self, unix: UnixMillis, id: &ObjectId) -> Option<View> {
        let entry = self.replica.get(id)?;
        Some(view(entry.object.content(), id.kind, &[], unix))
    }
}

impl From<(Timestamp, UnixMillis)> for Now {
    fn from((clock, unix): (Timestamp, UnixMillis)) -> Self {
        Self { clock, unix }
    }
}
