//! Makes a small transaction durable with one append to `gateway.redb.journal`.
//!
//! The [changed rows](super::rows) are synced to the journal, and redb commits them only to its cache, where all reads
//! see them. A transaction that the journal does not take is committed to the file, together with all earlier ones,
//! and names a new journal. That is a *fold*.
//!
//! Release 0.3.0 cannot replay the journal, so none is started before an [upgrade] is confirmed.

use std::path::{Path, PathBuf};

use macula::data_dir::upgrade;
use macula_storage::journal::{Journal, JournalId};
use redb::{Durability, Error, WriteTransaction};

use super::tables::{journal_of, name_journal};

/// The writing side of the journal.
pub(super) struct SessionJournal {
    file: Journal,
    data_dir: PathBuf,
    /// Whether the database may name a journal.
    is_named: bool,
}

impl SessionJournal {
    /// Creates the journal of the database at `path`. The first transaction is a fold.
    pub(super) fn beside(path: &Path) -> Self {
        Self { file: journal_of(path), data_dir: path.with_file_name(""), is_named: false }
    }

    /// Forgets the position, because the database was opened and may or may not name a journal.
    pub(super) fn reset(&mut self, is_named: bool) {
        self.file.close();
        self.is_named = is_named;
    }

    /// Returns whether the database needs a [last fold](Self::end) to be complete by itself.
    pub(super) const fn is_named(&self) -> bool {
        self.is_named
    }

    /// Makes a transaction durable, given the record of its changes. After an error, the database must be reopened.
    pub(super) fn commit(
        &mut self,
        mut transaction: WriteTransaction,
        record: Option<&[u8]>,
    ) -> Result<(), Error> {
        if record.is_some_and(<[u8]>::is_empty) && self.file.is_started() {
            return Ok(transaction.abort()?);
        }
        if record.is_some_and(|record| self.append(record)) {
            transaction.set_durability(Durability::None)?;
            return Ok(transaction.commit()?);
        }
        if !upgrade::is_confirmed(&self.data_dir) {
            return self.end(transaction);
        }
        let next = JournalId::random();
        self.is_named = true;
        name_journal(&transaction, Some(next))?;
        transaction.commit()?;
        if let Err(cause) = self.file.restart(next) {
            tracing::debug!(%cause, "failed to create the journal of client sessions");
        }
        Ok(())
    }

    /// Folds the journal with a transaction, and starts no new one.
    pub(super) fn end(&mut self, transaction: WriteTransaction) -> Result<(), Error> {
        if self.is_named {
            name_journal(&transaction, None)?;
        }
        transaction.commit()?;
        self.is_named = false;
        self.file.clear();
        Ok(())
    }

    /// Returns whether the record has become durable.
    fn append(&mut self, record: &[u8]) -> bool {
        let appended = self.file.append(record).and_then(|fits| self.file.sync().map(|()| fits));
        appended.unwrap_or_else(|cause| {
            tracing::debug!(%cause, "failed to write the journal of client sessions");
            self.file.close();
            false
        })
    }
}
