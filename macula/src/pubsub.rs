//! Publish/subscribe messaging.
//!
//! Start with [`Node::publish`] and [`Node::subscribe`].

pub mod clearing;
pub mod durable;
pub(crate) mod message;
pub mod proxy;
mod send;
mod waiting;

use std::time::Duration;

use bytes::Bytes;
use macula_config::TopicSpelling;
use macula_diagnostics::spans;
use macula_proto::spelling::Spelling;
use macula_proto::{Access, Action, Gate as _, Key, Name, Realm};
use macula_pubsub::{PubSub, SendContext, Sending};
use macula_transport::AnyTransport;

use crate::layers::AnyDirectory;
use crate::node::Inner;
use crate::node::wiring::durable::Mode;
use crate::payload::IntoPayload;
use crate::pubsub::message::typed;
use crate::{Answer, Error, Node, Operator};
use message::with_recorded;
use waiting::wait_for_join;

pub use macula_proto::limits::{LARGE_PAYLOAD_BYTES_MAX, PAYLOAD_BYTES_MAX};
pub use macula_proto::{PublicationTime, UnixMillis, spelling};
pub use macula_pubsub::tree::LinkInfo;
pub use macula_pubsub::{
    Acknowledged, DeferredValue, Envelope, Feed, FeedHandle, FeedInterest, Filter, FilterError, Group,
    GroupError, Headers, LagPolicy, MESSAGE_ID, Message, MissHandler, MissReason, Missed, Pattern,
    PatternError, Payload, PayloadError, PublishError, PublishOptions, Published, RetainError, Retained,
    RetainedEntries, RetainedEntry, RetainedFound, RetainedLookup, RetainedMessage, RetainedReport,
    RouteInfo, Scope, ScopeRules, Sequence, SilentNode, SubscribeError, SubscribeOptions, Subscription,
    SubscriptionInfo, TreeInfo, Trie, Turn, batch_wakeups,
};

pub use self::message::{Publish, Publisher};

/// Publish and subscribe.
impl Node {
    /// Subscribes to a topic or a pattern: `*` matches one segment, `#` zero or more. Dropping the
    /// [`Subscription`] unsubscribes.
    ///
    /// Its queue holds 1,024 messages and 16 MiB; when it is full, the oldest messages are dropped.
    /// [`subscribe_in`](Self::subscribe_in) takes other limits.
    ///
    /// ```
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let node = macula::Node::builder().listen("127.0.0.1:0").start().await?;
    /// use macula::{Decode, Json};
    ///
    /// let mut rooms = node.subscribe("home.*.celsius").await?;
    /// node.publish("home.kitchen.celsius", Json(21.5)).await?;
    ///
    /// let message = rooms.recv().await.expect("the node is running");
    /// let Json(celsius) = message.decode::<Json<f64>>()?;
    /// assert_eq!((message.topic.as_str(), celsius), ("home.kitchen.celsius", 21.5));
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Pattern`] if the pattern is invalid. [`Error::Subscribe`] if the policy forbids the
    /// subscription, it cannot be announced, or the node has too many.
    pub fn subscribe(&self, pattern: &str) -> Answer<Subscription> {
        self.subscribe_in(self.realm(), pattern, SubscribeOptions::default())
    }

    /// Like [`subscribe`](Self::subscribe), in a given realm and with options.
    ///
    /// ```no_run
    /// # async fn example(node: macula::Node) -> Result<(), macula::Error> {
    /// use macula::pubsub::SubscribeOptions;
    ///
    /// let large = SubscribeOptions::default().filter(r#"header.kind == "order" && json.amount > 10"#)?;
    /// let mut orders = node.subscribe_in(node.realm(), "shop.*", large.group("workers")?).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As for [`subscribe`](Self::subscribe); [`Error::Subscribe`] also if the node is not in the realm.
    pub fn subscribe_in(
        &self,
        realm: Realm,
        pattern: &str,
        options: SubscribeOptions,
    ) -> Answer<Subscription> {
        let pubsub = self.inner.core.pubsub.clone();
        self.on_node_with(pattern.parse::<Pattern>(), |pattern| async move {
            Ok(pubsub.subscribe(&realm, pattern, options).await?)
        })
    }

