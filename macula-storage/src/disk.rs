//! A simulated disk for tests. It records every operation in order to replay a power loss at any point, and
//! can have a limited capacity.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng as _};
use redb::StorageBackend;

use super::reserve::ReservedSpace;

/// A simulated disk with two files. Clones share their data.
#[derive(Clone, Debug, Default)]
pub struct Disk(Arc<Mutex<DiskState>>);

/// A file on a [`Disk`].
#[derive(Clone, Debug)]
pub struct DiskFile {
    disk: Disk,
    file: usize,
}

/// Index of the database file.
pub const TABLES: usize = 0;
/// Index of the journal file.
pub const JOURNAL: usize = 1;

type Files = [Vec<u8>; 2];

#[derive(Debug, Default)]
struct DiskState {
    /// Initial content of the files.
    first: Files,
    /// Current content, as reads see it.
    now: Files,
    history: Vec<Event>,
    /// Error message with which all writes and syncs fail.
    fault: Option<&'static str>,
    /// The blocks of each file that were written. Only these occupy space.
    blocks: [BTreeSet<usize>; 2],
    /// Number of reserved blocks.
    held: usize,
    /// Capacity in blocks, or `None` if unlimited.
    blocks_max: Option<usize>,
}

const BLOCK_BYTES: usize = 4096;

impl DiskState {
    /// Returns the number of free blocks.
    fn free(&self) -> usize {
        let taken = self.blocks.iter().map(BTreeSet::len).sum::<usize>() + self.held;
        self.blocks_max.map_or(usize::MAX, |max| max.saturating_sub(taken))
    }

    fn allocate(&mut self, file: usize, change: &Change) -> io::Result<()> {
        match change {
            Change::Length(length) => self.blocks[file].retain(|block| block * BLOCK_BYTES < *length),
            Change::Bytes(at, bytes) => {
                let blocks = at / BLOCK_BYTES..(at + bytes.len()).div_ceil(BLOCK_BYTES);
                let new: Vec<_> = blocks.filter(|block| !self.blocks[file].contains(block)).collect();
                if new.len() > self.free() {
                    return Err(no_space());
                }
                self.blocks[file].extend(new);
            }
        }
        Ok(())
    }
}

fn no_space() -> io::Error {
    io::Error::from_raw_os_error(super::DISK_FULL_CODE)
}

#[derive(Clone, Debug)]
enum Event {
    Change(usize, Change),
    Sync(usize),
    /// The store acknowledged this number of batches.
    Acknowledged(usize),
}

#[derive(Clone, Debug)]
enum Change {
    Length(usize),
    Bytes(usize, Vec<u8>),
}

impl Change {
    fn apply(&self, file: &mut Vec<u8>) {
        match self {
            Self::Length(length) => file.resize(*length, 0),
            Self::Bytes(at, bytes) => {
                let end = at + bytes.len();
                file.resize(file.len().max(end), 0);
                file[*at..end].copy_from_slice(bytes);
            }
        }
    }

    /// Returns the part of an unsynced change that survives a power loss: nothing, a prefix or all of it.
    fn torn(self, rng: &mut StdRng) -> Option<Self> {
        match (rng.random_range(0..3), self) {
            (0, _) => None,
            (1, Self::Bytes(at, mut bytes)) => {
                bytes.truncate(rng.random_range(0..=bytes.len()));
                Some(Self::Bytes(at, bytes))
            }
            (_, change) => Some(change),
        }
    }
}

impl Disk {
    /// Returns the file [`TABLES`] or [`JOURNAL`].
    pub fn file(&self, file: usize) -> DiskFile {
        DiskFile { disk: self.clone(), file }
    }

    /// Sets whether all writes and syncs fail.
    pub fn set_fails(&self, fails: bool) {
        self.0.lock().fault = fails.then_some("the disk is full");
    }

    /// Makes all writes and syncs fail with `EIO`.
    pub fn break_down(&self) {
        let fault = if cfg!(windows) {
            "I/O device error (os error 1117)"
        } else {
            "Input/output error (os error 5)"
        };
        self.0.lock().fault = Some(fault);
    }

