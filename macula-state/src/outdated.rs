//! Peers whose release lacks [`Capabilities::LARGE_MESSAGES`].
//!
//! Such a peer stores no blobs, and discards any message that contains a long name, along with the other objects
//! in that message. Objects with long names are therefore hidden from it, as if the policy forbade them.

use macula_proto::{Capabilities, NodeId, Realm};
use macula_transport::{PeerInfo, Transport};

use super::message::Message;
use super::service::SharedState;
use crate::object::has_long_name;

/// Removes the objects with long names from a message. Returns `None` if it concerns only such an object.
pub(super) fn without_long_names(mut message: Message) -> Option<Message> {
    match &mut message {
        Message::Follow(objects) => objects.retain(|(id, _)| !has_long_name(id)),
        Message::Followed(objects) => objects.retain(|(id, _)| !has_long_name(id)),
        Message::Unfollow(ids) => ids.retain(|id| !has_long_name(id)),
        Message::SearchPage { found, .. } => found.objects.retain(|object| !has_long_name(&object.id)),
        _ => {}
    }
    (!message.object().is_some_and(has_long_name)).then_some(message)
}

impl<T: Transport> SharedState<T> {
    /// Records whether a connected peer is outdated.
    pub(super) fn note_release(&self, peer: &PeerInfo) {
        for realm_state in self.inner.realms.values() {
            let outdated = &mut realm_state.replica.lock().placement.outdated;
            if peer.capabilities.contains(Capabilities::LARGE_MESSAGES) {
                outdated.remove(&peer.id);
            } else {
                outdated.insert(peer.id);
            }
        }
    }

    pub(super) fn is_outdated(&self, realm: &Realm, peer: &NodeId) -> bool {
        self.realm_state(realm)
            .is_ok_and(|realm_state| realm_state.replica.lock().placement.outdated.contains(peer))
    }

    /// Forgets the outdated peers that are neither replica nodes nor connected.
    pub(super) fn prune_outdated(&self) {
        for realm_state in self.inner.realms.values() {
            let outdated = realm_state.replica.lock().placement.outdated.clone();
            for node in outdated.iter().filter(|node| !self.inner.transport.is_connected(node)) {
                let mut replica = realm_state.replica.lock();
                if !replica.placement.is_live(node) {
                    replica.placement.outdated.remove(node);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::content::Kind;
    use crate::object::ObjectId;

    #[test]
    fn names_within_the_released_limits_are_not_hidden() {
        let id = |name: String| ObjectId { name: name.parse().unwrap(), kind: Kind::Sealed };
        let message = Message::Unfollow(vec![id("x".repeat(255)), id(["x"; 16].join("."))]);
        assert_eq!(without_long_names(message.clone()), Some(message));
    }

    #[test]
    fn only_the_long_names_are_removed_from_a_list() {
        let id = |name: &str| Some(ObjectId { name: name.parse().ok()?, kind: Kind::Sealed });
        let names = ["x".repeat(256), "short".into(), ["x"; 17].join(".")];
        let message = Message::Unfollow(names.iter().filter_map(|name| id(name)).collect());
        assert_eq!(without_long_names(message), Some(Message::Unfollow(vec![id("short").unwrap()])));
    }
}
