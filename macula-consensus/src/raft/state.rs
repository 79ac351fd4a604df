//! openraft's state machine: the group's objects and the entries of its application logs.
//!
//! The objects live in memory. The disk holds a snapshot of them and the Raft log that follows it.
//! Application log entries are written without a sync as they are applied. They are durable before the
//! snapshot that covers them, and newer entries are replayed from the Raft log at startup.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use futures_util::{Stream, StreamExt as _};
use macula_proto::UnixMillis;
use macula_proto::sort::CollectTree as _;
use openraft::entry::RaftEntry as _;
use openraft::storage::{ApplyResponder, EntryResponder, RaftStateMachine};
use openraft::type_config::alias::SnapshotOf;
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};
use parking_lot::{Mutex, RwLock};
use prost::Message as _;
use tokio::sync::{Notify, broadcast, watch};

use super::codec::{image_in, image_out, stored};
use super::types::{Entry, Position, Proposal, SnapshotMeta, StoredMembership, Types};
use crate::objects::{
    Answer, Change, Command, Effects, GroupVersion, LogId, LogIndex, LogOffset, LogWrite, Objects,
    rules_write,
};
use crate::{GroupId, LogStore, Slot, StoreError, Write};
use macula_consensus_store::shares::{described_log, rules_log};
use macula_consensus_store::{Batch, Entries, read_for_engine, write_durably};

/// Number of changes that a watcher may lag behind before it must re-read the objects.
const CHANGES_MAX: usize = 4_096;

/// Capacity of the session change channel. Smaller, since such changes are rare and every slot takes memory.
const SESSION_CHANGES_MAX: usize = 1_024;

/// Number of command bytes applied between waits for the store. A member that catches up applies faster than
/// its disk can write.
const UNPACED_BYTES_MAX: usize = 256 * 1024;

/// Maximum number of command bytes between two snapshots. Bounds the replay at startup.
const BYTES_PER_SNAPSHOT: usize = 64 * 1024 * 1024;

/// The same for a group with compressed logs, beside which the Raft log's plain copies would be large.
const SHARED_BYTES_PER_SNAPSHOT: usize = 8 * 1024 * 1024;

/// One entry of an application log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogEntry {
    /// The entry's offset in the log.
    pub offset: LogOffset,
    /// Time of the append, by the leader's clock. Never earlier than that of the previous entry.
    pub stamp: UnixMillis,
    /// The payload.
    pub entry: Bytes,
}

/// Access to application log entries, including those not yet written to disk.
pub(crate) struct LogEntries<S> {
    pub(super) group: GroupId,
    pub(super) store: Arc<S>,
    pending: Arc<Mutex<BTreeMap<(LogId, u64), Bytes>>>,
    /// For each log, the last contiguous range received in a snapshot transfer since startup.
    sent: Arc<Mutex<BTreeMap<LogId, Range<u64>>>>,
}

impl<S> Clone for LogEntries<S> {
    fn clone(&self) -> Self {
        let Self { group, store, pending, sent } = self;
        Self { group: *group, store: store.clone(), pending: pending.clone(), sent: sent.clone() }
    }
}

impl<S: LogStore> LogEntries<S> {
    pub(crate) fn new(group: GroupId, store: Arc<S>) -> Self {
        Self { group, store, pending: Arc::default(), sent: Arc::default() }
    }

    /// Reads encoded entries in `from..end`, up to `bytes_max` but at least one if any exists.
    pub(crate) fn read(&self, log: LogId, from: u64, end: u64, bytes_max: usize) -> Entries {
        if from >= end {
            return Ok(Vec::new());
        }
        // Read the pending entries first. Any that are removed afterwards are already in the store.
        let pending: Vec<(u64, Bytes)> = {
            let pending = self.pending.lock();
            let found = pending.range((log, from)..(log, end));
            found.map(|((_, offset), entry)| (*offset, entry.clone())).collect()
        };
        let in_store = pending.first().map_or(end, |(first, _)| *first);
        if from >= in_store {
            return macula_consensus_store::fitting(pending.into_iter().map(Ok), bytes_max);
        }
        let stored = self.store.log_entries(self.group, log.number(), from, in_store, bytes_max)?;
        let next = stored.last().map_or(from, |(last, _)| last + 1);
        // If the page reaches the end of the stored entries, or a gap before that end, continue with the pending ones.
        let rest = pending.into_iter().filter(|_| next == in_store || next == from);
        macula_consensus_store::fitting(stored.into_iter().chain(rest).map(Ok), bytes_max)
    }

