//! [`Rpc`], the implementation of [`Procedures`] on top of a transport and a directory.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_dht::{Announcer, Directory, DirectoryError};
use macula_proto::{
    Access, Action, Clock, Events, Frame, FrameKind, Gate, Liveness, Name, NodeId, Realm, Timestamp, decode,
    wire,
};
use macula_transport::{PeerEvent, ResetCode, StreamRx as _, StreamTx as _, Transport};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use rand::SeedableRng;
use rand::rngs::StdRng;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::client::limits::CallLimits;
use crate::client::opened::Opened;
use crate::client::providers::Providers;
use crate::client::reply_cache::ReplyCache;
use crate::client::responses::Event;
use crate::metrics::CallRecord;
use crate::mux::{self, Sessions};
use crate::server::announcer::Offers;
use crate::server::host::{Host, Shape};
use crate::server::incoming::serve;
use crate::server::registry::{self, Procedure};
use crate::{
    CallError, CallRequest, Handler, PartSender, Procedures, ProviderInfo, RegisterError, RegisterOptions,
    Registration, RegistrationInfo, Reply, ResultStream, RpcConfig, RpcMetrics,
};

/// The RPC layer of a node. Clones are cheap and refer to the same node.
///
/// Its tasks run on the Tokio runtime on which it was created, regardless of where its methods are called.
/// The owner must forward transport events to [`on_stream`](Self::on_stream) and [`on_peer`](Self::on_peer),
/// and drive [`run`](Self::run).
pub struct Rpc<T: Transport, D: Directory> {
    inner: Arc<Inner<T, D>>,
}

/// State shared by all clones.
pub(crate) struct Inner<T, D> {
    pub(crate) transport: T,
    pub(crate) liveness: Arc<dyn Liveness>,
    pub(crate) host: Arc<Host>,
    pub(crate) providers: Providers<D>,
    pub(crate) sessions: Sessions,
    pub(crate) reply_cache: ReplyCache,
    pub(crate) announcer: Arc<Announcer<D, Offers>>,
    pub(crate) config: RpcConfig,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) metrics: Arc<RpcMetrics>,
    pub(crate) rng: Mutex<StdRng>,
}

impl<T: Transport, D: Directory> Rpc<T, D> {
    /// Creates an RPC layer that finds providers in `directory` and calls them over `transport`. `gate`
    /// authorizes both incoming and outgoing calls.
    pub fn new(
        transport: T,
        directory: D,
        gate: Arc<dyn Gate>,
        liveness: Arc<dyn Liveness>,
        clock: Arc<dyn Clock>,
        config: RpcConfig,
    ) -> Self {
        let metrics = Arc::new(RpcMetrics::default());
        let here = transport.local().id;
        let host = Arc::new(Host::new(here, gate.clone(), metrics.clone(), &config));
        let offers = Offers { registry: host.registry.clone(), gate: gate.clone() };
        let inner = Inner {
            sessions: Sessions::new(config.seed.wrapping_add(1)),
            reply_cache: ReplyCache::new(&config, clock.clone(), metrics.clone(), gate.clone()),
            providers: Providers::new(directory.clone(), config.cache_max, clock.clone(), gate, here),
            announcer: Arc::new(Announcer::new(directory, offers, Counter::default())),
            rng: Mutex::new(StdRng::seed_from_u64(config.seed)),
            transport,
            liveness,
            host,
            config,
            clock,
            metrics,
        };
        Self { inner: Arc::new(inner) }
    }

