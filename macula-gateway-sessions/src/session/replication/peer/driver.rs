//! The task that sends the queued notes.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use macula::{Node, NodeId};
use macula_proto::erase::boxed;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio_util::task::AbortOnDropHandle;

use super::{BATCH_BYTES, EncodedNote, Peer, Shared, batches, notify};
use crate::session::Sessions;
use crate::session::replication::trust::{Gateway, NoteFilter};

/// How long notes are collected before a batch is sent.
const BATCH_DELAY: Duration = Duration::from_millis(1);

const RETRY: Duration = Duration::from_millis(200);

impl Peer {
    pub(in crate::session::replication) fn new(
        node: Node,
        id: NodeId,
        instance: u64,
        sessions: Sessions,
    ) -> Arc<Self> {
        let waiting = Mutex::default();
        let filled = Notify::new();
        let acked = watch::Sender::new(0);
        let shared = Arc::new(Shared { waiting, filled, acked, has_failed: watch::Sender::new(false) });
        let serving = node.closed().run_until_cancelled_owned(serve(shared.clone(), node, id, sessions));
        let task = AbortOnDropHandle::new(tokio::spawn(boxed(async { _ = serving.await })));
        Arc::new(Self { instance, shared, _task: task })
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
