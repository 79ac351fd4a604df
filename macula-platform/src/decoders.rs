//! Entry points to every decoder in this crate, for fuzzing.

pub use macula_consensus::decoders::*;
pub use macula_state::fuzzing::*;
