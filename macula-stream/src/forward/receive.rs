//! The subscriber's side: stores the entries of one stream, and acknowledges them once they are on disk.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_proto::patterns::matches;
use macula_proto::{Access, Action, Frame, FrameKind, Name, NodeId, Realm, report, wire};
use macula_pubsub::{STORED_PAYLOAD_BYTES_MAX, Trie};
use macula_transport::{StreamRx, StreamTx};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::barrier::MARK_BYTES;
use super::batch::{BATCH_BYTES_MAX, Batch};
use super::transit::TransitMeter;
use super::{Forwarding, SessionError};
use crate::attached::{IncomingStream, PendingReceipt};
use crate::context::DeliveryContext;
use crate::message::{Content, reduce_lifetime, topic_of};
use crate::read_rights::ReadRights;
use crate::store::{Ledger, Origin, Reader, ReaderId, Tally, hash_id};
use crate::{DropReason, unclaimed};

/// Time from the start of a stream in which this node may still learn that its site has a new name.
const RENAME_TIMEOUT: Duration = Duration::from_secs(30);
const RENAME_POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(super) struct Receiver<'a> {
    context: &'a DeliveryContext,
    forwarding: &'a Forwarding,
    reader: ReaderId,
    realm: Realm,
    from: NodeId,
    /// `from`, in the encoding stored in each entry.
    from_bytes: Bytes,
    open: wire::DurableOpen,
    opened_at: Instant,
    /// Whether the peer had the subscription before this node, and may therefore pass on other nodes' messages.
    is_predecessor: bool,
    is_proxy: bool,
    /// Whether the peer may belong to this node's scope, although that is not known yet. Its connection precedes its tag.
    may_join_scope: bool,
    /// Set if the publisher may attach entries to its live messages.
    attached: Option<Arc<IncomingStream>>,
    /// The limit that the publisher is [granted](super::copies::KeptCopies::grant).
    copy_limit_bytes: usize,
    /// The subscription's current and recent patterns, as text and as an index.
    patterns: Mutex<(Vec<String>, Trie<(), ()>)>,
    rights: Mutex<ReadRights>,
    /// The tally that was logged with the latest entries, if this node has published to the subscription in this run.
    tally: Mutex<Option<Tally>>,
}

/// The outcome of checking a received entry.
enum Checked {
    Accepted(Content),
    /// It only reports a gap, is invalid, or has a topic that the subscriber may not read.
    Skipped,
    /// It matches none of the patterns.
    Unclaimed,
    /// Its publisher may not publish it.
    Rejected,
}

/// Serves a stream whose first frame is `open`.
pub(crate) async fn receive(
    forwarding: &Forwarding,
    from: NodeId,
    open: &Frame,
    tx: &mut impl StreamTx,
    rx: &mut impl StreamRx,
) -> Result<(), SessionError> {
    let mut receiver = Receiver::open(forwarding, from, open.header()?).ok_or(SessionError::Refused)?;
    let opened_at = receiver.opened_at;
    let has_room = async {
        if receiver.is_proxy {
            forwarding.replacement.await_assignment().await;
            while let Some(until) = forwarding.replacement.proxy_pause() {
                sleep_until(until).await;
            }
        }
        forwarding.barriers.reach_marks(receiver.reader, from, open.payload()).await;
        receiver.wait_for_room().await
    };
    let draining = tx.draining();
    tokio::select! {
        biased;
        has_room = has_room => has_room?,
        () = draining.cancelled() => return Ok(tx.finish()?),
        // The publisher sends nothing before the first DURABLE_STORED, so it must have closed the stream.
        _ = rx.recv() => return Ok(()),
    }
    // Neither a predecessor's backlog nor an older release names a run.
    let (attached, _registration) =
        forwarding.context.attached.open_incoming(from).filter(|_| receiver.open.run != 0).unzip();
    receiver.attached = attached;
    receiver.copy_limit_bytes = forwarding.kept_copies.grant(from, receiver.reader);
    if let Some(tally) = Tally::from_bytes(open.payload().as_chunks::<MARK_BYTES>().1) {
        receiver.count_own_losses(tally);
    }
    let mut reported = 0;
    tx.send(receiver.stored(0, &mut reported, None)?).await?;
    let (batches, to_acknowledge) = watch::channel(0);
    let storing = async {
        tokio::select! {
            biased;
            ended = receiver.store_attached(reported, TransitMeter::new(opened_at)) => ended,
            ended = receiver.store_batches(rx, batches, reported, TransitMeter::new(opened_at)) => ended,
        }
    };
    tokio::try_join!(storing, receiver.acknowledge(tx, to_acknowledge, reported))?;
    Ok(tx.finish()?)
}

