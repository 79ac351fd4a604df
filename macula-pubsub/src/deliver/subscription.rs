//! The application's handle to a subscription.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures_core::Stream;
use macula_dht::{Announced, DirectoryError};
use macula_proto::Realm;
use macula_transport::runtime::anywhere;

use crate::deliver::local::Subscriber;
use crate::message::{Content, SubscriptionId};
use crate::{Filter, Group, Message, Pattern};

/// An active subscription, which is a [`Stream`] of messages. Dropping it stops delivery immediately and withdraws its
/// announcement in the background.
#[must_use = "dropping it unsubscribes"]
pub struct Subscription {
    subscriber: Arc<Subscriber>,
    pub(crate) announced: Announced,
    pub(crate) retained: RetainedReport,
    owner: Arc<dyn SubscriptionOwner>,
    /// The unfinished wait of [`Stream::poll_next`]. Other waits must drop it, because the mailbox wakes only one.
    waiting: Option<Pin<Box<dyn Future<Output = Option<Message>> + Send + Sync>>>,
}

/// Result of looking up the retained values for a new subscription.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RetainedReport {
    /// Number of values queued. This includes large values that are still to be loaded, which are skipped if they
    /// do not pass the filter or are replaced in the meantime.
    pub queued: usize,
    /// Number of values that did not fit in the queue.
    pub lost: u64,
    /// Number of lookups that failed, timed out or were incomplete. If nonzero, values may be missing.
    pub failed: usize,
}

/// The bus that owns a subscription.
pub(crate) trait SubscriptionOwner: Send + Sync {
    /// Stops delivery to `subscriber`. Must not block.
    fn leave(&self, subscriber: &Subscriber);

    /// Waits until the announcement of `subscriber` has been withdrawn.
    fn left<'a>(&'a self, subscriber: &'a Subscriber) -> Withdrawal<'a>;
}

pub(crate) type Withdrawal<'a> = Pin<Box<dyn Future<Output = Result<(), DirectoryError>> + Send + 'a>>;

impl Subscription {
    pub(crate) fn new(subscriber: Arc<Subscriber>, owner: Arc<dyn SubscriptionOwner>) -> Self {
        Self {
            subscriber,
            announced: Announced::default(),
            retained: RetainedReport::default(),
            owner,
            waiting: None,
        }
    }

    /// Waits for the next message.
    ///
    /// Messages from one publisher on one topic arrive in order. Returns `None` once the node has shut down
    /// and the queue is empty.
    ///
    /// # Cancel safety
    /// This method is cancel safe. If it is dropped before it completes, no message is lost.
    pub async fn recv(&mut self) -> Option<Message> {
        self.waiting = None;
        match self.try_recv() {
            None => self.subscriber.mailbox.recv().await,
            queued => queued,
        }
    }

    /// Waits for a message, then appends up to `messages_max` queued messages to `messages`.
    ///
    /// Returns the number appended, or zero once the subscription has ended. At high message rates this is
    /// faster than [`recv`](Self::recv), because the queue is locked only once.
    ///
    /// # Cancel safety
    /// This method is cancel safe. If it is dropped before it completes, no message is lost.
    pub async fn recv_many(&mut self, messages: &mut Vec<Message>, messages_max: usize) -> usize {
        self.waiting = None;
        self.subscriber.mailbox.recv_many(messages, messages_max).await
    }

    /// Returns the next message if one is queued.
    pub fn try_recv(&mut self) -> Option<Message> {
        self.subscriber.mailbox.try_recv()
    }

    /// Makes this subscription an observer, which acknowledges each message as soon as it arrives.
    ///
    /// Publishers then neither wait until the application has received a message, nor learn that it was dropped from
    /// a full queue. Only [`lagged`](Self::lagged) reports such losses. Use this for displays and monitors, which must
    /// not affect what they watch.
    pub fn make_observer(&self) {
        self.subscriber.mailbox.make_observer();
    }

    /// Returns the subscription's id.
    pub fn id(&self) -> SubscriptionId {
        self.subscriber.id
    }

    /// Returns the subscribed topic or pattern.
    pub fn pattern(&self) -> &Pattern {
        &self.subscriber.want.pattern
    }

    /// Returns the filter that messages must pass, if any.
    pub fn filter(&self) -> Option<&Filter> {
        self.subscriber.want.filter.as_ref()
    }

    /// Returns the queue group, if any.
    pub fn group(&self) -> Option<&Group> {
        self.subscriber.want.group.as_ref()
    }

    /// Returns the subscription's realm.
    pub fn realm(&self) -> &Realm {
        &self.subscriber.realm
    }

    /// Returns the result of announcing the subscription: how many nodes store the announcement, and how many
    /// publishers may not have seen it yet.
    pub fn announced(&self) -> Announced {
        self.announced
    }

    /// Returns the result of the retained value lookup made by
    /// [`subscribe_with_retained`](crate::PubSub::subscribe_with_retained).
    pub fn retained(&self) -> RetainedReport {
        self.retained
    }

    pub(crate) fn put_retained(&mut self, values: &[Content], failed: usize) {
        let (queued, lost) = self.subscriber.put_retained(values);
        self.retained = RetainedReport { queued, lost, failed };
    }

    /// Holds live messages back until `count` further values have been passed to the returned subscriber.
    pub(crate) fn defer_retained(&mut self, count: usize) -> Arc<Subscriber> {
        self.retained.queued += count;
        self.subscriber.mailbox.begin_deferral();
        self.subscriber.clone()
    }

    /// Returns the number of messages dropped because this subscriber lagged.
    pub fn lagged(&self) -> u64 {
        self.subscriber.mailbox.counts().lagged
    }

    /// Ends the subscription and waits until its announcement has been withdrawn.
    ///
    /// # Errors
    /// Fails if the directory could not be updated, which is then retried in the background. Delivery stops
    /// regardless.
    pub async fn unsubscribe(self) -> Result<(), DirectoryError> {
        self.owner.leave(&self.subscriber);
        anywhere(self.owner.left(&self.subscriber)).await
    }
}

impl Stream for Subscription {
    type Item = Message;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Message>> {
        let Self { subscriber, waiting, .. } = self.get_mut();
        if let Some(message) = subscriber.mailbox.try_recv() {
            return Poll::Ready(Some(message));
        }
        let next = waiting.get_or_insert_with(|| {
            let subscriber = subscriber.clone();
            Box::pin(async move { subscriber.mailbox.recv().await })
        });
        let message = ready!(next.as_mut().poll(context));
        *waiting = None;
        Poll::Ready(message)
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.owner.leave(&self.subscriber);
    }
}

impl fmt::Debug for Subscription {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Subscription({}, {} in {})", self.id(), self.pattern(), self.realm())
    }
}
