//! [`DurableSubscription`], the consumer of a subscription's queue.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_core::Stream;
use macula_proto::{Name, NodeId, Realm};
use macula_pubsub::{DurableOptions, Message, Pattern, StoredMessage};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::context::DeliveryContext;
use crate::expiry;
use crate::message::Content;
use crate::read_rights::ReadRights;
use crate::store::{Entry, Offset, Position, Reader, ReaderId, Store};
use crate::timeline::Recipient;
use crate::{DropReason, DurableError, position};

/// Target size of each read from the queue, in bytes.
const READ_BYTES: usize = 256 * 1024;

/// The consumer of a durable subscription. As a [`Stream`], it ends after its first error.
///
/// Dropping the consumer does not delete the subscription: messages are stored until the next consumer attaches.
pub struct DurableSubscription {
    context: Arc<DeliveryContext>,
    name: Name,
    realm: Realm,
    pattern: Pattern,
    more_patterns: Vec<Pattern>,
    rights: ReadRights,
    position: Position,
    /// Entries that have been read but not delivered.
    ready: VecDeque<Arc<Entry>>,
    /// Ordinal of the last message that was delivered or reported as missing.
    ordinal: u64,
    acknowledgements: Arc<Acknowledgements>,
    is_ack_explicit: bool,
    reading: Option<PendingRead>,
    /// The front of the queue when `reading` began.
    cursor_of_read: Option<Offset>,
    has_stream_ended: bool,
}

/// Reads further entries and returns the position after them. If there are none, it waits for a signal.
type PendingRead =
    Pin<Box<dyn Future<Output = Result<(Vec<Arc<Entry>>, Position), DurableError>> + Send + Sync>>;

/// An item from a [`DurableSubscription`].
#[derive(Clone, Debug)]
pub enum Delivery {
    /// A message, for which the consumer calls [`Message::acknowledge`]. After [`Message::decline`] or a panic, it is
    /// delivered again. Dropping it declines it with [`DurableOptions::explicit_ack`], and otherwise acknowledges it.
    ///
    /// Its [`sequence`](Message::sequence) is a per-subscription counter that includes dropped messages, and is
    /// unchanged on redelivery. It starts at 1, or above the numbers of a deleted subscription with the same name.
    Message(Message),
    /// One or more messages were dropped at this position in the stream.
    Gap(Gap),
}

/// Messages that matched a subscription but will never be delivered, because a backlog was full, the
/// subscription had expired on their publisher, a disk lost them, or the policy has denied their topic since.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Gap {
    /// Number of missing messages.
    pub messages: u64,
}

/// Tracks acknowledgements, which may arrive out of order, and advances the subscription's cursor.
struct Acknowledgements {
    store: Arc<Store>,
    reader: ReaderId,
    signal: Arc<Notify>,
    window: Mutex<Window>,
}

struct Window {
    /// Unacknowledged messages, keyed by index.
    outstanding: BTreeMap<u64, Outstanding>,
    /// Messages awaiting redelivery, keyed by index.
    declined: BTreeMap<u64, Arc<Entry>>,
    /// Offset of the last entry that was delivered or skipped.
    last: Offset,
    last_stored_at: u64,
}

struct Outstanding {
    /// Offset of the preceding entry. The cursor cannot advance past it until this message is acknowledged.
    previous: Offset,
    stored_at: u64,
    /// Number of corrupt messages that directly precede it. They are counted as lost when it is acknowledged, because
    /// each new consumer skips them again until then.
    unreadable: u64,
}

impl DurableSubscription {
    pub(crate) fn attach(
        context: Arc<DeliveryContext>,
        reader: ReaderId,
        realm: &Realm,
        pattern: Pattern,
        options: DurableOptions,
    ) -> Self {
        let store = context.store.clone();
        let signal = Arc::default();
        store.attach(reader, &signal);
        // Reset the idle time now, because a short-lived consumer may detach before the next maintenance tick.
        store.ledger().set_idle(reader, 0);
        let progress = store.ledger().reader(reader).map(|reader| reader.progress).unwrap_or_default();
        let window = Window {
            outstanding: BTreeMap::new(),
            declined: BTreeMap::new(),
            last: progress.cursor,
            last_stored_at: progress.oldest_stored_at,
        };
        Self {
            context,
            name: options.name,
            is_ack_explicit: options.is_ack_explicit,
            reading: None,
            cursor_of_read: None,
            has_stream_ended: false,
            more_patterns: options.more_patterns,
            rights: ReadRights::default(),
            realm: realm.clone(),
            pattern,
            position: Position::front(reader),
            ready: VecDeque::new(),
            ordinal: progress.cursor.ordinal,
            acknowledgements: Arc::new(Acknowledgements {
                store,
                reader,
                signal,
                window: Mutex::new(window),
            }),
        }
    }

