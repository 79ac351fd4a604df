//! Outgoing messages, and the handle for publishing repeatedly.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use macula_diagnostics::spans;
use macula_proto::{Name, PublicationTime, Realm};
use macula_pubsub::{
    MissHandler, Payload, PublishError, PublishOptions, Published, SendContext, Sending, Turn,
};
use macula_stream::{Exemption, Recorded};
use macula_transport::AnyTransport;

use crate::layers::AnyDirectory;
use crate::node::wiring::durable::{Mode, Recorder};
use crate::payload::IntoPayload;
use crate::{BoxFuture, Error};

/// A message with options, for [`Node::publish_with`](crate::Node::publish_with).
#[derive(Clone, Debug)]
pub struct Publish {
    pub(crate) topic: Name,
    pub(crate) realm: Option<Realm>,
    pub(crate) payload: Payload,
    pub(crate) options: PublishOptions,
    pub(crate) lifetime: Option<Duration>,
    pub(crate) is_retained: bool,
    pub(crate) context: CallerContext,
    pub(crate) exemption: Option<Exemption>,
    pub(crate) time: Option<PublicationTime>,
    /// The stored copy that all clones share, if [`store_once`](Self::store_once) was called.
    pub(crate) recorded: Option<Arc<Mutex<Option<Recorded>>>>,
}

/// The fields of a [`SendContext`] that the caller chooses. They are kept apart because a message is moved many times.
#[derive(Clone, Debug, Default)]
pub(crate) struct CallerContext {
    turn: Turn,
    pub(crate) on_miss: Option<MissHandler>,
    pub(crate) all_or_none: bool,
    defers_sync: bool,
}

impl CallerContext {
    /// Returns whether it has an effect on a message that is neither acknowledged nor retained.
    pub(crate) const fn affects_plain_messages(&self) -> bool {
        self.turn.is_in_sequence() || self.on_miss.is_some()
    }

    #[inline]
    pub(crate) fn take(&mut self) -> SendContext {
        let mut context = SendContext::new(std::mem::take(&mut self.turn));
        context.on_miss = self.on_miss.take();
        context.all_or_none = self.all_or_none;
        context.defers_sync = self.defers_sync;
        context
    }
}

impl Publish {
    /// Creates a message for a topic in the node's first realm.
    ///
    /// # Errors
    /// [`Error::Name`] if the topic is invalid, [`Error::Codec`] if the payload cannot be encoded.
    pub fn new(topic: &str, payload: impl IntoPayload) -> Result<Self, Error> {
        let topic = topic.parse()?;
        let (bytes, content_type) = payload.into_payload()?;
        Ok(Self::to(topic, typed(bytes, content_type)))
    }

    /// Creates a message from an encoded [`Payload`], in the node's first realm.
    ///
    /// ```
    /// use macula::pubsub::Payload;
    /// use macula::Publish;
    ///
    /// let reading = Payload::new("21.5").content_type("text/plain").header("unit", "celsius");
    /// let message = Publish::to("home.kitchen".parse()?, reading);
    /// # Ok::<(), macula::error::NameError>(())
    /// ```
    pub fn to(topic: Name, payload: Payload) -> Self {
        let options = PublishOptions::default();
        Self {
            topic,
            realm: None,
            payload,
            options,
            lifetime: None,
            is_retained: false,
            context: CallerContext::default(),
            exemption: None,
            time: None,
            recorded: None,
        }
    }

    /// Publishes in this realm instead of the node's first one.
    #[must_use]
    pub fn realm(mut self, realm: Realm) -> Self {
        self.realm = Some(realm);
        self
    }

    /// Adds a header. A message can have up to 32 headers with a total of 16 KiB.
    #[must_use]
    pub fn header(mut self, name: &str, value: impl Into<Bytes>) -> Self {
        self.payload = self.payload.header(name, value);
        self
    }

