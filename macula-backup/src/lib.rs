//! Backups of a Macula node's data directory.
//!
//! A [`Backup`] is written as a tar archive with a manifest and checksums, and a [`BackupReader`] verifies or restores one.
//! Applications use this crate as `macula::backup`, which also takes backups of a running node.

#![warn(missing_debug_implementations)]

mod backup;
mod error;
mod format;
mod manifest;
mod reader;
mod restore;
mod service_files;
mod sys;

pub use self::backup::Backup;
pub use self::error::BackupError;
pub use self::manifest::{ExternalFile, Manifest};
pub use self::reader::BackupReader;
pub use self::restore::{RestoreOptions, Restored};
