//! [`Rpc`]: a node's procedures and calls, over a transport and a directory.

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

use crate::client::answers::Event;
use crate::client::attempt::Opened;
use crate::client::kept::KeptAnswers;
use crate::client::limits::Limits;
use crate::client::providers::Providers;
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

/// A node's procedures and calls. Cheap to clone; all clones are the same node's.
///
/// Its own tasks run on the tokio runtime that it is made on, wherever its methods are called from. It has to be wired up and driven: see [`on_stream`](Self::on_stream), [`on_peer`](Self::on_peer) and
/// [`run`](Self::run).
pub struct Rpc<T: Transport, D: Directory> {
    inner: Arc<Inner<T, D>>,
}

/// What all clones share.
pub(crate) struct Inner<T, D> {
    pub(crate) transport: T,
    pub(crate) liveness: Arc<dyn Liveness>,
    pub(crate) host: Arc<Host>,
    pub(crate) providers: Providers<D>,
    pub(crate) sessions: Sessions,
    pub(crate) kept: KeptAnswers,
    pub(crate) announcer: Arc<Announcer<D, Offers>>,
    pub(crate) config: RpcConfig,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) metrics: Arc<RpcMetrics>,
    pub(crate) rng: Mutex<StdRng>,
}

impl<T: Transport, D: Directory> Rpc<T, D> {
    /// Calls over `transport` to providers found in `directory`; `gate` is asked about every call that arrives
    /// here, and about this node's own.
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
            kept: KeptAnswers::new(&config, clock.clone(), metrics.clone(), gate.clone()),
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

