//! An accepted connection, and the facts about its client.

use std::net::IpAddr;
use std::sync::Arc;

use macula::config::AuthMethods;
use macula_http::{ConnectionInfo, DeadPeerTimeout, Stream};
use rustls::pki_types::CertificateDer;

/// An accepted connection, ready for a protocol handler.
pub struct Connection {
    pub stream: Box<dyn Stream>,
    pub line: ConnectionInfo,
}

/// The parts of a [`ConnectionInfo`] that a handshake depends on. Unlike that type, it needs no socket.
pub struct Peer {
    pub from: IpAddr,
    pub is_local: bool,
    pub chain: Arc<[CertificateDer<'static>]>,
    pub methods: Option<AuthMethods>,
    pub has_unknown_host: bool,
    pub cross_origin: Option<Arc<str>>,
    pub dead_peer_timeout: DeadPeerTimeout,
}

impl From<&ConnectionInfo> for Peer {
    fn from(info: &ConnectionInfo) -> Self {
        Self {
            from: info.from,
            is_local: info.is_local,
            chain: info.chain.clone(),
            methods: info.methods,
            has_unknown_host: info.has_unknown_host(),
            cross_origin: info.cross_origin(),
            dead_peer_timeout: info.dead_peer_timeout().clone(),
        }
    }
}
