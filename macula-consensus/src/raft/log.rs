//! openraft's log and vote storage, implemented on a [`LogStore`].
//!
//! Appended entries must be readable before they reach the disk, so the newest are also cached in memory for
//! the state machine and for replication.

use std::collections::VecDeque;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;

use bytes::Bytes;
use futures_util::{Stream, TryStreamExt as _, stream};
use openraft::entry::RaftEntry as _;
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{OptionalSend, RaftLogReader};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::watch;

use super::candidacy::ElectionState;
use super::codec::{ballot_in, ballot_out, entry_in, entry_out, position_in, position_out, stored};
use super::types::{Ballot, Entry, Position, Types};
use crate::{GroupId, LogStore, Slot, StoreError, Write};
use macula_consensus_store::{Batch, read_for_engine, write_durably};

/// Maximum size of the entries in one message, in bytes. A single entry may be larger.
const MESSAGE_BYTES_MAX: usize = 256 * 1024;

/// Size of the cache of recent entries, in bytes. Unsynced entries stay cached even if they exceed this size.
const RECENT_BYTES_MAX: usize = 2 * 1024 * 1024;

/// A group's Raft log. Clones refer to the same log.
pub(crate) struct RaftLog<S> {
    group: GroupId,
    store: Arc<S>,
    shared: Arc<Mutex<Shared>>,
    /// The index after the last entry that was appended.
    end: watch::Sender<u64>,
    election_state: ElectionState,
}

/// A summary of a member's persisted Raft state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct DurableState {
    /// The last term in which the member voted.
    pub(crate) term: u64,
    /// The last log entry.
    pub(crate) last: Option<Position>,
    /// The last entry known to be committed.
    pub(crate) committed: Option<Position>,
}

struct Shared {
    ballot: Option<Ballot>,
    committed: Option<Position>,
    purged: Option<Position>,
    last: Option<Position>,
    recent: Recent,
}

/// The cached tail of the log.
#[derive(Default)]
struct Recent {
    entries: VecDeque<(Entry, usize)>,
    bytes: usize,
    /// Entries before this index are on the disk.
    synced: u64,
}

impl<S> Clone for RaftLog<S> {
    fn clone(&self) -> Self {
        let Self { group, store, shared, end, election_state } = self;
        let store = store.clone();
        let shared = shared.clone();
        let election_state = election_state.clone();
        Self { group: *group, store, shared, end: end.clone(), election_state }
    }
}

impl Recent {
    fn first(&self) -> Option<u64> {
        self.entries.front().map(|(entry, _)| entry.index())
    }

    fn push(&mut self, entry: Entry, bytes: usize) {
        self.bytes += bytes;
        self.entries.push_back((entry, bytes));
        self.shrink();
    }

    fn shrink(&mut self) {
        while self.bytes > RECENT_BYTES_MAX
            && let Some((entry, bytes)) = self.entries.front()
            && entry.index() < self.synced
        {
            self.bytes -= bytes;
            self.entries.pop_front();
        }
    }

    fn retain(&mut self, stays: impl Fn(u64) -> bool) {
        self.entries.retain(|(entry, _)| stays(entry.index()));
        self.bytes = self.entries.iter().map(|(_, bytes)| bytes).sum();
    }

    /// Returns the entries in `from..end`, up to `bytes_max` but at least one.
    fn read(&self, from: u64, end: u64, bytes_max: usize) -> Vec<Entry> {
        let Some(first) = self.first() else { return Vec::new() };
        let skipped = usize::try_from(from.saturating_sub(first)).unwrap_or(usize::MAX);
        let mut room = bytes_max;
        let mut taken = Vec::new();
        for (entry, bytes) in self.entries.iter().skip(skipped) {
            if entry.index() >= end || (*bytes > room && !taken.is_empty()) {
                break;
            }
            room = room.saturating_sub(*bytes);
            taken.push(entry.clone());
        }
        taken
    }
}

