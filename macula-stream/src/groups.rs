//! Backlogs for queue groups that have persistent members.
//!
//! ```text
//!   publish ──▶ any member ──✗──▶ the group's backlog on the publisher ──▶ any member, retried until one acknowledges
//! ```
//!
//! A backlog belongs to the group and not to a proxy, so the first member that becomes reachable gets its messages.
//! It is created for the first undelivered message, and removed when it has been empty for a while. A local-first
//! message for a group outside the node's scope always takes this way, because its publisher cannot wait for a member.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use macula_proto::erase::boxed;
use macula_proto::{Gate, Name, NodeId, PublicationTime, Realm, wire};
use macula_pubsub::{Group, Message, Payload, Sequence, SubscribeOptions, Turn};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use crate::context::DeliveryContext;
use crate::drop_reason::DropReason;
use crate::names::backlog_name;
use crate::store::{Destination, Ledger, Reader, ReaderId, Refusal};
use crate::{Delivery, DurableError, DurableSubscription, OutboxPosition, Outgoing, expiry};

/// Number and total payload size of one group's messages that are delivered concurrently.
const WINDOW_MESSAGES: usize = 64;
const WINDOW_BYTES: usize = 1024 * 1024;

/// Delay after an attempt in which no member took a message.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Number of failed attempts after which the whole window is tried again. The attempts in between send only the
/// oldest message, which the members may be declining for a reason of its own.
const PROBES_MAX: u32 = 30;

/// Time after which a backlog is removed if it is empty, or if no proxy announces its group. It covers the
/// moment in which a session moves between proxies.
const UNUSED_TIMEOUT: Duration = Duration::from_secs(30);

/// The same for a group that its proxy no longer announces when it returns from an absence. It may have been restored from a
/// backup that predates the members.
const FORGOTTEN_TIMEOUT: Duration = Duration::from_hours(24);

/// A stored message that a queue group has yet to take.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct GroupMessage {
    /// The group that needs the message.
    pub group: Group,
    /// The realm in which it was published.
    pub realm: Realm,
    /// The topic on which it was published.
    pub topic: Name,
    /// The payload. It has an [id](Payload::id) that is the same in every attempt, unless no further header fits.
    pub payload: Payload,
    /// The time of publication.
    pub time: Option<PublicationTime>,
    /// Whether it was published as the topic's retained value.
    pub is_retained: bool,
    /// Its position among the messages that are delivered concurrently.
    pub turn: Turn,
}

/// The backlogs of groups.
pub(crate) struct GroupBacklogs {
    context: Arc<DeliveryContext>,
    /// Must be locked after the ledger. May list readers that an operator has deleted.
    readers: Mutex<BTreeMap<(Realm, Group), ReaderId>>,
    added: Notify,
}

/// Delivers the backlog of one group.
struct Redelivery {
    context: Arc<DeliveryContext>,
    reader: ReaderId,
    realm: Realm,
    group: Group,
    /// Messages that have been read but not taken by a member, oldest first.
    window: VecDeque<Fetched>,
}

/// A message in the window of a [`Redelivery`].
struct Fetched {
    message: Message,
    at: Instant,
}

impl GroupBacklogs {
    pub(crate) fn load(context: Arc<DeliveryContext>) -> Self {
        let mut readers = BTreeMap::new();
        for (id, reader) in context.store.ledger().readers() {
            let Destination { realm, group, .. } = &reader.destination;
            if let (Ok(realm), Ok(group)) = (Realm::from_wire(realm), group.parse::<Group>()) {
                readers.insert((realm, group), id);
            }
        }
        Self { context, readers: Mutex::new(readers), added: Notify::new() }
    }

    fn find<'a>(&self, ledger: &'a Ledger, realm: &Realm, group: &Group) -> Option<(ReaderId, &'a Reader)> {
        let id = *self.readers.lock().get(&(realm.clone(), group.clone()))?;
        Some((id, ledger.reader(id).filter(|reader| is_for_group(reader))?))
    }

    /// Returns the existing backlogs, and forgets the others.
    fn list(&self, ledger: &Ledger) -> BTreeMap<(Realm, Group), ReaderId> {
        let mut readers = self.readers.lock();
        readers.retain(|_, id| ledger.reader(*id).is_some_and(is_for_group));
        readers.clone()
    }
}

