//! The space that files occupy on a simulated disk, which does not depend on the real file system.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::ops::Range;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use parking_lot::Mutex;

/// The unit of allocation.
pub(crate) const PAGE_BYTES: u64 = 4096;

/// The pages of sparse files that have never been written, by inode.
static HOLES: Mutex<BTreeMap<u64, BTreeSet<u64>>> = Mutex::new(BTreeMap::new());

/// A file before a change.
#[derive(Clone, Copy)]
pub(crate) struct Extent {
    pub(crate) inode: u64,
    pub(crate) length: u64,
}

impl Extent {
    /// Returns the additional space that a write to `range` needs.
    pub(crate) fn growth(self, range: &Range<u64>) -> u64 {
        let holes = HOLES.lock();
        let is_hole = |page: &u64| holes.get(&self.inode).is_some_and(|holes| holes.contains(page));
        pages(range).filter(|page| *page >= self.page_count() || is_hole(page)).count() as u64 * PAGE_BYTES
    }

    pub(crate) fn fill(self, range: &Range<u64>) {
        if let Some(holes) = HOLES.lock().get_mut(&self.inode) {
            pages(range).for_each(|page| _ = holes.remove(&page));
        }
    }

    pub(crate) fn resize(self, length: u64) {
        HOLES.lock().entry(self.inode).or_default().extend(self.page_count()..length.div_ceil(PAGE_BYTES));
    }

    fn used_bytes(self) -> u64 {
        let holes = HOLES.lock().get(&self.inode).map_or(0, |holes| holes.range(..self.page_count()).count());
        (self.page_count() - holes as u64) * PAGE_BYTES
    }

    const fn page_count(self) -> u64 {
        self.length.div_ceil(PAGE_BYTES)
    }
}

/// Returns the space of all files below `directory`.
pub(crate) fn used_bytes(directory: &Path) -> u64 {
    let of_entry = |entry: fs::DirEntry| match entry.metadata() {
        Ok(file) if file.is_file() => Extent { inode: file.ino(), length: file.len() }.used_bytes(),
        _ => used_bytes(&entry.path()),
    };
    fs::read_dir(directory).into_iter().flatten().flatten().map(of_entry).sum()
}

/// Gives a copy the holes of its original.
pub(crate) fn copy_holes(from_inode: u64, to_inode: u64) {
    let mut holes = HOLES.lock();
    let copy = holes.get(&from_inode).cloned().unwrap_or_default();
    holes.insert(to_inode, copy);
}

const fn pages(bytes: &Range<u64>) -> Range<u64> {
    bytes.start / PAGE_BYTES..bytes.end.div_ceil(PAGE_BYTES)
}
