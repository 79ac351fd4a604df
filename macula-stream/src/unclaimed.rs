//! Keeps the messages that publishers have stored for patterns which a subscription has lost with its disk.
//!
//! They wait in a local queue beside the subscription's own. A *claim* copies those that match its patterns into the
//! subscription. Several clients of a proxy may have had the same pattern, so a claim removes nothing: the queue is deleted a
//! day after all of it has been claimed, or when it expires.
//!
//! A proxy that has lost clients cannot tell for whom a message was stored, even if it matches. For a while, it therefore keeps
//! those too. They count as claimed, and have [`Origin::is_shared`] set.
//!
//! A board that replaces another [collects](collect) in this way until the queue expires. After the first day, only a pattern
//! that no client has used yet gets the messages, or a client that changes its identifier would repeat weeks of commands.
//!
//! The old board's sessions arrive before the collection begins. Their claims therefore also read the messages that the new board has
//! published so far, which still wait in its outbox for the old one.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU64};

use bytes::Bytes;
use macula_proto::{Name, Realm, wire};
use macula_pubsub::{Pattern, Trie};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Duration, Instant, sleep};

use crate::boundary::Side;
use crate::context::DeliveryContext;
use crate::interest::find_subscription;
use crate::message::Content;
use crate::names::{GATEWAY_SUBSCRIPTION, UNCLAIMED_PREFIX};
use crate::store::{Claims, Destination, Entry, Ledger, Origin, Position, Reader, ReaderId};
use crate::{DropReason, DurableError, OutboxPosition, unrouted};

/// Time for which further clients can claim the messages, once each has been claimed.
const GRACE_SECS: u64 = 24 * 60 * 60;

/// Time with peers for which a restored proxy also keeps the messages that match.
const COLLECTION_SECS: u64 = 60 * 60;

/// Number of granted patterns beyond which a collecting queue records only those that have matched a message.
const GRANTED_MAX: usize = 1_024;

/// Target size of each read from the queue.
const READ_BYTES: usize = 256 * 1024;

/// Delay before a claim is repeated after a disk error.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Time for which a claim waits for the proxy's subscription, which the first session creates.
const SUBSCRIPTION_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the queue for the unclaimed messages of a local subscription, and creates it if necessary.
pub(crate) fn queue_of(ledger: &mut Ledger, realm: &Realm, subscription: ReaderId) -> Option<ReaderId> {
    let Destination { definition, expiry_secs, .. } = &ledger.reader(subscription)?.destination;
    Some(queue_named(ledger, realm, format!("{UNCLAIMED_PREFIX}{}", definition.name), *expiry_secs))
}

fn queue_named(ledger: &mut Ledger, realm: &Realm, name: String, expiry_secs: u64) -> ReaderId {
    if let Some(queue) = find_subscription(ledger, realm, &name) {
        postpone_expiry(ledger, queue);
        return queue;
    }
    let destination = Destination {
        subscription: rand::random::<u64>().max(1),
        realm: realm.to_wire(),
        definition: wire::DurableDefinition { name, drops_oldest: Some(true), ..Default::default() },
        expiry_secs,
        is_unannounced: true,
        claims: Some(Claims::default()),
        ..Destination::default()
    };
    ledger.add_reader(destination)
}

/// Adds `messages` to the count of messages that the subscription has claimed from `queue`, and marks `patterns` as
/// fully claimed.
pub(crate) fn record_claim(ledger: &mut Ledger, queue: ReaderId, patterns: &[String], messages: u64) {
    let collection = ledger.reader(queue).and_then(Reader::collection);
    if messages > 0 || collection.is_some_and(|claims| claims.granted.len() < GRANTED_MAX) {
        postpone_expiry(ledger, queue);
        change_claims(ledger, queue, |claims| {
            claims.messages += messages;
            claims.granted.extend_from_slice(patterns);
            claims.granted.sort_unstable();
            claims.granted.dedup();
        });
    }
}

