//! Blocking I/O on the log's files: appending, deleting, compacting and reading.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::sync::Arc;

use super::buffer::Write;
use super::commit::Compaction;
use super::disk::Disk;
use super::frame::{FRAME_HEADER_BYTES, LogFileContent, Scanner};
use super::record::{Change, Entry, ReaderId, Tag};
use super::rescue::{RESERVE_BYTES, RESERVE_FILE, create_reserve, without_delivered};

/// Name under which a compacted log file is written before it replaces the original.
pub(super) const STAGING_FILE: &str = "compacted.tmp";

/// Number of zeros by which a file is extended in advance. A sync that extends a file also commits the file system's journal,
/// which costs three more pages.
const PREALLOCATED_BYTES: u64 = 64 * 1024;
/// Unit in which the zeros are written. Linux caches larger writes in larger units, and each sync would count a whole one.
const PAGE_BYTES: u64 = 4_096;
/// Maximum part of a page that is left unused.
const PADDING_BYTES_MAX: usize = 512;
/// Number of small syncs in a row from which a file is extended in advance.
const SMALL_SYNCS_MIN: u8 = 8;
/// Free space below which it is not.
const PREALLOCATION_FREE_BYTES_MIN: u64 = 64 * 1024 * 1024;

pub(super) struct Files {
    disk: Box<dyn Disk>,
    log_files: BTreeMap<u64, LogFileContent>,
    /// The log files with unsynced data, oldest first. The last log file is always among them.
    tails: VecDeque<Tail>,
    /// The newest log file whose checkpoint has been synced. Older log files are only needed for their entries.
    checkpointed: u64,
    /// Log files pending deletion.
    obsolete: BTreeSet<u64>,
    /// Number of compactions so far. A compaction invalidates all [`Bookmark`]s.
    pub(super) compactions: u64,
    /// File positions at which earlier reads began, by log file and entry index. A consumer that attaches for each
    /// batch has no bookmark, and would otherwise scan the log file from its start every time.
    positions: BTreeMap<(u64, u64), u64>,
    has_reserve: bool,
    /// The cursors at the last attempt to [rescue](Self::rescue) the log.
    rescued_at: BTreeMap<ReaderId, u64>,
}

/// The unsynced end of a log file. It is kept because the kernel may discard dirty pages if a sync fails.
struct Tail {
    file: LogFileContent,
    synced_bytes: u64,
    unsynced: Vec<u8>,
    /// Length of the prefix of `unsynced` that has been written.
    written: usize,
    /// Length of the longest prefix that has been written. Readers expect its entries in the file.
    readable: usize,
    /// Whether the file has been replaced since the directory was last synced.
    has_new_name: bool,
    /// Length of the file if it ends with preallocated zeros.
    allocated_bytes: u64,
    /// Number of syncs in a row that were small compared with [`PREALLOCATED_BYTES`].
    small_syncs: u8,
}

/// Cached file position of a reader, which avoids rescanning the log file on the next read.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Bookmark {
    log_file: u64,
    compactions: u64,
    position: u64,
}

/// Parameters of a read from a log file.
pub(super) struct Query {
    pub(super) reader: ReaderId,
    /// The id with which the reader's entries are tagged.
    pub(super) tag: ReaderId,
    pub(super) log_file: u64,
    /// Exclusive lower bound on the entry index.
    pub(super) after: u64,
    /// Inclusive upper bound on the entry index.
    pub(super) through: u64,
    pub(super) bytes_max: usize,
}

impl Files {
    /// Resumes writing to a recovered log. The last log file must be `last_bytes` long and fully synced.
    pub(super) fn new(
        disk: Box<dyn Disk>,
        log_files: BTreeMap<u64, LogFileContent>,
        checkpointed: u64,
        last_bytes: u64,
    ) -> Self {
        let tails = log_files.values().next_back().map(|last| Tail::new(*last, last_bytes));
        let tails = tails.into_iter().collect();
        let has_reserve =
            disk.list().is_ok_and(|files| files.contains(&(RESERVE_FILE.into(), RESERVE_BYTES)));
        Self {
            disk,
            log_files,
            tails,
            checkpointed,
            obsolete: BTreeSet::new(),
            compactions: 0,
            positions: BTreeMap::new(),
            has_reserve,
            rescued_at: BTreeMap::new(),
        }
    }