    /// Serves a stream whose first frame belongs to [`Service::Rpc`](macula_proto::Service::Rpc). Call this
    /// from [`Inbound::on_stream`](macula_transport::Inbound::on_stream); dropping the future stops the
    /// handler.
    pub async fn on_stream(&self, from: NodeId, first: Frame, mut tx: T::Tx, mut rx: T::Rx) {
        let Inner { host, transport, sessions, metrics, .. } = &*self.inner;
        match first.kind() {
            // Boxed so that ordinary calls do not pay for this future's size.
            FrameKind::CALLS => match sessions.serve(from) {
                Some(_served) => Box::pin(mux::serve(host, transport, from, tx, rx)).await,
                None => {
                    metrics.frames_dropped.inc();
                    tx.reset(ResetCode::OVERLOADED);
                    rx.stop(ResetCode::OVERLOADED);
                }
            },
            FrameKind::NUMBERED_ANSWER => {
                if !Box::pin(sessions.on_stream(&from, first, &mut rx)).await {
                    metrics.frames_dropped.inc();
                }
            }
            _ => serve(host, from, first, tx, rx).await,
        }
    }

    /// Handles a connection event. Call this from [`Inbound::on_peer`](macula_transport::Inbound::on_peer). A
    /// provider that connects has its penalty cleared.
    pub fn on_peer(&self, event: &PeerEvent) {
        self.inner.sessions.on_peer(event);
        if let PeerEvent::Up(peer) = event {
            self.inner.providers.reconnected(&peer.id);
        }
    }

    /// Runs background maintenance until `stop` is cancelled. It can be restarted afterwards.
    ///
    /// This withdraws dropped registrations, retries failed announcements, ends unused watches and removes
    /// expired replies from the cache.
    pub async fn run(&self, stop: CancellationToken) {
        let Inner { announcer, providers, reply_cache, config, .. } = &*self.inner;
        let expiry = async {
            loop {
                sleep((config.cache_ttl / 4).max(Duration::from_millis(100))).await;
                providers.expire(config.cache_ttl);
                reply_cache.expire();
            }
        };
        tokio::select! {
            () = stop.cancelled() => {}
            () = announcer.maintain() => {}
            () = expiry => {}
        }
    }

    /// Registers a procedure without a directory record, so that only calls addressed to this node reach it.
    ///
    /// # Errors
    /// As for [`register`](Procedures::register).
    pub fn register_unlisted(
        &self,
        realm: Realm,
        procedure: Name,
        options: RegisterOptions,
        handler: impl Handler,
    ) -> Result<Registration, RegisterError> {
        let host = &self.inner.host;
        host.gate.check(Access { peer: host.node, realm: &realm, action: Action::Register(&procedure) })?;
        host.registry.add(
            Procedure { realm, name: procedure },
            options,
            handler,
            self.inner.announcer.clone(),
        )
    }

    /// Announces all registered procedures again, for example after the directory has restarted.
    ///
    /// # Errors
    /// Returns the first failure. The remaining procedures are still announced, and [`run`](Self::run)
    /// retries the failed ones.
    pub async fn replay(&self) -> Result<(), DirectoryError> {
        self.inner.announcer.replay().await
    }

    /// Shuts down gracefully, and returns once all handlers have finished.
    ///
    /// All procedures are withdrawn. New registrations and incoming calls are refused, so callers try other
    /// providers. The wait is unbounded, so apply a timeout.
    pub async fn drain(&self) {
        self.inner.host.registry.close();
        if let Err(error) = self.inner.announcer.withdraw_all().await {
            tracing::warn!(%error, "could not withdraw all procedures: callers may still try this node");
        }
        self.inner.host.idle().await;
    }

    /// Refuses new registrations and incoming calls, and cancels the local calls that are still running.
    pub fn close(&self) {
        self.inner.host.registry.close();
        self.inner.host.closed.cancel();
    }

    /// Returns this node's registrations, sorted by realm and name.
    pub fn registrations(&self) -> Vec<RegistrationInfo> {
        self.inner.host.registry.snapshot()
    }

    /// Returns the number of procedures whose providers are being watched.
    pub fn watched(&self) -> usize {
        self.inner.providers.len()
    }

    /// Returns this layer's events, such as registrations, timeouts and handler panics.
    pub fn events(&self) -> &Events {
        &self.inner.metrics.events
    }

