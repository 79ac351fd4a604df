//! What every node of a mesh should know, whatever its realms: each node's certificate, and what authorities say. It reaches all
//! nodes within seconds, and is on their disks.
//!
//! ```text
//!   peers ── streams, handshakes ──▶ NoticeExchange ──▶ Notices ──▶ standing(), rules()
//!     ▲                                  │               Table (pure)
//!     └────── what is new to them ───────┘               └──▶ NoticesFile
//! ```
//!
//! Notices prove themselves, so it does not matter who passes them on. Nodes compare what they have when they connect, and pass on
//! what is new at once. docs/PROTOCOL.md has the exchange, section 16.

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

/// What this node knows of certificates and revocations. Cheap to clone; all clones are the same.
#[derive(Clone)]
pub(crate) struct Notices {
    shared: Arc<Shared>,
}

struct Shared {
    table: RwLock<Table>,
    peers: Mutex<Peers>,
    /// As in the table, for readers on the way of each message; from 1 on.
    generation: AtomicU64,
    changes: watch::Sender<Changes>,
    /// There is something to tell or to compare.
    wake: Notify,
    metrics: NoticeMetrics,
    clock: Arc<dyn Clock>,
    file: Option<NoticesFile>,
}

impl Notices {
    /// Starts with what the last run knew.
    pub(crate) fn new(
        base: Base,
        clock: Arc<dyn Clock>,
        file: Option<NoticesFile>,
    ) -> Result<Self, TrustError> {
        let mut table = Table::new(base)?;
        let now = clock.unix();
        for notice in file.iter().flat_map(NoticesFile::load) {
            // The authority of some may no longer be trusted.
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

    /// What a node is to this one.
    pub(crate) fn standing(&self, id: &NodeId) -> Standing {
        self.shared.table.read().standing(id)
    }

    /// Whether a node may be in a realm, as far as its certificate goes.
    #[cfg_attr(not(feature = "coordination"), expect(dead_code, reason = "only coordination asks for it"))]
    pub(crate) fn may_be_in(&self, id: &NodeId, realm: &Realm) -> bool {
        match self.standing(id) {
            Standing::Member(claims) => claims.is_in(realm),
            Standing::Revoked => false,
            Standing::Open | Standing::Unknown => true,
        }
    }

    /// Changes whenever some [`standing`](Self::standing) may have changed.
    pub(crate) fn generation(&self) -> u64 {
        self.shared.generation.load(Ordering::Acquire)
    }

    /// Tells of changes.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Changes> {
        self.shared.changes.subscribe()
    }

    /// Believes these authorities from now on, and those that they name. The transport follows.
    pub(crate) fn believe(&self, base: Base) -> Result<(), TrustError> {
        let now = self.shared.clock.unix();
        self.change(|table| table.set_base(now, base))
    }

    /// Tells all nodes something new: this node's certificate, or what its authority says.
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

    /// Whether a node may be a member as far as its certificate goes. Where an authority has closed the mesh, all nodes have one, and tell
    /// each other.
    pub(crate) fn vouches_for(&self, id: &NodeId) -> bool {
        self.shared.table.read().vouches_for(id)
    }

    /// The authorities that are believed.
    pub(crate) fn authorities(&self) -> Vec<CertificateDer<'static>> {
        self.shared.table.read().authorities()
    }

    /// What an authority says with a certificate that is good today.
    pub(crate) fn certified(&self, chain: &[CertificateDer<'_>]) -> Option<Certified> {
        self.shared.table.read().certified(chain)
    }

    /// Whether this node lets in only those that have a certificate.
    pub(crate) fn is_closed(&self) -> bool {
        self.shared.table.read().is_closed()
    }

    /// Whether an authority has said so, and not this node's files alone.
    pub(crate) fn is_closed_by_word(&self) -> bool {
        self.shared.table.read().is_closed_by_word()
    }

    /// The time up to which a node's certificates are worth nothing: a new one has to be younger.
    pub(crate) fn revoked_until(&self, id: &NodeId) -> Option<UnixMillis> {
        self.shared.table.read().revoked_until(id)
    }

    /// When the newest known certificate of a node was issued.
    pub(crate) fn issued(&self, id: &NodeId) -> Option<UnixMillis> {
        self.shared.table.read().issued(id)
    }

    /// A node's newest known certificate, as it may be renewed.
    pub(crate) fn renewable(&self, id: &NodeId) -> Option<Certified> {
        self.shared.table.read().renewable(id)
    }

    /// The number of the keys with which members of a realm seal, and since when.
    pub(crate) fn realm_keys(&self) -> (u64, UnixMillis) {
        self.shared.table.read().realm_keys()
    }

    /// Whether nothing new counts that an authority's key signs.
    pub(crate) fn is_over(&self, authority: &NodeId) -> bool {
        self.shared.table.read().is_over(authority)
    }

    /// Since when others may have the key of an authority that is believed.
    pub(crate) fn compromised_since(&self) -> Option<UnixMillis> {
        self.shared.table.read().compromised_since()
    }

    /// Nodes that are revoked, and have no newer certificate.
    pub(crate) fn revoked(&self) -> BTreeSet<NodeId> {
        self.shared.table.read().rules().barred
    }

    /// The nodes that have a certificate which counts, and what it says of them.
    pub(crate) fn members(&self) -> Vec<(NodeId, Arc<Claims>)> {
        self.shared.table.read().members()
    }

    /// Returns the members that hold the authority's key.
    pub(crate) fn key_holders(&self) -> Vec<NodeId> {
        self.members().into_iter().filter(|(_, claims)| holds_key(claims)).map(|(id, _)| id).collect()
    }

    /// The newest known certificate of a node, with those between it and its authority.
    pub(crate) fn chain(&self, id: &NodeId) -> Option<Vec<CertificateDer<'static>>> {
        self.shared.table.read().chain(id)
    }

    pub(crate) fn metrics(&self) -> &NoticeMetrics {
        &self.shared.metrics
    }

    /// Takes a notice in, and passes it on if it is news. Returns whether it had to be checked, or was known.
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

    /// Without any authority it cannot judge notices, and takes none.
    pub(crate) fn is_blind(&self) -> bool {
        self.shared.table.read().is_blind()
    }

    /// Changes the table, and tells who wants to know.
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