    /// Like [`subscribe_in`](Self::subscribe_in), but the first messages are the
    /// [retained](Self::publish_retained) values of the matching topics, marked with
    /// [`Message::is_retained`]. They take no room in the queue. Messages that are published meanwhile follow
    /// them.
    ///
    /// A node with seeds first waits up to 10 s until it has joined. If it has not joined by then, it
    /// subscribes anyway, and [`Subscription::retained`] counts a failed lookup.
    ///
    /// # Errors
    /// As for [`subscribe_in`](Self::subscribe_in); [`Error::Subscribe`] also if the options name a queue
    /// group.
    pub fn subscribe_with_retained(
        &self,
        realm: Realm,
        pattern: &str,
        options: SubscribeOptions,
    ) -> Answer<Subscription> {
        let inner = self.inner.clone();
        self.on_node_with(pattern.parse::<Pattern>(), |pattern| async move {
            let _ = wait_for_join(&inner).await;
            Ok(inner.core.pubsub.subscribe_with_retained(&realm, pattern, options).await?)
        })
    }

    /// Creates one queue for the messages of many patterns. Add patterns with
    /// [`subscribe_into`](Self::subscribe_into).
    ///
    /// ```no_run
    /// # async fn example(node: macula::Node) -> Result<(), macula::Error> {
    /// use macula::pubsub::SubscribeOptions;
    ///
    /// let mut feed = node.feed(&SubscribeOptions::default());
    /// let kitchen = node.subscribe_into(feed.handle(), node.realm(), "home.kitchen.*").await?;
    /// let lights = node.subscribe_into(feed.handle(), node.realm(), "home.*.light").await?;
    /// let mut messages = Vec::new();
    /// while feed.recv_many(&mut messages, 100).await > 0 {
    ///     // The kitchen's light comes once.
    ///     messages.clear();
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn feed(&self, options: &SubscribeOptions) -> Feed {
        self.inner.core.pubsub.feed(options)
    }

    /// Adds a pattern to a feed, until the returned [`FeedInterest`] is dropped. The feed gets each message
    /// once, however many of its patterns match.
    ///
    /// # Errors
    /// As for [`subscribe`](Self::subscribe); the feed is unaffected.
    pub fn subscribe_into(&self, feed: &FeedHandle, realm: Realm, pattern: &str) -> Answer<FeedInterest> {
        let pubsub = self.inner.core.pubsub.clone();
        let feed = feed.clone();
        self.on_node_with(pattern.parse::<Pattern>(), |pattern| async move {
            Ok(pubsub.subscribe_into(&feed, &realm, pattern).await?)
        })
    }

    /// Ends a subscription and waits for the directory to be updated. Dropping the subscription does the same
    /// in the background.
    ///
    /// # Errors
    /// [`Error::Directory`] if the directory could not be updated. The announcement then expires.
    pub fn unsubscribe(&self, subscription: Subscription) -> Answer<()> {
        self.on_node(async move { Ok(subscription.unsubscribe().await?) })
    }

    /// Publishes a payload up to `pubsub.payload_bytes_max`, and returns the number of nodes and local
    /// subscriptions that it was sent to.
    ///
    /// This does not confirm delivery. A broken connection can take up to 75 s to detect, and messages sent
    /// over it are lost unless it recovers. Use [`publish_acknowledged`](Self::publish_acknowledged) for
    /// confirmation.
    ///
    /// ```no_run
    /// # async fn example(node: macula::Node) -> Result<(), macula::Error> {
    /// node.arrived().await; // until then, the node knows no remote subscribers
    /// let published = node.publish("home.kitchen.light", "on").await?;
    /// println!("sent to {} nodes and {} local subscriptions", published.peers, published.local);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Name`] if the topic is invalid, [`Error::Codec`] if the payload cannot be encoded.
    /// [`Error::Publish`] if the payload is too large, the policy forbids it, or not all subscribers could be
    /// looked up in time. A topic without subscribers is not an error.
    pub async fn publish(&self, topic: &str, payload: impl IntoPayload) -> Result<Published, Error> {
        let (bytes, content_type) = payload.into_payload()?;
        match self.begin_bytes(topic, &bytes, content_type) {
            Ok(Sending::Done(published)) => Ok(published),
            sending => Ok(sending?.end().await?),
        }
    }

