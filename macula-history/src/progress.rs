//! The position from which an export resumes, and its file.

use std::path::Path;

use macula::coordination::LogInfo;
use macula::data_dir::file;
use serde::{Deserialize, Serialize};

pub(crate) const FILE_NAME: &str = "export.json";

/// The part of a log that a database has stored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Progress {
    url: String,
    /// The id of the log.
    log: String,
    /// The epoch of the log's last recovery that `position` reflects.
    epoch: u64,
    /// The end of the log when the export began. Entries that are missing before it do not count as missed.
    pub(crate) began_at: u64,
    /// The offset of the next entry.
    pub(crate) position: u64,
    pub(crate) exported: u64,
    /// Number of readings that the database has refused.
    pub(crate) rejected: u64,
    /// Number of entries that were deleted before their export.
    pub(crate) missed: u64,
}

impl Progress {
    /// Reads the file. Without a valid one, the export starts again, which only repeats lines.
    pub(crate) fn load(path: &Path) -> Self {
        std::fs::read(path).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default()
    }

    pub(crate) fn save(&self, path: &Path) -> std::io::Result<()> {
        file::replace_own(path, &serde_json::to_vec(self)?)
    }

    /// Goes back to the first entry that `url` may lack. That is the oldest if the database or the log is another one.
    pub(crate) fn resume(&mut self, url: &str, log: &LogInfo) {
        let id = log.id.to_string();
        if self.url != url || self.log != id {
            *self = Self { url: url.to_owned(), log: id, began_at: log.next.0, ..Self::default() };
        }
        for recovery in log.recovered.iter().filter(|recovery| recovery.epoch.0 > self.epoch) {
            self.position = self.position.min(recovery.from.0);
        }
        self.epoch = log.recovered.last().map_or(0, |recovery| recovery.epoch.0);
        self.position = self.position.min(log.next.0);
    }

    /// Moves past the entry at `offset`.
    pub(crate) fn advance(&mut self, offset: u64) {
        self.missed += offset.saturating_sub(self.position.max(self.began_at));
        self.position = offset + 1;
    }
}
