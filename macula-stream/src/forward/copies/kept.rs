//! The subscriber's side: keeps the copies, and restores the references to them.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use macula_proto::{NodeId, wire};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::queue::{CopyQueue, MessageKey, key_of};
use crate::message::reduce_lifetime;
use crate::store::ReaderId;

/// Memory that the limits of recent streams share, within the following bounds.
const SHARED_BYTES: usize = 32 << 20;
const LIMIT_BYTES_MIN: usize = 512 << 10;
const LIMIT_BYTES_MAX: usize = 4 << 20;

/// The copies of each publisher and local reader.
#[derive(Default)]
pub(crate) struct KeptCopies(Mutex<BTreeMap<(NodeId, ReaderId), CopyQueue<KeptCopy>>>);

struct KeptCopy {
    message: Bytes,
    references: u32,
    /// The time to which the message's lifetime refers.
    sent_at: Instant,
}

impl KeptCopies {
    /// Returns the limit for a new stream: the size of its copies at which it evicts the oldest before it adds a batch.
    pub(crate) fn grant(&self, peer: NodeId, reader: ReaderId) -> usize {
        let mut queues = self.0.lock();
        queues.entry((peer, reader)).or_default();
        (SHARED_BYTES / queues.len()).clamp(LIMIT_BYTES_MIN, LIMIT_BYTES_MAX)
    }

    /// Keeps the messages of a batch to which other streams will refer. `delay` is its time in transit.
    pub(crate) fn keep(
        &self,
        peer: NodeId,
        reader: ReaderId,
        limit_bytes: usize,
        batch: &[wire::DurableEntry],
        delay: Duration,
    ) {
        let mut originals = batch.iter().filter(|entry| entry.references > 0).peekable();
        if originals.peek().is_none() {
            return;
        }
        let now = Instant::now();
        let sent_at = now.checked_sub(delay).unwrap_or(now);
        let mut queues = self.0.lock();
        let queue = queues.entry((peer, reader)).or_default();
        queue.evict_while(|_, bytes| bytes >= limit_bytes);
        for entry in originals {
            // A slice would keep the whole batch in memory.
            let message = Bytes::copy_from_slice(&entry.message);
            queue.push(entry, KeptCopy { message, references: entry.references, sent_at });
        }
    }

    /// Restores the messages of a batch's references. Returns `false` if one is missing, or if they exceed `bytes_max`.
    pub(crate) fn restore(&self, peer: NodeId, batch: &mut [wire::DurableEntry], bytes_max: usize) -> bool {
        let mut bytes = 0;
        for entry in batch.iter_mut().filter(|entry| entry.is_reference) {
            let mut queues = self.0.lock();
            let mut of_peer = queues.range_mut((peer, 0)..=(peer, ReaderId::MAX));
            let Some(message) = of_peer.find_map(|(_, queue)| take(queue, key_of(entry))) else {
                return false;
            };
            bytes += message.len();
            if bytes > bytes_max {
                return false;
            }
            entry.message = message;
        }
        true
    }

    pub(crate) fn expire(&self) {
        self.0.lock().retain(|_, queue| !queue.is_expired());
    }

    #[cfg(test)]
    pub(super) fn bytes(&self) -> usize {
        self.0.lock().values().map(CopyQueue::bytes).sum()
    }
}

/// Returns a message with its remaining lifetime, and frees the copy after its last reference.
fn take(queue: &mut CopyQueue<KeptCopy>, key: MessageKey) -> Option<Bytes> {
    let copy = queue.get_mut(key)?;
    let mut message = copy.message.clone();
    reduce_lifetime(&mut message, copy.sent_at.elapsed());
    copy.references -= 1;
    if copy.references == 0 {
        queue.remove(key);
    }
    Some(message)
}