impl<S: LogStore> RaftLog<S> {
    /// Loads the log's metadata from the store.
    ///
    /// # Errors
    /// [`StoreError`] if the store fails or its contents are malformed.
    pub(crate) fn open(group: GroupId, store: Arc<S>) -> Result<Self, StoreError> {
        let position = |slot| Ok::<_, StoreError>(stored(&*store, group, slot)?.map(position_in));
        let committed = position(Slot::Committed)?;
        let (entry, synced) = match store.bounds(group)? {
            Some((_, last)) => (store.entries(group, last, last + 1, 0)?.pop(), last + 1),
            None => (None, 0),
        };
        let entry = entry.map(|(_, bytes)| entry_in(bytes)).transpose()?;
        // Read the purge position and the vote last. A running engine writes both before it shortens the log,
        // so another order could make acknowledged entries look lost.
        let purged = position(Slot::Purged)?;
        let ballot = stored(&*store, group, Slot::Vote)?.map(|ballot| ballot_in(Some(ballot))).transpose()?;
        let last = entry.map(|entry| entry.log_id()).max(purged);
        let recent = Recent { synced, ..Recent::default() };
        let end = watch::Sender::new(last.map_or(0, |last: Position| last.index + 1));
        let shared = Shared { ballot, committed, purged, last, recent };
        let shared = Arc::new(Mutex::new(shared));
        let election_state = ElectionState::new(super::Timing::default());
        Ok(Self { group, store, shared, end, election_state })
    }

    /// Returns the last term, entry and commit position.
    pub(crate) fn durable(&self) -> DurableState {
        let shared = self.shared.lock();
        let term = shared.ballot.map_or(0, |ballot| ballot.leader_id.term);
        // Purged entries are in the snapshot, and therefore committed.
        DurableState { term, last: shared.last, committed: shared.committed.max(shared.purged) }
    }

    /// Subscribes to the log's end index.
    pub(crate) fn end(&self) -> watch::Receiver<u64> {
        self.end.subscribe()
    }

    /// Reports vote writes to `election_state`.
    pub(super) fn noting(self, election_state: ElectionState) -> Self {
        Self { election_state, ..self }
    }

    fn write_lazily(&self, writes: Vec<Write>) -> io::Result<()> {
        Ok(self.store.write(Batch { group: self.group, writes, urgent: false, done: None })?)
    }

    /// Checks whether the positions `sent` by a leader conflict with a locally committed entry, and records a
    /// conflict.
    ///
    /// Raft rules out such a conflict unless a voter forgets what it acknowledged. The engine relies on this
    /// guarantee, and would panic or confuse the two entries.
    pub(super) fn contradicts(
        &self,
        ballot: &Ballot,
        sent: impl Iterator<Item = Position>,
    ) -> Result<bool, StoreError> {
        let (mine, committed, purged) = {
            let shared = self.shared.lock();
            (shared.ballot, shared.committed.max(shared.purged), shared.purged)
        };
        // A deposed leader may legitimately lack the entry.
        let leads = mine.is_none_or(|mine| *ballot >= mine);
        let Some(committed) = committed.filter(|_| leads) else { return Ok(false) };
        let Some(at) = sent.take_while(|at| at.index <= committed.index).last() else { return Ok(false) };
        let is_same = if at.index == committed.index {
            at == committed
        } else if let Some(purged) = purged.filter(|purged| at.index <= purged.index) {
            // The local entry was purged, so only check that `at` does not come after the last purged
            // position.
            at <= purged
        } else {
            self.read(at.index, at.index + 1, 0)?.first().is_none_or(|entry| entry.log_id() == at)
        };
        if !is_same {
            self.election_state.note_contradiction();
        }
        Ok(!is_same)
    }

    /// Reads entries in `from..end` from the disk or the cache.
    pub(super) fn read(&self, from: u64, end: u64, bytes_max: usize) -> Result<Vec<Entry>, StoreError> {
        let first = {
            let shared = self.shared.lock();
            match shared.recent.first() {
                Some(first) if first <= from => return Ok(shared.recent.read(from, end, bytes_max)),
                first => first.unwrap_or(u64::MAX),
            }
        };
        let stored = self.store.entries(self.group, from, end.min(first), bytes_max)?;
        if stored.is_empty() {
            return Ok(self.shared.lock().recent.read(first, end, bytes_max));
        }
        stored.into_iter().map(|(_, bytes)| Ok(entry_in(bytes)?)).collect()
    }

    /// Streams a range page by page, since a catch-up may not fit in memory.
    fn stream(&self, (from, end): (u64, u64)) -> impl Stream<Item = io::Result<Entry>> + Send + use<S> {
        let pages = stream::try_unfold((self.clone(), from), move |(log, from)| async move {
            let page = read_for_engine(&*log.store, || log.read(from, end, MESSAGE_BYTES_MAX)).await?;
            let next = page.last().map(|last| last.index() + 1);
            Ok::<_, io::Error>(next.map(|next| (stream::iter(page.into_iter().map(Ok)), (log, next))))
        });
        pages.try_flatten()
    }
}

