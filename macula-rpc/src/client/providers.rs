//! Who offers what: one watched directory answer for each procedure that this node calls.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use macula_dht::{Cached, Directory, DirectoryError, Found, Record, Watch, WatchCache};
use macula_proto::{Access, Action, Clock, Forbidden, Gate, NodeId, Permit, Timestamp};
use parking_lot::Mutex;

use crate::client::roster::Roster;
use crate::server::registry::Procedure;
use crate::{CallRequest, mux};

/// An empty answer is asked for again at most so often, whatever callers do.
const RECHECK_EVERY: Duration = Duration::from_secs(1);

/// A watched answer for each procedure.
pub(crate) struct Providers<D> {
    directory: D,
    pub(crate) entries: WatchCache<Procedure, ProcedureProviders>,
    clock: Arc<dyn Clock>,
    gate: Arc<dyn Gate>,
    here: NodeId,
}

/// The providers of one procedure.
pub(crate) type Entry = Cached<ProcedureProviders>;

/// What is known of a procedure that others offer.
pub(crate) struct ProcedureProviders {
    procedure: Procedure,
    watch: Watch,
    gate: Arc<dyn Gate>,
    /// What the watch showed in a generation, without those that may not offer the procedure.
    allowed: Mutex<Option<(u64, Arc<Found>)>>,
    /// That this node may call it.
    permit: Permit,
    pub(crate) roster: Mutex<Roster>,
    turn: AtomicU64,
    rechecked: Mutex<Timestamp>,
    body: Mutex<Option<Body>>,
}

/// What the latest call said of itself, for calls that say the same.
struct Body {
    content_type: String,
    idempotent: bool,
    bytes: Bytes,
}

impl<D: Directory> Providers<D> {
    /// Of `here`. The gate says who may offer what, and what this node may call.
    pub(crate) fn new(
        directory: D,
        entries_max: usize,
        clock: Arc<dyn Clock>,
        gate: Arc<dyn Gate>,
        here: NodeId,
    ) -> Self {
        Self { directory, entries: WatchCache::new(entries_max), clock, gate, here }
    }

    /// Whether a node may offer a procedure.
    pub(crate) fn may_register(&self, procedure: &Procedure, peer: NodeId) -> Result<(), Forbidden> {
        may_register(&*self.gate, procedure, peer)
    }

    /// Whether this node may call a procedure.
    pub(crate) fn may_call(&self, Procedure { realm, name }: &Procedure) -> Result<(), Forbidden> {
        self.gate.check_further(Access { peer: self.here, realm, action: Action::Call(name) })
    }

    /// The entry of a procedure; begins to watch it if need be.
    pub(crate) fn entry(&self, procedure: &Procedure) -> Arc<Entry> {
        let now = self.clock.now();
        let watch = || ProcedureProviders {
            procedure: procedure.clone(),
            watch: self.directory.watch(procedure.key()),
            gate: self.gate.clone(),
            allowed: Mutex::default(),
            permit: Permit::default(),
            roster: Mutex::default(),
            turn: AtomicU64::new(0),
            rechecked: Mutex::new(now),
            body: Mutex::default(),
        };
        self.entries.get_or_make(procedure, now, watch, |_| true)
    }

    /// The entry of a procedure, if it is watched.
    pub(crate) fn cached(&self, procedure: &Procedure, now: Timestamp) -> Option<Arc<Entry>> {
        self.entries.get(procedure, now)
    }

    /// The entry of a procedure, if it is watched and this node may call it.
    pub(crate) fn callable(&self, procedure: &Procedure, now: Timestamp) -> Option<Arc<Entry>> {
        let entry = self.cached(procedure, now)?;
        entry.permit.check(&*self.gate, || self.may_call(procedure)).ok()?;
        Some(entry)
    }

    /// What the directory knows; waits for the first answer. An empty one is checked once more before it is believed.
    pub(crate) async fn found(&self, entry: &Entry) -> Result<Arc<Found>, DirectoryError> {
        let found = entry.watch.ready().await?;
        if !found.records.is_empty() || !entry.may_recheck(self.clock.now()) {
            return Ok(entry.current());
        }
        match self.directory.find(entry.procedure.key()).await {
            // Who knows nobody has nobody to ask.
            Err(DirectoryError::NoPeers) => Ok(found),
            checked => checked.map(|found| entry.allow(Arc::new(found))),
        }
    }

    /// Ends watches that nobody has used for `idle_max`, and forgets providers that are no longer announced.
    pub(crate) fn expire(&self, idle_max: Duration) {
        // Whoever has it at hand uses it without saying so.
        let is_free = |entry: &Arc<Entry>| Arc::strong_count(entry) == 1;
        self.entries.expire(self.clock.now(), idle_max, is_free);
        for entry in self.entries.iter() {
            let found = entry.watch.current();
            entry.roster.lock().retain(|id| found.by(id).is_some());
        }
    }

    /// A connection to `id` is up.
    pub(crate) fn back(&self, id: &NodeId) {
        for entry in self.entries.iter() {
            entry.roster.lock().back(id);
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }
}

impl ProcedureProviders {
    /// Whose providers.
    pub(crate) const fn procedure(&self) -> &Procedure {
        &self.procedure
    }

    /// What the directory was last seen to know, without those that may not offer the procedure.
    pub(crate) fn current(&self) -> Arc<Found> {
        if !self.gate.is_counting() {
            // It has to be asked each time.
            return self.allow(self.watch.current());
        }
        // Read first, so that what changes meanwhile is noticed.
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

    /// Grows with each change of that.
    pub(crate) fn generation(&self) -> u64 {
        self.watch.generation().wrapping_add(self.gate.generation())
    }

    /// Why a node that offers the procedure is not called, if there is one.
    pub(crate) fn refused(&self) -> Option<Forbidden> {
        let found = self.watch.current();
        let refused = |record: &Record| may_register(&*self.gate, &self.procedure, record.announcer.id).err();
        found.records.iter().find_map(refused)
    }

    fn allow(&self, found: Arc<Found>) -> Arc<Found> {
        let is_refused = |id: &NodeId| {
            let asked = may_register(&*self.gate, &self.procedure, *id);
            asked.inspect_err(|forbidden| self.gate.refused(forbidden)).is_err()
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

    /// How many calls were made before this one.
    pub(crate) fn next_turn(&self) -> u64 {
        self.turn.fetch_add(1, Ordering::Relaxed)
    }

    /// What a small call says of itself.
    pub(crate) fn body(&self, request: &CallRequest) -> Bytes {
        if !request.headers.is_empty() {
            return mux::call_body(request);
        }
        let mut latest = self.body.lock();
        let said = latest.as_ref().filter(|body| {
            body.content_type == request.content_type && body.idempotent == request.idempotent
        });
        if let Some(body) = said {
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

    /// The directory of a node that has met nobody.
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
    async fn a_node_that_is_alone_finds_nobody_however_often_it_looks() {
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
