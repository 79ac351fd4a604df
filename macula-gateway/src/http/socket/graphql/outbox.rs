//! The queue of a GraphQL WebSocket's outgoing messages, bounded in number and size.

use tokio::sync::{mpsc, watch};

/// Capacity of the queue. Senders wait while it is full.
const MESSAGES_MAX: usize = 64;

/// Size of the unsent messages at which subscriptions pause.
const PAUSE_BYTES: usize = 256 * 1024;

/// Size of the unsent messages at which further results are refused.
pub(super) const BYTES_MAX: usize = 16 * 1024 * 1024;

/// The sending side of the queue.
#[derive(Clone)]
pub(super) struct Outbox {
    queue: mpsc::Sender<Queued>,
    unsent_bytes: watch::Sender<usize>,
}

/// A message that counts as unsent until it is dropped.
pub(super) struct Queued {
    pub(super) text: String,
    bytes: usize,
    unsent_bytes: watch::Sender<usize>,
}

impl Outbox {
    pub(super) fn new() -> (Self, mpsc::Receiver<Queued>) {
        let (queue, receiver) = mpsc::channel(MESSAGES_MAX);
        (Self { queue, unsent_bytes: watch::Sender::new(0) }, receiver)
    }

    /// Returns whether the client has stopped reading, so that results must be refused.
    pub(super) fn is_full(&self) -> bool {
        *self.unsent_bytes.borrow() >= BYTES_MAX
    }

    /// Waits until the client has read most of its messages.
    pub(super) async fn drained(&self) {
        // The channel cannot close, since `self` is a sender.
        let _ = self.unsent_bytes.subscribe().wait_for(|bytes| *bytes < PAUSE_BYTES).await;
    }

    pub(super) async fn send(&self, text: String) {
        let bytes = text.len();
        self.unsent_bytes.send_modify(|unsent| *unsent += bytes);
        // The queue closes only when the connection is ending.
        let _ = self.queue.send(Queued { text, bytes, unsent_bytes: self.unsent_bytes.clone() }).await;
    }
}

impl Drop for Queued {
    fn drop(&mut self) {
        self.unsent_bytes.send_modify(|unsent| *unsent -= self.bytes);
    }
}
