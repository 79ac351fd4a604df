//! The API for at-most-once publishing.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use macula_dht::Directory;
use macula_proto::erase::boxed;
use macula_proto::sort::CollectTree as _;
use macula_proto::{Name, NameError, NodeId, Realm};
use macula_transport::Transport;
use tokio::time::Instant;

use super::outcome::Published;
use crate::interest::route::Route;
use crate::options::SendOptions;
use crate::pubsub::{Inner, PubSub};
use crate::send::link::Link;
use crate::send::pause;
use crate::send::progress::Progress;
use crate::{Payload, PayloadError, PublishError, PublishOptions, SendContext, Sending};

/// A subscribing node that is connected but unresponsive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SilentNode {
    /// The node's id.
    pub node: NodeId,
    /// Time for which the node has not acknowledged any data.
    pub silent_for: Duration,
}

impl<T: Transport, D: Directory> PubSub<T, D> {
    /// Publishes a message to all remote and local subscribers.
    ///
    /// The first message on a topic waits up to [`lookup_timeout`](crate::PubSubConfig::lookup_timeout) for
    /// the subscribers to be looked up. A node without peers delivers only locally, which is not an error.
    /// Messages on one topic are sent in call order. A slow or unconnected peer delays this call, but not
    /// delivery to other peers.
    ///
    /// # Errors
    /// Returns a [`PublishError`]. Nothing has been sent, except after
    /// [`Unresolved`](PublishError::Unresolved).
    pub async fn publish_with(
        &self,
        realm: &Realm,
        topic: &Name,
        payload: Payload,
        options: PublishOptions,
    ) -> Result<Published, PublishError> {
        self.begin(realm, topic, payload, options)?.end().await
    }

