//! Certificate gossip, which replicates every node's certificate and the authorities' statements to all
//! nodes, regardless of realm. Only the [segments](TrustStore::segment_of) of a fleet do not get each other's certificates.
//!
//! ```text
//!   peers ◀── streams, handshakes ──▶ CertificateGossip ──▶ TrustStore ──▶ status(), admission rules
//!                                                               └──▶ GossipFile
//! ```
//!
//! Each item is a signed [`Notice`], so it does not matter which peer forwards it. Nodes synchronize when
//! they connect and forward new notices immediately, so a change reaches all nodes within seconds. Section 16
//! of docs/internals/protocol.md specifies the exchange.

mod authorities;
mod exchange;
mod file;
#[cfg(feature = "testing")]
pub(crate) mod fuzzing;
mod metrics;
mod notice;
mod rejection_cache;
mod scheduler;
mod segments;
mod statement;
mod table;
mod urgency;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use macula_proto::{Clock, NodeId, Realm, UnixMillis};
use macula_transport::tasks::spawn_blocking;
use macula_transport::{Authority, CertificateDer, Certified, Claims, TrustError};
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, watch};

pub use exchange::{Admission, CertificateGossip};
pub use file::GossipFile;
pub use metrics::{NoticeError, NoticeMetrics};
pub use notice::Notice;
pub use segments::SegmentChange;
pub use statement::{Fingerprint, Statement, fingerprint};
pub use table::{AdmissionRules, Changes, TrustAnchors};

#[deprecated(since = "0.2.0", note = "use `GossipFile`")]
#[doc(hidden)]
pub type NoticesFile = GossipFile;

use crate::certificates::holds_key;
use crate::policy::Policy;
use crate::unsaved::SaveStatus;
use crate::{MeshError, NodeStatus, StatusSource};
use notice::NoticeHash;
use scheduler::Scheduler;
use table::Table;

/// The certificates and authority statements known to this node. Clones share their state.
#[derive(Clone)]
pub struct TrustStore {
    shared: Arc<Shared>,
}

struct Shared {
    table: RwLock<Table>,
    scheduler: Mutex<Scheduler>,
    /// The table's count of status changes plus one. Access checks read it without locking the table.
    generation: AtomicU64,
    changes: watch::Sender<Changes>,
    /// Wakes the gossip task when there is work.
    wake: Notify,
    metrics: NoticeMetrics,
    clock: Arc<dyn Clock>,
    file: Option<GossipFile>,
    /// Held while the file is written, so that an older table cannot replace a newer one.
    saving: Mutex<()>,
    last_save: SaveStatus,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum SaveMode {
    /// Uses the file's journal if possible.
    Append,
    /// Leaves no journal, which earlier releases would ignore.
    Replace,
}

impl TrustStore {
    /// Creates a store that trusts `anchors`, and loads the notices saved in `file`.
    ///
    /// # Errors
    /// Fails if the anchors are invalid, or if both the file and its copy are unusable, because the node would admit
    /// revoked nodes again.
    pub fn new(
        anchors: TrustAnchors,
        clock: Arc<dyn Clock>,
        file: Option<GossipFile>,
    ) -> Result<Self, TrustError> {
        let mut table = Table::new(anchors)?;
        let now = clock.unix();
        let saved = file.as_ref().filter(|_| !table.has_no_authority()).map(GossipFile::load).transpose()?;
        for notice in saved.unwrap_or_default() {
            // Notices from authorities that are no longer trusted are dropped.
            let _ = table.accept(now, &notice);
        }
        let changes = table.changes();
        let shared = Shared {
            table: RwLock::new(table),
            scheduler: Mutex::default(),
            generation: AtomicU64::new(changes.statuses + 1),
            changes: watch::Sender::new(changes),
            wake: Notify::new(),
            metrics: NoticeMetrics::default(),
            clock,
            file,
            saving: Mutex::default(),
            last_save: SaveStatus::new("the mesh's revocations and certificates"),
        };
        Ok(Self { shared: Arc::new(shared) })
    }

    /// Writes the notices to the file now, instead of shortly after each change. Blocks on disk I/O.
    ///
    /// # Errors
    /// The system's error if the file cannot be written.
    pub fn save(&self) -> std::io::Result<()> {
        self.write(SaveMode::Replace)
    }

    /// Like [`save`](Self::save), without blocking.
    ///
    /// # Errors
    /// [`MeshError::Unsaved`] if the file cannot be written. [`CertificateGossip::run`] keeps trying.
    pub async fn flush(&self) -> Result<(), MeshError> {
        self.write_in_background(SaveMode::Replace).await;
        self.save_failure().map_or(Ok(()), |cause| Err(MeshError::Unsaved(cause)))
    }

