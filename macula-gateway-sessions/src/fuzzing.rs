//! Fuzzing entry points for private decoders.

/// Namespace for the fuzz targets, which are defined in the `fuzzing` module next to each decoder.
///
/// Each target returns whether the input was accepted, and panics if an invariant is violated.
#[derive(Debug)]
pub struct Decoders;