    /// Starts publishing a message. In most cases, the message has already been sent when this returns.
    ///
    /// # Errors
    /// See [`publish_with`](Self::publish_with).
    pub fn begin(
        &self,
        realm: &Realm,
        topic: &Name,
        payload: Payload,
        options: PublishOptions,
    ) -> Result<Sending<'_>, PublishError> {
        let Some(route) = self.inner.recent.find(realm, topic.as_str()) else {
            return self.begin_uncached(realm, topic, payload, options);
        };
        if self.context.is_empty()
            && payload.headers.is_empty()
            && let Some(sending) = self.repeat_on(&route, &payload.bytes, &payload.content_type, options)
        {
            return Ok(sending);
        }
        self.inner.core.may_publish_on(&route, &payload)?;
        self.begin_on(&route, payload, options)
    }

    /// Like [`begin`](Self::begin), for a message that the [`Outbox`](crate::Outbox) has at `outbox_index`.
    ///
    /// # Errors
    /// See [`publish_with`](Self::publish_with).
    pub fn begin_stored(
        &self,
        realm: &Realm,
        topic: &Name,
        payload: Payload,
        options: PublishOptions,
        outbox_index: u64,
    ) -> Result<Sending<'_>, PublishError> {
        if outbox_index == 0 {
            return self.begin(realm, topic, payload, options);
        }
        let route = self.inner.route_for(realm, topic, &payload)?;
        self.begin_with(&route, payload, SendOptions { outbox_index, ..options.into() })
    }

    /// Like [`begin`](Self::begin), but takes the topic as a string. Recently used topics are not parsed
    /// again.
    ///
    /// # Errors
    /// Also fails with a [`NameError`] if the topic is invalid.
    pub fn begin_to<E: From<PublishError> + From<NameError>>(
        &self,
        realm: &Realm,
        topic: &str,
        payload: Payload,
        options: PublishOptions,
    ) -> Result<Sending<'_>, E> {
        let Some(route) = self.inner.recent.find(realm, topic) else {
            return Ok(self.begin_uncached(realm, &topic.parse()?, payload, options)?);
        };
        self.inner.core.may_publish_on(&route, &payload)?;
        Ok(self.begin_on(&route, payload, options)?)
    }

    /// Starts publishing on a topic that is not among the recent routes.
    pub(super) fn begin_uncached(
        &self,
        realm: &Realm,
        topic: &Name,
        payload: Payload,
        options: PublishOptions,
    ) -> Result<Sending<'_>, PublishError> {
        self.inner.core.may_publish(realm, topic, &payload)?;
        self.begin_on(&self.inner.load_route(realm, topic), payload, options)
    }

    /// Returns a handle for publishing one message with these settings.
    pub fn with_context(&self, context: SendContext) -> Cow<'_, Self> {
        match context.is_empty() {
            true => Cow::Borrowed(self),
            false => Cow::Owned(Self { inner: self.inner.clone(), context }),
        }
    }

    /// Checks that this node may publish `payload` on `topic`, without publishing it.
    ///
    /// # Errors
    /// Returns the error that publishing would fail with before it sends anything.
    pub fn check_publish(&self, realm: &Realm, topic: &Name, payload: &Payload) -> Result<(), PublishError> {
        self.inner.core.may_publish(realm, topic, payload)
    }

    /// Dispatches an already authorized message, immediately if the subscribers are known.
    pub(crate) fn begin_on(
        &self,
        route: &Arc<Route>,
        payload: Payload,
        options: PublishOptions,
    ) -> Result<Sending<'_>, PublishError> {
        self.begin_with(route, payload, options.into())
    }

    fn begin_with(
        &self,
        route: &Arc<Route>,
        payload: Payload,
        terms: SendOptions,
    ) -> Result<Sending<'_>, PublishError> {
        let inner = &self.inner;
        if route.is_complete()
            && inner.scope_to_serve_first(route, &self.context).is_none()
            && self.context.turn.is_due()
            && let Some(mut order) = route.order()
        {
            let bytes = payload.bytes.len();
            let progress = inner.dispatch(route, &mut order, payload, terms, None)?;
            self.context.turn.end();
            let plan = order.plan.as_deref_mut().expect("dispatching leaves a plan");
            inner.allow_repeats(route, plan);
            return Ok(inner.paced(progress, terms.options, bytes, &plan.remote.links));
        }
        Ok(Sending::Waits(Box::pin(inner.publish(route.clone(), payload, terms, &self.context))))
    }

    /// Returns the subscribers of a recently used topic that have been unresponsive for at least a second,
    /// sorted by id.
    ///
    /// Messages sent to these nodes arrive once the nodes recover. If the connection times out first, the
    /// messages are lost, unless they were published with [acknowledgements](Self::publish_acknowledged). The
    /// nodes of a queue group are reported only if all of them are unresponsive.
    pub fn silent_subscribers(&self, realm: &Realm, topic: &Name) -> Vec<SilentNode> {
        let inner = &self.inner;
        let Some(route) = inner.core.routes.known(realm, topic, inner.core.clock.now()) else {
            return Vec::new();
        };
        let Some(mut order) = route.order() else { return Vec::new() };
        let silent_for = |node: NodeId| Some((node, inner.core.transport.silent_for(&node)?));
        // Yields `None` if any of the nodes is responsive.
        let all_silent = |recipient_sets: Vec<NodeId>| {
            recipient_sets.into_iter().map(silent_for).collect::<Option<Vec<_>>>()
        };
        let silent: BTreeMap<NodeId, Duration> = inner
            .core
            .plan_for(&route, &mut order.plan)
            .remote
            .recipient_sets()
            .filter_map(all_silent)
            .flatten()
            .collect_tree();
        silent.into_iter().map(|(node, silent_for)| SilentNode { node, silent_for }).collect()
    }
}

impl<T: Transport, D: Directory> Inner<T, D> {
    /// Checks that this node may publish `payload` on `topic`, and only then looks up the route.
    pub(crate) fn route_for(
        &self,
        realm: &Realm,
        topic: &Name,
        payload: &Payload,
    ) -> Result<Arc<Route>, PublishError> {
        let known = self.recent.find(realm, topic.as_str()).map(|route| route.clone());
        match known {
            Some(route) => self.core.may_publish_on(&route, payload).map(|()| route),
            None => self.core.may_publish(realm, topic, payload).map(|()| self.route(realm, topic)),
        }
    }

