//! The writer thread, which commits all pending changes with a single sync.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Weak};
use std::time::Duration;
use std::{mem, thread};

use macula::Message;
use macula::diagnostics::disk_writes;
use macula_gateway_clients::pace::Publishers;
use macula_gateway_clients::resent::RoutedSlots;
use macula_storage::journal::Journal;
use macula_storage::{Compactor, SpareSpace};
use parking_lot::{Condvar, Mutex};
use redb::{Database, Error, ReadableTable as _};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::codec::{RECEIVED, message_of, write_message, write_queued};
use super::journal::SessionJournal;
use super::record::SavedSubscription;
use super::rows::{RecordingTable, Rows};
use super::spill::{RequestedPage, SpillChanges, SpillOffset, StoredSession};
use super::tables::{
    COMPLETED, DONE, Loaded, MESSAGES, OpenError, Opened, QUEUES, ROUTED, RefCounts, SEEN, SESSIONS,
    SUBSCRIPTIONS, guard_access, open as open_tables, put_subscription,
};
use crate::delivery::{Delivery, Place, SessionId};
use crate::protocol::Done;

#[cfg(feature = "testing")]
use macula_proto::erase::boxed;

#[path = "full_disk.rs"]
mod full_disk;
#[path = "repeats.rs"]
mod repeats;
#[cfg(feature = "testing")]
#[path = "simulated.rs"]
mod simulated;
#[path = "unwritten.rs"]
mod unwritten;

pub(crate) use repeats::Repeatable;

/// Time to collect further changes before a write. Messages that clients acknowledge meanwhile need not be
/// written.
const BATCH_DELAY: Duration = Duration::from_millis(2);

/// Time for which [deferred](Urgency::Deferred) changes are collected.
const DEFERRAL: Duration = Duration::from_secs(30);

/// Time for which the deletion of a delivered message waits for another write.
const DELETION_DELAY: Duration = Duration::from_secs(1);

/// Delay before retrying a failed write.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Delay between two batches while the writer waits for disk space. Clients that catch up need many of them.
const DRAIN_DELAY: Duration = Duration::from_millis(50);

/// Disk space that is reserved for deleting messages from a full disk.
const SPARE_BYTES: u64 = 512 * 1024;

/// Value of [`Shared::done`] once the file is closed.
const CLOSED: u64 = u64::MAX;

/// A session id and a delivery number.
type DeliveryKey = (SessionId, u64);

/// Pages of spills, each with the session that has requested it.
type Pages = Vec<RequestedPage>;

/// State shared between the sessions and the writer thread.
#[derive(Default)]
pub(super) struct Shared {
    pending: Mutex<Pending>,
    filled: Condvar,
    /// Replaces `filled` when a task does the work of the writer thread.
    #[cfg(feature = "testing")]
    wake_task: Notify,
    /// Whether that is the case.
    is_simulated: bool,
    /// Number of the last batch that was written or has failed.
    done: watch::Sender<u64>,
    /// Like `done`, without the batches that were skipped because they had become empty.
    last_attempt: AtomicU64,
    /// Whether that batch has failed.
    has_failed: AtomicBool,
    /// Number of batches that have failed.
    failures: AtomicU64,
    /// The cause of that failure.
    failure: Mutex<Option<String>>,
    /// See [`Writer::headroom_bytes`]. Updated after each batch, and while idle.
    pub(super) headroom_bytes: AtomicU64,
    /// Number of changes to records and subscriptions.
    pub(super) session_changes: AtomicU64,
    pub(super) publishers: Publishers,
    /// Signals that an [`unwritten`] delivery was completed or has joined the batch.
    unheld: Notify,
}

/// How soon a change has to be written.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Urgency {
    /// It causes no write by itself.
    #[default]
    None,
    /// After [`DEFERRAL`], or with the next prompt change.
    Deferred,
    /// After [`DELETION_DELAY`], or with the next prompt change.
    Soon,
    /// After [`BATCH_DELAY`].
    Prompt,
}

