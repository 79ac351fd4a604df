//! The application handle for a replicated log.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_proto::erase::boxed;
use macula_proto::{Object, UnixMillis};
use macula_transport::Transport;
use tokio::sync::Mutex;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use crate::group::api::election::REQUEST_TIMEOUT;
use crate::group::error::{CoordinationError, Result};
use crate::group::session::client::Client;
use crate::group::session::log_watch::{LogSnapshot, LogWatch, WatchedLog};
use crate::group::session::query::{Query, QueryResult};
use crate::group::session::search::Selection;
use crate::group::session::writers::{Writer, WriterSlot};
use crate::objects::limits::Bounded;
use crate::objects::{
    Answer, Epoch, FencingToken, LogId, LogInfo, LogName, LogOffset, LogRecovery, Nonce, QueueOperation,
    Refusal, Request, Retention, WriterId, WriterSequence,
};
use crate::raft::LogEntry;
use crate::{GroupId, LogStore};

/// Interval at which a tail polls for new entries, in case it missed a notification. The check is local
/// while a [`LogSnapshot`] shows that there are none.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Number of times that a request is repeated while the group's version is too old, and the delay before each.
/// An upgrade has to wait for any membership change, which is common in a new group.
const UPGRADE_RETRIES: usize = 3;
const UPGRADE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// A replicated log. Entries are totally ordered, appended exactly once, and kept according to the log's
/// [`Retention`].
///
/// Clones share one writer, so their appends are serialized. Separately opened handles append concurrently.
pub struct Log<T: Transport, S: LogStore> {
    pub(super) name: LogName,
    pub(super) client: Arc<Client<T, S>>,
    writer: Arc<Mutex<WriterSlot>>,
}

macula_proto::opaque_debug!(Log<T: Transport, S: LogStore>);

impl<T: Transport, S: LogStore> Clone for Log<T, S> {
    fn clone(&self) -> Self {
        Self { name: self.name.clone(), client: self.client.clone(), writer: self.writer.clone() }
    }
}

/// One page of a log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogPage {
    /// The log's metadata, or `None` if it does not exist.
    pub log: Option<LogInfo>,
    /// Consecutive entries, limited to 256 entries and 512 KiB.
    pub entries: Vec<LogEntry>,
}

/// A part of the result of a search for captured messages.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct HistoryPage {
    /// The matching entries, in the order of the log. There may be none even if more follow.
    pub entries: Vec<LogEntry>,
    /// The offset at which the search continues.
    pub next: LogOffset,
    /// The end of the log. The search is complete once `next` has reached it.
    pub end: LogOffset,
    /// The oldest retained offset. If the search started before it, the entries in between have been deleted.
    pub first: LogOffset,
}

impl<T: Transport, S: LogStore> Log<T, S> {
    pub(crate) fn new(client: Arc<Client<T, S>>, name: LogName) -> Self {
        let writer = Arc::new(Mutex::new(client.idle_writers.slot(name.clone())));
        Self { name, client, writer }
    }

    /// Returns the log's name.
    pub const fn name(&self) -> &LogName {
        &self.name
    }

    /// Appends one entry and returns its offset.
    ///
    /// # Errors
    /// See [`append_all`](Self::append_all).
    pub async fn append(&self, entry: impl Into<Bytes>) -> Result<LogOffset> {
        self.append_all(vec![entry.into()]).await
    }

    /// Appends the entries atomically and returns the offset of the first. Creates the log if necessary.
    ///
    /// Internal retries never duplicate entries. If the future is dropped, the entries may still be appended.
    ///
    /// # Errors
    /// [`CoordinationError::Unavailable`] if the outcome is unknown. [`CoordinationError::Refused`] if a
    /// limit is exceeded or the log was deleted concurrently, in which case nothing was appended.
    pub async fn append_all(&self, entries: Vec<Bytes>) -> Result<LogOffset> {
        self.append_with(None, entries).await
    }

    /// Appends one entry under the fencing token of an election or a lock.
    ///
    /// The log rejects the entry if it has accepted one with a newer token, so a previous leader or holder
    /// cannot append once its successor has appended. A successor should therefore read the log after its
    /// first append, not before.
    ///
    /// # Errors
    /// [`Refusal::Fenced`] if the token is stale, [`Refusal::TokenUnknown`] if it belongs to no holder, or
    /// [`Refusal::Version`] while a member of the group runs a release without fencing. Nothing is appended then. See also
    /// [`append_all`](Self::append_all).
    pub async fn append_fenced(&self, token: FencingToken, entry: impl Into<Bytes>) -> Result<LogOffset> {
        self.append_all_fenced(token, vec![entry.into()]).await
    }