    /// Like [`sending`](Self::sending), but adds a pause if a message of `bytes` makes one due.
    #[inline]
    pub(super) fn paced(
        &self,
        progress: Progress,
        options: PublishOptions,
        bytes: usize,
        links: &[Arc<Link>],
    ) -> Sending<'_> {
        if pause::is_due(bytes) && progress.pending.is_none() {
            return Sending::Waits(Box::pin(pause::after(progress.published, links)));
        }
        self.sending(progress, options)
    }

    /// Publishes an already authorized message once the subscribers have been looked up.
    pub(crate) async fn publish(
        self: &Arc<Self>,
        route: Arc<Route>,
        payload: Payload,
        terms: SendOptions,
        context: &SendContext,
    ) -> Result<Published, PublishError> {
        if let Some(scope) = self.scope_to_serve_first(&route, context) {
            let sending = self.send_scope_first(scope, route, payload, terms, context, Instant::now());
            return Ok(boxed(sending).await?.published);
        }
        let waited = self.core.config.lookup_timeout;
        let (progress, unresolved) =
            self.look_up(route, payload, terms, context, Instant::now() + waited).await?;
        let published = self.settle(progress, terms.options).await;
        if unresolved > 0 {
            self.core.metrics.unresolved.inc();
            return Err(PublishError::Unresolved { unresolved, waited, published });
        }
        Ok(published)
    }

    /// Looks up the subscribers until `deadline`, then dispatches the message. Also returns the number of
    /// failed lookups.
    pub(crate) async fn look_up(
        self: &Arc<Self>,
        route: Arc<Route>,
        payload: Payload,
        terms: SendOptions,
        context: &SendContext,
        deadline: Instant,
    ) -> Result<(Progress, usize), PayloadError> {
        // The lookups began when the route was created, and continue meanwhile.
        context.turn.wait().await;
        if route.is_complete()
            && let Some(mut order) = route.order()
        {
            let progress = self.dispatch(&route, &mut order, payload, terms, Some(context))?;
            context.turn.end();
            return Ok((progress, 0));
        }
        // Boxed to keep the future small for all but a topic's first message.
        Box::pin(self.dispatch_when_ready(route, payload, terms, context, deadline)).await
    }

    async fn dispatch_when_ready(
        self: &Arc<Self>,
        mut route: Arc<Route>,
        payload: Payload,
        terms: SendOptions,
        context: &SendContext,
        deadline: Instant,
    ) -> Result<(Progress, usize), PayloadError> {
        loop {
            {
                // Prevents a later message from overtaking this one when the lookups finish.
                let _waiting = route.wait_for_earlier_messages().await;
                if terms.is_to_all {
                    route.retried(deadline).await;
                }
                let unresolved = route.ready(deadline).await;
                if terms.is_to_all && unresolved > 0 {
                    let nothing = Progress { published: Published::default(), messages: 0, pending: None };
                    return Ok((nothing, unresolved));
                }
                if let Some(mut order) = route.order() {
                    let progress = self.dispatch(&route, &mut order, payload, terms, Some(context))?;
                    context.turn.end();
                    return Ok((progress, unresolved));
                }
            }
            // The route was evicted in the meantime.
            route = self.route(route.realm(), route.topic());
        }
    }

    /// Returns the topic's route, trying the recently used ones first.
    pub(crate) fn route(&self, realm: &Realm, topic: &Name) -> Arc<Route> {
        match self.recent.find(realm, topic.as_str()) {
            Some(route) => route.clone(),
            None => self.load_route(realm, topic),
        }
    }

    /// Adds a topic's route to the recent ones, and returns it.
    fn load_route(&self, realm: &Realm, topic: &Name) -> Arc<Route> {
        let route = self.core.routes.get(realm, topic, self.core.clock.now(), &self.core.metrics);
        self.recent.put(&route);
        route
    }
}
