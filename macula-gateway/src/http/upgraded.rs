//! Tracks WebSocket upgrades so that they end with their connection, and limits input before authentication.

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use macula_http::Stream;
use macula_http::progress::observe;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

/// Maximum number of bytes read before authentication. WebSocket messages are buffered in memory until
/// complete.
const UNAUTHENTICATED_BYTES_MAX: usize = 64 * 1024;

/// The upgrade state of one HTTP connection.
#[derive(Clone, Debug, Default)]
pub(super) struct Upgrades {
    running: TaskTracker,
    end: CancellationToken,
    allowance: Allowance,
}

/// A handle that keeps the connection open while its upgrade is being served.
pub(super) struct Upgraded {
    _running: TaskTrackerToken,
    end: CancellationToken,
    allowance: Allowance,
}

/// The number of bytes that may still be read from a connection.
#[derive(Clone, Debug)]
pub(super) struct Allowance(Arc<AtomicUsize>);

impl Upgrades {
    /// Wraps `stream` so that reads fail with [`ErrorKind::QuotaExceeded`] once the allowance is exhausted.
    pub(super) fn limit(&self, stream: Box<dyn Stream>) -> Box<dyn Stream> {
        let allowance = self.allowance.clone();
        observe(stream, move |bytes| allowance.use_up(bytes))
    }

    /// Returns a guard that cancels the upgrades when dropped.
    pub(super) fn ends(&self) -> DropGuard {
        self.end.clone().drop_guard()
    }

    pub(super) fn begin(&self) -> Upgraded {
        Upgraded { _running: self.running.token(), end: self.end.clone(), allowance: self.allowance.clone() }
    }

    /// Waits until all upgrades have finished.
    pub(super) async fn over(&self) {
        self.running.close();
        self.running.wait().await;
    }
}

impl Upgraded {
    /// Limits reading until the returned allowance is lifted. Used by protocols that authenticate after the
    /// upgrade.
    pub(super) fn unauthenticated_allowance(&self) -> Allowance {
        self.allowance.0.store(UNAUTHENTICATED_BYTES_MAX, Relaxed);
        self.allowance.clone()
    }

    /// Runs `serve` until it finishes or the connection is cancelled.
    pub(super) async fn run(self, serve: impl Future<Output = ()>) {
        self.end.run_until_cancelled(serve).await;
    }
}

impl Default for Allowance {
    fn default() -> Self {
        Self(Arc::new(usize::MAX.into()))
    }
}

impl Allowance {
    /// Removes the limit after the client has authenticated.
    pub(super) fn lift(&self) {
        self.0.store(usize::MAX, Relaxed);
    }

    fn use_up(&self, bytes: usize) -> io::Result<()> {
        let left = self.0.load(Relaxed);
        if left == usize::MAX {
            return Ok(());
        }
        let left = left.checked_sub(bytes);
        let left = left
            .ok_or_else(|| io::Error::new(ErrorKind::QuotaExceeded, "too much data before authentication"))?;
        self.0.store(left, Relaxed);
        Ok(())
    }
}
