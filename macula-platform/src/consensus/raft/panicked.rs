//! Whether a member's engine ended in a panic: a mistake in this program, or something in the log that it does not expect.

use std::sync::{Arc, OnceLock};

use openraft::errors::Fatal;
use tokio::time::Instant;

use super::pulse::Raft;
use crate::consensus::{GroupId, LogStore};

/// When an engine panicked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the Raft engine of its group panicked: the log says where. Please report it")]
pub(crate) struct Panicked {
    pub(crate) at: Instant,
}

/// The panic of an engine, once there was one.
#[derive(Clone, Debug, Default)]
pub(super) struct PanicCell(Arc<OnceLock<Panicked>>);

impl PanicCell {
    pub(super) fn get(&self) -> Option<Panicked> {
        self.0.get().copied()
    }

    /// Notes whether an engine that has ended did so in a panic.
    pub(super) async fn look<S: LogStore>(&self, group: GroupId, raft: &Raft<S>) {
        // It does no harm to one that runs, and whoever asks one that has ended for more finds an error in the log.
        if let Err(Fatal::Panicked) = raft.trigger().heartbeat().await
            && self.0.set(Panicked { at: Instant::now() }).is_ok()
        {
            tracing::error!(%group, "the group's Raft engine panicked");
        }
    }
}
