//! The tables of `gateway.redb`.
//!
//! ```text
//!   format                                  ──▶ 2, or 3 while a journal continues the file
//!   journal                                 ──▶ id of that journal
//!   sessions        session                 ──▶ JSON: see `record.rs`
//!   subscriptions   session, pattern, group ──▶ JSON: see `record.rs`
//!   queues          session, number         ──▶ flags, QoS, message, identifiers
//!   messages        message                 ──▶ topic, content type, origin, headers, payload
//!   seen            session, packet         ──▶ nothing
//!   done            session, ring slot      ──▶ count, message key
//!   completed       session, source         ──▶ first and last position of each span
//!   routed          ring slot               ──▶ count, message key, source, position; the table may be missing
//!   spill           session, offset         ──▶ queue entry and message: see `spill.rs`
//! ```
//!
//! Numbers are little-endian. A message is stored once for all sessions, and deleted when no queue refers to
//! it. Format 1 stored subscriptions in the session's record; they are migrated on open.
//!
//! Releases without a [journal](super::journal) refuse format 3, so they neither ignore its records nor change the
//! file under it. Closing the store returns the file to format 2.

use std::collections::{BTreeMap, HashMap};
use std::io::ErrorKind;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use macula::pubsub::durable::Span;
use macula_gateway_clients::message::Routed;
use macula_gateway_clients::resent::RoutedSlots;
use macula_storage as storage;
use macula_storage::journal::{Journal, JournalId, Replay};
use redb::{
    Database, Durability, Error, ReadableDatabase as _, ReadableTable as _, ReadableTableMetadata as _,
    TableDefinition, TableError, WriteTransaction,
};

use super::codec::{SavedDelivery, read_message, read_queued};
use super::record::{SavedSession, SavedSubscription};
use super::rows::{RecordingTable, RowChange, Rows};
use super::spill::{self, SPILL, SpillOffset};
use crate::protocol::{Completed, Done};

pub(super) const SESSIONS: TableDefinition<'static, u64, &[u8]> = TableDefinition::new("sessions");
pub(super) const SUBSCRIPTIONS: TableDefinition<'static, SubscriptionKey, &[u8]> =
    TableDefinition::new("subscriptions");
pub(super) const QUEUES: TableDefinition<'static, (u64, u64), &[u8]> = TableDefinition::new("queues");
pub(super) const MESSAGES: TableDefinition<'static, u64, &[u8]> = TableDefinition::new("messages");
pub(super) const SEEN: TableDefinition<'static, (u64, u16), ()> = TableDefinition::new("seen");
pub(super) const DONE: TableDefinition<'static, (u64, u16), (u64, u64)> = TableDefinition::new("done");
pub(super) const COMPLETED: TableDefinition<'static, (u64, u64), Vec<(u64, u64)>> =
    TableDefinition::new("completed");
pub(super) const ROUTED: TableDefinition<'static, u16, [u64; 4]> = TableDefinition::new("routed");
const FORMAT: TableDefinition<'static, (), u64> = TableDefinition::new("format");
const JOURNAL: TableDefinition<'static, (), u64> = TableDefinition::new("journal");

/// Session id, pattern and group.
type SubscriptionKey = (u64, &'static str, Option<&'static str>);

/// The format of a file that is complete by itself.
const FORMAT_NUMBER: u64 = 2;

/// The format of a file that a journal continues, and the newest that this version can read.
const JOURNALLED_FORMAT: u64 = 3;

/// An open database and its content.
pub(super) struct Opened {
    pub(super) database: Database,
    pub(super) loaded: Loaded,
    pub(super) counts: RefCounts,
    pub(super) names_journal: bool,
}

/// The content that a gateway restores at its start.
#[derive(Default)]
pub(crate) struct Loaded {
    pub sessions: Vec<LoadedSession>,
    pub routed: RoutedSlots,
}

/// A session loaded from disk.
pub(crate) struct LoadedSession {
    pub session: u64,
    pub record: SavedSession,
    /// Deliveries, sorted by number.
    pub queue: Vec<SavedDelivery>,
    /// The further messages that stay on disk.
    pub(crate) spill: Range<SpillOffset>,
    pub seen: Vec<u16>,
    /// The messages that the client most recently completed at [`QoS::ExactlyOnce`](macula_mqtt::QoS::ExactlyOnce).
    pub done: Vec<Done>,
    /// The positions of all completed messages.
    pub completed: Completed,
}

