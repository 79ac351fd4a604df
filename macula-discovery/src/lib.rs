//! Peer discovery for the Macula mesh: seeds, DNS and multicast.