/// Returns the id by which a node recognizes an entry's message if it arrives for a group again.
pub(crate) fn message_id(run: u64, index: u64) -> String {
    format!("outbox-{run:x}-{index:x}")
}

fn is_for_group(reader: &Reader) -> bool {
    !reader.destination.group.is_empty()
}

impl DeliveryContext {
    /// Returns the groups that match `topic`, each with a proxy whose announcement has not expired, preferably a remote
    /// one. With a `gate`, only authorised proxies count.
    pub(crate) fn persistent_groups(
        &self,
        realm: &Realm,
        topic: &Name,
        gate: Option<&dyn Gate>,
    ) -> BTreeMap<Group, NodeId> {
        let mut groups = BTreeMap::new();
        for (id, group) in self.matcher.groups(realm, topic, self.me, gate) {
            if let Some(reader) = self.store.ledger().reader(id).filter(|reader| !reader.is_expired()) {
                let proxy = reader.destination.remote_owner().or_else(|| groups.get(&group).copied());
                groups.insert(group, proxy.unwrap_or(self.me));
            }
        }
        groups
    }

    /// Returns the groups that must get `message`, and have a persistent member at another node that `is_selected`.
    pub(crate) fn groups_at(
        &self,
        message: &Outgoing<'_>,
        is_selected: &dyn Fn(&NodeId) -> bool,
    ) -> Vec<Group> {
        let mut groups = Vec::new();
        if message.is_acknowledged {
            for (group, proxy) in self.persistent_groups(message.realm, message.topic, Some(&*self.gate)) {
                // Without a disk, the publisher would wait for a proxy that is down.
                let can_store = !self.is_volatile || self.liveness.is_present(&proxy);
                if proxy != self.me && can_store && is_selected(&proxy) {
                    groups.push(group);
                }
            }
        }
        groups
    }
}

impl GroupBacklogs {
    /// Returns the backlogs of the matching groups, and fails if one is full. Checking this before a message is sent keeps
    /// the other subscribers from getting it again with each of the publisher's retries.
    pub(crate) fn check(&self, realm: &Realm, topic: &Name) -> Result<Vec<ReaderId>, DurableError> {
        let mut backlogs = Vec::new();
        for group in self.context.persistent_groups(realm, topic, Some(&*self.context.gate)).keys() {
            let ledger = self.context.store.ledger();
            if let Some((id, _)) = self.find(&ledger, realm, group) {
                self.check_room(&ledger, id)?;
                backlogs.push(id);
            }
        }
        Ok(backlogs)
    }

    fn check_room(&self, ledger: &Ledger, id: ReaderId) -> Result<(), DurableError> {
        let Some(reader) = ledger.reader(id) else { return Ok(()) };
        let Some(refusal) = ledger.refusal(reader).filter(|it| *it != Refusal::Displaced) else {
            return Ok(());
        };
        self.context.metrics.refused.inc();
        Err(self.context.describe(ledger, refusal, reader))
    }

    /// Adds a message to the backlogs of `groups`. Returns the index of its entry, or `None` if there are no groups.
    pub(crate) fn append(
        &self,
        message: Outgoing<'_>,
        time: Option<PublicationTime>,
        groups: &[Group],
    ) -> Result<Option<u64>, DurableError> {
        let encoded = bytes::Bytes::from(message.encode(time, 0));
        let mut ledger = self.context.store.ledger();
        if self.context.store.is_closed() {
            return Err(DurableError::Closed);
        }
        let mut readers = BTreeSet::new();
        for group in groups {
            let id = self.find_or_create(&mut ledger, message.realm, group);
            self.check_room(&ledger, id)?;
            readers.insert(id);
        }
        if let Some(cause) = ledger.disk_refusal(encoded.len()) {
            return Err(DurableError::Storage(cause));
        }
        let now = self.context.message_clock.stamp(&mut ledger);
        let entry = ledger.publish(&Vec::from_iter(readers), encoded, None, now);
        for tag in entry.iter().flat_map(|entry| &entry.tags) {
            self.context.store.wake_reader(tag.reader);
        }
        drop(ledger);
        self.context.store.wake_writer();
        self.context.metrics.stored.inc_by(u64::from(entry.is_some()));
        Ok(entry.map(|entry| entry.index))
    }

