//! Persistence of client sessions in `gateway.redb`.
//!
//! Sessions record their changes in a pending batch, which a single thread writes in one transaction. A
//! message that its client acknowledges before then is never written. A publisher only gets an
//! acknowledgement once its message is on disk or has reached the client. If the client is [prompt](macula_gateway_clients::pace), the
//! write waits for it. A small transaction costs one append to a [journal].
//!
//! Messages that an outbox holds for this gateway are [deferred](Receipt::InOutbox), so that many share a transaction.

mod codec;
mod journal;
mod record;
mod rows;
mod spill;
mod tables;
mod writer;

use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};

use macula::pubsub::durable::Span;
use macula::{Message, Name};
use macula_gateway_clients::pace::{PublisherPace, Publishing};
use macula_gateway_clients::resent::RoutedSlots;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::delivery::{Delivery, Place, SessionId};
use crate::protocol::{DONE_MAX, Done};
use writer::{Queued, Shared, Urgency};

pub(crate) use codec::{SavedDelivery, read_message, read_queued, write_message, write_queued};
pub(crate) use record::{SavedSession, SavedSubscription, SavedWill};
pub(crate) use spill::{SpillEntry, SpillOffset, SpillPage, StoredSession};
pub(crate) use tables::{Loaded, LoadedSession};
pub(crate) use writer::Repeatable;

/// Name of the file in the data directory.
const FILE: &str = "gateway.redb";

/// The party that waits for a message to be written.
pub(crate) enum Receipt {
    /// The publisher, if any. The message is acknowledged to it when it is on disk.
    Publisher(Option<Message>),
    /// The same, but the write first waits for a client that is likely to acknowledge the message.
    PromptClient(Option<Message>),
    /// The gateway's durable subscription, which delivers the message again after a crash. The write can be deferred.
    InOutbox,
}

impl Receipt {
    fn into_parts(self) -> (Urgency, Option<Message>) {
        match self {
            Self::Publisher(promised) | Self::PromptClient(promised) => (Urgency::Prompt, promised),
            Self::InOutbox => (Urgency::Deferred, None),
        }
    }
}

/// The session database. The file is closed on drop, or earlier by [`close`](Self::close).
pub struct Store(Arc<Shared>);

/// Handle through which one session persists its changes.
#[derive(Clone)]
pub(crate) struct SessionWriter {
    shared: Arc<Shared>,
    session: SessionId,
}

impl Store {
    /// Opens the store in `data_dir` and loads its sessions. Logs an error and returns `None` if an existing
    /// file is unusable. Blocks on disk I/O.
    pub(crate) fn open(data_dir: &Path) -> Option<(Self, Loaded)> {
        let path = data_dir.join(FILE);
        match writer::open(&path) {
            Ok((shared, loaded)) => Some((Self(shared), loaded)),
            Err(cause) => {
                tracing::error!(
                    file = %path.display(), %cause,
                    "cannot store client sessions on disk: they will be lost when this node stops"
                );
                None
            }
        }
    }

    /// Returns whether `data_dir` contains an existing store.
    pub(crate) fn is_in(data_dir: &Path) -> bool {
        data_dir.join(FILE).exists()
    }

    /// Returns the handle for a session, which is first written when it reports a [change](SessionWriter::changed).
    pub(crate) fn writer(&self, session: SessionId) -> SessionWriter {
        SessionWriter { shared: self.0.clone(), session }
    }

    /// Waits for all changes so far to be written, and returns whether that succeeded.
    pub(crate) async fn is_written(&self) -> bool {
        self.0.written().await;
        self.0.is_writable()
    }

    /// Returns the current time, for [`is_settled`](Self::is_settled).
    pub(crate) fn now(&self) -> Instant {
        self.0.now()
    }

    /// Like [`is_written`](Self::is_written) for the changes up to `time`, but first gives prompt clients the chance to
    /// acknowledge their deliveries.
    pub(crate) async fn is_settled(&self, time: Instant) -> bool {
        self.0.settled(time).await;
        self.0.is_writable()
    }

    /// Announces that an MQTT client is publishing a QoS 1 or 2 message, until the result is dropped.
    pub fn publishing<'a>(&'a self, pace: &'a Mutex<PublisherPace>) -> Publishing<'a> {
        self.0.publishers.begin(pace)
    }

    /// Waits until the changes so far need no further write, without hastening the deferred ones.
    pub(crate) async fn written_eventually(&self) {
        self.0.written_eventually().await;
    }

    /// Returns the number of failed writes so far, or `None` if the last one has failed.
    pub(crate) fn past_failures(&self) -> Option<u64> {
        self.0.past_failures()
    }

