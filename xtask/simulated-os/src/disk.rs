//! Directories that can fill up and lose power.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::fd::RawFd;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;

use crate::space::{self, Extent, PAGE_BYTES};

/// The size that a disk reports.
pub(crate) const TOTAL_BYTES: u64 = 32 << 30;

/// The unit that a disk writes atomically.
const SECTOR_BYTES: usize = 512;

/// The disks by their roots.
static DISKS: Mutex<BTreeMap<PathBuf, Vec<Weak<Disk>>>> = Mutex::new(BTreeMap::new());
static LAST_USED: Mutex<Weak<Disk>> = Mutex::new(Weak::new());

/// The creation time that each file of a [rebooted](Disk::reboot_into) disk reports, by its inode and real creation time.
static CREATION_TIMES: Mutex<BTreeMap<(u64, Duration), Duration>> = Mutex::new(BTreeMap::new());

/// A directory whose unsynced writes are tracked. Creating, renaming, resizing and deleting a file are durable at once.
pub struct Disk {
    root: PathBuf,
    is_full: AtomicBool,
    capacity_bytes: Mutex<Option<u64>>,
    synced: Mutex<DiskUsage>,
    /// The files with unsynced writes, by inode.
    dirty: Mutex<BTreeMap<u64, SyncedContent>>,
    before_next_sync: Mutex<Option<Box<dyn FnOnce() + Send>>>,
}

/// The wear of a disk.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct DiskUsage {
    /// Bytes of files written, in whole pages. A page counts once between two syncs of its file.
    pub bytes: u64,
    /// Number of syncs of files and directories.
    pub syncs: u64,
    /// Number of those that also commit the file system's journal, because they change a length or a directory.
    pub metadata_syncs: u64,
}

/// The fate of unsynced writes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Unsynced {
    /// They survive, as when a process is killed.
    Kept,
    /// None of them survives.
    Lost,
    /// Each sector, and the growth of each file, survives or not at random.
    Torn,
}

struct SyncedContent {
    /// Also prevents the reuse of the inode.
    file: File,
    length: u64,
    /// The previous content of each sector that has changed, by offset.
    sectors: BTreeMap<u64, [u8; SECTOR_BYTES]>,
}