impl<'a> Receiver<'a> {
    pub(super) fn open(forwarding: &'a Forwarding, from: NodeId, open: wire::DurableOpen) -> Option<Self> {
        let context = &*forwarding.context;
        let ledger = context.store.ledger();
        let (reader, found) = ledger.readers().find(|(_, reader)| {
            reader.destination.is_local() && reader.destination.subscription == open.subscription
        })?;
        let realm = Realm::from_wire(&found.destination.realm).ok()?;
        let from_bytes = Bytes::copy_from_slice(from.as_bytes());
        let source = Origin { node: from_bytes.clone(), predecessor: open.predecessor, ..Origin::default() };
        if !found.accepts_source(&source) {
            let name = &found.destination.definition.name;
            tracing::warn!(%name, peer = %from.short(), "a durable subscription has too many publishers");
            return None;
        }
        let may_capture = context.authorizer.may_capture(from, &found.destination);
        let is_proxy = found.destination.definition.is_proxy();
        drop(ledger);
        context.gate.admit_further(Access { peer: from, realm: &realm, action: Action::Enter }).ok()?;
        let is_predecessor = open.predecessor != 0
            && (from == context.me
                || may_capture
                || forwarding.registry.has_succeeded(&from, open.subscription));
        let receiver = Self {
            context,
            forwarding,
            reader,
            realm,
            from,
            from_bytes,
            open,
            opened_at: Instant::now(),
            is_predecessor,
            is_proxy,
            may_join_scope: context.matcher.boundary.0.as_ref().is_some_and(|scope| !scope.has_member(&from))
                && !context.liveness.is_present(&from),
            attached: None,
            copy_limit_bytes: 0,
            patterns: Mutex::default(),
            rights: Mutex::default(),
            tally: Mutex::default(),
        };
        receiver.update_patterns();
        (receiver.is_subscription_allowed() && receiver.may_publish_any()).then_some(receiver)
    }

    /// Returns `false` if the policy forbids the subscription altogether. The peer then keeps its backlog.
    fn is_subscription_allowed(&self) -> bool {
        self.rights.lock().refresh(self.context, self.reader).is_ok()
    }

    /// Returns `false` if the policy forbids the peer to publish any of the subscription's topics. It then keeps its backlog.
    fn may_publish_any(&self) -> bool {
        let may_publish = |pattern: &String| {
            let access =
                Access { peer: self.from, realm: &self.realm, action: Action::PublishWithin(pattern) };
            self.context.gate.check_further(access).is_ok()
        };
        let patterns = &self.patterns.lock().0;
        self.is_predecessor || patterns.is_empty() || patterns.iter().any(may_publish)
    }

    pub(super) async fn wait_for_room(&self) -> Result<(), SessionError> {
        let bytes = self.forwarding.refused_batches.lock().remove(&(self.reader, self.from)).unwrap_or(0);
        let has_room = self.context.store.wait_for(|ledger| match self.has_room(ledger, bytes) {
            Ok(false) => None,
            outcome => Some(outcome),
        });
        has_room.await?.map(drop)
    }

    fn has_room(&self, ledger: &Ledger, bytes: usize) -> Result<bool, SessionError> {
        let reader = ledger.reader(self.reader).filter(|reader| reader.destination.is_local());
        let reader = reader.ok_or(SessionError::Refused)?;
        Ok(ledger.refusal_of(reader, bytes).is_none() && !ledger.fills_share(reader, &self.from))
    }

