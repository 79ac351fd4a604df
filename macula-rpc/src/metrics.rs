//! RPC metrics.

use std::sync::Arc;

use macula_proto::{Clock, Events, Name, Timestamp, report};
use macula_transport::DurationHistogram;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::{Registry, Unit};

use crate::{CallError, CallRequest};

/// The `outcome` label of a successful call.
const OK: &str = "ok";

/// RPC metrics of one node. Export them with [`register`](Self::register).
#[derive(Clone, Debug)]
pub struct RpcMetrics {
    /// Calls started by this node.
    pub calls_started: Counter,
    /// Completed calls of this node, by outcome.
    pub calls_completed: Family<Outcome, Counter>,
    /// The `ok` counter of `calls_completed`, cached to avoid a lookup for each call.
    calls_succeeded: Counter,
    /// Calls of this node that timed out.
    pub calls_timed_out: Counter,
    /// Calls of this node that are in flight.
    pub calls_in_flight: Gauge,
    /// Call duration in seconds, for all outcomes.
    pub call_seconds: DurationHistogram,
    /// Calls sent on a multiplexed stream.
    pub calls_shared: Counter,
    /// Retries at another provider.
    pub calls_retried: Counter,
    /// Procedures registered on this node since its start.
    pub registrations_added: Counter,
    /// Procedures unregistered since its start.
    pub registrations_removed: Counter,
    /// Handlers started.
    pub handlers_started: Counter,
    /// Handlers running.
    pub handlers_in_flight: Gauge,
    /// Handler run time in seconds, for all outcomes.
    pub handler_seconds: DurationHistogram,
    /// Handlers that returned an error.
    pub handler_errors: Counter,
    /// Handlers that panicked.
    pub handler_panics: Counter,
    /// Handlers stopped because their caller was gone.
    pub handlers_cancelled: Counter,
    /// Handlers stopped at their deadline.
    pub handlers_timed_out: Counter,
    /// Incoming calls that were refused before their handler started, by reason.
    pub calls_refused: Family<Outcome, Counter>,
    /// Frames from peers that were dropped because they belong to no call.
    pub frames_dropped: Counter,
    /// Calls answered from the reply cache.
    pub cache_hits: Counter,
    /// Replies added to the cache.
    pub cache_stored: Counter,
    /// Replies evicted from the cache before they expired.
    pub cache_evicted: Counter,
    /// Current number of cached replies.
    pub cache_entries: Gauge,
    /// Current size of the reply cache, in bytes.
    pub cache_bytes: Gauge,
    /// The sink for this layer's events.
    pub(crate) events: Events,
}

/// The label `outcome`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct Outcome {
    /// A [`CallError`]'s kind, or `ok`.
    pub outcome: &'static str,
}

impl Default for RpcMetrics {
    fn default() -> Self {
        let calls_completed: Family<Outcome, Counter> = Family::default();
        let calls_succeeded = calls_completed.get_or_create(&Outcome { outcome: OK }).clone();
        Self {
            calls_started: Counter::default(),
            calls_completed,
            calls_succeeded,
            calls_timed_out: Counter::default(),
            calls_in_flight: Gauge::default(),
            call_seconds: DurationHistogram::default(),
            calls_shared: Counter::default(),
            calls_retried: Counter::default(),
            registrations_added: Counter::default(),
            registrations_removed: Counter::default(),
            handlers_started: Counter::default(),
            handlers_in_flight: Gauge::default(),
            handler_seconds: DurationHistogram::default(),
            handler_errors: Counter::default(),
            handler_panics: Counter::default(),
            handlers_cancelled: Counter::default(),
            handlers_timed_out: Counter::default(),
            calls_refused: Family::default(),
            frames_dropped: Counter::default(),
            cache_hits: Counter::default(),
            cache_stored: Counter::default(),
            cache_evicted: Counter::default(),
            cache_entries: Gauge::default(),
            cache_bytes: Gauge::default(),
            events: Events::default(),
        }
    }
}

