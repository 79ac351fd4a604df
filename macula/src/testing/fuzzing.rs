//! Private decoders, as fuzzing calls them. Each function panics if a law is broken, and returns whether the input was accepted.

pub use crate::bootstrap::fuzzing::{peers_file, table_file};
pub use crate::mesh::fuzzing::{certified, tickets_file};
pub use crate::mesh::notices::fuzzing::{notices_file, statement};
use crate::nearby::beacon::Beacon;
use crate::realm_keys::KeyRing;
pub use crate::trace::fuzzing::trace;

/// What nodes on a local network multicast.
pub fn beacon(input: &[u8]) -> bool {
    let Some(beacon) = Beacon::decode(input) else { return false };
    assert_eq!(Beacon::decode(&beacon.encode()), Some(beacon));
    true
}

/// The file with the keys of realms.
pub fn realm_keys_file(text: &str) -> bool {
    let Some(keys) = KeyRing::from_text(text) else { return false };
    assert_eq!(KeyRing::from_text(&keys.to_text()), Some(keys));
    true
}