    /// Queues the writes of applied commands. They are readable immediately and synced with the next durable
    /// write.
    pub(super) fn write(&self, effects: Vec<LogWrite>) -> Result<(), StoreError> {
        if effects.is_empty() {
            return Ok(());
        }
        let mut writes = Vec::new();
        let mut puts = Vec::new();
        for effect in &effects {
            let write = store_write(effect);
            if let (LogWrite::Put { log, .. }, Write::LogPut { offset, entry, .. }) = (effect, &write) {
                puts.push(((*log, *offset), entry.clone()));
            }
            writes.push(write);
        }
        let keys: Vec<_> = puts.iter().map(|(key, _)| *key).collect();
        self.pending.lock().extend(puts);
        let pending = self.pending.clone();
        let done = Box::new(move |result: Result<(), StoreError>| {
            if result.is_ok() {
                let mut pending = pending.lock();
                for key in &keys {
                    pending.remove(key);
                }
            }
        });
        self.store.write(Batch { group: self.group, writes, urgent: false, done: Some(done) })
    }

    /// Writes only the entries that the store lacks, since a replay would duplicate most of them. Applies
    /// trims if `removes` is set.
    pub(super) async fn write_missing(
        &self,
        mut effects: Vec<LogWrite>,
        removes: bool,
    ) -> Result<(), StoreError> {
        let mut put = BTreeMap::<LogId, Range<u64>>::new();
        for write in &effects {
            if let LogWrite::Put { log, offset, .. } = write {
                put.entry(*log).or_insert(offset.0..offset.0).end = offset.0 + 1;
            }
        }
        let mut existing = BTreeMap::new();
        for (log, Range { start, end }) in put {
            let stored = self.store.log_entries(self.group, log.number(), start, end, usize::MAX)?;
            existing.extend(stored.into_iter().map(|(offset, entry)| ((log, offset), entry)));
        }
        effects.retain(|write| match write {
            // The rules delete entries too, and several versions of them have the same offset.
            LogWrite::Put { log, .. } if *log == log.of_rules() => removes,
            LogWrite::Put { log, offset, stamp, entry } => {
                existing.get(&(*log, offset.0)).is_none_or(|sealed| *sealed != seal(*stamp, entry))
            }
            LogWrite::Trim { .. } | LogWrite::Drop { .. } => removes,
        });
        if !effects.is_empty() {
            self.store.room().await;
        }
        self.write(effects)
    }

    /// Stores an entry received in a snapshot transfer.
    pub(crate) async fn take(&self, log: LogId, offset: u64, sealed: Bytes) -> Result<(), StoreError> {
        let put = Write::LogPut { log: log.number(), offset, entry: sealed };
        self.store.room().await;
        self.store.write(Batch { group: self.group, writes: vec![put], urgent: false, done: None })?;
        let mut sent = self.sent.lock();
        let sent = sent.entry(log).or_insert(offset..offset);
        let from = if sent.end == offset { sent.start } else { offset };
        *sent = from..offset + 1;
        Ok(())
    }

    /// Extends `end`, the end of a log's trusted entries, by the adjacent entries that a leader has sent.
    /// Stored entries beyond the result may be uncommitted remains of an interrupted recovery.
    pub(super) fn extend_trusted_end(&self, log: LogId, end: u64) -> u64 {
        let sent = self.sent.lock();
        sent.get(&log).filter(|sent| sent.start <= end).map_or(end, |sent| sent.end.max(end))
    }
}