    async fn write_in_background(&self, mode: SaveMode) {
        if self.shared.file.is_some() {
            let store = self.clone();
            let _ = spawn_blocking(move || store.write(mode)).await;
        }
    }

    fn write(&self, mode: SaveMode) -> std::io::Result<()> {
        let Some(file) = &self.shared.file else { return Ok(()) };
        let _saving = self.shared.saving.lock();
        let additions = self.shared.table.write().take_additions();
        if mode == SaveMode::Append && additions.is_some_and(|additions| file.append(&additions)) {
            return Ok(());
        }
        let notices: Vec<Notice> = self.shared.table.read().in_order().cloned().collect();
        let outcome = file.save(&notices);
        self.shared.last_save.record(&outcome);
        outcome
    }

    /// Returns the reason why notices that are in force are not on disk yet. [`CertificateGossip::run`] keeps trying.
    pub fn save_failure(&self) -> Option<String> {
        self.shared.last_save.failure()
    }

    /// Returns a node's certification status.
    pub fn status(&self, id: &NodeId) -> NodeStatus {
        self.shared.table.read().status(id)
    }

    /// Returns whether a node's status and certificate permit it to be in `realm`.
    pub fn may_be_in(&self, id: &NodeId, realm: &Realm) -> bool {
        match self.status(id) {
            NodeStatus::Member(claims) => claims.is_in(realm),
            NodeStatus::Revoked => false,
            NodeStatus::Open | NodeStatus::Unknown => true,
        }
    }

    /// Returns a counter that changes whenever any [`status`](Self::status) may have changed.
    pub(crate) fn generation(&self) -> u64 {
        self.shared.generation.load(Ordering::Acquire)
    }

    /// Subscribes to changes.
    pub fn subscribe(&self) -> watch::Receiver<Changes> {
        self.shared.changes.subscribe()
    }

    /// Replaces the trust anchors and verifies all notices again.
    pub fn set_anchors(&self, anchors: TrustAnchors) -> Result<(), TrustError> {
        let now = self.shared.clock.unix();
        self.change(|table| table.set_anchors(now, anchors))
    }

    /// Stores a local notice and queues it for all peers.
    pub fn announce(&self, notice: &Notice) -> Result<(), NoticeError> {
        self.accept(None, notice).map(drop)
    }

    /// Signs a statement and announces it. It is dated `now`, or later if that is needed to supersede an
    /// existing statement.
    pub(crate) fn announce_statement(
        &self,
        authority: &Authority,
        now: UnixMillis,
        statement: &Statement,
    ) -> Result<(), NoticeError> {
        // Revoking a retired node again must not bring it back into the list of sites.
        if let Statement::Revoked { node, is_lifted: false } = statement
            && self.is_retired(node)
        {
            return self.announce_retirement(authority, now, *node);
        }
        let at = self.shared.table.read().date(now, &authority.id(), statement);
        self.announce(&Notice::statement(authority.secret(), at, statement)?)
    }

    /// Like [`announce_statement`](Self::announce_statement), for a revocation that also retires `node`.
    pub(crate) fn announce_retirement(
        &self,
        authority: &Authority,
        now: UnixMillis,
        node: NodeId,
    ) -> Result<(), NoticeError> {
        let revocation = Statement::Revoked { node, is_lifted: false };
        let at = self.shared.table.read().date(now, &authority.id(), &revocation);
        self.announce(&Notice::retirement(authority.secret(), at, node)?)
    }

    /// Returns whether a node is retired: revoked, and no longer in the list of sites.
    pub fn is_retired(&self, id: &NodeId) -> bool {
        self.shared.table.read().is_retired(id)
    }

    /// Returns the nodes whose certificate is known, including expired and revoked ones, unless they are retired.
    pub fn enrolled(&self) -> Vec<NodeId> {
        self.shared.table.read().enrolled()
    }

    /// Returns whether the node's certificate is known or not required. A certificate is required once an
    /// authority has closed the mesh.
    pub fn vouches_for(&self, id: &NodeId) -> bool {
        self.shared.table.read().vouches_for(id)
    }

    /// Returns the certificates of the trusted authorities, oldest first.
    pub fn authorities(&self) -> Vec<CertificateDer<'static>> {
        self.shared.table.read().authorities()
    }

