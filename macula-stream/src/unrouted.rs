//! Keeps the messages of a new node until it knows the durable subscriptions of its mesh.
//!
//! They wait in one local queue per realm and [`Side`], and are then copied into the backlogs that match. Until a side's
//! queues are empty, all messages for its nodes pass through them, which preserves their order.
//!
//! The nodes of a site must not wait for the uplink, but may all be new and unaware of further ones. Each therefore
//! *catches up* as soon as it is known: it gets copies of the queued messages, and bypasses the queues from then on.

mod replay;

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{Acquire, Release};

use macula_proto::{NodeId, Realm, wire};
use tokio::sync::watch;

use crate::boundary::Side;
use crate::names::{UNROUTED_QUEUE, UNROUTED_SCOPE_QUEUE};
use crate::store::{CAUGHT_UP_KEY, COMPARED_KEY, Destination, Ledger, Reader, ReaderId};

/// A node's progress in learning the subscriptions of its mesh.
pub(crate) struct Unrouted {
    /// For each side, whether its messages pass through the queues. Changed while the ledger is locked.
    is_active: [AtomicBool; 2],
    progress: watch::Sender<JoinProgress>,
    /// The realm of the node's scope. The other members may be just as new, so their tables say nothing about the mesh.
    scope_realm: Option<Realm>,
    is_volatile: bool,
}

#[derive(Default)]
struct JoinProgress {
    /// Whether this node has had the table of a peer that knows the mesh, in any run.
    is_informed: bool,
    /// The peers whose tables this node has. Only the first is listed unless it is learning.
    compared: Vec<NodeId>,
    /// The peers that were new themselves when this node met them.
    newcomers: Vec<NodeId>,
    /// Those of them that are known to be outside the scope.
    neighbours: Vec<NodeId>,
    /// The peers that have sent their tables, and were no longer new.
    established: Vec<NodeId>,
    /// Whether one of those belongs to this node's scope.
    knows_scope: bool,
    /// Whether the node has joined, and so knows the certificates and scopes by which subscriptions are matched.
    has_joined: bool,
    /// Whether a node that has started without seeds is in the middle of its first join.
    is_joining: bool,
    /// Whether a peer that supports durable subscriptions has been connected.
    has_peer: bool,
    has_seeds: bool,
}

/// A guard for the duration of a [late join](Unrouted::begin_join).
pub(crate) struct Joining<'a>(&'a Unrouted);

impl Unrouted {
    pub(crate) fn load(
        ledger: &Ledger,
        has_seeds: bool,
        scope_realm: Option<Realm>,
        is_volatile: bool,
    ) -> Self {
        let is_informed = ledger.has_metadata(COMPARED_KEY);
        let unrouted = Self {
            is_active: Side::ALL.map(|side| first_queue(ledger, side).is_some().into()),
            progress: watch::Sender::new(JoinProgress { is_informed, has_seeds, ..JoinProgress::default() }),
            scope_realm,
            is_volatile,
        };
        if has_seeds && is_new(ledger) {
            unrouted.activate();
        }
        unrouted
    }

