//! File handling shared by Macula's redb stores: Raft groups, shared state and the gateway's sessions.
//!
//! This crate covers opening a database, classifying its errors, replacing, quarantining or compacting its
//! file, reserving disk space, [journals](journal), and [snapshots](snapshot) for backups. Each store has its own
//! tables and its own way of batching writes.
//!
//! Batching is not shared because the needs differ: Raft syncs every record of its journal, shared state
//! coalesces by object and may defer a sync, and the gateway orders by session.

#![warn(missing_debug_implementations)]

mod backend;
mod compactor;
mod database;
#[cfg(feature = "testing")]
pub mod disk;
mod file;
pub mod journal;
mod reserve;
pub mod snapshot;
mod sys;

pub use self::backend::StoreFile;
pub use self::compactor::Compactor;
pub use self::database::{
    CorruptTables, FREE_SPACE_HINT, builder_with_cache, catch_corruption, create_verified, is_damage,
    is_disk_full, is_out_of_space, open_verified, open_verified_with_cache, verifying_builder,
};
pub use self::file::{
    commit_staged, discard_staged, quarantine, quarantine_path, staging_path, sync_directory, with_suffix,
};
pub use self::reserve::{ReservedSpace, SpareSpace, disk_space, reserve_file_for};
pub use self::sys::{DISK_FULL_CODE, UNREADABLE_CODES, allocated_bytes, evict_cached_pages};
