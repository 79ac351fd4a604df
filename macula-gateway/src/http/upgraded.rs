//! The WebSocket that a connection has become: it ends when whoever serves the connection stops, and strangers may send little.

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::listen::Stream;
use crate::progress::observe;

/// What a client may send on a WebSocket before anybody knows who it is, in bytes: a message is gathered in memory until it is whole.
const STRANGERS_BYTES_MAX: usize = 64 * 1024;

/// What one connection was upgraded to, if to anything.
#[derive(Clone, Debug, Default)]
pub(super) struct Upgrades {
    running: TaskTracker,
    end: CancellationToken,
    allowance: Allowance,
}

/// An upgrade, from its beginning on.
pub(super) struct Upgraded {
    _running: TaskTrackerToken,
    end: CancellationToken,
    allowance: Allowance,
}

/// How much may still be read of a connection.
#[derive(Clone, Debug)]
pub(super) struct Allowance(Arc<AtomicUsize>);

impl Upgrades {
    /// Has them keep to what strangers may send.
    pub(super) fn limit(&self, stream: Box<dyn Stream>) -> Box<dyn Stream> {
        let allowance = self.allowance.clone();
        observe(stream, move |bytes| allowance.use_up(bytes))
    }

    /// Dropped, it ends them.
    pub(super) fn ends(&self) -> DropGuard {
        self.end.clone().drop_guard()
    }

    pub(super) fn begin(&self) -> Upgraded {
        Upgraded { _running: self.running.token(), end: self.end.clone(), allowance: self.allowance.clone() }
    }

    /// Returns once none is left.
    pub(super) async fn over(&self) {
        self.running.close();
        self.running.wait().await;
    }
}

impl Upgraded {
    /// For a protocol that has to find out who the client is: little may be read until the allowance is lifted.
    pub(super) fn of_stranger(&self) -> Allowance {
        self.allowance.0.store(STRANGERS_BYTES_MAX, Relaxed);
        self.allowance.clone()
    }

    /// Serves the client until it goes, or has to.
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
    /// The client is known, and may send as much as it likes.
    pub(super) fn lift(&self) {
        self.0.store(usize::MAX, Relaxed);
    }

    fn use_up(&self, bytes: usize) -> io::Result<()> {
        let left = self.0.load(Relaxed);
        if left == usize::MAX {
            return Ok(());
        }
        let left = left.checked_sub(bytes);
        let left = left.ok_or_else(|| io::Error::new(ErrorKind::InvalidData, "too much from a stranger"))?;
        self.0.store(left, Relaxed);
        Ok(())
    }
}
