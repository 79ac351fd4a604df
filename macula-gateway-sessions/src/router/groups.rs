//! Shared subscriptions, in which each message goes to one member across all nodes.
//!
//! A mesh queue group selects the node. This module then selects a local session, preferring those that are
//! connected and have queue capacity. If a group has a persistent member, publishers retry the messages that no node
//! acknowledges; see `session/inbox.rs`. `session/shared.rs` passes on the messages of offline and ended members.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Weak};

use macula::pubsub::durable::DurableError;
use macula::pubsub::{self, Pattern, SubscribeOptions};
use macula::{Message, Name, Node};
use macula_gateway_clients::hash::hash;
use macula_gateway_clients::message::{Routed, Share, is_for_connected};
use macula_gateway_clients::namespace::Namespace;
use macula_proto::erase::boxed;
use parking_lot::Mutex;
use tokio::sync::OnceCell;
use tokio_util::task::AbortOnDropHandle;

use super::Recipient;
use super::Subscriber;
use super::audience::is_hidden;
use super::unreadable::Offers;
use crate::delivery::{Delivery, Incoming, SessionId, Subscription, mesh_group};

/// Space for queue groups in the node's list of durable subscriptions, which must also hold the patterns.
pub(crate) const GROUPS_BYTES_MAX: usize = 900 * 1024;

/// A share name and a pattern. Groups with the same name but different patterns are independent.
type Key = (Arc<str>, Pattern);

/// The shared subscriptions of this node's sessions.
pub(super) struct Groups {
    node: Node,
    groups: Mutex<Registry>,
    /// Total size of all [reservations](Reservation).
    reserved_bytes: Arc<AtomicUsize>,
}

#[derive(Default)]
struct Registry {
    by_key: BTreeMap<Key, Weak<Group>>,
    /// Number of groups that had members when the others were last removed.
    live: usize,
}

#[derive(Default)]
pub(crate) struct Group {
    /// Hash of the group's name and pattern.
    key: u64,
    members: Mutex<Members>,
    reservation: Mutex<Weak<Reservation>>,
    /// The tasks that distribute the messages of the mesh subscriptions.
    tasks: OnceCell<Vec<AbortOnDropHandle<()>>>,
}

#[derive(Default)]
struct Members {
    /// Members with their subscription number, which changes when a session resubscribes.
    recipients: BTreeMap<SessionId, (u64, Recipient)>,
    last_number: u64,
    /// The recipient of the previous message, for round-robin selection.
    last: Option<SessionId>,
}

/// A session's membership of a group. Dropping it leaves the group.
pub(crate) struct Membership {
    group: Arc<Group>,
    session: SessionId,
    number: u64,
    _reservation: Option<Arc<Reservation>>,
}

/// A group's space in the announcement from which publishers learn to store its messages. Its persistent members
/// share it.
struct Reservation {
    bytes: usize,
    total: Arc<AtomicUsize>,
}

impl Groups {
    pub(super) fn new(node: Node) -> Self {
        Self { node, groups: Mutex::default(), reserved_bytes: Arc::default() }
    }

    pub(super) async fn join(
        &self,
        name: &Arc<str>,
        session: &Arc<dyn Subscriber>,
        subscription: &Subscription,
    ) -> Result<Membership, macula::Error> {
        let group = self.group((name.clone(), subscription.pattern.clone()));
        let reservation = self.reserve(&group, &**session, subscription)?;
        let number = group.members.lock().add(Recipient::new(session.clone(), subscription));
        let membership =
            Membership { group: group.clone(), session: session.id(), number, _reservation: reservation };
        let begin = || async {
            let mesh_group: pubsub::Group = mesh_group(name, &subscription.pattern).parse()?;
            let namespace = Namespace::of(&self.node);
            let options = SubscribeOptions {
                group: Some(namespace.mesh_group(&mesh_group)),
                ..SubscribeOptions::default()
            };
            let subscribe = |pattern: Pattern| {
                self.node.operator().subscribe_partly(self.node.realm(), pattern.as_str(), options.clone())
            };
            let subscriptions = namespace.for_each_pattern(&subscription.pattern, subscribe).await?;
            let share = Arc::new(Share { mesh_group, local: Arc::<Group>::downgrade(&group) });
            let spawn = |messages| {
                let serving = serve(self.node.clone(), share.clone(), subscription.pattern.clone(), messages);
                AbortOnDropHandle::new(tokio::spawn(boxed(serving)))
            };
            Ok::<_, macula::Error>(subscriptions.into_iter().map(spawn).collect())
        };
        group.tasks.get_or_try_init(begin).await?;
        Ok(membership)
    }

