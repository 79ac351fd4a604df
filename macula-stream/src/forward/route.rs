//! Selects the entries that a forwarder sends next, and their receiver.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use bytes::Bytes;
use macula_proto::{Name, NodeId, Realm, wire};
use macula_pubsub::Pattern;
use tokio::time::Instant;

use super::copies::Referrer;
use crate::context::DeliveryContext;
use crate::message::{Content, may_expire, reduce_lifetime, with_time};
use crate::read_rights::ReadRights;
use crate::store::{Destination, Entry, Ledger, Offset, Reader, ReaderId, Store};
use crate::timeline::Recipient;
use crate::{DropReason, unrouted};

/// The last entry of each reader in a series of entries.
pub(super) type Ends = BTreeMap<ReaderId, Offset>;

/// The plan for one stream.
pub(super) struct Route {
    pub(super) node: NodeId,
    pub(super) open: wire::DurableOpen,
    /// Replaced once a peer has accepted the stream.
    pub(super) recipient: Recipient,
    /// The start of the stream, from which its receiver measures the time in transit.
    pub(super) opened_at: Instant,
    /// Whether the invitation has taken too long for a precise comparison of the clocks.
    pub(super) has_stale_clock: bool,
    reader: ReaderId,
    /// The reader's own queue, unless that belongs to this node's proxy.
    own: Option<Source>,
    /// The backlogs of other proxies, whose entries are sent if they match `patterns`.
    inherited: Vec<Source>,
    /// Each pattern, and whether it is internal to the scope of `node`.
    patterns: Vec<(Pattern, bool)>,
    realm: Realm,
    /// The ordinal of the last of the reader's own entries that was prepared or acknowledged.
    ordinal: AtomicU64,
}

/// A queue from which entries are sent.
struct Source {
    reader: ReaderId,
    tag: ReaderId,
    indexes: RangeInclusive<u64>,
}

/// Returns whether a reader needs a forwarder. An inherited backlog is sent by that of its heir.
pub(super) fn has_work(reader: &Reader) -> bool {
    let destination = &reader.destination;
    let has_inherited = !destination.inherited.is_empty();
    match destination.target() {
        Some(_) => !destination.is_inherited() && (!reader.is_drained() || has_inherited),
        None => destination.is_local() && has_inherited,
    }
}

impl Source {
    fn of(ledger: &Ledger, id: ReaderId) -> Option<Self> {
        let Reader { destination, progress, tail, .. } = ledger.reader(id)?;
        let last = if destination.is_inherited() { tail.index } else { u64::MAX };
        Some(Self { reader: id, tag: ledger.tag(id), indexes: progress.cursor.index + 1..=last })
    }

    fn offset(&self, entry: &Entry) -> Option<Offset> {
        entry.offset(self.tag).filter(|_| self.indexes.contains(&entry.index))
    }
}

impl Route {
    /// Returns `None` if the reader is gone or has no receiver.
    pub(super) fn of(context: &DeliveryContext, ledger: &Ledger, id: ReaderId) -> Option<Self> {
        let Reader { destination, progress, tail, .. } = ledger.reader(id)?;
        let local = destination.is_local().then_some((context.me, destination.subscription));
        let (node, subscription) = destination.target().or(local)?;
        let mut open = wire::DurableOpen {
            subscription,
            is_volatile: context.is_volatile,
            adoption: destination.adopted_through,
            ..Default::default()
        };
        if destination.is_closed {
            open.predecessor = destination.subscription;
            open.ordinal = progress.cursor.ordinal;
        } else {
            open.run = ledger.run();
            // The unrouted messages of earlier runs may still be added before this run's first one.
            let is_replaying = ledger.readers().any(|(_, reader)| unrouted::is_queue(reader));
            let next = if is_replaying { u64::MAX } else { tail.ordinal };
            open.run_ordinal = ledger.run_ordinals.get(&id).copied().unwrap_or(next);
        }
        let inherited: Vec<Source> =
            destination.inherited.iter().filter_map(|id| Source::of(ledger, *id)).collect();
        let patterns = destination.definition.patterns.iter().filter(|_| !inherited.is_empty());
        let internal = &destination.definition.internal_patterns;
        let patterns = patterns.filter_map(|it| Some((it.parse().ok()?, internal.contains(it)))).collect();
        let realm = Realm::from_wire(&destination.realm).unwrap_or_default();
        let ordinal = AtomicU64::new(progress.cursor.ordinal);
        let own = Source::of(ledger, id).filter(|_| local.is_none());
        Some(Self {
            node,
            open,
            recipient: Recipient::Local,
            opened_at: Instant::now(),
            has_stale_clock: false,
            reader: id,
            own,
            inherited,
            patterns,
            realm,
            ordinal,
        })
    }

    /// Returns the time until which all unsent entries are left to their live messages.
    pub(super) fn reserved_until(&self, context: &DeliveryContext) -> Option<Instant> {
        let ledger = context.store.ledger();
        context.attached.reserved_until(
            &self.node,
            self.reader,
            ledger.reader(self.reader)?,
            self.ordinal.load(Relaxed),
        )
    }

    /// Returns the readers whose entries are sent.
    pub(super) fn readers(&self) -> impl Iterator<Item = ReaderId> {
        self.sources().map(|source| source.reader)
    }

