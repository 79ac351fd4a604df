//! Publishes a message to its live subscribers, and stores it for its durable ones.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::PoisonError;
use std::time::Duration;

use macula_diagnostics::spans;
use macula_proto::{Liveness as _, Name, NodeId, PublicationTime, Realm};
use macula_pubsub::{Acknowledged, Group, MissReason, Missed, Payload, Retained};
use macula_stream::{Outgoing, Placement, Recorded};
use tokio::time::Instant;

use super::message::add_recorded;
use super::waiting::{is_learning_without_disk, sending, until_ready};
use crate::node::Inner;
use crate::node::readiness::{Operation, Status};
use crate::node::wiring::durable::Mode;
use crate::{Answer, Error, Node, Publish};

/// Retains and publishes a message, without waiting for acknowledgements.
pub(super) fn retained(node: &Node, message: Publish) -> Answer<Retained> {
    let node = node.clone();
    Answer::new(async move {
        let inner = node.inner.clone();
        until_ready(&inner, Operation::Record).await?;
        // This happens on the caller's task, to keep the order with its other messages.
        let recorded = record(&inner, &message, Mode::default())?;
        node.on_node(async move {
            let recorded = join_and_record(&inner, &message, None, recorded).await?;
            let Publish { topic, realm, payload, options, lifetime, mut context, .. } = message;
            let realm = realm.as_ref().unwrap_or(&inner.realm);
            let mut context = context.take();
            context.outbox_index = recorded.as_ref().map_or(0, |it| it.index);
            let pubsub = inner.core.pubsub.with_context(context);
            let mut retained = match lifetime {
                Some(lifetime) => {
                    pubsub.publish_retained_for(realm, &topic, payload, options, lifetime).await?
                }
                None => pubsub.publish_retained(realm, &topic, payload, options).await?,
            };
            if let Some(recorded) = recorded {
                recorded.uncongested().await;
                retained.published = add_recorded(retained.published, &recorded);
            }
            Ok(retained)
        })
        .await
    })
}

/// Publishes a message, and waits up to `within` for its subscribers and its stored copies.
pub(super) fn acknowledged(node: &Node, message: Publish, within: Duration) -> Answer<Acknowledged> {
    let node = node.clone();
    Answer::new(async move {
        until_ready(&node.inner, Operation::Record).await?;
        let skips_join = message.context.on_miss.is_some();
        // This happens on the caller's task, to keep the order with its other messages.
        let mut recorded = None;
        if !is_learning_without_disk(&node.inner) {
            recorded =
                record(&node.inner, &message, Mode { is_acknowledged: true, skips_join, ..Mode::default() })?;
        }
        if !message.is_retained {
            let sending = pin!(send_acknowledged(&node.inner, message, recorded, within));
            return node.inner.closed.run_until_cancelled(sending).await.unwrap_or(Err(Error::Closed));
        }
        let inner = node.inner.clone();
        node.on_node(async move { send_acknowledged(&inner, message, recorded, within).await }).await
    })
}

/// Stores a message for the durable subscriptions that this node knows.
fn record(inner: &Inner, message: &Publish, mode: Mode) -> Result<Option<Recorded>, Error> {
    let realm = message.realm.as_ref().unwrap_or(&inner.realm);
    let is_local_first = message.context.on_miss.is_some();
    let mode = Mode { is_retained: message.is_retained, is_local_first, time: message.time, ..mode };
    let Publish { topic, payload, exemption, .. } = message;
    let store = || inner.core.recorder.record(realm, topic, payload, mode, exemption.as_ref());
    let Some(recorded) = &message.recorded else { return store() };
    let mut recorded = recorded.lock().unwrap_or_else(PoisonError::into_inner);
    if recorded.is_none() {
        *recorded = store()?;
    }
    Ok(recorded.clone())
}

/// Waits until a message may go to the live subscribers, and returns its durable copy. `within` is the timeout of an
/// acknowledged message. One that is not `recorded` yet may find durable subscriptions after the wait.
async fn join_and_record(
    inner: &Inner,
    message: &Publish,
    within: Option<Duration>,
    recorded: Option<Recorded>,
) -> Result<Option<Recorded>, Error> {
    let readiness = until_ready(inner, sending(inner, message, within, recorded.is_some())).await?;
    if let Some(on_miss) = &message.context.on_miss
        && within.is_some()
        && readiness.site == Status::Overdue
    {
        on_miss.report(&message.topic, None);
    }
    let mode = Mode { is_acknowledged: within.is_some(), skips_join: true, ..Mode::default() };
    if recorded.is_some() { Ok(recorded) } else { record(inner, message, mode) }
}

