//! Tracking of one attempt in the provider statistics.

use std::sync::Arc;

use macula_proto::{Clock, NodeId};
use tokio::time::Instant;

use crate::client::providers::Entry;
use crate::client::responses::AttemptError;
use crate::client::stats::Penalty;
use crate::{Attempt, CallError, Cause};

/// A guard that counts a call as in flight at a provider and records the outcome.
pub(crate) struct AttemptTracker {
    provider: NodeId,
    /// `None` for the local node, or if the procedure has no cache entry.
    stats: Option<TrackingState>,
}

struct TrackingState {
    entry: Arc<Entry>,
    sequence: u64,
    penalty: Penalty,
    clock: Arc<dyn Clock>,
    deadline: Instant,
    answered: bool,
}

impl AttemptTracker {
    pub(crate) const fn untracked(provider: NodeId) -> Self {
        Self { provider, stats: None }
    }

    pub(crate) fn new(
        provider: NodeId,
        entry: Arc<Entry>,
        sequence: u64,
        penalty: Penalty,
        clock: Arc<dyn Clock>,
        deadline: Instant,
    ) -> Self {
        entry.stats.lock().sent(provider);
        Self {
            provider,
            stats: Some(TrackingState { entry, sequence, penalty, clock, deadline, answered: false }),
        }
    }

    pub(crate) const fn provider(&self) -> NodeId {
        self.provider
    }

    /// Records a response from the provider, with its load if reported.
    pub(crate) fn answered(&mut self, load: Option<u32>) {
        let Some(state) = &mut self.stats else { return };
        state.answered = true;
        if let Some(load) = load {
            state.entry.stats.lock().answered(self.provider, load, state.clock.now());
        }
    }

    /// Records a failed attempt. Returns `Ok` if another provider may be tried, and otherwise the call's
    /// error.
    pub(crate) fn ended(&mut self, ended: AttemptError, idempotent: bool) -> Result<Attempt, CallError> {
        match ended {
            AttemptError::NotRun(cause) => {
                self.refused(&cause);
                Ok(Attempt { provider: self.provider, cause })
            }
            AttemptError::Lost(cause) if idempotent => {
                self.failed();
                Ok(Attempt { provider: self.provider, cause: Cause::Lost(cause) })
            }
            ended => Err(self.error(ended)),
        }
    }

    /// Records that the provider did not accept the call.
    fn refused(&mut self, cause: &Cause) {
        match cause {
            // The provider is alive and responding, so it is not penalised.
            Cause::Overloaded | Cause::Forbidden(_) => self.answered(None),
            _ => self.failed(),
        }
    }

    /// Penalises the provider after it was unreachable or lost.
    fn failed(&mut self) {
        let Some(state) = &mut self.stats else { return };
        state.answered = true;
        state.entry.stats.lock().failed(self.provider, state.sequence, state.clock.now(), state.penalty);
    }

    /// Returns the error for a call that cannot be retried.
    pub(crate) fn error(&mut self, ended: AttemptError) -> CallError {
        match ended {
            AttemptError::Error(error) => error,
            AttemptError::Lost(cause) => {
                self.failed();
                CallError::Lost { provider: self.provider, cause }
            }
            // The provider had already reported that the handler started.
            AttemptError::NotRun(cause) => CallError::Protocol {
                provider: self.provider,
                cause: format!("it refused a call that it had accepted: {cause}"),
                maybe_ran: true,
            },
        }
    }
}

impl Drop for AttemptTracker {
    fn drop(&mut self) {
        let Some(state) = &self.stats else { return };
        let silent = !state.answered && Instant::now() >= state.deadline;
        if silent {
            // The provider did not respond before the deadline, so prefer others for a while.
            self.failed();
        }
        if let Some(state) = &self.stats {
            state.entry.stats.lock().finished(self.provider);
        }
    }
}