/// Makes the proxy keep all its messages until their queue expires, and announce a replaced board's `patterns`.
pub(crate) fn collect(ledger: &mut Ledger, realm: &Realm, proxy: ReaderId, patterns: Vec<String>) {
    if let Some(queue) = queue_of(ledger, realm, proxy) {
        change_claims(ledger, queue, |claims| claims.collected = patterns);
        ledger.request_sync();
    }
}

/// Returns the patterns for which the proxy [collects](collect).
pub(crate) fn collected_patterns<'a>(ledger: &'a Ledger, realm: &Realm) -> &'a [String] {
    collection(ledger, realm).map_or(&[], |(_, claims)| &claims.collected)
}

fn collection<'a>(ledger: &'a Ledger, realm: &Realm) -> Option<(ReaderId, &'a Claims)> {
    let queue = find_subscription(ledger, realm, &format!("{UNCLAIMED_PREFIX}{GATEWAY_SUBSCRIPTION}"))?;
    Some((queue, ledger.reader(queue)?.collection()?))
}

/// Restarts a queue's idle time, unless that measures the duration of a collection.
fn postpone_expiry(ledger: &mut Ledger, queue: ReaderId) {
    if ledger.reader(queue).and_then(Reader::collection).is_none() {
        ledger.set_idle(queue, 0);
    }
}

/// Returns whether a queue has room for messages that are kept only as a precaution.
pub(crate) fn has_spare_room(ledger: &Ledger, queue: ReaderId) -> bool {
    ledger.reader(queue).is_some_and(|it| {
        it.queued_bytes() < ledger.limits().bytes_max_for(&it.destination.definition) / 4
            && ledger.refusal(it).is_none()
    })
}

impl Reader {
    /// Returns the claims of a queue that [collects](collect).
    fn collection(&self) -> Option<&Claims> {
        self.destination.claims.as_ref().filter(|claims| !claims.collected.is_empty())
    }

    /// Returns the number of queued messages, without those that have been claimed.
    pub(crate) fn owed_messages(&self) -> u64 {
        let claimed = self.destination.claims.as_ref().map_or(0, |claims| claims.messages);
        self.queued_messages().saturating_sub(claimed)
    }
}

/// A queue from which a claim copies.
struct Source {
    position: Position,
    last_sequence: u64,
}

/// Serves the claims on the queues of all local subscriptions.
pub(crate) struct UnclaimedQueues {
    context: Arc<DeliveryContext>,
    has_claims: Notify,
    /// The time with peers for which the proxy still keeps all its messages.
    collection_secs: AtomicU64,
    /// Whether the proxy has received sessions from the board that it replaces.
    has_handover: AtomicBool,
    /// The patterns of the proxy's own clients, if the node has a scope.
    pub(crate) client_patterns: Mutex<Vec<Pattern>>,
}

impl UnclaimedQueues {
    pub(crate) fn new(context: Arc<DeliveryContext>) -> Self {
        Self {
            context,
            has_claims: Notify::new(),
            collection_secs: AtomicU64::new(0),
            has_handover: AtomicBool::new(false),
            client_patterns: Mutex::default(),
        }
    }

    /// Makes the proxy keep all its messages for [`COLLECTION_SECS`], because it may have clients that it does not know.
    pub(crate) fn keep_all_for_a_while(&self) {
        self.collection_secs.store(COLLECTION_SECS, Release);
    }

    /// Makes later claims include this node's own messages for the board that it replaces.
    pub(crate) fn begin_handover(&self, realm: &Realm) {
        let mut ledger = self.context.store.ledger();
        let expiry_secs = ledger.limits().expiry.as_secs().max(1);
        queue_named(&mut ledger, realm, format!("{UNCLAIMED_PREFIX}{GATEWAY_SUBSCRIPTION}"), expiry_secs);
        self.has_handover.store(true, Relaxed);
    }

    pub(crate) fn keeps_all(&self) -> bool {
        self.collection_secs.load(Relaxed) > 0
    }

