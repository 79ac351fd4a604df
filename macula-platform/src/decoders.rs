//! Entry points to every decoder in this crate, for fuzzing.

pub use crate::consensus::decoders::*;
pub use crate::state::fuzzing::*;