    /// Acknowledges batches as they reach the disk, until the sender of `batches` is dropped.
    async fn acknowledge(
        &self,
        tx: &mut impl StreamTx,
        mut batches: watch::Receiver<u64>,
        mut reported: u64,
    ) -> Result<(), SessionError> {
        let mut last_tally = None;
        while batches.changed().await.is_ok() {
            let count = *batches.borrow_and_update();
            let tally = *self.tally.lock();
            let new_tally = tally.filter(|_| std::mem::replace(&mut last_tally, tally) != tally);
            // Duplicates must also wait for the sync, because the original entries may not be on disk yet.
            self.context.store.sync().await?;
            tx.send(self.stored(count, &mut reported, new_tally)?).await?;
        }
        Ok(())
    }

    /// Logs the tally that the publisher is about to get. Release 0.3.0 preserves such a record, but does not count the
    /// entries, which the next upgrade would then take for lost.
    fn log_tally(&self, ledger: &mut Ledger) {
        let Some(tally) = ledger.reader(self.reader).map(|reader| reader.tally(ledger.run())) else { return };
        if tally.messages > 0 && self.tally.lock().replace(tally) != Some(tally) {
            ledger.receive(self.reader, tally.to_origin(), 0, Bytes::new(), None, self.context.clock.unix());
        }
    }

    /// Reports a gap if a tally that the publisher has kept shows that this node has lost its own messages.
    fn count_own_losses(&self, kept: Tally) {
        let mut ledger = self.context.store.ledger();
        let lost = ledger.reader(self.reader).map_or(0, |reader| reader.shortfall(kept));
        if lost > 0 && kept.run != ledger.run() {
            let missed = ledger.receive(
                self.reader,
                kept.to_origin(),
                lost,
                Bytes::new(),
                None,
                self.context.clock.unix(),
            );
            self.context.metrics.missed.inc_by(missed);
            ledger.save_losses(self.context.clock.unix());
        }
    }

    /// Builds an acknowledgement. `reported` is the adoption version that this stream has last reported.
    fn stored(&self, batches: u64, reported: &mut u64, tally: Option<Tally>) -> Result<Frame, SessionError> {
        let version = self.adoption_version();
        let adoptions = if std::mem::replace(reported, version) == version { 0 } else { version };
        let unix_ms = if batches == 0 { self.context.message_clock.reference() } else { 0 };
        let stream = self.attached.as_ref().filter(|_| batches == 0).map_or(0, |stream| stream.id);
        Ok(Frame::new(
            FrameKind::DURABLE_STORED,
            &wire::DurableStored {
                batches,
                adoptions,
                unix_ms,
                stream,
                keeps_live_copies: false,
                takes_plain: stream != 0,
                copy_limit_kib: if batches == 0 { (self.copy_limit_bytes >> 10) as u32 } else { 0 },
            },
            tally.map(Tally::to_bytes).unwrap_or_default(),
        )?)
    }

    fn adoption_version(&self) -> u64 {
        if self.is_proxy { self.forwarding.registry.adoptions().own_version() } else { 0 }
    }

    /// Stores batches until the stream ends or the queue is full, and reports the running count of stored batches.
    /// `invited` is the adoption version with which the stream began.
    async fn store_batches(
        &self,
        rx: &mut impl StreamRx,
        batches: watch::Sender<u64>,
        invited: u64,
        mut transit: TransitMeter,
    ) -> Result<(), SessionError> {
        let store = &self.context.store;
        let copies = &self.forwarding.kept_copies;
        while let Some((batch, sent)) = Batch::receive(rx).await? {
            let mut entries = batch.decode().ok_or(SessionError::Protocol)?;
            let last = entries.last().map(|entry| entry.ordinal);
            if !copies.restore(self.from, &mut entries, BATCH_BYTES_MAX) {
                break;
            }
            self.await_own_name(&entries).await;
            store.wait_for(|ledger| (!ledger.is_congested()).then_some(())).await?;
            let delay = sent.map_or(Duration::ZERO, |sent| transit.measure(sent, Instant::now()));
            copies.keep(self.from, self.reader, self.copy_limit_bytes, &entries, delay);
            for entry in entries.iter_mut().filter(|entry| !entry.is_reference) {
                reduce_lifetime(&mut entry.message, delay);
            }
            // The batch may lack the messages of sessions that have moved here, which a new stream merges in order.
            // Every stream stores a batch, so that frequent moves cannot stop the publisher.
            let is_outdated = self.adoption_version() != invited && *batches.borrow() > 0;
            self.announce_retained(&entries);
            if is_outdated || !self.store_entries(entries)? {
                break;
            }
            batches.send_modify(|count| *count += 1);
            if let Some((stream, ordinal)) = self.attached.as_ref().zip(last) {
                stream.advance(ordinal);
            }
            tokio::task::coop::consume_budget().await;
        }
        Ok(())
    }

