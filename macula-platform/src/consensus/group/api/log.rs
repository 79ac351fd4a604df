//! Logs, as applications use them.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_transport::Transport;
use tokio::sync::{Mutex, watch};

use crate::consensus::group::api::election::PATIENCE;
use crate::consensus::group::error::{CoordinationError, Result};
use crate::consensus::group::session::client::Client;
use crate::consensus::group::session::seen::{Look, Seen};
use crate::consensus::group::session::watched::Bounds;
use crate::consensus::objects::limits::Bounded;
use crate::consensus::objects::{
    Answer, Epoch, FencingToken, LogId, LogInfo, LogName, LogOffset, Nonce, Refusal, Request, Retention,
    WriterId, WriterSequence,
};
use crate::consensus::raft::LogEntry;
use crate::consensus::{GroupId, LogStore};

/// A tail asks so often whether there is more, should it have missed what it was told.
const ASK_AGAIN: Duration = Duration::from_secs(2);

/// A log of a realm: entries in one order, each appended once, kept as its [`Retention`] says.
///
/// Clones share one writer: their appends go one after the other. Two logs opened by the same name append side by side.
pub struct Log<T: Transport, S: LogStore> {
    name: LogName,
    client: Arc<Client<T, S>>,
    writer: Arc<Mutex<Option<Writer>>>,
}

/// This node as a writer of the log.
#[derive(Clone, Copy, Debug, Default)]
struct Writer {
    id: WriterId,
    sequence: WriterSequence,
}

impl<T: Transport, S: LogStore> Clone for Log<T, S> {
    fn clone(&self) -> Self {
        Self { name: self.name.clone(), client: self.client.clone(), writer: self.writer.clone() }
    }
}

/// What was read of a log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogPage {
    /// The log; `None` if there is none of that name.
    pub log: Option<LogInfo>,
    /// Entries, in order: as many as fit half a MiB, at most 256.
    pub entries: Vec<LogEntry>,
}

impl<T: Transport, S: LogStore> Log<T, S> {
    pub(crate) fn new(client: Arc<Client<T, S>>, name: LogName) -> Self {
        Self { name, client, writer: Arc::default() }
    }

    /// Its name.
    pub const fn name(&self) -> &LogName {
        &self.name
    }

    /// Appends one entry, and returns its offset. See [`append_all`](Self::append_all).
    ///
    /// # Errors
    /// The same.
    pub async fn append(&self, entry: impl Into<Bytes>) -> Result<LogOffset> {
        self.append_all(vec![entry.into()]).await
    }

    /// Appends entries one behind the other, all or none, and returns the offset of the first. The log is created if it is not
    /// there.
    ///
    /// Each call appends once, however often the group had to be asked. A call whose future is dropped may have appended.
    ///
    /// # Errors
    /// [`CoordinationError::Unavailable`]: it may have appended, or not. [`CoordinationError::Refused`] past a limit, or if the log
    /// was dropped meanwhile: then nothing was appended.
    pub async fn append_all(&self, entries: Vec<Bytes>) -> Result<LogOffset> {
        self.append_with(None, entries).await
    }

    /// Appends one entry as whoever has the fencing token: as the leader of an election, or the holder of a lock. The log refuses it if
    /// an entry came with a newer token. So once somebody else was granted the election or the lock and has appended, nothing comes from
    /// the one before: read the log after your first append, not before it.
    ///
    /// # Errors
    /// [`Refusal::Fenced`] if an entry came with a newer token; [`Refusal::Version`] while some member of the group runs a release that
    /// does not know fencing. Nothing was appended then. Else as [`append_all`](Self::append_all).
    pub async fn append_fenced(&self, token: FencingToken, entry: impl Into<Bytes>) -> Result<LogOffset> {
        self.append_all_fenced(token, vec![entry.into()]).await
    }

    /// Appends entries so, one behind the other, all or none, and returns the offset of the first.
    ///
    /// # Errors
    /// As [`append_fenced`](Self::append_fenced).
    pub async fn append_all_fenced(&self, token: FencingToken, entries: Vec<Bytes>) -> Result<LogOffset> {
        self.append_with(Some(token), entries).await
    }

