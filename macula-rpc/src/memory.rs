//! An in-process implementation of [`Procedures`] that needs no transport.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use dashmap::DashMap;
use macula_dht::DirectoryError;
use macula_proto::{Access, Action, AllowAll, Clock, Contact, Gate, Name, NodeId, Realm, Timestamp};
use macula_transport::TokioClock;
use parking_lot::Mutex;
use rand::SeedableRng;
use rand::rngs::StdRng;

use crate::client::limits::CallLimits;
use crate::client::reply_cache::ReplyCache;
use crate::client::responses::{AttemptContext, Event, LocalResponses, ResponseSource as _};
use crate::client::tracker::AttemptTracker;
use crate::metrics::CallRecord;
use crate::server::host::{Host, Incoming, Shape};
use crate::server::registry::{Procedure, Withdrawal};
use crate::{
    CallError, CallRequest, Candidate, Handler, PartSender, Procedures, ProviderInfo, RegisterError,
    RegisterOptions, Registration, Reply, ResultStream, RpcConfig, RpcMetrics,
};

/// A set of in-process nodes that can call each other. Clones share the same network.
///
/// ```
/// use macula_proto::{NodeId, Realm};
/// use macula_rpc::{Call, CallRequest, MemoryRpcNetwork, Procedures, RegisterOptions};
///
/// # let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
/// # runtime.block_on(async {
/// let network = MemoryRpcNetwork::default();
/// let (anna, bert) = (network.node(NodeId::from_bytes([1; 32])), network.node(NodeId::from_bytes([2; 32])));
/// let echo = |call: Call| async move { Ok(call.payload.into()) };
/// let offer = anna.register(Realm::default(), "echo".parse()?, RegisterOptions::default(), echo).await?;
/// let reply = bert.call(CallRequest::new("echo".parse()?).payload("hello")).await?;
/// assert_eq!(reply.payload, "hello");
/// offer.unregister().await;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// # })?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Default)]
pub struct MemoryRpcNetwork {
    hosts: Arc<DashMap<NodeId, Arc<Host>>>,
}

/// A node of a [`MemoryRpcNetwork`]. Handlers have the same limits and guarantees as with
/// [`Rpc`](crate::Rpc), but messages are never lost or delayed.
#[derive(Clone)]
pub struct MemoryRpc {
    network: MemoryRpcNetwork,
    host: Arc<Host>,
    config: Arc<RpcConfig>,
    clock: Arc<dyn Clock>,
    rng: Arc<Mutex<StdRng>>,
    turn: Arc<AtomicU64>,
    reply_cache: Arc<ReplyCache>,
}

impl MemoryRpcNetwork {
    /// Adds a node with the default configuration and no access policy.
    pub fn node(&self, id: NodeId) -> MemoryRpc {
        self.node_with(id, Arc::new(AllowAll), RpcConfig::default())
    }

    /// Adds a node with the given gate and configuration, replacing any node with the same id.
    pub fn node_with(&self, id: NodeId, gate: Arc<dyn Gate>, config: RpcConfig) -> MemoryRpc {
        let host = Arc::new(Host::new(id, gate, Arc::new(RpcMetrics::default()), &config));
        self.hosts.insert(id, host.clone());
        let clock: Arc<dyn Clock> = Arc::new(TokioClock::default());
        MemoryRpc {
            network: self.clone(),
            rng: Arc::new(Mutex::new(StdRng::seed_from_u64(config.seed))),
            reply_cache: Arc::new(ReplyCache::new(
                &config,
                clock.clone(),
                host.metrics.clone(),
                host.gate.clone(),
            )),
            clock,
            turn: Arc::default(),
            config: Arc::new(config),
            host,
        }
    }

    /// Removes a node so that it receives no new calls. Running calls continue.
    pub fn remove(&self, id: &NodeId) {
        self.hosts.remove(id);
    }

    /// Returns the providers of a procedure, sorted by node id.
    fn offering(&self, procedure: &Procedure) -> Vec<Arc<Host>> {
        let offers = |host: &Arc<Host>| host.registry.get(procedure).is_some();
        let mut hosts: Vec<_> = self.hosts.iter().map(|host| host.clone()).filter(offers).collect();
        hosts.sort_by_key(|host| host.node);
        hosts
    }
}

/// A started call.
struct Opened {
    responses: LocalResponses,
    parts: Option<PartSender>,
    provider: NodeId,
}

impl MemoryRpc {
    /// Returns the node's metrics.
    pub fn metrics(&self) -> &RpcMetrics {
        &self.host.metrics
    }

    fn limits(&self, request: &CallRequest) -> Result<CallLimits, CallError> {
        request.check()?;
        Ok(CallLimits::new(request, request.timeout.unwrap_or(self.config.timeout)))
    }

    /// Returns the providers in the order in which to try them.
    fn order(&self, request: &CallRequest, procedure: &Procedure) -> Vec<Arc<Host>> {
        if let Some(target) = &request.target {
            return self.network.hosts.get(target).map(|host| host.clone()).into_iter().collect();
        }
        let hosts = self.network.offering(procedure);
        let candidate = |host: &Arc<Host>| Candidate {
            id: host.node,
            local: host.node == self.host.node,
            rtt: Some(Duration::ZERO),
            load: host.registry.get(procedure).map_or(0, |offer| offer.in_flight()),
            penalised: false,
        };
        let mut candidates: Vec<_> = hosts.iter().map(candidate).collect();
        let turn = self.turn.fetch_add(1, Ordering::Relaxed);
        let strategy = request.strategy.unwrap_or(self.config.strategy);
        strategy.order(&mut candidates, turn, &mut *self.rng.lock());
        let by_id = |id| hosts.iter().find(|host| host.node == id).cloned();
        candidates.iter().filter_map(|candidate| by_id(candidate.id)).collect()
    }