    /// Verifies a chain, and returns its contents if it is currently valid and not revoked.
    pub fn certified(&self, chain: &[CertificateDer<'_>]) -> Option<Certified> {
        self.shared.table.read().certified(chain)
    }

    /// Returns whether this node admits only certified nodes.
    pub fn is_closed(&self) -> bool {
        self.shared.table.read().is_closed()
    }

    /// Returns whether an authority has announced that the mesh is closed. Unlike `is_closed`, this ignores
    /// the local configuration.
    pub fn is_closed_by_authority(&self) -> bool {
        self.shared.table.read().is_closed_by_authority()
    }

    /// Returns the date of a node's revocation. Only certificates issued later are valid.
    pub(crate) fn revoked_until(&self, id: &NodeId) -> Option<UnixMillis> {
        self.shared.table.read().revoked_until(id)
    }

    /// Returns the start date of a node's newest known certificate.
    pub(crate) fn issued(&self, id: &NodeId) -> Option<UnixMillis> {
        self.shared.table.read().issued(id)
    }

    /// Returns the expiry date of a node's newest known certificate.
    pub fn expires(&self, id: &NodeId) -> Option<UnixMillis> {
        self.shared.table.read().expires(id)
    }

    /// Returns the scope in a node's newest known certificate, even if that is revoked.
    pub fn certified_scope(&self, id: &NodeId) -> Option<String> {
        self.shared.table.read().scope_of(id).map(String::from)
    }

    /// Returns the [names](crate::policy::site_names) in a node's newest known certificate, even if that is revoked.
    pub fn site_names(&self, id: &NodeId) -> Vec<String> {
        let claims = self.shared.table.read().claims_of(id).unwrap_or_default();
        crate::policy::site_names(&claims.roles).map(String::from).collect()
    }

    /// Returns the nodes of the renamed sites with their claims, unless they are retired.
    pub fn renamed(&self) -> Vec<(NodeId, Arc<Claims>)> {
        self.shared.table.read().renamed()
    }

    /// Returns whether a node's certificate says that it holds the authority's key.
    pub fn is_key_holder(&self, id: &NodeId) -> bool {
        matches!(self.status(id), NodeStatus::Member(claims) if holds_key(&claims))
    }

    /// Returns a node's newest known certificate, with the claims that a renewal may carry over.
    pub(crate) fn renewable(&self, id: &NodeId) -> Option<Certified> {
        self.shared.table.read().renewable(id)
    }

    /// Returns the current realm key number and when it was introduced.
    pub(crate) fn realm_keys(&self) -> (u64, UnixMillis) {
        self.shared.table.read().realm_keys()
    }

    /// Returns whether a key belongs to a retired or compromised authority.
    pub(crate) fn is_distrusted(&self, authority: &NodeId) -> bool {
        self.shared.table.read().is_distrusted(authority)
    }

    /// Returns the earliest compromise date among the authorities that are not retired yet.
    pub(crate) fn compromised_since(&self) -> Option<UnixMillis> {
        self.shared.table.read().compromised_since()
    }

    /// Returns the revoked nodes that have no newer certificate.
    pub fn revoked(&self) -> BTreeSet<NodeId> {
        self.shared.table.read().rules().barred
    }

    /// Returns the certified nodes and their claims.
    pub fn members(&self) -> Vec<(NodeId, Arc<Claims>)> {
        self.shared.table.read().members()
    }

    /// Returns the members that hold the authority's key.
    pub fn key_holders(&self) -> Vec<NodeId> {
        self.members().into_iter().filter(|(_, claims)| holds_key(claims)).map(|(id, _)| id).collect()
    }

    /// Returns a node's newest known certificate, with any intermediates.
    pub(crate) fn chain(&self, id: &NodeId) -> Option<Vec<CertificateDer<'static>>> {
        self.shared.table.read().chain(id)
    }

    /// Returns the name of a node's segment, which is its scope. Nodes in different segments need not know of each other.
    ///
    /// A node has one if a fleet ticket has admitted it, if the [policy](Self::set_policy) lets it address no other site, and
    /// if it is not [exempt](Self::set_exempt).
    pub fn segment_of(&self, id: &NodeId) -> Option<String> {
        self.shared.table.read().segment_of(id).map(String::from)
    }

    /// Returns the segment that this node has while it is private. Without a policy, one that confines it is assumed.
    pub fn expected_segment(&self) -> Option<String> {
        self.shared.table.read().expected_segment().map(String::from)
    }

    /// Returns whether two nodes are in different [segments](Self::segment_of).
    pub fn is_hidden_from(&self, id: &NodeId, peer: &NodeId) -> bool {
        self.shared.table.read().is_hidden_from(id, peer)
    }

    /// Returns a counter that increases whenever a node has left its segment.
    pub fn segment_generation(&self) -> u64 {
        self.shared.table.read().segments.generation
    }

