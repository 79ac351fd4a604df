//! Admission control and scheduling of handlers, for both local and remote callers.

use std::collections::BTreeMap;
use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use macula_proto::erase::boxed;
use macula_proto::{Access, Action, Forbidden, Gate, NodeId, Permit};
use macula_transport::runtime::spare;
use parking_lot::Mutex;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::AbortHandle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::client::limits::CallLimits;
use crate::metrics::Outcome;
use crate::server::registry::{Offer, PERMITS_MAX, Procedure, Registry};
use crate::server::share::CallerUsage;
use crate::{Call, CallRequest, Headers, RpcConfig, RpcMetrics};

/// Admits calls and runs their handlers.
pub(crate) struct Host {
    pub(crate) node: NodeId,
    pub(crate) registry: Arc<Registry>,
    pub(crate) gate: Arc<dyn Gate>,
    pub(crate) metrics: Arc<RpcMetrics>,
    /// Concurrency limit across all procedures.
    slots: Arc<Semaphore>,
    /// Running handlers per caller.
    callers: Mutex<BTreeMap<NodeId, Share>>,
    /// Maximum number of handlers per caller. The total limit is twice this, so one caller cannot lock out
    /// the others.
    share_max: u32,
    timeout_max: Duration,
    runtime: Option<HandlerRuntime>,
    /// Stops the handlers of local and streamed calls when the node is closed.
    pub(crate) closed: CancellationToken,
}

/// The runtime that is configured for handlers, which the application may end while the node keeps running.
struct HandlerRuntime {
    handle: Handle,
    /// A task that ends only with the runtime.
    sentinel: AbortOnDropHandle<()>,
}

impl HandlerRuntime {
    fn new(handle: Handle) -> Self {
        let sentinel = AbortOnDropHandle::new(handle.spawn(boxed(pending())));
        Self { handle, sentinel }
    }

    /// Returns the runtime, or the spare one once it has ended.
    fn get(&self) -> &Handle {
        if self.sentinel.is_finished() { spare().unwrap_or(&self.handle) } else { &self.handle }
    }
}

/// One caller's handler counts, shared by all of its connections.
pub(crate) type Share = Arc<CallerUsage>;

/// A call that has not been admitted yet.
#[derive(Clone)]
pub(crate) struct Incoming {
    pub(crate) procedure: Procedure,
    pub(crate) caller: NodeId,
    pub(crate) user: Option<Arc<str>>,
    pub(crate) payload: Bytes,
    pub(crate) content_type: String,
    pub(crate) headers: Headers,
    pub(crate) timeout: Duration,
    pub(crate) shape: Shape,
    /// Cached permission to call the procedure, shared by repeated calls with the same header.
    pub(crate) permit: Option<Arc<Permit>>,
}

/// The directions in which a call is streamed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Shape {
    /// The response is streamed.
    pub(crate) streamed: bool,
    /// The request is streamed.
    pub(crate) parts: bool,
}

/// The reason why a handler was not started.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Refused {
    UnknownProcedure,
    Forbidden(String),
    Overloaded { load: u32 },
    Closing,
    Deadline,
}

impl Host {
    pub(crate) fn new(
        node: NodeId,
        gate: Arc<dyn Gate>,
        metrics: Arc<RpcMetrics>,
        config: &RpcConfig,
    ) -> Self {
        let share_max = config.handlers_max.clamp(1, PERMITS_MAX / 2);
        Self {
            node,
            registry: Arc::new(Registry::new(metrics.clone())),
            gate,
            metrics,
            slots: Arc::new(Semaphore::new(2 * share_max as usize)),
            callers: Mutex::default(),
            share_max,
            timeout_max: config.timeout_max,
            runtime: config.handlers_on.clone().map(HandlerRuntime::new),
            closed: CancellationToken::new(),
        }
    }

    /// Returns the handler counts of `caller`.
    pub(crate) fn share_of(&self, caller: NodeId) -> Share {
        let mut callers = self.callers.lock();
        callers.retain(|_, share| Arc::strong_count(share) > 1);
        callers.entry(caller).or_default().clone()
    }

    /// Admits or refuses a call without waiting. `share` holds the caller's handler counts.
    pub(crate) fn admit(&self, incoming: &Incoming, share: &Share) -> Result<Admitted, Refused> {
        let (offer, permits) = self.try_reserve(incoming, share).inspect_err(|refused| {
            self.metrics.calls_refused.get_or_create(&Outcome { outcome: refused.reason() }).inc();
        })?;
        offer.calls.fetch_add(1, Ordering::Relaxed);
        self.metrics.handlers_started.inc();
        self.metrics.handlers_in_flight.inc();
        let metrics = self.metrics.clone();
        let share = share.clone();
        let slot = HandlerSlot { metrics, share, registration: offer.id, _permits: permits };
        Ok(Admitted { offer, slot })
    }

