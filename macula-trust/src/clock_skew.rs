//! Handling of dates that were written while a clock was wrong.
//!
//! Certificates and revocations are ordered by their dates, and a clock that runs ahead produces dates in the
//! future (*postdated*). These rules keep such dates from causing harm after the clock is corrected:
//!
//! - A postdated certificate is replaced at once, and ranks below every other certificate of the same node.
//! - A revocation is dated after every certificate and ticket that the revoking node has issued, so that none
//!   of them can override it.
//! - If a revocation is postdated, a node that enrols again cannot be given a later certificate, so the
//!   issuer lifts the revocation instead.
//! - An authority's retirement is dated after all valid statements, so that it invalidates none of them.

use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};

use macula_files::{load_or_quarantine, replace_own};
use macula_proto::UnixMillis;
use parking_lot::Mutex;

/// How far a date may be in the future without counting as postdated, in milliseconds.
const SKEW_MS: u64 = 60_000;

/// Maximum size of the file that stores [`LatestIssue`], in bytes.
const FILE_BYTES_MAX: u64 = 64;

/// Returns whether `date` is in the future: either the clock that wrote it was ahead, or this node's clock is
/// behind.
pub(crate) const fn is_postdated(date: UnixMillis, now: UnixMillis) -> bool {
    date.0 > now.0.saturating_add(SKEW_MS)
}

/// The latest start date of any certificate that this node has issued, persisted across restarts.
#[derive(Debug)]
pub(crate) struct LatestIssue {
    path: PathBuf,
    millis: AtomicU64,
    writing: Mutex<()>,
}

impl LatestIssue {
    pub(crate) fn open(path: PathBuf) -> Self {
        let parse = |content: &[u8]| String::from_utf8_lossy(content).trim().parse::<u64>();
        let millis = load_or_quarantine(&path, "the date of the latest certificate", FILE_BYTES_MAX, parse);
        Self { path, millis: AtomicU64::new(millis.unwrap_or(0)), writing: Mutex::new(()) }
    }

    pub(crate) fn get(&self) -> UnixMillis {
        UnixMillis(self.millis.load(Ordering::Relaxed))
    }

    /// Advances the stored date to `date` if that is later. Blocks while the file is written.
    pub(crate) fn raise(&self, date: UnixMillis) {
        let _writing = self.writing.lock();
        if self.millis.fetch_max(date.0, Ordering::Relaxed) >= date.0 {
            return;
        }
        // Only log a write error, because a full disk must not stop renewals.
        if let Err(error) = replace_own(&self.path, format!("{}\n", date.0).as_bytes()) {
            tracing::warn!(path = %self.path.display(), %error, "could not save the date of the latest certificate");
        }
    }
}