    /// Sets an id for deduplication.
    ///
    /// A node delivers only one message per topic and id, regardless of the publisher, so a message whose
    /// fate is unknown can safely be published again, even from another node. Each node remembers the last
    /// 100,000 ids until it stops. An empty id is ignored.
    ///
    /// ```no_run
    /// # async fn example(node: macula::Node) -> Result<(), macula::Error> {
    /// use macula::Publish;
    ///
    /// let order = Publish::new("shop.web", "three apples")?.id("order-4711");
    /// node.publish_with(order).await?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn id(mut self, id: &str) -> Self {
        self.payload = self.payload.id(id);
        self
    }

    /// Sets the [time of publication](crate::pubsub::Envelope::time) of a message that is passed on or derived from an
    /// earlier one. `None` stands for the current time.
    #[must_use]
    pub const fn time(mut self, time: Option<PublicationTime>) -> Self {
        self.time = time;
        self
    }

    /// Sets how long the message may wait for space in the queue of a busy peer, or of a subscriber with
    /// [back-pressure](crate::pubsub::LagPolicy::Wait). The default is zero, which drops and counts copies
    /// that do not fit.
    #[must_use]
    pub const fn wait(mut self, wait: Duration) -> Self {
        self.options.wait = wait;
        self
    }

    /// Sets whether the message is also [retained](crate::Node::publish_retained) as its topic's last value, when it is
    /// passed to [`publish_with`](crate::Node::publish_with) or [`publish_acknowledged`](crate::Node::publish_acknowledged).
    #[must_use]
    pub const fn retained(mut self, is_retained: bool) -> Self {
        self.is_retained = is_retained;
        self
    }

    /// Makes a [retained](crate::Node::publish_retained) message expire after `lifetime`. By default it stays
    /// until it is replaced or cleared.
    #[must_use]
    pub const fn retain_for(mut self, lifetime: Duration) -> Self {
        self.lifetime = Some(lifetime);
        self
    }

    /// Holds back an [acknowledged](crate::Node::publish_acknowledged) message until all subscribers have
    /// been looked up, which may take the whole timeout. If
    /// [`unresolved`](crate::pubsub::Acknowledged::unresolved) is not zero, the message was not sent and can
    /// be published again. This has no effect on a message that matches a durable subscription.
    ///
    /// By default the message is sent to the subscribers known at that point, except for nodes with 4 MiB of
    /// unacknowledged messages.
    #[must_use]
    pub const fn all_or_none(mut self) -> Self {
        self.context.all_or_none = true;
        self
    }

    /// Keeps the message out of this node's durable subscription `name`. A bridge uses this so that its outgoing
    /// queue neither stores nor refuses the messages that it imports.
    ///
    /// Replaces an earlier [`best_effort_for`](Self::best_effort_for).
    #[must_use]
    pub fn skip_durable(mut self, name: &str) -> Self {
        self.exemption = Some(Exemption::Skipped(name.into()));
        self
    }

    /// Publishes the message even if this node's durable subscription `name` is full. That subscription then
    /// reports a gap.
    ///
    /// Replaces an earlier [`skip_durable`](Self::skip_durable).
    #[must_use]
    pub fn best_effort_for(mut self, name: &str) -> Self {
        self.exemption = Some(Exemption::BestEffort(name.into()));
        self
    }

    /// Makes later clones of an acknowledged or retained message share one copy in the outbox. Publishing such
    /// a clone after a failure waits for that copy instead of storing another.
    ///
    /// The clones must be published unchanged, on the same node and with the same method.
    #[must_use]
    pub fn store_once(mut self) -> Self {
        self.recorded = Some(Arc::default());
        self
    }

    /// Sends the message only after the earlier ones of its [`Sequence`](crate::pubsub::Sequence).
    ///
    /// By default, concurrent messages keep their order only within a topic.
    ///
    /// ```no_run
    /// # async fn example(node: macula::Node) -> Result<(), macula::Error> {
    /// use std::sync::Arc;
    /// use macula::Publish;
    /// use macula::pubsub::{Payload, Sequence};
    ///
    /// let sequence = Arc::<Sequence>::default();
    /// let next = |topic| {
    ///     let turn = sequence.turn(&topic);
    ///     node.publish_with(Publish::to(topic, Payload::new("on")).turn(turn))
    /// };
    /// tokio::try_join!(next("pump.valve".parse()?), next("pump.motor".parse()?))?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn turn(mut self, turn: Turn) -> Self {
        self.context.turn = turn;
        self
    }

    /// Keeps an [acknowledged](crate::Node::publish_acknowledged) publish from waiting for the rest of the mesh.
    ///
    /// The call still waits until the message is stored for all durable subscriptions, and for the subscribers
    /// that respond. It does not wait for this node to join, or for nodes that are unresponsive. `on_miss` is
    /// told when ordinary subscribers may have missed the message, possibly after the call has returned.
    ///
    /// If a queue group's member is unresponsive, the message is stored for the group if it has a persistent
    /// member. Any other group is treated like an ordinary subscriber.
    ///
    /// On a node with a scope, any such message reaches the scope's subscribers at once, even an unacknowledged one. The
    /// call waits for other nodes only while the uplink is prompt, so its result may not list them.
    #[must_use]
    pub fn local_first(mut self, on_miss: MissHandler) -> Self {
        self.context.on_miss = Some(on_miss);
        self
    }

    /// Sets whether a retained value is synced to the disk within about 15 s, instead of before it is published.
    #[must_use]
    pub const fn defer_sync(mut self, defers_sync: bool) -> Self {
        self.context.defers_sync = defers_sync;
        self
    }
}

