//! Encodes and decodes [attached entries](crate::attached) for pub/sub.

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use macula_proto::{NodeId, PublicationTime, Realm, decode, wire};
use macula_pubsub::{AttachedMessage, Outbox, ReceiptSender, RetainedObserver};
use prost::Message as _;

use crate::Outgoing;
use crate::attached::{Arrival, OutgoingStream, stream_of};
use crate::context::DeliveryContext;
use crate::message::{may_expire, time_of};
use crate::position::split_series;
use crate::store::{Entry, Reader, Tally};

/// Maximum number of entries that one frame carries.
const ENTRIES_MAX: usize = 16;

pub(crate) struct Attacher(Weak<DeliveryContext>);

impl Attacher {
    /// Enables attached entries.
    pub(crate) fn new(context: &Arc<DeliveryContext>) -> Self {
        context.attached.incoming.lock().get_or_insert_default();
        Self(Arc::downgrade(context))
    }
}

impl Outbox for Attacher {
    fn attach(&self, index: u64, peers: &[NodeId], time: Option<PublicationTime>) -> Vec<(NodeId, Bytes)> {
        let Some(context) = self.0.upgrade() else { return Vec::new() };
        let ledger = context.store.ledger();
        let Some(entry) = ledger.recent_entry(index) else { return Vec::new() };
        let mut outgoing = context.attached.outgoing.lock();
        let empty = wire::AttachedEntries { sequence: index, is_unawaited: true, ..Default::default() };
        let mut lists = vec![empty; peers.len()];
        for tag in &entry.tags {
            let Some(owner) = ledger.remote_owner(tag.reader) else { continue };
            let Some(stream) = stream_of(&mut outgoing, &owner, tag.reader) else { continue };
            let Ok(at) = stream.reserved.binary_search_by_key(&index, |it| it.offset.index) else { continue };
            let list = peers.binary_search(&owner).ok().map(|at| &mut lists[at]);
            if let Some(list) = list.filter(|list| list.entries.len() < ENTRIES_MAX) {
                list.entries.push(describe(&context, stream, entry, time));
                list.is_plain = !stream.reserved[at].urgency.is_acknowledged;
                list.is_unawaited &= !stream.reserved[at].urgency.is_awaited;
                stream.mark_sent(at, ledger.reader(tag.reader).map_or(0, Reader::queued_bytes));
            } else if stream.reserved[at].sent_at.is_none() {
                stream.reserved.remove(at);
                context.wake_forwarder(tag.reader);
            }
        }
        let mut attachments = Vec::new();
        for (peer, list) in peers.iter().zip(&lists) {
            if !list.entries.is_empty() {
                attachments.push((*peer, list.encode_to_vec().into()));
            }
        }
        attachments
    }

    fn uplink_recipients(&self, index: u64) -> Vec<NodeId> {
        let Some(context) = self.0.upgrade().filter(|it| it.matcher.boundary.0.is_some()) else {
            return Vec::new();
        };
        let is_waiting = |stream: &OutgoingStream| {
            stream.is_uplink && stream.reserved.binary_search_by_key(&index, |it| it.offset.index).is_ok()
        };
        let outgoing = context.attached.outgoing.lock();
        outgoing.iter().filter(|(_, streams)| streams.iter().any(is_waiting)).map(|(peer, _)| *peer).collect()
    }

