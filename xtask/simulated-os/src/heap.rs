//! Attributes the memory of the process to the machines that have allocated it.

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::atomic::{AtomicU8, AtomicUsize, Ordering::Relaxed};

/// The account of the running machine, or 0 if it has none.
static CURRENT: AtomicU8 = AtomicU8::new(0);
static LAST_OPENED: AtomicU8 = AtomicU8::new(0);
static BYTES: [AtomicUsize; 256] = [const { AtomicUsize::new(0) }; 256];

/// The global allocator that a [`HeapAccount`] needs. It records the account in a byte after each block.
pub struct AccountingAllocator;

/// A counter of the memory that machines have allocated, and that has not been freed.
#[derive(Clone, Copy)]
pub struct HeapAccount(u8);

impl HeapAccount {
    /// Creates an empty account.
    ///
    /// # Panics
    /// If the process already has 255.
    pub fn open() -> Self {
        Self(LAST_OPENED.fetch_add(1, Relaxed).checked_add(1).expect("too many accounts"))
    }

    /// Returns the requested size of all blocks, without the allocator's overhead.
    pub fn bytes(self) -> usize {
        BYTES[usize::from(self.0)].load(Relaxed)
    }
}

pub(crate) fn set_current(account: Option<HeapAccount>) {
    CURRENT.store(account.map_or(0, |account| account.0), Relaxed);
}

// SAFETY: each block comes from `System` with the caller's alignment, and returns to it with the same layout.
unsafe impl GlobalAlloc for AccountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let size = layout.size();
        let Ok(extended) = Layout::from_size_align(size + 1, layout.align()) else {
            return std::ptr::null_mut();
        };
        // SAFETY: the size is not zero.
        let block = unsafe { System.alloc(extended) };
        if !block.is_null() {
            let account = CURRENT.load(Relaxed);
            // SAFETY: the block has `size + 1` bytes.
            unsafe { *block.add(size) = account };
            if account != 0 {
                BYTES[usize::from(account)].fetch_add(size, Relaxed);
            }
        }
        block
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        let size = layout.size();
        // SAFETY: `alloc` has written this byte.
        let account = unsafe { *block.add(size) };
        if account != 0 {
            BYTES[usize::from(account)].fetch_sub(size, Relaxed);
        }
        // SAFETY: `alloc` has checked this layout, and has allocated the block with it.
        unsafe { System.dealloc(block, Layout::from_size_align_unchecked(size + 1, layout.align())) };
    }
}
