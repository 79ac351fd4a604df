//! Provider selection, connection setup and retries. A call is retried only if it is idempotent or its
//! handler definitely did not run.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use macula_dht::{Directory, Found};
use macula_proto::{Forbidden, NodeId, Timestamp};
use macula_transport::{StreamTx as _, Target, Transport, TransportError};
use tokio::time::{sleep, timeout};

use super::opened::Opened;
use crate::client::limits::CallLimits;
use crate::client::providers::Entry;
use crate::client::responses::{
    AttemptContext, AttemptError, Event, LocalResponses, RemoteResponses, ResponseSource,
};
use crate::client::stats::Penalty;
use crate::client::tracker::AttemptTracker;
use crate::rpc::Inner;
use crate::server::host::{Incoming, Shape};
use crate::server::registry::Procedure;
use crate::{Attempt, CallError, CallRequest, Candidate, Cause, PartSender, Strategy, message, mux};

/// Maximum number of providers tried for one call, including unreachable ones.
const CHOICES_MAX: usize = 16;

/// Interval at which a waiting idempotent call checks whether its provider is suspected or dead.
const SUSPICION_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The response source of a started call, and the sender for its request parts.
type StartedCall = (Box<dyn ResponseSource>, Option<PartSender>);

/// The parameters that all attempts of a call share.
struct CallContext<'a> {
    request: &'a CallRequest,
    procedure: Procedure,
    shape: Shape,
    limits: &'a CallLimits,
}

/// The result of trying one provider.
enum AttemptOutcome {
    Accepted(Opened),
    /// The call fails without trying further providers.
    Failed(CallError),
    /// The next provider may be tried.
    Retry(Attempt),
}

/// One provider to try.
struct Choice {
    id: NodeId,
    target: Target,
    /// Sequence number of the provider's directory record.
    sequence: u64,
}

/// The providers to try, in order, and the procedure's cache entry.
struct Plan {
    choices: Vec<Choice>,
    entry: Option<Arc<Entry>>,
}

impl<T: Transport, D: Directory> Inner<T, D> {
    /// Tries providers until one accepts the call.
    pub(crate) async fn open(
        &self,
        request: &CallRequest,
        shape: Shape,
        limits: &CallLimits,
    ) -> Result<Opened, CallError> {
        let procedure = Procedure { realm: request.realm.clone(), name: request.procedure.clone() };
        let call = CallContext { request, procedure, shape, limits };
        let mut tried = Vec::new();
        if self.prefers_local(&call) {
            let here = Plan { choices: vec![Choice::by_id(self.host.node)], entry: None };
            if let Some(done) = self.try_all(&call, &here, &mut tried).await {
                return done;
            }
        }
        match self.plan(&call, !tried.is_empty()).await {
            Ok(plan) => match self.try_all(&call, &plan, &mut tried).await {
                Some(done) => done,
                None => Err(self.unaccepted_error(&call, &plan, tried)),
            },
            Err(error) if tried.is_empty() => Err(error),
            Err(_) => Err(CallError::not_accepted(request, tried)),
        }
    }

    /// Returns whether to try the local handler before consulting the directory.
    fn prefers_local(&self, call: &CallContext<'_>) -> bool {
        let local_first = self.strategy(call) == Strategy::LocalFirst && call.request.target.is_none();
        local_first && self.host.registry.get(&call.procedure).is_some()
    }

    /// Returns the error for a call that no provider accepted.
    fn unaccepted_error(&self, call: &CallContext<'_>, plan: &Plan, tried: Vec<Attempt>) -> CallError {
        let refused = plan.entry.as_ref().filter(|_| tried.is_empty()).and_then(|entry| entry.refused());
        match refused {
            Some(forbidden) => self.forbidden(&forbidden),
            None => CallError::not_accepted(call.request, tried),
        }
    }

    /// Returns the error for a denial by the local node's policy.
    fn forbidden(&self, forbidden: &Forbidden) -> CallError {
        CallError::Forbidden { provider: self.host.node, text: forbidden.to_string() }
    }