/// A handle for publishing to one topic repeatedly, returned by [`Node::publisher`](crate::Node::publisher).
#[derive(Debug)]
pub struct Publisher {
    inner: macula_pubsub::Publisher<AnyTransport, AnyDirectory>,
    realm: Realm,
    recorder: Recorder,
    /// The cached answer of [`may_match`](Self::may_match) in the lowest bit, and its generation in the others.
    last_match: AtomicU64,
    options: PublishOptions,
}

impl Publisher {
    pub(crate) fn new(recorder: Recorder, realm: Realm, topic: &Name) -> Self {
        let inner = recorder.pubsub.publisher(&realm, topic);
        Self { inner, realm, recorder, last_match: AtomicU64::new(0), options: PublishOptions::default() }
    }

    /// Applies [`Publish::wait`] to every message.
    #[must_use]
    pub const fn wait(mut self, wait: Duration) -> Self {
        self.options.wait = wait;
        self
    }

    /// Publishes one message, as [`Node::publish`](crate::Node::publish) does.
    ///
    /// # Errors
    /// [`Error::Codec`] or [`Error::Publish`], as for [`Node::publish`](crate::Node::publish).
    pub async fn publish(&self, payload: impl IntoPayload) -> Result<Published, Error> {
        let (bytes, content_type) = payload.into_payload()?;
        let sending = match self.begin_repeated(&bytes, content_type) {
            Some(Sending::Done(published)) => return Ok(published),
            Some(sending) => sending,
            None => self.begin(typed(bytes, content_type))?,
        };
        Ok(sending.end().await?)
    }

    /// Publishes several messages in order. They share frames, so each costs a fraction of a single
    /// [`publish`](Self::publish).
    ///
    /// The result covers all of them: the smallest reach of any message, and the total of dropped copies.
    ///
    /// ```no_run
    /// # async fn example(node: macula::Node, samples: Vec<f64>) -> Result<(), macula::Error> {
    /// use macula::Json;
    ///
    /// let kitchen = node.publisher("home.kitchen")?;
    /// let published = kitchen.publish_many(samples.into_iter().map(Json)).await?;
    /// println!("sent to {} nodes, {} copies were dropped", published.peers, published.dropped);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As for [`publish`](Self::publish), at the first message that fails. Those before it are published.
    pub async fn publish_many<I>(&self, payloads: I) -> Result<Published, Error>
    where
        I: IntoIterator<Item: IntoPayload, IntoIter: Send>,
    {
        let mut failed = None;
        let mut good = payloads.into_iter().map_while(|payload| match payload.into_payload() {
            Ok((bytes, content_type)) => Some(typed(bytes, content_type)),
            Err(error) => {
                failed = Some(error);
                None
            }
        });
        let published = self.publish_all(&mut good).await?;
        match failed {
            None => Ok(published),
            Some(error) => Err(error.into()),
        }
    }