    /// Like [`publish`](Self::publish), with the realm, headers, id and queueing options of a [`Publish`].
    ///
    /// # Errors
    /// [`Error::Publish`] as for [`publish`](Self::publish), or if the node is not in the realm.
    pub async fn publish_with(&self, mut message: Publish) -> Result<Published, Error> {
        if message.is_retained {
            return Ok(self.publish_retained(message).await?.published);
        }
        let mut pubsub = &self.inner.core.pubsub;
        let with_context;
        if message.context.affects_plain_messages() {
            // Only an acknowledged message can be withheld from all subscribers.
            message.context.all_or_none = false;
            with_context = pubsub.with_context(message.context.take());
            pubsub = &with_context;
        }
        match self.begin(pubsub, &mut message) {
            Ok(Sending::Done(published)) => Ok(published),
            sending => Ok(sending?.end().await?),
        }
    }

    // These two are neither `async` nor generic, so that the pub/sub layer is compiled in this crate. See
    // `Answer`.

    fn begin_bytes(
        &self,
        topic: &str,
        bytes: &Bytes,
        content_type: &'static str,
    ) -> Result<Sending<'_>, Error> {
        let Inner { core, realm, .. } = &*self.inner;
        if spans::are_on() || core.durable.may_match(realm, topic, false) {
            return self
                .begin(&core.pubsub, &mut Publish::to(topic.parse()?, typed(bytes.clone(), content_type)));
        }
        core.pubsub.begin_bytes(realm, topic, bytes, content_type)
    }

    fn begin<'a>(
        &self,
        pubsub: &'a PubSub<AnyTransport, AnyDirectory>,
        message: &mut Publish,
    ) -> Result<Sending<'a>, Error> {
        let payload = std::mem::take(&mut message.payload);
        let realm = message.realm.as_ref().unwrap_or(&self.inner.realm);
        let Publish { ref topic, options, ref exemption, time, .. } = *message;
        spans::publish(topic.as_str(), payload, |payload| {
            let recorded = self.inner.core.recorder.record(
                realm,
                topic,
                &payload,
                Mode { time, ..Mode::default() },
                exemption.as_ref(),
            )?;
            let index = recorded.as_ref().map_or(0, |it| it.index);
            Ok(with_recorded(pubsub.begin_stored(realm, topic, payload, options, index)?, recorded))
        })
    }

    /// Returns a handle for publishing to one topic repeatedly. It caches the subscriber lookup, which makes
    /// each message cheaper.
    ///
    /// ```no_run
    /// # async fn example(node: macula::Node) -> Result<(), macula::Error> {
    /// let kitchen = node.publisher("home.kitchen")?;
    /// for celsius in ["20.5", "21.0", "21.5"] {
    ///     kitchen.publish(celsius).await?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Name`] if the topic is invalid.
    pub fn publisher(&self, topic: &str) -> Result<Publisher, Error> {
        Ok(Publisher::new(self.inner.core.recorder.clone(), self.realm(), &topic.parse()?))
    }

    /// Publishes a message and waits up to `within` for all current subscribers to acknowledge it.
    ///
    /// The result lists the subscribers that did not. A subscriber acknowledges a message by dropping it, or
    /// with [`Message::acknowledge`]. Copies that a broken connection may have lost are resent. A node with
    /// seeds first waits until it has joined, which counts towards `within`.
    ///
    /// For [durable subscriptions](durable), this waits until the message is on their node's disk or
    /// [in this node's outbox](MissReason::InOutbox). A message that matches one does not wait for the node to
    /// join, and does not report [failed lookups](Acknowledged::unresolved) of ordinary subscribers. The same
    /// applies to an MQTT shared subscription with a persistent member, if no member takes the message.
    ///
    /// ```no_run
    /// # async fn example(node: macula::Node) -> Result<(), macula::Error> {
    /// use std::time::Duration;
    /// use macula::Publish;
    ///
    /// let order = Publish::new("shop.web", "three apples")?;
    /// let acknowledged = node.publish_acknowledged(order, Duration::from_secs(5)).await?;
    /// for missed in &acknowledged.missed {
    ///     eprintln!("{}: {}", missed.node, missed.reason);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Publish`] as for [`publish_with`](Self::publish_with). [`Error::NotJoined`] if joining took
    /// all the time; nothing was sent then. [`Error::Durable`] if the outbox is full or the disk fails. A
    /// missing acknowledgement is not an error: check [`Acknowledged::is_complete`].
    pub fn publish_acknowledged(&self, message: Publish, within: Duration) -> Answer<Acknowledged> {
        send::acknowledged(self, message, within)
    }

    /// Publishes a message and retains it as the topic's last value, replacing that of any
    /// publisher. Later subscribers get it with [`subscribe_with_retained`](Self::subscribe_with_retained).
    ///
    /// Up to five nodes store the value on disk, and can read it. It stays until it is replaced, is
    /// [cleared](Self::clear_retained) or [expires](Publish::retain_for), even if this node is gone and all
    /// others restart. Without the feature `coordination`, a value has at most 1 KiB, and the nodes closest
    /// to the topic's key keep it in memory.
    ///
    /// A node with seeds first waits until it has joined, so that the new value counts as later than an
    /// existing one. A node that is behind a NAT or runs a gateway does not wait, since its uplink may be down.
    ///
    /// ```no_run
    /// # async fn example(node: macula::Node) -> Result<(), macula::Error> {
    /// use macula::pubsub::SubscribeOptions;
    /// use macula::Publish;
    ///
    /// node.publish_retained(Publish::new("home.kitchen.light", "on")?).await?;
    /// // Any time later, anywhere:
    /// let mut home = node.subscribe_with_retained(node.realm(), "home.#", SubscribeOptions::default()).await?;
    /// assert!(home.recv().await.is_some_and(|message| message.is_retained));
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Retain`] if the value breaks a limit or is not stored yet; the error says whether it was
    /// published. [`Error::NotJoined`] if joining took more than 10 s; nothing was sent then.
    pub fn publish_retained(&self, message: Publish) -> Answer<Retained> {
        send::retained(self, message.retained(true))
    }

    /// Retains a message as [`publish_retained`](Self::publish_retained) does, then waits, for at most
    /// `within`, until all current subscribers have acknowledged it.
    ///
    /// # Errors
    /// As for [`publish_retained`](Self::publish_retained). A missing acknowledgement is not an error.
    pub fn publish_retained_acknowledged(&self, message: Publish, within: Duration) -> Answer<Acknowledged> {
        self.publish_acknowledged(message.retained(true), within)
    }

    /// Removes the retained value of a topic, whichever node published it. Returns whether there was one.
    ///
    /// # Errors
    /// [`Error::Name`] if the topic is invalid, [`Error::Publish`] if the policy forbids publishing to it,
    /// [`Error::Directory`] if the directory could not be read or updated, [`Error::NotJoined`] if joining
    /// took more than 10 s.
    pub fn clear_retained(&self, realm: Realm, topic: &str) -> Answer<bool> {
        self.clear_retained_with(realm, topic, SendContext::default())
    }

    fn clear_retained_with(&self, realm: Realm, topic: &str, context: SendContext) -> Answer<bool> {
        let inner = self.inner.clone();
        let peer = self.node_id();
        self.on_node_with(topic.parse::<Name>(), move |topic| async move {
            wait_for_join(&inner).await?;
            let was_cleared = inner.core.pubsub.with_context(context).clear_retained(&realm, &topic).await?;
            // Checked afterwards, because a node may always withdraw a value that only it holds.
            if !was_cleared {
                let access = Access { peer, realm: &realm, action: Action::Publish(&topic) };
                inner.authorization.gate.check(access).map_err(PublishError::from)?;
            }
            Ok(was_cleared)
        })
    }

    /// Reads the retained values of a topic, or of all topics that a pattern matches, without subscribing. A
    /// node with seeds first waits up to 10 s until it has joined.
    ///
    /// ```no_run
    /// # async fn example(node: macula::Node) -> Result<(), macula::Error> {
    /// let found = node.retained(node.realm(), "home.#").await?;
    /// for value in &found.values {
    ///     println!("{}: {:?}", value.topic, value.payload.bytes);
    /// }
    /// if found.failed > 0 {
    ///     eprintln!("some values may be missing or out of date");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Pattern`] if the pattern is invalid. [`Error::Subscribe`] if the node is not in the realm, or
    /// the policy forbids subscribing to the pattern.
    pub fn retained(&self, realm: Realm, pattern: &str) -> Answer<RetainedFound> {
        let inner = self.inner.clone();
        self.on_node_with(pattern.parse::<Pattern>(), |pattern| async move {
            let _ = wait_for_join(&inner).await;
            Ok(inner.core.pubsub.retained(&realm, &pattern).await?)
        })
    }

    /// Like [`retained`](Self::retained), for a feed that already subscribes to the pattern.
    ///
    /// Returns the values as messages sorted by topic, and the number of failed lookups. Handle them before
    /// the feed's messages, and skip any feed message that one of them [already
    /// covers](Message::is_covered_by).
    ///
    /// # Errors
    /// As for [`retained`](Self::retained).
    pub fn retained_for(
        &self,
        feed: &FeedHandle,
        realm: Realm,
        pattern: &str,
    ) -> Answer<(Vec<Message>, usize)> {
        let inner = self.inner.clone();
        let feed = feed.clone();
        self.on_node_with(pattern.parse::<Pattern>(), |pattern| async move {
            let _ = wait_for_join(&inner).await;
            Ok(inner.core.pubsub.retained_for(&feed, &realm, &pattern).await?)
        })
    }

    /// Like [`retained_for`](Self::retained_for), but loads only the first 4 MiB of the values that exceed 64 KiB.
    /// Pass the others to [`load_retained`](Self::load_retained) when there is room for them.
    ///
    /// # Errors
    /// As for [`retained`](Self::retained).
    pub fn retained_deferring(
        &self,
        feed: &FeedHandle,
        realm: Realm,
        pattern: &str,
    ) -> Answer<RetainedLookup> {
        let inner = self.inner.clone();
        let feed = feed.clone();
        self.on_node_with(pattern.parse::<Pattern>(), |pattern| async move {
            let _ = wait_for_join(&inner).await;
            Ok(inner.core.pubsub.retained_deferring(&feed, &realm, &pattern).await?)
        })
    }

    /// Loads a value that [`retained_deferring`](Self::retained_deferring) has deferred. Returns `None` if it has
    /// since been replaced or cleared, or has expired.
    ///
    /// # Errors
    /// [`Error::Directory`] if no reachable node has the payload.
    pub fn load_retained(&self, value: &DeferredValue) -> Answer<Option<Message>> {
        let inner = self.inner.clone();
        let value = value.clone();
        self.on_node(async move { Ok(inner.core.pubsub.load_retained(&value).await?) })
    }
}