/// The changes since the last batch.
#[derive(Default)]
pub(super) struct Pending {
    /// Sequence number of this batch.
    number: u64,
    /// The highest urgency among the changes, including those that have cancelled each other.
    urgency: Urgency,
    /// The time at which the batch is written, once the writer has seen it.
    due_at: Option<Instant>,
    /// Deliveries that are not yet part of any batch.
    unwritten: unwritten::UnwrittenDeliveries,
    /// Changed sessions, with `None` for those that have ended.
    pub(super) sessions: BTreeMap<SessionId, Option<Weak<dyn StoredSession>>>,
    /// Changed subscriptions, with `None` for removed ones.
    pub(super) subscriptions: BTreeMap<SessionId, BTreeMap<Place, Option<SavedSubscription>>>,
    /// Changed deliveries, with `None` for completed ones.
    pub(super) queues: BTreeMap<DeliveryKey, Option<Queued>>,
    received: BTreeSet<DeliveryKey>,
    pub(super) spills: BTreeMap<SessionId, SpillChanges>,
    /// Whether each of the client's packets may be retransmitted.
    pub(super) seen: BTreeMap<(SessionId, u16), bool>,
    /// Completed messages, by session and ring slot.
    pub(super) done: BTreeMap<(SessionId, u16), Done>,
    /// Ranges of completed positions, by session and source. They are written along with other changes.
    pub(super) completed: BTreeMap<(SessionId, u64), Vec<(u64, u64)>>,
    /// Records of routed messages, which are written along with other changes too.
    pub(super) routed: RoutedSlots,
    /// Whether to write `completed` even if nothing else has changed.
    pub(super) is_progress_due: bool,
    /// Messages that are acknowledged to their publishers when they are dropped.
    pub(super) promised: Vec<Message>,
    /// Delivered messages that have followed [repeatable](repeats) ones. They are acknowledged even if the write fails.
    followers: Vec<Message>,
    is_closing: bool,
    /// Whether anything was recorded since the last batch began, apart from what that batch has left.
    has_news: bool,
}

/// A delivery that is waiting to be written.
pub(super) struct Queued {
    pub(super) delivery: Delivery,
    pub(super) is_received: bool,
    /// Whether the file may already have an entry with this number.
    pub(super) may_be_stored: bool,
    /// Acknowledged to its publisher when it is dropped.
    pub(super) promised: Option<Message>,
    /// The session to notify after the write.
    pub(super) then: Option<Weak<dyn StoredSession>>,
}

struct Writer {
    path: PathBuf,
    database: Option<Database>,
    journal: SessionJournal,
    counts: RefCounts,
    last_message: u64,
    /// Whether the last write failed, which has already been logged.
    is_failing: bool,
    /// Whether it failed for lack of space.
    is_full: bool,
    /// Whether the last batch was not even tried, because the space is still lacking.
    is_waiting: bool,
    spare: SpareSpace,
    compactor: Compactor,
}

/// The writer thread's next task.
enum Next {
    Write(Box<Pending>),
    Idle,
    Close,
}

/// Opens the file and starts the writer thread. If the file cannot be created, the thread keeps trying.
pub(super) fn open(path: &Path) -> Result<(Arc<Shared>, Loaded), OpenError> {
    let mut writer = Writer::new(path);
    let loaded = match writer.with_spare(|writer| open_tables(&writer.path)) {
        Ok(Opened { database, loaded, counts, names_journal }) => {
            writer.journal.reset(names_journal);
            writer.last_message = counts.keys().copied().max().unwrap_or(0);
            writer.counts = counts;
            writer.database = Some(database);
            loaded
        }
        // Sessions that could not be loaded must not be overwritten.
        Err(cause) if !matches!(path.try_exists(), Ok(false)) => return Err(cause),
        Err(_) => Loaded::default(),
    };
    Ok((Shared::start(writer)?, loaded))
}

impl Shared {
    fn start(mut writer: Writer) -> Result<Arc<Self>, Error> {
        let pending = Mutex::new(Pending { number: 1, ..Pending::default() });
        #[cfg(feature = "testing")]
        let is_simulated = macula_gateway_clients::clock::simulated_time().is_some();
        #[cfg(not(feature = "testing"))]
        let is_simulated = false;
        let headroom_bytes = writer.headroom_bytes().into();
        let shared = Arc::new(Self { pending, is_simulated, headroom_bytes, ..Self::default() });
        #[cfg(feature = "testing")]
        if is_simulated {
            tokio::spawn(boxed(simulated::write_batches(shared.clone(), writer)));
            return Ok(shared);
        }
        let served = shared.clone();
        let body = move || {
            loop {
                match served.next(writer.is_failing) {
                    Next::Write(batch) => {
                        disk_writes::attribute("sessions", || served.put(&mut writer, *batch));
                    }
                    Next::Idle => {}
                    Next::Close => break,
                }
                writer.shrink();
                served.headroom_bytes.store(writer.headroom_bytes(), Relaxed);
                if writer.is_failing {
                    served.wait_for_retry(writer.is_waiting && writer.database.is_some());
                }
            }
            writer.close();
            served.done.send_replace(CLOSED);
        };
        thread::Builder::new().name("macula-sessions".into()).spawn(body)?;
        Ok(shared)
    }

