//! The dependencies, routes and local subscriptions that all parts of the service share.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use macula_dht::{Announcer, Directory};
use macula_proto::limits::{PAYLOAD_BYTES_MAX, is_long_name};
use macula_proto::{Access, Action, Clock, Events, Forbidden, Gate, Liveness, Name, NodeId, Realm};
use macula_transport::Transport;

use crate::deliver::audience::{Audience, Delivery};
use crate::deliver::coverage::{Coverage, TopicCheck};
use crate::deliver::dedup::Deduplicator;
use crate::deliver::local::LocalTable;
use crate::interest::route::{Route, Routes};
use crate::interest::table::Interests;
use crate::message::Content;
use crate::metrics::{DropReason, FilterPlace, PubSubMetrics, RefuseReason};
use crate::options::PubSubConfig;
use crate::retain::shared_store::Shared;
use crate::scope::Scope;
use crate::sealed::Sealed;
use crate::send::link::LinkLimits;
use crate::send::plan::Plan;
use crate::tasks::BackgroundTasks;
use crate::{Outbox, Pattern, Payload, PublishError};

pub(crate) struct Core<T: Transport, D: Directory> {
    pub(crate) transport: T,
    pub(crate) me: NodeId,
    pub(crate) epoch: u64,
    pub(crate) gate: Arc<dyn Gate>,
    /// Version of the access policy against which local subscriptions were last checked.
    gate_generation: AtomicU64,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) config: PubSubConfig,
    /// See [`PubSub::set_payload_bytes_max`](crate::PubSub::set_payload_bytes_max).
    pub(crate) payload_bytes_max: AtomicUsize,
    pub(crate) metrics: PubSubMetrics,
    pub(crate) events: Events,
    pub(crate) local: LocalTable,
    pub(crate) directory: D,
    pub(crate) announcer: Arc<Announcer<D, Sealed<Interests>>>,
    pub(crate) routes: Routes<D>,
    pub(crate) dedup: Arc<Deduplicator>,
    pub(crate) tasks: BackgroundTasks,
    /// Store for retained values. If unset, they are stored in the directory.
    pub(crate) shared: OnceLock<Shared>,
    pub(crate) outbox: OnceLock<Box<dyn Outbox>>,
}

impl<T: Transport, D: Directory> Core<T, D> {
    pub(crate) fn new(
        transport: T,
        directory: D,
        gate: Arc<dyn Gate>,
        liveness: Arc<dyn Liveness>,
        clock: Arc<dyn Clock>,
        epoch: u64,
        config: PubSubConfig,
    ) -> Self {
        let me = transport.local().id;
        let metrics = PubSubMetrics::default();
        let limits = LinkLimits {
            waiting_bytes_max: config.link_queue_bytes,
            unacked_bytes_max: config.unacked_bytes,
            dial_timeout: config.dial_timeout,
        };
        let interests = Sealed::new(Interests::default(), gate.clone());
        let routes_max = config.max_cache_size.get();
        let resent = metrics.resent.clone();
        Self {
            me,
            epoch,
            local: LocalTable::new(config.subscriptions_max),
            announcer: Arc::new(Announcer::new(
                directory.clone(),
                interests,
                metrics.announce_failures.clone(),
            )),
            routes: Routes::new(directory.clone(), liveness, gate.clone(), me, routes_max, limits, resent),
            directory,
            dedup: Arc::default(),
            tasks: BackgroundTasks::default(),
            shared: OnceLock::new(),
            outbox: OnceLock::new(),
            transport,
            gate_generation: AtomicU64::new(gate.generation()),
            gate,
            clock,
            config,
            payload_bytes_max: AtomicUsize::new(PAYLOAD_BYTES_MAX),
            metrics,
            events: Events::default(),
        }
    }

    pub(crate) fn scope(&self) -> Option<&Arc<Scope>> {
        self.routes.scope.get().map(|(scope, _)| scope)
    }

    /// Checks whether the gate permits this node to perform `action`.
    pub(crate) fn check(&self, realm: &Realm, action: Action<'_>) -> Result<(), Forbidden> {
        self.gate.check(Access { peer: self.me, realm, action })
    }

