//! Selects the entries that a forwarder sends next, and their receiver.

use std::sync::Arc;

use bytes::Bytes;
use macula_proto::{NodeId, wire};
use macula_pubsub::Pattern;

use crate::DropReason;
use crate::access::ReadRights;
use crate::message::Content;
use crate::service::Shared;
use crate::store::{Entry, Ledger, Prelude, Reader, ReaderId};

/// The plan for one stream.
pub(super) struct Route {
    pub(super) node: NodeId,
    pub(super) open: wire::DurableOpen,
    /// The reader whose entries are sent.
    pub(super) source: ReaderId,
    /// Set if they are copied from another proxy's backlog, with the patterns that they must match.
    pub(super) prelude: Option<(Prelude, Vec<Pattern>)>,
}

/// Returns whether a reader needs a forwarder.
pub(super) fn has_work(reader: &Reader) -> bool {
    reader.destination.target().is_some() && (!reader.is_drained() || reader.destination.prelude.is_some())
}

impl Route {
    /// Returns `None` if the reader is gone or has no receiver.
    pub(super) fn of(shared: &Shared, ledger: &Ledger, id: ReaderId) -> Option<Self> {
        let Reader { destination, progress, .. } = ledger.reader(id)?;
        let (node, subscription) = destination.target()?;
        let mut open =
            wire::DurableOpen { subscription, is_volatile: shared.is_volatile, ..Default::default() };
        if destination.is_closed {
            open.predecessor = destination.subscription;
            open.ordinal = progress.cursor.ordinal;
        }
        let Some(prelude) = destination.prelude else {
            return Some(Self { node, open, source: id, prelude: None });
        };
        open.predecessor = ledger.reader(prelude.reader).map_or(1, |source| source.destination.subscription);
        let patterns = destination.definition.patterns.iter().filter_map(|it| it.parse().ok()).collect();
        Some(Self { node, open, source: prelude.reader, prelude: Some((prelude, patterns)) })
    }

    /// Returns whether an inherited backlog must reach the subscription first, because its messages are older.
    pub(super) fn must_wait(&self, shared: &Shared, ledger: &Ledger) -> bool {
        self.open.predecessor == 0
            && ledger.readers().any(|(_, reader)| {
                reader.destination.is_closed
                    && reader.destination.target() == Some((self.node, self.open.subscription))
                    && !reader.is_drained()
                    && shared.check_subscription(&reader.destination).is_ok()
            })
    }

    /// Converts entries to their form on the wire. A message that the subscriber may not read becomes a gap.
    pub(super) fn prepare(
        &self,
        shared: &Shared,
        rights: &ReadRights,
        entries: &[Arc<Entry>],
    ) -> Vec<wire::DurableEntry> {
        let mut prepared = Vec::with_capacity(entries.len());
        for entry in entries {
            let is_checked = rights.is_restricted() || self.prelude.is_some();
            let topic = is_checked.then(|| Content::decode(&entry.message)).flatten().map(|it| it.topic);
            let is_denied = topic.as_ref().is_some_and(|topic| !rights.allows(shared, topic));
            let mut ordinal = entry.offset(self.source).unwrap_or_default().ordinal;
            if let Some((_, patterns)) = &self.prelude {
                let is_wanted = topic.is_some_and(|topic| patterns.iter().any(|it| it.matches(&topic)));
                if is_denied || !is_wanted {
                    continue;
                }
                // The other proxy's ordinals would make the skipped entries look like gaps.
                ordinal = 0;
            } else if is_denied {
                shared.store.ledger().count_dropped(self.source, 1, DropReason::Forbidden);
            }
            prepared.push(wire::DurableEntry {
                run: entry.run,
                sequence: entry.index,
                ordinal,
                message: if is_denied { Bytes::new() } else { entry.message.clone() },
                publisher: entry.origin.as_ref().map(|origin| origin.publisher().clone()).unwrap_or_default(),
            });
        }
        prepared
    }
}