    /// Records a change that is written promptly.
    pub(super) fn change<R>(&self, change: impl FnOnce(&mut Pending) -> R) -> R {
        self.change_with(Urgency::Prompt, change)
    }

    pub(super) fn change_with<R>(&self, urgency: Urgency, change: impl FnOnce(&mut Pending) -> R) -> R {
        let mut pending = self.pending.lock();
        pending.has_news = true;
        pending.urgency = pending.urgency.max(urgency);
        if urgency == Urgency::Prompt {
            self.release_unwritten(&mut pending);
        }
        let changed = change(&mut pending);
        let has_work = pending.urgency != Urgency::None;
        drop(pending);
        if has_work {
            self.wake_writer();
        }
        changed
    }

    /// Returns the time on the writer's clock. Its thread does not follow a runtime whose clock is paused.
    pub(super) fn now(&self) -> Instant {
        if self.is_simulated { Instant::now() } else { std::time::Instant::now().into() }
    }

    fn wake_writer(&self) {
        self.filled.notify_one();
        #[cfg(feature = "testing")]
        self.wake_task.notify_one();
    }

    /// Waits until all changes so far are on disk, or the attempt to write them has failed.
    pub(super) async fn written(&self) {
        self.release_unwritten(&mut self.pending.lock());
        self.wait_for_batch(Urgency::Prompt).await;
    }

    /// Like [`written`](Self::written), but lets deferred changes wait.
    pub(super) async fn written_eventually(&self) {
        self.wait_for_batch(Urgency::Deferred).await;
    }

    async fn wait_for_batch(&self, urgency: Urgency) {
        let (number, is_hastened) = {
            let mut pending = self.pending.lock();
            let is_hastened = !pending.is_empty() && pending.urgency < urgency;
            if is_hastened {
                pending.urgency = urgency;
            }
            (pending.number - u64::from(pending.is_empty()), is_hastened)
        };
        if is_hastened {
            self.wake_writer();
        }
        // This cannot fail, because `self` owns the sender.
        let _ = self.done.subscribe().wait_for(|done| *done >= number).await;
    }

    /// Returns whether the store is open and its last write has succeeded.
    pub(super) fn is_writable(&self) -> bool {
        !self.has_failed.load(Relaxed) && !self.is_closing()
    }

    pub(super) fn is_closing(&self) -> bool {
        self.pending.lock().is_closing
    }

    pub(super) fn past_failures(&self) -> Option<u64> {
        (!self.has_failed.load(Relaxed)).then(|| self.failures.load(Relaxed))
    }

    /// Returns the reason why the last write has failed, if it has.
    pub(super) fn failure(&self) -> Option<String> {
        self.failure.lock().clone()
    }

    /// Flushes pending changes and closes the file.
    pub(super) async fn close(&self) {
        self.begin_to_close();
        let _ = self.done.subscribe().wait_for(|done| *done == CLOSED).await;
    }

    pub(super) fn begin_to_close(&self) {
        self.change(|pending| pending.is_closing = true);
    }

    /// Waits for the next batch. After a failure it may be empty, since only a successful write ends the failure.
    fn next(&self, is_failing: bool) -> Next {
        let idle_at = self.now() + Compactor::INTERVAL;
        let mut pending = self.pending.lock();
        loop {
            let now = self.now();
            let due_at = self.schedule(&mut pending, is_failing, now).unwrap_or(now + Compactor::INTERVAL);
            if pending.is_closing && pending.is_empty() {
                return Next::Close;
            }
            if due_at > now {
                if idle_at <= now {
                    return Next::Idle;
                }
                self.filled.wait_for(&mut pending, due_at.min(idle_at) - now);
                continue;
            }
            if !pending.is_closing {
                drop(pending);
                thread::sleep(BATCH_DELAY);
                pending = self.pending.lock();
            }
            if !pending.is_empty() || is_failing {
                return Next::Write(Box::new(pending.take_batch()));
            }
        }
    }

