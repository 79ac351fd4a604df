//! Publish and subscribe.

use std::time::Duration;

use macula_proto::{Key, Name, Realm};
use macula_pubsub::{
    Acknowledged, Feed, FeedHandle, FeedInterest, Message, Pattern, Payload, PublishError, PublishOptions,
    Published, Retained, RetainedFound, RouteInfo, Sending, SilentNode, SubscribeOptions, Subscription,
    SubscriptionInfo, TreeInfo,
};

use crate::message::typed;
use crate::{Answer, Error, IntoPayload, Node, Publish, Publisher, spans};

/// So long whoever retains a value, or looks for some, waits at most until its node has joined.
const JOINING_MAX: Duration = Duration::from_secs(10);

/// Publish and subscribe.
impl Node {
    /// Subscribes to a topic, or to a pattern: `*` is one segment, `#` zero or more.
    ///
    /// # Errors
    /// [`Error::Pattern`] with the rule that the pattern breaks, or [`Error::Subscribe`].
    pub fn subscribe(&self, pattern: &str) -> Answer<Subscription> {
        self.subscribe_in(self.realm(), pattern, SubscribeOptions::default())
    }

    /// As [`subscribe`](Self::subscribe), in a given realm and with options.
    ///
    /// ```no_run
    /// # async fn example(node: macula::Node) -> Result<(), macula::Error> {
    /// use macula::SubscribeOptions;
    ///
    /// let large = SubscribeOptions::default().filter(r#"header.kind == "order" && json.amount > 10"#)?;
    /// let mut orders = node.subscribe_in(node.realm(), "shop.*", large.group("workers")?).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// The same.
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

    /// As [`subscribe_in`](Self::subscribe_in); the first messages are the retained values
    /// ([`Message::is_retained`](macula_pubsub::Message)): the last one of each topic that was
    /// [published to be retained](Self::publish_retained). They take no room in the queue. Whatever is published meanwhile follows them.
    ///
    /// A node that has seeds and has not met anybody yet joins first, for at most 10 s: it cannot know of any values. If that fails,
    /// it subscribes all the same, and [`Subscription::retained`] counts a failed look-up.
    ///
    /// # Errors
    /// The same; queue groups get no retained values.
    pub fn subscribe_with_retained(
        &self,
        realm: Realm,
        pattern: &str,
        options: SubscribeOptions,
    ) -> Answer<Subscription> {
        let inner = self.inner.clone();
        self.on_node_with(pattern.parse::<Pattern>(), |pattern| async move {
            inner.presence.arrived_at_best(JOINING_MAX).await;
            Ok(inner.core.pubsub.subscribe_with_retained(&realm, pattern, options).await?)
        })
    }

    /// A queue for the messages of many patterns, which [`subscribe_into`](Self::subscribe_into) adds.
    ///
    /// ```no_run
    /// # async fn example(node: macula::Node) -> Result<(), macula::Error> {
    /// use macula::SubscribeOptions;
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

    /// Has a feed get the messages of another pattern, for as long as the interest is kept. Each message comes once, however many of its
    /// patterns match.
    ///
    /// # Errors
    /// As [`subscribe`](Self::subscribe); the feed goes on as before.
    pub fn subscribe_into(&self, feed: &FeedHandle, realm: Realm, pattern: &str) -> Answer<FeedInterest> {
        let (pubsub, feed) = (self.inner.core.pubsub.clone(), feed.clone());
        self.on_node_with(pattern.parse::<Pattern>(), |pattern| async move {
            Ok(pubsub.subscribe_into(&feed, &realm, pattern).await?)
        })
    }

    /// Ends a subscription, and returns once the directory knows. Dropping it does the same in the background.
    ///
    /// # Errors
    /// [`Error::Directory`] if the directory could not be told; the announcement then expires.
    pub fn unsubscribe(&self, subscription: Subscription) -> Answer<()> {
        self.on_node(async move { Ok(subscription.unsubscribe().await?) })
    }

    /// Publishes to a topic, and says to how many nodes and subscriptions the message was handed. That they took it, only
    /// [`publish_acknowledged`](Self::publish_acknowledged) tells: while a connection is cut, which takes up to 75 s to be noticed, messages
    /// go on being sent over it, and are lost if it does not recover.
    ///
    /// # Errors
    /// [`Error::Name`] with the rule that the topic breaks, [`Error::Codec`], or [`Error::Publish`].
    pub async fn publish(&self, topic: &str, payload: impl IntoPayload) -> Result<Published, Error> {
        let (bytes, content_type) = payload.into_payload()?;
        Ok(self.begin_to(topic, typed(bytes, content_type))?.end().await?)
    }

