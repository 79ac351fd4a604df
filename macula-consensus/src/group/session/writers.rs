//! Reuse of log writers. Opening one is a command of its own, which would double the syncs of every append through a
//! short-lived handle.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::objects::{LogName, Nonce, WriterId, WriterSequence};

/// Maximum number of idle writers. Beyond it, the oldest is forgotten.
const IDLE_MAX: usize = 256;

/// A writer whose last append has a known outcome.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Writer {
    pub(crate) nonce: Nonce,
    pub(crate) id: WriterId,
    /// Sequence number of the last append.
    pub(crate) sequence: WriterSequence,
}

/// The writers of a node's dropped log handles, oldest first.
#[derive(Clone, Default)]
pub(crate) struct IdleWriters(Arc<Mutex<Vec<(LogName, Writer)>>>);

impl IdleWriters {
    /// Returns an empty slot for a new handle.
    pub(crate) fn slot(&self, log: LogName) -> WriterSlot {
        WriterSlot { writer: None, log, idle: self.clone() }
    }

    /// Removes the most recently used writer of `log`. The group may have forgotten it.
    pub(crate) fn take(&self, log: &LogName) -> Option<Writer> {
        let mut idle = self.0.lock();
        let at = idle.iter().rposition(|(name, _)| name == log)?;
        Some(idle.remove(at).1)
    }
}

/// The writer of one handle and its clones. It becomes idle on drop.
pub(crate) struct WriterSlot {
    pub(crate) writer: Option<Writer>,
    log: LogName,
    idle: IdleWriters,
}

impl Drop for WriterSlot {
    fn drop(&mut self) {
        let Some(writer) = self.writer else { return };
        let mut idle = self.idle.0.lock();
        if idle.len() == IDLE_MAX {
            idle.remove(0);
        }
        idle.push((self.log.clone(), writer));
    }
}