    /// Starts keeping messages, if a node that has never had a peer's table begins to join a mesh.
    pub(crate) fn begin_join(&self, ledger: &Ledger) -> Option<Joining<'_>> {
        if self.is_active() || !is_new(ledger) || !self.progress.borrow().compared.is_empty() {
            return None;
        }
        self.on_peer();
        self.progress.send_modify(|progress| progress.is_joining = true);
        self.activate();
        Some(Joining(self))
    }

    fn activate(&self) {
        self.is_active[Side::Mesh as usize].store(true, Release);
        self.is_active[Side::Scope as usize].fetch_or(self.scope_realm.is_some(), Release);
    }

    pub(crate) fn is_active(&self) -> bool {
        Side::ALL.into_iter().any(|side| self.is_active_for(side))
    }

    pub(crate) fn is_uninformed(&self) -> bool {
        self.is_active() && !self.progress.borrow().is_informed
    }

    pub(crate) fn is_active_for(&self, side: Side) -> bool {
        self.is_active[side as usize].load(Acquire)
    }

    /// Waits until messages bypass the queues.
    pub(crate) async fn finished(&self) {
        self.wait_for(&|_| !self.is_active()).await;
    }

    /// Records a connection to a peer that supports durable subscriptions.
    pub(crate) fn on_peer(&self) {
        self.progress.send_modify(|progress| progress.has_peer = true);
    }

    /// Records that this node has all announcements of a peer.
    pub(crate) fn on_compared(&self, ledger: &mut Ledger, peer: NodeId) {
        self.progress.send_modify(|JoinProgress { compared, .. }| {
            if compared.is_empty() || (self.is_active() && !compared.contains(&peer)) {
                compared.push(peer);
            }
        });
        // Without a disk, publishers have to wait while the node is learning, which must not need the uplink.
        match self.scope_realm.as_ref().filter(|_| !self.is_volatile) {
            None => self.on_informed(ledger),
            // The queues show after a restart that the known subscriptions may not be all.
            Some(realm) => {
                for side in Side::ALL.into_iter().filter(|side| self.is_active_for(*side)) {
                    queue_of(ledger, realm, side);
                }
            }
        }
    }

    /// Records that this node has all announcements of a peer that knows the nodes of its own scope.
    pub(crate) fn on_established_peer(&self, peer: NodeId) {
        if self.is_active_for(Side::Scope) && !self.progress.borrow().established.contains(&peer) {
            self.progress.send_modify(|progress| progress.established.push(peer));
        }
    }

    /// Records that a peer does not know the subscriptions of its mesh either.
    pub(crate) fn on_new_peer(&self, peer: NodeId) {
        if self.is_uninformed() && !self.progress.borrow().newcomers.contains(&peer) {
            self.progress.send_modify(|progress| progress.newcomers.push(peer));
        }
    }

    /// Records the side of a peer whose table this node has.
    pub(crate) fn on_located(&self, ledger: &mut Ledger, peer: NodeId, side: Side) {
        // A neighbour may since have taken this node's table for that of the mesh.
        let is_newcomer =
            self.progress.borrow().newcomers.contains(&peer) || caught_up(ledger).contains(&peer);
        if side == Side::Mesh && !is_newcomer {
            return self.on_informed(ledger);
        }
        self.progress.send_modify(|progress| match side {
            Side::Scope => progress.knows_scope |= progress.established.contains(&peer),
            Side::Mesh if !progress.neighbours.contains(&peer) => progress.neighbours.push(peer),
            Side::Mesh => {}
        });
    }

    /// Waits until this node has tables without knowing whether one is from outside its scope, and returns their peers.
    pub(crate) async fn unconfirmed_sources(&self) -> Vec<NodeId> {
        self.wait_for(&|it| self.is_active() && !it.is_informed && !it.compared.is_empty()).await;
        self.progress.borrow().compared.clone()
    }

    pub(crate) fn on_informed(&self, ledger: &mut Ledger) {
        if self.is_active() && !ledger.has_metadata(COMPARED_KEY) {
            ledger.set_metadata(COMPARED_KEY, vec![1]);
            self.progress.send_modify(|progress| progress.is_informed = true);
            self.finish_if_empty(ledger);
        }
    }

    pub(crate) fn on_joined(&self, ledger: &Ledger) {
        self.progress.send_modify(|progress| progress.has_joined = true);
        self.finish_if_empty(ledger);
    }

    fn finish_if_empty(&self, ledger: &Ledger) {
        self.progress.send_modify(|progress| {
            for side in Side::ALL {
                if progress.knows(side) && first_queue(ledger, side).is_none() {
                    self.is_active[side as usize].store(false, Release);
                }
            }
        });
    }

    /// Returns a side whose queues can be emptied.
    fn due_side(&self, progress: &JoinProgress) -> Option<Side> {
        Side::ALL.into_iter().find(|side| self.is_active_for(*side) && progress.knows(*side))
    }

    async fn wait_for(&self, condition: &(dyn Fn(&JoinProgress) -> bool + Sync)) {
        // This type holds the sender.
        let _ = self.progress.subscribe().wait_for(condition).await;
    }
}

impl JoinProgress {
    /// Returns whether the node knows the subscriptions on one side.
    fn knows(&self, side: Side) -> bool {
        let is_first_member = self.has_seeds && !self.has_peer;
        let has_table = self.is_informed || (side == Side::Scope && self.knows_scope);
        self.has_joined && !self.is_joining && (has_table || is_first_member)
    }
}

impl Drop for Joining<'_> {
    fn drop(&mut self) {
        self.0.progress.send_modify(|progress| progress.is_joining = false);
    }
}

fn is_new(ledger: &Ledger) -> bool {
    // Older releases do not record the comparison.
    !ledger.has_metadata(COMPARED_KEY) && ledger.readers().all(|(_, reader)| reader.destination.is_local())
}

/// Returns the nodes that have caught up.
pub(crate) fn caught_up(ledger: &Ledger) -> Vec<NodeId> {
    let ids = ledger.metadata_at(CAUGHT_UP_KEY).chunks(size_of::<NodeId>());
    ids.filter_map(|id| NodeId::try_from(id).ok()).collect()
}

const fn queue_name(side: Side) -> &'static str {
    match side {
        Side::Scope => UNROUTED_SCOPE_QUEUE,
        Side::Mesh => UNROUTED_QUEUE,
    }
}

/// Returns whether a reader holds unrouted messages.
pub(crate) fn is_queue(reader: &Reader) -> bool {
    Side::ALL.into_iter().any(|side| is_queue_for(reader, side))
}

fn is_queue_for(Reader { destination, .. }: &Reader, side: Side) -> bool {
    let definition = &destination.definition;
    // A subscription with the same name has a pattern.
    destination.is_local() && definition.patterns.is_empty() && definition.name == queue_name(side)
}

/// Returns the queue of a realm and a side, and creates it if necessary.
pub(crate) fn queue_of(ledger: &mut Ledger, realm: &Realm, side: Side) -> ReaderId {
    let realm = realm.to_wire();
    if let Some((id, _)) =
        ledger.readers().find(|(_, it)| is_queue_for(it, side) && it.destination.realm == realm)
    {
        return id;
    }
    let name = queue_name(side).into();
    ledger.add_reader(Destination {
        subscription: rand::random::<u64>().max(1),
        realm,
        definition: wire::DurableDefinition { name, drops_oldest: Some(true), ..Default::default() },
        expiry_secs: ledger.limits().expiry.as_secs().max(1),
        is_unannounced: true,
        ..Destination::default()
    })
}

fn first_queue(ledger: &Ledger, side: Side) -> Option<(ReaderId, Realm)> {
    let (id, queue) = ledger.readers().find(|(_, reader)| is_queue_for(reader, side))?;
    Some((id, Realm::from_wire(&queue.destination.realm).unwrap_or_default()))
}
