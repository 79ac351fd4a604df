//! Private decoders, as fuzzing calls them. Each function panics if a law is broken, and returns whether the input was accepted.

use std::net::SocketAddr;
use std::time::Duration;

use macula_proto::limits::REALMS_MAX;
use macula_proto::{Capabilities, Contact, Frame, NodeId, Realm, VersionRange};

use super::hello::{Introduction, check, welcomed};

/// The hello of `peer`, in a TLS session with this `binding`.
pub fn hello(frame: &Frame, peer: NodeId, binding: &[u8]) -> bool {
    let address = SocketAddr::from(([192, 0, 2, 1], 4000));
    let me = Introduction {
        contact: Contact::new(NodeId::from_bytes([0; 32]), address),
        realms: vec![Realm::default()],
        capabilities: Capabilities(0),
        versions: VersionRange::CURRENT,
        agent: String::new(),
        instance: 1,
        age: Duration::ZERO,
        is_closed: false,
    };
    let Ok(known) = check(frame, &me, peer, None, binding, address) else { return false };
    assert!(known.contact.id == peer && !known.contact.addrs.is_empty(), "{known:?}");
    assert!(known.realms.len() <= REALMS_MAX && known.realms.contains(&Realm::default()), "{known:?}");
    assert!(!known.agent.contains(char::is_control), "{known:?}");
    true
}

/// The answer to a hello.
pub fn welcome(frame: &Frame) -> bool {
    welcomed(frame).is_ok()
}

/// An encrypted private key, without the costly decryption.
#[cfg(feature = "aws-lc-rs")]
pub fn encrypted_key(der: &[u8]) -> bool {
    crate::credential::encrypted::read(der).is_some()
}