impl Disk {
    /// Starts tracking a directory, and creates it if necessary.
    pub fn mount(root: &Path) -> io::Result<Arc<Self>> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(root)?;
        let disk = Arc::new(Self {
            root: root.canonicalize()?,
            is_full: AtomicBool::new(false),
            capacity_bytes: Mutex::default(),
            synced: Mutex::default(),
            dirty: Mutex::default(),
            before_next_sync: Mutex::default(),
        });
        DISKS.lock().entry(disk.root.clone()).or_default().push(Arc::downgrade(&disk));
        Ok(disk)
    }

    /// Sets whether all writes fail with `ENOSPC`.
    pub fn set_full(&self, is_full: bool) {
        self.is_full.store(is_full, Relaxed);
    }

    /// Limits the space of all files. Beyond it, only writes that need new pages fail, and deleting a file makes room.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        *self.capacity_bytes.lock() = bytes;
    }

    /// Returns the space of all files.
    pub fn used_bytes(&self) -> u64 {
        space::used_bytes(&self.root)
    }

    /// Returns the writes since the disk was mounted, including unsynced ones.
    pub fn usage(&self) -> DiskUsage {
        let mut usage = *self.synced.lock();
        usage.bytes += self.dirty.lock().values().map(SyncedContent::changed_bytes).sum::<u64>();
        usage
    }

    /// Calls `action` at the start of the next sync, which is when a power cut loses the most.
    pub fn before_next_sync(&self, action: impl FnOnce() + Send + 'static) {
        *self.before_next_sync.lock() = Some(Box::new(action));
    }

    /// Creates the directory `target` with the files as a crash at this moment would leave them.
    pub fn copy_to(&self, target: &Path, unsynced: Unsynced) -> io::Result<()> {
        self.copy_directory(&self.root, target, unsynced)
    }

    /// Like [`copy_to`](Self::copy_to), but the top-level files keep their creation times, so that they do not look like a backup.
    pub fn reboot_into(&self, target: &Path, unsynced: Unsynced) -> io::Result<()> {
        self.copy_to(target, unsynced)?;
        let created =
            |metadata: &fs::Metadata| metadata.created().ok()?.duration_since(SystemTime::UNIX_EPOCH).ok();
        for entry in fs::read_dir(target)? {
            let entry = entry?;
            let copy = entry.metadata()?;
            let original = fs::metadata(self.root.join(entry.file_name()))?;
            if let Some((real, reported)) = created(&copy).zip(created(&original)) {
                CREATION_TIMES.lock().insert((copy.ino(), real), reported);
            }
        }
        Ok(())
    }

    pub(crate) fn creation_time(inode: u64, real: Duration) -> Duration {
        CREATION_TIMES.lock().get(&(inode, real)).copied().unwrap_or(real)
    }

    /// Returns the disk of the file `fd`, which has this `inode`.
    pub(crate) fn of(fd: RawFd, inode: u64) -> Option<Arc<Self>> {
        let last = LAST_USED.lock().upgrade();
        // This only saves reading the link. The lock is taken while a crash copies the files.
        let is_dirty = |disk: &Arc<Self>| disk.dirty.try_lock().is_some_and(|it| it.contains_key(&inode));
        let disk = last.filter(is_dirty).or_else(|| Self::at(&fs::read_link(link_to(fd)).ok()?))?;
        *LAST_USED.lock() = Arc::downgrade(&disk);
        Some(disk)
    }

    pub(crate) fn at(path: &Path) -> Option<Arc<Self>> {
        let disks = DISKS.lock();
        path.ancestors().filter_map(|root| disks.get(root)).flatten().find_map(Weak::upgrade)
    }

    pub(crate) fn free_bytes(&self) -> u64 {
        self.capacity_bytes.lock().map_or(TOTAL_BYTES, |capacity| capacity.saturating_sub(self.used_bytes()))
    }

    /// Takes the space for a range of a file. Returns `false` if there is not enough.
    pub(crate) fn allocate(&self, file: Extent, range: &Range<u64>) -> bool {
        let growth = file.growth(range);
        let fits = growth == 0 || growth <= self.free_bytes();
        if fits {
            file.fill(range);
        }
        fits
    }

    pub(crate) fn is_full(&self) -> bool {
        self.is_full.load(Relaxed)
    }

    pub(crate) fn before_write(&self, fd: RawFd, inode: u64, range: Range<u64>) -> io::Result<()> {
        let mut dirty = self.dirty.lock();
        let synced = match dirty.entry(inode) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                let file = File::open(link_to(fd))?;
                let length = file.metadata()?.len();
                entry.insert(SyncedContent { file, length, sectors: BTreeMap::new() })
            }
        };
        let start = range.start - range.start % SECTOR_BYTES as u64;
        let mut sectors = vec![[0; SECTOR_BYTES]; ((range.end - start) as usize).div_ceil(SECTOR_BYTES)];
        // The part beyond the end of the file stays zero.
        synced.file.read_at(sectors.as_flattened_mut(), start)?;
        for (offset, sector) in (start..).step_by(SECTOR_BYTES).zip(sectors) {
            synced.sectors.entry(offset).or_insert(sector);
        }
        Ok(())
    }

    pub(crate) fn sync(&self, inode: u64) {
        let action = self.before_next_sync.lock().take();
        action.into_iter().for_each(|action| action());
        let changed = self.dirty.lock().remove(&inode);
        let has_same_length = |it: &SyncedContent| it.file.metadata().is_ok_and(|now| now.len() == it.length);
        let mut usage = self.synced.lock();
        usage.bytes += changed.as_ref().map_or(0, SyncedContent::changed_bytes);
        usage.metadata_syncs += u64::from(!changed.as_ref().is_some_and(has_same_length));
        usage.syncs += 1;
    }

    fn copy_directory(&self, from: &Path, to: &Path, unsynced: Unsynced) -> io::Result<()> {
        fs::DirBuilder::new().mode(0o700).create(to)?;
        let mut entries = fs::read_dir(from)?.collect::<io::Result<Vec<_>>>()?;
        entries.sort_by_key(fs::DirEntry::file_name);
        for entry in entries {
            let target = to.join(entry.file_name());
            let metadata = entry.metadata()?;
            if metadata.is_dir() {
                self.copy_directory(&entry.path(), &target, unsynced)?;
            } else if metadata.is_file() {
                fs::copy(entry.path(), &target)?;
                let copy = File::options().write(true).open(target)?;
                space::copy_holes(metadata.ino(), copy.metadata()?.ino());
                if let Some(synced) = self.dirty.lock().get(&metadata.ino()) {
                    synced.revert(&copy, unsynced)?;
                }
                // The kernel has used the real time.
                copy.set_modified(SystemTime::now())?;
            }
        }
        Ok(())
    }
}

