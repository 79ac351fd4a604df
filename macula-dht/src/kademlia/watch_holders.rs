//! The nodes at which a watch is registered. Thousands of watches have the same few holders, so they share the contacts.

use std::collections::BTreeMap;
use std::sync::Arc;

use macula_proto::{Contact, Key, NodeId};

/// The holders of one watch, sorted by id.
#[derive(Debug, Default)]
pub(super) struct WatchHolders(Box<[Arc<Contact>]>);

/// The latest contact of each holder.
#[derive(Debug, Default)]
pub(super) struct SharedContacts {
    by_id: BTreeMap<NodeId, Arc<Contact>>,
    /// Number of contacts that were in use when the others were last removed.
    in_use: usize,
}

impl WatchHolders {
    pub(super) fn contains(&self, id: &NodeId) -> bool {
        self.0.iter().any(|holder| holder.id == *id)
    }

    pub(super) fn contacts(&self) -> Vec<Contact> {
        self.0.iter().map(|holder| Contact::clone(holder)).collect()
    }

    /// Removes a node, and returns whether it was a holder.
    pub(super) fn remove(&mut self, id: &NodeId) -> bool {
        let was_holder = self.contains(id);
        if was_holder {
            self.0 = self.0.iter().filter(|holder| holder.id != *id).cloned().collect();
        }
        was_holder
    }

    /// Returns whether `id` should become a holder of `key`, because it is closer than one or there are fewer than `wanted`.
    pub(super) fn lack(&self, key: &Key, id: &NodeId, wanted: usize) -> bool {
        let distance = key.distance(&(*id).into());
        let is_closer = self.0.iter().any(|holder| distance < key.distance(&holder.id.into()));
        (is_closer || self.0.len() < wanted.max(1)) && !self.contains(id)
    }
}

impl SharedContacts {
    pub(super) fn holders(&mut self, mut contacts: Vec<Contact>) -> WatchHolders {
        if self.by_id.len() > 2 * self.in_use {
            self.by_id.retain(|_, contact| Arc::strong_count(contact) > 1);
            self.in_use = self.by_id.len();
        }
        contacts.sort_by_key(|contact| contact.id);
        WatchHolders(contacts.iter().map(|contact| self.share(contact)).collect())
    }

    fn share(&mut self, contact: &Contact) -> Arc<Contact> {
        if self.by_id.get(&contact.id).is_none_or(|known| **known != *contact) {
            self.by_id.insert(contact.id, Arc::new(contact.clone()));
        }
        self.by_id[&contact.id].clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn contact(id: u8, port: u16) -> Contact {
        Contact { id: NodeId::from_bytes([id; 32]), addrs: vec![([10, 0, 0, id], port).into()] }
    }

    #[test]
    fn contacts_are_shared_until_they_change_and_forgotten_when_unused() {
        let mut shared = SharedContacts::default();
        let [first, second, moved] = [1, 1, 2].map(|port| shared.holders(vec![contact(1, port)]));
        assert!(Arc::ptr_eq(&first.0[0], &second.0[0]));
        assert_eq!(moved.contacts(), [contact(1, 2)]);
        (2..100).for_each(|id| drop(shared.holders(vec![contact(id, 1)])));
        assert!(shared.by_id.len() <= 3);
    }
}
