//! Write-ahead journals, which make a small write cost one page instead of a database commit.
//!
//! Shared state and the gateway's sessions each have a [`Journal`]. Raft shares only the format of a [`Record`],
//! because it keeps writing during a checkpoint.

mod file;
mod record;

pub use self::file::{Journal, JournalId, OpenMode, Replay};
pub use self::record::{Record, SECTOR_BYTES, journal_id_at};