    fn sources(&self) -> impl Iterator<Item = &Source> {
        self.own.iter().chain(&self.inherited)
    }

    /// Returns whether the reader still has this receiver, and the same backlogs and patterns apply.
    pub(super) fn is_current(&self, ledger: &Ledger) -> bool {
        ledger.reader(self.reader).is_some_and(|Reader { destination, .. }| {
            destination.target() == Some((self.node, self.open.subscription))
                && destination.inherited.iter().all(|id| self.readers().any(|known| known == *id))
                && (self.inherited.is_empty() || self.has_latest_patterns(destination))
        })
    }

    /// Returns whether no session has moved to the receiver since this route was planned.
    const fn has_latest_patterns(&self, destination: &Destination) -> bool {
        destination.adopted_through == self.open.adoption
    }

    /// Removes the entries up to `ends` from their queues, and returns how many messages that takes from the reader's own.
    ///
    /// Inherited entries stay if more sessions have moved since they were selected, because those may want others.
    pub(super) fn release(&self, store: &Store, ends: &Ends, next_stored_at: u64) -> u64 {
        let releases_inherited = !self.inherited.is_empty()
            && store.ledger().reader(self.reader).is_some_and(|it| self.has_latest_patterns(&it.destination));
        let mut own = 0;
        for (&reader, &end) in ends {
            if reader == self.reader {
                own = store.acknowledge(reader, end, next_stored_at);
            } else if releases_inherited {
                store.acknowledge(reader, end, next_stored_at);
            }
        }
        own
    }

    /// Returns the offset of each reader's last entry among `entries`.
    pub(super) fn ends(&self, entries: &[Arc<Entry>]) -> Ends {
        let end = |source: &Source| entries.iter().rev().find_map(|entry| source.offset(entry));
        self.sources().filter_map(|source| Some((source.reader, end(source)?))).collect()
    }

    /// Returns whether a predecessor's backlog must reach the subscription first, because its messages are older.
    pub(super) fn must_wait(&self, context: &DeliveryContext, ledger: &Ledger) -> bool {
        // The backlogs of a site's boards overlap, and a later board may have been further behind.
        let rank = |id: ReaderId| {
            let proxy = ledger.reader(id).filter(|it| it.destination.definition.is_proxy());
            (proxy.map(|it| it.progress.cursor.index), id)
        };
        ledger.readers().any(|(id, reader)| {
            (self.open.predecessor == 0 || rank(id) < rank(self.reader))
                && reader.destination.is_closed
                && reader.destination.target() == Some((self.node, self.open.subscription))
                && !reader.is_drained()
                && context.authorizer.check_subscription(&reader.destination).is_ok()
        })
    }

    /// Returns the other readers of an entry whose subscriptions are at the same node.
    pub(super) fn referrers(&self, ledger: &Ledger, entry: &Entry) -> Vec<Referrer> {
        let is_at_node = |id| ledger.reader(id)?.destination.target().filter(|(node, _)| *node == self.node);
        let others =
            entry.tags.iter().filter(|tag| tag.reader != self.reader && is_at_node(tag.reader).is_some());
        others.map(|tag| Referrer { reader: tag.reader, offset: tag.offset }).collect()
    }

    fn wants_inherited(&self, context: &DeliveryContext, topic: &Name) -> bool {
        self.patterns.iter().any(|(pattern, is_internal)| {
            pattern.matches(topic)
                && context.matcher.boundary.admits(&self.node, &self.realm, topic, *is_internal)
        })
    }

    /// Converts entries to their form on the wire. A message that the subscriber may not read becomes a gap.
    pub(super) fn prepare(
        &self,
        context: &DeliveryContext,
        rights: &ReadRights,
        entries: &[Arc<Entry>],
    ) -> Vec<wire::DurableEntry> {
        let mut prepared = Vec::with_capacity(entries.len());
        for entry in entries {
            let own = self.own.as_ref().and_then(|own| own.offset(entry));
            let is_adopted = self.inherited.iter().any(|source| source.offset(entry).is_some());
            let is_checked = rights.is_restricted() || own.is_none();
            let topic = is_checked.then(|| Content::decode(&entry.message)).flatten().map(|it| it.topic);
            let is_denied = topic.as_ref().is_some_and(|topic| !rights.allows(context, topic));
            if let Some(offset) = own {
                self.ordinal.store(offset.ordinal, Relaxed);
                if is_denied {
                    context.store.ledger().count_dropped(self.reader, 1, DropReason::Forbidden);
                }
            } else if is_denied || !topic.is_some_and(|topic| self.wants_inherited(context, &topic)) {
                continue;
            }
            let time = || context.message_clock.date(entry, self.recipient);
            let mut message = if is_denied { Bytes::new() } else { with_time(&entry.message, time) };
            if may_expire(&message) {
                reduce_lifetime(&mut message, context.message_clock.age(entry));
            }
            prepared.push(wire::DurableEntry {
                run: entry.run,
                sequence: entry.sequence(),
                ordinal: self.ordinal.load(Relaxed),
                is_inherited: own.is_none(),
                is_shared: is_adopted && entry.offset(self.reader).is_some(),
                message,
                publisher: entry.origin.as_ref().map(|origin| origin.publisher().clone()).unwrap_or_default(),
                ..Default::default()
            });
        }
        prepared
    }
}