    /// Appends to the log. After an error, the next call retries everything that has not been synced.
    pub(super) fn append(&mut self, writes: Vec<Write>, is_synced: bool) -> io::Result<()> {
        for write in writes {
            match write {
                Write::Record(record) => self.tails.back_mut().expect("a log file comes first").push(&record),
                Write::LogFile { number, checkpoint } => {
                    let file = LogFileContent { number, salt: rand::random() };
                    let mut tail = Tail::new(file, 0);
                    tail.push(&checkpoint);
                    self.log_files.insert(number, file);
                    self.tails.push_back(tail);
                }
            }
        }
        loop {
            let is_last = self.tails.len() == 1;
            let Some(tail) = self.tails.front_mut() else { return Ok(()) };
            let is_new = tail.synced_bytes == 0 && !tail.unsynced.is_empty();
            tail.flush(&*self.disk, is_synced || is_new || !is_last).inspect_err(|_| tail.written = 0)?;
            if is_new {
                self.checkpointed = tail.file.number;
            }
            if is_last {
                return Ok(());
            }
            tail.release_preallocation(&*self.disk);
            self.tails.pop_front();
        }
    }

    /// Removes the zeros at the end of the last file.
    pub(super) fn release_preallocation(&mut self) {
        self.tails.iter_mut().for_each(|tail| tail.release_preallocation(&*self.disk));
    }

    /// Returns the free space on the disk, after creating the reserve if it is due.
    pub(super) fn check_disk(&mut self) -> Option<u64> {
        let free = self.disk.free_bytes()?;
        let is_due = self.tails.back().is_some_and(|tail| tail.synced_bytes > RESERVE_BYTES);
        if self.has_reserve || !is_due || free < 2 * RESERVE_BYTES {
            return Some(free);
        }
        self.has_reserve = create_reserve(&*self.disk).is_ok();
        self.disk.free_bytes()
    }

    /// [Frees](super::rescue) the delivered entries of the newest log file after a write has failed for lack of space.
    /// Returns the log file and the number of freed bytes, or `None` if there is nothing to gain.
    pub(super) fn rescue(&mut self, cursors: BTreeMap<ReaderId, u64>) -> io::Result<Option<(u64, u64)>> {
        let Some((&file, tail)) = self.log_files.get(&self.checkpointed).zip(self.tails.front()) else {
            return Ok(None);
        };
        if std::mem::replace(&mut self.rescued_at, cursors) == self.rescued_at {
            return Ok(None);
        }
        // The failed write has taken the last free space.
        let is_active = tail.file == file;
        let intact = if is_active { tail.synced_bytes + tail.readable as u64 } else { 0 };
        let _ = self.disk.truncate(&tail.file.name(), intact);
        let size = self.disk.list()?.into_iter().find(|(name, _)| *name == file.name());
        let Some(bytes) = size.map(|(_, bytes)| bytes).filter(|bytes| !is_active || *bytes == intact) else {
            return Ok(None);
        };
        let Some(content) = without_delivered(&*self.disk, file, bytes, &self.rescued_at)? else {
            return Ok(None);
        };
        if std::mem::take(&mut self.has_reserve) {
            self.disk.remove(RESERVE_FILE)?;
        }
        self.replace(file, &content).inspect_err(|_| _ = self.disk.remove(STAGING_FILE))?;
        self.compactions += 1;
        self.positions.clear();
        if let Some(tail) = self.tails.front_mut().filter(|_| is_active) {
            let unsynced = tail.unsynced.split_off(tail.readable);
            *tail = Tail { unsynced, has_new_name: true, ..Tail::new(file, content.len() as u64) };
        }
        Ok(Some((file.number, bytes - content.len() as u64)))
    }

    /// Marks the whole log as synced, so that recovery can distinguish corruption near the end from a torn write.
    pub(super) fn seal(&mut self) -> io::Result<()> {
        self.release_preallocation();
        match self.tails.back_mut() {
            Some(tail) => {
                tail.push_marker();
                tail.flush(&*self.disk, true)
            }
            None => Ok(()),
        }
    }