/// Converts a range to half-open bounds.
fn bounds(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let from = match range.start_bound() {
        Bound::Included(from) => *from,
        Bound::Excluded(before) => before.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(last) => last.saturating_add(1),
        Bound::Excluded(end) => *end,
        Bound::Unbounded => u64::MAX,
    };
    (from, end)
}

impl<S: LogStore> RaftLogReader<Types> for RaftLog<S> {
    async fn try_get_log_entries<R>(&mut self, range: R) -> Result<Vec<Entry>, io::Error>
    where
        R: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        self.stream(bounds(&range)).try_collect().await
    }

    async fn read_vote(&mut self) -> Result<Option<Ballot>, io::Error> {
        Ok(self.shared.lock().ballot)
    }

    async fn entries_stream<R>(
        &mut self,
        range: R,
    ) -> impl Stream<Item = Result<Entry, io::Error>> + OptionalSend
    where
        R: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        self.stream(bounds(&range))
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, io::Error> {
        Ok(read_for_engine(&*self.store, || self.read(start, end, MESSAGE_BYTES_MAX)).await?)
    }
}

impl<S: LogStore> RaftLogStorage<Types> for RaftLog<S> {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<Types>, io::Error> {
        let shared = self.shared.lock();
        Ok(LogState { last_purged_log_id: shared.purged, last_log_id: shared.last })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, ballot: &Ballot) -> Result<(), io::Error> {
        let bytes = Bytes::from(ballot_out(ballot).encode_to_vec());
        let _writing = self.election_state.write();
        write_durably(&*self.store, self.group, vec![Write::Set(Slot::Vote, bytes)]).await?;
        self.shared.lock().ballot = Some(*ballot);
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<Position>) -> Result<(), io::Error> {
        self.shared.lock().committed = committed;
        let Some(committed) = committed else { return Ok(()) };
        let bytes = Bytes::from(position_out(&committed).encode_to_vec());
        self.write_lazily(vec![Write::Set(Slot::Committed, bytes)])
    }

    async fn read_committed(&mut self) -> Result<Option<Position>, io::Error> {
        Ok(self.shared.lock().committed)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut writes = Vec::new();
        let mut end = 0;
        {
            let mut shared = self.shared.lock();
            for entry in entries {
                end = entry.index() + 1;
                shared.last = Some(entry.log_id());
                let encoded = Bytes::from(entry_out(&entry).encode_to_vec());
                let bytes = size_of::<Entry>() + encoded.len();
                writes.push(Write::Append(entry.index(), encoded));
                shared.recent.push(entry, bytes);
            }
        }
        self.end.send_replace(end);
        let shared = self.shared.clone();
        let done = Box::new(move |result: Result<(), StoreError>| {
            if result.is_ok() {
                let recent = &mut shared.lock().recent;
                // A later truncation may have removed some of these entries.
                let last = recent.entries.back().map_or(end, |(entry, _)| entry.index() + 1);
                recent.synced = recent.synced.max(end.min(last));
                recent.shrink();
            }
            callback.io_completed(result.map_err(io::Error::from));
        });
        Ok(self.store.write(Batch { group: self.group, writes, urgent: true, done: Some(done) })?)
    }

    async fn truncate_after(&mut self, last: Option<Position>) -> Result<(), io::Error> {
        let from = last.map_or(0, |last| last.index + 1);
        {
            let mut shared = self.shared.lock();
            shared.recent.retain(|index| index < from);
            shared.recent.synced = shared.recent.synced.min(from);
            shared.last = shared.last.min(last);
        }
        Ok(write_durably(&*self.store, self.group, vec![Write::Truncate(from)]).await?)
    }

    async fn purge(&mut self, through: Position) -> Result<(), io::Error> {
        {
            let mut shared = self.shared.lock();
            shared.recent.retain(|index| index > through.index);
            shared.purged = Some(through);
            shared.last = shared.last.max(Some(through));
        }
        let purged = Write::Set(Slot::Purged, position_out(&through).encode_to_vec().into());
        // The entries remain readable until this is written.
        let writes = vec![purged, Write::Purge(through.index)];
        Ok(self.store.write(Batch { group: self.group, writes, urgent: true, done: None })?)
    }
}
