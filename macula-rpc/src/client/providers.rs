//! The provider cache, with one directory watch for each procedure that this node calls.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use macula_dht::{Cached, Directory, DirectoryError, Found, Record, Watch, WatchCache};
use macula_proto::{Access, Action, Clock, Forbidden, Gate, NodeId, Permit, Timestamp};
use parking_lot::Mutex;

use crate::client::stats::ProviderStats;
use crate::server::registry::Procedure;
use crate::{CallRequest, mux};

/// Minimum interval between repeated lookups of a procedure that has no providers.
const RECHECK_EVERY: Duration = Duration::from_secs(1);

/// The cached providers of all recently called procedures.
pub(crate) struct Providers<D> {
    directory: D,
    pub(crate) entries: WatchCache<Procedure, ProcedureProviders>,
    clock: Arc<dyn Clock>,
    gate: Arc<dyn Gate>,
    here: NodeId,
}

/// The cache entry of one procedure.
pub(crate) type Entry = Cached<ProcedureProviders>;

/// The providers of one procedure and the client's state for calling it.
pub(crate) struct ProcedureProviders {
    procedure: Procedure,
    watch: Watch,
    gate: Arc<dyn Gate>,
    /// The authorized providers, and the generation for which they were computed.
    allowed: Mutex<Option<(u64, Arc<Found>)>>,
    /// Cached permission for this node to call the procedure.
    permit: Permit,
    pub(crate) stats: Mutex<ProviderStats>,
    turn: AtomicU64,
    rechecked: Mutex<Timestamp>,
    body: Mutex<Option<Body>>,
}

/// The most recently encoded call header, for reuse by similar calls.
struct Body {
    content_type: String,
    idempotent: bool,
    bytes: Bytes,
}

impl<D: Directory> Providers<D> {
    /// Creates an empty cache for the node `here`. `gate` decides which nodes may offer a procedure and which
    /// procedures this node may call.
    pub(crate) fn new(
        directory: D,
        entries_max: usize,
        clock: Arc<dyn Clock>,
        gate: Arc<dyn Gate>,
        here: NodeId,
    ) -> Self {
        Self { directory, entries: WatchCache::new(entries_max), clock, gate, here }
    }

    /// Checks whether `peer` may offer a procedure.
    pub(crate) fn may_register(&self, procedure: &Procedure, peer: NodeId) -> Result<(), Forbidden> {
        may_register(&*self.gate, procedure, peer)
    }

    /// Checks whether this node may call a procedure.
    pub(crate) fn may_call(&self, Procedure { realm, name }: &Procedure) -> Result<(), Forbidden> {
        self.gate.check_further(Access { peer: self.here, realm, action: Action::Call(name) })
    }

    /// Returns the entry of a procedure, starting a watch if there is none.
    pub(crate) fn entry(&self, procedure: &Procedure) -> Arc<Entry> {
        let now = self.clock.now();
        let watch = || ProcedureProviders {
            procedure: procedure.clone(),
            watch: self.directory.watch(procedure.key()),
            gate: self.gate.clone(),
            allowed: Mutex::default(),
            permit: Permit::default(),
            stats: Mutex::default(),
            turn: AtomicU64::new(0),
            rechecked: Mutex::new(now),
            body: Mutex::default(),
        };
        self.entries.get_or_make(procedure, now, watch, |_| true)
    }

    /// Returns the entry of a procedure if it is being watched.
    pub(crate) fn cached(&self, procedure: &Procedure, now: Timestamp) -> Option<Arc<Entry>> {
        self.entries.get(procedure, now)
    }

    /// Returns the entry of a procedure if it is being watched and this node may call it.
    pub(crate) fn callable(&self, procedure: &Procedure, now: Timestamp) -> Option<Arc<Entry>> {
        let entry = self.cached(procedure, now)?;
        entry.permit.check(&*self.gate, || self.may_call(procedure)).ok()?;
        Some(entry)
    }

    /// Returns the providers, waiting for the first lookup if necessary. An empty result is confirmed with
    /// another lookup, at most once per [`RECHECK_EVERY`].
    pub(crate) async fn found(&self, entry: &Entry) -> Result<Arc<Found>, DirectoryError> {
        let found = entry.watch.ready().await?;
        if !found.records.is_empty() || !entry.may_recheck(self.clock.now()) {
            return Ok(entry.current());
        }
        match self.directory.find(entry.procedure.key()).await {
            // A node without peers cannot look anything up, so the empty result stands.
            Err(DirectoryError::NoPeers) => Ok(found),
            checked => checked.map(|found| entry.allow(Arc::new(found))),
        }
    }

    /// Removes watches that have been unused for `idle_max`, and the statistics of providers that are no
    /// longer announced.
    pub(crate) fn expire(&self, idle_max: Duration) {
        // An entry that is referenced elsewhere is in use, even if it has not been looked up recently.
        let is_free = |entry: &Arc<Entry>| Arc::strong_count(entry) == 1;
        self.entries.expire(self.clock.now(), idle_max, is_free);
        for entry in self.entries.iter() {
            let found = entry.watch.current();
            entry.stats.lock().retain(|id| found.by(id).is_some());
        }
    }

