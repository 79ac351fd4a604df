//! Checks that a contact responds before it enters the routing table, or is evicted from it.

use std::collections::{BTreeSet, VecDeque};

use macula_proto::{Contact, NodeId};

use super::context::{Context, Purpose};
use super::{Effect, Now};
use crate::kademlia::message::{Find, Request};

/// Maximum number of contacts waiting to be probed.
const UNPROBED_MAX: usize = 256;

/// Maximum number of concurrent probes.
const PROBING_MAX: usize = 16;

#[derive(Debug, Default)]
pub(super) struct Probes {
    /// Contacts learned from a third party that are waiting to be probed.
    unprobed: VecDeque<Contact>,
    probing: BTreeSet<NodeId>,
}

impl Probes {
    pub(super) fn is_probing(&self, id: &NodeId) -> bool {
        self.probing.contains(id)
    }

    pub(super) fn has_room(&self) -> bool {
        self.probing.len() < PROBING_MAX
    }

    pub(super) fn end(&mut self, id: &NodeId) {
        self.probing.remove(id);
    }

    pub(super) fn dequeue(&mut self, id: &NodeId) {
        self.unprobed.retain(|contact| contact.id != *id);
    }

    /// Probes a contact unless it is known, as soon as there is room.
    pub(super) fn offer(&mut self, cx: &mut Context, now: Now, contact: Contact, out: &mut Vec<Effect>) {
        let is_known = contact.id == cx.local.id
            || contact.addrs.is_empty()
            || cx.table.get(&contact.id).is_some()
            || self.probing.contains(&contact.id);
        if is_known || !cx.roles.admits(&contact.id) {
            return;
        }
        if self.probing.len() < PROBING_MAX {
            self.start(cx, now, contact, out);
        } else if self.unprobed.len() < UNPROBED_MAX {
            self.unprobed.push_back(contact);
        } else {
            cx.metrics.overloads.inc();
        }
    }

    pub(super) fn start(&mut self, cx: &mut Context, now: Now, contact: Contact, out: &mut Vec<Effect>) {
        self.probing.insert(contact.id);
        let find = Find { key: cx.local.id.into(), records: false, watch: None, after: None };
        cx.send(now, contact, Request::Find(find), Purpose::Probe, cx.config.request_timeout, out);
    }

    pub(super) fn start_queued(&mut self, cx: &mut Context, now: Now, out: &mut Vec<Effect>) {
        while self.probing.len() < PROBING_MAX
            && let Some(next) = self.unprobed.pop_front()
        {
            self.offer(cx, now, next, out);
        }
    }
}
