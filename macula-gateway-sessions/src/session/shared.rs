//! Passes the QoS 1 messages of a shared subscription from an offline or ended member to the others.
//!
//! The messages travel through the mesh queue group, so a member on any node can take them. An offline member keeps
//! each message until another one has acknowledged it. QoS 2 messages stay with their member (MQTT 5, section 4.8.2).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use macula::Publish;
use macula::pubsub::Group;
use macula_gateway_clients::message::{CONNECTED_ONLY, QOS_HEADER, Routed};
use macula_gateway_clients::namespace::Namespace;
use macula_proto::erase::boxed;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::Promise;
use super::host::Host;
use super::state::{Session, SessionState};
use crate::delivery::{Delivery, SessionName};
use crate::router::redeliver;

/// Interval between offers that no member has taken.
const OFFER_INTERVAL: Duration = Duration::from_secs(2);

/// How long a client may be offline before its messages are offered to the other members.
const RECONNECT_GRACE_PERIOD: Duration = Duration::from_secs(2);

/// How long one offer waits for the members.
const OFFER_TIMEOUT: Duration = Duration::from_secs(10);

/// How long the messages of an ended persistent session are offered. It covers a session that expires at startup,
/// before the node has found its peers.
const ENDED_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum number of one group's messages that are offered concurrently.
const BATCH_MAX: usize = 64;

/// Number of rounds after which a whole batch is offered. The rounds in between begin with only the oldest message,
/// which the members may be declining for a reason of its own.
const PROBES_MAX: u32 = 30;

/// The members that may take an offered message.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Eligible {
    Connected,
    All,
}

/// Messages of shared subscriptions that a session will not deliver.
pub(super) struct Undelivered {
    name: SessionName,
    promise: Promise,
    by_group: BTreeMap<Group, Vec<Delivery>>,
    /// Number of messages that cannot be passed on, because they have QoS 2 or their group is unknown.
    lost: usize,
}

/// The concurrent offers of a batch of messages.
struct Offers(JoinSet<Option<usize>>);

impl Offers {
    /// Returns the index of the next message that a member acknowledges, or `None` once all offers have ended.
    async fn next_taken(&mut self) -> Option<usize> {
        loop {
            if let Ok(Some(index)) = self.0.join_next().await? {
                return Some(index);
            }
        }
    }
}

impl Host {
    /// Offers the messages of offline members to the connected ones until the node stops.
    pub(super) async fn relieve_offline_members(self: Arc<Self>) {
        let closed = self.node().closed();
        let mut round = 0_u32;
        while closed.run_until_cancelled(sleep(OFFER_INTERVAL)).await.is_some() {
            round = round.wrapping_add(1);
            let count = if round.is_multiple_of(PROBES_MAX) { BATCH_MAX } else { 1 };
            let mut tasks = JoinSet::new();
            for (group, members) in self.offline_members() {
                tasks.spawn(boxed(self.clone().relieve(group, members, count)));
            }
            while tasks.join_next().await.is_some() {}
        }
    }

    /// Returns the offline members of each group that have queued messages.
    fn offline_members(&self) -> BTreeMap<Group, Vec<Arc<Session>>> {
        let mut members: BTreeMap<Group, Vec<Arc<Session>>> = BTreeMap::new();
        for session in self.to_review() {
            let state = session.state.lock();
            if state.is_absent() && state.queue.len() > 0 && state.subscriptions.has_groups() {
                for group in state.subscriptions.waiting_groups(&state.queue) {
                    members.entry(group).or_default().push(session.clone());
                }
            }
        }
        members
    }

    /// Offers the messages of `members` until none is taken. The first offer has `count` messages.
    async fn relieve(self: Arc<Self>, group: Group, members: Vec<Arc<Session>>, mut count: usize) {
        for session in members {
            let offers = session.state.lock().pending.offers.get_or_insert_default().clone();
            loop {
                let _offering = offers.read().await;
                let batch = session.state.lock().waiting_for(&group, count);
                if batch.is_empty() {
                    break;
                }
                let mut pending = self.offer(&group, &batch, Eligible::Connected);
                let mut has_passed = false;
                // Each message leaves at once, since the client may return while others are still being offered.
                while let Some(index) = pending.next_taken().await {
                    has_passed |= session.state.lock().remove_passed(batch[index].message.key());
                }
                if !has_passed {
                    return;
                }
                count = BATCH_MAX;
            }
        }
    }

    /// Passes messages to other members, preferring local ones. Counts and logs those that no member takes.
    ///
    /// No session may be locked, because a group locks its members.
    pub(super) fn pass_on(self: &Arc<Self>, mut undelivered: Undelivered) {
        undelivered.by_group.retain(|_, deliveries| {
            deliveries.retain(|delivery| !redeliver(delivery));
            !deliveries.is_empty()
        });
        let Undelivered { name, promise, by_group, lost } = undelivered;
        // Such a session has not acknowledged the messages, so their publishers try the other nodes.
        if promise == Promise::Confirmed {
            return;
        }
        self.report_undelivered(&name, lost);
        let within = if promise == Promise::Written { ENDED_TIMEOUT } else { Duration::ZERO };
        for (group, deliveries) in by_group {
            self.runtime().spawn(boxed(self.clone().pass_to_mesh(name.clone(), group, deliveries, within)));
        }
    }