    async fn plan(&self, call: &CallContext<'_>, tried_here: bool) -> Result<Plan, CallError> {
        self.providers.may_call(&call.procedure).map_err(|forbidden| self.forbidden(&forbidden))?;
        if let Some(id) = call.request.target {
            let may_answer = self.providers.may_register(&call.procedure, id);
            may_answer.map_err(|forbidden| self.forbidden(&forbidden))?;
            let entry = self.providers.cached(&call.procedure, self.clock.now());
            let found = entry.as_ref().map(|entry| entry.current()).unwrap_or_default();
            return Ok(Plan { choices: vec![Choice::new(id, &found)], entry });
        }
        let entry = self.providers.entry(&call.procedure);
        let found = match self.providers.found(&entry).await {
            Ok(found) => found,
            Err(_) if self.host.registry.get(&call.procedure).is_some() => Arc::default(),
            Err(cause) => {
                return Err(CallError::Directory { procedure: call.request.procedure.clone(), cause });
            }
        };
        let mut candidates = self.candidates(call, &found, &entry, self.clock.now());
        candidates.retain(|candidate| !(tried_here && candidate.local));
        self.strategy(call).order(&mut candidates, entry.next_turn(), &mut *self.rng.lock());
        let choices = candidates.iter().take(CHOICES_MAX);
        let choices = choices.map(|candidate| Choice::new(candidate.id, &found)).collect();
        Ok(Plan { choices, entry: Some(entry) })
    }

    fn candidates(
        &self,
        call: &CallContext<'_>,
        found: &Found,
        entry: &Entry,
        now: Timestamp,
    ) -> Vec<Candidate> {
        let here = self.host.node;
        let rtts: BTreeMap<NodeId, Duration> = match self.strategy(call) {
            Strategy::Nearest => self.transport.peers().into_iter().map(|peer| (peer.id, peer.rtt)).collect(),
            _ => BTreeMap::new(),
        };
        let stats = entry.stats.lock();
        let is_member = |id: NodeId| id != here && !self.liveness.has_left(&id);
        let remote = found.records.iter().filter(|record| is_member(record.announcer.id)).map(|record| {
            let id = record.announcer.id;
            Candidate {
                id,
                local: false,
                rtt: rtts.get(&id).copied(),
                load: stats.load(&id, now),
                penalised: self.is_suspected(&id) || stats.is_penalised(&id, record.sequence, now),
            }
        });
        let local = self.host.registry.get(&call.procedure).map(|offer| Candidate {
            id: here,
            local: true,
            rtt: None,
            load: offer.in_flight(),
            penalised: false,
        });
        remote.chain(local).collect()
    }

    /// Tries the plan's providers in order. Returns `None` if every attempt failed in a way that allows a
    /// retry.
    async fn try_all(
        &self,
        call: &CallContext<'_>,
        plan: &Plan,
        tried: &mut Vec<Attempt>,
    ) -> Option<Result<Opened, CallError>> {
        let attempts_max = self.config.attempts_max.max(1);
        for (nth, choice) in plan.choices.iter().take(CHOICES_MAX).enumerate() {
            if tried.iter().filter(|attempt| attempt.cause.was_reached()).count() >= attempts_max {
                break;
            }
            if !tried.is_empty() {
                self.metrics.calls_retried.inc();
            }
            let others_left = nth + 1 < plan.choices.len().min(CHOICES_MAX);
            match self.try_one(call, plan, choice, others_left).await {
                AttemptOutcome::Accepted(opened) => return Some(Ok(opened)),
                AttemptOutcome::Failed(error) => return Some(Err(error)),
                AttemptOutcome::Retry(attempt) => tried.push(attempt),
            }
        }
        None
    }

