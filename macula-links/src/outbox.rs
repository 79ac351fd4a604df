//! Sends local messages to the remote mesh and holds them until they are confirmed.
//!
//! ```text
//!   source ──► waiting ──► sent ──► confirmed, and acknowledged to the source
//!                           └── sent again on the next connection
//! ```
//!
//! While the link is down, a durable source keeps messages on disk. With an in-memory source, they accumulate
//! in `waiting`, up to a limit.

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use macula::pubsub::clearing::is_clearing;
use macula::pubsub::durable::{DropReason, OutboxPosition};
use macula::pubsub::{MESSAGE_ID, PublicationTime};
use macula::{Error, Message, Name, Realm};
use macula_gateway_core::message::LINK_HEADER;
use macula_proto::report;
use tokio::time::{Instant, sleep, timeout_at};

use crate::context::LinkContext;
use crate::frame::{Header, Hello, LinkMessage};
use crate::lifetime;
use crate::path::{Mark, Path, Stamp};
use crate::progress::SharedProgress;
use crate::snapshot::Snapshot;
use crate::source::{BATCH, Source, Unconfirmed};
use crate::subscriptions;

/// Maximum number of unconfirmed messages in flight. The last batch may exceed it.
pub(crate) const SENT_MAX: usize = 4_096;

/// Maximum total size of the unconfirmed messages in flight. The last message may exceed it.
pub(crate) const SENT_BYTES_MAX: usize = 16 * 1024 * 1024;

/// Maximum number of remote node hashes remembered for loop detection.
const REMOTE_MARKS_MAX: usize = 4_096;

/// How often a disconnected link checks its subscription.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Delay before an inconclusive lookup of one retained value is repeated.
const LOOKUP_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The outgoing half of a link. It outlives connections.
pub(crate) struct Outbox {
    link: Arc<LinkContext>,
    source: Source,
    waiting: VecDeque<Unconfirmed>,
    waiting_bytes: usize,
    snapshot: Snapshot,
    /// Whether the queue has ever lacked changes of retained values, because it was new or had a gap.
    has_missed_changes: bool,
    /// Position that the source must reach before the snapshot's values are sent.
    values_position: u64,
    /// Pending lookup for the first waiting message. Resolves to `true` if its topic has no retained value.
    lookup: Option<BoxFuture<'static, bool>>,
    sent: BTreeMap<u64, Sent>,
    sent_bytes: usize,
    /// Number of the next message to send again.
    resend_from: Option<u64>,
    last_number: u64,
    /// Hashed ids of nodes in the remote mesh. Messages that have passed through one of them are not sent back.
    remote_marks: HashSet<Mark>,
    stamp: Stamp,
    /// Whether to send [echoes](LinkMessage::is_echo).
    sends_echoes: bool,
    /// Whether an overflow has been logged since the link was last up.
    has_overflowed: bool,
    /// Whether a missed delivery in the remote mesh has already been logged for this connection.
    has_reported_miss: bool,
    /// Position at which the backlog ended when this node took over a bridge.
    takeover_position: u64,
    /// Topics whose retained value was changed from that backlog.
    replayed_topics: HashSet<Name>,
}

struct Sent {
    original: Unconfirmed,
    encoded: LinkMessage,
    /// Whether the peer has confirmed it ahead of an earlier message. If that has to be sent again, so has this one.
    is_confirmed: bool,
}

impl Outbox {
    /// Starts queueing messages, or resumes the link's queue on disk.
    pub(crate) async fn open(link: &Arc<LinkContext>) -> Result<Self, Error> {
        let source = Source::open(link).await?;
        let snapshot = Snapshot::new(link);
        let mut outbox = Self {
            link: link.clone(),
            source,
            waiting: VecDeque::new(),
            waiting_bytes: 0,
            has_missed_changes: snapshot.lookup_at().is_some(),
            snapshot,
            values_position: 0,
            lookup: None,
            sent: BTreeMap::new(),
            sent_bytes: 0,
            resend_from: None,
            last_number: 0,
            remote_marks: HashSet::new(),
            stamp: Stamp::of(&link.name),
            sends_echoes: false,
            has_overflowed: false,
            has_reported_miss: false,
            takeover_position: 0,
            replayed_topics: HashSet::new(),
        };
        outbox.request_values_after_gap();
        Ok(outbox)
    }

