//! Keeps deliveries out of the batch while their clients are about to acknowledge them.
//!
//! Their publishers wait meanwhile. All unwritten deliveries join the batch when one of them is overdue, and before any
//! prompt change, so that the disk never has a publisher's later message without an earlier one.

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::atomic::Ordering::Relaxed;

use macula_gateway_clients::pace::HOLD_TIME;
use tokio::time::Instant;

use super::{DeliveryKey, Pending, Queued, Shared, Urgency};

/// Maximum number of unwritten deliveries, which are searched linearly. One more makes them all join the batch.
const UNWRITTEN_MAX: usize = 1_024;

/// The unwritten deliveries, oldest first.
pub(super) type UnwrittenDeliveries = VecDeque<UnwrittenDelivery>;

pub(super) struct UnwrittenDelivery {
    since: Instant,
    key: DeliveryKey,
    queued: Queued,
}

impl Shared {
    /// Holds a new delivery if its publisher can wait, and otherwise writes it promptly.
    pub(in crate::store) fn hold(&self, key: DeliveryKey, queued: Queued) {
        let mut pending = self.pending.lock();
        let is_writable = !self.has_failed.load(Relaxed) && !pending.is_closing;
        let may_hold = is_writable && self.publishers.can_wait() && pending.unwritten.len() < UNWRITTEN_MAX;
        pending.unwritten.push_back(UnwrittenDelivery { since: self.now(), key, queued });
        if !may_hold {
            self.release_unwritten(&mut pending);
        } else if pending.unwritten.len() == 1 {
            self.wake_writer();
        }
    }

    /// Deletes a completed delivery, and returns it if it had not been written yet. Otherwise, `urgency` applies.
    pub(in crate::store) fn complete(&self, key: DeliveryKey, urgency: Urgency) -> Option<Queued> {
        self.change_with(Urgency::None, |pending| self.remove(pending, key, urgency))
    }

    /// Like [`complete`](Self::complete), for a caller that has locked the batch.
    pub(super) fn remove(&self, pending: &mut Pending, key: DeliveryKey, urgency: Urgency) -> Option<Queued> {
        let Some(at) = pending.unwritten.iter().position(|unwritten| unwritten.key == key) else {
            let unwritten = pending.take(key);
            if pending.queues.contains_key(&key) {
                pending.urgency = pending.urgency.max(urgency);
            }
            return unwritten;
        };
        self.unheld.notify_waiters();
        pending.unwritten.remove(at).map(|unwritten| unwritten.queued)
    }

    /// Like [`written`](Self::written) for the changes up to `time`, but lets unwritten deliveries wait for their clients.
    pub(in crate::store) async fn settled(&self, time: Instant) {
        loop {
            let unheld = pin!(self.unheld.notified());
            if self.pending.lock().unwritten.front().is_none_or(|unwritten| unwritten.since > time) {
                break;
            }
            unheld.await;
        }
        self.wait_for_batch(Urgency::Prompt).await;
    }

    /// Adds all unwritten deliveries to the batch, which is then written promptly.
    pub(super) fn release_unwritten(&self, pending: &mut Pending) {
        if pending.unwritten.is_empty() {
            return;
        }
        while let Some(UnwrittenDelivery { key, queued, .. }) = pending.unwritten.pop_front() {
            pending.queues.insert(key, Some(queued));
        }
        pending.urgency = Urgency::Prompt;
        pending.has_news = true;
        self.unheld.notify_waiters();
        self.wake_writer();
    }

    /// Releases the unwritten deliveries if one is overdue. Otherwise, returns the time at which the first will be.
    pub(super) fn expire_unwritten(&self, pending: &mut Pending, now: Instant) -> Option<Instant> {
        let due_at = pending.unwritten.front()?.since + HOLD_TIME;
        if due_at <= now {
            self.release_unwritten(pending);
        }
        (due_at > now).then_some(due_at)
    }
}