    /// Appends the entries atomically under a fencing token and returns the offset of the first.
    ///
    /// # Errors
    /// See [`append_fenced`](Self::append_fenced).
    pub async fn append_all_fenced(&self, token: FencingToken, entries: Vec<Bytes>) -> Result<LogOffset> {
        self.append_with(Some(token), entries).await
    }

    async fn append_with(&self, token: Option<FencingToken>, entries: Vec<Bytes>) -> Result<LogOffset> {
        let mut slot = self.writer.lock().await;
        let idle = if slot.writer.is_none() { self.client.idle_writers.take(&self.name) } else { None };
        match self.append_as(&mut slot.writer, idle, token, entries.clone()).await {
            // A quorum-loss recovery dropped some of this writer's earlier appends. The refused append is not
            // in the log, so it is safe to retry with a new writer.
            Err(CoordinationError::Refused(Refusal::SequenceGap { .. })) => {
                self.append_as(&mut slot.writer, None, token, entries).await
            }
            other => other,
        }
    }

    async fn append_as(
        &self,
        slot: &mut Option<Writer>,
        idle: Option<Writer>,
        token: Option<FencingToken>,
        entries: Vec<Bytes>,
    ) -> Result<LogOffset> {
        // Take the writer out of the slot. If the outcome is unknown, the next append then opens a new writer
        // instead of leaving a gap in the sequence.
        let mut writer = match slot.take() {
            Some(writer) => writer,
            None => {
                // Validate first, so that an invalid append does not create the log.
                self.append_by(WriterId::default(), WriterSequence(0), token, entries.clone()).check()?;
                self.open_writer(idle).await?
            }
        };
        writer.sequence.0 += 1;
        let append = self.append_by(writer.id, writer.sequence, token, entries);
        match self.client.requester.request(append, REQUEST_TIMEOUT).await {
            Ok(Answer::Appended { first, .. }) => {
                *slot = Some(writer);
                Ok(first)
            }
            Ok(other) => Err(CoordinationError::Protocol(format!("{other:?}"))),
            Err(CoordinationError::Refused(refusal)) => {
                // Leaders that run an older release report a full disk without checking for a duplicate, so
                // after `DiskFull` the sequence number may already be taken.
                if !is_writer_history_lost(&refusal) && refusal != Refusal::DiskFull {
                    // Nothing was appended, so the sequence number can be reused.
                    writer.sequence.0 -= 1;
                    *slot = Some(writer);
                }
                Err(refusal.into())
            }
            Err(other) => Err(other),
        }
    }

    /// Appends an entry and simulates a lost reply.
    #[cfg(test)]
    pub(crate) async fn append_losing_reply(&self, entry: &'static str) -> Result<LogOffset> {
        let mut slot = self.writer.lock().await;
        let before = slot.writer;
        let appended = self.append_as(&mut slot.writer, None, None, vec![entry.into()]).await;
        slot.writer = before;
        appended
    }

    fn append_by(
        &self,
        writer: WriterId,
        sequence: WriterSequence,
        token: Option<FencingToken>,
        entries: Vec<Bytes>,
    ) -> Request {
        let log = self.name.clone();
        match token {
            Some(token) => Request::AppendFenced { token, log, writer, sequence, entries },
            None => Request::Append { log, writer, sequence, entries },
        }
    }

    /// Returns `idle` if the log still tracks that writer, and a new one otherwise.
    async fn open_writer(&self, idle: Option<Writer>) -> Result<Writer> {
        let nonce = idle.map_or_else(|| Nonce(self.client.agent.draw()), |idle| idle.nonce);
        let open = Request::OpenWriter { log: self.name.clone(), nonce };
        match self.client.requester.request(open, REQUEST_TIMEOUT).await? {
            Answer::WriterOpened { writer: id, .. } => Ok(idle
                .filter(|idle| idle.id == id)
                .unwrap_or(Writer { nonce, id, sequence: WriterSequence(0) })),
            other => Err(CoordinationError::Protocol(format!("{other:?}"))),
        }
    }

    /// Reads one page starting at `from`, or at the oldest retained entry if that is later. The page is empty
    /// at the end of the log.
    ///
    /// # Errors
    /// [`CoordinationError`] if the group does not respond.
    pub async fn read(&self, from: LogOffset) -> Result<LogPage> {
        self.client.agent.prepare_log_query().await;
        self.read_appended(from).await
    }

    async fn read_appended(&self, from: LogOffset) -> Result<LogPage> {
        let query = Query::LogEntries { log: self.name.clone(), from };
        let QueryResult { logs, entries, .. } = self.client.requester.query(query, REQUEST_TIMEOUT).await?;
        Ok(LogPage { log: logs.into_iter().next(), entries })
    }

