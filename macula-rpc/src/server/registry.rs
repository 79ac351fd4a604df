//! The table of procedures registered on this node.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use dashmap::DashMap;
use dashmap::mapref::entry::Entry;
use foldhash::fast::FixedState;
use macula_proto::{Key, Name, Permit, Realm, report, wire};
use prost::Message;
use tokio::sync::Semaphore;

use crate::server::share::Contention;
use crate::{Handler, RegisterError, RpcMetrics};

/// Maximum number of permits in a semaphore, which is 2^29 - 1 on a 32-bit machine.
pub(super) const PERMITS_MAX: u32 =
    if Semaphore::MAX_PERMITS < u32::MAX as usize { Semaphore::MAX_PERMITS as u32 } else { u32::MAX };

/// A handler counts as quick if its first poll takes less than this.
const QUICK: Duration = Duration::from_micros(50);

/// Maximum length of a procedure's description, in bytes. The description is part of the directory record.
pub const DESCRIPTION_BYTES_MAX: usize = 256;

/// Options for registering a procedure.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RegisterOptions {
    /// Maximum number of concurrent calls on this node. Further calls are refused as overloaded, not queued.
    /// Zero is treated as one.
    ///
    /// The default of 64 is enough for I/O-bound handlers and keeps the node responsive with CPU-bound ones.
    pub concurrency_max: u32,
    /// Human-readable description, published in the directory. At most 256 bytes. Default empty.
    pub description: String,
    /// How long callers may cache a reply and reuse it for the same request: 1 ms to `u32::MAX` ms. Set it
    /// only for procedures without side effects. Default `None`: no caching.
    pub cache_for: Option<Duration>,
}

impl Default for RegisterOptions {
    fn default() -> Self {
        Self { concurrency_max: 64, description: String::new(), cache_for: None }
    }
}

/// A snapshot of one registration.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RegistrationInfo {
    /// The procedure's realm.
    pub realm: Realm,
    /// The procedure's name.
    pub procedure: Name,
    /// Human-readable description.
    pub description: String,
    /// Calls running now.
    pub in_flight: u32,
    /// Maximum number of concurrent calls.
    pub concurrency_max: u32,
    /// Handlers started since the registration.
    pub calls: u64,
    /// Number of handlers that returned an error, panicked or produced an oversized reply.
    pub errors: u64,
    /// How long callers may cache a reply.
    pub cache_for: Option<Duration>,
}

/// A handle to a registered procedure. Dropping it unregisters the procedure, but running calls continue.
///
/// [`unregister`](Self::unregister) updates the directory before it returns. After a drop,
/// [`Rpc::run`](crate::Rpc::run) updates it in the background.
#[must_use = "dropping it unregisters the procedure"]
pub struct Registration {
    table: Arc<Registry>,
    procedure: Procedure,
    id: u64,
    withdrawal: Arc<dyn Withdrawal>,
    detached: bool,
}

impl Registration {
    /// Returns the procedure's name.
    pub const fn procedure(&self) -> &Name {
        &self.procedure.name
    }

    /// Returns the procedure's realm.
    pub const fn realm(&self) -> &Realm {
        &self.procedure.realm
    }

    /// Unregisters the procedure and waits for the directory update. Running calls continue.
    pub async fn unregister(mut self) {
        self.detached = true;
        if self.table.remove(&self.procedure, self.id) {
            macula_transport::runtime::anywhere(self.withdrawal.now(self.procedure.clone())).await;
        }
    }

    /// Keeps the procedure registered for as long as the node runs.
    pub fn keep(mut self) {
        self.detached = true;
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        if !self.detached && self.table.remove(&self.procedure, self.id) {
            self.withdrawal.later(self.procedure.clone());
        }
    }
}

impl fmt::Debug for Registration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Registration({} in {})", self.procedure.name, self.procedure.realm)
    }
}

/// Removes an unregistered procedure from the directory.
pub(crate) trait Withdrawal: Send + Sync + 'static {
    /// Withdraws the procedure before the future completes.
    fn now(&self, procedure: Procedure) -> Pin<Box<dyn Future<Output = ()> + Send + '_>>;

    /// Schedules the withdrawal in the background.
    fn later(&self, procedure: Procedure);
}

/// A procedure name qualified by its realm.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Procedure {
    pub(crate) realm: Realm,
    pub(crate) name: Name,
}

impl Procedure {
    /// Returns the directory key at which providers announce the procedure.
    pub(crate) fn key(&self) -> Key {
        Key::derive("procedure", &self.realm, self.name.as_str())
    }
}

/// One registered procedure.
pub(crate) struct Offer {
    pub(crate) id: u64,
    pub(crate) procedure: Procedure,
    pub(crate) handler: Box<dyn Handler>,
    options: RegisterOptions,
    pub(crate) slots: Arc<Semaphore>,
    pub(crate) contention: Contention,
    pub(crate) calls: AtomicU64,
    pub(crate) errors: AtomicU64,
    /// Whether the most recent handler was quick.
    is_quick: AtomicBool,
    /// Cached permission for this node to offer the procedure.
    pub(crate) permit: Permit,
}

impl Offer {
    /// Records the duration of a handler's first poll.
    pub(crate) fn started_within(&self, time: Duration) {
        let is_quick = time < QUICK;
        if self.is_quick() != is_quick {
            self.is_quick.store(is_quick, Ordering::Relaxed);
        }
    }

    /// Returns whether the next handler is likely to finish or yield quickly.
    pub(crate) fn is_quick(&self) -> bool {
        self.is_quick.load(Ordering::Relaxed)
    }

