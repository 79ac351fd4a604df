//! Fuzzing entry points for private decoders. Each returns whether the input was accepted, and panics if an
//! invariant is violated.

use std::net::SocketAddr;
use std::time::Duration;

use macula_proto::limits::REALMS_MAX;
use macula_proto::{Capabilities, Contact, Frame, NodeId, Realm, VersionRange};

use super::hello::{LocalHello, check, welcomed};
pub use super::path::fuzzing::{packet_header, packets, path_frame};

/// Validates a hello from `peer` in a TLS session with the given `binding`.
pub fn hello(frame: &Frame, peer: NodeId, binding: &[u8]) -> bool {
    let address = SocketAddr::from(([192, 0, 2, 1], 4000));
    let me = LocalHello {
        contact: Contact::new(NodeId::from_bytes([0; 32]), address),
        realms: vec![Realm::default()],
        capabilities: Capabilities(0),
        versions: VersionRange::CURRENT,
        agent: String::new(),
        instance: 1,
        board: crate::Board::default(),
        age: Duration::ZERO,
        is_closed: false,
    };
    let Ok(known) = check(frame, &me, peer, None, binding, address) else { return false };
    assert!(known.contact.id == peer && !known.contact.addrs.is_empty(), "{known:?}");
    assert!(known.realms.len() <= REALMS_MAX && known.realms.contains(&Realm::default()), "{known:?}");
    assert!(!known.agent.contains(char::is_control), "{known:?}");
    true
}

/// Decodes a WELCOME frame.
pub fn welcome(frame: &Frame) -> bool {
    welcomed(frame).is_ok()
}

/// Parses an encrypted private key without running the expensive decryption.
#[cfg(feature = "aws-lc-rs")]
pub fn encrypted_key(der: &[u8]) -> bool {
    crate::credential::encrypted::read(der).is_some()
}
