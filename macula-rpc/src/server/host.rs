//! Which calls a node runs, and where: gate, registration, limits. The same for local and remote callers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use macula_proto::{Access, Action, Forbidden, Gate, NodeId, Permit};
use parking_lot::Mutex;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::AbortHandle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::client::limits::Limits;
use crate::metrics::Outcome;
use crate::server::registry::{Offer, Procedure, Registry};
use crate::server::share::Running;
use crate::{Call, CallRequest, Headers, RpcConfig, RpcMetrics};

/// What runs a node's handlers.
pub(crate) struct Host {
    pub(crate) node: NodeId,
    pub(crate) registry: Arc<Registry>,
    pub(crate) gate: Arc<dyn Gate>,
    pub(crate) metrics: Arc<RpcMetrics>,
    /// Handlers of all procedures together.
    slots: Arc<Semaphore>,
    /// Those that run for each caller.
    callers: Mutex<BTreeMap<NodeId, Share>>,
    /// A caller may have so many; all together twice as many, so that none keeps out the others.
    share_max: u32,
    timeout_max: Duration,
    runtime: Option<Handle>,
}

/// The handlers that run for one caller, as all of its connections know them.
pub(crate) type Share = Arc<Running>;

/// A call that asks to be run.
#[derive(Clone)]
pub(crate) struct Incoming {
    pub(crate) procedure: Procedure,
    pub(crate) caller: NodeId,
    pub(crate) payload: Bytes,
    pub(crate) content_type: String,
    pub(crate) headers: Headers,
    pub(crate) timeout: Duration,
    pub(crate) shape: Shape,
    /// That the caller may call the procedure, where further calls of this kind are likely: these share it.
    pub(crate) permit: Option<Arc<Permit>>,
}

/// What travels besides one request and one answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Shape {
    /// The caller takes progress.
    pub(crate) streamed: bool,
    /// The caller sends parts of the request.
    pub(crate) parts: bool,
}

/// Why a handler was not started.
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
        let share_max = config.handlers_max.clamp(1, u32::MAX / 2);
        Self {
            node,
            registry: Arc::new(Registry::new(metrics.clone())),
            gate,
            metrics,
            slots: Arc::new(Semaphore::new(2 * share_max as usize)),
            callers: Mutex::default(),
            share_max,
            timeout_max: config.timeout_max,
            runtime: config.handlers_on.clone(),
        }
    }

    /// Of the handlers, that of a caller.
    pub(crate) fn share_of(&self, caller: NodeId) -> Share {
        let mut callers = self.callers.lock();
        callers.retain(|_, share| Arc::strong_count(share) > 1);
        callers.entry(caller).or_default().clone()
    }

    /// Makes room for a handler, or says why there is none. Never waits. `share` is that of the caller.
    pub(crate) fn admit(&self, incoming: &Incoming, share: &Share) -> Result<Admitted, Refused> {
        let (offer, permits) = self.judge(incoming, share).inspect_err(|refused| {
            self.metrics.calls_refused.get_or_create(&Outcome { outcome: refused.reason() }).inc();
        })?;
        offer.calls.fetch_add(1, Ordering::Relaxed);
        self.metrics.handlers_started.inc();
        self.metrics.handlers_in_flight.inc();
        let metrics = self.metrics.clone();
        let share = share.clone();
        let room = Room { metrics, share, registration: offer.id, _permits: permits };
        Ok(Admitted { offer, room })
    }

    /// Until when a handler may run whose caller waits for so long.
    pub(crate) fn deadline(&self, timeout: Duration) -> Instant {
        Instant::now() + timeout.min(self.timeout_max)
    }

    /// Runs a task where handlers run.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) -> AbortHandle {
        match &self.runtime {
            Some(runtime) => runtime.spawn(task).abort_handle(),
            None => tokio::spawn(task).abort_handle(),
        }
    }

    /// Whether handlers run on the one thread that calls arrive on. Nobody waits there who would not wait otherwise, if they run one
    /// after the other as far as each gets.
    pub(crate) fn runs_here(&self) -> bool {
        let is_alone = |here: Handle| here.runtime_flavor() == RuntimeFlavor::CurrentThread;
        self.runtime.is_none() && Handle::try_current().is_ok_and(is_alone)
    }

    /// Waits until no handler runs. Close the registry first.
    pub(crate) async fn idle(&self) {
        // The semaphore is never closed, so the only outcome is that all permits were free at once.
        let _all = self.slots.acquire_many(2 * self.share_max).await;
    }

    fn judge(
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
        let asked = || self.gate.admit(access);
        incoming
            .permit
            .as_ref()
            .map_or_else(asked, |permit| permit.check(&*self.gate, asked))
            .map_err(refused)?;
        let offer = self.registry.get(&incoming.procedure).ok_or(Refused::UnknownProcedure)?;
        // It was allowed when it was registered.
        let access = Access { peer: self.node, realm, action: Action::Register(name) };
        offer.permit.check(&*self.gate, || self.gate.check_further(access)).map_err(refused)?;
        if incoming.timeout.is_zero() {
            return Err(Refused::Deadline);
        }
        let overloaded = |_| Refused::Overloaded { load: offer.in_flight() };
        let own = offer.slots.clone().try_acquire_owned();
        let own = own.inspect_err(|_| offer.contention.note(incoming.caller)).map_err(overloaded)?;
        let shared = self.slots.clone().try_acquire_owned().map_err(overloaded)?;
        let part = offer.contention.part_of(&incoming.caller, offer.options().concurrency_max);
        if !share.add(offer.id, part, self.share_max) {
            return Err(Refused::Overloaded { load: offer.in_flight() });
        }
        Ok((offer, [own, shared]))
    }
}

/// Leave to run one call.
pub(crate) struct Admitted {
    pub(crate) offer: Arc<Offer>,
    pub(crate) room: Room,
}

/// Room for one handler, given back when this is dropped.
pub(crate) struct Room {
    pub(crate) metrics: Arc<RpcMetrics>,
    share: Share,
    registration: u64,
    _permits: [OwnedSemaphorePermit; 2],
}

impl Drop for Room {
    fn drop(&mut self) {
        self.metrics.handlers_in_flight.dec();
        self.share.remove(self.registration);
    }
}

impl Incoming {
    /// A call of `caller` to a handler in this process.
    pub(crate) fn new(
        request: &CallRequest,
        procedure: Procedure,
        caller: NodeId,
        limits: &Limits,
        shape: Shape,
    ) -> Self {
        Self {
            procedure,
            caller,
            payload: request.payload.clone(),
            content_type: request.content_type.clone(),
            headers: request.headers.clone(),
            timeout: limits.remaining(),
            shape,
            permit: None,
        }
    }

    /// What the handler sees of it: neither progress nor parts.
    pub(crate) fn into_call(self, deadline: Instant, cancel: CancellationToken) -> Call {
        Call {
            procedure: self.procedure.name,
            realm: self.procedure.realm,
            caller: self.caller,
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
