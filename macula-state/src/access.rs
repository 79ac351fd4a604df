//! Access control for shared state.
//!
//! | Operation | Required permission |
//! |---|---|
//! | Read an object | [`Action::Share`] |
//! | Modify an object | The same, and [`Gate::check_change`](macula_proto::Gate::check_change) |
//! | Read a [sealed](super::sealed) value | [`Action::Subscribe`], [`Action::Publish`] or [`Action::Share`] |
//! | Write a sealed value | None, since the value carries its author's signature |
//! | Act as a replica and run anti-entropy | [`Action::Keep`] |
//!
//! Publishers may read a sealed value because they need the current one in order to replace it.

use macula_proto::{Access, Action, Forbidden, NodeId, Realm};
use macula_transport::Transport;

use super::codec::DecodeError;
use super::message::Message;
use super::object::{Delta, Object, ObjectId};
use super::outdated::without_long_names;
use super::placement::ReplicaNode;
use super::service::{CopyCheck, RealmState, SharedState};
use crate::content::Kind;
use crate::edit::view;

impl<T: Transport> SharedState<T> {
    /// Checks that `peer` may read an object.
    pub(super) fn may_share(&self, peer: NodeId, realm: &Realm, id: &ObjectId) -> Result<(), Forbidden> {
        let gate = &self.inner.gate;
        let further = |action| gate.check_further(Access { peer, realm, action });
        match id.kind {
            // Check replicas as well, since any node can claim to be a replica.
            Kind::Sealed => further(Action::Share(&id.name))
                .or_else(|_| further(Action::Publish(&id.name)))
                .or_else(|_| further(Action::Subscribe(id.name.as_str()))),
            _ => gate.check(Access { peer, realm, action: Action::Share(&id.name) }),
        }
    }

    /// Checks that this node may still modify an object that it has open.
    pub(super) fn may_change(&self, realm: &Realm, id: &ObjectId) -> Result<(), Forbidden> {
        let peer = self.inner.me;
        self.inner.gate.check_further(Access { peer, realm, action: Action::Share(&id.name) })?;
        self.inner.gate.check_change(peer, realm, &id.name)
    }

    /// Sets the function that decides whether this node adopts the copy of a peer that may only read the object. Only
    /// the first call has an effect.
    ///
    /// This lets a replica that has lost data recover it from readers, if the content proves its own origin.
    pub fn adopt_copies(&self, check: CopyCheck) {
        let _ = self.inner.copy_check.set(check);
    }

    /// Returns whether the [`CopyCheck`] accepts a reader's copy. A copy never deletes an object that this node has.
    fn is_adoptable(&self, realm: &Realm, id: &ObjectId, copy: &Delta) -> bool {
        let Some(check) = self.inner.copy_check.get() else { return false };
        let Some(realm_state) = self.inner.realms.get(realm) else { return false };
        let own = realm_state.replica.lock().table.get(id).map(|entry| entry.object.clone());
        let mut object = own.unwrap_or_else(|| Object::new(id.kind));
        let now = self.inner.now().unix;
        let before = view(object.content(), id.kind, &[], now);
        *object.epoch() == copy.epoch
            && object.join(id.kind, copy).is_ok()
            && check(realm, &id.name, &before, &view(object.content(), id.kind, &[], now))
    }

    /// Returns whether `node` is a replica of the object.
    fn is_replica_of(&self, node: NodeId, realm: &Realm, id: &ObjectId) -> bool {
        let is_replica =
            |realm_state: &RealmState| realm_state.replica.lock().placement.of(id.shard()).contains(&node);
        self.inner.realms.get(realm).is_some_and(is_replica)
    }

    /// Clears the `is_complete` flags in a message if the sender may not see every object that they cover,
    /// since it then cannot know that its copy is complete.
    fn clear_unverifiable_flags(&self, from: NodeId, realm: &Realm, message: &mut Message) {
        let everything = Access { peer: from, realm, action: Action::Subscribe("#") };
        let sees_everything = || self.inner.gate.check_further(everything).is_ok();
        match message {
            Message::Followed(objects) => {
                for (id, status) in objects {
                    status.is_complete &= self.may_share(from, realm, id).is_ok();
                }
            }
            Message::SearchPage { found, .. } => found.is_complete &= sees_everything(),
            Message::Surveyed { empty, .. } if !sees_everything() => *empty = 0,
            _ => {}
        }
    }

