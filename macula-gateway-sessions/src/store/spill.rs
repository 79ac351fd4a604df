//! The table of messages that did not fit into their session's queue in memory.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Weak};

use bytes::{Buf as _, BufMut as _, Bytes};
use redb::{Error, ReadableTable, ReadableTableMetadata as _, TableDefinition, WriteTransaction};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use super::codec::{read_message, read_queued, write_message, write_queued};
use super::record::{SavedSession, SavedSubscription};
use super::rows::{RecordingTable, Rows};
use crate::delivery::{Delivery, Incoming, SessionId};
use crate::legacy;
use crate::protocol::{OrderKey, merge_order};

/// Keyed by session and by the [`SpillOffset`] at which the entry starts.
pub(super) const SPILL: TableDefinition<'static, Key, &[u8]> = TableDefinition::new("spill");

/// Limits of one read. A larger message is read on its own.
const PAGE_MESSAGES_MAX: usize = 1_024;
const PAGE_BYTES_MAX: u64 = 1024 * 1024;

/// The session id under which entries are kept while a transaction reorders them.
const SCRATCH: u64 = u64::MAX;

type Key = (u64, u64, u64);

/// The position of an entry. Offsets differ by the number and the size of the entries between them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct SpillOffset {
    pub messages: u64,
    pub bytes: u64,
}

/// An encoded message for one session.
pub(crate) struct SpillEntry(Vec<u8>);

/// Consecutive entries, each with its offsets. An unreadable entry is `None`.
pub(crate) type SpillPage = Vec<(Range<SpillOffset>, Option<Incoming>)>;

/// A page, and the session that is waiting for it.
pub(super) type RequestedPage = (Weak<dyn StoredSession>, SpillPage);

/// One session's pending operations, which are applied in the order of the fields.
#[derive(Default)]
pub(super) struct SpillChanges {
    /// The offset before which all entries are deleted.
    pub(super) consumed: SpillOffset,
    /// The entries to add at either end.
    pub(super) appended: BTreeMap<SpillOffset, SpillEntry>,
    /// The templates by which the entries are [sorted](merge_order).
    pub(super) templates: Vec<Vec<u64>>,
    /// The session that is waiting for its next page.
    pub(super) reader: Option<Weak<dyn StoredSession>>,
    /// Requests of other gateways for the entries that precede an offset.
    pub(super) copiers: Vec<(SpillOffset, mpsc::Sender<SpillPage>)>,
}

impl SpillOffset {
    /// The offset of a new spill's first entry, which leaves room to insert older ones before it.
    pub(crate) const START: Self = Self { messages: 1 << 40, bytes: 1 << 50 };
    pub(crate) const MAX: Self = Self { messages: u64::MAX, bytes: u64::MAX };

    /// Returns the offset after an entry of `bytes`.
    pub(crate) const fn after(self, bytes: usize) -> Self {
        Self { messages: self.messages + 1, bytes: self.bytes + bytes as u64 }
    }

    /// Returns the offset of a preceding entry of `bytes`, if there is room for one.
    pub(crate) fn before(self, bytes: usize) -> Option<Self> {
        Some(Self { messages: self.messages.checked_sub(1)?, bytes: self.bytes.checked_sub(bytes as u64)? })
    }

    const fn key(self, session: u64) -> Key {
        (session, self.messages, self.bytes)
    }

    const fn span((_, messages, bytes): Key, entry: &[u8]) -> Range<Self> {
        let start = Self { messages, bytes };
        start..start.after(entry.len())
    }
}

impl SpillEntry {
    /// Encodes a length-prefixed queue entry, followed by the message.
    pub(crate) fn new(incoming: Incoming) -> Self {
        let Incoming { message, qos, retain, identifiers } = incoming;
        let delivery = Delivery { number: 0, message, qos, retain, repeated: false, identifiers };
        let queued = write_queued(&delivery, false, 0);
        let mut bytes = Vec::new();
        bytes.put_u32_le(queued.len() as u32);
        bytes.put_slice(&queued);
        bytes.put_slice(&write_message(&delivery.message));
        Self(bytes)
    }

    pub(crate) const fn size(&self) -> usize {
        self.0.len()
    }

    fn decode(mut bytes: &[u8]) -> Option<Incoming> {
        let length = bytes.try_get_u32_le().ok()? as usize;
        let (queued, message) = bytes.split_at_checked(length)?;
        let message = Arc::new(legacy::identified(read_message(Bytes::copy_from_slice(message))?));
        let (_, saved) = read_queued(0, queued, |_| Some(message))?;
        let Delivery { message, qos, retain, identifiers, .. } = saved.delivery;
        Some(Incoming { message, qos, retain, identifiers })
    }
}

impl SpillChanges {
    /// Deletes the entries before `offset`.
    pub(super) fn consume(&mut self, offset: SpillOffset) {
        self.appended = self.appended.split_off(&offset);
        self.consumed = self.consumed.max(offset);
    }

    /// Adds the operations of a later batch.
    pub(super) fn extend(&mut self, later: Self) {
        self.consume(later.consumed);
        self.appended.extend(later.appended);
        self.templates.extend(later.templates);
        self.reader = later.reader.or(self.reader.take());
        self.copiers.extend(later.copiers);
        self.copiers.retain(|(_, copier)| !copier.is_closed());
    }