    /// Returns the number of running calls.
    pub(crate) fn in_flight(&self) -> u32 {
        let free = u32::try_from(self.slots.available_permits()).unwrap_or(u32::MAX);
        self.options.concurrency_max.saturating_sub(free)
    }

    pub(crate) const fn options(&self) -> &RegisterOptions {
        &self.options
    }

    fn to_record(&self) -> Bytes {
        let offer = wire::ProcedureOffer {
            description: self.options.description.clone(),
            concurrency_max: self.options.concurrency_max,
            cache_ms: millis(self.options.cache_for),
        };
        offer.encode_to_vec().into()
    }
}

/// All registered procedures of one node.
pub(crate) struct Registry {
    offers: DashMap<Procedure, Arc<Offer>, FixedState>,
    ids: AtomicU64,
    /// Number of entries, for a lock-free emptiness check.
    count: AtomicUsize,
    closing: AtomicBool,
    metrics: Arc<RpcMetrics>,
}

impl Registry {
    pub(crate) fn new(metrics: Arc<RpcMetrics>) -> Self {
        Self {
            offers: DashMap::default(),
            ids: AtomicU64::new(0),
            count: AtomicUsize::new(0),
            closing: AtomicBool::new(false),
            metrics,
        }
    }

    pub(crate) fn add(
        self: &Arc<Self>,
        procedure: Procedure,
        mut options: RegisterOptions,
        handler: impl Handler,
        withdrawal: Arc<dyn Withdrawal>,
    ) -> Result<Registration, RegisterError> {
        if self.is_closing() {
            return Err(RegisterError::Closing);
        }
        if options.description.len() > DESCRIPTION_BYTES_MAX {
            return Err(RegisterError::DescriptionTooLong(options.description.len()));
        }
        options.concurrency_max = options.concurrency_max.clamp(1, PERMITS_MAX);
        let id = self.ids.fetch_add(1, Ordering::Relaxed);
        let Entry::Vacant(vacant) = self.offers.entry(procedure.clone()) else {
            let Procedure { realm, name } = procedure;
            return Err(RegisterError::AlreadyRegistered { realm, procedure: name });
        };
        vacant.insert(Arc::new(Offer {
            id,
            procedure: procedure.clone(),
            handler: Box::new(handler),
            slots: Arc::new(Semaphore::new(options.concurrency_max as usize)),
            contention: Contention::default(),
            options,
            calls: AtomicU64::new(0),
            errors: AtomicU64::new(0),
            is_quick: AtomicBool::new(false),
            permit: Permit::default(),
        }));
        self.count.fetch_add(1, Ordering::Release);
        self.metrics.registrations_added.inc();
        report!(
            self.metrics.events,
            Debug,
            "registration_added",
            "a procedure was registered",
            realm = procedure.realm,
            procedure = procedure.name,
        );
        Ok(Registration { table: self.clone(), procedure, id, withdrawal, detached: false })
    }

    /// Removes the registration with this id, and returns whether it existed.
    fn remove(&self, procedure: &Procedure, id: u64) -> bool {
        let removed = self.offers.remove_if(procedure, |_, offer| offer.id == id).is_some();
        if removed {
            self.count.fetch_sub(1, Ordering::Release);
            self.metrics.registrations_removed.inc();
            report!(
                self.metrics.events,
                Debug,
                "registration_removed",
                "a procedure was unregistered",
                realm = procedure.realm,
                procedure = procedure.name,
            );
        }
        removed
    }

    pub(crate) fn get(&self, procedure: &Procedure) -> Option<Arc<Offer>> {
        self.offers.get(procedure).map(|offer| offer.clone())
    }

    /// Returns the value of a procedure's directory record.
    pub(crate) fn record(&self, procedure: &Procedure) -> Option<Bytes> {
        self.offers.get(procedure).map(|offer| offer.to_record())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.count.load(Ordering::Acquire) == 0
    }

    /// Refuses all further registrations and calls.
    pub(crate) fn close(&self) {
        self.closing.store(true, Ordering::Release);
    }

    pub(crate) fn is_closing(&self) -> bool {
        self.closing.load(Ordering::Acquire)
    }

    /// Returns all registrations, sorted by realm and name.
    pub(crate) fn snapshot(&self) -> Vec<RegistrationInfo> {
        let mut all: Vec<_> = self.offers.iter().map(|offer| info(offer.key(), offer.value())).collect();
        macula_proto::sort::by(&mut all, |a, b| (&a.realm, &a.procedure).cmp(&(&b.realm, &b.procedure)));
        all
    }
}

fn info(procedure: &Procedure, offer: &Offer) -> RegistrationInfo {
    RegistrationInfo {
        realm: procedure.realm.clone(),
        procedure: procedure.name.clone(),
        description: offer.options.description.clone(),
        in_flight: offer.in_flight(),
        concurrency_max: offer.options.concurrency_max,
        calls: offer.calls.load(Ordering::Relaxed),
        errors: offer.errors.load(Ordering::Relaxed),
        cache_for: offer.options.cache_for,
    }
}

/// Converts a cache duration to its wire form, in which zero disables caching.
pub(crate) fn millis(cache_for: Option<Duration>) -> u32 {
    cache_for.map_or(0, |cache_for| u32::try_from(cache_for.as_millis()).unwrap_or(u32::MAX))
}

/// Converts a cache duration from its wire form.
pub(crate) fn cache_for(millis: u32) -> Option<Duration> {
    (millis > 0).then(|| Duration::from_millis(millis.into()))
}