    /// Clears the penalties of `id` after a connection to it is established.
    pub(crate) fn reconnected(&self, id: &NodeId) {
        for entry in self.entries.iter() {
            entry.stats.lock().reconnected(id);
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }
}

impl ProcedureProviders {
    pub(crate) const fn procedure(&self) -> &Procedure {
        &self.procedure
    }

    /// Returns the latest directory result, without providers that are not authorized to offer the procedure.
    pub(crate) fn current(&self) -> Arc<Found> {
        if !self.gate.is_counting() {
            // This gate's decisions cannot be cached.
            return self.allow(self.watch.current());
        }
        // Read the generation first, so that a concurrent change invalidates the result.
        let generation = self.generation();
        let mut allowed = self.allowed.lock();
        match &*allowed {
            Some((of, found)) if *of == generation => found.clone(),
            _ => {
                let found = self.allow(self.watch.current());
                *allowed = Some((generation, found.clone()));
                found
            }
        }
    }

    /// Returns a counter that increases whenever [`current`](Self::current) may have changed.
    pub(crate) fn generation(&self) -> u64 {
        self.watch.generation().wrapping_add(self.gate.generation())
    }

    /// Returns the denial for the first announced provider that is not authorized, if any.
    pub(crate) fn refused(&self) -> Option<Forbidden> {
        let found = self.watch.current();
        let refused = |record: &Record| may_register(&*self.gate, &self.procedure, record.announcer.id).err();
        found.records.iter().find_map(refused)
    }

    fn allow(&self, found: Arc<Found>) -> Arc<Found> {
        let is_refused = |id: &NodeId| {
            let decision = may_register(&*self.gate, &self.procedure, *id);
            decision.inspect_err(|forbidden| self.gate.refused(forbidden)).is_err()
        };
        let refused: Vec<NodeId> =
            found.records.iter().map(|record| record.announcer.id).filter(is_refused).collect();
        if refused.is_empty() {
            return found;
        }
        let is_allowed = |record: &&Record| !refused.contains(&record.announcer.id);
        let records = found.records.iter().filter(is_allowed).cloned().collect();
        Arc::new(Found { records, estimate: found.estimate.saturating_sub(refused.len()) })
    }

    /// Advances the round-robin counter and returns its previous value.
    pub(crate) fn next_turn(&self) -> u64 {
        self.turn.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns the encoded header for a multiplexed call, reusing the previous one if possible.
    pub(crate) fn body(&self, request: &CallRequest) -> Bytes {
        if !request.headers.is_empty() || request.user.is_some() {
            return mux::call_body(request);
        }
        let mut latest = self.body.lock();
        let reusable = latest.as_ref().filter(|body| {
            body.content_type == request.content_type && body.idempotent == request.idempotent
        });
        if let Some(body) = reusable {
            return body.bytes.clone();
        }
        let bytes = mux::call_body(request);
        let content_type = request.content_type.clone();
        let idempotent = request.idempotent;
        *latest = Some(Body { content_type, idempotent, bytes: bytes.clone() });
        bytes
    }

    fn may_recheck(&self, now: Timestamp) -> bool {
        let mut rechecked = self.rechecked.lock();
        let may = now - *rechecked >= RECHECK_EVERY;
        if may {
            *rechecked = now;
        }
        may
    }
}

fn may_register(
    gate: &dyn Gate,
    Procedure { realm, name }: &Procedure,
    peer: NodeId,
) -> Result<(), Forbidden> {
    gate.check_further(Access { peer, realm, action: Action::Register(name) })
}

#[cfg(test)]
mod tests {
    use macula_dht::Announced;
    use macula_proto::{AllowAll, Key, Realm};
    use macula_transport::TokioClock;

    use super::*;

    /// The directory of a node without peers.
    #[derive(Clone)]
    struct Alone;

    impl Directory for Alone {
        async fn announce(&self, _key: Key, _value: Bytes) -> Result<Announced, DirectoryError> {
            Ok(Announced::default())
        }

        async fn announce_lasting(&self, _key: Key, _value: Bytes) -> Result<Announced, DirectoryError> {
            Ok(Announced::default())
        }

        async fn withdraw(&self, _key: Key) -> Result<(), DirectoryError> {
            Ok(())
        }

        async fn find(&self, _key: Key) -> Result<Found, DirectoryError> {
            Err(DirectoryError::NoPeers)
        }

        fn watch(&self, _key: Key) -> Watch {
            let (source, watch) = Watch::new();
            source.update(Found::default());
            watch
        }
    }

    #[tokio::test(start_paused = true)]
    async fn node_without_peers_finds_no_providers() {
        let clock = Arc::new(TokioClock::default());
        let here = NodeId::from_bytes([1; 32]);
        let providers = Providers::new(Alone, 8, clock, Arc::new(AllowAll), here);
        let entry = providers.entry(&Procedure { realm: Realm::default(), name: "p".parse().unwrap() });
        for _ in 0..3 {
            assert_eq!(*providers.found(&entry).await.unwrap(), Found::default());
            tokio::time::sleep(RECHECK_EVERY).await;
        }
    }
}
