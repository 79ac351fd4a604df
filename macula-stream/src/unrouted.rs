//! Keeps the messages of a new node until it knows the durable subscriptions of its mesh.
//!
//! They wait in one local queue per realm, and are then copied into the backlogs that match. Until those queues are empty,
//! all messages for other nodes pass through them, which preserves their order.

mod replay;

use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU64};

use macula_proto::{Realm, wire};
use tokio::sync::watch;

use crate::names::UNROUTED_QUEUE;
use crate::store::{COMPARED_KEY, Destination, Ledger, Reader, ReaderId};

/// A node's progress in learning the subscriptions of its mesh.
pub(crate) struct Unrouted {
    /// Whether messages for other nodes pass through the queues. Cleared while the ledger is locked, and never set again.
    is_active: AtomicBool,
    progress: watch::Sender<JoinProgress>,
    /// Index of the last entry that was sent before the persistent queue groups were known.
    last_without_groups: AtomicU64,
}

struct JoinProgress {
    /// Whether this node has compared its table with a peer's, in any run.
    is_compared: bool,
    /// Whether the node has joined, and so knows the certificates and scopes by which subscriptions are matched.
    has_joined: bool,
    /// Whether a join that ends without a comparison shows that there is nothing to learn.
    may_be_first: bool,
}

impl Unrouted {
    pub(crate) fn load(ledger: &Ledger, has_seeds: bool) -> Self {
        let has_queue = first_queue(ledger).is_some();
        let is_compared = ledger.has_metadata(COMPARED_KEY);
        // Older releases do not record the comparison.
        let is_new = !is_compared && ledger.readers().all(|(_, reader)| reader.destination.is_local());
        Self {
            is_active: AtomicBool::new(has_queue || (has_seeds && is_new)),
            progress: watch::Sender::new(JoinProgress {
                is_compared,
                has_joined: false,
                may_be_first: has_seeds,
            }),
            last_without_groups: AtomicU64::new(ledger.synced_index()),
        }
    }

    pub(crate) fn is_active(&self) -> bool {
        self.is_active.load(Acquire)
    }

    /// Records a connection to a peer that supports durable subscriptions.
    pub(crate) fn on_peer(&self) {
        self.progress.send_modify(|progress| progress.may_be_first = false);
    }

    /// Records that this node has all announcements of a peer.
    pub(crate) fn on_compared(&self, ledger: &mut Ledger) {
        if self.is_active() && !ledger.has_metadata(COMPARED_KEY) {
            ledger.set_metadata(COMPARED_KEY, vec![1]);
            self.progress.send_modify(|progress| progress.is_compared = true);
            self.finish_if_empty(ledger);
        }
    }

    pub(crate) fn on_joined(&self, ledger: &Ledger) {
        self.progress.send_modify(|progress| progress.has_joined = true);
        if self.progress.borrow().is_complete() {
            self.finish_if_empty(ledger);
        }
    }

    /// Records that the publisher of the entry at `index` is serving the queue groups that it knows.
    pub(crate) fn on_sent(&self, index: u64) {
        if self.is_active() && !self.progress.borrow().is_compared {
            self.last_without_groups.fetch_max(index, Relaxed);
        }
    }

    fn finish_if_empty(&self, ledger: &Ledger) {
        if first_queue(ledger).is_none() {
            self.is_active.store(false, Release);
        }
    }
}

impl JoinProgress {
    const fn is_complete(&self) -> bool {
        self.has_joined && (self.is_compared || self.may_be_first)
    }
}

/// Returns whether a reader holds unrouted messages. A subscription with the same name has a pattern.
pub(crate) fn is_queue(Reader { destination, .. }: &Reader) -> bool {
    let definition = &destination.definition;
    destination.is_local() && definition.patterns.is_empty() && definition.name == UNROUTED_QUEUE
}

/// Returns the queue of a realm, and creates it if necessary.
pub(crate) fn queue_of(ledger: &mut Ledger, realm: &Realm) -> ReaderId {
    let realm = realm.to_wire();
    if let Some((id, _)) = ledger.readers().find(|(_, it)| is_queue(it) && it.destination.realm == realm) {
        return id;
    }
    let name = UNROUTED_QUEUE.into();
    ledger.add_reader(Destination {
        subscription: rand::random::<u64>().max(1),
        realm,
        definition: wire::DurableDefinition { name, drops_oldest: Some(true), ..Default::default() },
        expiry_secs: ledger.limits().expiry.as_secs().max(1),
        is_unannounced: true,
        ..Destination::default()
    })
}

fn first_queue(ledger: &Ledger) -> Option<(ReaderId, Realm)> {
    let (id, queue) = ledger.readers().find(|(_, reader)| is_queue(reader))?;
    Some((id, Realm::from_wire(&queue.destination.realm).unwrap_or_default()))
}