    /// Returns a number that grows whenever a stored session begins, ends, or changes its record or its subscriptions.
    pub(crate) fn session_changes(&self) -> u64 {
        self.0.session_changes.load(Relaxed)
    }

    /// Returns the reason why the last write has failed, if it has.
    pub(crate) fn failure(&self) -> Option<String> {
        self.0.failure()
    }

    /// Writes the [completed positions](SessionWriter::completed) even if nothing else has changed. Returns whether
    /// there are any.
    pub(crate) fn write_progress(&self) -> bool {
        let has_progress = self.0.change_with(Urgency::None, |pending| !pending.completed.is_empty());
        if has_progress {
            self.0.change(|pending| pending.is_progress_due = true);
        }
        has_progress
    }

    /// Stores records of routed messages. This causes no write, since they matter only beside the completed positions.
    pub(crate) fn routed(&self, slots: RoutedSlots) {
        if !slots.is_empty() {
            self.0.change_with(Urgency::None, |pending| pending.routed.extend(slots));
        }
    }

    /// Waits until a crash can no longer repeat the messages that clients have acknowledged so far.
    pub(crate) async fn end_repeats(&self) {
        self.0.end_repeats().await;
    }

    /// Makes the disk appear nearly full.
    #[cfg(test)]
    pub(crate) fn remove_headroom(&self) {
        self.0.headroom_bytes.store(0, Relaxed);
    }

    /// Flushes pending changes and closes the file.
    pub(crate) async fn close(&self) {
        self.0.close().await;
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        self.0.begin_to_close();
    }
}

impl SessionWriter {
    /// Schedules the session's record to be written.
    pub(crate) fn changed(&self, session: Weak<dyn StoredSession>) {
        self.shared.session_changes.fetch_add(1, Relaxed);
        let session = Some(session);
        self.shared.change(|pending| pending.sessions.insert(self.session, session));
    }

    /// Stores a new or changed subscription.
    pub(crate) fn subscribed(&self, place: Place, subscription: SavedSubscription) {
        self.subscription(place, Some(subscription));
    }

    /// Deletes a subscription.
    pub(crate) fn unsubscribed(&self, place: &Place) {
        self.subscription(place.clone(), None);
    }

    fn subscription(&self, place: Place, subscription: Option<SavedSubscription>) {
        self.shared.session_changes.fetch_add(1, Relaxed);
        self.shared.change(|pending| {
            pending.subscriptions.entry(self.session).or_default().insert(place, subscription)
        });
    }

    /// Stores a queued delivery. Once it is on disk, the session `then` is notified.
    pub(crate) fn queued(&self, delivery: Delivery, receipt: Receipt, then: Option<Weak<dyn StoredSession>>) {
        let is_unwritten = matches!(receipt, Receipt::PromptClient(_));
        let (urgency, promised) = receipt.into_parts();
        let place = (self.session, delivery.number);
        let queued = Queued { delivery, is_received: false, may_be_stored: false, promised, then };
        if is_unwritten {
            return self.shared.hold(place, queued);
        }
        self.shared.change_with(urgency, |pending| pending.queues.insert(place, Some(queued)));
    }

    /// Stores a delivery that has changed, or has come from another queue.
    pub(crate) fn moved(&self, saved: SavedDelivery) {
        let SavedDelivery { delivery, is_received } = saved;
        let place = (self.session, delivery.number);
        self.shared.change(|pending| {
            let earlier = pending.queues.remove(&place).flatten();
            let (promised, then) =
                earlier.map(|earlier| (earlier.promised, earlier.then)).unwrap_or_default();
            pending
                .queues
                .insert(place, Some(Queued { delivery, is_received, may_be_stored: true, promised, then }))
        });
    }

    /// Deletes a delivery that has moved, or has made room for another. Its publisher waits for that write instead.
    pub(crate) fn superseded(&self, number: u64) {
        self.shared.change(|pending| {
            let promised = pending.take((self.session, number)).and_then(|queued| queued.promised);
            pending.promised.extend(promised);
        });
    }

    /// Adds an entry to the session's spill.
    pub(crate) fn spill(&self, offset: SpillOffset, entry: SpillEntry, receipt: Receipt) {
        let (urgency, promised) = receipt.into_parts();
        self.shared.change_with(urgency, |pending| {
            pending.spills.entry(self.session).or_default().appended.insert(offset, entry);
            pending.promised.extend(promised);
        });
    }