    /// Returns whether messages are queued on disk.
    pub(crate) const fn is_durable(&self) -> bool {
        self.source.is_durable()
    }

    pub(crate) const fn has_missed_changes(&self) -> bool {
        self.has_missed_changes
    }

    /// Prepares for a new connection, on which unconfirmed messages are sent again. `is_new_run` is set if
    /// either end has restarted since the last one.
    pub(crate) async fn begin(&mut self, peer: &Hello, is_new_run: bool) {
        self.reopen_if_needed().await;
        self.sends_echoes = peer.wants_echoes && !self.link.scope.has_prefix();
        self.has_overflowed = false;
        self.has_reported_miss = false;
        self.sent.values_mut().for_each(|sent| sent.is_confirmed = false);
        self.resend_from = self.sent.first_key_value().map(|(first, _)| *first);
        // Send retained values only when necessary, since doing so restores any that the peer cleared during
        // the outage.
        let is_durable = self.is_durable();
        if is_new_run && !(is_durable && peer.is_resumed) {
            self.snapshot.request(is_durable);
        }
        self.snapshot.restart_lookup();
        if self.snapshot.lookup_at().is_some() {
            self.look_up_values().await;
        }
    }

    /// Sends the current retained values after the backlog. Unless that `is_urgent`, lookups are spaced out.
    pub(crate) fn request_values(&mut self, is_urgent: bool) {
        self.snapshot.request(false);
        if is_urgent {
            self.snapshot.restart_lookup();
        }
    }

    /// Returns a number for a message that bypasses the outbox.
    pub(crate) const fn reserve_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    /// Returns an unconfirmed message.
    pub(crate) fn unconfirmed(&self, number: u64) -> Option<&LinkMessage> {
        Some(&self.sent.get(&number)?.encoded)
    }

    /// Gives an unconfirmed message the next number, and returns it.
    pub(crate) fn renumber(&mut self, number: u64) -> Option<LinkMessage> {
        let mut sent = self.sent.remove(&number)?;
        sent.encoded.number = self.reserve_number();
        Some(self.sent.entry(self.last_number).or_insert(sent).encoded.clone())
    }

    /// Returns the position of an unconfirmed message if it is on disk, and the time since it was queued.
    pub(crate) fn queued(&self, number: u64) -> Option<(Option<u64>, Duration)> {
        let original = &self.sent.get(&number)?.original;
        Some((original.is_stored.then_some(original.message.sequence), original.age()))
    }

    /// Takes a snapshot of the retained values. Cancel-safe.
    async fn look_up_values(&mut self) {
        self.snapshot.look_up().await;
        self.values_position = self.source.backlog_end();
        self.finish_snapshot_if_confirmed();
    }

    fn request_values_after_gap(&mut self) {
        if self.source.take_gap() {
            self.has_missed_changes = true;
            self.snapshot.request(self.source.is_durable());
        }
    }

    fn finish_snapshot_if_confirmed(&mut self) {
        let sent = self.sent.values().map(|sent| &sent.original);
        if self.snapshot.is_queued() && !self.waiting.iter().chain(sent).any(|held| held.message.is_retained)
        {
            self.snapshot.finish();
        }
    }

    /// Keeps queueing messages while the link has no connection, until `task` completes.
    pub(crate) async fn while_down<T>(&mut self, task: impl Future<Output = T>) -> T {
        let hub = self.link.hub.clone();
        let mut task = pin!(task);
        loop {
            let policy_changed = hub.policy_changed.notified();
            // Check for completion before reopening, so that a replaced link does not reclaim its subscription.
            if let Some(output) = task.as_mut().now_or_never() {
                return output;
            }
            self.reopen_if_needed().await;
            tokio::select! {
                output = &mut task => return output,
                () = policy_changed => {}
                () = sleep(CHECK_INTERVAL) => {}
                never = self.collect_in_memory() => match never {},
            }
        }
    }