    /// Applies the operations, and returns the session's first page if it has asked for it.
    pub(super) fn apply(
        &self,
        rows: &Rows<'_>,
        SessionId(session): SessionId,
    ) -> Result<Option<RequestedPage>, Error> {
        let mut table = rows.open(SPILL)?;
        table.remove_range((session, 0, 0)..self.consumed.key(session))?;
        for (offset, SpillEntry(bytes)) in &self.appended {
            table.insert(offset.key(session), bytes.as_slice())?;
        }
        for template in &self.templates {
            sort(&mut table, session, template)?;
        }
        for (before, copier) in &self.copiers {
            let _ = copier.try_send(last_page(&*table, session, *before)?);
        }
        let Some(reader) = self.reader.clone() else { return Ok(None) };
        Ok(Some((reader, Self::default().first_page(&*table, SessionId(session))?)))
    }

    /// Returns the first page, with the pending additions and deletions.
    pub(super) fn first_page(
        &self,
        table: &impl ReadableTable<Key, &'static [u8]>,
        SessionId(session): SessionId,
    ) -> Result<SpillPage, Error> {
        let mut page = SpillPage::new();
        let mut appended = self.appended.iter().peekable();
        for entry in table.range(self.consumed.key(session)..SpillOffset::MAX.key(session))? {
            let (key, value) = entry?;
            let span = SpillOffset::span(key.value(), value.value());
            if appended.peek().is_some_and(|(offset, _)| **offset < span.start) {
                break;
            }
            // A commit that has reported a failure may still have reached the disk.
            appended.next_if(|(offset, _)| **offset == span.start);
            if !extend_page(&mut page, span, value.value()) {
                return Ok(page);
            }
        }
        for (offset, SpillEntry(bytes)) in appended {
            let is_next = page.last().is_none_or(|(last, _)| last.end == *offset);
            if !is_next || !extend_page(&mut page, *offset..offset.after(bytes.len()), bytes) {
                break;
            }
        }
        Ok(page)
    }
}

/// Reorders a session's entries. Their number and total size stay the same, and so do the offsets of both ends.
fn sort(
    table: &mut RecordingTable<'_, Key, &'static [u8]>,
    session: u64,
    template: &[u64],
) -> Result<(), Error> {
    let mut offsets = Vec::new();
    let mut messages = Vec::new();
    for entry in table.range((session, 0, 0)..SpillOffset::MAX.key(session))? {
        let (key, value) = entry?;
        offsets.push(SpillOffset::span(key.value(), value.value()).start);
        messages.push(
            SpillEntry::decode(value.value()).map_or(OrderKey::UNKNOWN, |it| OrderKey::of(&it.message)),
        );
    }
    let order = merge_order(&messages, template);
    let mut displaced = (0..order.len()).filter(|slot| order[*slot] != *slot);
    let Some((first, last)) = displaced.next().zip(displaced.next_back()) else { return Ok(()) };
    let mut relocate = |from: Key, to: Key| -> Result<usize, Error> {
        let entry = table.remove(from)?.map(|entry| entry.value().to_vec()).unwrap_or_default();
        table.insert(to, entry.as_slice())?;
        Ok(entry.len())
    };
    for offset in &offsets[first..=last] {
        relocate(offset.key(session), offset.key(SCRATCH))?;
    }
    let mut next = offsets[first];
    for at in &order[first..=last] {
        next = next.after(relocate(offsets[*at].key(SCRATCH), next.key(session))?);
    }
    Ok(())
}

/// Returns the entries that precede the offset `before`, newest first.
fn last_page(
    table: &impl ReadableTable<Key, &'static [u8]>,
    session: u64,
    before: SpillOffset,
) -> Result<SpillPage, Error> {
    let mut page = SpillPage::new();
    for entry in table.range((session, 0, 0)..before.key(session))?.rev() {
        let (key, value) = entry?;
        if !extend_page(&mut page, SpillOffset::span(key.value(), value.value()), value.value()) {
            break;
        }
    }
    Ok(page)
}

/// Adds an entry to a page, and returns `false` if it does not fit.
fn extend_page(page: &mut SpillPage, span: Range<SpillOffset>, entry: &[u8]) -> bool {
    let fits = page.len() < PAGE_MESSAGES_MAX
        && page.first().is_none_or(|(first, _)| {
            span.end.bytes.max(first.end.bytes) - span.start.bytes.min(first.start.bytes) <= PAGE_BYTES_MAX
        });
    if fits {
        page.push((span, SpillEntry::decode(entry)));
    }
    fits
}

/// Finds the entries of each of the sorted `sessions` without reading them all, and deletes those of other sessions.
pub(super) fn load<'a>(
    transaction: &WriteTransaction,
    sessions: impl Iterator<Item = (u64, &'a mut Range<SpillOffset>)>,
) -> Result<(), Error> {
    let rows = Rows::unrecorded(transaction);
    let mut table = rows.open(SPILL)?;
    if table.is_empty()? {
        return Ok(());
    }
    let mut unknown = (0, 0, 0);
    for (session, spill) in sessions {
        let own = (session, 0, 0)..SpillOffset::MAX.key(session);
        table.remove_range(unknown..own.start)?;
        unknown = own.end;
        let first = table.range(own.clone())?.next().transpose()?;
        let last = table.range(own)?.next_back().transpose()?;
        if let Some(((first_key, first), (last_key, last))) = first.zip(last) {
            let start = SpillOffset::span(first_key.value(), first.value()).start;
            *spill = start..SpillOffset::span(last_key.value(), last.value()).end;
        }
    }
    table.remove_range(unknown..SpillOffset::MAX.key(u64::MAX))
}

/// A session as the store's writer sees it.
pub(crate) trait StoredSession: Send + Sync {
    /// Returns the record to store, or `None` if neither the session nor its will is persisted.
    fn record(&self) -> Option<SavedSession>;

    /// Returns the subscriptions to store.
    fn subscriptions(&self) -> Vec<SavedSubscription>;

    /// Releases a delivery that is now on disk.
    fn written(&self, number: u64);

    /// Takes a page that was read from the spill.
    fn unspill(&self, page: SpillPage);
}