pub(super) fn store_write(effect: &LogWrite) -> Write {
    match effect {
        LogWrite::Put { log, offset, stamp, entry } => {
            Write::LogPut { log: log.number(), offset: offset.0, entry: seal(*stamp, entry) }
        }
        LogWrite::Trim { log, up_to } => Write::LogTrim { log: log.number(), below: up_to.0 },
        LogWrite::Drop { log } => Write::LogTrim { log: log.number(), below: u64::MAX },
    }
}

fn seal(stamp: UnixMillis, entry: &[u8]) -> Bytes {
    let mut sealed = BytesMut::with_capacity(8 + entry.len());
    sealed.put_u64(stamp.0);
    sealed.put_slice(entry);
    sealed.freeze()
}

impl LogEntry {
    /// Decodes a stored entry and its timestamp.
    pub(crate) fn open(offset: u64, mut sealed: Bytes) -> Result<Self, StoreError> {
        if sealed.len() < 8 {
            return Err(StoreError::Damaged("a log entry is missing its timestamp".into()));
        }
        let stamp = UnixMillis(sealed.get_u64());
        Ok(Self { offset: LogOffset(offset), stamp, entry: sealed })
    }
}

/// An encoded snapshot of the objects.
#[derive(Clone, Debug)]
pub(crate) struct Image(pub(super) Bytes);

impl Image {
    /// Decodes the objects.
    pub(crate) fn objects(&self) -> Result<Objects, StoreError> {
        Objects::decode(&self.0).map_err(|cause| StoreError::Damaged(Arc::from(cause.to_string())))
    }
}

/// The part of the state machine that is shared with readers.
pub(crate) struct View {
    /// The objects as of the last applied command.
    pub(crate) objects: RwLock<Objects>,
    changes: broadcast::Sender<Change>,
    /// Only the session changes, which are a small fraction.
    session_changes: broadcast::Sender<Change>,
    /// Notified when a snapshot replaces the objects, which publishes no changes.
    pub(super) snapshots: watch::Sender<()>,
}

impl View {
    /// Returns whether the group's version has logs that are shared by site.
    pub(super) fn may_share(&self) -> bool {
        self.objects.read().version() >= GroupVersion::FOURTH
    }

    /// Subscribes to all changes. A receiver that lags gets an error and must re-read the objects.
    pub(crate) fn watch(&self) -> broadcast::Receiver<Change> {
        self.changes.subscribe()
    }

    /// Subscribes to session changes only.
    pub(crate) fn watch_sessions(&self) -> broadcast::Receiver<Change> {
        self.session_changes.subscribe()
    }
}

/// The changes to application logs since the Raft log was last purged to free space. The Raft log has a copy of each
/// appended entry, which outlasts the entry's removal.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Turnover {
    pub(super) appended_bytes: usize,
    pub(super) has_removed: bool,
}

/// The state machine of one group.
pub(crate) struct State<S> {
    pub(super) group: GroupId,
    pub(super) store: Arc<S>,
    pub(super) log_entries: LogEntries<S>,
    pub(super) view: Arc<View>,
    pub(super) applied: Option<Position>,
    pub(super) membership: StoredMembership,
    /// Bytes of commands since the last wait for the store.
    unpaced: usize,
    /// Bytes of commands since the last snapshot.
    behind_image: usize,
    /// Notified when a snapshot is due.
    pub(super) image_due: Arc<Notify>,
    pub(super) turnover: Arc<Mutex<Turnover>>,
    image_at: ImageAt,
}

/// Position of the snapshot on disk. Locked during snapshot writes, so that an older local snapshot cannot
/// overwrite a newer one from the leader after the log has been purged.
type ImageAt = Arc<tokio::sync::Mutex<Option<Position>>>;

/// A proposer's responder and the answer to send.
type Answered = (ApplyResponder<Types>, Option<Answer>);

