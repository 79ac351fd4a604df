//! The position from which an export resumes, and its file.

use std::path::Path;

use macula::coordination::LogUsage;
use macula::data_dir::file;
use macula_proto::{Clock as _, SystemClock, UnixMillis};
use serde::{Deserialize, Serialize};

pub(crate) const FILE_NAME: &str = "export.json";

/// Time for which rejected and missed readings are a warning.
const LOSS_REPORTED_FOR_MS: u64 = 86_400_000;

/// The part of a log that a database has stored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Progress {
    url: String,
    /// The id of the log.
    log: String,
    /// The epoch of the log's last recovery that `position` reflects.
    epoch: u64,
    /// The end of the log when the export began. The log may already have had gaps before it.
    pub(crate) began_at: u64,
    /// Number of the entries that the log had then, and that have yet to be exported.
    backlog: u64,
    /// Whether the export was interrupted within the backlog. Otherwise it has stayed ahead of the deletions, and the rest of
    /// `backlog` is the error of the log's count.
    was_interrupted: bool,
    /// The offset of the next entry.
    pub(crate) position: u64,
    pub(crate) exported: u64,
    /// Number of readings that the database has refused.
    pub(crate) rejected: u64,
    /// Number of entries that were deleted before their export.
    pub(crate) missed: u64,
    /// The Unix time in milliseconds and the reason of the last rejection.
    pub(crate) rejection: Option<(u64, String)>,
    pub(crate) missed_at_ms: Option<u64>,
    /// The failure that `health` has been reporting, which a restart must not interrupt.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) failure: Option<String>,
}

impl Progress {
    /// Reads the file. Without a valid one, the export starts again, which only repeats lines.
    pub(crate) fn load(path: &Path) -> Self {
        std::fs::read(path).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default()
    }

    pub(crate) fn save(&self, path: &Path) -> std::io::Result<()> {
        file::replace_own(path, &serde_json::to_vec(self)?)
    }

    pub(crate) fn is_for(&self, url: &str) -> bool {
        self.url == url
    }

    /// Goes back to the first entry that `url` may lack. That is the oldest if the database or the log is another one.
    pub(crate) fn resume(&mut self, url: &str, usage: &LogUsage) {
        let log = &usage.log;
        let id = log.id.to_string();
        self.was_interrupted |= self.position < self.began_at;
        if !self.is_for(url) || self.log != id {
            let (position, began_at, backlog) = (log.first.0, log.next.0, lag(usage, 0));
            *self = Self { url: url.to_owned(), log: id, position, began_at, backlog, ..Self::default() };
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
        self.backlog = self.backlog.saturating_sub((offset < self.began_at).into());
        if self.position >= self.began_at && self.was_interrupted {
            self.missed += std::mem::take(&mut self.backlog);
        }
    }

    /// Returns the reason for the last rejection, if that was recent.
    pub(crate) fn recent_rejection(&self, now: UnixMillis) -> Option<&str> {
        self.rejection.as_ref().filter(|(at, _)| is_recent(*at, now)).map(|(_, reason)| reason.as_str())
    }

    pub(crate) fn has_missed_recently(&self, now: UnixMillis) -> bool {
        self.missed_at_ms.is_some_and(|at| is_recent(at, now))
    }
}

/// Returns the number of entries from `position` on, which includes some of those in gaps.
pub(crate) fn lag(usage: &LogUsage, position: u64) -> u64 {
    let entries =
        usage.prefix.as_ref().map_or(u64::MAX, |_| usage.sites.iter().map(|site| site.entries).sum());
    offsets_from(usage, position).min(entries)
}

pub(crate) fn offsets_from(usage: &LogUsage, position: u64) -> u64 {
    usage.log.next.0.saturating_sub(position.max(usage.log.first.0))
}

const fn is_recent(at_ms: u64, now: UnixMillis) -> bool {
    now.0.abs_diff(at_ms) < LOSS_REPORTED_FOR_MS
}

pub(crate) fn now() -> UnixMillis {
    SystemClock::default().unix()
}