    async fn append_with(&self, token: Option<FencingToken>, entries: Vec<Bytes>) -> Result<LogOffset> {
        let mut slot = self.writer.lock().await;
        match self.append_as(&mut slot, token, entries.clone()).await {
            // The group was recovered from a lost quorum, and some of this writer's appends were lost: so this one is certainly
            // not there, and goes on as another writer's.
            Err(CoordinationError::Refused(Refusal::SequenceGap { .. })) => {
                self.append_as(&mut slot, token, entries).await
            }
            other => other,
        }
    }

    async fn append_as(
        &self,
        slot: &mut Option<Writer>,
        token: Option<FencingToken>,
        entries: Vec<Bytes>,
    ) -> Result<LogOffset> {
        // Taken, so that an append whose outcome is not known is followed by a new writer, not by a gap in the numbers.
        let mut writer = match slot.take() {
            Some(writer) => writer,
            None => {
                // No log is created for what it would not take.
                self.append_by(Writer::default(), token, entries.clone()).check()?;
                self.open_writer().await?
            }
        };
        writer.sequence.0 += 1;
        let append = self.append_by(writer, token, entries);
        match self.client.agent.request(append, PATIENCE).await {
            Ok(Answer::Appended { first, .. }) => {
                *slot = Some(writer);
                Ok(first)
            }
            Ok(other) => Err(CoordinationError::Protocol(format!("{other:?}"))),
            Err(CoordinationError::Refused(refusal)) => {
                // Leaders of earlier releases say that the disk is full without a look at what the log has: the number may be taken.
                if !is_of_another_history(&refusal) && refusal != Refusal::DiskFull {
                    // Nothing was appended, so the number is free.
                    writer.sequence.0 -= 1;
                    *slot = Some(writer);
                }
                Err(refusal.into())
            }
            Err(other) => Err(other),
        }
    }

    /// Appends an entry, and goes on as if no answer had come.
    #[cfg(test)]
    pub(crate) async fn append_unheard(&self, entry: &'static str) -> Result<LogOffset> {
        let mut slot = self.writer.lock().await;
        let before = *slot;
        let appended = self.append_as(&mut slot, None, vec![entry.into()]).await;
        *slot = before;
        appended
    }

    fn append_by(&self, writer: Writer, token: Option<FencingToken>, entries: Vec<Bytes>) -> Request {
        let log = self.name.clone();
        let Writer { id: writer, sequence } = writer;
        match token {
            Some(token) => Request::AppendFenced { token, log, writer, sequence, entries },
            None => Request::Append { log, writer, sequence, entries },
        }
    }

    async fn open_writer(&self) -> Result<Writer> {
        let open = Request::OpenWriter { log: self.name.clone(), nonce: Nonce(self.client.agent.draw()) };
        match self.client.agent.request(open, PATIENCE).await? {
            Answer::WriterOpened { writer, .. } => Ok(Writer { id: writer, sequence: WriterSequence(0) }),
            other => Err(CoordinationError::Protocol(format!("{other:?}"))),
        }
    }

    /// Entries from an offset on, or from the oldest that is kept if that is later: one page, empty at the end.
    ///
    /// # Errors
    /// [`CoordinationError`] if the group does not answer.
    pub async fn read(&self, from: LogOffset) -> Result<LogPage> {
        let look = Look::LogEntries { log: self.name.clone(), from };
        let Seen { logs, entries, .. } = self.client.agent.look(look, PATIENCE).await?;
        Ok(LogPage { log: logs.into_iter().next(), entries })
    }

    /// Entries from an offset on, one after the other, also those that will be appended.
    pub fn tail(&self, from: LogOffset) -> LogTail<T, S> {
        let bounds = self.client.watched.log(&self.name);
        LogTail {
            log: self.clone(),
            next: from,
            page: VecDeque::new(),
            bounds,
            group: None,
            id: None,
            epoch: None,
        }
    }

    /// The log's bounds and settings; `None` if there is none of that name.
    ///
    /// # Errors
    /// [`CoordinationError`] if the group does not answer.
    pub async fn info(&self) -> Result<Option<LogInfo>> {
        let seen = self.client.agent.look(Look::Log(self.name.clone()), PATIENCE).await?;
        Ok(seen.logs.into_iter().next())
    }