    /// Searches a bounded part of the log, starting at `from`, for the captured messages that match `pattern` and were
    /// published within `times`.
    ///
    /// # Errors
    /// [`Refusal::LogUnknown`] if the log does not exist. Another [`CoordinationError`] if the group does not respond.
    pub async fn search(
        &self,
        pattern: &str,
        times: Range<UnixMillis>,
        from: LogOffset,
    ) -> Result<HistoryPage> {
        self.client.agent.prepare_log_query().await;
        let selection = Selection { pattern: pattern.to_owned(), times };
        let query = Query::History { log: self.name.clone(), from, selection: selection.clone() };
        let QueryResult { logs, mut entries, searched, .. } =
            self.client.requester.query(query, REQUEST_TIMEOUT).await?;
        let &LogInfo { first, next: end, .. } = logs.first().ok_or(Refusal::LogUnknown)?;
        // An older release returns an ordinary page.
        let next = searched.or(entries.last().map(|last| LogOffset(last.offset.0 + 1))).unwrap_or(end);
        entries.retain(|entry| searched.is_some() || selection.includes(entry));
        Ok(HistoryPage { entries, next, end, first })
    }

    /// Returns a stream of existing and future entries, starting at `from`.
    pub fn tail(&self, from: LogOffset) -> LogTail<T, S> {
        let watch = self.client.watched.log(&self.name);
        LogTail {
            log: self.clone(),
            next: from,
            page: VecDeque::new(),
            watch,
            group: None,
            id: None,
            recoveries: None,
            reading: None,
            idle_until: None,
        }
    }

    /// Fetches the log's bounds and settings, or `None` if it does not exist.
    ///
    /// # Errors
    /// [`CoordinationError`] if the group does not respond.
    pub async fn info(&self) -> Result<Option<LogInfo>> {
        self.client.agent.prepare_log_query().await;
        Ok(self.describe().await?.logs.into_iter().next())
    }

    /// Sets the retention policy. By default a log keeps everything.
    ///
    /// # Errors
    /// [`CoordinationError::Refused`] if the log does not exist or the policy would retain nothing.
    pub async fn retain(&self, retention: Retention) -> Result<()> {
        let retain = |retention| {
            let retain = Request::Retain { log: self.name.clone(), retention };
            self.client.requester.request(retain, REQUEST_TIMEOUT)
        };
        let for_first = retention.for_first();
        match retain(retention).await {
            // A leader running the first release does not support unlimited logs.
            Err(CoordinationError::Refused(
                Refusal::TooLarge { of: Bounded::RetainedEntries, .. }
                | Refusal::Full { of: Bounded::RetainedBytes, .. },
            )) if for_first != retention => retain(for_first).await.map(drop),
            other => other.map(drop),
        }
    }

    /// Deletes the log and its entries. A later append creates a new log that starts at offset 0.
    ///
    /// # Errors
    /// [`CoordinationError`] if the group does not respond.
    pub async fn delete(&self) -> Result<()> {
        self.client.requester.request(Request::DropLog { log: self.name.clone() }, REQUEST_TIMEOUT).await?;
        self.discard_snapshot();
        Ok(())
    }

    /// Carries out an operation on the log's capture or consumers.
    pub(super) async fn operate(&self, operation: QueueOperation) -> Result<Answer> {
        let request = Request::Queue { log: self.name.clone(), operation };
        let mut retries = 0;
        loop {
            match self.client.requester.request(request.clone(), REQUEST_TIMEOUT).await {
                Err(CoordinationError::Refused(Refusal::Version { .. })) if retries < UPGRADE_RETRIES => {}
                answered => return answered,
            }
            retries += 1;
            tokio::time::sleep(UPGRADE_RETRY_DELAY).await;
        }
    }

    /// Fetches the log's bounds together with its capture and consumers.
    pub(super) async fn describe(&self) -> Result<QueryResult> {
        self.client.requester.query(Query::Log(self.name.clone()), REQUEST_TIMEOUT).await
    }

    /// Lets waiters rely on `snapshot` instead of polling, in a mesh with private or metered nodes. On a LAN, polling
    /// is free and detects a failed leader sooner.
    pub(super) fn remember(&self, watch: &LogWatch, snapshot: LogSnapshot) {
        if self.client.agent.saves_traffic() {
            watch.store(snapshot);
        }
    }

    pub(super) fn discard_snapshot(&self) {
        self.client.watched.with_log(&self.name, WatchedLog::discard_snapshot);
    }

    /// Runs the local checks of a query, for a waiter that sends none.
    pub(super) fn check_can_wait(&self) -> Result<()> {
        self.client.agent.guard.may_use(Some(Object::Log(self.name.as_str())))?;
        self.client.agent.check_can_call()
    }
}

