//! Keeps deliveries out of the batch while their clients are about to acknowledge them.
//!
//! Their publishers wait meanwhile. All held deliveries join the batch when one of them is overdue, and before any
//! prompt change, so that the disk never has a publisher's later message without an earlier one.

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::atomic::Ordering::Relaxed;

use macula_gateway_clients::pace::HOLD_TIME;
use tokio::time::Instant;

use super::{DeliveryKey, Pending, Queued, Shared, Urgency};

/// Maximum number of held deliveries, which are searched linearly. One more makes them all join the batch.
const HELD_MAX: usize = 1_024;

/// The held deliveries, oldest first.
pub(super) type HeldDeliveries = VecDeque<HeldDelivery>;

pub(super) struct HeldDelivery {
    since: Instant,
    key: DeliveryKey,
    queued: Queued,
}

impl Shared {
    /// Holds a new delivery if its publisher can wait, and otherwise writes it promptly.
    pub(in crate::store) fn hold(&self, key: DeliveryKey, queued: Queued) {
        let mut pending = self.pending.lock();
        let is_writable = !self.has_failed.load(Relaxed) && !pending.is_closing;
        let may_hold = is_writable && self.publishers.can_wait() && pending.held.len() < HELD_MAX;
        pending.held.push_back(HeldDelivery { since: self.now(), key, queued });
        if !may_hold {
            self.release_held(&mut pending);
        } else if pending.held.len() == 1 {
            self.wake_writer();
        }
    }

    /// Deletes a completed delivery, and returns it if it had not been written yet. Otherwise, `urgency` applies.
    pub(in crate::store) fn complete(&self, key: DeliveryKey, urgency: Urgency) -> Option<Queued> {
        self.change_with(Urgency::None, |pending| self.remove(pending, key, urgency))
    }

    /// Like [`complete`](Self::complete), for a caller that has locked the batch.
    pub(super) fn remove(&self, pending: &mut Pending, key: DeliveryKey, urgency: Urgency) -> Option<Queued> {
        let Some(at) = pending.held.iter().position(|held| held.key == key) else {
            let unwritten = pending.take(key);
            if pending.queues.contains_key(&key) {
                pending.urgency = pending.urgency.max(urgency);
            }
            return unwritten;
        };
        self.unheld.notify_waiters();
        pending.held.remove(at).map(|held| held.queued)
    }

    /// Like [`written`](Self::written) for the changes up to `time`, but lets held deliveries wait for their clients.
    pub(in crate::store) async fn settled(&self, time: Instant) {
        loop {
            let unheld = pin!(self.unheld.notified());
            if self.pending.lock().held.front().is_none_or(|held| held.since > time) {
                break;
            }
            unheld.await;
        }
        self.wait_for_batch(Urgency::Prompt).await;
    }

    /// Adds all held deliveries to the batch, which is then written promptly.
    pub(super) fn release_held(&self, pending: &mut Pending) {
        if pending.held.is_empty() {
            return;
        }
        while let Some(HeldDelivery { key, queued, .. }) = pending.held.pop_front() {
            pending.queues.insert(key, Some(queued));
        }
        pending.urgency = Urgency::Prompt;
        pending.has_news = true;
        self.unheld.notify_waiters();
        self.wake_writer();
    }

    /// Releases the held deliveries if one is overdue. Otherwise, returns the time at which the first will be.
    pub(super) fn expire_held(&self, pending: &mut Pending, now: Instant) -> Option<Instant> {
        let due_at = pending.held.front()?.since + HOLD_TIME;
        if due_at <= now {
            self.release_held(pending);
        }
        (due_at > now).then_some(due_at)
    }
}