impl<S: LogStore> State<S> {
    /// Creates an empty state machine.
    pub(crate) fn new(group: GroupId, store: Arc<S>) -> Self {
        let log_entries = LogEntries::new(group, store.clone());
        let view = View {
            objects: RwLock::default(),
            changes: broadcast::Sender::new(CHANGES_MAX),
            session_changes: broadcast::Sender::new(SESSION_CHANGES_MAX),
            snapshots: watch::Sender::new(()),
        };
        Self {
            group,
            store,
            log_entries,
            view: Arc::new(view),
            applied: None,
            membership: StoredMembership::default(),
            unpaced: 0,
            behind_image: 0,
            image_due: Arc::default(),
            turnover: Arc::default(),
            image_at: ImageAt::default(),
        }
    }

    /// Applies the next entry. Returns `None` for blank and membership entries.
    pub(super) fn apply_entry(&mut self, entry: Entry, effects: &mut Effects) -> Option<Answer> {
        let at = entry.log_id();
        let answer = match entry.payload {
            EntryPayload::Blank => None,
            EntryPayload::Normal(proposal) => {
                self.behind_image += proposal.0.len();
                self.unpaced += proposal.0.len();
                let earlier_writes = effects.writes.len();
                let answer = self.apply_command(at, proposal, effects);
                self.count_turnover(&effects.writes[earlier_writes..]);
                Some(answer)
            }
            EntryPayload::Membership(membership) => {
                self.membership = StoredMembership::new(Some(at), membership);
                None
            }
        };
        self.applied = Some(at);
        answer
    }

    fn count_turnover(&self, writes: &[LogWrite]) {
        let mut turnover = self.turnover.lock();
        for write in writes {
            match write {
                LogWrite::Put { log, .. } if *log == log.of_rules() => turnover.has_removed = true,
                LogWrite::Put { entry, .. } => {
                    turnover.appended_bytes = turnover.appended_bytes.wrapping_add(entry.len());
                }
                LogWrite::Trim { .. } | LogWrite::Drop { .. } => turnover.has_removed = true,
            }
        }
    }

    /// Queues the writes and publishes the changes, then answers the proposers.
    fn flush_effects(&self, effects: &mut Effects, answers: &mut Vec<Answered>) -> Result<(), StoreError> {
        let Effects { changes, writes } = std::mem::take(effects);
        self.log_entries.write(writes)?;
        for change in changes {
            // Sending fails only if there are no watchers.
            if matches!(change, Change::Session { .. }) {
                let _ = self.view.session_changes.send(change.clone());
            }
            let _ = self.view.changes.send(change);
        }
        for (responder, answer) in answers.drain(..) {
            responder.send(answer);
        }
        Ok(())
    }

    fn apply_command(&self, at: Position, proposal: Proposal, effects: &mut Effects) -> Answer {
        match Command::decode(proposal.0) {
            Ok(command) => self.view.objects.write().apply(LogIndex(at.index), command, effects),
            // Proposals are validated before they are logged, so this command must come from a newer release.
            Err(cause) => {
                tracing::error!(%at, %cause, "skipped a command that this release does not know: update this node");
                Answer::Done
            }
        }
    }

    fn meta(&self) -> SnapshotMeta {
        SnapshotMeta { last_log_id: self.applied, last_membership: self.membership.clone() }
    }
}

/// Reads the latest snapshot from disk.
pub(super) fn image<S: LogStore>(
    store: &S,
    group: GroupId,
) -> Result<Option<(SnapshotMeta, Image)>, StoreError> {
    let image = stored(store, group, Slot::Image)?.map(image_in).transpose()?;
    Ok(image.map(|(meta, objects)| (meta, Image(objects))))
}

/// Returns the writes that remove logs and entries that no longer exist in `objects`, including the rules of its shared logs.
pub(crate) fn leftovers<S: LogStore>(
    store: &S,
    group: GroupId,
    objects: &Objects,
) -> Result<Vec<Write>, StoreError> {
    let logs = objects.logs(None, usize::MAX);
    let first_offsets: BTreeMap<u128, u64> =
        logs.iter().map(|log| (log.id.number(), log.first.0)).collect_tree();
    let mut writes = Vec::new();
    for stored in store.logs(group)? {
        // The store lists only the rules of a log whose entries are all compressed.
        let log = described_log(stored);
        let first = first_offsets.get(&log).copied();
        writes.push(Write::LogTrim { log, below: first.unwrap_or(u64::MAX) });
        writes.extend(
            (first.is_none() && stored != log)
                .then(|| Write::LogTrim { log: rules_log(log), below: u64::MAX }),
        );
    }
    let rules =
        logs.iter().filter_map(|log| Some(store_write(&rules_write(log.id, &*objects.share_rules(log.id)?))));
    Ok(writes.into_iter().chain(rules).collect())
}

