//! A handle for publishing repeatedly to one topic.

use std::iter::Peekable;
use std::sync::Arc;

use bytes::Bytes;
use macula_dht::Directory;
use macula_proto::{Name, Realm};
use macula_transport::Transport;
use tokio::task::coop::consume_budget;

use super::progress::Sending;
use crate::interest::route::Route;
use crate::pubsub::PubSub;
use crate::{Payload, PublishError, PublishOptions, Published};

/// A handle that caches a topic's route for repeated publishing. Cheap to create. Messages from all handles
/// for the same topic on one node form a single ordered sequence.
///
/// ```no_run
/// # async fn example<T: macula_transport::Transport, D: macula_dht::Directory>(
/// #     pubsub: macula_pubsub::PubSub<T, D>,
/// # ) -> Result<(), Box<dyn std::error::Error>> {
/// use macula_pubsub::{Payload, PublishOptions};
///
/// let kitchen = pubsub.publisher(&macula_proto::Realm::default(), &"home.kitchen".parse()?);
/// for celsius in 20..25 {
///     kitchen.publish(Payload::new(celsius.to_string()), PublishOptions::default()).await?;
/// }
/// # Ok(())
/// # }
/// ```
pub struct Publisher<T: Transport, D: Directory> {
    pubsub: PubSub<T, D>,
    realm: Realm,
    topic: Name,
    /// The topic's route, which may have been evicted since the handle was created.
    route: Arc<Route>,
}

impl<T: Transport, D: Directory> PubSub<T, D> {
    /// Creates a handle for publishing repeatedly to `topic`.
    pub fn publisher(&self, realm: &Realm, topic: &Name) -> Publisher<T, D> {
        let route = self.inner.route(realm, topic);
        Publisher { pubsub: self.clone(), realm: realm.clone(), topic: topic.clone(), route }
    }
}

impl<T: Transport, D: Directory> Publisher<T, D> {
    /// Publishes a message on this topic.
    ///
    /// # Errors
    /// See [`PubSub::publish_with`].
    pub async fn publish(
        &self,
        payload: Payload,
        options: PublishOptions,
    ) -> Result<Published, PublishError> {
        self.begin(payload, options)?.end().await
    }

    /// Starts to [`publish`](Self::publish) a message. In most cases, the message has already been sent when
    /// this returns.
    ///
    /// # Errors
    /// See [`PubSub::publish_with`].
    pub fn begin(&self, payload: Payload, options: PublishOptions) -> Result<Sending<'_>, PublishError> {
        self.pubsub.inner.core.may_publish_on(&self.route, &payload)?;
        self.on_route(|route| self.pubsub.begin_on(route, payload, options))
    }

    /// Like [`PubSub::begin_repeated`]. After `None`, the caller has to use [`begin`](Self::begin).
    pub fn begin_repeated(
        &self,
        bytes: &Bytes,
        content_type: &str,
        options: PublishOptions,
    ) -> Option<Sending<'_>> {
        self.on_route(|route| self.pubsub.repeat_on(route, bytes, content_type, options))
    }

    /// Publishes a sequence of messages, for rates of hundreds of thousands per second.
    ///
    /// Equivalent to calling [`publish`](Self::publish) for each message, but packs small messages without
    /// headers into shared frames that are encoded once for all recipients. The results are combined with
    /// [`Published::and`].
    ///
    /// # Errors
    /// Stops at the first message that fails. Earlier messages have been published.
    pub async fn publish_many<I>(
        &self,
        payloads: I,
        options: PublishOptions,
    ) -> Result<Published, PublishError>
    where
        I: IntoIterator<Item = Payload, IntoIter: Send>,
    {
        let mut payloads = payloads.into_iter().peekable();
        let mut all: Option<Published> = None;
        while let Some(sending) = self.begin_many(&mut payloads, options)? {
            let published = sending.end().await?;
            all = Some(all.map_or(published, |all| all.and(published)));
            // Yield periodically, since the sending tasks may share this thread.
            consume_budget().await;
        }
        Ok(all.unwrap_or_default())
    }

    /// Starts publishing as many messages as fit in one frame. Returns `None` if none remain.
    fn begin_many(
        &self,
        payloads: &mut Peekable<impl Iterator<Item = Payload>>,
        options: PublishOptions,
    ) -> Result<Option<Sending<'_>>, PublishError> {
        let Some(next) = payloads.peek() else { return Ok(None) };
        let inner = &self.pubsub.inner;
        inner.core.may_publish_on(&self.route, next)?;
        let together = self.on_route(|route| {
            let mut order = route.order().filter(|_| route.is_complete())?;
            inner.dispatch_many(route, &mut order, payloads, options)
        });
        match together {
            Some(progress) => Ok(Some(inner.sending(progress, options))),
            None => payloads.next().map(|payload| self.begin(payload, options)).transpose(),
        }
    }

    /// Returns the realm that this handle publishes in.
    pub const fn realm(&self) -> &Realm {
        &self.realm
    }

    /// Returns the topic that this handle publishes to.
    pub const fn topic(&self) -> &Name {
        &self.topic
    }

    /// Calls `publish` with the topic's current route.
    fn on_route<R>(&self, publish: impl FnOnce(&Arc<Route>) -> R) -> R {
        if self.route.is_retired() {
            return publish(&self.pubsub.inner.route(&self.realm, &self.topic));
        }
        self.route.touch();
        publish(&self.route)
    }
}

impl<T: Transport, D: Directory> std::fmt::Debug for Publisher<T, D> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Publisher({} in {})", self.topic, self.realm)
    }
}