    /// Serves a stream whose first frame is one of [`Service::Rpc`](macula_proto::Service::Rpc). To be called from
    /// [`Inbound::on_stream`](macula_transport::Inbound::on_stream); dropping the future stops the handler.
    pub async fn on_stream(&self, from: NodeId, first: Frame, mut tx: T::Tx, mut rx: T::Rx) {
        let Inner { host, transport, sessions, metrics, .. } = &*self.inner;
        match first.kind() {
            // Boxed, so that each call does not carry its state.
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

    /// Hears of connections. To be called from [`Inbound::on_peer`](macula_transport::Inbound::on_peer): a provider that
    /// connects is no longer held for gone.
    pub fn on_peer(&self, event: &PeerEvent) {
        self.inner.sessions.on_peer(event);
        if let PeerEvent::Up(peer) = event {
            self.inner.providers.back(&peer.id);
        }
    }

    /// The maintenance: withdraws dropped registrations, retries failed announcements, ends watches that nobody uses and forgets old answers. Runs until `stop`; may
    /// be started again.
    pub async fn run(&self, stop: CancellationToken) {
        let Inner { announcer, providers, kept, config, .. } = &*self.inner;
        let expiry = async {
            loop {
                sleep((config.cache_ttl / 4).max(Duration::from_millis(100))).await;
                providers.expire(config.cache_ttl);
                kept.expire();
            }
        };
        tokio::select! {
            () = stop.cancelled() => {}
            () = announcer.maintain() => {}
            () = expiry => {}
        }
    }

    /// Announces everything that is registered once more, as after a restart of the directory.
    ///
    /// # Errors
    /// The first failure. The others are announced all the same, and [`run`](Self::run) tries again what failed.
    pub async fn replay(&self) -> Result<(), DirectoryError> {
        self.inner.announcer.replay().await
    }

    /// Shuts down: from now on nothing can be registered and arriving calls are turned away (their callers try
    /// elsewhere); withdraws all procedures; returns once no handler runs. Bound it with a timeout.
    pub async fn drain(&self) {
        self.inner.host.registry.close();
        if let Err(error) = self.inner.announcer.withdraw_all().await {
            tracing::warn!(%error, "could not withdraw all procedures: callers may still try this node");
        }
        self.inner.host.idle().await;
    }

    /// What this node offers, in order of realm and name.
    pub fn registrations(&self) -> Vec<RegistrationInfo> {
        self.inner.host.registry.snapshot()
    }

    /// Procedures whose providers are watched at the moment.
    pub fn watched(&self) -> usize {
        self.inner.providers.len()
    }

    /// What happens to its procedures, and to calls that fail in a way that nobody meant.
    pub fn events(&self) -> &Events {
        &self.inner.metrics.events
    }

    /// Returns whether the providers of many procedures were evicted in the last minute because the cache had reached
    /// [`cache_max`](RpcConfig::cache_max).
    pub fn is_cache_thrashing(&self) -> bool {
        self.inner.providers.entries.is_thrashing(self.inner.clock.now())
    }

    /// Adds [`metrics`](Self::metrics) and those of the provider cache to `registry`, under `rpc_`.
    pub fn register_metrics(&self, registry: &mut prometheus_client::registry::Registry) {
        self.inner.metrics.register(registry);
        let help = "Cached lists of providers evicted because the cache was full";
        registry.register("rpc_provider_overflows", help, self.inner.providers.entries.overflows().clone());
    }

    /// What is counted.
    pub fn metrics(&self) -> &RpcMetrics {
        &self.inner.metrics
    }

    pub(crate) fn inner(&self) -> &Inner<T, D> {
        &self.inner
    }

    pub(crate) async fn unary(&self, request: &CallRequest, now: Timestamp) -> Result<Reply, CallError> {
        let limits = self.limits(request)?;
        let asked = match self.inner.kept.look_up(request, now) {
            Ok(reply) => return Ok(reply),
            Err(asked) => asked,
        };
        let way = self.inner.way(request, now);
        let after = limits.after;
        let deadline = limits.patience.deadline;
        let send = |way| self.inner.send(&way, request.payload.clone(), after, deadline);
        let quick = match way.and_then(send) {
            Some(quick) => quick.end(request).await,
            None => None,
        };
        let event = match quick {
            Some(ended) => ended?,
            // Boxed, so that the others do not carry its state.
            None => Box::pin(self.long_way(request, &limits)).await?,
        };
        match event {
            Event::Done { outcome: Ok(reply), cache_for, .. } => {
                self.inner.kept.keep(request, asked, &reply, cache_for);
                Ok(reply)
            }
            Event::Done { .. } | Event::Accepted | Event::Progress(_) => {
                unreachable!("a call without progress opens with its last word, and that is a reply")
            }
        }
    }

    async fn long_way(&self, request: &CallRequest, limits: &Limits) -> Result<Event, CallError> {
        let shape = Shape { streamed: false, parts: false };
        let opened = limits.within(self.inner.open(request, shape, limits)).await?;
        Ok(opened.first)
    }

    /// As [`call`](Procedures::call), but never from an answer that was kept; says who gave it.
    ///
    /// # Errors
    /// The same.
    pub async fn call_followed(&self, request: CallRequest) -> Result<(NodeId, Reply), CallError> {
        let mut record = CallRecord::start(&self.inner.metrics, &self.inner.clock, &request);
        let opening = async {
            let limits = self.limits(&request)?;
            let shape = Shape { streamed: false, parts: false };
            limits.within(self.inner.open(&request, shape, &limits)).await
        };
        let outcome = match opening.await {
            Ok(Opened { first: Event::Done { outcome: Ok(reply), .. }, tracked, .. }) => {
                Ok((tracked.provider(), reply))
            }
            Ok(_) => unreachable!("a call without progress opens with its last word, and that is a reply"),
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
            Ok((limits, Opened { answers, first, tracked, parts })) => {
                Ok((ResultStream::new(answers, Some(first), limits, tracked, record), parts))
            }
            Err(error) => {
                record.end(Some(&error));
                Err(error)
            }
        }
    }

    fn limits(&self, request: &CallRequest) -> Result<Limits, CallError> {
        request.check()?;
        Ok(Limits::new(request, request.timeout.unwrap_or(self.inner.config.timeout)))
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
        let host = &self.inner.host;
        let access = Access { peer: host.node, realm: &realm, action: Action::Register(&procedure) };
        host.gate.check(access)?;
        let procedure = Procedure { realm, name: procedure };
        let announcer = self.inner.announcer.clone();
        let registration = host.registry.add(procedure.clone(), options, handler, announcer)?;
        // Should this fail or be dropped, the registration goes with it.
        self.inner.announcer.sync(&procedure).await?;
        Ok(registration)
    }

    async fn call(&self, request: CallRequest) -> Result<Reply, CallError> {
        let mut record = CallRecord::start(&self.inner.metrics, &self.inner.clock, &request);
        let outcome = self.unary(&request, record.started()).await;
        record.end(outcome.as_ref().err());
        outcome
    }

    async fn call_stream(&self, request: CallRequest) -> Result<ResultStream, CallError> {
        let shape = Shape { streamed: true, parts: false };
        self.streamed(&request, shape).await.map(|(results, _)| results)
    }

    async fn call_duplex(&self, request: CallRequest) -> Result<(PartSender, ResultStream), CallError> {
        let shape = Shape { streamed: true, parts: true };
        match self.streamed(&request, shape).await? {
            (results, Some(parts)) => Ok((parts, results)),
            (_, None) => unreachable!("a call with parts opens with a sender for them"),
        }
    }

    async fn providers(&self, realm: Realm, procedure: Name) -> Result<Vec<ProviderInfo>, DirectoryError> {
        let here = self.inner.host.node;
        let entry = self.inner.providers.entry(&Procedure { realm, name: procedure });
        let found = self.inner.providers.found(&entry).await?;
        let now = self.inner.clock.now();
        let roster = entry.roster.lock();
        let info = |record: &macula_dht::Record| {
            let value = self.inner.host.gate.unseal(&entry.procedure().realm, &record.key, &record.value);
            let offer = offer_of(value.unwrap_or_default());
            ProviderInfo {
                contact: record.announcer.clone(),
                local: record.announcer.id == here,
                description: offer.description,
                concurrency_max: offer.concurrency_max,
                load: roster.load(&record.announcer.id, now),
                penalised: self.inner.is_doubtful(&record.announcer.id)
                    || roster.is_penalised(&record.announcer.id, record.sequence, now),
                cache_for: registry::cache_for(offer.cache_ms),
            }
        };
        let is_there = |record: &&macula_dht::Record| !self.inner.liveness.has_left(&record.announcer.id);
        Ok(found.records.iter().filter(is_there).map(info).collect())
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

/// What a record says of its offer; nothing, if it is of another kind.
fn offer_of(value: Bytes) -> wire::ProcedureOffer {
    decode(value).unwrap_or_default()
}

#[cfg(test)]
#[path = "rpc_test.rs"]
mod tests;