    async fn try_one(
        &self,
        call: &CallContext<'_>,
        plan: &Plan,
        choice: &Choice,
        others_left: bool,
    ) -> AttemptOutcome {
        let mut tracker = self.track(call, plan, choice);
        // Boxed so that this large future is not moved through every layer of the call.
        let started = Box::pin(self.start(call, choice, others_left, &mut tracker));
        let started = if call.request.idempotent && others_left && choice.id != self.host.node {
            tokio::select! {
                biased;
                started = started => started,
                () = self.until_suspected(&choice.id) => {
                    Err(AttemptError::Lost("the provider is suspected to be down".into()))
                }
            }
        } else {
            started.await
        };
        let ended = match started {
            Ok((first, (responses, parts))) => {
                return AttemptOutcome::Accepted(Opened { responses, first, tracker, parts });
            }
            Err(ended) => ended,
        };
        match &ended {
            AttemptError::NotRun(_) => call.limits.delivery.was_refused(),
            AttemptError::Lost(_) => call.limits.delivery.was_lost(),
            AttemptError::Error(_) => {}
        }
        match tracker.ended(ended, call.request.idempotent) {
            Ok(attempt) => AttemptOutcome::Retry(attempt),
            Err(error) => AttemptOutcome::Failed(error),
        }
    }

    /// Returns whether a provider is dead or suspected.
    pub(crate) fn is_suspected(&self, id: &NodeId) -> bool {
        self.liveness.is_gone(id) || self.liveness.is_suspect(id)
    }

    /// Waits until a provider is dead or suspected.
    async fn until_suspected(&self, id: &NodeId) {
        while !self.is_suspected(id) {
            sleep(SUSPICION_CHECK_INTERVAL).await;
        }
    }

    /// Sends the call to one provider and waits for its first event, or for the reply of a unary call.
    async fn start(
        &self,
        call: &CallContext<'_>,
        choice: &Choice,
        others_left: bool,
        tracker: &mut AttemptTracker,
    ) -> Result<(Event, StartedCall), AttemptError> {
        let context = AttemptContext { provider: choice.id, after: call.limits.after };
        let (mut responses, parts) = if choice.id == self.host.node {
            self.start_local(call, context)?
        } else {
            if !self.transport.is_connected(&choice.id) {
                // Boxed so that calls on an existing connection do not pay for this future's size.
                Box::pin(self.connect(call, choice, others_left)).await?;
            }
            match self.call_multiplexed(call, choice.id, context).await {
                None => self.start_remote(call, choice.id, context).await?,
                answered => (Box::new(answered) as Box<dyn ResponseSource>, None),
            }
        };
        loop {
            let event = responses.next().await;
            let load = match &event {
                Event::Done { load, .. } => *load,
                _ => None,
            };
            tracker.answered(load);
            match event {
                Event::Done { outcome: Err(ended), .. } => return Err(ended),
                Event::Accepted | Event::Progress(_) if !call.shape.streamed => {}
                event => return Ok((event, (responses, parts))),
            }
        }
    }

    fn start_local(
        &self,
        call: &CallContext<'_>,
        context: AttemptContext,
    ) -> Result<StartedCall, AttemptError> {
        let incoming =
            Incoming::new(call.request, call.procedure.clone(), self.host.node, call.limits, call.shape);
        let mut running = self.host.start(incoming).map_err(|refused| context.refused(refused))?;
        call.limits.delivery.begins();
        let parts = PartSender::to_local(&mut running, call.limits);
        Ok((Box::new(LocalResponses { running, accepted: !call.shape.streamed, context }), parts))
    }

    async fn connect(
        &self,
        call: &CallContext<'_>,
        choice: &Choice,
        others_left: bool,
    ) -> Result<(), AttemptError> {
        let connecting = self.transport.connect(choice.target.clone());
        // Limit the wait if there are alternatives. Also limit it for a suspected provider, so that the
        // caller gets an error before the deadline.
        let connected = if others_left || self.is_suspected(&choice.id) {
            let wait = self.config.connect_wait_max.min(call.limits.remaining() / 2);
            timeout(wait, connecting).await.map_err(|_| AttemptError::NotRun(Cause::ConnectTimeout(wait)))?
        } else {
            connecting.await
        };
        match connected {
            Ok(_) => Ok(()),
            Err(error @ TransportError::NoAddress(_)) => {
                self.connect_by_directory(call, choice.id, error).await
            }
            Err(error) => Err(AttemptError::NotRun(Cause::Unreachable(error))),
        }
    }

