//! Connects durable subscriptions to replicated logs.
//!
//! A capture is a durable subscription named `_capture.LOG`, which is its only state on this node. Messages
//! are acknowledged once the group has stored them, and the group skips those that it already has. When a capture is
//! stopped, all nodes keep their backlogs for the log's next capture.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_platform::node::{Coordination, Log};
use macula_platform::objects::limits::{APPEND_BYTES_MAX, APPEND_ENTRIES_MAX};
use macula_platform::{CapturedMessage, CoordinationError, LogName, Nonce, Refusal};
use macula_proto::erase::boxed;
use macula_proto::sort::CollectTree as _;
use macula_proto::spelling::canonical;
use macula_proto::{Name, NodeId, Realm};
use macula_pubsub::{Message, Pattern, SubscribeOptions};
use macula_stream::{
    Backlog, CAPTURE_PREFIX, Delivery, DropReason, Durable, DurableError, DurableSubscription, Parked,
};
use macula_transport::{AnyTransport, Transport as _};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::task::AbortOnDropHandle;

use crate::{Config, Error};

/// Time for which a batch waits for more messages.
const LINGER: Duration = Duration::from_millis(2);

/// Minimum interval between appends, each of which costs a sync. It is just below that of the outbox's own syncs.
const APPEND_INTERVAL: Duration = Duration::from_millis(950);

/// Number of waiting messages from which an append does not wait.
const APPEND_MESSAGES_MIN: u64 = 256;

const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Interval at which a capture that the group does not know is tried again. Each attempt is a Raft entry.
const UNKNOWN_RETRY_DELAY: Duration = Duration::from_secs(10);

/// Interval at which the shares of publishers that are held back are compared with the log.
const SHARE_REVIEW_INTERVAL: Duration = Duration::from_secs(5);

/// Number of captured bytes after which the shares are reviewed too.
const SHARE_REVIEW_BYTES: usize = 512 * 1024;

/// The topic level of the sites' reports, which is `$fleet` in MQTT.
const REPORTS_LEVEL: &str = "-_24fleet";

/// The captures of one node. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Captures {
    durable: Durable<AnyTransport>,
    groups: Coordination,
    transport: AnyTransport,
    /// The pattern of the sites' reports, unless `fleet.capture_reports` is set.
    reports: Option<Pattern>,
    table: Arc<Mutex<Table>>,
    /// Held while a capture is started or ended.
    changing: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Default)]
struct Table {
    is_running: bool,
    sources: BTreeMap<Target, Source>,
    tasks: BTreeMap<Target, AbortOnDropHandle<()>>,
    appends: u64,
}

/// A captured log.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Target {
    pub(crate) realm: Realm,
    pub(crate) log: LogName,
}

/// One subscription during one run of the node. See [`macula_platform::QueueOperation::OpenCapture`].
#[derive(Clone, Copy)]
struct Source {
    nonce: Nonce,
    floor: u64,
    /// Whether the group has confirmed the capture during this run.
    is_confirmed: bool,
    /// Whether the request that creates the capture has an unknown outcome, and must be repeated.
    is_opening: bool,
}

/// The reason why a capture ends, which decides whether its backlogs are kept.
#[derive(Clone, Copy)]
enum Ending {
    Stopped,
    LogDeleted,
}

impl Captures {
    /// Finds the node's captures. Must be called before the node can receive messages, so that each floor
    /// reflects what was on the disk. A floor stays pinned across restarts until the group has received it.
    pub(crate) fn new(
        durable: Durable<AnyTransport>,
        groups: Coordination,
        transport: AnyTransport,
        config: &Config,
    ) -> Self {
        let sources = durable.backlogs().into_iter().filter_map(|backlog| {
            let target = Target::of(&backlog)?;
            let floor = durable.pin_sequence(&target.realm, &target.subscription().ok()?)?;
            Some((target, Source::new(floor)))
        });
        let flushed = durable.clone();
        let flush = move |realm| {
            let durable = flushed.clone();
            boxed(async move { durable.flush_captures(&realm, APPEND_INTERVAL).await })
        };
        groups.before_log_queries(&(Arc::new(flush) as _));
        let table = Table { sources: sources.collect_tree(), ..Table::default() };
        let reports = format!("{}.*.{REPORTS_LEVEL}.#", canonical(&config.scope.prefix));
        let reports = reports.parse().ok().filter(|_| !config.fleet.capture_reports);
        Self {
            durable,
            groups,
            transport,
            reports,
            table: Arc::new(Mutex::new(table)),
            changing: Arc::default(),
        }
    }