    /// Returns whether the providers of many procedures were evicted in the last minute because the cache had
    /// reached [`cache_max`](RpcConfig::cache_max).
    pub fn is_cache_thrashing(&self) -> bool {
        self.inner.providers.entries.is_thrashing(self.inner.clock.now())
    }

    /// Adds [`metrics`](Self::metrics) and those of the provider cache to `registry`, under `rpc_`.
    pub fn register_metrics(&self, registry: &mut prometheus_client::registry::Registry) {
        self.inner.metrics.register(registry);
        let help = "Cached lists of providers evicted because the cache was full";
        registry.register("rpc_provider_overflows", help, self.inner.providers.entries.overflows().clone());
    }

    /// Returns the RPC metrics.
    pub fn metrics(&self) -> &RpcMetrics {
        &self.inner.metrics
    }

    /// Like [`call`](Procedures::call), but borrows the request, which makes the future much smaller.
    ///
    /// # Errors
    /// Returns a [`CallError`] if the call fails.
    pub async fn call_borrowed(&self, request: &CallRequest) -> Result<Reply, CallError> {
        let mut record = CallRecord::start(&self.inner.metrics, &self.inner.clock, request);
        let outcome = self.unary(request, record.started()).await;
        record.end(outcome.as_ref().err());
        outcome
    }

    pub(crate) fn inner(&self) -> &Inner<T, D> {
        &self.inner
    }

    pub(crate) async fn unary(&self, request: &CallRequest, now: Timestamp) -> Result<Reply, CallError> {
        let limits = self.limits(request)?;
        let ticket = match self.inner.reply_cache.look_up(request, now) {
            Ok(reply) => return Ok(reply),
            Err(ticket) => ticket,
        };
        let fast_path = self.inner.route(request, now).and_then(|route| {
            self.inner.send(&route, request.payload.clone(), limits.after, limits.expiry.deadline)
        });
        let event = 'event: {
            if let Some(mut fast_path) = fast_path
                && let Some(ended) = fast_path.end(request).await
            {
                break 'event ended?;
            }
            // Boxed so that the fast path does not pay for this future's size.
            Box::pin(self.slow_path(request, &limits)).await?
        };
        match event {
            Event::Done { outcome: Ok(reply), cache_for, .. } => {
                self.inner.reply_cache.store(request, ticket, &reply, cache_for);
                Ok(reply)
            }
            Event::Done { .. } | Event::Accepted | Event::Progress(_) => {
                unreachable!("a successful unary call ends with a reply")
            }
        }
    }

    async fn slow_path(&self, request: &CallRequest, limits: &CallLimits) -> Result<Event, CallError> {
        let shape = Shape { streamed: false, parts: false };
        let opened = limits.within(self.inner.open(request, shape, limits)).await?;
        Ok(opened.first)
    }

    /// Renamed to [`call_with_provider`](Self::call_with_provider).
    #[deprecated(since = "0.2.0", note = "renamed to `call_with_provider`")]
    #[doc(hidden)]
    pub async fn call_followed(&self, request: CallRequest) -> Result<(NodeId, Reply), CallError> {
        self.call_with_provider(request).await
    }

    /// Like [`call`](Procedures::call), but bypasses the reply cache and also returns the provider's id.
    ///
    /// # Errors
    /// Returns a [`CallError`] if the call fails.
    pub async fn call_with_provider(&self, request: CallRequest) -> Result<(NodeId, Reply), CallError> {
        let mut record = CallRecord::start(&self.inner.metrics, &self.inner.clock, &request);
        let opening = async {
            let limits = self.limits(&request)?;
            let shape = Shape { streamed: false, parts: false };
            limits.within(self.inner.open(&request, shape, &limits)).await
        };
        let outcome = match opening.await {
            Ok(Opened { first: Event::Done { outcome: Ok(reply), .. }, tracker, .. }) => {
                Ok((tracker.provider(), reply))
            }
            Ok(_) => unreachable!("a successful unary call ends with a reply"),
            Err(error) => Err(error),
        };
        record.end(outcome.as_ref().err());
        outcome
    }

    async fn streamed(
        &self,
        request: &CallRequest,
        shape: Shape,
    ) -> Result<(ResultStream, Option<PartSender>), CallError> {
        let mut record = CallRecord::start(&self.inner.metrics, &self.inner.clock, request);
        let opening = async {
            let limits = self.limits(request)?;
            let opened = limits.within(self.inner.open(request, shape, &limits)).await?;
            Ok((limits, opened))
        };
        match opening.await {
            Ok((limits, Opened { responses, first, tracker, parts })) => {
                Ok((ResultStream::new(responses, Some(first), limits, tracker, record), parts))
            }
            Err(error) => {
                record.end(Some(&error));
                Err(error)
            }
        }
    }

    fn limits(&self, request: &CallRequest) -> Result<CallLimits, CallError> {
        request.check()?;
        Ok(CallLimits::new(request, request.timeout.unwrap_or(self.inner.config.timeout)))
    }
}

