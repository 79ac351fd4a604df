//! Publishes messages received from the remote mesh.
//!
//! A message is confirmed once it has been published or has failed permanently. Temporary failures, such as a
//! full disk, are retried. Later messages wait behind the failed one, so the peer keeps them queued.
//!
//! Messages are published concurrently, but in order. Live subscribers get them in the order of their [`Turn`]s.
//! Durable subscriptions store a message when its publish is first polled, so each [`Slot`] delays that poll
//! until the previous message has had its own.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::pin::{Pin, pin};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use macula::pubsub::clearing::{CLEARED, QOS_HEADER};
use macula::pubsub::{Payload, PublicationTime, Sequence, Turn};
use macula::{Error, Name, Publish};
use macula_gateway_core::message::LINK_HEADER;
use macula_gateway_core::publish::{PublishFailure, send};
use macula_proto::erase::boxed;
use tokio::sync::{Mutex, oneshot, watch};
use tokio::task::JoinSet;
use tokio::task::coop::unconstrained;
use tokio::time::{Instant, sleep_until};

use crate::checkpoint::{Checkpoint, CheckpointFile};
use crate::context::LinkContext;
use crate::frame::LinkMessage;
use crate::lifetime;
use crate::path::{LocalMarks, Path, Stamp};
use crate::subscriptions;

/// Delay before publishing resumes after a temporary failure.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Maximum number of topics tracked in [`Importer::cleared`].
const CLEARED_MAX: usize = 65_536;

/// A message's sequence number, and whether it reached all subscribers.
pub(crate) type Outcome = (u64, bool);

/// The incoming half of a link. It outlives connections.
pub(crate) struct Inbox {
    importer: Arc<Importer>,
    local_marks: LocalMarks,
    /// The id of the peer's message sequence, which changes when it restarts. `None` before the first connection.
    run: Option<u64>,
    /// Highest sequence number received since `run` last changed.
    last_number: u64,
    file: Option<CheckpointFile>,
    /// The checkpoint that was last read or written.
    saved: Option<Checkpoint>,
    publishing: JoinSet<Attempt>,
    /// Messages awaiting a retry, and the messages queued behind them.
    deferred: BTreeMap<u64, Incoming>,
    retry_at: Instant,
    first_failure: FirstFailure,
    /// Numbers of the messages in `publishing` and `deferred`.
    unfinished: BTreeSet<u64>,
    sequence: Arc<Sequence>,
    /// The [`Slot::previous`] of the next message.
    last_started: Option<oneshot::Receiver<()>>,
    /// Per-topic locks that queue the changes of a retained value, so that only one at a time waits for its turn.
    topic_locks: HashMap<Name, Weak<Mutex<()>>>,
}

/// Number of the first message that has failed temporarily since the last retry. Clones share it.
#[derive(Clone, Default)]
struct FirstFailure(watch::Sender<Option<u64>>);

/// A message with its local topic.
struct Incoming {
    topic: Name,
    message: LinkMessage,
    /// Whether the message is only published if it differs from the retained value.
    is_copy: bool,
    /// Whether the message has yet to be counted as received, because it may only repeat a broker's value.
    is_uncounted: AtomicBool,
    /// Cloned for each attempt, so that all attempts share one copy in the outbox.
    publish: Publish,
    /// The turn of the latest attempt. A deferred message keeps it, so that later ones cannot be sent before they
    /// are cancelled.
    turn: Turn,
}

/// An attempt's position in the order in which publishes start.
struct Slot {
    /// The topic's lock, if the message changes a retained value.
    topic_lock: Option<Arc<Mutex<()>>>,
    /// Completes when the previous publish has started, and fails if it was deferred instead.
    previous: Option<oneshot::Receiver<()>>,
    started: oneshot::Sender<()>,
}

/// The result of one attempt to publish a message.
enum Attempt {
    Finished(Outcome),
    Deferred(Box<Incoming>),
}

/// The state that the publishing tasks share.
struct Importer {
    link: Arc<LinkContext>,
    stamp: Stamp,
    /// Topics whose retained value this link cleared. Tracked here because a deletion has no header to carry
    /// a [`Stamp`].
    cleared: parking_lot::Mutex<HashSet<Name>>,
}