    /// Returns the time at which a write may be due. If that is not after `now`, one is.
    fn schedule(&self, pending: &mut Pending, is_failing: bool, now: Instant) -> Option<Instant> {
        let unwritten_until = self.expire_unwritten(pending, now);
        if is_failing || pending.is_closing {
            return Some(now);
        }
        if pending.is_empty() {
            self.skip_empty(pending);
            return unwritten_until;
        }
        let latest = match pending.urgency {
            Urgency::None | Urgency::Deferred => now + DEFERRAL,
            Urgency::Soon => now + DELETION_DELAY,
            Urgency::Prompt => now,
        };
        let due_at = latest.min(pending.due_at.unwrap_or(latest));
        pending.due_at = Some(due_at);
        Some(due_at.min(unwritten_until.unwrap_or(due_at)))
    }

    /// Ends an empty batch. Callers may be waiting for it, if clients have acknowledged all that it contained.
    fn skip_empty(&self, pending: &mut Pending) {
        pending.due_at = None;
        if mem::take(&mut pending.urgency) != Urgency::None {
            self.done.send_replace(pending.number);
            pending.number += 1;
        }
    }

    /// Waits before a failed write is retried. If the writer `can_drain` the file, a further change shortens the wait.
    fn wait_for_retry(&self, can_drain: bool) {
        thread::sleep(DRAIN_DELAY);
        let must_wait = |pending: &mut Pending| !(pending.is_closing || (can_drain && pending.has_news));
        self.filled.wait_while_for(&mut self.pending.lock(), must_wait, RETRY_DELAY - DRAIN_DELAY);
    }

    /// Writes a batch and acknowledges its messages. While writes fail, publishers are declined and delivery
    /// to clients continues from memory.
    fn put(&self, writer: &mut Writer, mut batch: Pending) {
        let number = batch.number;
        let waiters = batch.take_waiters();
        let followers = mem::take(&mut batch.followers);
        let written = writer.write_if_room(&mut batch);
        writer.log_transition(written.as_ref().err());
        *self.failure.lock() = written.as_ref().err().map(OpenError::to_string);
        self.failures.fetch_add(written.is_err().into(), Relaxed);
        self.has_failed.store(written.is_err(), Relaxed);
        let pages = match written {
            Ok(pages) => {
                drop(batch);
                pages
            }
            Err(_) => {
                let pages = if writer.is_full { writer.drain(&mut batch) } else { Pages::new() };
                self.requeue(batch);
                pages
            }
        };
        self.last_attempt.store(number, Relaxed);
        drop(followers);
        for (session, page) in pages {
            session.upgrade().inspect(|session| session.unspill(page));
        }
        self.done.send_replace(number);
        for (number, session) in waiters {
            if let Some(session) = session.upgrade() {
                session.written(number);
            }
        }
    }

    /// Requeues a failed batch, or discards it if the store is closing.
    fn requeue(&self, mut batch: Pending) {
        batch.promised.drain(..).for_each(|mut message| message.decline());
        let mut pending = self.pending.lock();
        let abandoned = match pending.is_closing {
            true => batch.queues.into_values().flatten().collect(),
            false => pending.merge_failed(batch),
        };
        drop(pending);
        abandoned.into_iter().for_each(Queued::decline);
    }
}

impl Queued {
    /// Reports to the publisher that the message was not accepted.
    pub(super) fn decline(self) {
        if let Some(mut message) = self.promised {
            message.decline();
        }
    }
}

impl Pending {
    fn is_empty(&self) -> bool {
        let Self { sessions, subscriptions, queues, received, seen, done, promised, .. } = self;
        let has_same_sessions = sessions.is_empty() && subscriptions.is_empty();
        let has_same_queues = queues.is_empty() && received.is_empty() && self.spills.is_empty();
        let has_progress = !self.completed.is_empty() && (self.is_progress_due || self.is_closing);
        !has_progress
            && has_same_sessions
            && has_same_queues
            && seen.is_empty()
            && done.is_empty()
            && promised.is_empty()
            && self.followers.is_empty()
    }