    /// Like [`store_batches`](Self::store_batches) for the attached entries, whose receipts it sends once they are on disk.
    async fn store_attached(&self, invited: u64, mut transit: TransitMeter) -> Result<(), SessionError> {
        let Some(stream) = &self.attached else { return std::future::pending().await };
        let mut last_tally = None;
        let mut pending: Option<PendingReceipt> = None;
        loop {
            match &pending {
                Some(pending) => _ = timeout_at(pending.due, stream.changed()).await,
                None => stream.changed().await,
            }
            let mut entries = Vec::new();
            while let Some(mut arrival) = stream.take_next() {
                if arrival.sent_ms > 0 {
                    let delay = transit.measure(Duration::from_millis(arrival.sent_ms), Instant::now());
                    reduce_lifetime(&mut arrival.entry.message, delay);
                }
                let epoch = *self.context.attached.epoch.get_or_init(Instant::now);
                pending = Some(PendingReceipt::after(pending, &arrival, epoch));
                entries.push(wire::DurableEntry { run: self.open.run, ..arrival.entry });
            }
            if !entries.is_empty() {
                self.await_own_name(&entries).await;
                if self.adoption_version() != invited || !self.store_entries(entries)? {
                    return Ok(());
                }
            }
            let Some(due) = pending.take_if(|it| it.due <= Instant::now()) else { continue };
            let sent_ms = if due.is_postponed { due.arrived_at.elapsed().as_millis() as u64 } else { 0 };
            let tally = *self.tally.lock();
            let new_tally = tally.filter(|_| std::mem::replace(&mut last_tally, tally) != tally);
            self.context.store.sync().await?;
            // The publisher must learn of a session's move before it releases an entry.
            if self.adoption_version() != invited {
                return Ok(());
            }
            let tally = new_tally.map(Tally::to_bytes).unwrap_or_default();
            let receipt =
                wire::AttachedEntry { stream: stream.id, ordinal: due.ordinal, tally, sent_ms, time: 0 };
            let receipts = wire::AttachedEntries { entries: vec![receipt], ..Default::default() };
            due.senders.last().inspect(|send| send(&receipts.encode_to_vec()));
        }
    }

    /// Passes the large payloads of retained messages to pub/sub, which verifies them against their values.
    fn announce_retained(&self, entries: &[wire::DurableEntry]) {
        let Some(observer) = self.context.attached.retained_observer.get() else { return };
        let large = entries
            .iter()
            .filter(|entry| !entry.is_reference && entry.message.len() > STORED_PAYLOAD_BYTES_MAX);
        for content in large.filter_map(|entry| Content::decode(&entry.message)).filter(|it| it.is_retained) {
            observer(&self.realm, &content.topic, &content.payload.bytes);
        }
    }

    /// Waits while `entries` are for a site whose name this node does not know as its own. A backlog can arrive ahead of the
    /// certificate with that name, and would be set aside as unclaimed.
    async fn await_own_name(&self, entries: &[wire::DurableEntry]) {
        let Some(scope) = &self.context.matcher.boundary.0 else { return };
        let root = scope.prefix().as_str().trim_end_matches(|it| it != '.');
        let is_for_other_name = |topic: &str| {
            topic.starts_with(root)
                && scope.local_stored_name(topic).is_none()
                && !self.patterns.lock().0.iter().any(|pattern| matches(pattern, topic))
                && self.context.store.ledger().renames.aliases(topic).is_empty()
        };
        while self.opened_at.elapsed() < RENAME_TIMEOUT
            && entries.iter().filter_map(|entry| topic_of(&entry.message)).any(is_for_other_name)
        {
            sleep(RENAME_POLL_INTERVAL).await;
        }
    }