impl Operator<'_> {
    /// Returns the spelling in which this node's APIs report topics and patterns (`pubsub.topic_spelling`).
    pub fn spelling(self) -> Spelling {
        match self.config().pubsub.topic_spelling {
            TopicSpelling::Escaped => Spelling::Canonical,
            _ => Spelling::Readable,
        }
    }

    /// Returns the spelling of topics for a subscriber that wrote `pattern`. See [`Spelling::for_pattern`].
    pub fn spelling_for(self, pattern: &str) -> Spelling {
        match self.spelling() {
            Spelling::Readable => Spelling::for_pattern(pattern),
            configured => configured,
        }
    }

    /// Returns the nodes that subscribe to a topic and have not answered for a second or more, though they
    /// are still connected. They may miss messages. Covers only topics that this node published to recently.
    ///
    /// # Errors
    /// [`Error::Name`] if the topic is invalid.
    pub fn silent_subscribers(self, realm: &Realm, topic: &str) -> Result<Vec<SilentNode>, Error> {
        Ok(self.node.inner.core.pubsub.silent_subscribers(realm, &topic.parse()?))
    }

    /// Like [`Node::subscribe_in`], but also accepts a pattern of which the policy allows only some topics. The
    /// subscription then receives only those. [`FeedHandle::partial`] does the same for a feed.
    ///
    /// # Errors
    /// As for [`Node::subscribe_in`].
    pub fn subscribe_partly(
        self,
        realm: Realm,
        pattern: &str,
        options: SubscribeOptions,
    ) -> Answer<Subscription> {
        let pubsub = self.node.inner.core.pubsub.clone();
        self.node.on_node_with(pattern.parse::<Pattern>(), |pattern| async move {
            Ok(pubsub.subscribe_partly(&realm, pattern, options).await?)
        })
    }

    /// Like [`Node::retained`], but loads none of the payloads that exceed 64 KiB. [`Node::load_retained`] loads
    /// them one by one.
    ///
    /// # Errors
    /// As for [`Node::retained`].
    pub fn list_retained(self, realm: Realm, pattern: &str) -> Answer<RetainedLookup> {
        let inner = self.node.inner.clone();
        self.node.on_node_with(pattern.parse::<Pattern>(), |pattern| async move {
            let _ = wait_for_join(&inner).await;
            Ok(inner.core.pubsub.list_retained(&realm, &pattern).await?)
        })
    }

    /// Like [`list_retained`](Self::list_retained), but also lists the topics that were cleared, as long as their
    /// tombstones are stored. Omits the topics that the policy does not let this node read.
    ///
    /// # Errors
    /// As for [`Node::retained`].
    pub fn retained_entries(self, realm: Realm, pattern: &str) -> Answer<RetainedEntries> {
        let inner = self.node.inner.clone();
        self.node.on_node_with(pattern.parse::<Pattern>(), |pattern| async move {
            let _ = wait_for_join(&inner).await;
            Ok(inner.core.pubsub.retained_entries(&realm, &pattern).await?)
        })
    }

    /// Returns this node's subscriptions.
    pub fn subscriptions(self) -> Vec<SubscriptionInfo> {
        self.node.inner.core.pubsub.subscriptions()
    }

    /// Returns the topics that this node published to recently, with the nodes that subscribe to them.
    pub fn topics(self) -> Vec<RouteInfo> {
        self.node.inner.core.pubsub.routes()
    }

    /// Returns the fan-out trees that this node belongs to. A pattern's subscribers form a tree when there
    /// are too many for a publisher to send to each one.
    pub fn trees(self) -> Vec<TreeInfo> {
        self.node.inner.core.pubsub.trees()
    }

    /// Returns the directory key at which subscriptions to a topic, or with a pattern such as `home.#`, are
    /// announced.
    ///
    /// # Errors
    /// [`Error::Name`] for an invalid topic, [`Error::Pattern`] for an invalid pattern.
    pub fn topic_key(self, topic: &str) -> Result<Key, Error> {
        let topic = match topic.contains(['*', '#']) {
            true => topic.parse::<Pattern>()?,
            false => Pattern::from(&topic.parse::<Name>()?),
        };
        Ok(macula_pubsub::announced_at(&self.node.realm(), &topic))
    }
}
