//! Certificate gossip, which replicates every node's certificate and the authorities' statements to all
//! nodes, regardless of realm.
//!
//! ```text
//!   peers ◀── streams, handshakes ──▶ CertificateGossip ──▶ TrustStore ──▶ status(), admission rules
//!                                                               └──▶ NoticesFile
//! ```
//!
//! Each item is a signed [`Notice`], so it does not matter which peer forwards it. Nodes synchronize when
//! they connect and forward new notices immediately, so a change reaches all nodes within seconds. Section 16
//! of docs/PROTOCOL.md specifies the exchange.

mod authorities;
mod exchange;
mod file;
#[cfg(feature = "testing")]
pub(crate) mod fuzzing;
mod ignored;
mod metrics;
mod notice;
mod peers;
mod statement;
mod table;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use macula_proto::{Clock, NodeId, Realm, UnixMillis};
use macula_transport::{Authority, CertificateDer, Certified, Claims, TrustError};
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, watch};

pub(crate) use exchange::{Admission, NoticeExchange};
pub(crate) use file::NoticesFile;
pub(crate) use metrics::{NoticeMetrics, Refused};
pub(crate) use notice::{Notice, NoticeHash};
pub(crate) use statement::{Statement, fingerprint};
pub(crate) use table::{Base, Changes, Rules};

use super::Standing;
use super::succession::holds_key;
use peers::Peers;
use table::Table;

/// The certificates and authority statements known to this node. Clones share their state.
#[derive(Clone)]
pub(crate) struct Notices {
    shared: Arc<Shared>,
}

struct Shared {
    table: RwLock<Table>,
    peers: Mutex<Peers>,
    /// The table's status counter plus one, readable without the lock on the message path.
    generation: AtomicU64,
    changes: watch::Sender<Changes>,
    /// Wakes the gossip task when there is work.
    wake: Notify,
    metrics: NoticeMetrics,
    clock: Arc<dyn Clock>,
    file: Option<NoticesFile>,
}

impl Notices {
    /// Creates a store that trusts `anchors`, and loads the notices saved in `file`.
    pub(crate) fn new(
        base: Base,
        clock: Arc<dyn Clock>,
        file: Option<NoticesFile>,
    ) -> Result<Self, TrustError> {
        let mut table = Table::new(base)?;
        let now = clock.unix();
        for notice in file.iter().flat_map(NoticesFile::load) {
            // Notices from authorities that are no longer trusted are dropped.
            let _ = table.take(now, &notice);
        }
        let changes = table.changes();
        let shared = Shared {
            table: RwLock::new(table),
            peers: Mutex::default(),
            generation: AtomicU64::new(changes.standings + 1),
            changes: watch::Sender::new(changes),
            wake: Notify::new(),
            metrics: NoticeMetrics::default(),
            clock,
            file,
        };
        Ok(Self { shared: Arc::new(shared) })
    }

    /// Returns a node's certification status.
    pub(crate) fn standing(&self, id: &NodeId) -> Standing {
        self.shared.table.read().standing(id)
    }

    /// Returns whether a node's status and certificate permit it to be in `realm`.
    pub(crate) fn may_be_in(&self, id: &NodeId, realm: &Realm) -> bool {
        match self.standing(id) {
            Standing::Member(claims) => claims.is_in(realm),
            Standing::Revoked => false,
            Standing::Open | Standing::Unknown => true,
        }
    }

    /// Returns a counter that changes whenever any [`status`](Self::status) may have changed.
    pub(crate) fn generation(&self) -> u64 {
        self.shared.generation.load(Ordering::Acquire)
    }