    /// Stores the new entries of a batch. Returns `false`, and stores nothing, if the queue is full.
    pub(super) fn store_entries(&self, entries: Vec<wire::DurableEntry>) -> Result<bool, SessionError> {
        let DeliveryContext { store, metrics, message_clock, events, .. } = self.context;
        self.update_patterns();
        if !self.is_subscription_allowed() {
            return Err(SessionError::Refused);
        }
        let bytes = entries.iter().map(|entry| entry.message.len()).max().unwrap_or(0);
        let checked: Vec<_> = entries.into_iter().map(|entry| (self.check(&entry), entry)).collect();
        let has_rejected = checked.iter().any(|(checked, _)| matches!(checked, Checked::Rejected));
        if has_rejected && (self.may_join_scope || !self.may_publish_any()) {
            return Err(SessionError::Refused);
        }
        let mut missed = 0;
        let is_successor = self.is_proxy && self.forwarding.replacement.is_assigned_a_proxy();
        let mut ledger = store.ledger();
        if self.is_proxy
            && self.from != self.context.me
            && self.forwarding.replacement.proxy_pause().is_some()
        {
            return Ok(false);
        }
        if !self.has_room(&ledger, bytes)? {
            self.forwarding.refused_batches.lock().insert((self.reader, self.from), bytes);
            return Ok(false);
        }
        let now = message_clock.stamp(&mut ledger);
        let is_for_lost_proxy = self.is_proxy && self.open.predecessor != 0;
        let keeps_all = is_for_lost_proxy
            || is_successor
            || (self.is_proxy && self.forwarding.unclaimed.is_collecting(&ledger, &self.realm));
        let mut unclaimed_queue = None;
        let mut claimed = 0;
        let mut uncollected = Vec::new();
        for (checked, entry) in checked {
            let wire::DurableEntry {
                run,
                sequence,
                ordinal,
                message,
                publisher,
                is_inherited,
                is_shared,
                ..
            } = entry;
            let is_shared = is_shared && self.is_proxy;
            let mut origin = Origin {
                node: self.from_bytes.clone(),
                run,
                sequence,
                ordinal,
                is_volatile: self.open.is_volatile,
                predecessor: self.open.predecessor,
                relayed_for: if self.is_predecessor { publisher } else { Bytes::new() },
                is_shared,
                adoption: if is_shared || is_inherited { self.open.adoption } else { 0 },
            };
            let counts = !message.is_empty();
            let Some(reader) = ledger.reader(self.reader) else { break };
            let is_known = reader.has_received(&origin);
            if (is_inherited && self.is_proxy) || (is_shared && is_known) || is_for_lost_proxy {
                // Sessions that have moved here may lack the entry. The proxy detects duplicates by position.
                origin.predecessor = Origin::INHERITED;
                origin.ordinal = 0;
            } else if is_known {
                metrics.duplicates.inc_by(u64::from(counts));
                continue;
            }
            let expected = self.ordinal_before(reader, &origin).saturating_add(u64::from(counts));
            let gap = origin.ordinal.saturating_sub(expected);
            let mut id_hash = None;
            let mut is_stored = false;
            match &checked {
                Checked::Accepted(content) => {
                    id_hash = hash_id(&content.topic, &content.payload);
                    is_stored = is_shared || !ledger.is_duplicate(self.reader, id_hash);
                    if is_stored { &metrics.received } else { &metrics.duplicates }.inc();
                }
                Checked::Rejected => ledger.count_dropped(self.reader, 1, DropReason::Forbidden),
                Checked::Skipped | Checked::Unclaimed => {}
            }
            if matches!(checked, Checked::Unclaimed) || (is_stored && keeps_all) {
                unclaimed_queue =
                    unclaimed_queue.or_else(|| unclaimed::queue_of(&mut ledger, &self.realm, self.reader));
                let queue = unclaimed_queue.ok_or(SessionError::Refused)?;
                if !is_stored || unclaimed::has_spare_room(&ledger, queue) {
                    let origin = Origin { is_shared: is_stored, ..origin.clone() };
                    ledger.receive(queue, origin, 0, message.clone(), None, now);
                    claimed += u64::from(is_stored);
                } else if let Checked::Accepted(content) = &checked {
                    uncollected.push(content.topic.clone());
                }
            }
            let message = if is_stored { message } else { Bytes::new() };
            missed += ledger.receive(self.reader, origin, gap, message, id_hash, now);
        }
        if let Some(queue) = unclaimed_queue {
            unclaimed::record_claim(&mut ledger, queue, &[], claimed);
            self.forwarding.unclaimed.count_uncollected(&mut ledger, queue, &uncollected);
        }
        if let Some(reader) = ledger.reader(self.reader).filter(|_| missed > 0) {
            metrics.missed.inc_by(missed);
            report!(
                events,
                Warn,
                "durable_gap",
                "a durable subscription has missed messages from a publisher",
                name = reader.destination.definition.name,
                peer = self.from,
                messages = missed,
            );
            // The gap is reported only once, so its count has to reach the disk with the batch.
            ledger.save_losses(self.context.clock.unix());
        }
        self.log_tally(&mut ledger);
        drop(ledger);
        store.wake_writer();
        Ok(true)
    }