    /// Deletes messages from the front of the queue as another node forwards them. Cancel-safe.
    pub(crate) async fn stand_by(&mut self, progress: &SharedProgress) -> Infallible {
        loop {
            self.reopen_if_needed().await;
            let is_done = |held: &Unconfirmed| {
                if held.spans.is_empty() {
                    // The message came from the broker, is not mapped, or is a live one that the active node gets too.
                    held.is_stored || self.link.status.is_standby()
                } else {
                    progress.is_forwarded(&held.message)
                }
            };
            let done = self.waiting.iter().take_while(|held| is_done(held)).count();
            for held in self.waiting.drain(..done) {
                self.waiting_bytes -= held.message.payload.len();
                held.finish(true);
            }
            *progress.oldest.lock() = self.waiting.front().and_then(|held| held.spans.first().copied());
            let may_fetch = self.waiting.is_empty() && self.source.check().is_ok();
            tokio::select! {
                fetched = self.source.fetch(), if may_fetch => self.enqueue(fetched),
                () = progress.exchanged.notified() => {}
            }
            // A long backlog must not delay the election.
            tokio::task::yield_now().await;
        }
    }

    /// Prepares to send the messages that remain after [standing by](Self::stand_by).
    pub(crate) fn take_over(&mut self) {
        self.takeover_position = self.source.backlog_end();
    }

    /// Returns whether to skip a message because another node has forwarded it. A change of a retained value is
    /// repeated if this node has just sent an older one, which the other node did not have.
    fn is_redundant(&mut self, held: &Unconfirmed, is_change: bool) -> bool {
        let Some(progress) = self.link.progress.as_ref().filter(|_| !held.spans.is_empty()) else {
            return false;
        };
        let is_forwarded = progress.is_forwarded(&held.message);
        if held.message.sequence > self.takeover_position {
            self.replayed_topics = HashSet::new();
        } else if is_change && !is_forwarded {
            self.replayed_topics.insert(held.message.topic.clone());
        }
        is_forwarded && !(is_change && self.replayed_topics.contains(&held.message.topic))
    }

    /// Removes a message from the queue, and lets the standbys do the same.
    fn complete(&self, held: Unconfirmed, is_taken: bool) {
        if let Some(progress) = &self.link.progress {
            progress.forwarded.lock().extend(held.spans.iter().copied());
        }
        held.finish(is_taken);
    }

    async fn reopen_if_needed(&mut self) {
        let is_deleted = self.source.is_deleted();
        if self.source.check().is_ok() && !is_deleted {
            return;
        }
        let source = match Source::open(&self.link).await {
            Ok(source) => source,
            Err(error) => {
                tracing::debug!(%error, link = %self.link.status.name(), "could not reopen a link's queue");
                return;
            }
        };
        if is_deleted {
            report!(
                self.link.hub.events,
                Warn,
                "link_dropped",
                "the durable queue of a link was deleted; queueing again",
                link = self.link.status.name()
            );
        }
        // Drop stored messages. They will either be redelivered or were deleted along with their subscription.
        self.waiting.retain(|waiting| !waiting.is_stored);
        self.sent.retain(|_, sent| !sent.original.is_stored);
        self.waiting_bytes = self.waiting.iter().map(|waiting| waiting.message.payload.len()).sum();
        self.sent_bytes = self.sent.values().map(|sent| sent.encoded.payload.len()).sum();
        self.lookup = None;
        self.values_position = 0;
        let previous = std::mem::replace(&mut self.source, source);
        self.enqueue(previous.into_remaining());
        self.request_values_after_gap();
    }

