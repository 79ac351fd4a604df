//! The local storage of one realm's blobs: one file each, or memory on a node without a data directory.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use macula_files::sys::DiskBytes;
use macula_proto::Name;
use macula_storage::sync_directory;
use macula_transport::disk_writes;
use macula_transport::tasks::spawn_blocking;
use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};

use crate::error::StateError;

/// The identifier of a stored blob. It covers the register's name as well as the content, so that a value
/// cannot refer to the blob of a register that its author may not read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct BlobKey(u128);

impl BlobKey {
    pub(super) fn of(name: &Name, blob: &BlobRef) -> Self {
        let hash: [u8; 32] = Sha256::digest([&blob.sha256[..], name.as_str().as_bytes()].concat()).into();
        Self(hash[..16].iter().fold(0, |key, byte| (key << 8) | u128::from(*byte)))
    }

    fn file_name(self) -> String {
        format!("{:032x}", self.0)
    }

    fn from_file_name(name: &str) -> Option<Self> {
        u128::from_str_radix(name, 16).ok().map(Self).filter(|key| key.file_name() == name)
    }
}

#[derive(Debug)]
pub(super) struct BlobStore {
    directory: Option<PathBuf>,
    bytes_max: DiskBytes,
    contents: Mutex<Contents>,
    /// Held while a file is written or deleted. Only blocking threads take it.
    files: Mutex<()>,
}

#[derive(Debug, Default)]
struct Contents {
    blobs: BTreeMap<BlobKey, StoredBlob>,
    bytes: DiskBytes,
    /// Number of [`BlobPin`]s per blob.
    pins: BTreeMap<BlobKey, usize>,
    /// The blobs that the running collection may delete.
    candidates: BTreeSet<BlobKey>,
}

#[derive(Debug)]
struct StoredBlob {
    bytes: DiskBytes,
    /// The content, if the store has no directory.
    in_memory: Option<Bytes>,
}

/// A guard that protects a blob from collection until its register refers to it.
pub(super) struct BlobPin<'a> {
    store: &'a BlobStore,
    key: BlobKey,
}

impl BlobStore {
    /// Opens the store. The directory is created with the first blob.
    pub(super) fn open(directory: Option<PathBuf>, bytes_max: DiskBytes) -> Self {
        let mut contents = Contents::default();
        if let Some(directory) = &directory
            && let Err(error) = contents.scan(directory)
            && error.kind() != ErrorKind::NotFound
        {
            tracing::error!(%error, path = %directory.display(), "failed to list the large retained values");
        }
        Self { directory, bytes_max, contents: Mutex::new(contents), files: Mutex::default() }
    }

    /// Returns the total size of the stored blobs.
    pub(super) fn bytes(&self) -> DiskBytes {
        self.contents.lock().bytes
    }

    pub(super) const fn bytes_max(&self) -> DiskBytes {
        self.bytes_max
    }

    pub(super) fn contains(&self, key: BlobKey) -> bool {
        self.contents.lock().blobs.contains_key(&key)
    }

    /// Returns whether `bytes` fit once the `replaced` blob has been collected.
    pub(super) fn has_room(&self, bytes: usize, replaced: Option<BlobKey>) -> bool {
        let contents = self.contents.lock();
        let freed = replaced.and_then(|key| contents.blobs.get(&key)).map_or(0, |blob| blob.bytes);
        contents.bytes - freed + bytes as DiskBytes <= self.bytes_max
    }

    /// Returns whether the offline cache may add `bytes`. It leaves half of the space to writes and replicas.
    pub(super) fn has_cache_room(&self, bytes: usize) -> bool {
        self.bytes() + bytes as DiskBytes <= self.bytes_max / 2
    }

