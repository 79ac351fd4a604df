//! Fuzzing entry points for private decoders.

/// Namespace for the fuzz targets, which are defined in the `fuzzing` module next to each decoder.
///
/// Each target returns whether the input was accepted, and panics if an invariant is violated.
#[derive(Debug)]
pub struct Decoders;

impl Decoders {
    /// Parses a users file.
    pub fn users_file(text: &str) -> bool {
        macula_gateway_clients::fuzzing::Decoders::users_file(text)
    }

    /// Parses a password hash.
    pub fn password_hash(text: &str) -> bool {
        macula_gateway_clients::fuzzing::Decoders::password_hash(text)
    }
}
