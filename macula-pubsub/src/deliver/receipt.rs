//! Receipts, which track whether a node's subscriptions processed a message.
//!
//! ```text
//!   tracker ─┬─ receipt in a queue ── received ── dropped by the application ──▶ taken
//!            └─ receipt in a queue ── evicted, or its subscription ended ──────▶ lost
//! ```
//!
//! The tracker's callback runs once, when the last receipt is dropped.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use tokio::sync::oneshot;

/// Outcome of delivering a message on one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// Every matching subscription processed the message.
    Taken,
    /// At least one matching subscription lost the message.
    Lagged,
    /// The node no longer has a subscription for this topic or group.
    NoSubscriber,
    /// Subscriptions match the topic, but their filters rejected the message.
    Unwanted,
    /// The node's policy forbids the message.
    Refused,
    /// The message is a duplicate, and the outcome of the original is no longer known.
    Forgotten,
}

/// Callback that is passed the outcome and whether any application received a copy.
type Callback = Box<dyn FnOnce(Outcome, bool) + Send>;

/// Issues the receipts for one message.
#[derive(Debug)]
pub(crate) struct Tracker {
    message: Arc<Shared>,
    is_awaited: bool,
}

/// Tracks one subscription's copy of a message. Clones refer to the same copy.
#[derive(Debug, Clone)]
pub(crate) struct Receipt(Arc<Copy>);

struct Copy {
    needs_acknowledgement: AtomicBool,
    received: AtomicBool,
    message: Arc<Shared>,
}

pub(crate) struct Shared {
    received: AtomicBool,
    lost: AtomicBool,
    callback: Mutex<Option<(Outcome, Callback)>>,
}

impl Tracker {
    /// Creates a tracker that calls `callback` once all receipts have been dropped.
    pub(crate) fn new(callback: impl FnOnce(Outcome) + Send + 'static) -> Self {
        Self::with_callback(true, |outcome, _| callback(outcome))
    }

    /// Like [`new`](Self::new), but also tells the callback whether any application received a copy.
    /// `is_awaited` indicates whether the publisher waits for the outcome.
    pub(crate) fn with_callback(
        is_awaited: bool,
        callback: impl FnOnce(Outcome, bool) + Send + 'static,
    ) -> Self {
        let callback: Callback = Box::new(callback);
        let message = Arc::new(Shared {
            received: AtomicBool::new(false),
            lost: AtomicBool::new(false),
            callback: Mutex::new(Some((Outcome::Taken, callback))),
        });
        Self { message, is_awaited }
    }

    /// Returns whether the publisher waits for the outcome.
    pub(crate) const fn is_awaited(&self) -> bool {
        self.is_awaited
    }

    /// Creates a tracker that reports the outcome on a channel.
    pub(crate) fn with_outcome() -> (Self, oneshot::Receiver<Outcome>) {
        let (callback, outcome) = oneshot::channel();
        let callback = move |outcome| {
            // The receiver may have been dropped.
            let _ = callback.send(outcome);
        };
        (Self::new(callback), outcome)
    }

    /// Issues a receipt for another copy.
    pub(crate) fn receipt(&self) -> Receipt {
        Receipt(Arc::new(Copy {
            needs_acknowledgement: AtomicBool::new(false),
            received: AtomicBool::new(false),
            message: self.message.clone(),
        }))
    }

    /// Sets the outcome to report when no subscription was given a copy.
    pub(crate) fn none(self, outcome: Outcome) {
        if let Some((stored, _)) = self.message.callback.lock().as_mut() {
            *stored = outcome;
        }
    }
}

impl Receipt {
    /// Marks the copy as received by the application, so that dropping it counts as success.
    pub(crate) fn received(&self) {
        self.0.received.store(true, Ordering::Release);
        self.0.message.received.store(true, Ordering::Release);
    }

    /// Sets whether dropping the copy counts as a loss even if it was received.
    pub(crate) fn set_needs_acknowledgement(&self, is_needed: bool) {
        self.0.needs_acknowledgement.store(is_needed, Ordering::Release);
    }

    /// Marks the copy as not processed by the application.
    pub(crate) fn lost(&self) {
        self.0.message.lost.store(true, Ordering::Release);
    }
}

impl Drop for Copy {
    fn drop(&mut self) {
        if !*self.received.get_mut() || *self.needs_acknowledgement.get_mut() || std::thread::panicking() {
            self.message.lost.store(true, Ordering::Release);
        }
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        if let Some((outcome, callback)) = self.callback.get_mut().take() {
            let outcome = if *self.lost.get_mut() { Outcome::Lagged } else { outcome };
            callback(outcome, *self.received.get_mut());
        }
    }
}

impl fmt::Debug for Copy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Copy(received: {})", self.received.load(Ordering::Relaxed))
    }
}

impl fmt::Debug for Shared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Shared(lost: {})", self.lost.load(Ordering::Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    fn tracker() -> (Tracker, mpsc::Receiver<Outcome>) {
        let (callback, outcomes) = mpsc::sync_channel(1);
        (Tracker::new(move |outcome| callback.send(outcome).unwrap()), outcomes)
    }

    #[test]
    fn message_is_acknowledged_once_all_copies_are_dropped() {
        let (tracker, outcomes) = tracker();
        let first = tracker.receipt();
        let second = tracker.receipt();
        drop(tracker);
        first.received();
        let clone = first.clone();
        drop(first);
        second.received();
        drop(second);
        assert!(outcomes.try_recv().is_err(), "a clone of the first is still in use");
        drop(clone);
        assert_eq!(outcomes.try_recv(), Ok(Outcome::Taken));
    }

    #[test]
    fn unreceived_or_panicked_copy_is_lost() {
        let (lost, outcomes) = tracker();
        let first = lost.receipt();
        let second = lost.receipt();
        drop((lost, first));
        second.received();
        drop(second);
        assert_eq!(outcomes.try_recv(), Ok(Outcome::Lagged));

        let (panics, outcomes) = tracker();
        let receipt = panics.receipt();
        drop(panics);
        receipt.received();
        let handler = std::panic::AssertUnwindSafe(move || {
            let _held = receipt;
            panic!("deliberate panic in the handler");
        });
        assert!(std::panic::catch_unwind(handler).is_err());
        assert_eq!(outcomes.try_recv(), Ok(Outcome::Lagged));
    }

    #[test]
    fn tracker_without_copies_reports_reason() {
        let (tracker, outcomes) = tracker();
        tracker.none(Outcome::NoSubscriber);
        assert_eq!(outcomes.try_recv(), Ok(Outcome::NoSubscriber));
    }
}
