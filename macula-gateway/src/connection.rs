//! An accepted connection, and the facts about its client.

use std::net::IpAddr;
use std::sync::Arc;

use macula::config::AuthMethods;
use macula_http::{ConnectionInfo, DeadPeerTimeout, Stream};
use rustls::pki_types::CertificateDer;

/// An accepted connection, ready for a protocol handler.
pub(crate) struct Connection {
    pub(crate) stream: Box<dyn Stream>,
    pub(crate) line: ConnectionInfo,
}

/// The parts of a [`ConnectionInfo`] that a handshake depends on. Unlike that type, it needs no socket.
pub(crate) struct Peer {
    pub(crate) from: IpAddr,
    pub(crate) is_local: bool,
    pub(crate) chain: Arc<[CertificateDer<'static>]>,
    pub(crate) methods: Option<AuthMethods>,
    pub(crate) has_unknown_host: bool,
    pub(crate) cross_origin: Option<Arc<str>>,
    pub(crate) dead_peer_timeout: DeadPeerTimeout,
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
