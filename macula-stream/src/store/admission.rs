//! Decides whether a message fits, and which backlog makes room for it.

use macula_pubsub::WhenFull;

use super::ledger::Ledger;
use super::record::{Offset, Reader, ReaderId, Step};
use super::space::{DISK_MARGIN_BYTES_MAX, RESERVED_BYTES, Refusal};
use crate::{DropReason, LogUsage};

/// Number of unwritten bytes at which messages are refused.
const UNWRITTEN_BYTES_MAX: u64 = 64 * 1024 * 1024;

impl Ledger {
    /// Returns the reason why `reader` cannot queue another message right now, if there is one.
    pub(crate) fn refusal(&self, reader: &Reader) -> Option<Refusal> {
        self.refusal_of(reader, 0)
    }

    /// Like [`refusal`](Self::refusal), for a message of `bytes`.
    pub(crate) fn refusal_of(&self, reader: &Reader, bytes: usize) -> Option<Refusal> {
        if let Some(cause) = self.disk_refusal(bytes) {
            return Some(Refusal::Disk(cause));
        }
        let is_log_full =
            |allowed| reader.queued_bytes() >= allowed && !self.space.can_shrink && self.is_full();
        if self.drops_oldest(reader) {
            return is_log_full(self.protected_bytes(reader)).then_some(Refusal::Displaced);
        }
        if reader.queued_bytes() >= self.limits.bytes_max_for(&reader.destination.definition) {
            return Some(Refusal::Backlog);
        }
        is_log_full(RESERVED_BYTES).then_some(Refusal::Log)
    }

    /// Returns the reason why the disk cannot take `bytes` more, if there is one.
    pub(crate) fn disk_refusal(&self, bytes: usize) -> Option<String> {
        // A large message that does not fit would block the writes behind it.
        let is_too_large =
            bytes as u64 > self.space.available_bytes.saturating_sub(self.disk_bytes).max(RESERVED_BYTES);
        match &self.failure {
            Some(failure) => Some(failure.clone()),
            None if self.buffer.unwritten_bytes() >= UNWRITTEN_BYTES_MAX => {
                Some("the disk cannot keep up".into())
            }
            None => is_too_large.then(|| "the disk has no space left for a message of this size".into()),
        }
    }

    /// Returns the policy for a reader's full backlog.
    pub(crate) fn when_full(&self, Reader { destination, .. }: &Reader) -> WhenFull {
        let is_confined = !self.limits.sites_may_refuse
            && destination.remote_owner().is_some_and(|owner| self.visibility.is_site(&owner));
        match is_confined || (destination.is_released && destination.successor.is_none()) {
            true => WhenFull::DropOldest,
            false => self.limits.policy_for(&destination.definition),
        }
    }

    pub(crate) fn drops_oldest(&self, reader: &Reader) -> bool {
        self.when_full(reader) == WhenFull::DropOldest
    }

    pub(crate) fn usage(&self) -> LogUsage {
        LogUsage {
            bytes: self.needed_bytes(),
            bytes_max: self.bytes_max(),
            is_limited_by_disk: self.space.bytes_max() < self.limits.bytes_max,
        }
    }

    /// Returns the size at which the log rolls over to a new log file.
    pub(super) fn log_file_bytes(&self) -> u64 {
        self.limits.log_file_bytes().min(self.space.bytes_max() / 16)
    }

    /// Records the free space on the disk, if it is known.
    pub(super) fn set_free_bytes(&mut self, free: Option<u64>) {
        let written = self.disk_bytes.saturating_sub(self.buffer.unwritten_bytes());
        self.space.available_bytes = free.map_or(u64::MAX, |free| free.saturating_add(written));
    }

    /// Updates the cached facts, and requests a check of the disk if its free space matters.
    pub(super) fn review_space(&mut self, is_in_use: bool) {
        let is_tight = self.space.available_bytes < self.disk_bytes.saturating_add(2 * DISK_MARGIN_BYTES_MAX);
        self.space.wants_check |= is_in_use || (is_tight && self.disk_bytes > 0);
        self.space.can_shrink = self.victim().is_some();
    }

    fn bytes_max(&self) -> u64 {
        self.limits.bytes_max.min(self.space.bytes_max())
    }

    fn is_full(&self) -> bool {
        // Exclude unreferenced log files, which are about to be deleted.
        let needed = || self.state.log_files.values().filter(|log_file| !log_file.ends.is_empty());
        let bytes_max = self.bytes_max();
        self.disk_bytes >= bytes_max && needed().map(|log_file| log_file.bytes).sum::<u64>() >= bytes_max
    }

