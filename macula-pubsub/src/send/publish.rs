//! Publishing, at most once: what applications call, and the route that each message takes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use macula_dht::Directory;
use macula_proto::{Action, Name, NameError, NodeId, Realm};
use macula_transport::Transport;
use tokio::time::Instant;

use crate::interest::route::Route;
use crate::message::Content;
use crate::pubsub::{Inner, PubSub};
use crate::send::dispatch::Terms;
use crate::send::pause;
use crate::send::progress::Progress;
use crate::{Payload, PayloadError, PublishError, PublishOptions, Sending};

/// How many nodes and subscriptions a message was handed to. Only
/// [`publish_acknowledged`](PubSub::publish_acknowledged) tells who received it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Published {
    /// Remote nodes to which it was sent: their connections took it. It arrives unless the connection breaks, which can take more than
    /// a minute to be noticed; [`silent_subscribers`](PubSub::silent_subscribers) knows who does not answer. Whether its subscribers
    /// then lag is theirs to count.
    pub peers: usize,
    /// Subscriptions of this node that have it in their queues.
    pub local: usize,
    /// Copies dropped because a peer's queue, or the queue of a subscription of this node, was full.
    pub dropped: usize,
    /// Remote nodes to which there was no connection in time.
    pub failed: usize,
    /// Remote nodes that got nothing because the directory did not list them: beyond a certain size, its
    /// answers are samples. This is an estimate and an upper bound, as some of them may not want this topic.
    pub unnamed: usize,
    /// Remote nodes that get it through a fan-out tree: see [`direct_max`](crate::PubSubConfig::direct_max).
    /// Those that this node sends it to also count in `peers`. Above 1,000, this is an estimate.
    pub by_trees: usize,
    /// Queue groups of which a member was given it: a remote node's connection, or a subscription of this node.
    pub groups: usize,
    /// Queue groups that did not get it, as none of their nodes had a connection and room.
    pub unserved: usize,
}

impl Published {
    /// Combines two results: the smaller reach, and the sum of the losses.
    #[must_use]
    pub fn and(self, others: Self) -> Self {
        Self {
            peers: self.peers.min(others.peers),
            local: self.local.min(others.local),
            dropped: self.dropped + others.dropped,
            failed: self.failed + others.failed,
            unnamed: self.unnamed.max(others.unnamed),
            by_trees: self.by_trees.min(others.by_trees),
            groups: self.groups.min(others.groups),
            unserved: self.unserved + others.unserved,
        }
    }
}

/// A subscriber's node that is connected, and has not answered for a while.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SilentNode {
    /// Its id.
    pub node: NodeId,
    /// For how long it has acknowledged nothing of what it was sent.
    pub silent_for: Duration,
}

impl<T: Transport, D: Directory> PubSub<T, D> {
    /// Publishes one message: directly to every remote node that wants it, and to this node's own subscribers.
    ///
    /// The first message on a topic waits until it is known who subscribes
    /// ([`lookup_timeout`](crate::PubSubConfig::lookup_timeout)). A node that has met no other sends it to nobody
    /// remote, which is no error. Messages on one topic leave in the order in which they pass this point; a peer
    /// that is slow, or not connected yet, delays this call, not the other peers.
    ///
    /// # Errors
    /// [`PublishError`]. Only with [`Unresolved`](PublishError::Unresolved) has anything been sent.
    pub async fn publish_with(
        &self,
        realm: &Realm,
        topic: &Name,
        payload: Payload,
        options: PublishOptions,
    ) -> Result<Published, PublishError> {
        self.begin(realm, topic, payload, options)?.end().await
    }

    /// Begins to publish one message: most have left when this returns.
    ///
    /// # Errors
    /// The same.
    pub fn begin(
        &self,
        realm: &Realm,
        topic: &Name,
        payload: Payload,
        options: PublishOptions,
    ) -> Result<Sending<'_>, PublishError> {
        self.begin_on(&self.inner.route_for(realm, topic, &payload)?, payload, options)
    }

    /// The same by the topic's text, which is not read again if this node published to the topic lately.
    ///
    /// # Errors
    /// The same, and the rule that the name breaks.
    pub fn begin_to<E: From<PublishError> + From<NameError>>(
        &self,
        realm: &Realm,
        topic: &str,
        payload: Payload,
        options: PublishOptions,
    ) -> Result<Sending<'_>, E> {
        let Some(route) = self.inner.recent.find(realm, topic) else {
            return Ok(self.begin(realm, &topic.parse()?, payload, options)?);
        };
        self.inner.may_publish_on(&route, &payload)?;
        Ok(self.begin_on(&route, payload, options)?)
    }

    /// Dispatches a message that may be published: at once, if it is known who subscribes.
    pub(crate) fn begin_on(
        &self,
        route: &Arc<Route>,
        payload: Payload,
        options: PublishOptions,
    ) -> Result<Sending<'_>, PublishError> {
        let inner = &self.inner;
        if route.is_complete()
            && let Some(mut order) = route.order()
        {
            let is_pause_due = pause::is_due(payload.bytes.len());
            let progress = inner.dispatch(route, &mut order, payload, options.into())?;
            return Ok(match inner.sending(progress, options) {
                Sending::Done(published) if is_pause_due => {
                    let links = &inner.plan_for(route, &mut order.plan).there.links;
                    Sending::Waits(Box::pin(pause::after(published, links)))
                }
                sending => sending,
            });
        }
        Ok(Sending::Waits(Box::pin(inner.publish(route.clone(), payload, options.into()))))
    }

    /// Nodes that subscribe to a topic to which this node has published lately, and that have not answered for a second or more, in
    /// order of id. What they are sent arrives once they answer again. If their connection is given up before that, it is lost, unless it
    /// is [acknowledged](Self::publish_acknowledged). Those of a queue group count if none of them answers: others get its messages.
    pub fn silent_subscribers(&self, realm: &Realm, topic: &Name) -> Vec<SilentNode> {
        let inner = &self.inner;
        let Some(route) = inner.routes.known(realm, topic, inner.clock.now()) else { return Vec::new() };
        let Some(mut order) = route.order() else { return Vec::new() };
        let silent_for = |node: NodeId| Some((node, inner.transport.silent_for(&node)?));
        // Nobody, if one of them answers.
        let all_silent = |takers: Vec<NodeId>| takers.into_iter().map(silent_for).collect::<Option<Vec<_>>>();
        let silent: BTreeMap<NodeId, Duration> =
            inner.plan_for(&route, &mut order.plan).there.takers().filter_map(all_silent).flatten().collect();
        silent.into_iter().map(|(node, silent_for)| SilentNode { node, silent_for }).collect()
    }
}