    /// Returns what this node would lack if the policy that it has received from `sender` took effect now.
    pub fn preview_policy(&self, policy: Option<&Policy>, sender: &NodeId) -> SegmentChange {
        self.shared.table.read().preview_policy(policy, sender)
    }

    /// Sets the deployed policy that is in force, on which the segments depend.
    pub fn set_policy(&self, policy: Option<&Policy>) {
        self.change(|table| table.set_policy(policy));
    }

    /// Records whether a live member has no segment, because other sites can dial it or because it claims none.
    pub fn set_exempt(&self, id: NodeId, is_exempt: bool) {
        self.change(|table| table.set_exempt(id, is_exempt));
    }

    /// Records whether this node enforces the deployed policy. Otherwise it [expects](Self::expected_segment) no segment.
    pub fn set_follows_deployment(&self, follows: bool) {
        self.shared.table.write().segments.ignores_deployment = !follows;
    }

    /// Returns whether this node expects no segment, although its certificate suggests one to other nodes.
    pub fn declines_segment(&self) -> bool {
        let table = self.shared.table.read();
        table.segments.ignores_deployment && table.certified_segment().is_some()
    }

    /// Returns the gossip metrics.
    pub fn metrics(&self) -> &NoticeMetrics {
        &self.shared.metrics
    }

    /// Records the certificate that a peer or this node presents, if it is from this mesh.
    pub(crate) fn learn(&self, from: Option<NodeId>, chain: impl FnOnce() -> Vec<CertificateDer<'static>>) {
        if self.has_no_authority() {
            return;
        }
        // Nodes without a mesh certificate present a self-signed one, which the table rejects.
        let chain = self.shared.table.read().minimal_chain(&chain());
        let taken = Notice::certificate(&chain).and_then(|notice| self.accept(from, &notice));
        if let Err(refused) = taken {
            tracing::trace!(peer = ?from, %refused, "the presented certificate is not from this mesh");
        }
    }

    /// Stores a notice and, if it is new, queues it for the other peers. Returns whether it was new.
    fn accept(&self, from: Option<NodeId>, notice: &Notice) -> Result<bool, NoticeError> {
        let shared = &self.shared;
        let now = self.shared.clock.now();
        if let Some(from) = &from {
            shared.scheduler.lock().knows(from, notice);
        }
        let unix = shared.clock.unix();
        let taken = self.change(|table| table.accept(unix, notice));
        if let Ok(true) = taken {
            shared.metrics.taken.inc();
            let subject = notice.certified_node();
            let table = shared.table.read();
            let needs_it = |peer: &NodeId| {
                Some(*peer) != from && subject.is_none_or(|id| !table.is_hidden_from(&id, peer))
            };
            shared.scheduler.lock().push(now, notice, needs_it);
            shared.wake.notify_one();
        }
        taken
    }

    /// Returns whether there is no trusted authority, in which case all notices are rejected.
    pub fn has_no_authority(&self) -> bool {
        self.shared.table.read().has_no_authority()
    }

    /// Modifies the table and notifies subscribers.
    fn change<R>(&self, act: impl FnOnce(&mut Table) -> R) -> R {
        let shared = &self.shared;
        let mut table = shared.table.write();
        let before = table.changes();
        let had_no_authority = table.has_no_authority();
        let segments = table.segments.generation;
        let result = act(&mut table);
        let after = table.changes();
        shared.generation.store(after.statuses + 1, Ordering::Release);
        shared.metrics.known.set(table.len() as i64);
        if after.authorities != before.authorities || table.segments.generation != segments {
            shared.scheduler.lock().sync_with_all(shared.clock.now(), had_no_authority);
            shared.wake.notify_one();
        }
        drop(table);
        if after != before {
            shared.changes.send_replace(after);
            shared.wake.notify_one();
        }
        result
    }
}

impl StatusSource for TrustStore {
    fn status(&self, id: &NodeId) -> NodeStatus {
        Self::status(self, id)
    }

    fn generation(&self) -> u64 {
        Self::generation(self)
    }

    fn is_closed(&self) -> bool {
        Self::is_closed(self)
    }

    fn may_be_hidden(&self, id: &NodeId) -> bool {
        let table = self.shared.table.read();
        table.local_segment().is_some() && table.status(id) == NodeStatus::Unknown
    }

    fn authority(&self) -> Option<Fingerprint> {
        self.authorities().last().filter(|_| self.is_closed_by_authority()).map(fingerprint)
    }

    fn has_had(&self, authority: &Fingerprint) -> bool {
        self.shared.table.read().has_had(authority)
    }
}

impl std::fmt::Debug for TrustStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "TrustStore({} notices)", self.shared.table.read().len())
    }
}
