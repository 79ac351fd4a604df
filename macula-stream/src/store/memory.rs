//! In-memory file storage, for nodes without a data directory and for tests.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use parking_lot::Mutex;

use super::disk::Disk;

/// An in-memory disk. Clones share the same contents.
#[derive(Clone, Default)]
pub struct MemoryDisk(Arc<Mutex<Content>>);

#[derive(Default)]
struct Content {
    files: BTreeMap<String, File>,
    /// Snapshot of the directory at the last directory sync. Only recorded on a simulated disk.
    synced_files: Option<BTreeMap<String, File>>,
    /// Capacity in bytes. Writes that would exceed it fail.
    capacity: Option<usize>,
}

type File = Arc<Mutex<Data>>;

#[derive(Default)]
struct Data {
    bytes: Vec<u8>,
    /// Length of the prefix that survives a power cut.
    synced: usize,
}

impl MemoryDisk {
    fn file(&self, name: &str) -> io::Result<File> {
        self.0.lock().files.get(name).cloned().ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    /// Returns the total size of the files.
    pub fn used_bytes(&self) -> usize {
        self.0.lock().files.values().map(|file| file.lock().bytes.len()).sum()
    }
}

#[cfg(feature = "testing")]
impl MemoryDisk {
    /// Granularity at which a simulated power failure discards unsynced data.
    const BLOCK_BYTES: usize = 512;

    /// Creates an empty disk that can [lose power](Self::after_power_cut).
    pub fn simulated() -> Self {
        Self(Arc::new(Mutex::new(Content { synced_files: Some(BTreeMap::new()), ..Content::default() })))
    }

    /// Sets the capacity of the disk in bytes. Writes that would exceed it fail.
    pub fn set_capacity(&self, capacity: Option<usize>) {
        self.0.lock().capacity = capacity;
    }

    /// Returns a copy of the disk after a simulated power failure. Unsynced data may be truncated or contain
    /// holes, and unsynced directory changes may be lost.
    pub fn after_power_cut(&self, rng: &mut impl rand::Rng) -> Self {
        use rand::RngExt as _;

        let content = self.0.lock();
        let synced_files = content.synced_files.as_ref().filter(|_| rng.random());
        let mut files = BTreeMap::new();
        for (name, file) in synced_files.unwrap_or(&content.files) {
            let file = file.lock();
            let mut bytes = file.bytes[..rng.random_range(file.synced..=file.bytes.len())].to_vec();
            for block in bytes[file.synced..].chunks_mut(Self::BLOCK_BYTES) {
                if rng.random_ratio(1, 4) {
                    block.fill(0);
                }
            }
            files.insert(name.clone(), Arc::new(Mutex::new(Data { synced: bytes.len(), bytes })));
        }
        Self(Arc::new(Mutex::new(Content { synced_files: Some(files.clone()), files, capacity: None })))
    }

    /// Flips a bit in the first occurrence of `needle`. Returns `false` if it was not found.
    pub fn corrupt(&self, needle: &[u8]) -> bool {
        self.0.lock().files.values().any(|file| {
            let bytes = &mut file.lock().bytes;
            let found = bytes.windows(needle.len()).position(|window| window == needle);
            found.inspect(|position| bytes[*position] ^= 1).is_some()
        })
    }
}

impl Disk for MemoryDisk {
    fn list(&self) -> io::Result<Vec<(String, u64)>> {
        let content = self.0.lock();
        Ok(content.files.iter().map(|(name, file)| (name.clone(), file.lock().bytes.len() as u64)).collect())
    }

    fn read(&self, name: &str, position: u64, bytes: usize) -> io::Result<Vec<u8>> {
        let file = self.file(name)?;
        let file = file.lock();
        let rest = file.bytes.get(position as usize..).unwrap_or_default();
        Ok(rest[..bytes.min(rest.len())].to_vec())
    }

    fn create(&self, name: &str) -> io::Result<()> {
        self.0.lock().files.insert(name.into(), File::default());
        Ok(())
    }

    fn write(&self, name: &str, position: u64, bytes: &[u8]) -> io::Result<()> {
        let free = self.free_bytes().map_or(usize::MAX, |free| free as usize);
        let file = self.file(name)?;
        let mut file = file.lock();
        let start = position as usize;
        let fitting = bytes.len().min(file.bytes.len().saturating_add(free).saturating_sub(start));
        if file.bytes.len() < start + fitting {
            file.bytes.resize(start + fitting, 0);
        }
        file.bytes[start..start + fitting].copy_from_slice(&bytes[..fitting]);
        if fitting < bytes.len() { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
    }

    fn truncate(&self, name: &str, bytes: u64) -> io::Result<()> {
        let file = self.file(name)?;
        let mut file = file.lock();
        file.bytes.truncate(bytes as usize);
        file.synced = file.synced.min(file.bytes.len());
        Ok(())
    }

    fn sync(&self, name: &str) -> io::Result<()> {
        let file = self.file(name)?;
        let mut file = file.lock();
        file.synced = file.bytes.len();
        Ok(())
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let files = &mut self.0.lock().files;
        let file = files.remove(from).ok_or(io::ErrorKind::NotFound)?;
        files.insert(to.into(), file);
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.0.lock().files.remove(name).map(drop).ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn sync_names(&self) -> io::Result<()> {
        let content = &mut *self.0.lock();
        if let Some(synced) = &mut content.synced_files {
            synced.clone_from(&content.files);
        }
        Ok(())
    }

    fn free_bytes(&self) -> Option<u64> {
        let capacity = self.0.lock().capacity;
        capacity.map(|capacity| capacity.saturating_sub(self.used_bytes()) as u64)
    }
}

impl std::fmt::Debug for MemoryDisk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "MemoryDisk({} bytes)", self.used_bytes())
    }
}