impl SyncedContent {
    fn changed_bytes(&self) -> u64 {
        let mut pages: Vec<u64> = self.sectors.keys().map(|offset| offset / PAGE_BYTES).collect();
        pages.dedup();
        pages.len() as u64 * PAGE_BYTES
    }

    fn revert(&self, copy: &File, unsynced: Unsynced) -> io::Result<()> {
        let is_lost = || unsynced == Unsynced::Lost || (unsynced == Unsynced::Torn && rand::random());
        let length = copy.metadata()?.len();
        for (offset, sector) in self.sectors.iter().filter(|_| is_lost()) {
            copy.write_all_at(sector, *offset)?;
        }
        copy.set_len(if is_lost() { length.min(self.length) } else { length })
    }
}

fn link_to(fd: RawFd) -> String {
    format!("/proc/self/fd/{fd}")
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn a_reboot_keeps_creation_times() {
        let directory = tempfile::tempdir_in(std::env::current_exe().unwrap().parent().unwrap()).unwrap();
        let after = directory.path().join("after");
        // A new file could have the same time as its copy by chance.
        let before = Path::new(env!("CARGO_MANIFEST_DIR"));
        Disk::mount(before).unwrap().reboot_into(&after, Unsynced::Lost).unwrap();
        let created = |root: &Path| fs::metadata(root.join("Cargo.toml")).unwrap().created().ok();
        assert_eq!(created(&after), created(before));
    }

    #[test]
    fn only_new_pages_need_space() {
        let directory = tempfile::tempdir().unwrap();
        let disk = Disk::mount(directory.path()).unwrap();
        let free_pages = || rustix::fs::statvfs(&disk.root).unwrap().f_bavail;
        disk.set_capacity(Some(3 * PAGE_BYTES));
        let sparse = File::create(disk.root.join("sparse")).unwrap();
        sparse.set_len(100 * PAGE_BYTES).unwrap();
        sparse.write_all_at(&[1], 0).unwrap();
        assert_eq!(free_pages(), 2);
        let reserve = File::create(disk.root.join("reserve")).unwrap();
        rustix::fs::fallocate(&reserve, rustix::fs::FallocateFlags::empty(), 0, 2 * PAGE_BYTES).unwrap();
        assert_eq!(free_pages(), 0);

        sparse.write_all_at(&[2], 1).unwrap();
        assert_eq!(sparse.write_all_at(&[3], PAGE_BYTES).unwrap_err().kind(), io::ErrorKind::StorageFull);
        reserve.set_len(0).unwrap();
        sparse.write_all_at(&[3], PAGE_BYTES).unwrap();
        assert_eq!(disk.usage(), DiskUsage { bytes: 2 * PAGE_BYTES, syncs: 0, metadata_syncs: 0 });
    }

    #[test]
    #[expect(clippy::disallowed_methods, reason = "this is the call that is intercepted")]
    fn only_synced_writes_are_sure_to_survive() {
        let directory = tempfile::tempdir().unwrap();
        let disk = Disk::mount(&directory.path().join("disk")).unwrap();
        let mut file = File::create(disk.root.join("file")).unwrap();
        file.write_all(&[1; 50_000]).unwrap();
        file.sync_data().unwrap();
        file.write_all_at(&[2; 49_990], 10).unwrap();
        file.write_all(&[3; 100]).unwrap();
        let [kept, lost, torn] = [Unsynced::Kept, Unsynced::Lost, Unsynced::Torn].map(|unsynced| {
            let copy = directory.path().join(format!("{unsynced:?}"));
            disk.copy_to(&copy, unsynced).unwrap();
            fs::read(copy.join("file")).unwrap()
        });
        assert_eq!(kept, [&[1; 10][..], &[2; 49_990], &[3; 100]].concat());
        assert_eq!(lost, [1; 50_000]);
        assert!(torn[..10] == [1; 10] && torn[10..].contains(&1) && torn.contains(&2));

        disk.set_full(true);
        assert_eq!(file.write(&[4]).unwrap_err().kind(), io::ErrorKind::StorageFull);
    }
}
