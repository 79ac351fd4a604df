//! The ordered stream of notes to another gateway.

mod driver;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use macula::gateway::SESSIONS_PROCEDURE;
use macula::pubsub::PAYLOAD_BYTES_MAX;
use macula::rpc::CallError;
use macula::{CallRequest, Error, Node, NodeId};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio_util::task::AbortOnDropHandle;

use super::note::{Note, Request};

/// Timeout for a gateway whose answer is optional.
pub(super) const PEER_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum size of the notes in one request.
const BATCH_BYTES: usize = 512 * 1024;

/// Size above which a note is split, because a request of older releases holds at most 1 MiB.
const NOTE_BYTES_MAX: usize = 1_023 * 1024;

/// Maximum number of notes queued for an unresponsive peer. On overflow, the [`Peer`] is replaced by a new one.
const WAITING_MAX: usize = 100_000;

/// The sender of notes to one instance of another gateway.
pub(super) struct Peer {
    /// See [`macula::Member::instance`].
    instance: u64,
    shared: Arc<Shared>,
    _task: AbortOnDropHandle<()>,
}

struct Shared {
    waiting: Mutex<Waiting>,
    filled: Notify,
    /// Number of notes that the gateway has acknowledged.
    acked: watch::Sender<u64>,
    /// Whether the latest request has failed.
    has_failed: watch::Sender<bool>,
}

/// A note with its encoding, which all recipients share.
pub(super) struct EncodedNote {
    pub(super) note: Note,
    pub(super) json: Vec<u8>,
    /// Number of responsive recipients that have not acknowledged the note.
    pub(super) unacked: AtomicUsize,
}

#[derive(Default)]
struct Waiting {
    notes: VecDeque<Arc<EncodedNote>>,
    /// Total number of notes submitted.
    count: u64,
    /// Whether the queue has overflowed.
    has_lost_some: bool,
    /// Longest timeout that has expired since the last answer. Waits up to this length are skipped.
    waited: Duration,
}

impl From<Note> for EncodedNote {
    fn from(note: Note) -> Self {
        let json = serde_json::to_vec(&note).expect("all map keys serialize as strings");
        Self { note, json, unacked: AtomicUsize::new(1) }
    }
}

impl Peer {
    /// Returns whether this peer belongs to `instance` and has dropped no notes.
    pub(super) fn is_usable(&self, instance: Option<u64>) -> bool {
        instance == Some(self.instance) && !self.shared.waiting.lock().has_lost_some
    }

    pub(super) fn notify(&self, note: Arc<EncodedNote>) {
        let mut waiting = self.shared.waiting.lock();
        if waiting.notes.len() < WAITING_MAX {
            waiting.notes.push_back(note);
        } else {
            waiting.has_lost_some = true;
        }
        waiting.count += 1;
        drop(waiting);
        self.shared.filled.notify_one();
    }

    pub(super) fn is_responding(&self) -> bool {
        !*self.shared.has_failed.borrow()
    }

    /// Releases all waiters, because the gateway is gone.
    pub(super) fn give_up(&self) {
        self.shared.acked.send_replace(u64::MAX);
    }

    /// Waits up to `limit` for the gateway to acknowledge all pending notes or leave, and returns whether it
    /// did. Skips the wait if the gateway has already exceeded this timeout since its last response.
    pub(super) async fn flush(&self, limit: Duration) -> bool {
        let (count, waited) = {
            let waiting = self.shared.waiting.lock();
            (waiting.count, waiting.waited)
        };
        let mut acked = self.shared.acked.subscribe();
        let mut has_failed = self.shared.has_failed.subscribe();
        let answered = async {
            tokio::select! {
                _ = acked.wait_for(|acked| *acked >= count) => {}
                _ = has_failed.wait_for(|has_failed| *has_failed) => {}
            }
        };
        if limit > waited && tokio::time::timeout(limit, answered).await.is_err() {
            let mut waiting = self.shared.waiting.lock();
            waiting.waited = waiting.waited.max(limit);
        }
        *self.shared.acked.borrow() >= count
    }
}

/// Groups notes into requests, splitting a record that has too many subscriptions for one.
fn batches(notes: Vec<Arc<EncodedNote>>) -> Vec<Vec<Arc<EncodedNote>>> {
    let parts = notes.into_iter().flat_map(|encoded| {
        if encoded.json.len() <= NOTE_BYTES_MAX {
            return vec![encoded];
        }
        encoded.note.split().into_iter().map(|note| Arc::new(EncodedNote::from(note))).collect()
    });
    let mut batches: Vec<Vec<Arc<EncodedNote>>> = Vec::new();
    let mut bytes = 0;
    for part in parts {
        bytes += part.json.len();
        match batches.last_mut() {
            Some(batch) if bytes <= BATCH_BYTES => batch.push(part),
            _ => {
                bytes = part.json.len();
                batches.push(vec![part]);
            }
        }
    }
    batches
}

/// Sends a batch of notes. Returns `false` if it has to be retried.
pub(super) async fn notify(node: &Node, id: NodeId, notes: &[&[u8]]) -> bool {
    let payload = Request::of_notes(notes.iter().copied());
    if payload.len() > PAYLOAD_BYTES_MAX {
        tracing::warn!(bytes = payload.len(), "a session is too large to be replicated");
        return true;
    }
    let Ok(procedure) = SESSIONS_PROCEDURE.parse() else { return true };
    let request = CallRequest::new(procedure).realm(node.realm()).to(id).payload(payload);
    let result = node.call_with(request.timeout(PEER_TIMEOUT).idempotent(true)).await;
    // Retrying does not help if another release cannot parse the notes.
    matches!(result, Ok(_) | Err(Error::Call(CallError::Handler(_))))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_record_with_many_subscriptions_is_sent_in_several_requests() {
        let subscription = |n: usize| json!({ "pattern": format!("site.{n}.{}", "x".repeat(100)), "group": "g", "quality": 1 });
        let subscriptions: Vec<_> = (0..10_000).map(subscription).collect();
        let record =
            json!({ "user": "anna", "id": "a", "expires_after_secs": 1, "subscriptions": subscriptions });
        let note = EncodedNote::from(Note::Session(serde_json::from_value(record).unwrap()));
        let batches = batches(vec![Arc::new(note)]);
        for batch in &batches {
            assert!(batch.iter().map(|part| part.json.len()).sum::<usize>() <= BATCH_BYTES);
        }
        let notes: Vec<&Note> = batches.iter().flatten().map(|part| &part.note).collect();
        assert!(matches!(notes[0], Note::Session(head) if head.has_more_subscriptions));
        assert_eq!(notes.len(), 10_000);
    }
}