    fn store(&self, message: AttachedMessage<'_>, receipts: ReceiptSender) {
        let AttachedMessage {
            publisher,
            attachment,
            topic,
            payload,
            is_retained,
            outbox_position,
            time,
            is_answered,
            ..
        } = message;
        let Some(context) = self.0.upgrade() else { return };
        let wire::AttachedEntries { entries, sequence, is_plain, is_unawaited } =
            decode_or_count(&context, attachment.clone());
        let incoming = context.attached.incoming.lock();
        let Some(streams) = incoming.as_ref().and_then(|incoming| incoming.get(&publisher)) else { return };
        // The stream determines the realm, which is not encoded.
        let realm = &Realm::default();
        let outgoing =
            Outgoing { realm, topic, payload, is_retained, is_acknowledged: !is_plain, exemption: None };
        for attached in entries.iter().take(ENTRIES_MAX) {
            let Some(stream) = streams.iter().find(|stream| stream.id == attached.stream) else { continue };
            let (_, series) = split_series(outbox_position);
            let mut encoded =
                outgoing.encode(PublicationTime::from_wire(attached.time).or(time), series.len());
            encoded.truncate(encoded.len() - series.len());
            encoded.extend_from_slice(series);
            let entry = wire::DurableEntry {
                sequence,
                ordinal: attached.ordinal,
                message: encoded.into(),
                ..Default::default()
            };
            stream.push(Arrival {
                entry,
                sent_ms: attached.sent_ms,
                receipts: receipts.clone(),
                is_awaited: is_answered || !is_unawaited,
            });
        }
    }

    fn on_receipts(&self, from: NodeId, receipts: Bytes) {
        let Some(context) = self.0.upgrade() else { return };
        for receipt in &decode_or_count(&context, receipts).entries {
            release(&context, &from, receipt);
        }
    }

    fn observe_retained(&self, observer: RetainedObserver) {
        if let Some(context) = self.0.upgrade() {
            context.attached.retained_observer.get_or_init(|| observer);
        }
    }
}

fn decode_or_count(context: &DeliveryContext, encoded: Bytes) -> wire::AttachedEntries {
    decode(encoded).inspect_err(|_| _ = context.metrics.malformed.inc()).unwrap_or_default()
}

/// Returns the fields of an entry that its live message lacks. `stated` is the time in that message.
fn describe(
    context: &DeliveryContext,
    stream: &OutgoingStream,
    entry: &Entry,
    stated: Option<PublicationTime>,
) -> wire::AttachedEntry {
    let time = time_of(&entry.message).unwrap_or_else(|| context.message_clock.date(entry, stream.recipient));
    let sent = stream.opened_at.elapsed().saturating_sub(context.message_clock.age(entry));
    wire::AttachedEntry {
        stream: stream.id,
        ordinal: entry.offset(stream.reader).unwrap_or_default().ordinal,
        time: if Some(time) == stated { 0 } else { time.to_wire() },
        sent_ms: if may_expire(&entry.message) { (sent.as_millis() as u64).max(1) } else { 0 },
        tally: Bytes::new(),
    }
}

/// Removes the entries that a receipt covers from their backlog. Returns `None` if the forwarder has taken them over.
fn release(context: &DeliveryContext, from: &NodeId, receipt: &wire::AttachedEntry) -> Option<()> {
    let mut ledger = context.store.ledger();
    let mut outgoing = context.attached.outgoing.lock();
    let stream = outgoing.get_mut(from)?.iter_mut().find(|stream| stream.id == receipt.stream)?;
    let reader = stream.reader;
    if let Some(tally) = Tally::from_bytes(&receipt.tally) {
        ledger.set_tally(reader, tally);
    }
    let at = stream.reserved.iter().position(|it| it.offset.ordinal == receipt.ordinal)?;
    let last = &stream.reserved[at];
    let postponed = Duration::from_millis(receipt.sent_ms);
    ledger.record_latency(reader, last.sent_at?.elapsed().saturating_sub(postponed));
    let offset = last.offset;
    let next_stored_at = stream.reserved.get(at + 1).unwrap_or(last).stored_at;
    let reserved_end = offset.ordinal + (stream.reserved.len() - at - 1) as u64;
    let has_unreserved = ledger.reader(reader).is_some_and(|it| it.tail.ordinal > reserved_end);
    drop((outgoing, ledger));
    context.metrics.forwarded.inc_by(context.store.acknowledge(reader, offset, next_stored_at));
    if has_unreserved {
        context.wake_forwarder(reader);
    }
    Some(())
}
