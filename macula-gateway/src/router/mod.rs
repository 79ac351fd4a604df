//! Routes messages from the mesh to the sessions that subscribe to them.
//!
//! ```text
//!   feed: all patterns of all clients ──► audience of the topic ──► queue of each session
//!   groups.rs: one mesh subscription per shared subscription ──► one member
//!   retained.rs: retained values for new subscriptions
//! ```
//!
//! A session receives a message once, even if several of its patterns match.

mod audience;
mod groups;
mod retained;
mod routed;
mod similar;

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::sync::{Arc, Weak};

use macula::pubsub::{Feed, FeedHandle, FeedInterest, Pattern, SubscribeOptions};
use macula::{Message, Node};
use parking_lot::Mutex;
use tokio::sync::OnceCell;
use tokio::task::yield_now;

pub(crate) use audience::Recipient;
pub(crate) use groups::redeliver;
pub(crate) use retained::RetainedValues;
pub(crate) use routed::{Form, Origin, QUALITY, Routed, hash, is_shown};

use self::audience::Audiences;
use self::groups::{Groups, Membership};
use self::retained::LookUps;
use self::similar::SimilarPatterns;
use crate::session::{Session, Wanted};

/// Number of messages routed before yielding to the connections.
const BATCH: usize = 256;

/// Queue limits for messages that await routing.
const FEED: SubscribeOptions = SubscribeOptions {
    filter: None,
    group: None,
    queue_messages: NonZeroUsize::new(65_536).expect("not zero"),
    queue_bytes: NonZeroUsize::new(256 * 1024 * 1024).expect("not zero"),
    lag: macula::pubsub::LagPolicy::DropOldest,
};

/// Maintains the mesh subscriptions of all sessions and distributes their messages.
pub(crate) struct Router {
    node: Node,
    feed: FeedHandle,
    audiences: Mutex<Audiences>,
    /// The feed's subscriptions, one per distinct pattern.
    interests: Mutex<BTreeMap<Pattern, Weak<OnceCell<FeedInterest>>>>,
    similar: Mutex<SimilarPatterns>,
    groups: Arc<Groups>,
    look_ups: LookUps,
}

/// Keeps a mesh subscription alive until it is dropped.
pub(crate) enum Interest {
    /// Shared by all sessions with this pattern.
    Plain {
        pattern: Pattern,
        cell: Arc<OnceCell<FeedInterest>>,
    },
    Group {
        _membership: Membership,
    },
}

impl Router {
    /// Creates a router and spawns its task. Must be called on the gateway's runtime.
    pub(crate) fn new(node: Node) -> Arc<Self> {
        let feed = node.feed(&FEED);
        let router = Arc::new(Self {
            feed: feed.handle().clone(),
            audiences: Mutex::default(),
            interests: Mutex::default(),
            similar: Mutex::default(),
            groups: Arc::new(Groups::new(node.clone())),
            look_ups: LookUps::default(),
            node,
        });
        tokio::spawn(router.clone().run(feed));
        router
    }

    async fn run(self: Arc<Self>, mut feed: Feed) {
        let mut messages = Vec::with_capacity(BATCH);
        while feed.recv_many(&mut messages, BATCH).await > 0 {
            messages.drain(..).for_each(|message| self.route(&message));
            // Let the connections write this batch before routing more.
            yield_now().await;
        }
    }

    fn route(&self, message: &Message) {
        let audience = self.audiences.lock().of(&message.topic);
        if audience.is_empty() {
            return;
        }
        let (routed, quality) = Routed::of(message);
        let routed = Arc::new(routed);
        for recipient in &*audience {
            recipient.session.push(recipient, recipient.incoming(&routed, quality, message), message);
        }
    }

    /// Subscribes a session, replacing its earlier subscription to the same pattern. Returns once the mesh
    /// subscription is active.
    pub(crate) async fn subscribe(
        &self,
        session: &Arc<Session>,
        wanted: &Arc<Wanted>,
    ) -> Result<Interest, macula::Error> {
        if let Some(group) = &wanted.group {
            let membership = self.groups.join(group, session, wanted).await?;
            return Ok(Interest::Group { _membership: membership });
        }
        let wider = self.similar.lock().wider(&wanted.pattern);
        let interest = match wider {
            // The node may not be authorized for the wider pattern.
            Some(wider) => match self.subscribe_feed(&wider).await {
                Ok(interest) => interest,
                Err(_) => self.subscribe_feed(&wanted.pattern).await?,
            },
            None => self.subscribe_feed(&wanted.pattern).await?,
        };
        self.put(session, wanted);
        Ok(interest)
    }

    /// Subscribes the feed to `pattern` unless it is already subscribed.
    async fn subscribe_feed(&self, pattern: &Pattern) -> Result<Interest, macula::Error> {
        let cell = self.interest(pattern);
        let begin = || self.node.subscribe_into(&self.feed, self.node.realm(), pattern.as_str());
        let subscribed = cell.get_or_try_init(begin).await.map(drop);
        if let Err(error) = subscribed {
            drop(cell);
            self.forget(pattern);
            return Err(error);
        }
        Ok(Interest::Plain { pattern: pattern.clone(), cell })
    }

    /// Routes the feed's matching messages to a session, without subscribing in the mesh.
    pub(crate) fn put(&self, session: &Arc<Session>, wanted: &Arc<Wanted>) {
        if wanted.group.is_none() {
            self.audiences.lock().add(session, wanted);
        }
    }

    /// Returns the shared cell that holds the feed's subscription to `pattern`.
    fn interest(&self, pattern: &Pattern) -> Arc<OnceCell<FeedInterest>> {
        let mut interests = self.interests.lock();
        if let Some(known) = interests.get(pattern).and_then(Weak::upgrade) {
            return known;
        }
        let new = Arc::default();
        if interests.insert(pattern.clone(), Arc::downgrade(&new)).is_none() {
            self.similar.lock().add(pattern);
        }
        new
    }

    /// Removes a session's subscription.
    pub(crate) fn unsubscribe(&self, session: &Session, wanted: &Wanted, interest: Option<Interest>) {
        if wanted.group.is_some() {
            return;
        }
        self.audiences.lock().remove(session.id, &wanted.pattern);
        if let Some(Interest::Plain { pattern, cell }) = interest {
            drop(cell);
            self.forget(&pattern);
        }
    }

    /// Removes the entry for `pattern` if no session uses it.
    fn forget(&self, pattern: &Pattern) {
        let mut interests = self.interests.lock();
        if interests.get(pattern).is_some_and(|interest| interest.strong_count() == 0) {
            interests.remove(pattern);
            self.similar.lock().remove(pattern);
        }
    }

    /// Looks up the retained values for an active subscription.
    pub(crate) async fn retained(&self, pattern: &Pattern) -> Result<Arc<RetainedValues>, macula::Error> {
        let look_up = || self.node.retained_for(&self.feed, self.node.realm(), pattern.as_str());
        self.look_ups.find(pattern, look_up).await
    }
}
