//! The two clocks that the state machine reads.

use macula_proto::{Timestamp, UnixMillis};

/// A reading of the monotonic clock and the wall clock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Now {
    pub(crate) clock: Timestamp,
    pub(crate) unix: UnixMillis,
}
