//! Keeps the messages of a new node until it knows the durable subscriptions of its mesh.
//!
//! They wait in one local queue per realm and [`Side`], and are then copied into the backlogs that match. Until a side's
//! queues are empty, all messages for its nodes pass through them, which preserves their order.
//!
//! The nodes of a site must not wait for the uplink, but may all be new and unaware of further ones. Each therefore
//! *catches up* as soon as it is known: it gets copies of the queued messages, and bypasses the queues from then on.

mod assessment;
mod replay;

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{Acquire, Release};

use macula_proto::{NodeId, Realm, wire};
use tokio::sync::watch;

use self::assessment::UNCERTAINTY_MAX;
pub use self::assessment::{JoinView, TableSources};
use crate::boundary::Side;
use crate::config::DurableConfig;
use crate::names::{UNROUTED_QUEUE, UNROUTED_SCOPE_QUEUE};
use crate::store::{CAUGHT_UP_KEY, COMPARED_KEY, Destination, Ledger, Reader, ReaderId};

/// A node's progress in learning the subscriptions of its mesh.
pub(crate) struct Unrouted {
    /// For each side, whether its messages pass through the queues. Changed while the ledger is locked.
    is_active: [AtomicBool; 2],
    progress: watch::Sender<JoinProgress>,
    /// A realm of the node, which is that of its scope if it has one.
    realm: Realm,
    has_scope: bool,
    is_volatile: bool,
}

#[derive(Default)]
struct JoinProgress {
    /// Whether this node has joined or founded a mesh, and had its subscriptions, in any run.
    is_informed: bool,
    /// The result of the last [`assessment`].
    uncertainty: u32,
    /// Only the first is listed unless the node is learning.
    sources: TableSources,
    /// The members that are known to be outside the scope.
    outside: Vec<NodeId>,
    /// Whether the node has the subscriptions of its scope.
    knows_scope: bool,
    /// Whether the node has joined, and so knows the certificates and scopes by which subscriptions are matched.
    has_joined: bool,
    /// Whether a node that has started without seeds is in the middle of its first join.
    is_joining: bool,
    /// Whether the node may be its own seed, and has not met a peer that supports durable subscriptions.
    may_be_first: bool,
}

/// A guard for the duration of a [late join](Unrouted::begin_join).
pub(crate) struct Joining<'a>(&'a Unrouted);

impl Unrouted {
    pub(crate) fn load(ledger: &Ledger, config: &DurableConfig, is_volatile: bool) -> Self {
        let has_scope = config.scope.is_some();
        let realm = config.scope.as_ref().map(|scope| scope.realm()).or(config.realms.iter().next());
        let unrouted = Self {
            is_active: Side::ALL.map(|side| first_queue(ledger, side).is_some().into()),
            progress: watch::Sender::new(JoinProgress {
                is_informed: ledger.has_metadata(COMPARED_KEY),
                uncertainty: UNCERTAINTY_MAX,
                may_be_first: config.has_seeds && (is_volatile || !has_scope),
                ..JoinProgress::default()
            }),
            realm: realm.cloned().unwrap_or_default(),
            has_scope,
            is_volatile,
        };
        if config.has_seeds && is_new(ledger) {
            unrouted.activate();
        }
        unrouted
    }

    /// Starts keeping messages, if a node that has never had a peer's table begins to join a mesh.
    pub(crate) fn begin_join(&self, ledger: &Ledger) -> Option<Joining<'_>> {
        if self.is_active() || !is_new(ledger) || !self.progress.borrow().sources.0.is_empty() {
            return None;
        }
        self.on_peer();
        self.progress.send_modify(|progress| progress.is_joining = true);
        self.activate();
        Some(Joining(self))
    }

    fn activate(&self) {
        self.is_active[Side::Mesh as usize].store(true, Release);
        self.is_active[Side::Scope as usize].fetch_or(self.has_scope, Release);
    }

    pub(crate) fn is_active(&self) -> bool {
        Side::ALL.into_iter().any(|side| self.is_active_for(side))
    }

    /// Returns the uncertainty that this node states in a comparison.
    pub(crate) fn uncertainty(&self) -> u32 {
        let progress = self.progress.borrow();
        if self.is_active() && !progress.is_informed { progress.uncertainty } else { 0 }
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
        self.progress.send_modify(|progress| progress.may_be_first = false);
    }

    /// Records that this node has all announcements of a peer.
    pub(crate) fn on_compared(&self, peer: NodeId, uncertainty: u32) {
        if self.is_active() || self.progress.borrow().sources.0.is_empty() {
            self.progress.send_modify(|progress| progress.sources.insert(peer, uncertainty));
        }
    }

    /// Creates the queues of a node that is about to store a peer's announcements. They show after a restart that the known
    /// subscriptions may not be all.
    pub(crate) fn persist(&self, ledger: &mut Ledger) {
        for side in Side::ALL.into_iter().filter(|side| self.is_active_for(*side) && !self.is_volatile) {
            queue_of(ledger, &self.realm, side);
        }
    }

    /// Waits until a new node needs an assessment of sources that differ from `previous`.
    pub(crate) async fn sources(&self, previous: Option<&TableSources>) -> TableSources {
        let is_due = |it: &JoinProgress| {
            let has_begun = it.has_joined || !it.sources.0.is_empty();
            self.is_active() && !it.is_informed && has_begun && previous != Some(&it.sources)
        };
        self.wait_for(&is_due).await;
        self.progress.borrow().sources.clone()
    }

    /// Applies an [`assessment`], and returns whether peers need to learn its result.
    pub(crate) fn assess(
        &self,
        ledger: &mut Ledger,
        me: NodeId,
        sources: &TableSources,
        view: JoinView,
    ) -> bool {
        if !self.is_active() || ledger.has_metadata(COMPARED_KEY) {
            return false;
        }
        let before = self.uncertainty();
        let uncertainty = sources.uncertainty(me, &view);
        // Without a disk, publishers have to wait while the node is learning, which must not need the uplink.
        let founds = (view.may_found || self.is_volatile) && !sources.0.is_empty();
        let is_informed = uncertainty == 0 || founds;
        if is_informed {
            ledger.set_metadata(COMPARED_KEY, vec![1]);
        }
        self.progress.send_modify(|progress| {
            progress.is_informed = is_informed;
            progress.uncertainty = uncertainty;
            progress.knows_scope |= sources.cover_scope(&view);
            progress.outside = view.outside;
        });
        self.finish_if_empty(ledger);
        self.uncertainty() != before && self.progress.borrow().sources.has_new_node()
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
        let has_table = self.is_informed || (side == Side::Scope && self.knows_scope);
        self.has_joined && !self.is_joining && (has_table || self.may_be_first)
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

pub(crate) fn is_queue_for(Reader { destination, .. }: &Reader, side: Side) -> bool {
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