    /// Reserves space for a persistent member. Fails if there is none, unless the subscription was granted before a
    /// restart or on another gateway.
    fn reserve(
        &self,
        group: &Group,
        session: &dyn Subscriber,
        subscription: &Subscription,
    ) -> Result<Option<Arc<Reservation>>, DurableError> {
        let is_stored = self.node.operator().is_outbox_persistent();
        let Some(bytes) = session.announced_bytes(subscription).filter(|_| is_stored) else {
            return Ok(None);
        };
        let was_granted = session.has_durable_group(subscription);
        let mut shared = group.reservation.lock();
        if let Some(reservation) = shared.upgrade() {
            return Ok(Some(reservation));
        }
        let total = self.reserved_bytes.fetch_add(bytes, Relaxed) + bytes;
        let reservation = Arc::new(Reservation { bytes, total: self.reserved_bytes.clone() });
        if total > GROUPS_BYTES_MAX && !was_granted {
            return Err(DurableError::TooManySubscriptions);
        }
        *shared = Arc::downgrade(&reservation);
        Ok(Some(reservation))
    }

    fn group(&self, key: Key) -> Arc<Group> {
        let mut groups = self.groups.lock();
        // Pruning only when the table has doubled keeps the amortized cost per group constant.
        if groups.by_key.len() > 2 * groups.live {
            groups.by_key.retain(|_, group| group.strong_count() > 0);
            groups.live = groups.by_key.len();
        }
        if let Some(known) = groups.by_key.get(&key).and_then(Weak::upgrade) {
            return known;
        }
        let (name, pattern) = &key;
        let new = Arc::new(Group { key: group_key(name, pattern), ..Group::default() });
        groups.by_key.insert(key, Arc::downgrade(&new));
        new
    }
}

/// Returns the hash that distinguishes a shared subscription's copies of messages.
pub(crate) fn group_key(name: &str, pattern: &Pattern) -> u64 {
    hash(&[name.as_bytes(), &[0], pattern.as_str().as_bytes()])
}

async fn serve(node: Node, share: Arc<Share>, pattern: Pattern, mut subscription: macula::Subscription) {
    let namespace = Namespace::of(&node);
    let offers = Offers::new(node, share.mesh_group.clone());
    while let Some(mut message) = subscription.recv().await {
        let is_unwanted = namespace.matches_only_prefixed(&pattern, &message.topic);
        namespace.localize(&mut message);
        if is_unwanted || is_hidden(&message.topic, &pattern) {
            continue;
        }
        let Some(group) = local_group(&share) else { return message.decline() };
        let mut members = group.members.lock();
        if members.is_hidden_from_all(&message.topic) {
            drop(members);
            offers.pass_on(message);
        } else {
            members.give(&message, group.key, &share);
        }
    }
}

fn local_group(share: &Share) -> Option<Arc<Group>> {
    share.local.upgrade()?.downcast().ok()
}

/// Redelivers an unacknowledged message to another local member. Returns `false` if none has room for it.
pub(crate) fn redeliver(delivery: &Delivery) -> bool {
    let Delivery { message, retain, .. } = delivery;
    let Some(group) = message.share.as_deref().and_then(local_group) else { return false };
    let mut members = group.members.lock();
    let bytes = message.payload.bytes.len();
    let Some(recipient) = members.choose(&message.topic).filter(|it| it.session.has_room(bytes)) else {
        return false;
    };
    recipient.session.inherit(Incoming {
        message: message.clone(),
        qos: recipient.qos_of(delivery.qos),
        retain: *retain,
        identifiers: recipient.identifiers(),
    });
    true
}

impl Members {
    fn add(&mut self, recipient: Recipient) -> u64 {
        self.last_number += 1;
        self.recipients.insert(recipient.session.id(), (self.last_number, recipient));
        self.last_number
    }

    /// Returns whether there are members, and the policy lets none of them read `topic`.
    fn is_hidden_from_all(&self, topic: &Name) -> bool {
        !self.recipients.is_empty()
            && !self.recipients.values().any(|(_, recipient)| recipient.session.may_read(topic))
    }

    /// Selects the least loaded member that may read `topic`, breaking ties round-robin.
    fn choose(&mut self, topic: &Name) -> Option<&Recipient> {
        let after = |id: &SessionId| self.last.is_some_and(|last| *id <= last);
        let readers = self.recipients.iter().filter(|(_, (_, recipient))| recipient.session.may_read(topic));
        let best = readers.min_by_key(|(id, (_, recipient))| (recipient.session.load(), after(id)));
        let (id, (_, recipient)) = best?;
        self.last = Some(*id);
        Some(recipient)
    }

    fn give(&mut self, message: &Message, key: u64, share: &Arc<Share>) {
        let is_eligible = |recipient: &&Recipient| {
            let session = &recipient.session;
            !is_for_connected(message) || (session.is_connected() && session.has_room(message.payload.len()))
        };
        let Some(recipient) = self.choose(&message.topic).filter(is_eligible) else {
            // Let another node take the message.
            return message.clone().decline();
        };
        let (routed, qos) = Routed::received(message);
        let mut routed = routed.shared(key);
        routed.share = Some(share.clone());
        recipient.session.push(recipient, recipient.incoming(&Arc::new(routed), qos, message), message);
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes, Relaxed);
    }
}

impl Drop for Membership {
    fn drop(&mut self) {
        let mut members = self.group.members.lock();
        if members.recipients.get(&self.session).is_some_and(|(number, _)| *number == self.number) {
            members.recipients.remove(&self.session);
        }
    }
}
