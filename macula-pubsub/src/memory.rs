//! An in-memory [`Bus`] for any number of nodes in one process, without a transport or directory.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use macula_dht::Announced;
use macula_proto::limits::PAYLOAD_BYTES_MAX;
use macula_proto::sort::CollectTree as _;
use macula_proto::{Name, NodeId, Realm};
use macula_transport::deadline_in;
use parking_lot::{Mutex, RwLock};
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::deliver::audience::{Audience, Delivery, Offering};
use crate::deliver::coverage::Coverage;
use crate::deliver::dedup::{Deduplicator, IdKey};
use crate::deliver::local::{LocalTable, Subscriber};
use crate::deliver::receipt::{Outcome, Tracker};
use crate::deliver::subscription::{SubscriptionOwner, Withdrawal};
use crate::group::Scope;
use crate::message::Content;
use crate::send::acknowledged::read_outcome;
use crate::{
    Acknowledged, Bus, Group, Pattern, Payload, PublishError, PublishOptions, Published, SubscribeError,
    SubscribeOptions, Subscription,
};

/// Maximum number of subscriptions per node.
const SUBSCRIPTIONS_MAX: usize = 1_000_000;

/// An in-memory mesh of [`MemoryBus`] nodes.
///
/// ```
/// use macula_proto::{NodeId, Realm};
/// use macula_pubsub::{Bus, MemoryBusNetwork, Payload, SubscribeOptions};
///
/// # tokio::runtime::Builder::new_current_thread().enable_time().build()?.block_on(async {
/// let network = MemoryBusNetwork::default();
/// let anna = network.bus(NodeId::from_bytes([1; 32]));
/// let bert = network.bus(NodeId::from_bytes([2; 32]));
/// let realm = Realm::default();
/// let mut news = bert.subscribe(&realm, "news.*".parse()?, SubscribeOptions::default()).await?;
/// anna.publish(&realm, &"news.today".parse()?, Payload::new("sunny")).await?;
/// assert_eq!(news.recv().await.unwrap().payload, "sunny");
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// # })?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug, Default)]
pub struct MemoryBusNetwork {
    nodes: Arc<RwLock<BTreeMap<NodeId, Arc<Node>>>>,
}

/// A node of a [`MemoryBusNetwork`]. It belongs to every realm and has no access restrictions.
#[derive(Clone, Debug)]
pub struct MemoryBus {
    node: Arc<Node>,
    network: MemoryBusNetwork,
}

#[derive(Debug)]
struct Node {
    id: NodeId,
    local: LocalTable,
    dedup: Arc<Deduplicator>,
    /// Sequence number of this node's last message. Locked while a message is being queued.
    order: Mutex<u64>,
}

impl MemoryBusNetwork {
    /// Returns the node with this id, creating it if necessary.
    pub fn bus(&self, id: NodeId) -> MemoryBus {
        let new = || {
            let local = LocalTable::new(SUBSCRIPTIONS_MAX);
            Arc::new(Node { id, local, dedup: Arc::default(), order: Mutex::default() })
        };
        let node = self.nodes.write().entry(id).or_insert_with(new).clone();
        MemoryBus { node, network: self.clone() }
    }
}

impl Bus for MemoryBus {
    async fn subscribe(
        &self,
        realm: &Realm,
        pattern: Pattern,
        options: SubscribeOptions,
    ) -> Result<Subscription, SubscribeError> {
        let subscriber = self.node.local.add(realm, pattern, &options, None, Coverage::Whole, None)?;
        let mut subscription = Subscription::new(subscriber, self.node.clone());
        subscription.announced = Announced { holders: 1, ..Announced::default() };
        Ok(subscription)
    }

    async fn publish_with(
        &self,
        realm: &Realm,
        topic: &Name,
        payload: Payload,
        options: PublishOptions,
    ) -> Result<Published, PublishError> {
        payload.check_within(PAYLOAD_BYTES_MAX)?;
        let (mut published, deliveries) = self.dispatch(realm, topic, payload, !options.wait.is_zero());
        let deadline = deadline_in(options.wait);
        for (node, delivery) in deliveries {
            let delivery = delivery.settle(deadline).await;
            if node == self.node.id {
                published.local = delivery.taken;
                published.dropped = delivery.refused;
            }
        }
        Ok(published)
    }

    async fn publish_acknowledged(
        &self,
        realm: &Realm,
        topic: &Name,
        payload: Payload,
        options: PublishOptions,
        within: Duration,
    ) -> Result<Acknowledged, PublishError> {
        payload.check_within(PAYLOAD_BYTES_MAX)?;
        let deadline = deadline_in(within);
        let (content, matching, copies) = self.dispatch_tracked(realm, topic, payload, options);
        let mut acknowledged = Acknowledged::default();
        for (node, delivery, outcome) in copies {
            delivery.settle(deadline_in(options.wait).min(deadline)).await;
            let outcome = tokio::time::timeout_at(deadline, outcome).await;
            acknowledged.note(node, read_outcome(outcome.ok().and_then(Result::ok)));
        }
        for (group, members) in members(&matching, &content) {
            match serve(&group, &members, &content, options, deadline).await {
                Some(node) => acknowledged.groups.push((group, node)),
                None => acknowledged.unserved.push(group),
            }
        }
        Ok(acknowledged)
    }
}

/// Every node, paired with its subscribers for one topic.
type Matching = Vec<(Arc<Node>, Audience)>;