impl<S: LogStore> RaftStateMachine<Types> for State<S> {
    type SnapshotData = Image;
    type SnapshotBuilder = Builder<S>;

    async fn applied_state(&mut self) -> Result<(Option<Position>, StoredMembership), io::Error> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<E>(&mut self, mut entries: E) -> Result<(), io::Error>
    where
        E: Stream<Item = Result<EntryResponder<Types>, io::Error>> + Unpin + OptionalSend,
    {
        let mut effects = Effects::default();
        let mut answers = Vec::new();
        while let Some(item) = entries.next().await {
            let (entry, responder) = item?;
            if self.unpaced >= UNPACED_BYTES_MAX {
                self.flush_effects(&mut effects, &mut answers)?;
                self.store.room().await;
                self.unpaced = 0;
            }
            let answer = self.apply_entry(entry, &mut effects);
            answers.extend(responder.map(|responder| (responder, answer)));
        }
        self.flush_effects(&mut effects, &mut answers)?;
        if self.behind_image
            >= if self.view.may_share() { SHARED_BYTES_PER_SNAPSHOT } else { BYTES_PER_SNAPSHOT }
        {
            self.behind_image = 0;
            self.image_due.notify_one();
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Builder<S> {
        self.behind_image = 0;
        let image = Image(self.view.objects.read().encode().into());
        let store = self.store.clone();
        let image_at = self.image_at.clone();
        Builder { group: self.group, store, meta: self.meta(), image, image_at }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, image: Image) -> Result<(), io::Error> {
        let objects = image.objects()?;
        let store = &*self.store;
        let mut writes = read_for_engine(store, || leftovers(store, self.group, &objects)).await?;
        let encoded = image_out(meta, image.0).encode_to_vec();
        writes.push(Write::Set(Slot::Image, encoded.into()));
        {
            let mut image_at = self.image_at.lock().await;
            write_durably(&*self.store, self.group, writes).await?;
            *image_at = meta.last_log_id;
        }
        *self.view.objects.write() = objects;
        self.view.snapshots.send_replace(());
        // The installed snapshot now covers the entries received during the transfer.
        self.log_entries.sent.lock().clear();
        self.applied = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<SnapshotOf<Types, Image>>, io::Error> {
        let image = read_for_engine(&*self.store, || image(&*self.store, self.group)).await?;
        Ok(image.map(|(meta, snapshot)| SnapshotOf::<Types, Image> { meta, snapshot }))
    }
}

/// Writes a snapshot captured earlier, unless a newer one has been written since.
pub(crate) struct Builder<S> {
    group: GroupId,
    store: Arc<S>,
    meta: SnapshotMeta,
    image: Image,
    image_at: ImageAt,
}

impl<S: LogStore> RaftSnapshotBuilder<Types> for Builder<S> {
    type SnapshotData = Image;

    async fn build_snapshot(&mut self) -> Result<SnapshotOf<Types, Image>, io::Error> {
        let encoded = image_out(&self.meta, self.image.0.clone()).encode_to_vec();
        let mut image_at = self.image_at.lock().await;
        if self.meta.last_log_id >= *image_at {
            write_durably(&*self.store, self.group, vec![Write::Set(Slot::Image, encoded.into())]).await?;
            *image_at = self.meta.last_log_id;
        }
        Ok(SnapshotOf::<Types, Image> { meta: self.meta.clone(), snapshot: self.image.clone() })
    }
}

pub(super) type Raft<S> = openraft::Raft<Types, State<S>>;