    /// As [`publish`](Self::publish), with everything that can be said about a message.
    ///
    /// # Errors
    /// The same.
    pub async fn publish_with(&self, message: Publish) -> Result<Published, Error> {
        Ok(self.begin(message)?.end().await?)
    }

    // These two are neither `async` nor generic, so that the layer below is compiled here: see `Answer`.

    fn begin_to(&self, topic: &str, payload: Payload) -> Result<Sending<'_>, Error> {
        let (pubsub, realm) = (&self.inner.core.pubsub, &self.inner.realm);
        spans::publish(topic, payload, |payload| {
            pubsub.begin_to(realm, topic, payload, PublishOptions::default())
        })
    }

    fn begin(&self, message: Publish) -> Result<Sending<'_>, PublishError> {
        let realm = message.realm.unwrap_or_else(|| self.realm());
        let Publish { topic, payload, options, .. } = message;
        spans::publish(topic.as_str(), payload, |payload| {
            self.inner.core.pubsub.begin(&realm, &topic, payload, options)
        })
    }

    /// Nodes that subscribe to a topic to which this node has published lately, and that have not answered for a second or more, though
    /// their connection stands: they may miss what is published.
    ///
    /// # Errors
    /// [`Error::Name`] with the rule that the topic breaks.
    pub fn silent_subscribers(&self, realm: &Realm, topic: &str) -> Result<Vec<SilentNode>, Error> {
        Ok(self.inner.core.pubsub.silent_subscribers(realm, &topic.parse()?))
    }

    /// A topic to publish to often: what is known of it is kept at hand, so that each message costs less.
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
    /// [`Error::Name`] with the rule that the topic breaks.
    pub fn publisher(&self, topic: &str) -> Result<Publisher, Error> {
        Ok(Publisher::new(self.inner.core.pubsub.publisher(&self.realm(), &topic.parse()?)))
    }

    /// Publishes a message and waits until everybody who subscribes now took it, for at most `within`; says who did. What may
    /// be lost with a connection is sent again. "Took it" means that the application received the message and dropped it.
    ///
    /// A node that has seeds and has not met anybody yet joins first: it cannot know who subscribes.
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
    /// [`Error::Publish`], or [`Error::NotJoined`] if joining took all the time; nothing was sent then. That somebody did not take it
    /// is no error.
    pub fn publish_acknowledged(&self, message: Publish, within: Duration) -> Answer<Acknowledged> {
        let node = self.clone();
        Answer::new(async move { node.acknowledged(message, within).await })
    }

    async fn acknowledged(&self, message: Publish, within: Duration) -> Result<Acknowledged, Error> {
        let left = self.inner.presence.arrived_within(within).await?;
        let realm = message.realm.unwrap_or_else(|| self.realm());
        let pubsub = &self.inner.core.pubsub;
        let Publish { topic, payload, options, is_to_all, .. } = message;
        let (realm, topic) = (&realm, &topic);
        let sending = spans::publish(topic.as_str(), payload, |payload| async move {
            match is_to_all {
                true => pubsub.publish_to_all(realm, topic, payload, options, left).await,
                false => pubsub.publish_acknowledged(realm, topic, payload, options, left).await,
            }
        });
        Ok(sending.await?)
    }

    /// Publishes a message and has it kept as the last value of the topic, in place of what anybody retained there before, for those who
    /// subscribe [with retained values](Self::subscribe_with_retained) later. It has at most 64 KiB.
    ///
    /// Up to five nodes keep it on their disks, and can read it, until it is replaced or [cleared](Self::clear_retained), or for
    /// [as long as you say](Publish::retain_for). This node may be gone by then, and all others may be restarted. In programs without
    /// `coordination`, the nodes closest to the topic's key keep values of up to 1 KiB, in memory.
    ///
    /// A node that has seeds and has not met anybody yet joins first, so that it is later than what is there.
    ///
    /// ```no_run
    /// # async fn example(node: macula::Node) -> Result<(), macula::Error> {
    /// use macula::{Publish, SubscribeOptions};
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
    /// [`Error::Retain`]: what breaks which limit, or why the value is not kept yet. [`Error::NotJoined`] if joining took more than 10 s;
    /// nothing was sent then.
    pub fn publish_retained(&self, message: Publish) -> Answer<Retained> {
        let realm = message.realm.unwrap_or_else(|| self.realm());
        let inner = self.inner.clone();
        let Publish { topic, payload, options, lifetime, .. } = message;
        self.on_node(async move {
            inner.presence.arrived_within(JOINING_MAX).await?;
            let pubsub = &inner.core.pubsub;
            Ok(match lifetime {
                Some(lifetime) => {
                    pubsub.publish_retained_for(&realm, &topic, payload, options, lifetime).await?
                }
                None => pubsub.publish_retained(&realm, &topic, payload, options).await?,
            })
        })
    }

    /// Does both: has a message kept as the last value of the topic, and then waits until everybody who subscribes now took it, for at most
    /// `within`.
    ///
    /// # Errors
    /// As [`publish_retained`](Self::publish_retained). That somebody did not take it is no error.
    pub fn publish_retained_acknowledged(&self, message: Publish, within: Duration) -> Answer<Acknowledged> {
        let realm = message.realm.unwrap_or_else(|| self.realm());
        let inner = self.inner.clone();
        let Publish { topic, payload, options, lifetime, is_to_all, .. } = message;
        self.on_node(async move {
            inner.presence.arrived_within(JOINING_MAX).await?;
            let (pubsub, realm, topic) = (&inner.core.pubsub, &realm, &topic);
            Ok(if is_to_all {
                pubsub.publish_retained_to_all(realm, topic, payload, options, lifetime, within).await?
            } else {
                pubsub.publish_retained_acknowledged(realm, topic, payload, options, lifetime, within).await?
            })
        })
    }

    /// Has the retained value of a topic kept no longer, whoever published it. Says whether there was one that this node may clear: that
    /// of another node takes the right to publish there.
    ///
    /// # Errors
    /// [`Error::Name`], [`Error::Directory`] if the directory could not be told yet or not be asked, or [`Error::NotJoined`] as above.
    pub fn clear_retained(&self, realm: Realm, topic: &str) -> Answer<bool> {
        let inner = self.inner.clone();
        self.on_node_with(topic.parse::<Name>(), |topic| async move {
            inner.presence.arrived_within(JOINING_MAX).await?;
            Ok(inner.core.pubsub.clear_retained(&realm, &topic).await?)
        })
    }

    /// The retained values of a topic, or of all topics that a pattern matches. A node that has not met anybody yet joins first, as
    /// [`subscribe_with_retained`](Self::subscribe_with_retained) does.
    ///
    /// # Errors
    /// [`Error::Pattern`], or [`Error::Subscribe`]: it takes the same right as to subscribe.
    pub fn retained(&self, realm: Realm, pattern: &str) -> Answer<RetainedFound> {
        let inner = self.inner.clone();
        self.on_node_with(pattern.parse::<Pattern>(), |pattern| async move {
            inner.presence.arrived_at_best(JOINING_MAX).await;
            Ok(inner.core.pubsub.retained(&realm, &pattern).await?)
        })
    }

    /// The same as messages that come before those of a feed, which has the pattern already, in order of topic; and how many look-ups
    /// failed. What comes by the feed and [is said by them](macula_pubsub::Message::is_said_by) says nothing new.
    ///
    /// # Errors
    /// The same.
    pub fn retained_for(
        &self,
        feed: &FeedHandle,
        realm: Realm,
        pattern: &str,
    ) -> Answer<(Vec<Message>, usize)> {
        let (inner, feed) = (self.inner.clone(), feed.clone());
        self.on_node_with(pattern.parse::<Pattern>(), |pattern| async move {
            inner.presence.arrived_at_best(JOINING_MAX).await;
            Ok(inner.core.pubsub.retained_for(&feed, &realm, &pattern).await?)
        })
    }

    /// The live subscriptions.
    pub fn subscriptions(&self) -> Vec<SubscriptionInfo> {
        self.inner.core.pubsub.subscriptions()
    }

    /// The topics that this node published to lately, and who gets them.
    pub fn topics(&self) -> Vec<RouteInfo> {
        self.inner.core.pubsub.routes()
    }

    /// The trees in which this node takes part: of subscribers to one pattern that are too many for publishers to send to each.
    pub fn trees(&self) -> Vec<TreeInfo> {
        self.inner.core.pubsub.trees()
    }

    /// The directory key at which subscriptions to a topic, or with a pattern such as `home.#`, are announced.
    ///
    /// # Errors
    /// [`Error::Name`], or [`Error::Pattern`] if there is a `*` or `#` in it.
    pub fn topic_key(&self, topic: &str) -> Result<Key, Error> {
        let topic = match topic.contains(['*', '#']) {
            true => topic.parse::<Pattern>()?,
            false => Pattern::from(&topic.parse::<Name>()?),
        };
        Ok(macula_pubsub::announced_at(&self.realm(), &topic))
    }
}