    /// Runs the captures until the future is dropped.
    pub(crate) async fn run(&self) {
        let changing = self.changing.lock().await;
        let _running = Running::start(self);
        drop(changing);
        loop {
            sleep(SHARE_REVIEW_INTERVAL).await;
            for (target, _) in self.held_back() {
                if let Ok(log) = self.groups.log(&target.realm, target.log.clone()) {
                    self.review_shares(&target, &log).await;
                }
            }
        }
    }

    async fn review_shares(&self, target: &Target, log: &Log) {
        if let Ok(name) = target.subscription()
            && let Ok((Some(info), free_bytes)) = log.info_with_free_bytes().await
        {
            self.durable.set_capture_free_bytes(free_bytes);
            self.durable.set_capture_size(&target.realm, &name, info.bytes, info.retention.bytes);
        }
    }

    /// Returns the captures that hold back connected publishers, because those fill their share of the disk.
    pub(crate) fn held_back(&self) -> Vec<(Target, Vec<NodeId>)> {
        let targets: Vec<Target> = self.table.lock().sources.keys().cloned().collect();
        let mut found = Vec::new();
        for target in targets {
            let Ok(name) = target.subscription() else { continue };
            let peers: Vec<NodeId> = self.transport.peers().iter().map(|peer| peer.id).collect();
            let publishers = self.durable.held_back(&target.realm, &name, &peers);
            if !publishers.is_empty() {
                found.push((target, publishers));
            }
        }
        found
    }

    /// Returns the captures with their patterns, and the number of their appends during this run.
    pub(crate) fn list(&self) -> (Vec<(Target, String)>, u64) {
        let targets: Vec<Target> = self.table.lock().sources.keys().cloned().collect();
        let with_pattern = |target| self.backlog(&target)?.patterns.pop().map(|pattern| (target, pattern));
        (targets.into_iter().filter_map(with_pattern).collect(), self.table.lock().appends)
    }

    /// Starts a capture, or changes its pattern. Must not be cancelled.
    pub(crate) async fn start(&self, target: &Target, pattern: Pattern) -> Result<(), Error> {
        let _changing = self.changing.lock().await;
        let log = self.groups.log(&target.realm, target.log.clone())?;
        self.table.lock().tasks.remove(target);
        let is_new = self.backlog(target).is_none();
        let known = self.table.lock().sources.get(target).copied().filter(|_| !is_new);
        let mut source = known.unwrap_or_else(|| Source::new(0));

        // Subscribe first. If the node crashes in between, the group then has no capture without a subscription.
        let text = pattern.to_string();
        let opened = match self.subscribe(target, pattern).await {
            Ok(_) => log.open_capture(source.nonce, source.floor, Some(text)).await.map_err(Error::from),
            Err(error) => Err(error),
        };
        // Without a group, a new capture must not start storing messages.
        let is_abandoned = |error: &Error| {
            is_definite(error) || matches!(error, Error::Coordination(CoordinationError::NoGroup { .. }))
        };
        if is_new && opened.as_ref().is_err_and(is_abandoned) {
            // It may have inherited messages already.
            let _ = self.end(target, Ending::Stopped).await;
        } else {
            if opened.is_ok() {
                self.stop_others(target).await;
            }
            source.is_confirmed |= opened.is_ok();
            // An existing subscription does not prove that the group still has the capture, because another node
            // may have stopped it.
            source.is_opening = opened.as_ref().is_err_and(|error| source.is_opening || !is_definite(error));
            self.table.lock().sources.insert(target.clone(), source);
            self.spawn(target.clone(), source);
        }
        opened
    }

    /// Ends a log's capture, which may be on another node. Must not be cancelled.
    pub(crate) async fn stop(&self, target: &Target) -> Result<(), Error> {
        let _changing = self.changing.lock().await;
        let existed = self.groups.log(&target.realm, target.log.clone())?.close_capture(false).await?;
        let had_others = self.stop_others(target).await;
        if self.backlog(target).is_some() {
            return self.end(target, Ending::Stopped).await;
        }
        if existed || had_others {
            Ok(())
        } else {
            Err(CoordinationError::from(Refusal::CaptureUnknown).into())
        }
    }

    /// Stops the subscriptions that other nodes have for a log whose capture is not theirs. Returns whether it
    /// stopped any.
    async fn stop_others(&self, target: &Target) -> bool {
        let Ok(name) = target.subscription() else { return false };
        let is_running = |backlog: &Backlog| {
            let is_ended = backlog.moved_to.is_some()
                || matches!(backlog.parked, Some(Parked::Stopped | Parked::Unknown));
            !backlog.is_local && !is_ended && backlog.realm == target.realm && backlog.name == name.as_str()
        };
        let owners: Vec<NodeId> =
            self.durable.backlogs().into_iter().filter(is_running).map(|it| it.owner).collect();
        let mut has_stopped = false;
        for owner in owners {
            match self.durable.stop(&target.realm, owner, &name).await {
                Ok(()) => has_stopped = true,
                Err(error) => {
                    tracing::warn!(log = %target.log, %error, "could not stop another node's capture");
                }
            }
        }
        has_stopped
    }