    /// Deletes log files as soon as a newer checkpoint is on disk. Failures are retried by the next call.
    pub(super) fn delete(&mut self, numbers: Vec<u64>) {
        self.obsolete.extend(numbers);
        self.obsolete.retain(|number| {
            let Some(file) = self.log_files.get(number) else { return false };
            let is_deleted = *number < self.checkpointed
                && match self.disk.remove(&file.name()) {
                    Ok(()) => true,
                    Err(error) => error.kind() == io::ErrorKind::NotFound,
                };
            if is_deleted {
                self.log_files.remove(number);
                self.positions.retain(|(log_file, _), _| log_file != number);
            }
            !is_deleted
        });
    }

    /// Runs a compaction and returns the new size of the target log file, or `None` if it has to be deferred.
    pub(super) fn compact(&mut self, plan: &Compaction) -> io::Result<Option<u64>> {
        // Recovery looks for the entries of a missing log file in the file before it, so no obsolete file may
        // lie between the two.
        let is_possible = plan.log_file < self.checkpointed && self.obsolete.is_empty();
        let Some(&target) = self.log_files.get(&plan.target).filter(|_| is_possible) else { return Ok(None) };
        let is_needed = |tag: &Tag| plan.cursors.get(&tag.reader).is_some_and(|at| *at < tag.offset.index);
        let mut content = Vec::new();
        let mut last_index = 0;
        for file in self.log_files.range(plan.target..=plan.log_file).map(|(_, file)| *file) {
            let mut scanner = Scanner::new(&*self.disk, file, 0);
            while let Some(change) = scanner.next()? {
                let Change::Entry(mut entry) = change else { continue };
                entry.tags.retain(is_needed);
                // After an interrupted compaction, an entry can be in both files.
                if entry.index > last_index && !entry.tags.is_empty() {
                    last_index = entry.index;
                    target.frame(&Change::Entry(entry).to_record(), &mut content);
                }
            }
        }
        self.compactions += 1;
        self.positions.clear();
        self.replace(target, &content).inspect_err(|_| _ = self.disk.remove(STAGING_FILE))?;
        self.disk.sync_names()?;
        if plan.log_file != plan.target {
            self.delete(vec![plan.log_file]);
        }
        Ok(Some(content.len() as u64))
    }

    /// Replaces a file. The change is durable once the directory is synced.
    fn replace(&self, file: LogFileContent, content: &[u8]) -> io::Result<()> {
        self.disk.create(STAGING_FILE)?;
        self.disk.write(STAGING_FILE, 0, content)?;
        self.disk.sync(STAGING_FILE)?;
        self.disk.rename(STAGING_FILE, &file.name())
    }

    /// Reads a reader's next entries from one log file. A missing file is treated as empty.
    pub(super) fn read(&mut self, query: &Query, bookmark: &mut Bookmark) -> io::Result<Vec<Arc<Entry>>> {
        let Some(&file) = self.log_files.get(&query.log_file) else { return Ok(Vec::new()) };
        if bookmark.log_file != query.log_file || bookmark.compactions != self.compactions {
            let mut earlier = self.positions.range((query.log_file, 0)..=(query.log_file, query.after + 1));
            let position = earlier.next_back().map_or(0, |(_, position)| *position);
            *bookmark = Bookmark { log_file: query.log_file, compactions: self.compactions, position };
        }
        let mut scanner = Scanner::new(&*self.disk, file, bookmark.position);
        let mut entries = Vec::new();
        let mut bytes = 0;
        while bytes < query.bytes_max {
            let change = match scanner.next() {
                Err(error) if error.kind() == io::ErrorKind::NotFound => break,
                change => change?,
            };
            if scanner.has_skipped && change.is_some() {
                tracing::error!(file = %file.name(), "skipped corrupt data in the log of durable messages");
            }
            match change {
                None => break,
                Some(Change::Entry(entry)) if entry.index > query.through => break,
                Some(Change::Entry(entry))
                    if entry.index > query.after && entry.offset(query.tag).is_some() =>
                {
                    if entries.is_empty() {
                        self.positions.insert((query.log_file, entry.index), bookmark.position);
                    }
                    bytes += entry.cost();
                    entries.push(Arc::new(entry));
                }
                Some(_) => {}
            }
            bookmark.position = scanner.position;
        }
        Ok(entries)
    }
}

