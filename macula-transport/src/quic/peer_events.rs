//! Reports connections and disconnections to the handler, in order.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::watch;

use super::receive::Receiver;
use crate::PeerEvent;

#[derive(Default)]
pub(crate) struct PeerEvents {
    pub(super) receiver: watch::Sender<Option<Arc<dyn Receiver>>>,
    /// Events awaiting delivery. They are queued under the pool's lock, so their order matches the pool's
    /// changes.
    events: Mutex<VecDeque<PeerEvent>>,
    delivery_lock: Mutex<()>,
}

impl PeerEvents {
    /// Queues an event. The caller must hold the pool's lock. Events are discarded unless `serve` is running.
    pub(super) fn queue(&self, event: PeerEvent) {
        if self.receiver.borrow().is_some() {
            self.events.lock().push_back(event);
        }
    }

    /// Delivers all queued events in order. When this returns, the events have been delivered, either by this
    /// task or by a concurrent one.
    pub(super) fn deliver(&self) {
        let Some(receiver) = self.receiver.borrow().clone() else { return };
        let _in_order = self.delivery_lock.lock();
        loop {
            let event = self.events.lock().pop_front();
            match event {
                Some(event) => receiver.on_peer(event),
                None => return,
            }
        }
    }
}
