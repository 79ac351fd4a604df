//! A feed: one queue that several subscriptions fill.

use std::fmt;
use std::sync::Arc;

use macula_dht::{Announced, Directory};
use macula_proto::Realm;
use macula_transport::Transport;

use crate::deliver::mailbox::Mailbox;
use crate::{
    LagPolicy, Message, Pattern, PubSub, SubscribeError, SubscribeOptions, Subscription, SubscriptionId,
};

/// One queue for the messages of several patterns: each message comes once, however many of them match it. Which patterns these are may
/// change at any time. [`Envelope::subscription`](crate::Envelope) of its messages is the [id](Self::id) of the feed, and
/// [`Envelope::pattern`](crate::Envelope) one of the patterns that match.
///
/// It is for programs that pass messages on to many others, and so have thousands of patterns.
pub struct Feed(FeedHandle);

/// Names a [`Feed`] to whoever adds patterns to it. Cheap to clone; does not keep the feed.
#[derive(Clone)]
pub struct FeedHandle {
    id: SubscriptionId,
    mailbox: Arc<Mailbox>,
    lag: LagPolicy,
}

/// One pattern of a [`Feed`]. Dropping it removes the pattern; the feed goes on.
#[derive(Debug)]
pub struct FeedInterest(Subscription);

/// The queue that a subscription shares with others.
pub(crate) struct SharedQueue<'a> {
    pub(crate) id: SubscriptionId,
    pub(crate) mailbox: &'a Arc<Mailbox>,
}

impl<T: Transport, D: Directory> PubSub<T, D> {
    /// A queue without patterns yet. Filter and group of the options do not count.
    pub fn feed(&self, options: &SubscribeOptions) -> Feed {
        let mailbox = Arc::new(Mailbox::new(options));
        Feed(FeedHandle { id: self.inner.local.add_feed(&mailbox), mailbox, lag: options.lag })
    }

    /// Has a feed get the messages of another pattern. Returns once the pattern is announced, as [`subscribe`](Self::subscribe) does.
    ///
    /// # Errors
    /// [`SubscribeError`]; then the feed goes on as before.
    pub async fn subscribe_into(
        &self,
        feed: &FeedHandle,
        realm: &Realm,
        pattern: Pattern,
    ) -> Result<FeedInterest, SubscribeError> {
        let options = SubscribeOptions { lag: feed.lag, ..SubscribeOptions::default() };
        let shared = SharedQueue { id: feed.id, mailbox: &feed.mailbox };
        Ok(FeedInterest(self.subscribe_from(realm, pattern, options, Some(shared), false).await?))
    }
}

impl Feed {
    /// The handle by which patterns are added to this feed.
    pub const fn handle(&self) -> &FeedHandle {
        &self.0
    }

    /// Which feed: no subscription of the node has this id.
    pub const fn id(&self) -> SubscriptionId {
        self.0.id
    }

    /// The next messages: waits until there is one, and adds all that are queued to `messages`, at most `messages_max`. Returns how
    /// many; zero stands for the end of the node. Cancel-safe.
    pub async fn recv_many(&mut self, messages: &mut Vec<Message>, messages_max: usize) -> usize {
        self.0.mailbox.recv_many(messages, messages_max).await
    }

    /// How many messages were lost because this feed lagged.
    pub fn lagged(&self) -> u64 {
        self.0.mailbox.counts().lagged
    }
}

impl FeedHandle {
    pub(crate) const fn id(&self) -> SubscriptionId {
        self.id
    }
}

impl FeedInterest {
    /// The pattern that the feed receives.
    pub fn pattern(&self) -> &Pattern {
        self.0.pattern()
    }

    /// In which realm.
    pub fn realm(&self) -> &Realm {
        self.0.realm()
    }

    /// What became of the announcement.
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