impl Tail {
    const fn new(file: LogFileContent, synced_bytes: u64) -> Self {
        Self {
            file,
            synced_bytes,
            unsynced: Vec::new(),
            written: 0,
            readable: 0,
            has_new_name: false,
            allocated_bytes: 0,
            small_syncs: 0,
        }
    }

    fn push(&mut self, record: &[u8]) {
        self.push_marker();
        self.file.frame(record, &mut self.unsynced);
    }

    /// Appends a marker recording that all preceding data has been synced.
    fn push_marker(&mut self) {
        if self.synced_bytes > 0 && self.unsynced.is_empty() {
            self.file.frame(&Change::Synced(true).to_record(), &mut self.unsynced);
        }
    }

    fn flush(&mut self, disk: &dyn Disk, is_synced: bool) -> io::Result<()> {
        if self.unsynced.is_empty() && !self.has_new_name {
            return Ok(());
        }
        let name = self.file.name();
        let is_new = self.synced_bytes == 0;
        if is_synced && self.end() < self.allocated_bytes {
            self.pad();
        }
        if is_new {
            disk.create(&name)?;
        }
        disk.write(&name, self.synced_bytes + self.written as u64, &self.unsynced[self.written..])?;
        self.written = self.unsynced.len();
        self.readable = self.written;
        if is_synced {
            self.preallocate(disk, &name);
            disk.sync(&name)?;
            if is_new || self.has_new_name {
                disk.sync_names()?;
            }
            let Self { allocated_bytes, small_syncs, .. } = *self;
            *self = Self { allocated_bytes, small_syncs, ..Self::new(self.file, self.end()) };
        }
        Ok(())
    }

    const fn end(&self) -> u64 {
        self.synced_bytes + self.unsynced.len() as u64
    }

    /// Fills the last page if another write of this size would not fit, and so cost two pages.
    fn pad(&mut self) {
        let room = (self.end().next_multiple_of(PAGE_BYTES) - self.end()) as usize;
        if room >= self.unsynced.len().min(PADDING_BYTES_MAX) {
            return;
        }
        let mut records =
            (0..room).rev().take(2 * FRAME_HEADER_BYTES).map(|it| Change::Padding(vec![0; it]).to_record());
        if let Some(record) = records.find(|record| FRAME_HEADER_BYTES + record.len() == room) {
            self.file.frame(&record, &mut self.unsynced);
        }
    }

    /// Appends zeros to a file that a small sync is about to extend. Scanners skip them.
    fn preallocate(&mut self, disk: &dyn Disk, name: &str) {
        let is_small = self.unsynced.len() as u64 <= PREALLOCATED_BYTES / 8;
        self.small_syncs = if is_small { self.small_syncs.saturating_add(1) } else { 0 };
        let mut position = self.end();
        let is_useful = self.small_syncs >= SMALL_SYNCS_MIN && position > self.allocated_bytes;
        if !is_useful
            || !disk.has_metadata_journal()
            || disk.free_bytes().is_some_and(|free| free < PREALLOCATION_FREE_BYTES_MIN)
        {
            return;
        }
        self.allocated_bytes = (position + PREALLOCATED_BYTES).next_multiple_of(PAGE_BYTES);
        while position < self.allocated_bytes {
            let bytes = PAGE_BYTES - position % PAGE_BYTES;
            if disk.write(name, position, &[0; PAGE_BYTES as usize][..bytes as usize]).is_err() {
                return;
            }
            position += bytes;
        }
    }

    fn release_preallocation(&mut self, disk: &dyn Disk) {
        self.small_syncs = 0;
        if std::mem::take(&mut self.allocated_bytes) > self.end() {
            let _ = disk.truncate(&self.file.name(), self.synced_bytes + self.readable as u64);
        }
    }
}
