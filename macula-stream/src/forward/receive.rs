//! The subscriber's side: stores the entries of one stream, and acknowledges them once they are on disk.

use bytes::Bytes;
use macula_proto::{Access, Action, Frame, FrameKind, NodeId, Realm, report, wire};
use macula_pubsub::Trie;
use macula_transport::{StreamRx, StreamTx};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::SessionError;
use super::batch::Batch;
use crate::message::Content;
use crate::metrics::DropReason;
use crate::service::Shared;
use crate::store::{Ledger, Origin, ReaderId, hash_id};

struct Receiver<'a> {
    shared: &'a Shared,
    reader: ReaderId,
    realm: Realm,
    from: NodeId,
    /// `from`, in the encoding stored in each entry.
    from_bytes: Bytes,
    is_volatile: bool,
    /// The subscription's current and recent patterns, as text and as an index.
    patterns: Mutex<(Vec<String>, Trie<(), ()>)>,
}

/// Serves a stream whose first frame is `open`.
pub(crate) async fn receive(
    shared: &Shared,
    from: NodeId,
    open: &Frame,
    tx: &mut impl StreamTx,
    rx: &mut impl StreamRx,
) -> Result<(), SessionError> {
    let receiver = Receiver::open(shared, from, open.header()?).ok_or(SessionError::Refused)?;
    let has_room = async {
        shared.reach_marks(receiver.reader, from, open.payload()).await;
        let has_room = shared.store.wait_for(|ledger| match receiver.has_room(ledger) {
            Ok(false) => None,
            outcome => Some(outcome),
        });
        has_room.await
    };
    let draining = tx.draining();
    tokio::select! {
        biased;
        has_room = has_room => has_room?.map(drop)?,
        () = draining.cancelled() => return Ok(tx.finish()?),
        // The publisher sends nothing before the first DURABLE_STORED, so it must have closed the stream.
        _ = rx.recv() => return Ok(()),
    }
    tx.send(stored(0)?).await?;
    let (batches, to_acknowledge) = watch::channel(0);
    tokio::try_join!(receiver.store_batches(rx, batches), acknowledge(shared, tx, to_acknowledge))?;
    Ok(tx.finish()?)
}

/// Acknowledges batches as they reach the disk, until the sender of `batches` is dropped.
async fn acknowledge(
    shared: &Shared,
    tx: &mut impl StreamTx,
    mut batches: watch::Receiver<u64>,
) -> Result<(), SessionError> {
    while batches.changed().await.is_ok() {
        let count = *batches.borrow_and_update();
        // Duplicates must also wait for the sync, because the original entries may not be on disk yet.
        shared.store.sync().await?;
        tx.send(stored(count)?).await?;
    }
    Ok(())
}

fn stored(batches: u64) -> Result<Frame, SessionError> {
    Ok(Frame::new(FrameKind::DURABLE_STORED, &wire::DurableStored { batches }, Bytes::new())?)
}

impl<'a> Receiver<'a> {
    fn open(shared: &'a Shared, from: NodeId, open: wire::DurableOpen) -> Option<Self> {
        let ledger = shared.store.ledger();
        let (reader, found) = ledger.readers().find(|(_, reader)| {
            reader.destination.is_local() && reader.destination.subscription == open.subscription
        })?;
        let realm = Realm::from_wire(&found.destination.realm).ok()?;
        if !found.accepts_source(from.as_bytes()) {
            let name = &found.destination.definition.name;
            tracing::warn!(%name, peer = %from.short(), "a durable subscription has too many publishers");
            return None;
        }
        drop(ledger);
        shared.gate.admit_further(Access { peer: from, realm: &realm, action: Action::Enter }).ok()?;
        let from_bytes = Bytes::copy_from_slice(from.as_bytes());
        Some(Self {
            shared,
            reader,
            realm,
            from,
            from_bytes,
            is_volatile: open.is_volatile,
            patterns: Mutex::default(),
        })
    }

    fn has_room(&self, ledger: &Ledger) -> Result<bool, SessionError> {
        Ok(ledger.refusal(ledger.reader(self.reader).ok_or(SessionError::Refused)?).is_none())
    }

    /// Stores batches until the stream ends or the queue is full, and reports the running count of stored batches.
    async fn store_batches(
        &self,
        rx: &mut impl StreamRx,
        batches: watch::Sender<u64>,
    ) -> Result<(), SessionError> {
        let store = &self.shared.store;
        while let Some(batch) = Batch::receive(rx).await? {
            let entries = batch.decode().ok_or(SessionError::Protocol)?;
            store.wait_for(|ledger| (!ledger.is_congested()).then_some(())).await?;
            if !self.store_entries(entries)? {
                break;
            }
            batches.send_modify(|count| *count += 1);
            tokio::task::coop::consume_budget().await;
        }
        Ok(())
    }

    /// Stores the new entries of a batch. Returns `false`, and stores nothing, if the queue is full.
    fn store_entries(&self, entries: Vec<wire::DurableEntry>) -> Result<bool, SessionError> {
        let Shared { store, metrics, clock, events, .. } = self.shared;
        self.update_patterns();
        let checked: Vec<_> = entries.into_iter().map(|entry| (self.check(&entry.message), entry)).collect();
        let now = clock.unix();
        let mut missed = 0;
        let mut ledger = store.ledger();
        if !self.has_room(&ledger)? {
            return Ok(false);
        }
        for (content, wire::DurableEntry { run, sequence, ordinal, message }) in checked {
            let origin = Origin {
                node: self.from_bytes.clone(),
                run,
                sequence,
                ordinal,
                is_volatile: self.is_volatile,
            };
            let counts = !message.is_empty();
            if ledger.reader(self.reader).is_some_and(|reader| reader.has_received(&origin)) {
                metrics.duplicates.inc_by(u64::from(counts));
                continue;
            }
            let id_hash = content.as_ref().and_then(|content| hash_id(&content.topic, &content.payload));
            let message = match content {
                Some(_) if !ledger.is_duplicate(self.reader, id_hash) => {
                    metrics.received.inc();
                    message
                }
                Some(_) => {
                    metrics.duplicates.inc();
                    Bytes::new()
                }
                None => Bytes::new(),
            };
            missed += ledger.receive(self.reader, origin, counts, message, id_hash, now);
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
        }
        drop(ledger);
        store.wake_writer();
        Ok(true)
    }

    fn update_patterns(&self) {
        let ledger = self.shared.store.ledger();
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

    /// Decodes a message. Returns `None` if it is empty or invalid, if it matches none of the patterns, or if the
    /// peer is not allowed to publish it.
    fn check(&self, message: &Bytes) -> Option<Content> {
        let Shared { gate, metrics, .. } = self.shared;
        if message.is_empty() {
            return None;
        }
        let Some(content) = Content::decode(message) else {
            metrics.malformed.inc();
            return None;
        };
        let access = Access { peer: self.from, realm: &self.realm, action: Action::Publish(&content.topic) };
        let mut is_matched = false;
        self.patterns.lock().1.matching(&content.topic, |(), ()| is_matched = true);
        if !is_matched || gate.admit(access).is_err() {
            metrics.count_dropped(DropReason::Forbidden, 1);
            return None;
        }
        Some(content)
    }
}