    async fn collect_in_memory(&mut self) -> Infallible {
        self.lookup = None;
        // Decline held messages, so that publishers do not wait for a link that may be down for hours.
        let sent = self.sent.values_mut().map(|sent| &mut sent.original);
        sent.chain(&mut self.waiting).filter(|held| !held.is_stored).for_each(|held| held.message.decline());
        if self.is_durable() {
            std::future::pending::<()>().await;
        }
        loop {
            let mut fetched = self.source.fetch().await;
            fetched.iter_mut().for_each(|held| held.message.decline());
            self.enqueue(fetched);
            self.drop_excess();
        }
    }

    /// Drops the oldest waiting messages that exceed the limits of an in-memory queue.
    fn drop_excess(&mut self) {
        let config = self.link.hub.node.operator().config();
        let gateway = &config.gateway;
        while self.waiting.len() > gateway.queue_messages_max || self.waiting_bytes > gateway.queue_bytes_max
        {
            let Some(oldest) = self.waiting.pop_front() else { break };
            self.waiting_bytes -= oldest.message.payload.len();
            self.link.status.dropped(1);
            if !std::mem::replace(&mut self.has_overflowed, true) {
                report!(
                    self.link.hub.events,
                    Warn,
                    "link_dropped",
                    "the in-memory queue of a link is full; dropping its oldest messages",
                    link = self.link.status.name()
                );
            }
        }
        self.link.status.set_waiting(self.waiting.len());
    }

    /// Returns the next messages to send, which may be none. Waits while too many are unconfirmed.
    /// Cancel-safe.
    ///
    /// Fails if the subscription must be reopened, which happens between connections.
    pub(crate) async fn next(&mut self) -> Result<Vec<LinkMessage>, String> {
        self.source.check()?;
        if let Some(first) = self.resend_from.take() {
            let again: Vec<LinkMessage> = self
                .sent
                .range(first..)
                .take(BATCH)
                .map(|(_, sent)| lifetime::export(sent.encoded.clone(), sent.original.lifetime()))
                .collect();
            self.resend_from = again.last().map(|message| message.number + 1);
            return Ok(again);
        }
        if self.sent.len() >= SENT_MAX || self.sent_bytes >= SENT_BYTES_MAX {
            return std::future::pending().await;
        }
        if self.waiting.is_empty() {
            self.refill().await;
        }
        let mut batch = Vec::new();
        while let Some(next) = self.waiting.front()
            && self.sent_bytes < SENT_BYTES_MAX
            && batch.len() < BATCH
        {
            let may_clear = self.may_clear(&next.message);
            if may_clear && !batch.is_empty() {
                break;
            }
            // A bridge may have imported the broker's outdated value since the marked message was queued.
            let is_cleared =
                may_clear && (subscriptions::is_bridge(&self.link.name) || self.has_no_value().await);
            batch.extend(self.send_next(is_cleared));
        }
        // A bridge may still drop a message, and counts those that its broker accepts.
        if !subscriptions::is_bridge(&self.link.name) {
            self.link.status.sent(batch.iter().filter(|message| !message.is_echo).count() as u64);
        }
        self.link.status.set_waiting(self.waiting.len());
        self.finish_snapshot_if_confirmed();
        Ok(batch)
    }

    /// Fills the empty `waiting` queue with retained values or with messages, if there are any. Cancel-safe.
    async fn refill(&mut self) {
        if self.snapshot.lookup_at().is_some_and(|at| at <= Instant::now()) {
            self.look_up_values().await;
        }
        // Send the snapshot after the backlog, which may contain older values for the same topics.
        if self.source.position() >= self.values_position {
            let values = self.snapshot.take_values().await;
            if !values.is_empty() {
                self.enqueue(values.into_iter().map(|value| Unconfirmed::new(value, false)).collect());
                return;
            }
            self.finish_snapshot_if_confirmed();
        }
        let fetched = match self.snapshot.lookup_at() {
            Some(at) => timeout_at(at, self.source.fetch()).await.unwrap_or_default(),
            None => self.source.fetch().await,
        };
        self.request_values_after_gap();
        self.enqueue(fetched);
    }

