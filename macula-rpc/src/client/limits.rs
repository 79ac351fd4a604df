//! A call's deadline, cancellation and delivery state.

use std::future::{Future, pending};
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use macula_transport::deadline_in;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use crate::{CallError, CallRequest};

/// A call's deadline, cancellation token and delivery state.
#[derive(Debug)]
pub(crate) struct CallLimits {
    pub(crate) expiry: Expiry,
    /// The total timeout, for error messages.
    pub(crate) after: Duration,
    pub(crate) delivery: Delivery,
}

/// The conditions that end the wait for a call: its deadline and its cancellation token.
#[derive(Clone, Debug)]
pub(crate) struct Expiry {
    pub(crate) deadline: Instant,
    cancel: Option<CancellationToken>,
}

/// Whether a handler may have been started for a call.
#[derive(Debug, Default)]
pub(crate) struct Delivery(AtomicU8);

const NOT_RUN: u8 = 0;
/// Sent to a provider that has not responded yet.
const IN_FLIGHT: u8 = 1;
/// Lost at some provider. Refusals by later providers do not reset this state.
const LOST: u8 = 2;

impl CallLimits {
    pub(crate) fn new(request: &CallRequest, timeout: Duration) -> Self {
        let expiry = Expiry { deadline: deadline_in(timeout), cancel: request.cancel.clone() };
        Self { expiry, after: timeout, delivery: Delivery::default() }
    }

    /// Returns the time until the deadline.
    pub(crate) fn remaining(&self) -> Duration {
        self.expiry.deadline.saturating_duration_since(Instant::now())
    }

    /// Runs `work` until it completes, the deadline passes or the call is cancelled.
    pub(crate) async fn within<R>(
        &self,
        work: impl Future<Output = Result<R, CallError>>,
    ) -> Result<R, CallError> {
        tokio::select! {
            biased;
            done = work => done,
            () = self.expiry.cancelled() => {
                Err(CallError::Cancelled { maybe_ran: self.delivery.maybe_ran() })
            }
            () = sleep_until(self.expiry.deadline) => Err(self.out_of_time()),
        }
    }

    pub(crate) fn out_of_time(&self) -> CallError {
        CallError::Deadline { after: self.after, maybe_ran: self.delivery.maybe_ran() }
    }
}

impl Expiry {
    pub(crate) fn is_over(&self) -> bool {
        Instant::now() >= self.deadline || self.cancel.as_ref().is_some_and(CancellationToken::is_cancelled)
    }

    /// Waits until the call is cancelled or its deadline passes.
    pub(crate) async fn ends(&self) {
        tokio::select! {
            biased;
            () = self.cancelled() => {}
            () = sleep_until(self.deadline) => {}
        }
    }

    async fn cancelled(&self) {
        match &self.cancel {
            Some(cancel) => cancel.cancelled().await,
            None => pending().await,
        }
    }
}

impl Delivery {
    /// Records that the call is being sent and may run from now on.
    pub(crate) fn begins(&self) {
        self.0.fetch_max(IN_FLIGHT, Ordering::Relaxed);
    }

    /// Records that the current provider did not run the call.
    pub(crate) fn was_refused(&self) {
        let _ = self.0.compare_exchange(IN_FLIGHT, NOT_RUN, Ordering::Relaxed, Ordering::Relaxed);
    }

    /// Records that the outcome at the current provider is unknown.
    pub(crate) fn was_lost(&self) {
        self.0.store(LOST, Ordering::Relaxed);
    }

    pub(crate) fn maybe_ran(&self) -> bool {
        self.0.load(Ordering::Relaxed) != NOT_RUN
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_later_refusal_does_not_undo_an_earlier_loss() {
        let delivery = Delivery::default();
        assert!(!delivery.maybe_ran());
        delivery.begins();
        assert!(delivery.maybe_ran());
        delivery.was_refused();
        assert!(!delivery.maybe_ran());
        delivery.begins();
        delivery.was_lost();
        delivery.begins();
        delivery.was_refused();
        assert!(delivery.maybe_ran());
    }
}
