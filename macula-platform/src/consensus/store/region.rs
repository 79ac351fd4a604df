//! A part of a backend, and what it does when the disk is full.

use std::io::{self, ErrorKind};
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use redb::{BackendError, StorageBackend};

use super::reserve::Reserve;

/// A part of a backend. What the disk refuses it, it takes from a reserve, if there is one.
#[derive(Debug)]
pub(super) struct Region<B> {
    whole: Arc<B>,
    from: u64,
    bytes_max: u64,
    reserve: Option<Arc<Reserve>>,
}

/// The first `at` bytes, and what is behind them: for stores on something else than files.
pub(super) fn halves<B: StorageBackend>(backend: B, at: u64) -> (Region<B>, Region<B>) {
    let whole = Arc::new(backend);
    let front = Region { whole: whole.clone(), from: 0, bytes_max: at, reserve: None };
    (front, Region { whole, from: at, bytes_max: u64::MAX - at, reserve: None })
}

type Place = Bound<u64>;

impl<B> Region<B> {
    /// All of a file.
    pub(super) fn backed(file: B, reserve: Arc<Reserve>) -> Self {
        Self { whole: Arc::new(file), from: 0, bytes_max: u64::MAX, reserve: Some(reserve) }
    }

    fn insist(&self, write: impl Fn(&B) -> io::Result<()>) -> io::Result<()> {
        let is_full =
            |cause: &io::Error| matches!(cause.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded);
        loop {
            match (write(&self.whole), &self.reserve) {
                (Err(cause), Some(reserve)) if is_full(&cause) && reserve.give() => {}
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
        // What is behind stays.
        let is_last = self.bytes_max == u64::MAX - self.from;
        if is_last || self.whole.len()? < end { self.insist(|whole| whole.set_len(end)) } else { Ok(()) }
    }

    /// Never tried again: what it could not write the system may take for written.
    fn sync_data(&self) -> io::Result<()> {
        self.whole.sync_data().inspect_err(|_| {
            if let Some(reserve) = &self.reserve {
                reserve.is_unsynced.store(true, Relaxed);
            }
        })
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.insist(|whole| whole.write(self.from + offset, data))
    }

    fn close(&self) -> io::Result<()> {
        self.whole.close()
    }

    // Locks are on the whole: their places are far behind any data, and mean something to other processes.

    fn try_lock_range(&self, start: Place, end: Place) -> Result<bool, BackendError> {
        self.whole.try_lock_range(start, end)
    }

    fn try_lock_shared_range(&self, start: Place, end: Place) -> Result<bool, BackendError> {
        self.whole.try_lock_shared_range(start, end)
    }

    fn lock_range(&self, start: Place, end: Place) -> Result<(), BackendError> {
        self.whole.lock_range(start, end)
    }

    fn lock_shared_range(&self, start: Place, end: Place) -> Result<(), BackendError> {
        self.whole.lock_shared_range(start, end)
    }

    fn unlock_range(&self, start: Place, end: Place) -> Result<(), BackendError> {
        self.whole.unlock_range(start, end)
    }

    fn query_lock_range(&self, start: Place, end: Place) -> Result<bool, BackendError> {
        self.whole.query_lock_range(start, end)
    }
}
