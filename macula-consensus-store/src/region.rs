//! A storage backend that covers part of another one, and falls back on reserved space when the disk is full.

use std::io;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use redb::{BackendError, StorageBackend};

use crate::reserve::Reserve;
use macula_storage::is_out_of_space;

/// A byte range of a backend. If the disk is full, writes are retried with space from the optional reserve.
#[derive(Debug)]
pub(crate) struct Region<B> {
    whole: Arc<B>,
    from: u64,
    bytes_max: u64,
    reserve: Option<Arc<Reserve>>,
}

/// Splits a backend at offset `at`, so that it can hold both the journal and the tables.
pub(crate) fn split<B: StorageBackend>(backend: B, at: u64) -> (Region<B>, Region<B>) {
    let whole = Arc::new(backend);
    let front = Region { whole: whole.clone(), from: 0, bytes_max: at, reserve: None };
    (front, Region { whole, from: at, bytes_max: u64::MAX - at, reserve: None })
}

type LockBound = Bound<u64>;

impl<B> Region<B> {
    /// Covers a whole file, whose writes draw on `reserve` when the disk is full.
    pub(crate) fn with_reserve(reserve: &Arc<Reserve>, file: B) -> Self {
        Self { whole: Arc::new(file), from: 0, bytes_max: u64::MAX, reserve: Some(reserve.clone()) }
    }

    fn retry_with_reserve(&self, write: impl Fn(&B) -> io::Result<()>) -> io::Result<()> {
        loop {
            match (write(&self.whole), &self.reserve) {
                (Err(cause), Some(reserve)) if is_out_of_space(&cause) && reserve.release() => {}
                (done, _) => return done,
            }
        }
    }
}

impl<B: StorageBackend> StorageBackend for Region<B> {
    fn len(&self) -> io::Result<u64> {
        Ok(self.whole.len()?.saturating_sub(self.from).min(self.bytes_max))
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.whole.read(self.from + offset, out)
    }

    fn set_len(&self, length: u64) -> io::Result<()> {
        let end = self.from + length;
        // Only the last region may shrink the backend.
        let is_last = self.bytes_max == u64::MAX - self.from;
        if is_last || self.whole.len()? < end {
            self.retry_with_reserve(|whole| whole.set_len(end))
        } else {
            Ok(())
        }
    }

    /// A failed sync is never retried, because the kernel may have marked the unwritten pages as clean.
    fn sync_data(&self) -> io::Result<()> {
        self.whole.sync_data().inspect_err(|_| {
            if let Some(reserve) = &self.reserve {
                reserve.is_unsynced.store(true, Relaxed);
            }
        })
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.retry_with_reserve(|whole| whole.write(self.from + offset, data))
    }

    fn close(&self) -> io::Result<()> {
        self.whole.close()
    }

    // Lock ranges are not translated. They lie far beyond the data, and other processes rely on their
    // offsets.

    fn try_lock_range(&self, start: LockBound, end: LockBound) -> Result<bool, BackendError> {
        self.whole.try_lock_range(start, end)
    }

    fn try_lock_shared_range(&self, start: LockBound, end: LockBound) -> Result<bool, BackendError> {
        self.whole.try_lock_shared_range(start, end)
    }

    fn lock_range(&self, start: LockBound, end: LockBound) -> Result<(), BackendError> {
        self.whole.lock_range(start, end)
    }

    fn lock_shared_range(&self, start: LockBound, end: LockBound) -> Result<(), BackendError> {
        self.whole.lock_shared_range(start, end)
    }

    fn unlock_range(&self, start: LockBound, end: LockBound) -> Result<(), BackendError> {
        self.whole.unlock_range(start, end)
    }

    fn query_lock_range(&self, start: LockBound, end: LockBound) -> Result<bool, BackendError> {
        self.whole.query_lock_range(start, end)
    }
}