    fn enqueue(&mut self, messages: Vec<Unconfirmed>) {
        for held in messages {
            let topic = &held.message.topic;
            // Recheck the topic, since it may have been removed from the link after the message was queued.
            let is_listed = self.link.scope.sent.iter().any(|pattern| pattern.matches(topic));
            if is_listed && self.link.permit.may_queue(topic) {
                self.waiting_bytes += held.message.payload.len();
                self.waiting.push_back(held);
            } else {
                // Drop the message, so that it is not forwarded even if permission is restored later.
                self.link.status.refused();
                self.record_loss(&held, if is_listed { DropReason::Forbidden } else { DropReason::Rejected });
                held.finish(false);
            }
        }
    }

    /// Returns whether `message` may have cleared its topic's retained value.
    ///
    /// Older releases do not mark such a message, so a link considers every empty one. A bridge requires the
    /// mark, because MQTT clients use empty messages as commands, and the broker may have a value of its own.
    fn may_clear(&self, message: &Message) -> bool {
        if message.is_last_value() {
            false
        } else if subscriptions::is_bridge(&self.link.name) {
            is_clearing(message)
        } else {
            message.payload.is_empty()
        }
    }

    /// Returns whether the first waiting message's topic has no retained value. Cancel-safe.
    async fn has_no_value(&mut self) -> bool {
        let Some(next) = self.waiting.front() else { return false };
        let lookup = is_without_value(self.link.clone(), next.message.topic.clone());
        let has_none = self.lookup.get_or_insert_with(|| lookup.boxed()).await;
        self.lookup = None;
        has_none
    }

    /// Dequeues the next message and assigns it a sequence number. Skips it if it came from the remote mesh,
    /// has crossed too many links or was forwarded by another node.
    fn send_next(&mut self, is_cleared: bool) -> Option<LinkMessage> {
        let original = self.waiting.pop_front()?;
        let message = &original.message;
        self.waiting_bytes -= message.payload.len();
        let is_change = is_cleared || (message.is_last_value() && !message.is_retained);
        if is_change {
            self.snapshot.supersede(&message.topic);
        }
        let Some(path) = path_of(message, &self.link.realm) else {
            self.link.status.dropped(1);
            self.complete(original, true);
            return None;
        };
        let is_imported = self.stamp.is_on(&message.headers);
        // A bridge decides for itself whether the broker lacks a value that came from there.
        let is_returned_value = message.is_retained && subscriptions::is_bridge(&self.link.name);
        let is_echo = is_imported && (is_returned_value || self.sends_echoes && is_change);
        let is_returning = is_imported || path.marks().iter().any(|mark| self.remote_marks.contains(mark));
        if (is_returning && !is_echo) || self.is_redundant(&original, is_change) {
            self.complete(original, true);
            return None;
        }
        self.last_number += 1;
        let encoded = LinkMessage {
            number: self.last_number,
            topic: format!("{}{}", self.link.scope.prefix_there, message.topic),
            payload: message.payload.clone(),
            content_type: message.content_type.to_string(),
            headers: headers(&original, &path, is_echo),
            is_awaited: original.is_awaited,
            is_retained: message.is_last_value(),
            is_value: message.is_retained,
            is_cleared,
            is_echo,
            time: message.time.map_or(0, PublicationTime::to_wire),
        };
        let encoded = lifetime::export(encoded, original.lifetime());
        self.sent_bytes += encoded.payload.len();
        self.sent.insert(self.last_number, Sent { original, encoded: encoded.clone(), is_confirmed: false });
        Some(encoded)
    }