impl<T: Transport, D: Directory> Procedures for Rpc<T, D> {
    async fn register(
        &self,
        realm: Realm,
        procedure: Name,
        options: RegisterOptions,
        handler: impl Handler,
    ) -> Result<Registration, RegisterError> {
        let registration = self.register_unlisted(realm.clone(), procedure.clone(), options, handler)?;
        // If this fails or is cancelled, dropping `registration` unregisters the procedure.
        self.inner.announcer.sync(&Procedure { realm, name: procedure }).await?;
        Ok(registration)
    }

    async fn call(&self, request: CallRequest) -> Result<Reply, CallError> {
        self.call_borrowed(&request).await
    }

    async fn call_stream(&self, request: CallRequest) -> Result<ResultStream, CallError> {
        let shape = Shape { streamed: true, parts: false };
        self.streamed(&request, shape).await.map(|(results, _)| results)
    }

    async fn call_duplex(&self, request: CallRequest) -> Result<(PartSender, ResultStream), CallError> {
        let shape = Shape { streamed: true, parts: true };
        match self.streamed(&request, shape).await? {
            (results, Some(parts)) => Ok((parts, results)),
            (_, None) => unreachable!("a duplex call always has a part sender"),
        }
    }

    async fn providers(&self, realm: Realm, procedure: Name) -> Result<Vec<ProviderInfo>, DirectoryError> {
        let here = self.inner.host.node;
        let entry = self.inner.providers.entry(&Procedure { realm, name: procedure });
        let found = self.inner.providers.found(&entry).await?;
        let now = self.inner.clock.now();
        let stats = entry.stats.lock();
        let info = |record: &macula_dht::Record| {
            let value = self.inner.host.gate.unseal(&entry.procedure().realm, &record.key, &record.value);
            let offer = offer_of(value.unwrap_or_default());
            ProviderInfo {
                contact: record.announcer.clone(),
                local: record.announcer.id == here,
                description: offer.description,
                concurrency_max: offer.concurrency_max,
                load: stats.load(&record.announcer.id, now),
                penalised: self.inner.is_suspected(&record.announcer.id)
                    || stats.is_penalised(&record.announcer.id, record.sequence, now),
                cache_for: registry::cache_for(offer.cache_ms),
            }
        };
        let is_member = |record: &&macula_dht::Record| !self.inner.liveness.has_left(&record.announcer.id);
        Ok(found.records.iter().filter(is_member).map(info).collect())
    }
}

impl<T: Transport, D: Directory> Clone for Rpc<T, D> {
    fn clone(&self) -> Self {
        Self { inner: self.inner.clone() }
    }
}

impl<T: Transport, D: Directory> fmt::Debug for Rpc<T, D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Rpc(of {})", self.inner.host.node.short())
    }
}

/// Decodes a directory record's offer, falling back to defaults if it is invalid.
fn offer_of(value: Bytes) -> wire::ProcedureOffer {
    decode(value).unwrap_or_default()
}

#[cfg(test)]
#[path = "rpc_test.rs"]
mod tests;