    /// Returns this batch, and starts the next one.
    fn take_batch(&mut self) -> Self {
        let unwritten = mem::take(&mut self.unwritten);
        let next =
            Self { number: self.number + 1, unwritten, is_closing: self.is_closing, ..Self::default() };
        mem::replace(self, next)
    }

    /// Removes and returns the sessions to notify after the write, each with its delivery number.
    fn take_waiters(&mut self) -> Vec<(u64, Weak<dyn StoredSession>)> {
        let queued =
            self.queues.iter_mut().filter_map(|((_, number), queued)| Some((*number, queued.as_mut()?)));
        queued.filter_map(|(number, queued)| Some((number, queued.then.take()?))).collect()
    }

    /// Marks a delivery as received by the client.
    pub(super) fn receive(&mut self, key: DeliveryKey) {
        match self.queues.get_mut(&key) {
            Some(Some(queued)) => queued.is_received = true,
            Some(None) => {}
            None => _ = self.received.insert(key),
        }
    }

    /// Deletes a completed delivery. Returns it if it had not been written yet.
    pub(super) fn take(&mut self, key: DeliveryKey) -> Option<Queued> {
        self.received.remove(&key);
        let queued = self.queues.remove(&key).flatten();
        if queued.as_ref().is_none_or(|queued| queued.may_be_stored) {
            self.queues.insert(key, None);
        }
        queued
    }

    /// Deletes a session, and returns its unwritten deliveries.
    pub(super) fn end(&mut self, session: SessionId) -> Vec<Queued> {
        self.sessions.insert(session, None);
        self.subscriptions.remove(&session);
        self.spills.remove(&session);
        self.received.retain(|(of, _)| *of != session);
        self.seen.retain(|(of, _), _| *of != session);
        self.done.retain(|(of, _), _| *of != session);
        self.completed.retain(|(of, _), _| *of != session);
        let queued = self.queues.extract_if((session, 0)..=(session, u64::MAX), |_, _| true);
        queued.filter_map(|(_, queued)| queued).collect()
    }

    /// Merges a failed earlier batch into this one, whose changes take precedence. Returns the deliveries of
    /// sessions that have ended.
    fn merge_failed(&mut self, earlier: Self) -> Vec<Queued> {
        for (session, saved) in earlier.sessions {
            self.sessions.entry(session).or_insert(saved);
        }
        for (session, mut subscriptions) in earlier.subscriptions {
            subscriptions.extend(self.subscriptions.remove(&session).unwrap_or_default());
            self.subscriptions.insert(session, subscriptions);
        }
        for (key, queued) in earlier.queues {
            match (self.queues.get(&key), &queued) {
                // The client has completed a delivery that never reached the disk.
                (Some(None), Some(Queued { may_be_stored: false, .. })) => _ = self.queues.remove(&key),
                _ => _ = self.queues.entry(key).or_insert(queued),
            }
        }
        for (session, mut changes) in earlier.spills {
            changes.extend(self.spills.remove(&session).unwrap_or_default());
            self.spills.insert(session, changes);
        }
        for key in earlier.received {
            if !self.queues.contains_key(&key) {
                self.received.insert(key);
            }
        }
        for (key, may_come_again) in earlier.seen {
            self.seen.entry(key).or_insert(may_come_again);
        }
        for (key, done) in earlier.done {
            self.done.entry(key).or_insert(done);
        }
        for (key, ranges) in earlier.completed {
            self.completed.entry(key).or_insert(ranges);
        }
        for (slot, record) in earlier.routed {
            self.routed.entry(slot).or_insert(record);
        }
        self.is_progress_due |= earlier.is_progress_due;
        self.urgency = Urgency::Prompt;
        let ended: Vec<SessionId> =
            self.sessions.iter().filter(|(_, saved)| saved.is_none()).map(|(session, _)| *session).collect();
        ended.into_iter().flat_map(|session| self.end(session)).collect()
    }
}

impl Writer {
    fn new(path: &Path) -> Self {
        Self {
            path: path.to_owned(),
            database: None,
            journal: SessionJournal::beside(path),
            counts: RefCounts::new(),
            last_message: 0,
            is_failing: false,
            is_full: false,
            is_waiting: false,
            spare: SpareSpace::beside(path, SPARE_BYTES),
            compactor: Compactor::new(path),
        }
    }