/// The stream returned by [`Log::tail`].
pub struct LogTail<T: Transport, S: LogStore> {
    log: Log<T, S>,
    next: LogOffset,
    page: VecDeque<LogEntry>,
    watch: LogWatch,
    /// The group that served the last read.
    group: Option<GroupId>,
    /// Distinguishes the log from a re-created one of the same name.
    id: Option<LogId>,
    /// The log's recoveries at the last read.
    recoveries: Option<Vec<LogRecovery>>,
    /// The read in progress and its start, which outlive a cancelled call.
    reading: Option<(Instant, AbortOnDropHandle<Result<LogPage>>)>,
    /// Time of the next poll, after a read that found nothing.
    idle_until: Option<Instant>,
}

macula_proto::opaque_debug!(LogTail<T: Transport, S: LogStore>);

impl<T: Transport, S: LogStore> LogTail<T, S> {
    /// Returns the offset of the next entry. Persist it to resume after a crash.
    pub const fn position(&self) -> LogOffset {
        self.next
    }

    /// Waits for the next entry. Entries removed by retention are skipped, which shows as a gap in the
    /// offsets.
    ///
    /// # Cancel safety
    /// This method is cancel safe. If it is dropped before it completes, the next call resumes its read.
    ///
    /// # Errors
    /// [`CoordinationError::LogRewound`], once, if entries that were already returned are gone: after a
    /// quorum-loss recovery, after the node abandoned its group, or after the log was deleted and re-created.
    /// The tail resumes at the first offset that may have changed.
    ///
    /// Another [`CoordinationError`] if the group does not respond for ten seconds. The position is then
    /// unchanged.
    pub async fn next(&mut self) -> Result<LogEntry> {
        loop {
            if let Some(entry) = self.page.pop_front() {
                self.next = LogOffset(entry.offset.0 + 1);
                return Ok(entry);
            }
            if let Some(until) = self.idle_until {
                self.watch.wait(until.saturating_duration_since(Instant::now())).await;
                self.idle_until = None;
            }
            // Taking a snapshot would mark changes as seen that a read in progress may lack.
            let snapshot = if self.reading.is_none() { self.watch.snapshot() } else { None };
            match snapshot.filter(|snapshot| snapshot.ends_before(self.next)) {
                Some(snapshot) => {
                    self.log.check_can_wait()?;
                    self.check_rewound(snapshot.log.as_ref())?;
                }
                None => self.read_page().await?,
            }
            if self.page.is_empty() {
                self.idle_until = Some(Instant::now() + POLL_INTERVAL);
            }
        }
    }

    async fn read_page(&mut self) -> Result<()> {
        let (at, reading) = self.reading.get_or_insert_with(|| {
            let log = self.log.clone();
            let from = self.next;
            (
                Instant::now(),
                AbortOnDropHandle::new(tokio::spawn(boxed(async move { log.read_appended(from).await }))),
            )
        });
        let at = *at;
        let read = reading.await;
        self.reading = None;
        let LogPage { log, entries } =
            read.map_err(|cause| CoordinationError::Stopped(cause.to_string()))??;
        self.watch.discard_unless_equal(log.as_ref());
        self.check_rewound(log.as_ref())?;
        self.page = entries.into();
        if self.page.is_empty() {
            self.log.remember(&self.watch, LogSnapshot { at, log, consumers: Vec::new() });
        }
        Ok(())
    }

    /// Rewinds the tail and fails if entries that it has returned no longer exist.
    fn check_rewound(&mut self, log: Option<&LogInfo>) -> Result<()> {
        let newest = log.and_then(|log| log.recovered.last()).map_or(Epoch(0), |recovery| recovery.epoch);
        let known = self.recoveries.replace(log.map(|log| log.recovered.clone()).unwrap_or_default());
        let lineage = self.log.client.agent.lineage();
        let of_before = self.group;
        self.group = lineage.first().copied().or(of_before);
        let was_given_up =
            of_before.is_some_and(|before| self.group != Some(before) && !lineage.contains(&before));
        let was_deleted =
            log.is_some_and(|log| self.id.replace(log.id).is_some_and(|before| before != log.id));
        if (was_given_up || was_deleted) && self.next > LogOffset(0) {
            self.next = LogOffset(0);
            return Err(CoordinationError::LogRewound {
                log: self.log.name.clone(),
                epoch: newest,
                from: self.next,
            });
        }
        let Some(log) = log else { return Ok(()) };
        let Some(known) = known else { return Ok(()) };
        match LogRecovery::first_change(&known, &log.recovered) {
            Some(from) if from < self.next => {
                self.next = from;
                Err(CoordinationError::LogRewound { log: log.log.clone(), epoch: newest, from })
            }
            _ => Ok(()),
        }
    }
}

/// Returns whether the log has lost this writer's history, through deletion or a recovery.
const fn is_writer_history_lost(refusal: &Refusal) -> bool {
    matches!(
        refusal,
        Refusal::WriterUnknown(_)
            | Refusal::WriterForeign(_)
            | Refusal::SequenceGap { .. }
            | Refusal::SequenceOver { .. }
    )
}