    pub(super) fn pin(&self, key: BlobKey) -> BlobPin<'_> {
        let mut contents = self.contents.lock();
        *contents.pins.entry(key).or_default() += 1;
        contents.candidates.remove(&key);
        BlobPin { store: self, key }
    }

    /// Stores a blob durably. For `replaced`, see [`has_room`](Self::has_room).
    pub(super) async fn write(
        self: &Arc<Self>,
        key: BlobKey,
        content: Bytes,
        replaced: Option<BlobKey>,
    ) -> Result<(), StateError> {
        let store = self.clone();
        let write = move || store.write_blocking(key, content, replaced);
        let written = spawn_blocking(|| disk_writes::attribute("state", write)).await;
        written.unwrap_or_else(|error| Err(StateError::Blob(error.to_string().into())))
    }

    fn write_blocking(
        &self,
        key: BlobKey,
        content: Bytes,
        replaced: Option<BlobKey>,
    ) -> Result<(), StateError> {
        let _files = self.files.lock();
        let bytes = content.len();
        if self.contains(key) {
            return Ok(());
        }
        if !self.has_room(bytes, replaced) {
            return Err(self.full(bytes));
        }
        if let Some(directory) = &self.directory {
            write_file(directory, key, &content).map_err(|error| {
                StateError::Blob(format!("cannot write to {}: {error}", directory.display()).into())
            })?;
        }
        self.contents.lock().insert(key, bytes as DiskBytes, self.directory.is_none().then_some(content));
        Ok(())
    }

    pub(super) fn full(&self, bytes: usize) -> StateError {
        let remedy = match self.directory {
            Some(_) => "raise `state.disk_max`",
            None => "give the node a data directory (`node.data_dir`)",
        };
        let message = format!(
            "large retained values take {} of {} bytes on this node, which leaves no room for {bytes} more; \
             clear some, or {remedy}",
            self.bytes(),
            self.bytes_max
        );
        StateError::Blob(message.into())
    }

    /// Returns a blob's content. A file that is damaged or gone is dropped, so that it can be fetched again.
    pub(super) async fn read(self: &Arc<Self>, key: BlobKey, blob: BlobRef) -> Option<Bytes> {
        let in_memory = self.contents.lock().blobs.get(&key)?.in_memory.clone();
        if in_memory.is_some() {
            return in_memory;
        }
        let store = self.clone();
        spawn_blocking(move || store.read_blocking(key, blob)).await.ok().flatten()
    }

    fn read_blocking(&self, key: BlobKey, blob: BlobRef) -> Option<Bytes> {
        let path = self.directory.as_ref()?.join(key.file_name());
        let read =
            || fs::read(&path).map(|content| (BlobRef::of(&content) == blob).then(|| Bytes::from(content)));
        if let Ok(Some(content)) = read() {
            return Some(content);
        }
        // Read again under the lock, because the blob may have been collected and then written again.
        let _files = self.files.lock();
        match read() {
            Ok(Some(content)) => return Some(content),
            Ok(None) => tracing::warn!(path = %path.display(), "dropped a damaged large retained value"),
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => {
                tracing::warn!(%error, path = %path.display(), "failed to read a large retained value");
                return None;
            }
        }
        self.contents.lock().remove(key);
        self.remove_file(key);
        None
    }

    /// Starts a collection, in which every blob that is not pinned is a candidate for deletion. Call this
    /// before looking up the references, so that a blob which is written meanwhile is not a candidate.
    pub(super) fn begin_collection(&self) {
        let contents = &mut *self.contents.lock();
        let unpinned = contents.blobs.keys().filter(|key| !contents.pins.contains_key(*key));
        contents.candidates = unpinned.copied().collect();
    }

    /// Exempts the `referenced` blobs from the collection. Returns whether any candidates remain.
    pub(super) fn spare(&self, referenced: &BTreeSet<BlobKey>) -> bool {
        let mut contents = self.contents.lock();
        contents.candidates.retain(|key| !referenced.contains(key));
        !contents.candidates.is_empty()
    }

    /// Deletes the remaining candidates.
    pub(super) async fn finish_collection(self: &Arc<Self>) {
        let store = self.clone();
        let delete = move || {
            let _files = store.files.lock();
            let deleted = store.contents.lock().remove_candidates();
            deleted.into_iter().for_each(|key| store.remove_file(key));
        };
        // A panic has already been logged.
        let _ = spawn_blocking(delete).await;
    }

    fn remove_file(&self, key: BlobKey) {
        let Some(directory) = &self.directory else { return };
        let path = directory.join(key.file_name());
        if let Err(error) = fs::remove_file(&path)
            && error.kind() != ErrorKind::NotFound
        {
            tracing::warn!(%error, path = %path.display(), "failed to delete a large retained value");
        }
    }
}

impl Contents {
    /// Adds the blobs in `directory`, and deletes the leftovers of interrupted writes.
    fn scan(&mut self, directory: &Path) -> io::Result<()> {
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            match entry.file_name().to_str().and_then(BlobKey::from_file_name) {
                Some(key) => self.insert(key, entry.metadata()?.len() as DiskBytes, None),
                None => _ = fs::remove_file(entry.path()),
            }
        }
        Ok(())
    }

    fn insert(&mut self, key: BlobKey, bytes: DiskBytes, in_memory: Option<Bytes>) {
        self.bytes += bytes;
        self.blobs.insert(key, StoredBlob { bytes, in_memory });
    }

    fn remove(&mut self, key: BlobKey) {
        self.bytes -= self.blobs.remove(&key).map_or(0, |blob| blob.bytes);
    }

    fn remove_candidates(&mut self) -> BTreeSet<BlobKey> {
        let candidates = std::mem::take(&mut self.candidates);
        candidates.iter().for_each(|key| self.remove(*key));
        candidates
    }
}

impl Drop for BlobPin<'_> {
    fn drop(&mut self) {
        let mut contents = self.store.contents.lock();
        if let Some(count) = contents.pins.remove(&self.key).filter(|count| *count > 1) {
            contents.pins.insert(self.key, count - 1);
        }
    }
}

fn write_file(directory: &Path, key: BlobKey, content: &[u8]) -> io::Result<()> {
    if !directory.exists() {
        macula_files::create_adopted(directory)?;
        // Both the realm's directory and its parent may be new.
        directory.ancestors().take(2).try_for_each(sync_directory)?;
    }
    macula_files::replace_own(&directory.join(key.file_name()), content)
}

/// The hash and length by which a sealed value refers to a blob.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlobRef {
    /// The SHA-256 hash of the content.
    pub sha256: [u8; 32],
    /// The length of the content.
    pub bytes: usize,
}

impl BlobRef {
    pub(super) fn of(content: &[u8]) -> Self {
        Self { sha256: Sha256::digest(content).into(), bytes: content.len() }
    }
}

#[cfg(test)]
#[path = "blob_store_test.rs"]
mod tests;