    /// Runs `act` on the database, which is opened if necessary. An error closes it, because redb rejects all
    /// operations after a failure.
    fn with_database<R>(
        &mut self,
        act: impl FnOnce(&mut Self, &mut Database) -> Result<R, Error>,
    ) -> Result<R, OpenError> {
        guard_access(|| {
            let mut database = match self.database.take() {
                Some(database) => database,
                None => {
                    let Opened { database, counts, names_journal, .. } = open_tables(&self.path)?;
                    self.journal.reset(names_journal);
                    self.counts = counts;
                    // The failed write may have enlarged the file.
                    self.compactor.changed();
                    database
                }
            };
            let result = act(self, &mut database)?;
            self.database = Some(database);
            Ok(result)
        })
    }

    /// Folds the journal and closes the file. A journal that cannot be folded is replayed at the next start.
    fn close(mut self) {
        let fold = |writer: &mut Self| {
            writer.with_database(|writer, database| writer.journal.end(database.begin_write()?))
        };
        if self.journal.is_named()
            && let Err(cause) = self.with_spare(fold)
        {
            tracing::warn!(file = %self.path.display(), %cause, "the client sessions' latest changes remain in the journal");
        }
    }

    /// Logs when writes start to fail and when they recover.
    fn log_transition(&mut self, failure: Option<&OpenError>) {
        let file = self.path.display();
        match failure {
            Some(cause) if !self.is_failing => tracing::warn!(
                %file, %cause,
                "cannot write client sessions to disk, so they would be lost if this node stopped; retrying without \
                 further warnings. Until then, publishers are told that their messages were not accepted"
            ),
            None if self.is_failing => {
                tracing::info!(%file, "client sessions are being written to disk again");
            }
            _ => {}
        }
        self.is_failing = failure.is_some();
    }

    /// Commits a batch, and returns the pages that sessions have requested from their spills.
    fn write(&mut self, batch: &Pending) -> Result<Pages, OpenError> {
        self.with_database(|writer, database| {
            let transaction = database.begin_write()?;
            let rows = Rows::recorded(&transaction);
            Self::write_subscriptions(&rows, batch)?;
            writer.write_sessions(&rows, batch)?;
            writer.write_queues(&rows, batch)?;
            if !batch.routed.is_empty() {
                let mut routed = rows.open(ROUTED)?;
                batch.routed.iter().try_for_each(|(slot, record)| routed.insert(*slot, *record).map(drop))?;
            }
            let mut pages = Vec::new();
            for (session, changes) in &batch.spills {
                pages.extend(changes.apply(&rows, *session)?);
            }
            let record = rows.into_record();
            match writer.spare.free_bytes().is_none_or(|free| free >= Journal::FREE_BYTES_MIN) {
                true => writer.journal.commit(transaction, record.as_deref())?,
                false => writer.journal.end(transaction)?,
            }
            if batch.removing_sessions().next().is_some() {
                writer.compactor.changed();
            }
            Ok(pages)
        })
    }

    fn write_sessions(&mut self, rows: &Rows<'_>, batch: &Pending) -> Result<(), Error> {
        let mut sessions = rows.open(SESSIONS)?;
        let mut subscriptions = rows.open(SUBSCRIPTIONS)?;
        let mut seen = rows.open(SEEN)?;
        let mut done = rows.open(DONE)?;
        let mut completed = rows.open(COMPLETED)?;
        let mut queues = rows.open(QUEUES)?;
        let mut messages = rows.open(MESSAGES)?;
        for (SessionId(id), session) in &batch.sessions {
            match session {
                Some(session) => {
                    let Some(session) = session.upgrade() else { continue };
                    let Some(record) = session.record() else { continue };
                    let record = serde_json::to_vec(&record).expect("all keys are strings");
                    // The session is new, or the file is new because the previous one was damaged.
                    if sessions.insert(*id, record.as_slice())?.is_none() {
                        for subscription in session.subscriptions() {
                            put_subscription(&mut subscriptions, *id, &subscription)?;
                        }
                    }
                }
                None => {
                    sessions.remove(*id)?;
                    SpillChanges { consumed: SpillOffset::MAX, ..SpillChanges::default() }
                        .apply(rows, SessionId(*id))?;
                    subscriptions.remove_range((*id, "", None)..(id + 1, "", None))?;
                    seen.remove_range((*id, 0)..(id + 1, 0))?;
                    done.remove_range((*id, 0)..(id + 1, 0))?;
                    completed.remove_range((*id, 0)..(id + 1, 0))?;
                    let numbers = queues.range((*id, 0)..=(*id, u64::MAX))?;
                    let numbers = numbers.map(|entry| Ok::<_, Error>(entry?.0.value().1));
                    for number in numbers.collect::<Result<Vec<u64>, _>>()? {
                        self.remove(&mut queues, &mut messages, (*id, number))?;
                    }
                }
            }
        }
        for ((SessionId(session), packet), may_come_again) in &batch.seen {
            match may_come_again {
                true => _ = seen.insert((*session, *packet), ())?,
                false => _ = seen.remove((*session, *packet))?,
            }
        }
        for ((SessionId(session), key), Done { count, message }) in &batch.done {
            done.insert((*session, *key), (*count, *message))?;
        }
        for ((SessionId(session), source), ranges) in &batch.completed {
            match ranges.is_empty() {
                true => _ = completed.remove((*session, *source))?,
                false => _ = completed.insert((*session, *source), ranges.clone())?,
            }
        }
        Ok(())
    }