    /// Says how much of the log is kept. A log that nobody limits keeps everything.
    ///
    /// # Errors
    /// [`CoordinationError::Refused`] if there is no such log, or nothing would be kept.
    pub async fn retain(&self, retention: Retention) -> Result<()> {
        let retain = |retention| {
            let retain = Request::Retain { log: self.name.clone(), retention };
            self.client.agent.request(retain, PATIENCE)
        };
        let for_first = retention.for_first();
        match retain(retention).await {
            // A leader of the first release knows no log without limits.
            Err(CoordinationError::Refused(
                Refusal::TooLarge { of: Bounded::RetainedEntries, .. }
                | Refusal::Full { of: Bounded::RetainedBytes, .. },
            )) if for_first != retention => retain(for_first).await.map(drop),
            other => other.map(drop),
        }
    }

    /// Deletes the log with all its entries. Whoever appends to it then creates a new one, with offsets from 0.
    ///
    /// # Errors
    /// [`CoordinationError`] if the group does not answer.
    pub async fn delete(&self) -> Result<()> {
        self.client.agent.request(Request::DropLog { log: self.name.clone() }, PATIENCE).await.map(drop)
    }
}

/// A log's entries as they come, see [`Log::tail`].
pub struct LogTail<T: Transport, S: LogStore> {
    log: Log<T, S>,
    next: LogOffset,
    page: VecDeque<LogEntry>,
    bounds: watch::Receiver<Bounds>,
    /// Whose log it is.
    group: Option<GroupId>,
    /// Which of its name.
    id: Option<LogId>,
    /// Of the last recovery that this tail knows of.
    epoch: Option<Epoch>,
}

impl<T: Transport, S: LogStore> LogTail<T, S> {
    /// The offset of the next entry: keep it to go on after a crash.
    pub const fn position(&self) -> LogOffset {
        self.next
    }

    /// Waits for the next entry. Entries that retention removed before they were read are passed over: offsets tell.
    ///
    /// # Errors
    /// [`CoordinationError::LogRewound`] once for each recovery from a lost quorum that took back entries which this tail has given,
    /// where the node gave up its group for another one, and where the log was deleted and begun anew: it goes on at the first offset
    /// that may hold another entry than before. [`CoordinationError`] if the group does not answer for ten seconds; the tail goes on
    /// where it was.
    pub async fn next(&mut self) -> Result<LogEntry> {
        loop {
            if let Some(entry) = self.page.pop_front() {
                self.next = LogOffset(entry.offset.0 + 1);
                return Ok(entry);
            }
            self.bounds.borrow_and_update();
            let LogPage { log, entries } = self.log.read(self.next).await?;
            self.look_back(log.as_ref())?;
            self.page = entries.into();
            if self.page.is_empty() {
                self.more().await;
            }
        }
    }

    /// Whether what this tail has given is still there.
    fn look_back(&mut self, log: Option<&LogInfo>) -> Result<()> {
        let newest = log.and_then(|log| log.recovered.last()).map_or(Epoch(0), |recovery| recovery.epoch);
        let known = self.epoch.replace(newest);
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
        let since = log.recovered.iter().filter(|recovery| recovery.epoch > known);
        match since.map(|recovery| recovery.from).min() {
            Some(from) if from < self.next => {
                self.next = from;
                Err(CoordinationError::LogRewound { log: log.log.clone(), epoch: newest, from })
            }
            _ => Ok(()),
        }
    }

    /// Waits until there may be more.
    async fn more(&mut self) {
        let next = self.next;
        let told = self.bounds.wait_for(|bounds| bounds.is_some_and(|(_, _, end)| end > next));
        let _ = tokio::time::timeout(ASK_AGAIN, told).await;
    }
}

/// Whether the log knows nothing of what the writer did: it was dropped, or what it had was lost in a recovery.
const fn is_of_another_history(refusal: &Refusal) -> bool {
    matches!(
        refusal,
        Refusal::WriterUnknown(_)
            | Refusal::WriterForeign(_)
            | Refusal::SequenceGap { .. }
            | Refusal::SequenceOver { .. }
    )
}