    /// Returns the handler's deadline for a caller's timeout, capped by the node's maximum.
    pub(crate) fn deadline(&self, timeout: Duration) -> Instant {
        Instant::now() + timeout.min(self.timeout_max)
    }

    /// Spawns a task on the handler runtime.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) -> AbortHandle {
        match &self.runtime {
            Some(runtime) => runtime.get().spawn(task).abort_handle(),
            None => tokio::spawn(task).abort_handle(),
        }
    }

    /// Returns whether handlers run on the single thread that receives calls. In that case, polling them
    /// inline adds no delay.
    pub(crate) fn runs_here(&self) -> bool {
        let is_alone = |here: Handle| here.runtime_flavor() == RuntimeFlavor::CurrentThread;
        self.runtime.is_none() && Handle::try_current().is_ok_and(is_alone)
    }

    /// Waits until no handler runs. Close the registry first.
    pub(crate) async fn idle(&self) {
        // The semaphore is never closed, so this returns only once all permits are free.
        let _all = self.slots.acquire_many(2 * self.share_max).await;
    }

    fn try_reserve(
        &self,
        incoming: &Incoming,
        share: &Share,
    ) -> Result<(Arc<Offer>, [OwnedSemaphorePermit; 2]), Refused> {
        if self.registry.is_closing() {
            return Err(Refused::Closing);
        }
        let Procedure { realm, name } = &incoming.procedure;
        let access = Access { peer: incoming.caller, realm, action: Action::Call(name) };
        let refused = |forbidden: Forbidden| Refused::Forbidden(forbidden.to_string());
        let check = || self.gate.admit(access);
        incoming
            .permit
            .as_ref()
            .map_or_else(check, |permit| permit.check(&*self.gate, check))
            .map_err(refused)?;
        let offer = self.registry.get(&incoming.procedure).ok_or(Refused::UnknownProcedure)?;
        // The policy may have changed since the procedure was registered.
        let access = Access { peer: self.node, realm, action: Action::Register(name) };
        offer.permit.check(&*self.gate, || self.gate.check_further(access)).map_err(refused)?;
        if incoming.timeout.is_zero() {
            return Err(Refused::Deadline);
        }
        let overloaded = |_| Refused::Overloaded { load: offer.in_flight() };
        let own = offer.slots.clone().try_acquire_owned();
        let own = own.inspect_err(|_| offer.contention.note(incoming.caller)).map_err(overloaded)?;
        let shared = self.slots.clone().try_acquire_owned().map_err(overloaded)?;
        let part = offer.contention.fair_share(&incoming.caller, offer.options().concurrency_max);
        if !share.add(offer.id, part, self.share_max) {
            return Err(Refused::Overloaded { load: offer.in_flight() });
        }
        Ok((offer, [own, shared]))
    }
}

/// An admitted call's registration and concurrency slot.
pub(crate) struct Admitted {
    pub(crate) offer: Arc<Offer>,
    pub(crate) slot: HandlerSlot,
}

/// A concurrency slot for one handler, released on drop.
pub(crate) struct HandlerSlot {
    pub(crate) metrics: Arc<RpcMetrics>,
    share: Share,
    registration: u64,
    _permits: [OwnedSemaphorePermit; 2],
}

impl Drop for HandlerSlot {
    fn drop(&mut self) {
        self.metrics.handlers_in_flight.dec();
        self.share.remove(self.registration);
    }
}

impl Incoming {
    /// Creates a call from `caller` to a handler in this process.
    pub(crate) fn new(
        request: &CallRequest,
        procedure: Procedure,
        caller: NodeId,
        limits: &CallLimits,
        shape: Shape,
    ) -> Self {
        Self {
            procedure,
            caller,
            user: request.user.clone(),
            payload: request.payload.clone(),
            content_type: request.content_type.clone(),
            headers: request.headers.clone(),
            timeout: limits.remaining(),
            shape,
            permit: None,
        }
    }

    /// Converts to the handler's [`Call`], without streaming channels.
    pub(crate) fn into_call(self, deadline: Instant, cancel: CancellationToken) -> Call {
        Call {
            procedure: self.procedure.name,
            realm: self.procedure.realm,
            caller: self.caller,
            user: self.user,
            payload: self.payload,
            content_type: self.content_type,
            headers: self.headers,
            deadline,
            cancel,
            progress: None,
            parts: None,
        }
    }
}

impl Refused {
    const fn reason(&self) -> &'static str {
        match self {
            Self::UnknownProcedure => "unknown_procedure",
            Self::Forbidden(_) => "forbidden",
            Self::Overloaded { .. } => "overloaded",
            Self::Closing => "closing",
            Self::Deadline => "deadline",
        }
    }
}