    /// Records time that this node has spent with peers.
    pub(crate) fn age(&self, secs: u64) {
        let _ = self.collection_secs.try_update(Relaxed, Relaxed, |left| left.checked_sub(secs));
    }

    /// Counts the commands on `topics` for which a [collection](collect) had no room as lost, unless a client has subscribed to them.
    pub(crate) fn count_uncollected(&self, ledger: &mut Ledger, queue: ReaderId, topics: &[Name]) {
        let Some(claims) = ledger.reader(queue).and_then(Reader::collection).filter(|_| !topics.is_empty())
        else {
            return;
        };
        let is_awaited = self.awaited_commands(claims);
        let lost = topics.iter().filter(|topic| is_awaited(topic)).count();
        ledger.count_dropped(queue, lost as u64, DropReason::Full);
    }

    /// Returns whether the proxy also keeps the messages that match its patterns.
    pub(crate) fn is_collecting(&self, ledger: &Ledger, realm: &Realm) -> bool {
        self.keeps_all()
            || self.context.matcher.boundary.0.is_some() && !collected_patterns(ledger, realm).is_empty()
    }

    /// Returns a function that selects the imported topics to which no client has subscribed yet. A collection also has the site's
    /// own readings and reports, for which the old board may never have had a client.
    fn awaited_commands(&self, claims: &Claims) -> impl Fn(&Name) -> bool + use<> {
        let mut patterns = [claims.granted.as_slice(), &claims.requested].concat();
        patterns.extend(self.client_patterns.lock().iter().map(Pattern::to_string));
        let is_claimed = matcher(&patterns);
        let scope = self.context.matcher.boundary.0.clone();
        move |topic| !is_claimed(topic) && scope.as_ref().is_none_or(|it| it.may_enter(it.realm(), topic))
    }

    /// Counts the [collected](collect) commands to which no client has subscribed.
    pub(crate) async fn count_collected(&self, realm: &Realm) -> Result<u64, DurableError> {
        let (queue, is_awaited) = {
            let ledger = self.context.store.ledger();
            let Some((queue, claims)) = collection(&ledger, realm) else { return Ok(0) };
            (queue, self.awaited_commands(claims))
        };
        self.context.store.sync().await?;
        let mut position = Position::front(queue);
        // A backlog that was copied and then moved has arrived twice.
        let mut positions = HashSet::new();
        loop {
            let entries = self.context.store.read(&mut position, READ_BYTES).await?;
            if entries.is_empty() {
                return Ok(positions.len() as u64);
            }
            for entry in entries {
                if Content::decode(&entry.message).is_some_and(|content| is_awaited(&content.topic)) {
                    positions.insert(entry.origin.as_ref().map(|origin| (origin.run, origin.sequence)));
                }
            }
        }
    }

    pub(crate) async fn claims_granted(&self) {
        let is_requested =
            |it: &Reader| it.destination.claims.as_ref().is_some_and(|it| !it.requested.is_empty());
        // Each claim ends with a sync.
        let _ = self
            .context
            .store
            .wait_for(|ledger| ledger.readers().all(|(_, it)| !is_requested(it)).then_some(()))
            .await;
    }

    /// Requests the unclaimed messages of the local subscription `name` that match `patterns`, if it has any. Patterns that
    /// `are_new` to their client also get the messages that others have claimed.
    pub(crate) fn claim(&self, realm: &Realm, name: &str, patterns: &[Pattern], are_new: bool) {
        let mut ledger = self.context.store.ledger();
        if let Some(queue) = find_subscription(&ledger, realm, &format!("{UNCLAIMED_PREFIX}{name}")) {
            let is_owed = ledger.reader(queue).is_some_and(|reader| reader.owed_messages() > 0);
            let is_late = ledger
                .reader(queue)
                .is_some_and(|it| it.collection().is_some() && it.progress.idle_secs >= GRACE_SECS);
            let mut patterns: Vec<String> = patterns.iter().map(Pattern::to_string).collect();
            if !are_new && !is_owed {
                return record_claim(&mut ledger, queue, &patterns, 0);
            }
            change_claims(&mut ledger, queue, |Claims { requested, granted, .. }| {
                patterns.retain(|it| are_new && !is_late || !granted.contains(it));
                requested.append(&mut patterns);
            });
            self.has_claims.notify_one();
        }
    }