    /// Ends a capture's subscription and aborts its task.
    async fn end(&self, target: &Target, ending: Ending) -> Result<(), Error> {
        let name = target.subscription()?;
        let ended = match (self.backlog(target), ending) {
            (None, _) => Ok(()),
            (Some(backlog), Ending::Stopped) => self.durable.stop(&target.realm, backlog.owner, &name).await,
            (Some(_), Ending::LogDeleted) => self.durable.delete(&target.realm, &name).await,
        };
        let mut table = self.table.lock();
        table.sources.remove(target);
        table.tasks.remove(target);
        Ok(ended?)
    }

    fn spawn(&self, target: Target, source: Source) {
        let mut table = self.table.lock();
        if table.is_running {
            let task = tokio::spawn(boxed(self.clone().drive(target.clone(), source)));
            table.tasks.insert(target, AbortOnDropHandle::new(task));
        }
    }

    /// Runs one capture until it is ended in the group or its subscription is deleted.
    async fn drive(self, target: Target, mut source: Source) {
        let Ok(log) = self.groups.log(&target.realm, target.log.clone()) else { return };
        let mut reported = String::new();
        let mut has_reported_unknown = false;
        let cause = loop {
            let Err(error) = self.store(&target, &log, &mut source).await;
            match &error {
                Error::Durable(DurableError::Closed) => return,
                Error::Durable(DurableError::NotFound(_)) => {
                    let _changing = self.changing.lock().await;
                    if log.close_capture(true).await.is_ok() {
                        break error;
                    }
                }
                // The node may have found the wrong group, or the group may have lost its state. Neither must
                // cost acknowledged messages.
                Error::Coordination(CoordinationError::Refused(
                    Refusal::LogUnknown | Refusal::CaptureUnknown,
                )) if !source.is_confirmed => {
                    if !std::mem::replace(&mut has_reported_unknown, true) {
                        tracing::warn!(
                            log = %target.log,
                            "the group does not know a capture of this node, so its messages are accumulating: run \
                             `macula_ctl log capture` or `macula_ctl log stop-capture` on this node"
                        );
                    }
                    sleep(UNKNOWN_RETRY_DELAY).await;
                    continue;
                }
                Error::Coordination(CoordinationError::Refused(
                    Refusal::LogUnknown | Refusal::CaptureUnknown | Refusal::CaptureTaken,
                )) => break error,
                _ => {}
            }
            let text = error.to_string();
            if text != reported {
                tracing::warn!(log = %target.log, %error, "a capture is interrupted, and keeps retrying");
                reported = text;
            }
            sleep(RETRY_DELAY).await;
        };
        tracing::warn!(log = %target.log, %cause, "a capture has ended");
        let _changing = self.changing.lock().await;
        let is_deleted =
            matches!(cause, Error::Coordination(CoordinationError::Refused(Refusal::LogUnknown)));
        let _ = self.end(&target, if is_deleted { Ending::LogDeleted } else { Ending::Stopped }).await;
    }

    /// Moves messages from the subscription to the log until either fails.
    async fn store(&self, target: &Target, log: &Log, source: &mut Source) -> Result<Infallible, Error> {
        let name = target.subscription()?;
        let pattern = self.backlog(target).and_then(|backlog| backlog.patterns.into_iter().next());
        let pattern = pattern.ok_or_else(|| DurableError::NotFound(name.to_string()))?.parse::<Pattern>()?;
        let skipped = self.reports.as_ref().filter(|_| !pattern.as_str().contains(REPORTS_LEVEL));
        let opening = source.is_opening.then(|| pattern.to_string());
        let mut subscription = self.subscribe(target, pattern).await?;
        log.open_capture(source.nonce, source.floor, opening).await?;
        // A floor that outlived the messages stored from now on would store them again. A failed commit must not
        // stop the capture, because draining the backlog frees a full disk.
        subscription.unpin_sequence();
        let _ = subscription.commit().await;
        source.is_confirmed = true;
        source.is_opening = false;
        self.table.lock().sources.entry(target.clone()).and_modify(|known| known.is_opening = false);
        let mut missed = 0;
        let mut unreviewed_bytes = 0;
        loop {
            let batch = Batch::receive(&self.durable, &mut subscription, log, skipped, &mut missed).await?;
            let next_append = Instant::now() + APPEND_INTERVAL;
            unreviewed_bytes += batch.entries.iter().map(Bytes::len).sum::<usize>();
            log.capture(source.nonce, batch.first, batch.missed, batch.entries).await?;
            self.table.lock().appends += 1;
            for mut message in batch.messages {
                message.acknowledge();
            }
            if unreviewed_bytes >= SHARE_REVIEW_BYTES {
                unreviewed_bytes = 0;
                self.review_shares(target, log).await;
            } else if subscription.queued() < APPEND_MESSAGES_MIN {
                subscription.collect_until(next_append).await;
            }
        }
    }

