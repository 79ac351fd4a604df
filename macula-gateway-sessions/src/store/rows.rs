//! Tables that record their changed rows, which form one record of the [journal](super::journal).
//!
//! ```text
//!   record:  change │ change │ …
//!   change:  table name, key, value or none; each with a 16-bit length
//! ```
//!
//! Keys and values have redb's encoding. A change does not depend on the row's earlier content, so replaying a
//! journal over a database that already contains a part of it gives the same result.

use std::cell::RefCell;
use std::ops::{Deref, Range};

use bytes::{Buf as _, BufMut as _};
use macula_storage::journal::Journal;
use redb::{AccessGuard, Error, Key, Table, TableDefinition, TableHandle as _, Value, WriteTransaction};

/// The length that stands for the value of a deleted row.
const REMOVED: u16 = u16::MAX;

const _: () = assert!(Journal::WRITE_BYTES_MAX < REMOVED as usize);

/// Access to the tables of one transaction.
pub(super) struct Rows<'t> {
    transaction: &'t WriteTransaction,
    /// `None` if the changes are not recorded, or have become too large for the journal.
    record: RefCell<Option<Vec<u8>>>,
}

/// A table whose changes are recorded. It dereferences to redb's table for reading.
pub(super) struct RecordingTable<'t, K: Key + 'static, V: Value + 'static> {
    table: Table<'t, K, V>,
    definition: TableDefinition<'static, K, V>,
    rows: &'t Rows<'t>,
}

/// The new content of one row.
pub(super) struct RowChange<'a> {
    table: &'a [u8],
    key: &'a [u8],
    value: Option<&'a [u8]>,
}

impl<'t> Rows<'t> {
    pub(super) const fn recorded(transaction: &'t WriteTransaction) -> Self {
        Self { transaction, record: RefCell::new(Some(Vec::new())) }
    }

    pub(super) const fn unrecorded(transaction: &'t WriteTransaction) -> Self {
        Self { transaction, record: RefCell::new(None) }
    }

    pub(super) fn open<K: Key, V: Value>(
        &self,
        definition: TableDefinition<'static, K, V>,
    ) -> Result<RecordingTable<'_, K, V>, Error> {
        Ok(RecordingTable { table: self.transaction.open_table(definition)?, definition, rows: self })
    }

    /// Applies those of `changes` that belong to one table.
    pub(super) fn replay<K: Key, V: Value>(
        &self,
        definition: TableDefinition<'static, K, V>,
        changes: &[RowChange<'_>],
    ) -> Result<(), Error> {
        let mut table = self.open(definition)?;
        for change in changes {
            if change.table == definition.name().as_bytes() {
                match change.value {
                    Some(value) => table.insert(K::from_bytes(change.key), V::from_bytes(value))?,
                    None => table.remove(K::from_bytes(change.key))?,
                };
            }
        }
        Ok(())
    }

    /// Returns the encoded changes, or `None` if they need a commit of the database.
    pub(super) fn into_record(self) -> Option<Vec<u8>> {
        self.record.into_inner()
    }

    fn record(&self, table: &str, key: &[u8], value: Option<&[u8]>) {
        let mut record = self.record.borrow_mut();
        let bytes = table.len() + key.len() + value.map_or(0, <[u8]>::len);
        record.take_if(|record| record.len() + bytes > Journal::WRITE_BYTES_MAX);
        let Some(record) = record.as_mut() else { return };
        for part in [Some(table.as_bytes()), Some(key), value] {
            record.put_u16_le(part.map_or(REMOVED, |part| part.len() as u16));
            record.put_slice(part.unwrap_or_default());
        }
    }
}

impl<K: Key, V: Value> RecordingTable<'_, K, V> {
    /// Sets a row, and returns its previous value.
    pub(super) fn insert(
        &mut self,
        key: K::SelfType<'_>,
        value: V::SelfType<'_>,
    ) -> Result<Option<AccessGuard<'_, V>>, Error> {
        self.rows.record(
            self.definition.name(),
            K::as_bytes(&key).as_ref(),
            Some(V::as_bytes(&value).as_ref()),
        );
        Ok(self.table.insert(key, value)?)
    }

    /// Deletes a row, and returns its value.
    pub(super) fn remove(&mut self, key: K::SelfType<'_>) -> Result<Option<AccessGuard<'_, V>>, Error> {
        self.rows.record(self.definition.name(), K::as_bytes(&key).as_ref(), None);
        Ok(self.table.remove(key)?)
    }

    pub(super) fn remove_range(&mut self, keys: Range<K::SelfType<'static>>) -> Result<(), Error> {
        Ok(self.table.retain_in(keys, |key, _| {
            self.rows.record(self.definition.name(), K::as_bytes(&key).as_ref(), None);
            false
        })?)
    }
}

impl<'t, K: Key, V: Value> Deref for RecordingTable<'t, K, V> {
    type Target = Table<'t, K, V>;

    fn deref(&self) -> &Self::Target {
        &self.table
    }
}

impl<'a> RowChange<'a> {
    /// Removes the first change from `record`. Returns `None` if it is malformed.
    pub(super) fn take(record: &mut &'a [u8]) -> Option<Self> {
        let mut part = || match record.try_get_u16_le().ok()? {
            REMOVED => Some(None),
            length => record.split_off(..usize::from(length)).map(Some),
        };
        Some(Self { table: part()??, key: part()??, value: part()? })
    }
}
