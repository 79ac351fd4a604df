//! A redb backend that loses unsynced writes when its process is killed, and can be made full, slow or
//! faulty.
//!
//! Writes to a real file survive a kill in the page cache. To simulate a power failure, this backend buffers
//! them in process memory until the next sync. A kill then loses them, and a kill during a sync leaves a torn
//! write.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use redb::StorageBackend;
use serde::{Deserialize, Serialize};

/// Granularity of the write buffer.
const PAGE_BYTES: u64 = 4_096;

/// Minimum interval between real syncs when the `skip-fsync` bug is injected.
const SKIPPED_SYNC_INTERVAL: Duration = Duration::from_secs(1);

/// The fault that is currently injected.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Condition {
    #[default]
    Fine,
    /// Writes fail with `StorageFull`.
    Full,
    /// Syncs fail.
    Failing,
    /// Syncs are delayed by the given number of milliseconds.
    Slow(u64),
}

/// A fault-injecting storage backend. Clones share their state.
#[derive(Clone, Debug)]
pub(crate) struct Disk(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    file: File,
    /// Whether syncs report success without writing.
    skips_sync: bool,
    state: Mutex<State>,
    /// Number of writes and syncs that failed or were delayed.
    faults: AtomicU64,
}

#[derive(Debug)]
struct State {
    condition: Condition,
    length: u64,
    /// Buffered pages by index.
    unsynced: BTreeMap<u64, Vec<u8>>,
    synced: Instant,
}

impl Disk {
    /// Opens or creates the file. With `skips_sync`, at most one sync per second takes effect.
    pub(crate) fn open(path: &Path, skips_sync: bool) -> io::Result<Self> {
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path)?;
        let length = file.metadata()?.len();
        let condition = Condition::Fine;
        let unsynced = BTreeMap::new();
        let synced = Instant::now();
        let state = Mutex::new(State { condition, length, unsynced, synced });
        Ok(Self(Arc::new(Shared { file, skips_sync, state, faults: AtomicU64::new(0) })))
    }

    pub(crate) fn set(&self, condition: Condition) {
        self.0.state.lock().condition = condition;
    }

    /// Returns the number of writes and syncs that failed or were delayed.
    pub(crate) fn faults(&self) -> u64 {
        self.0.faults.load(Relaxed)
    }

    fn refuse(&self, condition: Condition) -> io::Result<()> {
        if condition == Condition::Full {
            self.0.faults.fetch_add(1, Relaxed);
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(())
    }
}

impl Shared {
    /// Returns the current contents of a page, including unsynced writes.
    fn page(&self, state: &State, at: u64) -> io::Result<Vec<u8>> {
        if let Some(page) = state.unsynced.get(&at) {
            return Ok(page.clone());
        }
        let mut page = vec![0; PAGE_BYTES as usize];
        let mut read = 0;
        while read < page.len() {
            match self.file.read_at(&mut page[read..], at * PAGE_BYTES + read as u64)? {
                0 => break,
                more => read += more,
            }
        }
        Ok(page)
    }

    /// Splits a byte range into pages. Calls `with` with each page index, the range within that page, and the
    /// range within the caller's buffer.
    fn each(
        &self,
        offset: u64,
        length: usize,
        mut with: impl FnMut(u64, std::ops::Range<usize>, std::ops::Range<usize>) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut done = 0;
        let page_bytes = PAGE_BYTES as usize;
        while done < length {
            let at = offset + done as u64;
            let from = (at % PAGE_BYTES) as usize;
            let count = (page_bytes - from).min(length - done);
            with(at / PAGE_BYTES, from..from + count, done..done + count)?;
            done += count;
        }
        Ok(())
    }
}

impl StorageBackend for Disk {
    fn len(&self) -> io::Result<u64> {
        Ok(self.0.state.lock().length)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let state = self.0.state.lock();
        if offset + out.len() as u64 > state.length {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.0.each(offset, out.len(), |page, within, of_out| {
            out[of_out].copy_from_slice(&self.0.page(&state, page)?[within]);
            Ok(())
        })
    }

    fn set_len(&self, length: u64) -> io::Result<()> {
        let mut state = self.0.state.lock();
        if length > state.length {
            self.refuse(state.condition)?;
        }
        // Zero the truncated pages, so that old data does not reappear if the file grows again.
        let end = length.div_ceil(PAGE_BYTES);
        for page in end..state.length.div_ceil(PAGE_BYTES) {
            state.unsynced.insert(page, vec![0; PAGE_BYTES as usize]);
        }
        state.length = length;
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let mut state = self.0.state.lock();
        self.refuse(state.condition)?;
        state.length = state.length.max(offset + data.len() as u64);
        self.0.each(offset, data.len(), |at, within, of_data| {
            let mut page = self.0.page(&state, at)?;
            page[within].copy_from_slice(&data[of_data]);
            state.unsynced.insert(at, page);
            Ok(())
        })
    }

    fn sync_data(&self) -> io::Result<()> {
        let condition = self.0.state.lock().condition;
        match condition {
            Condition::Slow(millis) => {
                self.0.faults.fetch_add(1, Relaxed);
                std::thread::sleep(Duration::from_millis(millis));
            }
            Condition::Failing => {
                self.0.faults.fetch_add(1, Relaxed);
                return Err(io::Error::other("injected sync failure"));
            }
            Condition::Fine | Condition::Full => {}
        }
        let mut state = self.0.state.lock();
        if self.0.skips_sync && state.synced.elapsed() < SKIPPED_SYNC_INTERVAL {
            return Ok(());
        }
        state.synced = Instant::now();
        for (at, page) in std::mem::take(&mut state.unsynced) {
            self.0.file.write_all_at(&page, at * PAGE_BYTES)?;
        }
        self.0.file.set_len(state.length)?;
        macula_files::sync_data(&self.0.file)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsynced_writes_are_lost() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("disk");
        let disk = Disk::open(&path, false).unwrap();
        disk.set_len(10_000).unwrap();
        disk.write(4_090, b"across pages").unwrap();
        disk.sync_data().unwrap();
        disk.write(4_090, b"lost").unwrap();
        let read = |disk: &Disk| {
            let mut out = [0; 12];
            disk.read(4_090, &mut out).unwrap();
            out
        };
        assert_eq!(&read(&disk), b"lostss pages");
        let again = Disk::open(&path, false).unwrap();
        assert_eq!((again.len().unwrap(), &read(&again)), (10_000, b"across pages"));
        again.set(Condition::Full);
        assert!(again.write(0, b"x").is_err());
        again.set(Condition::Failing);
        assert!(again.sync_data().is_err());
        assert_eq!(again.faults(), 2);
        let skipping = Disk::open(&path, true).unwrap();
        skipping.write(4_090, b"lost").unwrap();
        skipping.sync_data().unwrap();
        assert_eq!(&read(&Disk::open(&path, false).unwrap()), b"across pages");
    }
}