    /// Waits for the next message or gap.
    ///
    /// # Cancel safety
    /// This method is cancel safe. If it is dropped before it completes, no message is lost.
    ///
    /// # Errors
    /// Fails if the subscription was [deleted](DurableError::NotFound), was [taken over](DurableError::TakenOver)
    /// or is now [forbidden](DurableError::Forbidden) for all its topics, if the disk cannot be read, or if the node has
    /// shut down.
    pub async fn recv(&mut self) -> Result<Delivery, DurableError> {
        // An abandoned read may have found entries that a limit has dropped since. Otherwise it is resumed, because
        // the caller may never wait for as long as the disk takes.
        if self.reading.is_some() && self.cursor() != self.cursor_of_read {
            self.reading = None;
        }
        poll_fn(|context| self.poll_recv(context)).await
    }

    /// Waits until `deadline`, or until [`Durable::flush_captures`](crate::Durable::flush_captures) is called.
    #[doc(hidden)]
    pub fn collect_until(&self, deadline: tokio::time::Instant) -> impl Future<Output = ()> + Send + use<> {
        let context = self.context.clone();
        async move { crate::collecting::collect_until(&context, deadline).await }
    }

    fn cursor(&self) -> Option<Offset> {
        self.context.store.ledger().reader(self.acknowledgements.reader).map(|reader| reader.progress.cursor)
    }

    fn poll_recv(&mut self, context: &mut Context<'_>) -> Poll<Result<Delivery, DurableError>> {
        loop {
            self.check_attached()?;
            if let Some(delivery) = self.next_ready() {
                self.context.store.ledger().set_delivered(self.acknowledgements.reader, self.ordinal);
                return Poll::Ready(Ok(delivery));
            }
            if self.reading.is_none() {
                self.cursor_of_read = self.cursor();
            }
            let reading = self.reading.get_or_insert_with(|| {
                let queue = self.acknowledgements.clone();
                let mut position = self.position;
                Box::pin(async move {
                    let entries = queue.store.read(&mut position, READ_BYTES).await?;
                    if entries.is_empty() {
                        queue.signal.notified().await;
                    }
                    Ok((entries, position))
                })
            });
            let read = ready!(reading.as_mut().poll(context));
            self.reading = None;
            let (entries, position) = read?;
            self.ready.extend(entries);
            self.position = position;
        }
    }

    /// Waits until all previous acknowledgements have been persisted. Acknowledgements are also persisted
    /// automatically, within a second and on shutdown.
    ///
    /// # Errors
    /// [`DurableError::Storage`] or [`DurableError::Closed`].
    pub async fn commit(&self) -> Result<(), DurableError> {
        self.context.store.sync().await
    }

    /// Releases the [pinned](crate::Durable::pin_sequence) sequence number, if there is one. The next
    /// [`commit`](Self::commit) persists this.
    pub fn unpin_sequence(&self) {
        self.context.store.ledger().unpin_ordinal(self.acknowledgements.reader);
    }

    /// Returns the number of messages in the subscription's backlog on this node, including unacknowledged ones.
    pub fn queued(&self) -> u64 {
        self.context.store.ledger().reader(self.acknowledgements.reader).map_or(0, Reader::queued_messages)
    }

    /// Returns the time since this node stored the latest message that the subscription has delivered. A clock that was
    /// set back counts like one that has advanced.
    pub fn age_of_latest(&self) -> Duration {
        let stored_at = self.acknowledgements.window.lock().last_stored_at;
        Duration::from_millis(self.context.clock.unix().0.abs_diff(stored_at))
    }

    /// Returns the subscription's name.
    pub const fn name(&self) -> &Name {
        &self.name
    }

    /// Returns the subscription's realm.
    pub const fn realm(&self) -> &Realm {
        &self.realm
    }

    /// Returns the subscribed topic or pattern.
    pub const fn pattern(&self) -> &Pattern {
        &self.pattern
    }

    fn check_attached(&mut self) -> Result<(), DurableError> {
        let Acknowledgements { store, reader, signal, .. } = &*self.acknowledgements;
        if store.is_closed() {
            return Err(DurableError::Closed);
        }
        if store.ledger().reader(*reader).is_none_or(|reader| reader.destination.is_closed) {
            return Err(DurableError::NotFound(self.name.to_string()));
        }
        if store.signal(*reader).is_none_or(|attached| !Arc::ptr_eq(&attached, signal)) {
            return Err(DurableError::TakenOver(self.name.to_string()));
        }
        Ok(self.rights.refresh(&self.context, *reader)?)
    }