impl Inbox {
    pub(crate) fn new(link: &Arc<LinkContext>) -> Self {
        let importer = Importer {
            link: link.clone(),
            stamp: Stamp::of(&link.name),
            cleared: parking_lot::Mutex::default(),
        };
        let file = CheckpointFile::of(link);
        Self {
            importer: Arc::new(importer),
            local_marks: LocalMarks::new(&link.hub.node, &link.realm),
            run: None,
            last_number: 0,
            saved: file.as_ref().and_then(CheckpointFile::read),
            file,
            publishing: JoinSet::new(),
            deferred: BTreeMap::new(),
            retry_at: Instant::now(),
            first_failure: FirstFailure::default(),
            unfinished: BTreeSet::new(),
            sequence: Arc::default(),
            last_started: None,
            topic_locks: HashMap::new(),
        }
    }

    /// Returns whether this end has been connected before, possibly before a restart.
    pub(crate) const fn is_resumed(&self) -> bool {
        self.run.is_some() || self.saved.is_some()
    }

    /// Records the id of the peer's message sequence. Returns whether it has changed since the last connection.
    pub(crate) fn begin(&mut self, run: u64) -> bool {
        if self.run.replace(run) == Some(run) {
            return false;
        }
        self.last_number = self.saved.filter(|saved| saved.run == run).map_or(0, |saved| saved.number);
        // Discard unfinished messages. The peer resends them with new sequence numbers.
        self.unfinished.clear();
        self.deferred.clear();
        self.publishing.detach_all();
        self.first_failure = FirstFailure::default();
        self.last_started = None;
        self.save();
        true
    }

    /// Writes a checkpoint, so that messages whose confirmation was lost are recognized after a restart.
    pub(crate) fn save(&mut self) {
        let (Some(file), Some(run)) = (&self.file, self.run) else { return };
        let number = self.unfinished.first().map_or(self.last_number, |first| first - 1);
        let checkpoint = Checkpoint { run, number };
        if self.saved.replace(checkpoint) != Some(checkpoint) {
            file.write(checkpoint);
        }
    }

    /// Deletes the checkpoint of a link that will not reconnect.
    pub(crate) fn forget(&mut self) {
        if let Some(file) = self.file.take() {
            file.delete();
        }
    }

    /// Starts publishing a message, and passes its path to `on_path`. Returns the outcome if it is known at once.
    pub(crate) fn receive(&mut self, message: LinkMessage, on_path: impl FnOnce(&Path)) -> Option<Outcome> {
        self.accept(message, false, on_path)
    }

    /// Like [`receive`](Self::receive), but skips the message if its topic retains the same payload already.
    pub(crate) fn receive_copy(&mut self, message: LinkMessage) -> Option<Outcome> {
        self.accept(message, true, |_| {})
    }

    fn accept(
        &mut self,
        message: LinkMessage,
        is_copy: bool,
        on_path: impl FnOnce(&Path),
    ) -> Option<Outcome> {
        let number = message.number;
        if number <= self.last_number {
            return (!self.unfinished.contains(&number)).then_some((number, true));
        }
        self.last_number = number;
        let path = message.headers.iter().find(|header| header.name == LINK_HEADER);
        let path = path.map(|header| Path::read(&header.value)).unwrap_or_default();
        on_path(&path);
        let Some(topic) = self.local_topic(&message.topic) else {
            self.importer.link.status.refused();
            return Some((number, false));
        };
        let may_be_repeated =
            is_copy || (message.is_value && subscriptions::is_bridge(&self.importer.link.name));
        if !message.is_echo {
            if self.local_marks.has_seen(&path) {
                return Some((number, true));
            }
            if !may_be_repeated {
                self.importer.link.status.received();
            }
        }
        self.unfinished.insert(number);
        let publish = self.importer.prepare(&topic, &message);
        let is_uncounted = AtomicBool::new(may_be_repeated);
        let incoming = Incoming { topic, message, is_copy, is_uncounted, publish, turn: Turn::default() };
        if self.deferred.is_empty() {
            return self.start(incoming);
        }
        self.deferred.insert(number, incoming);
        None
    }