    /// Carries out the claims. Never returns.
    pub(crate) async fn serve_claims(&self) {
        loop {
            let next = self.context.store.ledger().readers().find_map(|(id, Reader { destination, .. })| {
                let is_requested = !destination.claims.as_ref()?.requested.is_empty();
                is_requested.then(|| (id, destination.clone()))
            });
            let Some((queue, destination)) = next else {
                self.has_claims.notified().await;
                continue;
            };
            if let Err(error) = self.grant(queue, destination).await {
                tracing::warn!(%error, "could not deliver unclaimed messages; retrying");
                sleep(RETRY_DELAY).await;
            }
        }
    }

    /// Copies the requested messages of a queue into its subscription.
    async fn grant(&self, queue: ReaderId, destination: Destination) -> Result<(), DurableError> {
        let Claims { requested, granted, .. } = destination.claims.unwrap_or_default();
        let is_requested = matcher(&requested);
        let is_granted = matcher(&granted);
        let realm = Realm::from_wire(&destination.realm).unwrap_or_default();
        let name = destination.definition.name.strip_prefix(UNCLAIMED_PREFIX).unwrap_or_default();
        let has_handover = name == GATEWAY_SUBSCRIPTION && self.has_handover.load(Relaxed);
        let subscription = self.await_subscription(&realm, name, has_handover).await;
        let mut sources = vec![Source { position: Position::front(queue), last_sequence: u64::MAX }];
        if has_handover {
            sources.extend(self.own_sources());
        }
        // Only the entries that are on disk can be read.
        self.context.store.sync().await?;
        let mut messages = 0;
        while let Some(subscription) = subscription {
            let entries = self.read_oldest(&mut sources).await?;
            if entries.is_empty() {
                break;
            }
            for entry in entries {
                if let Some(content) = Content::decode(&entry.message).filter(|it| is_requested(&it.topic)) {
                    let is_owed = entry.origin.as_ref().is_some_and(|origin| !origin.is_shared);
                    let is_first = is_owed && !is_granted(&content.topic);
                    self.copy_entry(&entry, subscription, is_first).await?;
                    messages += u64::from(is_first);
                }
            }
        }
        let mut ledger = self.context.store.ledger();
        record_claim(&mut ledger, queue, &requested, messages);
        change_claims(&mut ledger, queue, |claims| _ = claims.requested.drain(..requested.len()));
        ledger.request_sync();
        self.context.store.wake_writer();
        Ok(())
    }

    async fn await_subscription(&self, realm: &Realm, name: &str, is_expected: bool) -> Option<ReaderId> {
        let begun = Instant::now();
        loop {
            let subscription = find_subscription(&self.context.store.ledger(), realm, name);
            if subscription.is_some() || !is_expected || begun.elapsed() >= SUBSCRIPTION_TIMEOUT {
                return subscription;
            }
            sleep(SUBSCRIPTION_TIMEOUT / 100).await;
        }
    }

    /// Returns the backlogs of the boards that this one has never met, followed by the messages that have yet to enter them.
    fn own_sources(&self) -> Vec<Source> {
        let boundary = &self.context.matcher.boundary;
        let Some(scope) = &boundary.0 else { return Vec::new() };
        let ledger = self.context.store.ledger();
        let is_predecessor = |it: &Destination| {
            boundary.is_claimed_by(&it.definition) && it.remote_owner().is_some_and(|id| !scope.has_met(&id))
        };
        let backlogs = ledger.readers().filter(|(_, it)| is_predecessor(&it.destination));
        let queues = ledger.readers().filter(|(_, it)| unrouted::is_queue_for(it, Side::Scope));
        // Later messages reach the session directly.
        let last_sequence = ledger.readers().map(|(_, it)| it.tail.index).max().unwrap_or(0);
        backlogs
            .chain(queues)
            .map(|(id, _)| Source { position: Position::front(id), last_sequence })
            .collect()
    }