    /// Rechecks the local subscriptions if the policy has changed.
    pub(crate) fn refresh_policy(&self) {
        let generation = self.gate.generation();
        if self.gate_generation.swap(generation, Ordering::AcqRel) != generation {
            let may = |realm: &Realm, pattern: &Pattern| {
                self.check(realm, Action::Subscribe(pattern.as_str())).is_ok()
            };
            self.local.review(may, &self.events);
        }
    }

    pub(crate) fn check_incoming(&self, content: &Content) -> Result<(), RefuseReason> {
        self.refresh_policy();
        if !self.config.realms.contains(&content.realm) {
            return Err(RefuseReason::Realm);
        }
        let action = Action::Publish(&content.topic);
        let access = Access { peer: content.publisher, realm: &content.realm, action };
        self.gate.admit(access).map_err(|_| RefuseReason::Forbidden)
    }

    /// Checks that this node may subscribe to `pattern`, and returns how much of it is allowed.
    pub(crate) fn check_subscription(
        &self,
        realm: &Realm,
        pattern: &Pattern,
        required: Coverage,
    ) -> Result<Coverage, Forbidden> {
        match self.check(realm, Action::Subscribe(pattern.as_str())) {
            Ok(()) => Ok(Coverage::Whole),
            Err(_) if required == Coverage::Part && self.topic_check().allows(realm, pattern, None) => {
                Ok(Coverage::Part)
            }
            Err(forbidden) => Err(forbidden),
        }
    }

    pub(crate) fn topic_check(&self) -> TopicCheck {
        TopicCheck { gate: self.gate.clone(), me: self.me }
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
        payload.check_within(self.payload_bytes_max.load(Relaxed))?;
        Ok(())
    }

    /// Like [`may_publish`](Self::may_publish), but caches the gate's answer until the policy changes.
    pub(crate) fn may_publish_on(&self, route: &Route, payload: &Payload) -> Result<(), PublishError> {
        if self.local.is_closed() {
            return Err(PublishError::Closed);
        }
        route.permit.check(&*self.gate, || self.may_publish_to(route.realm(), route.topic()))?;
        payload.check_within(self.payload_bytes_max.load(Relaxed))?;
        Ok(())
    }

    fn may_publish_to(&self, realm: &Realm, topic: &Name) -> Result<(), PublishError> {
        if !self.config.realms.contains(realm) {
            return Err(PublishError::NotInRealm(realm.clone()));
        }
        Ok(self.check(realm, Action::Publish(topic))?)
    }

    /// Builds a message from this node, without a sequence number.
    pub(crate) fn content(&self, realm: &Realm, topic: &Name, payload: Payload) -> Content {
        Content {
            realm: realm.clone(),
            topic: topic.clone(),
            payload,
            publisher: self.me,
            epoch: self.epoch,
            sequence: 0,
            retained_as: 0,
            outbox_position: Bytes::new(),
            published_at: None,
            time: None,
        }
    }

    /// Returns the plan cached in `cached`, rebuilding it if the subscribers have changed.
    pub(crate) fn plan_for<'p>(&self, route: &Route, cached: &'p mut Option<Box<Plan>>) -> &'p mut Plan {
        let generation = self.routes.generation(route, &*self.gate);
        if let Some(old) = cached.take_if(|plan| plan.remote.generation != generation) {
            self.routes.note_lost(route, old.remote.peers());
        }
        cached.get_or_insert_with(|| {
            self.refresh_policy();
            Box::new(Plan {
                content: self.content(route.realm(), route.topic(), Payload::default()),
                wait: Duration::ZERO,
                has_long_topic: is_long_name(route.topic().as_str()),
                remote: self.routes.subscribers(route, self.gate.as_ref(), &self.metrics),
                local: Audience::default(),
                aliases: Vec::new(),
                checked_at: None,
            })
        })
    }

    /// Updates the metrics for the local copies that were queued or dropped between `before` and `now`.
    pub(crate) fn count_delivery(&self, before: &Delivery, now: &Delivery) {
        let taken = now.taken - before.taken;
        self.metrics.delivered.inc_by(taken as u64);
        tracing::trace!(subscriptions = taken, "delivered");
        self.metrics.drop_copies(DropReason::SubscriberFull, now.lost - before.lost);
        self.metrics.filter(FilterPlace::Subscriber, now.filtered - before.filtered);
        if now.repeated > before.repeated {
            self.metrics.duplicates.inc_by((now.repeated - before.repeated) as u64);
        }
    }
}