    /// Returns the number of messages that have not been published yet.
    pub(crate) fn len(&self) -> usize {
        self.unfinished.len()
    }

    /// Waits for the next message to finish publishing. Stays pending if none is in progress. Cancel-safe.
    pub(crate) async fn next(&mut self) -> Outcome {
        loop {
            let is_halted = self.first_failure.is_set();
            let outcome = if !is_halted && let Some((_, incoming)) = self.deferred.pop_first() {
                self.start(incoming)
            } else {
                // Retry only when no attempt is running, since any of them may still fail and be overtaken.
                let may_retry = is_halted && self.publishing.is_empty();
                let retry_at = self.retry_at;
                let joined = tokio::select! {
                    Some(joined) = self.publishing.join_next() => joined.ok(),
                    () = sleep_until(retry_at), if may_retry => {
                        self.first_failure.clear();
                        // The deferred messages still hold their turns in the old sequence.
                        self.sequence = Arc::default();
                        self.last_started = None;
                        None
                    }
                    else => std::future::pending().await,
                };
                joined.and_then(|attempt| self.settle(attempt))
            };
            if let Some(outcome) = outcome {
                return outcome;
            }
        }
    }

    fn start(&mut self, mut incoming: Incoming) -> Option<Outcome> {
        incoming.turn = self.sequence.turn(&incoming.topic);
        let is_change = incoming.message.is_retained || incoming.message.is_cleared;
        let topic_lock = is_change.then(|| self.topic_lock(&incoming.topic));
        let (started, has_started) = oneshot::channel();
        let slot = Slot { topic_lock, previous: self.last_started.replace(has_started), started };
        let importer = self.importer.clone();
        let first_failure = self.first_failure.clone();
        let mut attempt: Pin<Box<dyn Future<Output = Attempt> + Send>> = Box::pin(async move {
            let number = incoming.message.number;
            let is_taken = first_failure.guard(number, importer.attempt(&incoming, slot)).await;
            match is_taken {
                Some(is_taken) => Attempt::Finished((number, is_taken)),
                None => Attempt::Deferred(Box::new(incoming)),
            }
        });
        // Polling each message once before the next one starts keeps them in order. With tokio's cooperative
        // budget used up, that poll would return before the message had its place in the lock's queue.
        match unconstrained(attempt.as_mut()).now_or_never() {
            Some(attempt) => self.settle(attempt),
            None => {
                self.publishing.spawn(boxed(attempt));
                None
            }
        }
    }

    fn settle(&mut self, attempt: Attempt) -> Option<Outcome> {
        match attempt {
            Attempt::Finished(outcome) => {
                self.unfinished.remove(&outcome.0);
                Some(outcome)
            }
            Attempt::Deferred(incoming) => {
                self.retry_at = Instant::now() + RETRY_DELAY;
                self.deferred.insert(incoming.message.number, *incoming);
                None
            }
        }
    }

    /// Returns the local name of a remote topic, if the link receives it.
    fn local_topic(&self, remote: &str) -> Option<Name> {
        let scope = &self.importer.link.scope;
        let topic = remote.parse::<Name>().ok()?;
        if !scope.received.iter().any(|pattern| pattern.matches(&topic)) {
            return None;
        }
        if scope.prefix_here.is_empty() {
            return Some(topic);
        }
        format!("{}{topic}", scope.prefix_here).parse().ok()
    }

    fn topic_lock(&mut self, topic: &Name) -> Arc<Mutex<()>> {
        if let Some(lock) = self.topic_locks.get(topic).and_then(Weak::upgrade) {
            return lock;
        }
        if self.topic_locks.len().is_power_of_two() {
            self.topic_locks.retain(|_, lock| lock.strong_count() > 0);
        }
        let lock = Arc::default();
        self.topic_locks.insert(topic.clone(), Arc::downgrade(&lock));
        lock
    }
}

impl Drop for Inbox {
    fn drop(&mut self) {
        while let Some(joined) = self.publishing.try_join_next() {
            if let Ok(attempt) = joined {
                self.settle(attempt);
            }
        }
        self.save();
    }
}