/// Number of queue entries that refer to each message.
pub(super) type RefCounts = HashMap<u64, usize>;

/// An error from opening or writing the file.
#[derive(Debug, thiserror::Error)]
pub(super) enum OpenError {
    #[error(transparent)]
    Database(#[from] Error),
    #[error("it was written by a later version of Macula, in format {0}")]
    Newer(u64),
    #[error("the disk is full")]
    Full,
}

impl OpenError {
    /// Returns whether the file is permanently unreadable.
    fn is_damage(&self) -> bool {
        matches!(self, Self::Database(cause) if storage::is_damage(cause))
    }

    pub(super) fn is_disk_full(&self) -> bool {
        matches!(self, Self::Database(cause) if storage::is_disk_full(cause))
    }
}

/// Opens or creates the file and loads its sessions. A damaged file is quarantined and replaced with an empty
/// one.
///
/// Opening a file that is in order needs no disk space, so that its messages can be delivered from a full disk.
pub(super) fn open(path: &Path) -> Result<Opened, OpenError> {
    let load = || -> Result<_, OpenError> {
        let database = storage::create_verified(path)?;
        macula::data_dir::file::adopt(path);
        let found = format(&database)?;
        if found > JOURNALLED_FORMAT {
            return Err(OpenError::Newer(found));
        }
        let names_journal = found == JOURNALLED_FORMAT;
        if names_journal {
            replay(&database, path)?;
        }
        let (mut sessions, counts) = read(&database)?;
        let transaction = database.begin_write().map_err(Error::from)?;
        let rows = count_rows(&transaction)?;
        delete_orphans(&transaction, &sessions)?;
        spill::load(&transaction, sessions.iter_mut().map(|loaded| (loaded.session, &mut loaded.spill)))?;
        if count_rows(&transaction)? < rows {
            transaction.commit().map_err(Error::from)?;
        }
        let loaded = Loaded { sessions, routed: read_routed(&database)? };
        Ok(Opened { database, loaded, counts, names_journal })
    };
    let try_open = || {
        let is_new =
            path.metadata().map_or_else(|cause| cause.kind() == ErrorKind::NotFound, |file| file.len() == 0);
        // A partly created file would count as damaged.
        guard_access(load).inspect_err(|_| _ = is_new.then(|| std::fs::remove_file(path)))
    };
    try_open().or_else(|cause| {
        if !cause.is_damage() {
            return Err(cause);
        }
        let aside = storage::quarantine(path).map_err(Error::from)?;
        tracing::error!(
            file = %path.display(), aside = %aside.display(), %cause,
            "cannot read the stored client sessions; the file was set aside, so clients must subscribe again and their queued messages are lost"
        );
        try_open()
    })
}

/// Runs a database operation, converting redb's panics on corrupt pages to errors.
pub(super) fn guard_access<R>(run: impl FnOnce() -> Result<R, OpenError>) -> Result<R, OpenError> {
    storage::catch_corruption(run).map_err(|cause| Error::Corrupted(cause.to_string()))?
}

/// Returns the journal of the database at `path`.
pub(super) fn journal_of(path: &Path) -> Journal {
    Journal::at(storage::with_suffix(path, ".journal"))
}

/// Records which journal continues the database, if any.
pub(super) fn name_journal(transaction: &WriteTransaction, journal: Option<JournalId>) -> Result<(), Error> {
    transaction.open_table(FORMAT)?.insert((), journal.map_or(FORMAT_NUMBER, |_| JOURNALLED_FORMAT))?;
    if let Some(JournalId(id)) = journal {
        transaction.open_table(JOURNAL)?.insert((), u64::from_le_bytes(id))?;
    }
    Ok(())
}

/// Applies the journal's records to the database's cache.
fn replay(database: &Database, path: &Path) -> Result<(), Error> {
    let mut transaction = database.begin_write()?;
    transaction.set_durability(Durability::None)?;
    let id = transaction.open_table(JOURNAL)?.get(())?.map_or(0, |id| id.value());
    let found = match journal_of(path).replay(JournalId(id.to_le_bytes())).map_err(Error::from) {
        // The database is still of use.
        Err(cause) if storage::is_damage(&cause) => Replay::default(),
        found => found?,
    };
    if found.has_gap || !found.is_file_complete {
        tracing::error!(
            file = %path.display(), records = found.bodies.len(),
            "the journal of the client sessions is missing or damaged, so their latest subscriptions and messages may be lost"
        );
    }
    let mut changes = Vec::new();
    for body in &found.bodies {
        let mut rest = body.as_slice();
        while !rest.is_empty() {
            changes.push(
                RowChange::take(&mut rest).ok_or_else(|| Error::Corrupted("malformed journal".into()))?,
            );
        }
    }
    let rows = Rows::unrecorded(&transaction);
    rows.replay(SESSIONS, &changes)?;
    rows.replay(SUBSCRIPTIONS, &changes)?;
    rows.replay(QUEUES, &changes)?;
    rows.replay(MESSAGES, &changes)?;
    rows.replay(SEEN, &changes)?;
    rows.replay(DONE, &changes)?;
    rows.replay(COMPLETED, &changes)?;
    rows.replay(ROUTED, &changes)?;
    rows.replay(SPILL, &changes)?;
    Ok(transaction.commit()?)
}

/// Creates missing tables, migrates older formats, and returns the format that the file had.
fn format(database: &Database) -> Result<u64, Error> {
    let transaction = database.begin_write()?;
    let tables = transaction.list_tables()?.count();
    let found = {
        let mut format = transaction.open_table(FORMAT)?;
        let found = format.get(())?.map_or(0, |found| found.value());
        if found > JOURNALLED_FORMAT {
            return Ok(found);
        }
        if found < FORMAT_NUMBER {
            format.insert((), FORMAT_NUMBER)?;
            move_subscriptions(&transaction)?;
        }
        transaction.open_table(QUEUES)?;
        transaction.open_table(MESSAGES)?;
        transaction.open_table(SEEN)?;
        transaction.open_table(DONE)?;
        transaction.open_table(COMPLETED)?;
        transaction.open_table(SPILL)?;
        found
    };
    if found < FORMAT_NUMBER || transaction.list_tables()?.count() > tables {
        transaction.commit()?;
    }
    Ok(found)
}

/// Returns the number of rows that belong to sessions.
fn count_rows(transaction: &WriteTransaction) -> Result<u64, Error> {
    Ok(transaction.open_table(SUBSCRIPTIONS)?.len()?
        + transaction.open_table(QUEUES)?.len()?
        + transaction.open_table(SEEN)?.len()?
        + transaction.open_table(DONE)?.len()?
        + transaction.open_table(COMPLETED)?.len()?
        + transaction.open_table(SPILL)?.len()?)
}

/// Moves subscriptions from the session records of format 1 to their own table.
fn move_subscriptions(transaction: &WriteTransaction) -> Result<(), Error> {
    let mut sessions = transaction.open_table(SESSIONS)?;
    let rows = Rows::unrecorded(transaction);
    let mut table = rows.open(SUBSCRIPTIONS)?;
    let mut records: Vec<(u64, SavedSession)> = Vec::new();
    for entry in sessions.iter()? {
        let (session, record) = entry?;
        records.extend(serde_json::from_slice(record.value()).ok().map(|record| (session.value(), record)));
    }
    for (session, mut record) in records {
        for subscription in std::mem::take(&mut record.subscriptions) {
            put_subscription(&mut table, session, &subscription)?;
        }
        sessions.insert(session, serde_json::to_vec(&record).expect("all keys are strings").as_slice())?;
    }
    Ok(())
}

pub(super) fn put_subscription(
    table: &mut RecordingTable<'_, SubscriptionKey, &'static [u8]>,
    session: u64,
    subscription: &SavedSubscription,
) -> Result<(), Error> {
    let (pattern, group) = subscription.place();
    let json = serde_json::to_vec(subscription).expect("all keys are strings");
    table.insert((session, pattern, group), json.as_slice())?;
    Ok(())
}

/// Deletes rows that belong to none of `sessions`. A new session could otherwise inherit them by reusing the
/// id of an unreadable one.
fn delete_orphans(transaction: &WriteTransaction, sessions: &[LoadedSession]) -> Result<(), Error> {
    let exists = |session| sessions.binary_search_by_key(&session, |loaded| loaded.session).is_ok();
    transaction.open_table(SUBSCRIPTIONS)?.retain(|(session, ..), _| exists(session))?;
    transaction.open_table(QUEUES)?.retain(|(session, _), _| exists(session))?;
    transaction.open_table(SEEN)?.retain(|(session, _), ()| exists(session))?;
    transaction.open_table(DONE)?.retain(|(session, _), _| exists(session))?;
    transaction.open_table(COMPLETED)?.retain(|(session, _), _| exists(session))?;
    Ok(())
}

fn read_routed(database: &Database) -> Result<RoutedSlots, Error> {
    let table = match database.begin_read()?.open_table(ROUTED) {
        Err(TableError::TableDoesNotExist(_)) => return Ok(RoutedSlots::new()),
        table => table?,
    };
    let mut slots = RoutedSlots::new();
    for row in table.iter()? {
        let (slot, record) = row?;
        slots.insert(slot.value(), record.value());
    }
    Ok(slots)
}

fn read(database: &Database) -> Result<(Vec<LoadedSession>, RefCounts), Error> {
    let transaction = database.begin_read()?;
    let mut messages: HashMap<u64, Arc<Routed>> = HashMap::new();
    for entry in transaction.open_table(MESSAGES)?.iter()? {
        let (id, message) = entry?;
        if let Some(routed) = read_message(Bytes::copy_from_slice(message.value())) {
            routed.stored.store(id.value(), Relaxed);
            messages.insert(id.value(), Arc::new(routed));
        }
    }
    let mut sessions: BTreeMap<u64, LoadedSession> = BTreeMap::new();
    for entry in transaction.open_table(SESSIONS)?.iter()? {
        let (session, record) = entry?;
        let session = session.value();
        match serde_json::from_slice(record.value()) {
            Ok(record) => {
                let (queue, spill, seen, done, completed) = Default::default();
                sessions
                    .insert(session, LoadedSession { session, record, queue, spill, seen, done, completed });
            }
            Err(error) => tracing::error!(session, %error, "dropped an unreadable client session"),
        }
    }
    for entry in transaction.open_table(SUBSCRIPTIONS)?.iter()? {
        let (place, subscription) = entry?;
        if let Some(loaded) = sessions.get_mut(&place.value().0) {
            loaded.record.subscriptions.extend(serde_json::from_slice(subscription.value()).ok());
        }
    }
    let mut counts = RefCounts::new();
    for entry in transaction.open_table(QUEUES)?.iter()? {
        let (place, value) = entry?;
        let (session, number) = place.value();
        let Some((message, mut saved)) =
            read_queued(number, value.value(), |message| messages.get(&message).cloned())
        else {
            continue;
        };
        if let Some(loaded) = sessions.get_mut(&session) {
            *counts.entry(message).or_default() += 1;
            saved.delivery.repeated |= loaded.record.sent_up_to.is_none_or(|last| number <= last);
            loaded.queue.push(saved);
        }
    }
    for entry in transaction.open_table(SEEN)?.iter()? {
        let (session, packet) = entry?.0.value();
        if let Some(loaded) = sessions.get_mut(&session) {
            loaded.seen.push(packet);
        }
    }
    for entry in transaction.open_table(DONE)?.iter()? {
        let (place, done) = entry?;
        let (count, message) = done.value();
        if let Some(loaded) = sessions.get_mut(&place.value().0) {
            loaded.done.push(Done { count, message });
        }
    }
    for entry in transaction.open_table(COMPLETED)?.iter()? {
        let (key, ranges) = entry?;
        let (session, source) = key.value();
        if let Some(loaded) = sessions.get_mut(&session) {
            loaded.completed.extend(ranges.value().into_iter().map(|(first, last)| Span {
                source,
                first,
                last,
            }));
        }
    }
    sessions.values_mut().for_each(|loaded| loaded.done.sort_unstable());
    Ok((sessions.into_values().collect(), counts))
}

#[cfg(test)]
#[path = "tables_test.rs"]
mod tests;