    /// Returns the ordinal that precedes an entry unless there is a gap.
    fn ordinal_before(&self, reader: &Reader, origin: &Origin) -> u64 {
        let last = reader.ordinal_before(origin).max(self.open.ordinal);
        // A publisher that has gone back in time uses ordinals again.
        let starts_run = origin.run == self.open.run && !reader.has_run(origin);
        if starts_run { last.min(self.open.run_ordinal) } else { last }
    }

    fn update_patterns(&self) {
        let ledger = self.context.store.ledger();
        let Some(reader) = ledger.reader(self.reader) else { return };
        let all = reader.destination.definition.patterns.iter().chain(&reader.destination.former_patterns);
        let (texts, index) = &mut *self.patterns.lock();
        if !all.clone().eq(&*texts) {
            *texts = all.cloned().collect();
            *index = Trie::new();
            for pattern in texts.iter().filter_map(|text| text.parse().ok()) {
                index.insert(&pattern, (), ());
            }
        }
    }

    /// Returns whether the patterns match a topic under another name of its site.
    fn matches_alias(&self, topic: &Name) -> bool {
        let aliases = self.context.store.ledger().renames.aliases(topic.as_str());
        self.patterns.lock().0.iter().any(|pattern| aliases.iter().any(|alias| matches(pattern, alias)))
    }

    fn check(&self, entry: &wire::DurableEntry) -> Checked {
        let DeliveryContext { gate, metrics, .. } = self.context;
        if entry.message.is_empty() {
            return Checked::Skipped;
        }
        let publisher = match self.is_predecessor && !entry.publisher.is_empty() {
            true => NodeId::try_from(entry.publisher.as_ref()).ok(),
            false => Some(self.from),
        };
        let Some((content, peer)) = Content::decode(&entry.message).zip(publisher) else {
            metrics.malformed.inc();
            return Checked::Skipped;
        };
        let access = Access { peer, realm: &self.realm, action: Action::Publish(&content.topic) };
        let mut is_matched = false;
        self.patterns.lock().1.matching(&content.topic, |(), ()| is_matched = true);
        if gate.admit(access).is_err() {
            return Checked::Rejected;
        }
        if !is_matched && !self.matches_alias(&content.topic) {
            return Checked::Unclaimed;
        }
        let is_readable = self.rights.lock().allows(self.context, &content.topic);
        if is_readable { Checked::Accepted(content) } else { Checked::Skipped }
    }
}