    async fn pass_to_mesh(
        self: Arc<Self>,
        name: SessionName,
        group: Group,
        mut left: Vec<Delivery>,
        within: Duration,
    ) {
        let closed = self.node().closed();
        let mut deadline = Instant::now() + within;
        while !left.is_empty() {
            let count = left.len().min(BATCH_MAX);
            let mut pending = self.offer(&group, &left[..count], Eligible::All);
            let mut taken = BTreeSet::new();
            while let Some(index) = pending.next_taken().await {
                taken.insert(index);
            }
            for index in taken.iter().rev() {
                left.remove(*index);
            }
            if !taken.is_empty() {
                deadline = Instant::now() + within;
                continue;
            }
            if Instant::now() >= deadline {
                break;
            }
            let is_closed = closed.run_until_cancelled(sleep(OFFER_INTERVAL)).await.is_none();
            // A client that has started clean must not get its old messages back.
            if is_closed || self.known(&name).is_some() {
                break;
            }
        }
        self.report_undelivered(&name, left.len());
    }

    /// Starts offering messages to a group.
    fn offer(&self, group: &Group, batch: &[Delivery], eligible: Eligible) -> Offers {
        let mut offers = JoinSet::new();
        for (index, delivery) in batch.iter().enumerate() {
            let namespace = &self.router().namespace;
            let Some(message) = outgoing(namespace, &delivery.message, eligible) else { continue };
            let operator = self.node().operator();
            let offer = operator.proxy().publish_to_group(
                message.retained(delivery.retain),
                namespace.mesh_group(group),
                OFFER_TIMEOUT,
            );
            offers.spawn(boxed(async move { matches!(offer.await, Ok(true)).then_some(index) }));
        }
        Offers(offers)
    }

    fn report_undelivered(&self, name: &SessionName, messages: usize) {
        if messages > 0 {
            tracing::warn!(
                user = %name.user.escape_debug(), client = %name.id.escape_debug(), messages,
                "dropped messages of a shared subscription that could not be passed to another member"
            );
            self.count_dropped(messages as u64);
        }
    }
}

fn outgoing(namespace: &Namespace, message: &Routed, eligible: Eligible) -> Option<Publish> {
    let mut payload = message.payload_to_pass_on();
    let topic = namespace.export(message.topic.clone(), &mut payload).ok()?;
    if eligible == Eligible::Connected {
        payload = payload.header(QOS_HEADER, CONNECTED_ONLY);
    }
    // An id lets a node recognize a message whose acknowledgement was lost.
    Some(Publish::to(topic, payload.or_id(&format!("passed-{:x}", message.key()))))
}

impl Session {
    /// Returns whether the queue has room for a payload of `bytes`.
    pub fn has_room(&self, bytes: usize) -> bool {
        self.state.lock().queue.has_room(bytes)
    }

    pub(crate) fn is_connected(&self) -> bool {
        self.state.lock().presence.is_connected()
    }

    /// Waits until the offers in progress have completed, and the accepted messages have left the queue.
    pub(super) async fn offers_settled(&self) {
        let offers = self.state.lock().pending.offers.clone();
        if let Some(offers) = offers {
            drop(offers.write().await);
        }
    }
}

impl SessionState {
    /// Returns the shared subscriptions' messages that the client has not acknowledged.
    pub(super) fn unconfirmed_shared(&self) -> Undelivered {
        let unconfirmed = self.queue.to_confirm().filter(|(_, is_received)| !is_received);
        self.undelivered(unconfirmed.map(|(delivery, _)| delivery))
    }

    /// Selects the shared subscriptions' messages from `deliveries`. A replica leaves them to the owner.
    pub(super) fn undelivered<'a>(&self, deliveries: impl Iterator<Item = &'a Delivery>) -> Undelivered {
        let mut by_group: BTreeMap<Group, Vec<Delivery>> = BTreeMap::new();
        let mut lost = 0;
        let is_owner = self.ownership.follows().is_none();
        for delivery in deliveries.filter(|delivery| is_owner && delivery.number > 0) {
            match self.subscriptions.group_to_pass_to(delivery) {
                Some(group) => by_group.entry(group).or_default().push(delivery.clone()),
                None => lost += usize::from(self.subscriptions.may_be_shared(&delivery.message)),
            }
        }
        Undelivered { name: self.name.clone(), promise: self.promise, by_group, lost }
    }

    /// Returns whether this gateway owns the session, and its client has been offline for a while.
    fn is_absent(&self) -> bool {
        self.presence.is_offline()
            && self.is_persistent()
            && self.ownership.is_owner()
            && self.presence.elapsed() >= RECONNECT_GRACE_PERIOD
    }

    /// Returns the oldest `count` messages to offer to `group`.
    fn waiting_for(&self, group: &Group, count: usize) -> Vec<Delivery> {
        if !self.is_absent() {
            return Vec::new();
        }
        let deliveries = self.queue.to_confirm().map(|(delivery, _)| delivery);
        let waiting = deliveries
            .filter(|delivery| self.subscriptions.group_to_pass_to(delivery).as_ref() == Some(group));
        waiting.take(count).cloned().collect()
    }

    /// Removes a message that another member has taken, and returns whether it did. A client that has returned in the
    /// meantime keeps the message, because it may be in flight.
    fn remove_passed(&mut self, key: u64) -> bool {
        if !self.is_absent() && self.ownership.follows().is_none() {
            return false;
        }
        self.queue.take_message(key).inspect(|delivery| self.abandon(delivery)).is_some()
    }
}
