//! The connections of sessions to the store.

use std::sync::{OnceLock, Weak};

use macula::pubsub::durable::Span;
use macula::{Name, Node};
use macula_gateway_clients::pace::SubscriberPace;

use super::queue::Queue;
use crate::delivery::{Delivery, SessionId};
use crate::store::{Repeatable, SavedDelivery, SessionWriter, Store, StoredSession};

/// The store of all sessions, which is created when the first one has to be persisted.
pub(super) struct LazyStore {
    node: Node,
    /// Holds `None` if there is no data directory, or the store could not be opened.
    store: OnceLock<Option<Store>>,
}

impl LazyStore {
    /// Creates the handle, with the result of opening an earlier run's store if there was one.
    pub(super) fn new(node: Node, earlier: Option<Option<Store>>) -> Self {
        Self { node, store: earlier.map_or_else(OnceLock::new, OnceLock::from) }
    }

    pub(super) fn get(&self) -> Option<&Store> {
        self.store.get()?.as_ref()
    }

    pub(super) fn writer(&self, session: SessionId) -> Option<SessionWriter> {
        let open = || self.node.operator().data_dir().and_then(Store::open).map(|(store, _)| store);
        Some(self.store.get_or_init(open).as_ref()?.writer(session))
    }

    /// Returns a message and a fix if persistent sessions are not being written to the data directory.
    pub(super) fn warning(&self) -> Option<(String, String)> {
        self.node.operator().data_dir()?;
        let (cause, fix) = match self.store.get()? {
            Some(store) => {
                (store.failure()?, "free some space or repair the disk; the gateway resumes by itself")
            }
            None => (
                "`gateway.redb` could not be opened".into(),
                "see the log for the cause, and restart the node",
            ),
        };
        Some((format!("persistent sessions are not being stored: {cause}"), fix.into()))
    }
}

/// The stored form of one session: all of it, only its will, or nothing.
pub(super) struct Stored {
    pub(super) id: SessionId,
    pub(super) session: Weak<dyn StoredSession>,
    /// Set if the session is persisted.
    pub(super) writer: Option<SessionWriter>,
    /// Set if only the will is persisted. Never set together with `writer`.
    pub(super) will_writer: Option<SessionWriter>,
    /// Whether the will is being published, and only remains in case the gateway fails first.
    pub(super) is_will_under_way: bool,
    pub(super) pace: SubscriberPace,
    pub(super) repeatable: Repeatable,
}

impl Stored {
    /// Returns whether the session is on a disk that accepts writes.
    pub(super) fn is_writable(&self) -> bool {
        self.writer.as_ref().is_some_and(SessionWriter::is_writable)
    }

    pub(super) fn new(id: SessionId, session: Weak<dyn StoredSession>) -> Self {
        Self {
            id,
            session,
            writer: None,
            will_writer: None,
            is_will_under_way: false,
            pace: SubscriberPace::default(),
            repeatable: Repeatable::default(),
        }
    }

    pub(super) const fn has_record(&self) -> bool {
        self.writer.is_some() || self.will_writer.is_some()
    }

    /// Schedules a write of the session's record, if it has one.
    pub(super) fn changed(&self) {
        if let Some(writer) = self.writer.as_ref().or(self.will_writer.as_ref())
            && self.session.strong_count() > 0
        {
            writer.changed(self.session.clone());
        }
    }

    /// Deletes the record that was stored only for the will, if there is one.
    pub(super) fn delete_will(&mut self) {
        if let Some(writer) = self.will_writer.take() {
            writer.end();
        }
    }

    pub(super) fn delete(&mut self) {
        self.delete_will();
        if let Some(writer) = self.writer.take() {
            writer.end();
        }
    }

    pub(super) fn supersede(&self, deliveries: &[Delivery]) {
        if let Some(writer) = &self.writer {
            deliveries.iter().for_each(|delivery| writer.superseded(delivery.number));
        }
    }

    /// Records that the client gets a QoS 0 message.
    pub(super) fn sent_unstored(&mut self, topic: &Name) {
        if let Some(writer) = &self.writer {
            writer.sent_unstored(topic, &mut self.repeatable);
        }
    }

    pub(super) fn persist_end(&self, packet: u16) {
        if let Some(writer) = &self.writer {
            writer.seen(packet, false);
            self.changed();
        }
    }

    pub(super) fn store_queue(&self, queue: &Queue) {
        let Some(writer) = &self.writer else { return };
        for (delivery, is_received) in queue.to_confirm() {
            writer.moved(SavedDelivery { delivery: delivery.clone(), is_received });
        }
    }

    /// Gives each queued message a position, by which other gateways can refer to it.
    pub(super) fn identify_queue(&mut self, queue: &mut Queue) {
        let changed = queue.identify();
        if let Some(writer) = &self.writer {
            changed.into_iter().for_each(|saved| writer.moved(saved));
        }
    }

    /// Sorts the paused spill. See [`merge_order`](crate::protocol::merge_order) for `template`.
    pub(super) fn sort_spill(&mut self, queue: &mut Queue, template: Vec<u64>) {
        if let Some(writer) = &self.writer {
            writer.sort_spill(template);
            queue.remember().cancel_scan();
        }
    }

    /// Adds to the completed spans, in memory and on disk.
    pub(super) fn complete(&self, queue: &mut Queue, spans: &[Span]) {
        let backlog = queue.remember();
        let changed = backlog.complete(spans.iter().copied());
        if let Some(writer) = &self.writer {
            changed.into_iter().for_each(|source| writer.completed(source, backlog.completed().of(source)));
        }
    }
}
