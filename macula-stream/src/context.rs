//! The node's identity, log and services, on which all parts of the service build.

use std::collections::BTreeSet;
use std::sync::Arc;

use macula_proto::{Access, Action, Clock, Events, Gate, Liveness, NodeId, Realm};
use tokio::sync::{Notify, watch};

use crate::access::Authorizer;
use crate::attached::AttachedStreams;
use crate::clock::MessageClock;
use crate::interest::Matcher;
use crate::store::{Ledger, Reader, ReaderId, Refusal, Store};
use crate::{DropReason, DurableError, DurableMetrics};

/// The state that subscriptions, recording and forwarding have in common.
pub(crate) struct DeliveryContext {
    pub(crate) me: NodeId,
    pub(crate) realms: BTreeSet<Realm>,
    /// Whether the log is in memory.
    pub(crate) is_volatile: bool,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) message_clock: MessageClock,
    pub(crate) gate: Arc<dyn Gate>,
    pub(crate) authorizer: Authorizer,
    pub(crate) liveness: Arc<dyn Liveness>,
    pub(crate) store: Arc<Store>,
    pub(crate) matcher: Matcher,
    /// Locked after the ledger.
    pub(crate) attached: AttachedStreams,
    /// Notified when messages are queued for a remote subscription that has no running forwarder.
    pub(crate) needs_forwarder: Notify,
    /// Number of queries that wait for the captures to append what they have collected.
    pub(crate) capture_queries: watch::Sender<usize>,
    pub(crate) metrics: DurableMetrics,
    pub(crate) events: Events,
}

impl DeliveryContext {
    pub(crate) fn wake_forwarder(&self, reader: ReaderId) {
        if !self.store.wake_reader(reader) {
            self.needs_forwarder.notify_one();
        }
    }

    pub(crate) fn is_active(&self, id: ReaderId, reader: &Reader) -> bool {
        match reader.destination.target() {
            Some((node, _)) => node == self.me || self.liveness.is_present(&node),
            None => reader.destination.is_local() && self.store.signal(id).is_some(),
        }
    }

    pub(crate) fn is_barred(&self, realm: &Realm, peer: NodeId) -> bool {
        self.gate.check_further(Access { peer, realm, action: Action::Enter }).is_err()
    }

    pub(crate) fn remove(&self, ledger: &mut Ledger, id: ReaderId, reason: DropReason) {
        ledger.remove_reader(id, reason);
        self.store.wake_reader(id);
    }

    /// Lets the subscriptions expire at once that an operator has discarded, as long as their nodes are absent.
    pub(crate) fn expire_discarded(&self, ledger: &mut Ledger) {
        let is_due = |(id, reader): &(ReaderId, &Reader)| {
            let destination = &reader.destination;
            destination.is_discarded
                && destination.successor.is_none()
                && !reader.is_expired()
                && !self.is_active(*id, reader)
        };
        let due: Vec<(ReaderId, u64)> = ledger
            .readers()
            .filter(is_due)
            .map(|(id, reader)| (id, reader.destination.expiry_secs))
            .collect();
        for (id, expiry_secs) in due {
            ledger.set_idle(id, expiry_secs);
            ledger.drop_all(id, DropReason::Deleted);
        }
    }

    pub(crate) fn describe(&self, ledger: &Ledger, refusal: Refusal, reader: &Reader) -> DurableError {
        let full = |reader: &Reader| DurableError::BacklogFull {
            name: reader.destination.definition.name.clone(),
            owner: reader.destination.remote_owner().unwrap_or(self.me),
        };
        match refusal {
            Refusal::Backlog => full(reader),
            Refusal::Log | Refusal::Displaced => {
                let readers =
                    ledger.readers().map(|(_, reader)| reader).filter(|reader| !reader.is_drained());
                let largest =
                    readers.max_by_key(|reader| (!ledger.drops_oldest(reader), reader.queued_bytes()));
                largest.map_or(DurableError::OutboxFull, full)
            }
            Refusal::Disk(cause) => DurableError::Storage(cause),
        }
    }
}