impl RpcMetrics {
    /// Adds all metrics to `registry` with the prefix `rpc_`.
    pub fn register(&self, registry: &mut Registry) {
        let rpc = registry.sub_registry_with_prefix("rpc");
        rpc.register("calls_started", "Calls started", self.calls_started.clone());
        rpc.register("calls_completed", "Finished calls, by outcome", self.calls_completed.clone());
        rpc.register("calls_timed_out", "Calls that reached their deadline", self.calls_timed_out.clone());
        rpc.register("calls_in_flight", "Calls in flight", self.calls_in_flight.clone());
        rpc.register_with_unit("call", "Duration of calls", Unit::Seconds, self.call_seconds.clone());
        rpc.register(
            "calls_shared",
            "Small calls that shared a stream with others",
            self.calls_shared.clone(),
        );
        rpc.register("calls_retried", "Calls retried at another provider", self.calls_retried.clone());
        rpc.register("registrations_added", "Procedures registered", self.registrations_added.clone());
        rpc.register("registrations_removed", "Procedures unregistered", self.registrations_removed.clone());
        rpc.register("handlers_started", "Handlers started", self.handlers_started.clone());
        rpc.register("handlers_in_flight", "Handlers running", self.handlers_in_flight.clone());
        rpc.register_with_unit(
            "handler",
            "Duration of handlers",
            Unit::Seconds,
            self.handler_seconds.clone(),
        );
        rpc.register("handler_errors", "Handlers that returned an error", self.handler_errors.clone());
        rpc.register("handler_panics", "Handlers that panicked", self.handler_panics.clone());
        rpc.register(
            "handlers_cancelled",
            "Handlers stopped because their caller was gone",
            self.handlers_cancelled.clone(),
        );
        rpc.register(
            "handlers_timed_out",
            "Handlers stopped at their deadline",
            self.handlers_timed_out.clone(),
        );
        rpc.register("calls_refused", "Calls refused by this node, by reason", self.calls_refused.clone());
        rpc.register(
            "frames_dropped",
            "Frames dropped because they belong to no call",
            self.frames_dropped.clone(),
        );
        rpc.register("cache_hits", "Calls answered from the cache", self.cache_hits.clone());
        rpc.register("cache_stored", "Replies added to the cache", self.cache_stored.clone());
        rpc.register("cache_evicted", "Unexpired replies evicted from the cache", self.cache_evicted.clone());
        rpc.register("cache_entries", "Replies in the cache", self.cache_entries.clone());
        rpc.register(
            "cache_bytes",
            "Size of the reply cache, including the requests",
            self.cache_bytes.clone(),
        );
    }
}

/// Records the metrics of one outgoing call. If it is dropped before [`end`](Self::end), the call counts as
/// cancelled.
pub(crate) struct CallRecord {
    metrics: Arc<RpcMetrics>,
    clock: Arc<dyn Clock>,
    started: Timestamp,
    procedure: Name,
    ended: bool,
}

impl CallRecord {
    pub(crate) fn start(metrics: &Arc<RpcMetrics>, clock: &Arc<dyn Clock>, request: &CallRequest) -> Self {
        metrics.calls_started.inc();
        tracing::debug!(realm = %request.realm, procedure = %request.procedure, "call started");
        metrics.calls_in_flight.inc();
        Self {
            metrics: metrics.clone(),
            clock: clock.clone(),
            started: clock.now(),
            procedure: request.procedure.clone(),
            ended: false,
        }
    }

    /// Records the call's outcome. Only the first outcome counts.
    pub(crate) fn end(&mut self, error: Option<&CallError>) {
        if !self.ended && matches!(error, Some(CallError::Deadline { .. })) {
            self.metrics.calls_timed_out.inc();
            let waited = self.clock.now() - self.started;
            report!(
                self.metrics.events,
                Debug,
                "call_timed_out",
                "a call reached its deadline",
                procedure = self.procedure,
                after_ms = waited.as_millis()
            );
        }
        self.count(error.map_or(OK, CallError::kind));
    }

    pub(crate) const fn started(&self) -> Timestamp {
        self.started
    }

    fn count(&mut self, outcome: &'static str) {
        if self.ended {
            return;
        }
        self.ended = true;
        match outcome {
            OK => self.metrics.calls_succeeded.inc(),
            _ => self.metrics.calls_completed.get_or_create(&Outcome { outcome }).inc(),
        };
        self.metrics.calls_in_flight.dec();
        let took = self.clock.now() - self.started;
        self.metrics.call_seconds.observe(took);
        tracing::debug!(procedure = %self.procedure, outcome, ?took, "call completed");
    }
}

impl Drop for CallRecord {
    fn drop(&mut self) {
        self.count("cancelled");
    }
}