    /// Reads from the first source that has entries left. Entries move to earlier sources meanwhile, so those are read last.
    async fn read_oldest(&self, sources: &mut [Source]) -> Result<Vec<Arc<Entry>>, DurableError> {
        let mut oldest = None;
        for source in sources.iter_mut().rev() {
            let mut position = source.position;
            let mut entries = self.context.store.read(&mut position, READ_BYTES).await?;
            entries.retain(|entry| entry.sequence() <= source.last_sequence);
            if !entries.is_empty() {
                oldest = Some((source, position, entries));
            }
        }
        let Some((source, position, entries)) = oldest else { return Ok(Vec::new()) };
        source.position = position;
        Ok(entries)
    }

    /// Queues an entry for a subscription once that has room. Only a proxy, which detects duplicates, gets it a second time.
    async fn copy_entry(&self, entry: &Entry, to: ReaderId, is_first: bool) -> Result<(), DurableError> {
        let has_room = |ledger: &Ledger| {
            let refusal = ledger.reader(to).and_then(|it| ledger.refusal_of(it, entry.message.len()));
            (refusal.is_none() && !ledger.is_congested()).then_some(())
        };
        self.context.store.wait_for(has_room).await?;
        let mut ledger = self.context.store.ledger();
        if is_first || ledger.reader(to).is_some_and(|it| it.destination.definition.is_proxy()) {
            let own = || Origin {
                node: Bytes::copy_from_slice(self.context.me.as_bytes()),
                run: entry.run,
                sequence: entry.sequence(),
                ..Origin::default()
            };
            let origin = Origin {
                predecessor: Origin::INHERITED,
                ordinal: 0,
                is_shared: false,
                adoption: OutboxPosition::CLAIMED,
                ..entry.origin.clone().unwrap_or_else(own)
            };
            ledger.receive(to, origin, 0, entry.message.clone(), None, self.context.clock.unix());
            self.context.store.wake_writer();
        }
        Ok(())
    }

    /// Deletes the queues that are no longer needed or are about to expire, and counts only their unclaimed messages as lost.
    pub(crate) fn expire_unclaimed(&self, ledger: &mut Ledger) {
        let is_due = |reader: &Reader| {
            let idle_secs = reader.progress.idle_secs.saturating_add(1);
            idle_secs >= reader.destination.expiry_secs
                || (idle_secs >= GRACE_SECS && reader.owed_messages() == 0 && reader.collection().is_none())
        };
        let due = ledger.readers().filter(|(_, it)| it.destination.claims.is_some() && is_due(it));
        for (id, tail, lost) in Vec::from_iter(due.map(|(id, it)| (id, it.tail, it.owed_messages()))) {
            ledger.advance(id, tail, 0);
            ledger.count_dropped(id, lost, DropReason::Expired);
            ledger.remove_reader(id, DropReason::Expired);
        }
    }
}

fn change_claims(ledger: &mut Ledger, queue: ReaderId, change: impl FnOnce(&mut Claims)) {
    ledger.change_destination(queue, |destination| _ = destination.claims.as_mut().map(change));
}

/// Returns a function that tells whether any of `patterns` matches a topic.
fn matcher(patterns: &[String]) -> impl Fn(&Name) -> bool + use<> {
    let mut index = Trie::new();
    for pattern in patterns.iter().filter_map(|text| text.parse().ok()) {
        index.insert(&pattern, (), ());
    }
    move |topic| {
        let mut is_matched = false;
        index.matching(topic, |(), ()| is_matched = true);
        is_matched
    }
}
