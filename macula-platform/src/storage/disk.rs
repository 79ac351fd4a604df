//! A disk for tests: it keeps in mind what was done to it, and so what could be left of it after a loss of power at any moment. And it
//! may be small.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng as _};
use redb::StorageBackend;

use super::reserve::Ground;

/// A disk with a few files. Its clones are the same disk.
#[derive(Clone, Debug, Default)]
pub(crate) struct Disk(Arc<Mutex<Plates>>);

/// A file of a disk.
#[derive(Clone, Debug)]
pub(crate) struct DiskFile {
    disk: Disk,
    file: usize,
}

pub(crate) const TABLES: usize = 0;
pub(crate) const JOURNAL: usize = 1;

type Files = [Vec<u8>; 2];

#[derive(Debug, Default)]
struct Plates {
    /// What was there in the beginning.
    first: Files,
    /// What will be read.
    now: Files,
    history: Vec<Event>,
    /// Why all writes and syncs fail.
    fault: Option<&'static str>,
    /// Which blocks of the files were written: they alone take room.
    blocks: [BTreeSet<usize>; 2],
    /// So many are held by a reserve.
    held: usize,
    /// There are no more; `None`: as many as anybody wants.
    blocks_max: Option<usize>,
}

const BLOCK_BYTES: usize = 4096;

impl Plates {
    /// Blocks that nobody has.
    fn free(&self) -> usize {
        let taken = self.blocks.iter().map(BTreeSet::len).sum::<usize>() + self.held;
        self.blocks_max.map_or(usize::MAX, |max| max.saturating_sub(taken))
    }

    fn take_room(&mut self, file: usize, change: &Change) -> io::Result<()> {
        match change {
            Change::Length(length) => self.blocks[file].retain(|block| block * BLOCK_BYTES < *length),
            Change::Bytes(at, bytes) => {
                let blocks = at / BLOCK_BYTES..(at + bytes.len()).div_ceil(BLOCK_BYTES);
                let new: Vec<_> = blocks.filter(|block| !self.blocks[file].contains(block)).collect();
                if new.len() > self.free() {
                    return Err(no_room());
                }
                self.blocks[file].extend(new);
            }
        }
        Ok(())
    }
}

fn no_room() -> io::Error {
    const ENOSPC: i32 = 28;
    io::Error::from_raw_os_error(ENOSPC)
}

#[derive(Clone, Debug)]
enum Event {
    Change(usize, Change),
    Sync(usize),
    /// Somebody was told that so many batches are kept.
    Told(usize),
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

    /// What is left of it if it was not synced: nothing, or all, or a first part.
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
    pub(crate) fn file(&self, file: usize) -> DiskFile {
        DiskFile { disk: self.clone(), file }
    }

    /// From now on all writes and syncs fail, or none.
    pub(crate) fn set_fails(&self, fails: bool) {
        self.0.lock().fault = fails.then_some("the disk is full");
    }

    /// From now on all writes and syncs fail, as those of a disk that breaks.
    pub(crate) fn break_down(&self) {
        self.0.lock().fault = Some("Input/output error (os error 5)");
    }

    /// From now on there is so much room, in bytes.
    pub(crate) fn set_room(&self, bytes: usize) {
        self.0.lock().blocks_max = Some(bytes / BLOCK_BYTES);
    }

    /// Others take all that is free.
    pub(crate) fn take_rest(&self) {
        let plates = &mut *self.0.lock();
        let free = plates.free();
        plates.blocks_max = plates.blocks_max.map(|max| max - free);
    }

    pub(crate) fn tell(&self, batches: usize) {
        self.0.lock().history.push(Event::Told(batches));
    }

    /// How much was done to it.
    pub(crate) fn events(&self) -> usize {
        self.0.lock().history.len()
    }

    pub(crate) fn syncs(&self, file: usize) -> usize {
        self.0.lock().history.iter().filter(|event| matches!(event, Event::Sync(of) if *of == file)).count()
    }

    /// What is there if the power goes after so many events, and of how many batches somebody was told by then.
    pub(crate) fn power_cut(&self, after: usize, seed: u64) -> (Self, usize) {
        let mut rng = StdRng::seed_from_u64(seed);
        let plates = self.0.lock();
        let mut files = plates.first.clone();
        let mut unsynced = Vec::new();
        let mut told = 0;
        for event in &plates.history[..after] {
            match event {
                Event::Change(file, change) => unsynced.push((*file, change.clone())),
                Event::Sync(file) => {
                    let synced = unsynced.extract_if(.., |(of, _)| of == file);
                    synced.for_each(|(of, change)| change.apply(&mut files[of]));
                }
                Event::Told(batches) => told = told.max(*batches),
            }
        }
        for (file, change) in unsynced {
            if let Some(change) = change.torn(&mut rng) {
                change.apply(&mut files[file]);
            }
        }
        let plates = Plates { first: files.clone(), now: files, ..Plates::default() };
        (Self(Arc::new(Mutex::new(plates))), told)
    }
}

impl DiskFile {
    /// Damages it behind everybody's back.
    pub(crate) fn flip(&self, at: usize) {
        self.disk.0.lock().now[self.file][at] ^= 1;
    }

    fn note(&self, event: Event) -> io::Result<()> {
        let mut plates = self.disk.0.lock();
        if let Some(fault) = plates.fault {
            return Err(io::Error::other(fault));
        }
        if let Event::Change(_, change) = &event {
            plates.take_room(self.file, change)?;
            change.apply(&mut plates.now[self.file]);
        }
        plates.history.push(event);
        Ok(())
    }
}

impl StorageBackend for DiskFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.disk.0.lock().now[self.file].len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let plates = self.disk.0.lock();
        let found = plates.now[self.file].get(offset as usize..offset as usize + out.len());
        out.copy_from_slice(found.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn set_len(&self, length: u64) -> io::Result<()> {
        self.note(Event::Change(self.file, Change::Length(length as usize)))
    }

    fn sync_data(&self) -> io::Result<()> {
        self.note(Event::Sync(self.file))
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.note(Event::Change(self.file, Change::Bytes(offset as usize, data.to_vec())))
    }
}

impl Ground for Disk {
    fn wanted(&self) -> u64 {
        1 << 20
    }

    fn held(&self) -> u64 {
        (self.0.lock().held * BLOCK_BYTES) as u64
    }

    fn hold(&self, bytes: u64) -> io::Result<()> {
        let plates = &mut *self.0.lock();
        let blocks = (bytes as usize).div_ceil(BLOCK_BYTES);
        if blocks.saturating_sub(plates.held) > plates.free() {
            return Err(no_room());
        }
        plates.held = blocks;
        Ok(())
    }

    fn free(&self) -> io::Result<u64> {
        Ok(self.0.lock().free().saturating_mul(BLOCK_BYTES) as u64)
    }
}