    fn next_ready(&mut self) -> Option<Delivery> {
        let declined = self.acknowledgements.window.lock().declined.pop_first();
        if let Some(message) = declined.and_then(|(_, entry)| self.message(entry)) {
            return Some(self.check_rights(message));
        }
        while let Some(entry) = self.ready.pop_front() {
            let offset = entry.offset(self.acknowledgements.reader)?;
            let missing = offset.ordinal.saturating_sub(self.ordinal + u64::from(entry.has_message()));
            if missing > 0 {
                // The gap is acknowledged with this entry, so it is reported again if the consumer crashes now.
                self.ordinal += missing;
                self.ready.push_front(entry);
                return Some(Delivery::Gap(Gap { messages: missing }));
            }
            self.ordinal = offset.ordinal;
            self.acknowledgements.hand_out(&entry, offset);
            match self.message(entry) {
                Some(message) => return Some(self.check_rights(message)),
                None => self.acknowledgements.acknowledge(offset.index),
            }
        }
        None
    }

    /// Replaces a message with a gap if the policy has denied its topic since it was stored.
    fn check_rights(&self, mut message: Message) -> Delivery {
        if self.rights.allows(&self.context, &message.topic) {
            return Delivery::Message(message);
        }
        message.acknowledge();
        self.context.store.ledger().count_dropped(self.acknowledgements.reader, 1, DropReason::Forbidden);
        Delivery::Gap(Gap { messages: 1 })
    }

    /// Returns the entry's message, if it has one.
    fn message(&self, entry: Arc<Entry>) -> Option<Message> {
        let mut content = Content::decode(&entry.message)?;
        expiry::reduce(&mut content.payload.headers, &|| self.context.message_clock.age(&entry));
        let (publisher, epoch) = match &entry.origin {
            Some(origin) => (NodeId::try_from(origin.publisher().as_ref()).ok()?, origin.run),
            None => (self.context.me, entry.run),
        };
        let outbox_position = match &entry.origin {
            Some(origin) => position::encode_received(origin, self.context.me),
            None => position::encode(entry.run, entry.index, &[(self.context.me, entry.index)]),
        };
        let matching = self.more_patterns.iter().find(|pattern| pattern.matches(&content.topic));
        let stored = StoredMessage {
            realm: self.realm.clone(),
            topic: content.topic,
            payload: content.payload,
            publisher,
            epoch,
            sequence: entry.offset(self.acknowledgements.reader)?.ordinal,
            pattern: matching.unwrap_or(&self.pattern).clone(),
            outbox_position: position::with_series(outbox_position, &content.series),
            is_last_value: content.is_retained,
            is_awaited: content.is_acknowledged,
        };
        let acknowledgements = self.acknowledgements.clone();
        let time = content.time.unwrap_or_else(|| self.context.message_clock.date(&entry, Recipient::Local));
        let mut message = stored.into_message(move |is_processed| match is_processed {
            true => acknowledgements.acknowledge(entry.index),
            false => acknowledgements.decline(entry),
        });
        message.envelope_mut().time = Some(time);
        if self.is_ack_explicit {
            message.require_acknowledgement();
        }
        Some(message)
    }
}

impl Stream for DurableSubscription {
    type Item = Result<Delivery, DurableError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.has_stream_ended {
            return Poll::Ready(None);
        }
        let delivery = ready!(self.poll_recv(context));
        self.has_stream_ended = delivery.is_err();
        Poll::Ready(Some(delivery))
    }
}

impl Acknowledgements {
    fn hand_out(&self, entry: &Entry, offset: Offset) {
        let mut window = self.window.lock();
        let previous = std::mem::replace(&mut window.last, offset);
        window.last_stored_at = entry.stored_at;
        let preceding = offset.messages.saturating_sub(u64::from(entry.has_message()));
        let mut unreadable = preceding.saturating_sub(previous.messages);
        if unreadable > 0 {
            // Messages that were dropped to make room have been counted, and the cursor has passed them.
            let cursor =
                self.store.ledger().reader(self.reader).map(|reader| reader.progress.cursor.messages);
            unreadable = unreadable.min(preceding.saturating_sub(cursor.unwrap_or(preceding)));
        }
        window
            .outstanding
            .insert(entry.index, Outstanding { previous, stored_at: entry.stored_at, unreadable });
    }

    fn acknowledge(&self, index: u64) {
        let mut window = self.window.lock();
        let unreadable = window.outstanding.remove(&index).map_or(0, |acknowledged| acknowledged.unreadable);
        let (cursor, next_stored_at) = match window.outstanding.values().next() {
            Some(oldest) => (oldest.previous, oldest.stored_at),
            None => (window.last, window.last_stored_at),
        };
        drop(window);
        if unreadable > 0 {
            self.store.ledger().count_dropped(self.reader, unreadable, DropReason::Disk);
        }
        self.store.acknowledge(self.reader, cursor, next_stored_at);
    }

    fn decline(&self, entry: Arc<Entry>) {
        self.window.lock().declined.insert(entry.index, entry);
        self.signal.notify_one();
    }
}

impl Drop for DurableSubscription {
    fn drop(&mut self) {
        self.context.store.detach(self.acknowledgements.reader, &self.acknowledgements.signal);
    }
}

impl fmt::Debug for DurableSubscription {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "DurableSubscription({} on {})", self.name, self.pattern)
    }
}