    fn open(&self, request: &CallRequest, shape: Shape, limits: &CallLimits) -> Result<Opened, CallError> {
        let procedure = Procedure { realm: request.realm.clone(), name: request.procedure.clone() };
        let mut tried = Vec::new();
        for host in self.order(request, &procedure).into_iter().take(self.config.attempts_max.max(1)) {
            let context = AttemptContext { provider: host.node, after: limits.after };
            match host.start(Incoming::new(request, procedure.clone(), self.host.node, limits, shape)) {
                Ok(mut running) => {
                    limits.delivery.begins();
                    let parts = PartSender::to_local(&mut running, limits);
                    let responses = LocalResponses { running, accepted: !shape.streamed, context };
                    return Ok(Opened { responses, parts, provider: host.node });
                }
                Err(refused) => {
                    tried.push(AttemptTracker::untracked(host.node).ended(context.refused(refused), false)?);
                }
            }
        }
        Err(CallError::not_accepted(request, tried))
    }

    async fn unary(&self, request: &CallRequest, now: Timestamp) -> Result<Reply, CallError> {
        let limits = self.limits(request)?;
        let ticket = match self.reply_cache.look_up(request, now) {
            Ok(reply) => return Ok(reply),
            Err(ticket) => ticket,
        };
        let Opened { mut responses, provider, .. } =
            self.open(request, Shape { streamed: false, parts: false }, &limits)?;
        limits
            .within(async {
                loop {
                    if let Event::Done { outcome, cache_for, .. } = responses.next().await {
                        let reply =
                            outcome.map_err(|ended| AttemptTracker::untracked(provider).error(ended))?;
                        self.reply_cache.store(request, ticket, &reply, cache_for);
                        return Ok(reply);
                    }
                }
            })
            .await
    }

    fn streamed(
        &self,
        request: &CallRequest,
        shape: Shape,
    ) -> Result<(ResultStream, Option<PartSender>), CallError> {
        let mut record = CallRecord::start(&self.host.metrics, &self.clock, request);
        let opened = self
            .limits(request)
            .and_then(|limits| self.open(request, shape, &limits).map(|opened| (limits, opened)))
            .inspect_err(|error| record.end(Some(error)));
        let (limits, Opened { responses, parts, provider }) = opened?;
        Ok((
            ResultStream::new(Box::new(responses), None, limits, AttemptTracker::untracked(provider), record),
            parts,
        ))
    }
}

impl Procedures for MemoryRpc {
    async fn register(
        &self,
        realm: Realm,
        procedure: Name,
        options: RegisterOptions,
        handler: impl Handler,
    ) -> Result<Registration, RegisterError> {
        let access = Access { peer: self.host.node, realm: &realm, action: Action::Register(&procedure) };
        self.host.gate.check(access)?;
        let procedure = Procedure { realm, name: procedure };
        self.host.registry.add(procedure, options, handler, Arc::new(NoDirectory))
    }

    async fn call(&self, request: CallRequest) -> Result<Reply, CallError> {
        let mut record = CallRecord::start(&self.host.metrics, &self.clock, &request);
        let outcome = self.unary(&request, record.started()).await;
        record.end(outcome.as_ref().err());
        outcome
    }

    async fn call_stream(&self, request: CallRequest) -> Result<ResultStream, CallError> {
        self.streamed(&request, Shape { streamed: true, parts: false }).map(|(results, _)| results)
    }

    async fn call_duplex(&self, request: CallRequest) -> Result<(PartSender, ResultStream), CallError> {
        match self.streamed(&request, Shape { streamed: true, parts: true })? {
            (results, Some(parts)) => Ok((parts, results)),
            (_, None) => unreachable!("a duplex call always has a part sender"),
        }
    }

    async fn providers(&self, realm: Realm, procedure: Name) -> Result<Vec<ProviderInfo>, DirectoryError> {
        let procedure = Procedure { realm, name: procedure };
        let info = |host: Arc<Host>| {
            let offer = host.registry.get(&procedure)?;
            Some(ProviderInfo {
                contact: Contact { id: host.node, addrs: Vec::new() },
                local: host.node == self.host.node,
                description: offer.options().description.clone(),
                concurrency_max: offer.options().concurrency_max,
                load: offer.in_flight(),
                penalised: false,
                cache_for: offer.options().cache_for,
            })
        };
        Ok(self.network.offering(&procedure).into_iter().filter_map(info).collect())
    }
}

/// A no-op withdrawal, because callers read the registries directly.
struct NoDirectory;

impl Withdrawal for NoDirectory {
    fn now(&self, _procedure: Procedure) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        Box::pin(std::future::ready(()))
    }

    fn later(&self, _procedure: Procedure) {}
}

impl fmt::Debug for MemoryRpcNetwork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "MemoryRpcNetwork({} nodes)", self.hosts.len())
    }
}

impl fmt::Debug for MemoryRpc {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "MemoryRpc(of {})", self.host.node.short())
    }
}
