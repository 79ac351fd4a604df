//! The decoders of the files that a node joins by, as fuzzing calls them.

use macula_proto::limits::CONTACT_ADDRS_MAX;

use super::{PEERS_MAX, peers, table};

/// The file of known peers keeps its limits.
pub fn peers_file(input: &[u8]) -> bool {
    let Ok(peers) = peers::read(input) else { return false };
    assert!(peers.len() <= PEERS_MAX);
    assert!(peers.iter().all(|peer| (1..=CONTACT_ADDRS_MAX).contains(&peer.contact.addrs.len())));
    true
}

/// The saved routing table.
pub fn table_file(input: &[u8]) -> bool {
    table::read(input).is_ok()
}