    /// Returns the backlog of a group, and creates it if necessary.
    pub(crate) fn find_or_create(&self, ledger: &mut Ledger, realm: &Realm, group: &Group) -> ReaderId {
        if let Some((id, _)) = self.find(ledger, realm, group) {
            return id;
        }
        let definition = wire::DurableDefinition {
            name: backlog_name(group).map(|name| name.to_string()).unwrap_or_default(),
            // The policy applies to the proxies that announce the group, and not to this node.
            is_gateway: true,
            ..wire::DurableDefinition::default()
        };
        let id = ledger.add_reader(Destination {
            subscription: rand::random(),
            realm: realm.to_wire(),
            definition,
            expiry_secs: ledger.limits().expiry.as_secs().max(1),
            group: group.to_string(),
            ..Destination::default()
        });
        self.readers.lock().insert((realm.clone(), group.clone()), id);
        self.added.notify_one();
        id
    }

    /// Runs one task per backlog, so that an unreachable group does not delay the others. Never returns.
    pub(crate) async fn redeliver<D, F>(&self, deliver: D)
    where
        D: Fn(GroupMessage) -> F + Clone + Send + Sync + 'static,
        F: Future<Output = bool> + Send + 'static,
    {
        let mut tasks = JoinSet::new();
        let mut running = BTreeSet::new();
        loop {
            let backlogs = self.list(&self.context.store.ledger());
            for ((realm, group), reader) in backlogs {
                if running.insert(reader) {
                    let redelivery = Redelivery {
                        context: self.context.clone(),
                        reader,
                        realm,
                        group,
                        window: VecDeque::new(),
                    };
                    let deliver = deliver.clone();
                    tasks.spawn(boxed(async move {
                        if let Err(error) = redelivery.run(deliver).await {
                            tracing::debug!(%error, "cannot read the backlog of a queue group");
                            sleep(RETRY_DELAY).await;
                        }
                        reader
                    }));
                }
            }
            tokio::select! {
                () = self.added.notified() => {}
                Some(ended) = tasks.join_next() => match ended {
                    Ok(reader) => _ = running.remove(&reader),
                    // Let the caller's supervisor restart all tasks.
                    Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
                    Err(_) => {}
                },
            }
        }
    }
}

impl Redelivery {
    /// Delivers messages until the backlog is removed.
    async fn run<D, F>(mut self, deliver: D) -> Result<(), DurableError>
    where
        D: Fn(GroupMessage) -> F + Send + Sync,
        F: Future<Output = bool> + Send + 'static,
    {
        let mut subscription = self.attach().ok_or_else(|| DurableError::NotFound(self.group.to_string()))?;
        let mut failures = 0_u32;
        let mut last_needed = Instant::now();
        let mut last_absence = None;
        loop {
            let was_empty = self.window.is_empty();
            self.fill(&mut subscription, Instant::now()).await?;
            if was_empty {
                // The wait for a message must not shorten the time that its group has to return.
                last_needed = Instant::now();
            }
            if self.window.is_empty() {
                if self.remove_if(Reader::is_drained) {
                    return Ok(());
                }
                continue;
            }
            let count = if failures.is_multiple_of(PROBES_MAX) { self.window.len() } else { 1 };
            if self.attempt(count, &deliver).await {
                failures = 0;
                last_needed = Instant::now();
                continue;
            }
            let may_be_forgotten = last_absence.is_some_and(|at| last_needed < at + UNUSED_TIMEOUT);
            if let Some(proxy) = self.announcer() {
                last_needed = Instant::now();
                if proxy != self.context.me && !self.context.liveness.is_present(&proxy) {
                    last_absence = Some(last_needed);
                }
            } else if last_needed.elapsed()
                >= if may_be_forgotten { FORGOTTEN_TIMEOUT } else { UNUSED_TIMEOUT }
            {
                tracing::warn!(group = %self.group, "dropping the backlog of a queue group that has no persistent member");
                self.remove_if(|_| true);
                return Ok(());
            }
            failures = failures.wrapping_add(1);
            // A read from the disk starts again each time it is cancelled. Unless it is given time, the messages
            // behind one that the members decline never enter the window.
            let retry_at = Instant::now() + RETRY_DELAY;
            self.fill(&mut subscription, retry_at).await?;
            sleep_until(retry_at).await;
            if self.context.store.ledger().reader(self.reader).is_none() {
                return Ok(());
            }
        }
    }

