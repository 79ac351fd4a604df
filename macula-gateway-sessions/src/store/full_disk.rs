//! Keeps delivering and deleting messages while the disk is full, and returns their space to it.
//!
//! A batch that adds messages fails as a whole, so it is retried only once the disk has room for it. Until then, the
//! writer reads the spills for their sessions, and commits the changes of each session that only removes messages. A
//! session that also adds some has to wait, because it may have moved them from its spill to its queue.

use std::collections::BTreeSet;

use redb::ReadableDatabase as _;

use super::{OpenError, Pages, Pending, SessionId, SpillOffset, Writer};
use crate::store::spill::SPILL;

/// Free space that a batch needs in addition to its messages.
const MARGIN_BYTES: u64 = 256 * 1024;

/// Free space at which any batch is tried. The estimate counts a message once for each of its sessions.
const AMPLE_BYTES: u64 = 32 * 1024 * 1024;

/// Maximum space that the backlogs of offline clients leave free, so that the disk keeps working for the others.
const DISK_MARGIN_BYTES_MAX: u64 = 64 * 1024 * 1024;

impl Writer {
    /// Returns by how much the backlogs of offline clients may grow. They leave a quarter of the space that the file could
    /// use, up to [`DISK_MARGIN_BYTES_MAX`].
    pub(super) fn headroom_bytes(&self) -> u64 {
        let Some(free) = self.spare.free_bytes() else { return u64::MAX };
        let available = free.saturating_add(self.path.metadata().map_or(0, |file| file.len()));
        free.saturating_sub((available / 4).min(DISK_MARGIN_BYTES_MAX))
    }

    /// Commits a batch, unless the disk is known to lack the space.
    pub(super) fn write_if_room(&mut self, batch: &mut Pending) -> Result<Pages, OpenError> {
        self.is_waiting = self.is_full && !batch.is_closing && !self.spare.refill_leaving(batch.disk_bytes());
        if self.is_waiting {
            return Err(OpenError::Full);
        }
        let written = self.write(batch);
        self.is_full = written.as_ref().is_err_and(OpenError::is_disk_full);
        if written.is_ok() {
            self.spare.refill();
        } else {
            // A commit that reports a failure may still have reached the disk.
            batch.queues.values_mut().flatten().for_each(|queued| queued.may_be_stored = true);
        }
        if self.is_full { Err(OpenError::Full) } else { written }
    }

    /// Does the part of a batch that is possible on a full disk, and leaves the rest in it.
    pub(super) fn drain(&mut self, batch: &mut Pending) -> Pages {
        let removals = batch.split_off_removals();
        let mut pages = Pages::new();
        if !removals.is_empty() {
            match self.with_spare(|writer| writer.write(&removals)) {
                Ok(read) => pages = read,
                Err(_) => _ = batch.merge_failed(removals),
            }
        }
        // After an error, the sessions that remain get their pages at the next attempt.
        let _ = self.with_database(|_, database| {
            let table = database.begin_read()?.open_table(SPILL)?;
            for (session, changes) in batch.spills.iter_mut().filter(|(_, changes)| changes.reader.is_some())
            {
                let page = changes.first_page(&table, *session)?;
                pages.extend(changes.reader.take().map(|reader| (reader, page)));
            }
            Ok(())
        });
        pages
    }

    /// Returns the space of deleted messages to the disk, if that is worthwhile.
    pub(super) fn shrink(&mut self) {
        if !self.database.as_ref().is_some_and(|database| self.compactor.is_due(database)) {
            return;
        }
        let compact =
            |writer: &mut Self| writer.with_database(|writer, database| writer.compactor.compact(database));
        if let Err(cause) = self.with_spare(compact) {
            tracing::debug!(%cause, "failed to compact the file of client sessions");
        }
    }

    /// Runs `act`, and if the disk is full, runs it again after releasing the reserved space.
    pub(super) fn with_spare<R>(
        &mut self,
        act: impl Fn(&mut Self) -> Result<R, OpenError>,
    ) -> Result<R, OpenError> {
        match act(self) {
            Err(cause) if cause.is_disk_full() && self.spare.release() => act(self),
            result => result,
        }
    }
}

impl Pending {
    /// Returns the sessions that have ended or deleted a message, some of them repeatedly.
    pub(super) fn removing_sessions(&self) -> impl Iterator<Item = SessionId> {
        let ended = self.sessions.iter().filter(|(_, session)| session.is_none()).map(|(id, _)| *id);
        let taken = self.queues.iter().filter(|(_, queued)| queued.is_none()).map(|((id, _), _)| *id);
        let consumed = self.spills.iter().filter(|(_, changes)| changes.consumed > SpillOffset::default());
        ended.chain(taken).chain(consumed.map(|(id, _)| *id))
    }

    /// Removes and returns all changes of the sessions that delete messages and add none.
    fn split_off_removals(&mut self) -> Self {
        let mut ids: BTreeSet<SessionId> = self.removing_sessions().collect();
        for ((id, _), _) in self.queues.iter().filter(|(_, queued)| queued.is_some()) {
            ids.remove(id);
        }
        ids.retain(|id| self.spills.get(id).is_none_or(|changes| changes.appended.is_empty()));
        Self {
            sessions: self.sessions.extract_if(.., |id, _| ids.contains(id)).collect(),
            subscriptions: self.subscriptions.extract_if(.., |id, _| ids.contains(id)).collect(),
            queues: self.queues.extract_if(.., |(id, _), _| ids.contains(id)).collect(),
            received: self.received.extract_if(.., |(id, _)| ids.contains(id)).collect(),
            spills: self.spills.extract_if(.., |id, _| ids.contains(id)).collect(),
            seen: self.seen.extract_if(.., |(id, _), _| ids.contains(id)).collect(),
            done: self.done.extract_if(.., |(id, _), _| ids.contains(id)).collect(),
            completed: self.completed.extract_if(.., |(id, _), _| ids.contains(id)).collect(),
            ..Self::default()
        }
    }

    /// Estimates the disk space that the batch needs. redb rounds a large value up to a power of two.
    fn disk_bytes(&self) -> u64 {
        let queued = self.queues.values().flatten().map(|queued| queued.delivery.message.payload.bytes.len());
        let spilled =
            self.spills.values().flat_map(|changes| &changes.appended).map(|(_, entry)| entry.size());
        AMPLE_BYTES.min(2 * queued.chain(spilled).sum::<usize>() as u64 + MARGIN_BYTES)
    }
}

#[cfg(test)]
#[path = "full_disk_test.rs"]
mod tests;
