//! Private decoders, as fuzzing calls them.

/// Each of its functions panics if a law is broken, and returns whether the input was accepted. They stand beside their decoders, in the
/// modules called `fuzzing`.
#[derive(Debug)]
pub struct Decoders;