    /// Returns the size that the log will have once its obsolete log files are deleted and its sparse ones compacted.
    fn needed_bytes(&self) -> u64 {
        let queued = self.state.queued_bytes_by_log_file(|_| true);
        let needed = self.state.log_files.values().zip(queued.into_values());
        needed
            .map(|(log_file, queued)| if log_file.is_sparse(queued) { queued } else { log_file.bytes })
            .sum()
    }

    /// Returns the backlog size up to which a reader loses no messages to a full log. A subscriber that is online may
    /// lag by a log file.
    fn protected_bytes(&self, reader: &Reader) -> u64 {
        // Log files shrink as the disk fills up, but the reserve must not.
        let reserved = self.limits.log_file_bytes().min(RESERVED_BYTES);
        if reader.progress.idle_secs == 0 { self.log_file_bytes().max(reserved) } else { reserved }
    }

    /// Drops a reader's oldest messages while its backlog is over its limit, if that is its policy.
    pub(super) fn shrink_backlog(&mut self, id: ReaderId) {
        while let Some(reader) = self.reader(id)
            && reader.queued_bytes() > self.limits.bytes_max_for(&reader.destination.definition)
            && self.drops_oldest(reader)
            && self.drop_oldest(id)
        {}
    }

    /// Drops the oldest messages of the largest backlogs until the log has room for another log file.
    ///
    /// For the disk's sake, it drops little more than `written_bytes`. Otherwise another program that fills the disk
    /// would empty the backlogs.
    pub(super) fn shrink_log(&mut self, written_bytes: u64) {
        let for_disk = self.space.bytes_max().max(self.needed_bytes().saturating_sub(written_bytes));
        let target = self.limits.bytes_max.min(for_disk).saturating_sub(self.log_file_bytes());
        while self.needed_bytes() > target && self.victim().is_some_and(|victim| self.drop_oldest(victim)) {}
        self.space.can_shrink = self.victim().is_some();
    }

    /// Makes room after the disk has rejected a write, unless the room that was made last time has gone to others.
    pub(super) fn shrink_for_full_disk(&mut self) {
        let written = self.buffer.written.bytes;
        if self.space.shrunk_at.is_none_or(|at| written - at >= self.log_file_bytes()) {
            self.set_free_bytes(Some(0));
            self.space.shrunk_at = Some(written);
            self.shrink_log(self.buffer.unwritten_bytes());
        }
        self.space.wants_check = true;
    }

    /// Returns the largest backlog whose oldest messages may be dropped and are not needed by a refusing reader.
    fn victim(&self) -> Option<ReaderId> {
        let last = *self.state.log_files.keys().next_back()?;
        let mut pinned = None;
        let candidates = self.readers().filter(|(id, reader)| {
            reader.queued_bytes() > self.protected_bytes(reader)
                && self.drops_oldest(reader)
                && self.state.next_log_file(*id, 0).is_some_and(|(first, _)| {
                    let pinned = pinned.get_or_insert_with(|| {
                        self.state.queued_bytes_by_log_file(|it| !self.drops_oldest(it))
                    });
                    first != last && self.state.log_files[&first].is_sparse(pinned[&first])
                })
        });
        candidates.max_by_key(|(_, reader)| reader.queued_bytes()).map(|(id, _)| id)
    }

    /// Drops a reader's entries up to its next step or the end of its oldest log file. Returns `false` if it has only its
    /// newest entries.
    fn drop_oldest(&mut self, id: ReaderId) -> bool {
        let Some(reader) = self.reader(id) else { return false };
        let last = self.state.log_files.keys().next_back().copied();
        let log_file = self.state.next_log_file(id, 0).filter(|(first, _)| Some(*first) != last);
        let log_file_end = log_file
            .map(|(number, offset)| Step { offset, stored_at: self.state.log_files[&number].last_stored_at });
        let droppable = reader.progress.cursor.index + 1..reader.tail.index;
        let step = reader.steps.iter().copied().find(|step| droppable.contains(&step.offset.index));
        let Some(next) = step.into_iter().chain(log_file_end).min_by_key(|step| step.offset.index) else {
            return false;
        };
        let dropped = self.advance(id, Offset { ordinal: 0, ..next.offset }, next.stored_at);
        self.state.release(id);
        self.count_dropped(id, dropped, DropReason::Full);
        true
    }
}