    async fn subscribe(&self, target: &Target, pattern: Pattern) -> Result<DurableSubscription, Error> {
        let options = SubscribeOptions::default().durable(target.subscription()?.as_str())?;
        Ok(self.durable.subscribe(&target.realm, pattern, options.explicit_ack()).await?)
    }

    fn backlog(&self, target: &Target) -> Option<Backlog> {
        self.durable.backlogs().into_iter().find(|backlog| Target::of(backlog).as_ref() == Some(target))
    }
}

/// Returns whether `error` proves that the group has not opened the capture.
fn is_definite(error: &Error) -> bool {
    let Error::Coordination(error) = error else { return true };
    matches!(
        error,
        CoordinationError::Refused(_) | CoordinationError::Forbidden(_) | CoordinationError::NotInRealm(_)
    )
}

/// Keeps the captures' tasks running until it is dropped.
struct Running<'a>(&'a Captures);

impl<'a> Running<'a> {
    fn start(captures: &'a Captures) -> Self {
        captures.table.lock().is_running = true;
        let sources = captures.table.lock().sources.clone();
        for (target, source) in sources {
            captures.spawn(target, source);
        }
        Self(captures)
    }
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        let mut table = self.0.table.lock();
        table.is_running = false;
        table.tasks.clear();
    }
}

impl Target {
    /// Returns the log that a subscription captures into, if it is one of this node's captures.
    fn of(backlog: &Backlog) -> Option<Self> {
        let log = backlog.name.strip_prefix(CAPTURE_PREFIX).filter(|_| backlog.is_local)?;
        Some(Self { realm: backlog.realm.clone(), log: log.parse().ok()? })
    }

    fn subscription(&self) -> Result<Name, Error> {
        Ok(format!("{CAPTURE_PREFIX}{}", self.log).parse::<Name>()?)
    }
}

impl Source {
    fn new(floor: u64) -> Self {
        Self { nonce: Nonce(rand::random()), floor, is_confirmed: false, is_opening: false }
    }
}

/// Messages with consecutive sequence numbers that fit into one append.
#[derive(Default)]
struct Batch {
    first: u64,
    /// Number of messages that were lost just before the first.
    missed: u64,
    entries: Vec<Bytes>,
    messages: Vec<Message>,
}

impl Batch {
    /// Waits for at least one message. `missed` carries lost messages over to the batch that follows them.
    async fn receive(
        durable: &Durable<AnyTransport>,
        subscription: &mut DurableSubscription,
        log: &Log,
        skipped: Option<&Pattern>,
        missed: &mut u64,
    ) -> Result<Self, DurableError> {
        let mut batch = Self::default();
        let mut bytes = 0;
        let mut deadline = None;
        while batch.entries.len() < APPEND_ENTRIES_MAX {
            let delivery = match deadline {
                None => Ok(subscription.recv().await),
                Some(deadline) => timeout_at(deadline, subscription.recv()).await,
            };
            let Ok(delivery) = delivery else { break };
            let mut message = match delivery? {
                Delivery::Message(message) => message,
                Delivery::Gap(gap) => {
                    log.report_uncaptured(gap.messages, "a backlog was full or expired, or a disk lost them");
                    *missed += gap.messages;
                    continue;
                }
            };
            if skipped.is_some_and(|pattern| pattern.matches(&message.topic)) {
                message.acknowledge();
                continue;
            }
            let entry = to_entry(&message);
            if entry.len() > APPEND_BYTES_MAX {
                log.report_uncaptured(1, "the message is larger than the largest log entry");
                durable.record_loss(subscription.name().as_str(), DropReason::Rejected, 1);
                *missed += 1;
                message.acknowledge();
                continue;
            }
            if batch.entries.is_empty() {
                batch.first = message.sequence;
                batch.missed = std::mem::take(missed);
                deadline = Some(Instant::now() + LINGER);
            }
            bytes += entry.len();
            if bytes > APPEND_BYTES_MAX || message.sequence != batch.first + batch.entries.len() as u64 {
                // Dropping the message declines it, so it starts the next batch.
                break;
            }
            batch.entries.push(entry);
            batch.messages.push(message);
        }
        Ok(batch)
    }
}

fn to_entry(message: &Message) -> Bytes {
    let mut captured =
        CapturedMessage::new(message.topic.clone(), message.publisher, message.payload.clone());
    captured.content_type = message.content_type.to_string();
    captured.headers = message.headers.iter().map(|(name, value)| (name.to_owned(), value.clone())).collect();
    captured.time = message.time;
    captured.to_entry()
}
