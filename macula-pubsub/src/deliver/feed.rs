//! Feeds, which let several subscriptions share one queue.

use std::fmt;
use std::sync::Arc;

use macula_dht::{Announced, Directory};
use macula_proto::Realm;
use macula_transport::Transport;

use super::coverage::Coverage;
use super::local::SharedQueue;
use crate::deliver::mailbox::Mailbox;
use crate::{
    LagPolicy, Message, Pattern, PubSub, SubscribeError, SubscribeOptions, Subscription, SubscriptionId,
};

/// A single queue for the messages of several patterns.
///
/// Each message is delivered once, however many patterns match it. Patterns can be added and removed at any
/// time. In delivered messages, [`Envelope::subscription`](crate::Envelope) is the feed's [id](Self::id) and
/// [`Envelope::pattern`](crate::Envelope) is one of the matching patterns.
///
/// Intended for programs that forward messages to many clients and so have thousands of patterns.
pub struct Feed(FeedHandle);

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
pub struct FeedInterest(Subscription);

impl<T: Transport, D: Directory> PubSub<T, D> {
    /// Creates a feed with no patterns. The filter and group in `options` are ignored.
    pub fn feed(&self, options: &SubscribeOptions) -> Feed {
        let mailbox = Arc::new(Mailbox::new(options));
        let id = self.inner.core.local.add_feed(&mailbox);
        Feed(FeedHandle { id, mailbox, lag: options.lag, coverage: Coverage::Whole, is_announced: true })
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
        &self.0
    }

    /// Returns the feed's id, which differs from that of every subscription on this node.
    pub const fn id(&self) -> SubscriptionId {
        self.0.id
    }

    /// Waits for a message, then appends up to `messages_max` queued messages to `messages`. Cancel-safe.
    ///
    /// Returns the number appended, or zero once the node has shut down.
    pub async fn recv_many(&mut self, messages: &mut Vec<Message>, messages_max: usize) -> usize {
        self.0.mailbox.recv_many(messages, messages_max).await
    }

    /// Returns the number of messages dropped because this feed lagged.
    pub fn lagged(&self) -> u64 {
        self.0.mailbox.counts().lagged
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

impl Drop for Feed {
    fn drop(&mut self) {
        self.0.mailbox.abandon();
    }
}

impl fmt::Debug for Feed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Debug for FeedHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Feed({})", self.id)
    }
}
