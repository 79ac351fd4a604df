//! Feeds, which let several subscriptions share one queue.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_core::Stream;
use macula_dht::{Announced, Directory};
use macula_proto::Realm;
use macula_proto::erase::{FutureSlot, boxed};
use macula_transport::Transport;

use super::coverage::Coverage;
use super::local::SharedQueue;
use crate::deliver::mailbox::Mailbox;
use crate::{
    LagPolicy, Message, Pattern, PubSub, SubscribeError, SubscribeOptions, Subscription, SubscriptionId,
};

/// A single queue for the messages of several patterns, which is a [`Stream`].
///
/// Each message is delivered once, however many patterns match it. Patterns can be added and removed at any
/// time. In delivered messages, [`Envelope::subscription`](crate::Envelope) is the feed's [id](Self::id) and
/// [`Envelope::pattern`](crate::Envelope) is one of the matching patterns.
///
/// Intended for programs that forward messages to many clients and so have thousands of patterns.
#[must_use = "dropping it ends the delivery of all its patterns"]
pub struct Feed {
    handle: FeedHandle,
    /// The unfinished wait of [`Stream::poll_next`]. Other waits must drop it, because the mailbox wakes only one.
    waiting: FutureSlot<Option<Message>>,
}

/// Handle for adding patterns to a [`Feed`]. Cheap to clone; does not keep the feed open.
#[derive(Clone)]
pub struct FeedHandle {
    id: SubscriptionId,
    mailbox: Arc<Mailbox>,
    lag: LagPolicy,
    pub(crate) coverage: Coverage,
    is_announced: bool,
}

/// One pattern of a [`Feed`]. Dropping it removes the pattern but leaves the feed open.
#[derive(Debug)]
#[must_use = "dropping it removes the pattern from the feed"]
pub struct FeedInterest(Subscription);

impl<T: Transport, D: Directory> PubSub<T, D> {
    /// Creates a feed with no patterns. The filter and group in `options` are ignored.
    pub fn feed(&self, options: &SubscribeOptions) -> Feed {
        let mailbox = Arc::new(Mailbox::new(options));
        let id = self.inner.core.local.add_feed(&mailbox);
        let handle =
            FeedHandle { id, mailbox, lag: options.lag, coverage: Coverage::Whole, is_announced: true };
        Feed { handle, waiting: FutureSlot::empty() }
    }

    /// Adds a pattern to a feed. Like [`subscribe`](Self::subscribe), returns once the pattern has been
    /// announced.
    ///
    /// # Errors
    /// Returns a [`SubscribeError`] if the pattern could not be added. The feed is then unchanged.
    pub async fn subscribe_into(
        &self,
        feed: &FeedHandle,
        realm: &Realm,
        pattern: Pattern,
    ) -> Result<FeedInterest, SubscribeError> {
        let options = SubscribeOptions { lag: feed.lag, ..SubscribeOptions::default() };
        let shared = SharedQueue { id: feed.id, mailbox: &feed.mailbox, is_announced: feed.is_announced };
        Ok(FeedInterest(
            self.subscribe_from(realm, pattern, options, Some(shared), false, feed.coverage).await?,
        ))
    }
}

impl Feed {
    /// Returns the handle for adding patterns to this feed.
    pub const fn handle(&self) -> &FeedHandle {
        &self.handle
    }

    /// Returns the feed's id, which differs from that of every subscription on this node.
    pub const fn id(&self) -> SubscriptionId {
        self.handle.id
    }

    /// Waits for the next message. Returns `None` once the node has shut down and the queue is empty.
    ///
    /// # Cancel safety
    /// This method is cancel safe. If it is dropped before it completes, no message is lost.
    pub async fn recv(&mut self) -> Option<Message> {
        self.waiting.clear();
        self.handle.mailbox.recv().await
    }

    /// Waits for a message, then appends up to `messages_max` queued messages to `messages`.
    ///
    /// Returns the number appended, or zero once the node has shut down.
    ///
    /// # Cancel safety
    /// This method is cancel safe. If it is dropped before it completes, no message is lost.
    pub async fn recv_many(&mut self, messages: &mut Vec<Message>, messages_max: usize) -> usize {
        self.waiting.clear();
        self.handle.mailbox.recv_many(messages, messages_max).await
    }

    /// Returns the number of messages dropped because this feed lagged.
    pub fn lagged(&self) -> u64 {
        self.handle.mailbox.counts().lagged
    }
}

impl FeedHandle {
    /// Returns a handle that also accepts patterns that the gate [allows in part](macula_proto::Gate::allows_part).
    /// The feed then receives only their allowed topics and retained values. See [`PubSub::subscribe_partly`].
    #[must_use]
    pub fn partial(&self) -> Self {
        Self { coverage: Coverage::Part, ..self.clone() }
    }

    /// Returns a handle whose patterns are not announced, so that they draw no traffic from other nodes. They match
    /// this node's messages, and those that arrive for its other subscriptions.
    #[must_use]
    pub fn unannounced(&self) -> Self {
        Self { is_announced: false, ..self.clone() }
    }

    /// Returns the number of [awaited](Message::is_awaited) messages that the feed has evicted under
    /// [`LagPolicy::DropOldest`].
    pub fn evicted_awaited(&self) -> u64 {
        self.mailbox.evicted_awaited()
    }

    /// Returns the positions of the queued messages among all that the feed has had.
    pub fn queued(&self) -> std::ops::Range<u64> {
        let counts = self.mailbox.counts();
        let first = counts.delivered + counts.lagged;
        first..first + counts.queued as u64
    }

    pub(crate) const fn id(&self) -> SubscriptionId {
        self.id
    }
}

impl FeedInterest {
    /// Returns the subscribed pattern.
    pub fn pattern(&self) -> &Pattern {
        self.0.pattern()
    }

    /// Returns the realm of the pattern.
    pub fn realm(&self) -> &Realm {
        self.0.realm()
    }

    /// Returns the result of announcing the pattern.
    pub fn announced(&self) -> Announced {
        self.0.announced()
    }
}

impl Stream for Feed {
    type Item = Message;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Message>> {
        let Self { handle, waiting } = self.get_mut();
        if let Some(message) = handle.mailbox.try_recv() {
            return Poll::Ready(Some(message));
        }
        waiting.poll(cx, || {
            let mailbox = handle.mailbox.clone();
            boxed(async move { mailbox.recv().await })
        })
    }
}

impl Drop for Feed {
    fn drop(&mut self) {
        self.handle.mailbox.abandon();
    }
}

impl fmt::Debug for Feed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.handle.fmt(f)
    }
}

impl fmt::Debug for FeedHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Feed({})", self.id)
    }
}