    pub(super) fn may_keep(&self, peer: NodeId, realm: &Realm) -> Result<(), Forbidden> {
        self.inner.gate.check_further(Access { peer, realm, action: Action::Keep })
    }

    /// Returns the nodes that offer to store a realm's shared state and are authorized to do so, with their
    /// incarnation numbers.
    pub(super) fn replica_nodes(&self, realm: &Realm) -> Vec<(ReplicaNode, u64)> {
        let mut replica_nodes = self.inner.peers.keepers(realm);
        replica_nodes.retain(|(replica_node, _)| self.may_keep(replica_node.node, realm).is_ok());
        replica_nodes
    }

    /// Returns the number of failed replica nodes that are still authorized to store shared state.
    pub(super) fn failed_replicas(&self, realm: &Realm) -> usize {
        let failed = self.inner.peers.failed_keepers(realm);
        failed.into_iter().filter(|node| self.may_keep(*node, realm).is_ok()).count()
    }

    /// Removes the objects that `peer` may not see, or cannot decode, from an outgoing message. Returns `None`
    /// if nothing remains.
    pub(super) fn as_seen_by(&self, peer: NodeId, realm: &Realm, mut message: Message) -> Option<Message> {
        if self.is_outdated(realm, &peer) {
            message = without_long_names(message)?;
        }
        if let Message::SearchPage { found, .. } = &mut message {
            found.objects.retain(|object| self.may_share(peer, realm, &object.id).is_ok());
        }
        if let Message::Watched { offered, .. } = &mut message {
            offered.retain(|(id, _)| self.may_share(peer, realm, id).is_ok());
        }
        let Some(id) = message.object() else { return Some(message) };
        match self.may_share(peer, realm, id) {
            Ok(()) => Some(message),
            Err(forbidden) => {
                // Updates are pushed to replicas and watchers unsolicited, so do not report those as denied requests.
                if !self.is_replica_of(peer, realm, id) && !matches!(message, Message::Keep { .. }) {
                    self.inner.gate.refused(&forbidden);
                }
                None
            }
        }
    }

    /// Checks the sender's permissions and the proof of any sealed value in an incoming message. Returns `None` for a
    /// message that is to be ignored.
    pub(super) fn admit(
        &self,
        from: NodeId,
        realm: &Realm,
        mut message: Message,
    ) -> Result<Option<Message>, DecodeError> {
        self.clear_unverifiable_flags(from, realm, &mut message);
        let is_open = |id: &&ObjectId| id.kind != Kind::Sealed;
        let verdict = match message.object().filter(is_open) {
            Some(id) => match (self.may_share(from, realm, id), &message) {
                (read @ Err(_), _) | (read, Message::Pull { .. }) => read,
                (Ok(()), _) => match (self.inner.gate.check_change(from, realm, &id.name), &message) {
                    (Err(_), Message::Whole { change, .. }) if self.is_adoptable(realm, id, change) => Ok(()),
                    // A reader offers its copy whenever that differs, which is no attempt to change the object.
                    (Err(_), Message::Whole { .. } | Message::Summary { .. }) => return Ok(None),
                    (change, _) => change,
                },
            },
            None if message.is_anti_entropy() || self.inner.peers.is_private(realm) => {
                self.may_keep(from, realm)
            }
            None => Ok(()),
        };
        if let Err(forbidden) = verdict {
            self.inner.gate.refused(&forbidden);
            return Err(DecodeError("sender is not authorized"));
        }
        if self.is_proven(realm, &message) {
            return Ok(Some(message));
        }
        if let (Message::Whole { id, wants_reply: true, .. }, Ok(realm_state)) =
            (&message, self.realm_state(realm))
        {
            // The sender's value may be that of a revoked node, and only this node's can replace it.
            let replica = &mut *realm_state.replica.lock();
            replica.expose();
            replica.peers.send_object(&replica.table, from, id, false);
            self.inner.to_send.notify_one();
        }
        Err(DecodeError("invalid proof for sealed value"))
    }
}
