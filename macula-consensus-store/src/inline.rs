//! A replacement for the writer thread, whose timing would keep a simulation from repeating itself.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use parking_lot::Mutex;

use crate::writer::Writer;

pub(crate) static IS_ENABLED: AtomicBool = AtomicBool::new(false);

/// Writes each batch on its caller's thread.
pub(crate) struct InlineWriter(Mutex<Option<Writer>>);

impl InlineWriter {
    pub(crate) fn is_enabled() -> bool {
        IS_ENABLED.load(Relaxed)
    }

    pub(crate) const fn new(writer: Writer) -> Self {
        Self(Mutex::new(Some(writer)))
    }

    pub(crate) fn write_queued(&self) {
        // A batch's callback may queue another one, which the outer call then writes.
        let Some(mut writer) = self.0.try_lock() else { return };
        let Some(writer) = &mut *writer else { return };
        while let Some(batches) = writer.queue.try_take() {
            writer.write(batches);
        }
        writer.stamp();
    }

    /// Writes the final checkpoint. The queue must be closed.
    pub(crate) fn close(&self) {
        self.0.lock().take().into_iter().for_each(Writer::run);
    }
}

impl fmt::Debug for InlineWriter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("InlineWriter").finish_non_exhaustive()
    }
}