impl FirstFailure {
    /// Runs the attempt to publish message `number`, and cancels it as soon as an earlier message has failed.
    /// Returns `None` if the message must be retried. Subscribers recognize a repeated message by its id.
    async fn guard(&self, number: u64, attempt: impl Future<Output = Option<bool>>) -> Option<bool> {
        let mut first = self.0.subscribe();
        let earlier_failed = async {
            let _ = first.wait_for(|first| first.is_some_and(|first| first < number)).await;
        };
        let is_taken = tokio::select! {
            biased;
            () = earlier_failed => return None,
            is_taken = attempt => is_taken,
        };
        if is_taken.is_none() {
            self.0.send_modify(|first| *first = Some(first.unwrap_or(number).min(number)));
        }
        is_taken
    }

    fn is_set(&self) -> bool {
        self.0.borrow().is_some()
    }

    fn clear(&self) {
        self.0.send_replace(None);
    }
}

impl Importer {
    /// Returns whether the message reached all subscribers, or `None` after a temporary failure.
    async fn attempt(&self, incoming: &Incoming, slot: Slot) -> Option<bool> {
        let Slot { topic_lock, previous, started } = slot;
        let topic_guard = match topic_lock {
            Some(lock) => {
                let guard = lock.lock_owned().await;
                incoming.turn.wait_for_topic(&incoming.topic).await;
                Some(guard)
            }
            None => None,
        };
        let is_needed = self.reconcile(incoming).await;
        if matches!(is_needed, Ok(true)) && incoming.is_uncounted.swap(false, Relaxed) {
            self.link.status.received();
        }
        if let Some(previous) = previous {
            previous.await.ok()?;
        }
        let mut publishing = pin!(async move {
            let result = match is_needed {
                Ok(true) => self.publish(incoming).await,
                Ok(false) => Ok(true),
                Err(error) => Err(error.into()),
            };
            self.classify(result)
        });
        let early = unconstrained(publishing.as_mut()).now_or_never();
        if early == Some(None) {
            // Later messages must not be stored ahead of this one.
            return None;
        }
        let _ = started.send(());
        drop(topic_guard);
        match early {
            Some(is_taken) => is_taken,
            None => publishing.await,
        }
    }

    /// Converts the result of a publish into that of an [attempt](Self::attempt), and counts a permanent failure.
    fn classify(&self, result: Result<bool, PublishFailure>) -> Option<bool> {
        match result {
            Ok(is_taken) => Some(is_taken),
            Err(error) if error.is_temporary() => {
                tracing::debug!(%error, "could not publish a message of another mesh; retrying");
                None
            }
            Err(error) => {
                self.link.status.refused_because(&error.to_string());
                Some(false)
            }
        }
    }

    /// Compares a message with the topic's retained value, and applies a deletion. Returns whether the message
    /// must be published.
    async fn reconcile(&self, incoming: &Incoming) -> Result<bool, Error> {
        let Incoming { topic, message, is_copy, .. } = incoming;
        if *is_copy && self.retained(topic).await?.is_some_and(|current| current.bytes == message.payload) {
            return Ok(false);
        }
        if message.is_value && !self.is_better_value(topic, &self.payload(message)).await? {
            return Ok(false);
        }
        if message.is_echo && !self.has_crossed(topic, message).await? {
            self.cleared.lock().remove(topic);
            return Ok(false);
        }
        if message.is_cleared {
            self.link.hub.node.clear_retained(self.link.realm.clone(), topic.as_str()).await?;
            self.note_cleared(topic);
        }
        if message.is_retained {
            self.cleared.lock().remove(topic);
        }
        Ok(true)
    }

    /// Publishes a message with the original publisher's delivery mode. Returns `false` if the publisher is
    /// waiting for acknowledgements and a subscriber missed the message.
    async fn publish(&self, incoming: &Incoming) -> Result<bool, PublishFailure> {
        let Incoming { message, publish, turn, .. } = incoming;
        let publish = publish.clone().turn(turn.clone()).retained(message.is_retained);
        let reached = send(&self.link.hub.node, publish, message.is_awaited).await?;
        Ok(!message.is_awaited || reached.missed == 0)
    }