    /// Sets the capacity in bytes.
    pub fn set_room(&self, bytes: usize) {
        self.0.lock().blocks_max = Some(bytes / BLOCK_BYTES);
    }

    /// Removes all free space, as if other programs had taken it.
    pub fn take_rest(&self) {
        let state = &mut *self.0.lock();
        let free = state.free();
        state.blocks_max = state.blocks_max.map(|max| max - free);
    }

    /// Records that the store has acknowledged this number of batches.
    pub fn acknowledge(&self, batches: usize) {
        self.0.lock().history.push(Event::Acknowledged(batches));
    }

    /// Returns the number of recorded events.
    pub fn events(&self) -> usize {
        self.0.lock().history.len()
    }

    /// Returns the number of times that a file was synced.
    pub fn syncs(&self, file: usize) -> usize {
        self.0.lock().history.iter().filter(|event| matches!(event, Event::Sync(of) if *of == file)).count()
    }

    /// Simulates a power loss after the first `after` events. Returns the resulting disk and the number of
    /// batches acknowledged by then.
    pub fn power_cut(&self, after: usize, seed: u64) -> (Self, usize) {
        let mut rng = StdRng::seed_from_u64(seed);
        let state = self.0.lock();
        let mut files = state.first.clone();
        let mut unsynced = Vec::new();
        let mut acknowledged = 0;
        for event in &state.history[..after] {
            match event {
                Event::Change(file, change) => unsynced.push((*file, change.clone())),
                Event::Sync(file) => {
                    let synced = unsynced.extract_if(.., |(of, _)| of == file);
                    synced.for_each(|(of, change)| change.apply(&mut files[of]));
                }
                Event::Acknowledged(batches) => acknowledged = acknowledged.max(*batches),
            }
        }
        for (file, change) in unsynced {
            if let Some(change) = change.torn(&mut rng) {
                change.apply(&mut files[file]);
            }
        }
        let state = DiskState { first: files.clone(), now: files, ..DiskState::default() };
        (Self(Arc::new(Mutex::new(state))), acknowledged)
    }
}

impl DiskFile {
    /// Flips a bit without recording an event.
    pub fn flip(&self, at: usize) {
        self.disk.0.lock().now[self.file][at] ^= 1;
    }

    fn record(&self, event: Event) -> io::Result<()> {
        let mut state = self.disk.0.lock();
        if let Some(fault) = state.fault {
            return Err(io::Error::other(fault));
        }
        if let Event::Change(_, change) = &event {
            state.allocate(self.file, change)?;
            change.apply(&mut state.now[self.file]);
        }
        state.history.push(event);
        Ok(())
    }
}

impl StorageBackend for DiskFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.disk.0.lock().now[self.file].len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let state = self.disk.0.lock();
        let found = state.now[self.file].get(offset as usize..offset as usize + out.len());
        out.copy_from_slice(found.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn set_len(&self, length: u64) -> io::Result<()> {
        self.record(Event::Change(self.file, Change::Length(length as usize)))
    }

    fn sync_data(&self) -> io::Result<()> {
        self.record(Event::Sync(self.file))
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.record(Event::Change(self.file, Change::Bytes(offset as usize, data.to_vec())))
    }
}

impl ReservedSpace for Disk {
    fn wanted(&self) -> u64 {
        1 << 20
    }

    fn held(&self) -> u64 {
        (self.0.lock().held * BLOCK_BYTES) as u64
    }

    fn hold(&self, bytes: u64) -> io::Result<()> {
        let state = &mut *self.0.lock();
        let blocks = (bytes as usize).div_ceil(BLOCK_BYTES);
        if blocks.saturating_sub(state.held) > state.free() {
            return Err(no_space());
        }
        state.held = blocks;
        Ok(())
    }

    fn free(&self) -> io::Result<u64> {
        Ok(self.0.lock().free().saturating_mul(BLOCK_BYTES) as u64)
    }
}