    // These three are not generic, so that the pub/sub layer is compiled in this crate. See `Answer`.

    fn begin_repeated(&self, bytes: &Bytes, content_type: &str) -> Option<Sending<'_>> {
        if spans::are_on() || self.may_match() {
            return None;
        }
        self.inner.begin_repeated(bytes, content_type, self.options)
    }

    fn begin(&self, payload: Payload) -> Result<Sending<'_>, Error> {
        spans::publish(self.topic(), payload, |payload| {
            let recorded = if self.may_match() {
                self.recorder.record(&self.realm, self.inner.topic(), &payload, Mode::default(), None)?
            } else {
                None
            };
            let sending = match recorded.as_ref().map_or(0, |it| it.index) {
                0 => self.inner.begin(payload, self.options),
                index => self.recorder.pubsub.begin_stored(
                    &self.realm,
                    self.inner.topic(),
                    payload,
                    self.options,
                    index,
                ),
            };
            Ok(with_recorded(sending?, recorded))
        })
    }

    fn publish_all<'a>(
        &'a self,
        payloads: &'a mut (dyn Iterator<Item = Payload> + Send),
    ) -> BoxFuture<'a, Result<Published, Error>> {
        Box::pin(async move {
            if !self.may_match() {
                return Ok(self.inner.publish_many(payloads, self.options).await?);
            }
            let mut total: Option<Published> = None;
            for payload in payloads {
                let published = self.begin(payload)?.end().await?;
                total = Some(total.map_or(published, |total| total.and(published)));
            }
            Ok(total.unwrap_or_default())
        })
    }

    /// Returns whether a durable subscription might match the topic.
    fn may_match(&self) -> bool {
        let generation = self.recorder.durable.match_generation();
        let last_match = self.last_match.load(Relaxed);
        if last_match >> 1 == generation {
            return last_match & 1 == 1;
        }
        let may_match = generation != 0 && self.recorder.durable.may_match(&self.realm, self.topic(), false);
        self.last_match.store((generation << 1) | u64::from(may_match), Relaxed);
        may_match
    }

    /// Returns the topic.
    pub fn topic(&self) -> &str {
        self.inner.topic().as_str()
    }
}

pub(crate) fn typed(bytes: Bytes, content_type: &str) -> Payload {
    let payload = Payload::new(bytes);
    if content_type.is_empty() { payload } else { payload.content_type(content_type) }
}

/// Adds the durable subscriptions to the result of `sending`, and slows the publisher down to the disk's pace.
pub(super) fn with_recorded(sending: Sending<'_>, recorded: Option<Recorded>) -> Sending<'_> {
    let Some(recorded) = recorded else { return sending };
    match sending {
        Sending::Done(published) if !recorded.is_congested() => {
            Sending::Done(add_recorded(published, &recorded))
        }
        sending => Sending::Waits(Box::pin(async move {
            let published = match sending.end().await {
                // An error would make the caller publish the message again, and it would be stored twice.
                Err(PublishError::Unresolved { published, .. }) => Ok(published),
                result => result,
            };
            recorded.uncongested().await;
            Ok(add_recorded(published?, &recorded))
        })),
    }
}

pub(super) fn add_recorded(published: Published, recorded: &Recorded) -> Published {
    Published {
        // A node may have both kinds of subscription.
        peers: published.peers.max(recorded.peers),
        local: published.local + recorded.local,
        dropped: published.dropped + recorded.dropped,
        ..published
    }
}
