//! Fuzzing entry points. Each returns whether the input was accepted, and panics if an invariant is violated.

use macula_proto::limits::CONTACT_ADDRS_MAX;

use crate::saved::{PEERS_MAX, peers, table};

/// Parses a peers file and checks that the result is within its limits.
pub fn peers_file(input: &[u8]) -> bool {
    let Ok(peers::SavedPeers { peers, .. }) = peers::read(input) else { return false };
    assert!(peers.len() <= PEERS_MAX);
    assert!(peers.iter().all(|peer| (1..=CONTACT_ADDRS_MAX).contains(&peer.contact.addrs.len())));
    true
}

/// Parses a saved routing table.
pub fn table_file(input: &[u8]) -> bool {
    table::read(input).is_ok()
}
