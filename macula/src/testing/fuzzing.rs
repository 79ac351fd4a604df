//! Fuzzing entry points for private decoders. Each returns whether the input was accepted, and panics if an
//! invariant is violated.

pub use macula_diagnostics::trace::fuzzing::trace;
pub use macula_discovery::fuzzing::{peers_file, table_file};
use macula_discovery::multicast::Beacon;
use macula_trust::KeyRing;
pub use macula_trust::fuzzing::{certified, notices_file, statement, tickets_file};

/// Round-trips a multicast beacon.
pub fn beacon(input: &[u8]) -> bool {
    let Some(beacon) = Beacon::decode(input) else { return false };
    assert_eq!(Beacon::decode(&beacon.encode()), Some(beacon));
    true
}

/// Round-trips the realm keys file.
pub fn realm_keys_file(text: &str) -> bool {
    let Some(keys) = KeyRing::from_text(text) else { return false };
    assert_eq!(KeyRing::from_text(&keys.to_text()), Some(keys));
    true
}