    /// Builds the local message. The link's own queue must never refuse it, because two ends with full queues
    /// would wait for each other forever.
    fn prepare(&self, topic: &Name, message: &LinkMessage) -> Publish {
        let LinkContext { realm, name, scope, .. } = &*self.link;
        let publish = Publish::to(topic.clone(), self.payload(message))
            .realm(realm.clone())
            .time(PublicationTime::from_wire(message.time))
            .store_once();
        let is_change = message.is_retained || message.is_cleared;
        let needs_echo = is_change && subscriptions::is_dialled(name) && !scope.has_prefix();
        if needs_echo { publish.best_effort_for(name) } else { publish.skip_durable(name) }
    }

    fn payload(&self, message: &LinkMessage) -> Payload {
        // Copy the payload, since a slice would keep the whole frame's buffer alive.
        let mut payload =
            Payload::new(Bytes::copy_from_slice(&message.payload)).content_type(&message.content_type);
        for header in &message.headers {
            let is_path = header.name == LINK_HEADER;
            let value = if is_path { self.stamp.append_to(&header.value) } else { header.value.clone() };
            payload = payload.header(&header.name, value);
        }
        lifetime::import(&self.link.hub.node, &mut payload.headers);
        // Another mesh forwards this mark among the headers, but a broker only sets the retain flag.
        if message.is_cleared && subscriptions::is_bridge(&self.link.name) {
            payload = payload.header(QOS_HEADER, CLEARED);
        }
        payload
    }

    /// Returns whether a retained value from the peer's snapshot should replace the local one. It should if
    /// there is no local value, or if the local value has crossed at least as many links. For a bridge, the local
    /// value must have come from its broker.
    async fn is_better_value(&self, topic: &Name, payload: &Payload) -> Result<bool, Error> {
        let links = |payload: &Payload| {
            payload.headers.get(LINK_HEADER).map_or(0, |path| Path::read(path).marks().len())
        };
        let is_replaceable = |current: &Payload| match subscriptions::is_bridge(&self.link.name) {
            true => self.stamp.is_on(&current.headers),
            false => links(current) >= links(payload),
        };
        let current = self.retained(topic).await?;
        Ok(current.is_none_or(|current| current.bytes != payload.bytes && is_replaceable(&current)))
    }

    /// Returns whether the update in `echo` raced with an update from the peer, leaving each mesh with the
    /// other's value.
    ///
    /// The peer sends updates and echoes in the order it applied them. So if the current local value came
    /// from this link, the peer has since overwritten it with the echoed one.
    async fn has_crossed(&self, topic: &Name, echo: &LinkMessage) -> Result<bool, Error> {
        let current = self.retained(topic).await?;
        Ok(match current {
            Some(current) => {
                self.stamp.is_on(&current.headers) && (echo.is_cleared || current.bytes != echo.payload)
            }
            None => !echo.is_cleared && self.cleared.lock().contains(topic),
        })
    }

    async fn retained(&self, topic: &Name) -> Result<Option<Payload>, Error> {
        let mut found = self.link.hub.node.retained(self.link.realm.clone(), topic.as_str()).await?;
        Ok(found.values.pop().map(|value| value.payload))
    }

    fn note_cleared(&self, topic: &Name) {
        let mut cleared = self.cleared.lock();
        if cleared.len() >= CLEARED_MAX {
            cleared.clear();
        }
        cleared.insert(topic.clone());
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_failure_cancels_later_attempts_but_not_earlier_ones() {
        let first_failure = FirstFailure::default();
        let attempt = |number, secs, outcome| {
            first_failure.guard(number, async move {
                sleep(Duration::from_secs(secs)).await;
                outcome
            })
        };
        let outcomes =
            tokio::join!(attempt(1, 3, Some(true)), attempt(2, 1, None), attempt(3, 2, Some(true)));
        assert_eq!(outcomes, (Some(true), None, None));
        assert_eq!(attempt(4, 0, Some(true)).await, None);
        first_failure.clear();
        assert_eq!(attempt(3, 0, Some(true)).await, Some(true));
    }
}