async fn send_acknowledged(
    inner: &Inner,
    message: Publish,
    recorded: Option<Recorded>,
    mut within: Duration,
) -> Result<Acknowledged, Error> {
    let started = Instant::now();
    let time = message.time.unwrap_or_else(|| inner.core.durable.now());
    let was_recorded = recorded.is_some();
    let recorded = join_and_record(inner, &message, Some(within), recorded).await?;
    let fallback = GroupFallback::of(inner, &message, recorded.as_ref());
    // The other messages have waited for the join under a timeout of their own.
    if !was_recorded && fallback.is_none() && !message.is_retained {
        within = within.saturating_sub(started.elapsed());
    }

    let Publish { topic, realm, payload, options, lifetime, is_retained, mut context, .. } = message;
    let mut context = context.take();
    let realm = realm.as_ref().unwrap_or(&inner.realm);
    // A message that is stored for some destinations can no longer be withheld from all.
    context.all_or_none &= recorded.is_none() && fallback.is_none();
    context.time = Some(time);
    context.stored_groups = fallback.iter().flat_map(GroupFallback::groups).collect();
    if let Some(recorded) = &recorded {
        context.outbox_position = recorded.position.clone();
        context.outbox_index = recorded.index;
        context.skipped_groups.clone_from(&recorded.groups);
        context.id_for_groups.clone_from(&recorded.id_for_groups);
    }
    let pubsub = inner.core.pubsub.with_context(context);
    let live = pin!(async {
        Ok::<_, Error>(if is_retained {
            // Boxed to keep this future small for other messages. A retained value must not keep a trace's context.
            Box::pin(pubsub.publish_retained_acknowledged(realm, &topic, payload, options, lifetime, within))
                .await?
        } else {
            let send = |payload| pubsub.publish_acknowledged(realm, &topic, payload, options, within);
            spans::publish(topic.as_str(), payload, send).await?
        })
    });
    let acknowledged = match recorded {
        None => live.await?,
        Some(recorded) => {
            let (acknowledged, placements) = tokio::join!(live, recorded.stored(within));
            // Failed lookups would make the caller publish the message again, and it would be stored twice.
            merge(Acknowledged { unresolved: 0, ..acknowledged? }, placements?)
        }
    };
    match fallback {
        // Boxed to keep this future small when there are no groups.
        Some(fallback) => Box::pin(fallback.complete(acknowledged, within)).await,
        None => Ok(acknowledged),
    }
}

/// An acknowledged message that matches queue groups with persistent members.
struct GroupFallback<'a> {
    inner: &'a Inner,
    realm: Realm,
    topic: Name,
    payload: Payload,
    is_retained: bool,
    time: Option<PublicationTime>,
    /// The groups, each with a proxy that has announced it.
    groups: BTreeMap<Group, NodeId>,
}

impl<'a> GroupFallback<'a> {
    /// Returns `None` if no such group matches the message, except those for which it is `recorded`.
    fn of(inner: &'a Inner, message: &Publish, recorded: Option<&Recorded>) -> Option<Self> {
        let realm = message.realm.as_ref().unwrap_or(&inner.realm);
        let mut groups = inner.core.durable.persistent_groups(realm, &message.topic);
        for group in recorded.iter().flat_map(|it| &it.groups) {
            groups.remove(group);
        }
        (!groups.is_empty()).then(|| Self {
            inner,
            realm: realm.clone(),
            topic: message.topic.clone(),
            payload: match recorded.and_then(|it| it.id_for_groups.as_ref()) {
                Some(id) => message.payload.clone().or_id(id),
                None => message.payload.clone(),
            },
            is_retained: message.is_retained,
            time: message.time,
            groups,
        })
    }

    fn groups(&self) -> impl Iterator<Item = Group> {
        self.groups.keys().cloned()
    }

    /// Stores the message for the groups that have not taken it, and updates the result.
    async fn complete(self, mut acknowledged: Acknowledged, within: Duration) -> Result<Acknowledged, Error> {
        let Self { inner, realm, topic, payload, is_retained, time, mut groups } = self;
        // Failed lookups would make the caller publish the message again, and the groups would get it twice.
        acknowledged.unresolved = 0;
        for (group, _) in &acknowledged.groups {
            groups.remove(group);
        }
        if groups.is_empty() {
            return Ok(acknowledged);
        }
        let durable = &inner.core.durable;
        let unserved: Vec<Group> = groups.keys().cloned().collect();
        let message = Outgoing {
            realm: &realm,
            topic: &topic,
            payload: &payload,
            is_retained,
            is_acknowledged: true,
            exemption: None,
        };
        durable.store_for_groups_at(message, time, &unserved, within).await?;
        acknowledged.unserved.retain(|group| !groups.contains_key(group));
        if !durable.is_persistent() {
            // The message is retried from memory, which is no promise that it arrives.
            acknowledged.unserved.extend(unserved);
            acknowledged.unserved.sort_unstable();
        }
        let mut placements = BTreeMap::new();
        for proxy in groups.into_values() {
            if durable.is_persistent() {
                placements.insert(proxy, Placement::Outbox);
            } else if inner.core.peer_view.is_present(&proxy) {
                // As for other sessions, only a proxy that is down does not stop this node's publishers.
                placements.insert(proxy, Placement::Memory);
            }
        }
        Ok(merge(acknowledged, placements))
    }
}

/// Lists each node once, with the worst of its outcomes.
fn merge(mut acknowledged: Acknowledged, placements: BTreeMap<NodeId, Placement>) -> Acknowledged {
    for (node, placement) in placements {
        if let Some(missed) = acknowledged.missed.iter_mut().find(|missed| missed.node == node) {
            if placement == Placement::Memory {
                missed.reason = MissReason::NotStored;
            }
            continue;
        }
        acknowledged.taken.retain(|taken| *taken != node);
        match placement {
            Placement::Destination => acknowledged.taken.push(node),
            Placement::Outbox => acknowledged.missed.push(Missed { node, reason: MissReason::InOutbox }),
            Placement::Memory => acknowledged.missed.push(Missed { node, reason: MissReason::NotStored }),
        }
    }
    acknowledged.taken.sort_unstable();
    acknowledged.missed.sort_unstable_by_key(|missed| missed.node);
    acknowledged
}
