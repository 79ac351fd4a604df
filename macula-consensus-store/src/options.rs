//! The settings of the store on disk.

use macula_storage::builder_with_cache;
use redb::Builder;

/// Options for opening a [`RedbStore`](crate::RedbStore).
#[derive(Clone, Copy, Debug)]
pub struct StoreOptions {
    /// Size of the page cache, in bytes. Default 4 MiB.
    pub cache_bytes: usize,
    /// Maximum number of bytes waiting to be written. Beyond this limit, writers to a group block. Default 16
    /// MiB.
    pub waiting_bytes_max: usize,
    /// Maximum size of the journal on disk, in bytes. A larger one is flushed to the tables less often, and
    /// takes longer to read after a crash. Default 8 MiB.
    pub journal_bytes_max: u64,
}

impl Default for StoreOptions {
    fn default() -> Self {
        Self { cache_bytes: 4 << 20, waiting_bytes_max: 16 << 20, journal_bytes_max: 8 << 20 }
    }
}

pub(crate) fn builder(options: StoreOptions) -> Builder {
    builder_with_cache(options.cache_bytes)
}
