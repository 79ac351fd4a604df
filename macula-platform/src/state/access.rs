//! Who may see and change shared state.
//!
//! | who | wants | the gate is asked for |
//! |---|---|---|
//! | a node | to see or change an object | [`Action::Share`] |
//! | a node | to read a retained value ([sealed](super::sealed)) | [`Action::Subscribe`] to its topic; or [`Action::Publish`], as whoever replaces a value has to know it; or [`Action::Share`] |
//! | a node | to write one | nothing: the value says who wrote it |
//! | a node with the tag | to keep objects for others, and compare them | [`Action::Keep`] |

use macula_proto::{Access, Action, Forbidden, NodeId, Realm};
use macula_transport::Transport;

use super::codec::Garbage;
use super::keepers::Keeper;
use super::message::Message;
use super::object::{Kind, ObjectId};
use super::service::{Part, SharedState};

impl<T: Transport> SharedState<T> {
    /// Whether a node may see an object, and change it.
    pub(super) fn may_share(&self, peer: NodeId, realm: &Realm, id: &ObjectId) -> Result<(), Forbidden> {
        let gate = &self.inner.gate;
        let further = |action| gate.check_further(Access { peer, realm, action });
        match id.kind {
            // Also of those that keep it: anybody can say that he does.
            Kind::Sealed => further(Action::Share(&id.name))
                .or_else(|_| further(Action::Publish(&id.name)))
                .or_else(|_| further(Action::Subscribe(id.name.as_str()))),
            _ => gate.check(Access { peer, realm, action: Action::Share(&id.name) }),
        }
    }

    /// Whether this node itself may still change an object that it has opened.
    pub(super) fn may_change(&self, realm: &Realm, id: &ObjectId) -> Result<(), Forbidden> {
        let peer = self.inner.transport.local().id;
        self.inner.gate.check_further(Access { peer, realm, action: Action::Share(&id.name) })
    }

    /// Whether a node is one of those that keep an object.
    fn keeps(&self, node: NodeId, realm: &Realm, id: &ObjectId) -> bool {
        let is_keeper = |part: &Part| part.replica.lock().keepers.of(id.shard()).contains(&node);
        self.inner.realms.get(realm).is_some_and(is_keeper)
    }

    /// A node that may not see something does not know whether there is any, whatever it says.
    fn doubt(&self, from: NodeId, realm: &Realm, message: &mut Message) {
        match message {
            Message::Followed(objects) => {
                for (id, standing) in objects {
                    standing.is_complete &= self.may_share(from, realm, id).is_ok();
                }
            }
            Message::Found { found, .. } => {
                let everything = Access { peer: from, realm, action: Action::Subscribe("#") };
                found.is_complete &= self.inner.gate.check_further(everything).is_ok();
            }
            _ => {}
        }
    }

    fn may_keep(&self, peer: NodeId, realm: &Realm) -> Result<(), Forbidden> {
        self.inner.gate.check_further(Access { peer, realm, action: Action::Keep })
    }

    /// Those that say that they keep shared state of a realm, and may; each with the number that tells its runs apart.
    pub(super) fn keepers(&self, realm: &Realm) -> Vec<(Keeper, u64)> {
        let mut keepers = self.inner.peers.keepers(realm);
        keepers.retain(|(keeper, _)| self.may_keep(keeper.node, realm).is_ok());
        keepers
    }

    /// Returns the number of failed keepers, without those that may not return.
    pub(super) fn failed_keepers(&self, realm: &Realm) -> usize {
        let failed = self.inner.peers.failed_keepers(realm);
        failed.into_iter().filter(|node| self.may_keep(*node, realm).is_ok()).count()
    }

    /// A message without the objects that its receiver may not see; `None` if nothing is left of it.
    pub(super) fn as_seen_by(&self, peer: NodeId, realm: &Realm, mut message: Message) -> Option<Message> {
        if let Message::Found { found, .. } = &mut message {
            found.objects.retain(|object| self.may_share(peer, realm, &object.id).is_ok());
        }
        let Some(id) = message.object() else { return Some(message) };
        match self.may_share(peer, realm, id) {
            Ok(()) => Some(message),
            Err(forbidden) => {
                // Those that keep the object are told without a question.
                if !self.keeps(peer, realm, id) {
                    self.inner.gate.refused(&forbidden);
                }
                None
            }
        }
    }

    /// Lets a message through that its sender may send.
    pub(super) fn admit(
        &self,
        from: NodeId,
        realm: &Realm,
        mut message: Message,
    ) -> Result<Message, Garbage> {
        self.doubt(from, realm, &mut message);
        let is_open = |id: &&ObjectId| id.kind != Kind::Sealed;
        let asked = match message.object().filter(is_open) {
            Some(id) => self.may_share(from, realm, id),
            None if message.is_among_keepers() => self.may_keep(from, realm),
            None => Ok(()),
        };
        if let Err(forbidden) = asked {
            self.inner.gate.refused(&forbidden);
            return Err(Garbage("its sender may not do that"));
        }
        if self.is_proven(realm, &message) {
            Ok(message)
        } else {
            Err(Garbage("a sealed value that is not proven"))
        }
    }
}
