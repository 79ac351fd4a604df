//! The fast path for small calls to a procedure's only provider over an existing stream.
//!
//! It only waits for the reply, so its future omits the state for selection, connection setup and retries.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_dht::Directory;
use macula_proto::{NodeId, Timestamp};
use macula_transport::Transport;
use tokio::time::Instant;

use crate::client::providers::Entry;
use crate::client::responses::{AttemptContext, Event};
use crate::client::stats::Penalty;
use crate::client::tracker::AttemptTracker;
use crate::mux::{self, PendingCall, Session};
use crate::rpc::Inner;
use crate::server::registry::Procedure;
use crate::{CallError, CallRequest};

/// The only provider of a procedure and the multiplexed stream to it. Validate it with
/// [`Inner::is_route_valid`] before each call.
pub(crate) struct Route {
    entry: Arc<Entry>,
    /// Generation of the provider list from which the route was built.
    generation: u64,
    provider: NodeId,
    sequence: u64,
    session: Arc<Session>,
    /// The encoded call header.
    body: Bytes,
}

/// A call in flight on the fast path.
pub(crate) struct FastCall {
    pending: PendingCall,
    tracker: AttemptTracker,
    context: AttemptContext,
}

impl<T: Transport, D: Directory> Inner<T, D> {
    /// Returns the fast-path route for calls like `request`, or `None` if they need the slow path.
    pub(crate) fn route(&self, request: &CallRequest, now: Timestamp) -> Option<Route> {
        if request.target.is_some() || request.cancel.is_some() {
            return None;
        }
        let procedure = Procedure { realm: request.realm.clone(), name: request.procedure.clone() };
        let entry = self.providers.callable(&procedure, now)?;
        // Read the generation first, so that a concurrent change invalidates the route.
        let generation = entry.generation();
        let found = entry.current();
        let [only] = &found.records[..] else { return None };
        let provider = only.announcer.id;
        let sequence = only.sequence;
        let session = self.sessions.open(&provider)?;
        let body = entry.body(request);
        let route = Route { entry, generation, provider, sequence, session, body };
        self.is_route_valid(&route).then_some(route)
    }

    /// Returns whether the route's provider is still the only one and is not known to be gone.
    pub(crate) fn is_route_valid(&self, route: &Route) -> bool {
        let host = &self.host;
        let entry = &route.entry;
        let is_offered_here = || !host.registry.is_empty() && host.registry.get(entry.procedure()).is_some();
        entry.generation() == route.generation
            && route.provider != host.node
            && !self.liveness.is_gone(&route.provider)
            && !is_offered_here()
    }

    /// Sends a call along a route, or returns `None` if it needs the slow path. `after` is the time until
    /// `deadline`.
    pub(crate) fn send(
        &self,
        route: &Route,
        payload: Bytes,
        after: Duration,
        deadline: Instant,
    ) -> Option<FastCall> {
        if payload.len() > mux::PAYLOAD_BYTES_MAX {
            return None;
        }
        let pending = route.session.start_call(route.body.clone(), payload, after, deadline)?;
        self.metrics.calls_shared.inc();
        let penalty = Penalty { base: self.config.penalty, max: self.config.penalty_max };
        let clock = self.clock.clone();
        let tracker = AttemptTracker::new(
            route.provider,
            route.entry.clone(),
            route.sequence,
            penalty,
            clock,
            deadline,
        );
        Some(FastCall { pending, tracker, context: AttemptContext { provider: route.provider, after } })
    }
}

impl FastCall {
    /// Waits for the result. Returns `None` if the call was not sent and needs the slow path.
    pub(crate) async fn end(&mut self, request: &CallRequest) -> Option<Result<Event, CallError>> {
        let event = self.context.numbered((&mut self.pending).await)?;
        let Event::Done { outcome, load, cache_for } = event else { return Some(Ok(event)) };
        if load.is_some() {
            self.tracker.answered(load);
        }
        let ended = match outcome {
            Ok(reply) => return Some(Ok(Event::Done { outcome: Ok(reply), load, cache_for })),
            Err(ended) => ended,
        };
        // There is no other provider to retry with.
        let unaccepted = |attempt| CallError::not_accepted(request, vec![attempt]);
        Some(Err(self.tracker.ended(ended, request.idempotent).map_or_else(|error| error, unaccepted)))
    }
}