    /// Deletes the spill's entries before `offset`.
    pub(crate) fn consume_spill(&self, offset: SpillOffset) {
        self.shared.change(|pending| pending.spills.entry(self.session).or_default().consume(offset));
    }

    /// Brings the spill's entries into their [merged order](crate::protocol::merge_order).
    pub(crate) fn sort_spill(&self, template: Vec<u64>) {
        self.shared
            .change(|pending| pending.spills.entry(self.session).or_default().templates.push(template));
    }

    /// Passes the spill's first entries to [`StoredSession::unspill`], also while the disk is full.
    pub(crate) fn read_spill(&self, session: Weak<dyn StoredSession>) {
        self.shared.change(|pending| pending.spills.entry(self.session).or_default().reader = Some(session));
    }

    /// Returns the spill's entries that precede the offset `before`, newest first, after the next successful write.
    pub(crate) async fn read_spill_before(&self, before: SpillOffset) -> Option<SpillPage> {
        let (copier, mut page) = tokio::sync::mpsc::channel(1);
        self.shared
            .change(|pending| pending.spills.entry(self.session).or_default().copiers.push((before, copier)));
        page.recv().await
    }

    /// Returns whether the store is open and its last write has succeeded.
    pub(crate) fn is_writable(&self) -> bool {
        self.shared.is_writable()
    }

    /// Returns the disk space by which the backlogs of offline clients may still grow.
    pub(crate) fn headroom_bytes(&self) -> u64 {
        self.shared.headroom_bytes.load(Relaxed)
    }

    /// Marks a delivery as received by the client but not yet completed.
    pub(crate) fn received(&self, number: u64) {
        self.shared.change(|pending| pending.receive((self.session, number)));
    }

    /// Deletes a delivery that is no longer needed.
    pub(crate) fn dequeued(&self, number: u64) {
        self.shared.complete((self.session, number), Urgency::Prompt);
    }

    /// Deletes a QoS 1 delivery that the client has acknowledged. This waits a moment for another write, since losing it
    /// only causes a duplicate. `is_in_outbox` means that another node would deliver the message again.
    pub(crate) fn acknowledged(&self, delivery: &Delivery, is_in_outbox: bool, repeatable: &mut Repeatable) {
        let key = (self.session, delivery.number);
        self.shared.acknowledge(key, &delivery.message.topic, is_in_outbox, repeatable);
    }

    /// Records that messages have moved to the queue, and stay in the spill until the next write.
    pub(crate) fn unspilled(&self, repeatable: &mut Repeatable) {
        self.shared.mark_repeatable(repeatable);
    }

    /// Records that the client gets a QoS 0 message, after which a crash should not repeat an older one on its topic.
    pub(crate) fn sent_unstored(&self, topic: &Name, repeatable: &mut Repeatable) {
        self.shared.replace_repeatable(topic, repeatable);
    }

    /// Like [`dequeued`](Self::dequeued), and remembers the message so that it is not delivered again after a
    /// restart.
    pub(crate) fn done(&self, number: u64, done: Done) {
        self.shared.change(|pending| {
            pending.done.insert((self.session, (done.count % DONE_MAX) as u16), done);
            pending.take((self.session, number))
        });
    }

    /// Replaces the completed positions of one source. This alone causes no write, since losing it only causes
    /// duplicates.
    pub(crate) fn completed(&self, source: u64, spans: &[Span]) {
        let ranges = spans.iter().map(|span| (span.first, span.last)).collect();
        self.shared
            .change_with(Urgency::None, |pending| pending.completed.insert((self.session, source), ranges));
    }

    /// Acknowledges `message` to its publisher once all changes so far are on disk.
    pub(crate) fn promise(&self, message: Message) {
        self.shared.change(|pending| pending.promised.push(message));
    }

    /// Records that the client's packet was published and may be retransmitted, or clears that record.
    pub(crate) fn seen(&self, packet: u16, may_come_again: bool) {
        self.shared.change(|pending| pending.seen.insert((self.session, packet), may_come_again));
    }

    /// Deletes the session, and declines its unwritten messages.
    pub(crate) fn end(&self) {
        self.shared.session_changes.fetch_add(1, Relaxed);
        let unwritten = self.shared.change(|pending| pending.end(self.session));
        unwritten.into_iter().for_each(Queued::decline);
    }

    /// Waits until all changes so far are on disk, or the attempt to write them has failed.
    pub(crate) async fn written(&self) {
        self.shared.written().await;
    }

    /// Returns whether the store has stopped accepting changes.
    pub(crate) fn is_closing(&self) -> bool {
        self.shared.is_closing()
    }
}
