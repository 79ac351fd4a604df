//! Crash-safe files, and the [layout] of a node's data directory.
//!
//! All keys, certificates, user lists and similar files are written through this crate, so the same rules
//! hold for each:
//!
//! - Readers see either the old or the new content, even after a power failure. [`replace`] lists the
//!   exceptions.
//! - An existing file keeps its owner, group, mode and extended attributes, and its ACL on Linux and Windows.
//! - Symbolic links are followed and preserved. No other file is modified.
//! - A new file has mode 0600. If root creates it in another user's directory, it belongs to that user.
//!   On Windows, only its creator, the administrators and the system can open it.

pub mod checksummed;
mod journaled;
pub mod last_good;
pub mod layout;
pub mod sys;
pub mod upgrade;
mod write;

pub use self::journaled::JournaledFile;
pub use self::sys::{sync_all, sync_data};
pub use self::write::{
    adopt, create, create_adopted, create_private, create_private_file, digest, is_pipe, load_or_quarantine,
    lock_directory, replace, replace_own, replace_unsynced, warn_if_readable,
};
