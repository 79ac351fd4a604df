//! The quick way of a call: small, to the only provider there is, which is connected. It waits for nothing but the answer, so
//! that the state of choosing, connecting and trying elsewhere is not carried along.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_dht::Directory;
use macula_proto::{NodeId, Timestamp};
use macula_transport::Transport;
use tokio::time::Instant;

use crate::client::answers::{Event, Judge};
use crate::client::providers::Entry;
use crate::client::roster::Penalty;
use crate::client::tracked::Tracked;
use crate::mux::{self, Asked, Session};
use crate::rpc::Inner;
use crate::server::registry::Procedure;
use crate::{CallError, CallRequest};

/// The only provider of a procedure, and the stream that calls to it share. To be looked at before each call: see
/// [`Inner::is_good`].
pub(crate) struct Way {
    entry: Arc<Entry>,
    /// Of what the directory knew.
    generation: u64,
    provider: NodeId,
    sequence: u64,
    session: Arc<Session>,
    /// What calls of one kind have in common.
    body: Bytes,
}

/// A call that was sent the quick way.
pub(crate) struct Quick {
    asked: Asked,
    tracked: Tracked,
    judge: Judge,
}

impl<T: Transport, D: Directory> Inner<T, D> {
    /// The way of small calls like this one; `None` if they have to go the long way.
    pub(crate) fn way(&self, request: &CallRequest, now: Timestamp) -> Option<Way> {
        if request.target.is_some() || request.cancel.is_some() {
            return None;
        }
        let procedure = Procedure { realm: request.realm.clone(), name: request.procedure.clone() };
        let entry = self.providers.callable(&procedure, now)?;
        // Read first, so that what changes meanwhile is noticed.
        let generation = entry.generation();
        let found = entry.current();
        let [only] = &found.records[..] else { return None };
        let provider = only.announcer.id;
        let sequence = only.sequence;
        let session = self.sessions.open(&provider)?;
        let body = entry.body(request);
        let way = Way { entry, generation, provider, sequence, session, body };
        self.is_good(&way).then_some(way)
    }

    /// Whether the provider is still the only one, and there, as far as this node knows.
    pub(crate) fn is_good(&self, way: &Way) -> bool {
        let host = &self.host;
        let entry = &way.entry;
        let is_offered_here = || !host.registry.is_empty() && host.registry.get(entry.procedure()).is_some();
        entry.generation() == way.generation
            && way.provider != host.node
            && !self.liveness.is_gone(&way.provider)
            && !is_offered_here()
    }

    /// Sends a call on its way; `None` if it has to go the long way after all. `after` is the time until `deadline`.
    pub(crate) fn send(
        &self,
        way: &Way,
        payload: Bytes,
        after: Duration,
        deadline: Instant,
    ) -> Option<Quick> {
        if payload.len() > mux::PAYLOAD_BYTES_MAX {
            return None;
        }
        let asked = way.session.ask(way.body.clone(), payload, after, deadline)?;
        self.metrics.calls_shared.inc();
        let penalty = Penalty { base: self.config.penalty, max: self.config.penalty_max };
        let clock = self.clock.clone();
        let tracked = Tracked::new(way.provider, way.entry.clone(), way.sequence, penalty, clock, deadline);
        Some(Quick { asked, tracked, judge: Judge { provider: way.provider, after } })
    }
}

impl Quick {
    /// Waits for the answer; `None` if the call never left, and has to go the long way.
    pub(crate) async fn end(mut self, request: &CallRequest) -> Option<Result<Event, CallError>> {
        let event = self.judge.numbered((&mut self.asked).await)?;
        let Event::Done { outcome, load, cache_for } = event else { return Some(Ok(event)) };
        if load.is_some() {
            self.tracked.answered(load);
        }
        let ended = match outcome {
            Ok(reply) => return Some(Ok(Event::Done { outcome: Ok(reply), load, cache_for })),
            Err(ended) => ended,
        };
        // There is nobody else to try it with.
        let untaken = |attempt| CallError::no_taker(request, vec![attempt]);
        Some(Err(self.tracked.ended(ended, request.idempotent).map_or_else(|error| error, untaken)))
    }
}