impl<T: Transport, D: Directory> Inner<T, D> {
    /// The topic's route, if this node may publish the payload there. Nothing is looked up for what it may not.
    pub(crate) fn route_for(
        &self,
        realm: &Realm,
        topic: &Name,
        payload: &Payload,
    ) -> Result<Arc<Route>, PublishError> {
        let known = self.recent.find(realm, topic.as_str()).map(|route| route.clone());
        match known {
            Some(route) => self.may_publish_on(&route, payload).map(|()| route),
            None => self.may_publish(realm, topic, payload).map(|()| self.route(realm, topic)),
        }
    }

    pub(crate) fn may_publish(
        &self,
        realm: &Realm,
        topic: &Name,
        payload: &Payload,
    ) -> Result<(), PublishError> {
        if self.local.is_closed() {
            return Err(PublishError::Closed);
        }
        self.may_publish_to(realm, topic)?;
        payload.check()?;
        Ok(())
    }

    /// The same for a topic that is published to often: the gate is asked again once it may answer differently.
    pub(crate) fn may_publish_on(&self, route: &Route, payload: &Payload) -> Result<(), PublishError> {
        if self.local.is_closed() {
            return Err(PublishError::Closed);
        }
        route.permit.check(&*self.gate, || self.may_publish_to(route.realm(), route.topic()))?;
        payload.check()?;
        Ok(())
    }

    fn may_publish_to(&self, realm: &Realm, topic: &Name) -> Result<(), PublishError> {
        if !self.config.realms.contains(realm) {
            return Err(PublishError::NotInRealm(realm.clone()));
        }
        Ok(self.check(realm, Action::Publish(topic))?)
    }

    /// A message of this node that has no number yet.
    pub(crate) fn content(&self, realm: &Realm, topic: &Name, payload: Payload) -> Content {
        Content {
            realm: realm.clone(),
            topic: topic.clone(),
            payload,
            publisher: self.me,
            epoch: self.epoch,
            sequence: 0,
            retained_as: 0,
        }
    }

    /// Publishes what may be published, once it is known who subscribes.
    pub(crate) async fn publish(
        self: &Arc<Self>,
        route: Arc<Route>,
        payload: Payload,
        terms: Terms,
    ) -> Result<Published, PublishError> {
        let waited = self.config.lookup_timeout;
        let (progress, unresolved) = self.look_up(route, payload, terms, Instant::now() + waited).await?;
        let published = self.settle(progress, terms.options).await;
        if unresolved > 0 {
            self.metrics.unresolved.inc();
            return Err(PublishError::Unresolved { unresolved, waited, published });
        }
        Ok(published)
    }

    /// Finds out who wants a message, at most until `deadline`, and dispatches it. Returns also how many look-ups did not succeed.
    pub(crate) async fn look_up(
        self: &Arc<Self>,
        mut route: Arc<Route>,
        payload: Payload,
        terms: Terms,
        deadline: Instant,
    ) -> Result<(Progress, usize), PayloadError> {
        loop {
            {
                // Otherwise a later message would overtake this one as soon as the look-ups are done.
                let _turn = route.turn.lock().await;
                if terms.is_to_all {
                    route.retried(deadline).await;
                }
                let unresolved = route.ready(deadline).await;
                if terms.is_to_all && unresolved > 0 {
                    let nothing = Progress { published: Published::default(), messages: 0, pending: None };
                    return Ok((nothing, unresolved));
                }
                if let Some(mut order) = route.order() {
                    return Ok((self.dispatch(&route, &mut order, payload, terms)?, unresolved));
                }
            }
            // It was given up just now.
            route = self.route(route.realm(), route.topic());
        }
    }

    /// The topic's route. Those of topics that were published to lately are at hand.
    pub(crate) fn route(&self, realm: &Realm, topic: &Name) -> Arc<Route> {
        if let Some(route) = self.recent.find(realm, topic.as_str()) {
            return route.clone();
        }
        let route = self.routes.get(realm, topic, self.clock.now(), &self.metrics);
        self.recent.put(&route);
        route
    }
}
