//! Fuzzing entry points for private decoders. Each returns whether the input was accepted, and panics if an
//! invariant is violated.

pub use crate::bootstrap::fuzzing::{peers_file, table_file};
pub use crate::mesh::fuzzing::{certified, tickets_file};
pub use crate::mesh::notices::fuzzing::{notices_file, statement};
use crate::nearby::beacon::Beacon;
use crate::realm_keys::KeyRing;
pub use crate::trace::fuzzing::trace;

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