    /// Connects to a target node whose address is unknown. If the node offers the procedure, its directory
    /// record has the address.
    async fn connect_by_directory(
        &self,
        call: &CallContext<'_>,
        id: NodeId,
        unknown: TransportError,
    ) -> Result<(), AttemptError> {
        let entry = self.providers.entry(&call.procedure);
        let found = self.providers.found(&entry).await.unwrap_or_default();
        let connected = match found.by(&id) {
            Some(record) => self.transport.connect(Target::Contact(record.announcer.clone())).await,
            None => Err(unknown),
        };
        connected.map(drop).map_err(|error| AttemptError::NotRun(Cause::Unreachable(error)))
    }

    /// Makes a small call on the multiplexed stream and waits for its result. Returns `None` if the call has
    /// not run and needs a dedicated stream.
    async fn call_multiplexed(
        &self,
        call: &CallContext<'_>,
        provider: NodeId,
        context: AttemptContext,
    ) -> Option<Event> {
        let small = call.request.payload.len() <= mux::PAYLOAD_BYTES_MAX;
        if !small || call.shape.streamed || call.shape.parts {
            return None;
        }
        let session = self.sessions.with(&provider, &self.transport, &self.metrics)?;
        let body = mux::call_body(call.request);
        let payload = call.request.payload.clone();
        call.limits.delivery.begins();
        let pending =
            session.start_call(body, payload, call.limits.remaining(), call.limits.expiry.deadline)?;
        self.metrics.calls_shared.inc();
        context.numbered(pending.await)
    }

    async fn start_remote(
        &self,
        call: &CallContext<'_>,
        provider: NodeId,
        context: AttemptContext,
    ) -> Result<StartedCall, AttemptError> {
        let first = message::call_frame(call.request, call.limits.remaining(), call.shape)
            .expect("a validated request fits in a frame");
        call.limits.delivery.begins();
        // If opening fails, the first frame was not delivered. An idle connection can close at any time, so
        // retry once on a new connection.
        let opened = match self.transport.stream(provider, first.clone()).await {
            Err(TransportError::NotConnected(_)) => self.transport.stream(provider, first).await,
            opened => opened,
        };
        let (mut tx, rx) = opened.map_err(|error| AttemptError::NotRun(Cause::Unreachable(error)))?;
        let parts = if call.shape.parts {
            Some(PartSender::remote(tx, call.limits))
        } else {
            // Send the FIN with the request. This fails if the provider has stopped reading, which the
            // receive half will report.
            let _ = tx.finish();
            None
        };
        Ok((Box::new(RemoteResponses { rx, silent: true, context, metrics: self.metrics.clone() }), parts))
    }

    fn track(&self, call: &CallContext<'_>, plan: &Plan, choice: &Choice) -> AttemptTracker {
        let Some(entry) = plan.entry.as_ref().filter(|_| choice.id != self.host.node) else {
            return AttemptTracker::untracked(choice.id);
        };
        let penalty = Penalty { base: self.config.penalty, max: self.config.penalty_max };
        let clock = self.clock.clone();
        let deadline = call.limits.expiry.deadline;
        AttemptTracker::new(choice.id, entry.clone(), choice.sequence, penalty, clock, deadline)
    }

    fn strategy(&self, call: &CallContext<'_>) -> Strategy {
        call.request.strategy.unwrap_or(self.config.strategy)
    }
}

impl Choice {
    fn new(id: NodeId, found: &Found) -> Self {
        match found.by(&id) {
            Some(record) if !record.announcer.addrs.is_empty() => {
                Self { id, target: Target::Contact(record.announcer.clone()), sequence: record.sequence }
            }
            Some(record) => Self { sequence: record.sequence, ..Self::by_id(id) },
            None => Self::by_id(id),
        }
    }

    const fn by_id(id: NodeId) -> Self {
        Self { id, target: Target::Id(id), sequence: 0 }
    }
}