    /// Subscribes to changes.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Changes> {
        self.shared.changes.subscribe()
    }

    /// Replaces the trust anchors and verifies all notices again.
    pub(crate) fn believe(&self, base: Base) -> Result<(), TrustError> {
        let now = self.shared.clock.unix();
        self.change(|table| table.set_base(now, base))
    }

    /// Stores a local notice and queues it for all peers.
    pub(crate) fn announce(&self, notice: &Notice) -> Result<(), Refused> {
        self.take(None, notice).map(drop)
    }

    /// Signs a statement and announces it. Its date is `now`, or later if it has to supersede a statement with a later date.
    pub(crate) fn state(
        &self,
        authority: &Authority,
        now: UnixMillis,
        statement: &Statement,
    ) -> Result<(), Refused> {
        let at = self.shared.table.read().date(now, &authority.id(), statement);
        self.announce(&Notice::statement(authority.secret(), at, statement)?)
    }

    /// Returns whether a node's certificate permits membership. Once an authority has closed the mesh, every
    /// member's certificate must be known.
    pub(crate) fn vouches_for(&self, id: &NodeId) -> bool {
        self.shared.table.read().vouches_for(id)
    }

    /// Returns the certificates of the trusted authorities, oldest first.
    pub(crate) fn authorities(&self) -> Vec<CertificateDer<'static>> {
        self.shared.table.read().authorities()
    }

    /// Verifies a chain, and returns its contents if it is currently valid and not revoked.
    pub(crate) fn certified(&self, chain: &[CertificateDer<'_>]) -> Option<Certified> {
        self.shared.table.read().certified(chain)
    }

    /// Returns whether this node admits only certified nodes.
    pub(crate) fn is_closed(&self) -> bool {
        self.shared.table.read().is_closed()
    }

    /// Returns whether an authority has announced that the mesh is closed, as opposed to only the local
    /// files.
    pub(crate) fn is_closed_by_word(&self) -> bool {
        self.shared.table.read().is_closed_by_word()
    }

    /// Returns the date of a node's revocation. Only certificates issued later are valid.
    pub(crate) fn revoked_until(&self, id: &NodeId) -> Option<UnixMillis> {
        self.shared.table.read().revoked_until(id)
    }

    /// Returns the start date of a node's newest known certificate.
    pub(crate) fn issued(&self, id: &NodeId) -> Option<UnixMillis> {
        self.shared.table.read().issued(id)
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
    pub(crate) fn is_over(&self, authority: &NodeId) -> bool {
        self.shared.table.read().is_over(authority)
    }

    /// Returns the earliest compromise date among the authorities that are not retired yet.
    pub(crate) fn compromised_since(&self) -> Option<UnixMillis> {
        self.shared.table.read().compromised_since()
    }

    /// Returns the revoked nodes that have no newer certificate.
    pub(crate) fn revoked(&self) -> BTreeSet<NodeId> {
        self.shared.table.read().rules().barred
    }

    /// Returns the certified nodes and their claims.
    pub(crate) fn members(&self) -> Vec<(NodeId, Arc<Claims>)> {
        self.shared.table.read().members()
    }

    /// Returns the members that hold the authority's key.
    pub(crate) fn key_holders(&self) -> Vec<NodeId> {
        self.members().into_iter().filter(|(_, claims)| holds_key(claims)).map(|(id, _)| id).collect()
    }

    /// Returns a node's newest known certificate, with any intermediates.
    pub(crate) fn chain(&self, id: &NodeId) -> Option<Vec<CertificateDer<'static>>> {
        self.shared.table.read().chain(id)
    }

    /// Returns the gossip metrics.
    pub(crate) fn metrics(&self) -> &NoticeMetrics {
        &self.shared.metrics
    }

    /// Stores a notice and, if it is new, queues it for the other peers. Returns whether it was new.
    fn take(&self, from: Option<NodeId>, notice: &Notice) -> Result<bool, Refused> {
        let shared = &self.shared;
        let now = self.shared.clock.now();
        if let Some(from) = &from {
            shared.peers.lock().knows(from, notice);
        }
        let unix = shared.clock.unix();
        let taken = self.change(|table| table.take(unix, notice));
        if let Ok(true) = taken {
            shared.metrics.taken.inc();
            shared.peers.lock().tell(now, notice, from);
            shared.wake.notify_one();
        }
        taken
    }

    /// Returns whether there is no trusted authority, in which case all notices are rejected.
    pub(crate) fn is_blind(&self) -> bool {
        self.shared.table.read().is_blind()
    }

    /// Modifies the table and notifies subscribers.
    fn change<R>(&self, act: impl FnOnce(&mut Table) -> R) -> R {
        let shared = &self.shared;
        let mut table = shared.table.write();
        let before = table.changes();
        let was_blind = table.is_blind();
        let result = act(&mut table);
        let after = table.changes();
        shared.generation.store(after.standings + 1, Ordering::Release);
        shared.metrics.known.set(table.len() as i64);
        if after.authorities != before.authorities {
            shared.peers.lock().compare_with_all(shared.clock.now(), was_blind);
        }
        drop(table);
        if after != before {
            shared.changes.send_replace(after);
            shared.wake.notify_one();
        }
        result
    }
}

impl std::fmt::Debug for Notices {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Notices({} known)", self.shared.table.read().len())
    }
}
