//! The ordered stream of notes to another gateway.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use macula::gateway::SESSIONS_PROCEDURE;
use macula::pubsub::PAYLOAD_BYTES_MAX;
use macula::rpc::CallError;
use macula::{CallRequest, Error, Node, NodeId};
use macula_proto::erase::boxed;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio_util::task::AbortOnDropHandle;

use super::PEER_TIMEOUT;
use super::note::{Note, Request};
use super::trust::{Gateway, NoteFilter};
use crate::session::Sessions;

/// Maximum size of the notes in one request.
const BATCH_BYTES: usize = 512 * 1024;

/// Size above which a note is split, because a request of older releases holds at most 1 MiB.
const NOTE_BYTES_MAX: usize = 1_023 * 1024;

/// Maximum number of notes queued for an unresponsive peer. On overflow, the [`Peer`] is replaced by a new one.
const WAITING_MAX: usize = 100_000;

/// How long notes are collected before a batch is sent.
const BATCH_DELAY: Duration = Duration::from_millis(1);

const RETRY: Duration = Duration::from_millis(200);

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
    pub(super) fn new(node: Node, id: NodeId, instance: u64, sessions: Sessions) -> Arc<Self> {
        let waiting = Mutex::default();
        let filled = Notify::new();
        let acked = watch::Sender::new(0);
        let shared = Arc::new(Shared { waiting, filled, acked, has_failed: watch::Sender::new(false) });
        let task = AbortOnDropHandle::new(tokio::spawn(boxed(serve(shared.clone(), node, id, sessions))));
        Arc::new(Self { instance, shared, _task: task })
    }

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

async fn serve(shared: Arc<Shared>, node: Node, id: NodeId, sessions: Sessions) {
    let mut filter = NoteFilter::of(Gateway::new(node.clone(), id));
    loop {
        shared.filled.notified().await;
        tokio::time::sleep(BATCH_DELAY).await;
        loop {
            let (notes, count): (Vec<Arc<EncodedNote>>, u64) = {
                let waiting = shared.waiting.lock();
                let mut bytes = 0;
                let fits = |note: &&Arc<EncodedNote>| {
                    let is_first = bytes == 0;
                    bytes += note.json.len();
                    is_first || bytes <= BATCH_BYTES
                };
                let notes: Vec<Arc<EncodedNote>> = waiting.notes.iter().take_while(fits).cloned().collect();
                let later = (waiting.notes.len() - notes.len()) as u64;
                (notes, waiting.count - later)
            };
            if notes.is_empty() {
                break;
            }
            let allowed: Vec<Arc<EncodedNote>> =
                notes.iter().filter(|it| filter.allows(&it.note)).cloned().collect();
            for batch in batches(allowed) {
                let batch: Vec<&[u8]> = batch.iter().map(|it| &*it.json).collect();
                while !notify(&node, id, &batch).await {
                    let was_responding = !shared.has_failed.send_replace(true);
                    if was_responding || sessions.replication().has_only_failing_replicas(&id) {
                        sessions.stop_waiting_for_replicas();
                    }
                    tokio::time::sleep(RETRY).await;
                }
            }
            shared.has_failed.send_replace(false);
            {
                let mut waiting = shared.waiting.lock();
                waiting.notes.drain(..notes.len());
                waiting.waited = Duration::ZERO;
            }
            for note in notes.iter().filter(|note| note.unacked.fetch_sub(1, Relaxed) == 1) {
                sessions.on_note_acked(&note.note);
            }
            shared.acked.send_modify(|acked| *acked = count.max(*acked));
        }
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