    /// Handles the peer's confirmation of a message. `is_taken` means that it reached all remote subscribers.
    pub(crate) fn confirm(&mut self, number: u64, is_taken: bool) {
        let Some(Sent { original, encoded, is_confirmed }) = self.sent.get_mut(&number) else { return };
        if std::mem::replace(is_confirmed, true) {
            return;
        }
        if !original.is_stored {
            if is_taken { original.message.acknowledge() } else { original.message.decline() }
        } else if !is_taken && !encoded.is_echo {
            let topic = original.message.topic.clone();
            self.note_missed(&topic);
        }
        // A broker acknowledges each topic in order, and a bridge holds messages back while others pass.
        let is_bridge = subscriptions::is_bridge(&self.link.name);
        let mut next = if is_bridge { Some(number) } else { self.first_if_confirmed() };
        while let Some(Sent { original, encoded, .. }) = next.and_then(|number| self.sent.remove(&number)) {
            self.sent_bytes -= encoded.payload.len();
            self.complete(original, true);
            next = self.first_if_confirmed();
        }
        self.finish_snapshot_if_confirmed();
    }

    fn first_if_confirmed(&self) -> Option<u64> {
        self.sent.first_key_value().filter(|(_, sent)| sent.is_confirmed).map(|(number, _)| *number)
    }

    /// Drops a message and counts it. With a `reason`, a stored one is reported as a loss.
    pub(crate) fn discard(&mut self, number: u64, reason: Option<DropReason>) {
        self.link.status.dropped(1);
        let Some(Sent { original, encoded, .. }) = self.sent.remove(&number) else { return };
        self.sent_bytes -= encoded.payload.len();
        reason.into_iter().for_each(|reason| self.record_loss(&original, reason));
        self.complete(original, false);
        self.finish_snapshot_if_confirmed();
    }

    /// Reports a dropped message to operators if it was stored. The publisher of any other one is notified.
    fn record_loss(&self, dropped: &Unconfirmed, reason: DropReason) {
        if dropped.is_stored {
            self.link.hub.node.operator().record_loss(&self.link.name, reason, 1);
        }
    }

    /// Returns the position at which the current backlog on disk ends.
    pub(crate) fn backlog_end(&self) -> u64 {
        self.source.backlog_end()
    }

    /// Returns whether [`next`](Self::next) has returned all messages up to `position`.
    pub(crate) fn has_reached(&self, position: u64) -> bool {
        self.source.position() >= position && self.waiting.is_empty()
    }

    /// Counts a stored message that the peer missed. Its publisher can no longer be notified.
    fn note_missed(&mut self, topic: &Name) {
        self.link.status.dropped(1);
        if !std::mem::replace(&mut self.has_reported_miss, true) {
            report!(
                self.link.hub.events,
                Warn,
                "link_dropped",
                "the other mesh rejected a queued message, or one of its subscribers missed it",
                link = self.link.status.name(),
                topic = topic.as_str()
            );
        }
    }

    /// Records the last node on the path of an incoming message, which belongs to the other mesh.
    pub(crate) fn note_remote(&mut self, path: &Path) {
        if self.remote_marks.len() > REMOTE_MARKS_MAX {
            self.remote_marks.clear();
        }
        self.remote_marks.extend(path.marks().last());
    }
}

impl Drop for Outbox {
    fn drop(&mut self) {
        let sent = self.sent.values().filter(|sent| !sent.is_confirmed).map(|sent| &sent.original);
        let messages = sent.chain(&self.waiting).filter(|held| !held.is_stored).count();
        if messages > 0 {
            report!(
                self.link.hub.events,
                Warn,
                "link_dropped",
                "a link ended with unconfirmed messages in memory",
                link = self.link.status.name(),
                messages = messages
            );
        }
    }
}

/// Returns whether `topic` has no retained value. Retries until the lookup is conclusive, because a wrong guess
/// would either lose a deletion or delete a value.
async fn is_without_value(link: Arc<LinkContext>, topic: Name) -> bool {
    loop {
        if let Ok(found) = link.hub.node.retained(link.realm.clone(), topic.as_str()).await
            && (found.failed == 0 || !found.values.is_empty())
        {
            return found.values.is_empty();
        }
        sleep(LOOKUP_RETRY_DELAY).await;
    }
}