    fn write_subscriptions(rows: &Rows<'_>, batch: &Pending) -> Result<(), Error> {
        let mut table = rows.open(SUBSCRIPTIONS)?;
        for (SessionId(id), subscriptions) in &batch.subscriptions {
            for ((pattern, group), subscription) in subscriptions {
                match subscription {
                    Some(subscription) => put_subscription(&mut table, *id, subscription)?,
                    None => _ = table.remove((*id, pattern.as_str(), group.as_deref()))?,
                }
            }
        }
        Ok(())
    }

    fn write_queues(&mut self, rows: &Rows<'_>, batch: &Pending) -> Result<(), Error> {
        let mut queues = rows.open(QUEUES)?;
        let mut messages = rows.open(MESSAGES)?;
        for ((SessionId(session), number), queued) in &batch.queues {
            let key = (*session, *number);
            let Some(Queued { delivery, is_received, .. }) = queued else {
                self.remove(&mut queues, &mut messages, key)?;
                continue;
            };
            let stored = &delivery.message.stored;
            if stored.load(Relaxed) == 0 {
                self.last_message += 1;
                stored.store(self.last_message, Relaxed);
            }
            let message = stored.load(Relaxed);
            if !self.counts.contains_key(&message) {
                messages.insert(message, write_message(&delivery.message).as_slice())?;
            }
            let entry = write_queued(delivery, *is_received, message);
            let replaced = queues.insert(key, entry.as_slice())?.and_then(|entry| message_of(entry.value()));
            if replaced != Some(message) {
                *self.counts.entry(message).or_default() += 1;
                self.release(&mut messages, replaced)?;
            }
        }
        for (SessionId(session), number) in &batch.received {
            let key = (*session, *number);
            let Some(mut entry) = queues.get(key)?.map(|entry| entry.value().to_vec()) else { continue };
            entry[0] |= RECEIVED;
            queues.insert(key, entry.as_slice())?;
        }
        Ok(())
    }

    /// Deletes a queue entry.
    fn remove(
        &mut self,
        queues: &mut RecordingTable<'_, (u64, u64), &'static [u8]>,
        messages: &mut RecordingTable<'_, u64, &'static [u8]>,
        key: (u64, u64),
    ) -> Result<(), Error> {
        let removed = queues.remove(key)?.and_then(|entry| message_of(entry.value()));
        self.release(messages, removed)
    }

    /// Drops one queue's reference, and deletes the message with the last one.
    fn release(
        &mut self,
        messages: &mut RecordingTable<'_, u64, &'static [u8]>,
        message: Option<u64>,
    ) -> Result<(), Error> {
        let Some(message) = message else { return Ok(()) };
        let count = self.counts.entry(message).or_default();
        *count = count.saturating_sub(1);
        if *count == 0 {
            self.counts.remove(&message);
            messages.remove(message)?;
        }
        Ok(())
    }
}

#[cfg(test)]
#[path = "journal_test.rs"]
mod journal_tests;

#[cfg(test)]
#[path = "writer_test.rs"]
mod tests;