    fn attach(&self) -> Option<DurableSubscription> {
        let options = SubscribeOptions::default().durable(backlog_name(&self.group)?.as_str()).ok()?;
        Some(DurableSubscription::attach(
            self.context.clone(),
            self.reader,
            &self.realm,
            "#".parse().ok()?,
            options.explicit_ack(),
        ))
    }

    /// Adds messages to the window until it is full or `deadline` has passed. Waits longer for the first one if it
    /// is empty.
    async fn fill(
        &mut self,
        subscription: &mut DurableSubscription,
        deadline: Instant,
    ) -> Result<(), DurableError> {
        let mut bytes: usize = self.window.iter().map(|it| it.message.payload.len()).sum();
        while self.window.len() < WINDOW_MESSAGES && bytes < WINDOW_BYTES {
            let until = if self.window.is_empty() { Instant::now() + UNUSED_TIMEOUT } else { deadline };
            let Ok(delivery) = timeout_at(until, subscription.recv()).await else { break };
            // The messages of a gap were counted and logged when they were dropped.
            if let Delivery::Message(message) = delivery? {
                bytes += message.payload.len();
                self.window.push_back(Fetched { message, at: Instant::now() });
            }
        }
        Ok(())
    }

    /// Offers the oldest `count` messages to the group, and returns whether it took any.
    async fn attempt<D, F>(&mut self, count: usize, deliver: &D) -> bool
    where
        D: Fn(GroupMessage) -> F + Sync,
        F: Future<Output = bool> + Send + 'static,
    {
        let mut attempts = JoinSet::new();
        let sequence = Arc::<Sequence>::default();
        for (index, fetched) in self.window.iter().take(count).enumerate() {
            let delivering = deliver(self.outgoing(fetched, sequence.turn(&fetched.message.topic)));
            attempts.spawn(boxed(async move { delivering.await.then_some(index) }));
        }
        let mut taken: Vec<usize> = attempts.join_all().await.into_iter().flatten().collect();
        taken.sort_unstable();
        for index in taken.iter().rev() {
            if let Some(Fetched { mut message, .. }) = self.window.remove(*index) {
                message.acknowledge();
            }
        }
        !taken.is_empty()
    }

    fn outgoing(&self, Fetched { message, at }: &Fetched, turn: Turn) -> GroupMessage {
        let mut payload = Payload {
            bytes: message.payload.clone(),
            content_type: message.content_type.clone(),
            headers: message.headers.clone(),
        };
        expiry::reduce(&mut payload.headers, &|| at.elapsed());
        // An id lets a node recognize a message whose acknowledgement was lost.
        if let Some(position) = OutboxPosition::of(message, &self.context.me) {
            payload = payload.or_id(&message_id(position.run, position.sequence));
        }
        GroupMessage {
            group: self.group.clone(),
            realm: self.realm.clone(),
            topic: message.topic.clone(),
            payload,
            time: message.time,
            is_retained: message.is_last_value(),
            turn,
        }
    }

    /// Returns a proxy that still announces the group. This ignores the policy, because a node that has just
    /// started may lack the proxies' certificates.
    fn announcer(&self) -> Option<NodeId> {
        self.window.iter().find_map(|Fetched { message, .. }| {
            self.context.persistent_groups(&self.realm, &message.topic, None).remove(&self.group)
        })
    }

    /// Removes the backlog if it meets `condition`, and returns whether it is gone.
    fn remove_if(&self, condition: impl FnOnce(&Reader) -> bool) -> bool {
        let mut ledger = self.context.store.ledger();
        let Some(reader) = ledger.reader(self.reader) else { return true };
        if !condition(reader) {
            return false;
        }
        ledger.remove_reader(self.reader, DropReason::Expired);
        self.context.store.wake_writer();
        true
    }
}