/// A copy for one node's subscriptions, and the channel that reports its outcome.
type TrackedCopy = (NodeId, Delivery, oneshot::Receiver<Outcome>);

impl MemoryBus {
    /// Queues a message for all subscriptions outside queue groups, and tracks the outcome on each node.
    fn dispatch_tracked(
        &self,
        realm: &Realm,
        topic: &Name,
        payload: Payload,
        options: PublishOptions,
    ) -> (Content, Matching, Vec<TrackedCopy>) {
        let mut order = self.node.order.lock();
        let (content, matching) = self.number(&mut order, realm, topic, payload);
        let scope = Scope { grouped: true, ..Scope::default() };
        let copy = |(node, audience): &(Arc<Node>, Audience)| {
            let (delivery, outcome) = offer_tracked(node, audience, &content, options, &scope);
            (!delivery.has_no_recipients()).then_some((node.id, delivery, outcome))
        };
        let copies = matching.iter().filter_map(copy).collect();
        (content, matching, copies)
    }

    /// Numbers the next message and looks up its subscribers.
    fn number(&self, order: &mut u64, realm: &Realm, topic: &Name, payload: Payload) -> (Content, Matching) {
        *order += 1;
        let realm = realm.clone();
        let topic = topic.clone();
        let publisher = self.node.id;
        let epoch = 1;
        let sequence = *order;
        let content = Content {
            realm,
            topic,
            payload,
            publisher,
            epoch,
            sequence,
            retained_as: 0,
            outbox_position: bytes::Bytes::new(),
            published_at: None,
            time: None,
        };
        let nodes: Vec<Arc<Node>> = self.network.nodes.read().values().cloned().collect();
        let matching = |node: Arc<Node>| {
            let audience = Audience::of(&node.local, &content);
            (node, audience)
        };
        let matching = nodes.into_iter().map(matching).collect();
        (content, matching)
    }

    fn dispatch(
        &self,
        realm: &Realm,
        topic: &Name,
        payload: Payload,
        may_wait: bool,
    ) -> (Published, Vec<(NodeId, Delivery)>) {
        let mut order = self.node.order.lock();
        let (content, matching) = self.number(&mut order, realm, topic, payload);
        let mut published = Published::default();
        let mut deliveries = Vec::new();
        let first = |(group, members): (Group, Vec<Arc<Node>>)| (group, members[0].id);
        let picked: BTreeMap<Group, NodeId> =
            members(&matching, &content).into_iter().map(first).collect_tree();
        for (node, audience) in &matching {
            let groups =
                picked.iter().filter(|(_, member)| **member == node.id).map(|(group, _)| group.clone());
            let scope = Scope { grouped: true, groups: groups.collect(), ..Scope::default() };
            let content = &content;
            let scope = &scope;
            let offering = Offering { content, scope, may_wait, tracker: None, to_wake: None };
            let delivery = node.dedup.offer(audience, offering);
            published.groups += delivery.groups;
            if !delivery.has_no_recipients() {
                published.peers += usize::from(node.id != self.node.id);
                deliveries.push((node.id, delivery));
            }
        }
        (published, deliveries)
    }
}

/// Returns the candidate nodes of each matching queue group, in the order to try them.
fn members(matching: &Matching, content: &Content) -> BTreeMap<Group, Vec<Arc<Node>>> {
    let mut members: BTreeMap<Group, Vec<Arc<Node>>> = BTreeMap::new();
    for (node, audience) in matching {
        for group in audience.groups(&content.payload) {
            members.entry(group.clone()).or_default().push(node.clone());
        }
    }
    for (group, nodes) in &mut members {
        if let Some(id) = content.payload.headers.id() {
            let id = IdKey::new(content, id, Some(group));
            nodes.sort_by_key(|node| id.distance(&node.id));
        } else {
            let turn = content.sequence % nodes.len() as u64;
            nodes.rotate_left(turn as usize);
        }
    }
    members
}

/// Tries a group's nodes in turn, giving each an equal share of the remaining time.
async fn serve(
    group: &Group,
    members: &[Arc<Node>],
    content: &Content,
    options: PublishOptions,
    deadline: Instant,
) -> Option<NodeId> {
    let scope = Scope::handed_over(group.clone());
    for (asked, node) in members.iter().enumerate() {
        let left = deadline.saturating_duration_since(Instant::now());
        let until = Instant::now() + left / (members.len() - asked) as u32;
        let audience = Audience::of(&node.local, content);
        let (delivery, outcome) = offer_tracked(node, &audience, content, options, &scope);
        delivery.settle(deadline_in(options.wait).min(until)).await;
        if let Ok(Ok(Outcome::Taken)) = tokio::time::timeout_at(until, outcome).await {
            return Some(node.id);
        }
    }
    None
}

fn offer_tracked(
    node: &Node,
    audience: &Audience,
    content: &Content,
    options: PublishOptions,
    scope: &Scope,
) -> (Delivery, oneshot::Receiver<Outcome>) {
    let (tracker, outcome) = Tracker::with_outcome();
    let may_wait = !options.wait.is_zero();
    let offering = Offering { content, scope, may_wait, tracker: Some(tracker), to_wake: None };
    (node.dedup.offer(audience, offering), outcome)
}

impl SubscriptionOwner for Node {
    fn leave(&self, subscriber: &Subscriber) {
        self.local.remove(subscriber);
    }

    fn left<'a>(&'a self, _subscriber: &'a Subscriber) -> Withdrawal<'a> {
        Box::pin(async { Ok(()) })
    }
}
