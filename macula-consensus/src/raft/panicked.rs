//! Records a panic of the Raft engine, caused by a bug or by unexpected log contents.

use std::sync::{Arc, OnceLock};

use openraft::errors::Fatal;
use tokio::time::Instant;

use super::state::Raft;
use crate::{GroupId, LogStore};

/// A panic of the engine, with the time at which it was noticed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the group's Raft engine panicked: see the log for details, and please report this bug")]
pub(crate) struct Panicked {
    pub(crate) at: Instant,
}

/// Holds the engine's panic, if there was one.
#[derive(Clone, Debug, Default)]
pub(super) struct PanicCell(Arc<OnceLock<Panicked>>);

impl PanicCell {
    pub(super) fn get(&self) -> Option<Panicked> {
        self.0.get().copied()
    }

    /// Records a panic if that is how the engine ended.
    pub(super) async fn record<S: LogStore>(&self, group: GroupId, raft: &Raft<S>) {
        // Probe with a heartbeat, which is harmless for a running engine. Other calls would log an error if
        // the engine has stopped.
        if let Err(Fatal::Panicked) = raft.trigger().heartbeat().await
            && self.0.set(Panicked { at: Instant::now() }).is_ok()
        {
            tracing::error!(%group, "the group's Raft engine panicked");
        }
    }
}
