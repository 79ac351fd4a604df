//! Fuzzing entry points for private decoders.

pub use macula_gateway_core::fuzzing::Decoders as CoreDecoders;
pub use macula_links::fuzzing::Decoders as LinkDecoders;

/// Namespace for the fuzz targets, which are defined in the `fuzzing` module next to each decoder.
///
/// Each target returns whether the input was accepted, and panics if an invariant is violated.
#[derive(Debug)]
pub struct Decoders;
