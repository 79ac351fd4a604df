//! The file behind a database or a journal.

use std::fs::File;
use std::io;
use std::ops::Bound;

use macula_files::sys::sync_data;
use redb::backends::FileBackend;
use redb::{BackendError, DatabaseError, StorageBackend};

use super::snapshot::{FileId, change_in_place};
use super::sys::lock_start;

/// A file that can be changed in place while a [snapshot](crate::snapshot) of it is being read.
#[derive(Debug)]
pub struct StoreFile {
    file: FileBackend,
    /// A second handle, because redb's own sync fails on network shares under macOS.
    sync_handle: File,
    id: FileId,
}

impl StoreFile {
    /// Wraps a file that is open for reading and writing.
    ///
    /// # Errors
    /// The system's error if the file cannot be inspected.
    pub fn new(file: File) -> Result<Self, DatabaseError> {
        Ok(Self { id: FileId::of(&file)?, sync_handle: file.try_clone()?, file: FileBackend::new(file)? })
    }
}

type LockBound = Bound<u64>;

impl StorageBackend for StoreFile {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.file.read(offset, out)
    }

    fn set_len(&self, length: u64) -> io::Result<()> {
        change_in_place(self.id, length..u64::MAX, || self.file.set_len(length))
    }

    fn sync_data(&self) -> io::Result<()> {
        sync_data(&self.sync_handle)
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        change_in_place(self.id, offset..offset + data.len() as u64, || self.file.write(offset, data))
    }

    fn close(&self) -> io::Result<()> {
        self.file.close()
    }

    fn try_lock_range(&self, start: LockBound, end: LockBound) -> Result<bool, BackendError> {
        self.file.try_lock_range(lock_start(start), end)
    }

    fn try_lock_shared_range(&self, start: LockBound, end: LockBound) -> Result<bool, BackendError> {
        self.file.try_lock_shared_range(lock_start(start), end)
    }

    fn lock_range(&self, start: LockBound, end: LockBound) -> Result<(), BackendError> {
        self.file.lock_range(lock_start(start), end)
    }

    fn lock_shared_range(&self, start: LockBound, end: LockBound) -> Result<(), BackendError> {
        self.file.lock_shared_range(lock_start(start), end)
    }

    fn unlock_range(&self, start: LockBound, end: LockBound) -> Result<(), BackendError> {
        self.file.unlock_range(lock_start(start), end)
    }

    fn query_lock_range(&self, start: LockBound, end: LockBound) -> Result<bool, BackendError> {
        self.file.query_lock_range(lock_start(start), end)
    }
}
