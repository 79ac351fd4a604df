//! The real time, which the writer thread needs even if the runtime's clock is paused.

use std::time::Instant;

/// Returns the real time. The writer has its own thread, and time only affects its scheduling and metrics.
#[allow(clippy::disallowed_methods, reason = "only used for metrics and to schedule background writes")]
pub(crate) fn now() -> Instant {
    Instant::now()
}