/// Returns a message's path including its local publisher, or `None` if that is too long.
fn path_of(message: &Message, realm: &Realm) -> Option<Path> {
    let path = message.headers.get(LINK_HEADER).map(|header| Path::read(header)).unwrap_or_default();
    path.and(Mark::of(&message.publisher, realm))
}

/// Returns the headers to send, which include the path and a message id.
fn headers(held: &Unconfirmed, path: &Path, is_echo: bool) -> Vec<Header> {
    let message = &held.message;
    // Give echoes a new id. The remote mesh has already seen the original id and would drop them as duplicates.
    let keeps_id = message.id().is_some() && !is_echo;
    let is_copied = |name: &str| name != LINK_HEADER && (keeps_id || name != MESSAGE_ID);
    let copied = message.headers.iter().filter(|(name, _)| is_copied(name));
    let mut headers: Vec<Header> =
        copied.map(|(name, value)| Header { name: name.into(), value: value.clone() }).collect();
    headers.push(Header { name: LINK_HEADER.into(), value: path.header().into() });
    if !keeps_id {
        headers.push(Header { name: MESSAGE_ID.into(), value: message_id(held).into() });
    }
    headers
}

/// Returns the id that nodes in the remote mesh use to deduplicate a message.
fn message_id(held: &Unconfirmed) -> String {
    let message = &held.message;
    let publisher = Mark::of(&message.publisher, &message.realm);
    if let Some(position) = OutboxPosition::of(message, &message.publisher).filter(|_| held.is_stored) {
        // Use the outbox position. A stored message's own sequence number is per subscription, so it differs
        // between links.
        format!("{publisher}.{:x}.s{:x}", position.run, position.sequence)
    } else {
        format!("{publisher}.{:x}.{:x}", message.epoch, message.sequence)
    }
}

#[cfg(test)]
mod tests {
    use macula::testing::MemoryNetwork;
    use macula::{Node, Publish};
    use macula_gateway_core::clock;
    use macula_gateway_core::hub::Hub;

    use super::*;
    use crate::permit::Permit;
    use crate::scope::LinkScope;
    use crate::status::Status;

    async fn next_payloads(outbox: &mut Outbox, count: usize) -> Vec<bytes::Bytes> {
        let mut payloads = Vec::new();
        while payloads.len() < count {
            let messages = macula_testkit::in_time("messages", outbox.next()).await.unwrap();
            payloads.extend(messages.into_iter().map(|message| message.payload));
        }
        payloads
    }

    #[tokio::test(start_paused = true)]
    async fn a_message_is_sent_again_with_the_confirmed_ones_that_followed_it() {
        clock::simulate();
        let directory = tempfile::tempdir().unwrap();
        let builder = Node::builder().data_dir(directory.path()).in_memory(&MemoryNetwork::new(1));
        let node = builder.start().await.unwrap();
        let scope = LinkScope { sent: vec!["lamp".parse().unwrap()], ..LinkScope::default() };
        let link = Arc::new(LinkContext {
            hub: Hub::new(node.clone(), Vec::new()),
            realm: node.realm(),
            name: subscriptions::dialled_name("house"),
            is_transient: false,
            permit: Permit::new(&node, &node.realm(), &scope, None),
            scope,
            status: Arc::new(Status::new("house", String::new())),
            progress: None,
        });
        let mut outbox = Outbox::open(&link).await.unwrap();
        outbox.begin(&Hello::default(), true).await;
        for payload in ["first", "on", "off"] {
            node.publish_acknowledged(Publish::new("lamp", payload).unwrap(), CHECK_INTERVAL).await.unwrap();
        }
        assert_eq!(next_payloads(&mut outbox, 3).await, ["first", "on", "off"]);
        outbox.confirm(3, true);
        outbox.confirm(1, true);

        outbox.begin(&Hello::default(), false).await;
        assert_eq!(next_payloads(&mut outbox, 2).await, ["on", "off"]);
        outbox.confirm(3, true);
        outbox.confirm(2, true);
        assert!(outbox.sent.is_empty() && outbox.sent_bytes == 0);
    }
}
