//! Compressed storage for the entries of a log that has [`ShareRules`].
//!
//! ```text
//!   offsets   0 ───────── 9,000 ───────── 19,500 ─────▶
//!   shop      │ row │ row │ │ row │ row │   recent entries,
//!   van       │ row │       │ row │         in `runs.rs`
//!             └─ block ───┘ └─ block ───┘
//! ```
//!
//! A checkpoint moves the recent entries into a *block* once they have about a megabyte. A block is identified by the offset at which it
//! ends. Its entries are sorted by site and topic, and cut into rows. A site's rows are adjacent in the table, so that a search
//! reads no others, and they can be deleted without rewriting any.

mod pack;
mod read;
mod row;

use redb::TableDefinition;

pub(crate) use self::pack::{Packer, Progress};
pub use self::read::{Block, PackedLog};
pub(crate) use self::read::{BlockCache, Portion};

/// Group, log, site, the end of the block, and the row's number among those of the site in that block.
type RowKey = (u128, u128, &'static str, u64, u32);

/// Group, log and site.
type SiteKey = (u128, u128, &'static str);

/// The number of entries and the disk space of a site's rows.
type SiteTotal = (u64, u64);

const ROWS: TableDefinition<'static, RowKey, &'static [u8]> = TableDefinition::new("block_rows");

const SITES: TableDefinition<'static, SiteKey, SiteTotal> = TableDefinition::new("block_sites");

/// The end of each log's last block. All of its uncompressed entries follow.
const ENDS: TableDefinition<'static, (u128, u128), u64> = TableDefinition::new("block_ends");

#[cfg(test)]
#[path = "blocks_test.rs"]
mod tests;
