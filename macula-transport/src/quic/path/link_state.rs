//! The path of one connection, and its registration with the socket.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use macula_proto::{Capabilities, RateLimiter, Timestamp};
use parking_lot::Mutex;
use quinn::Connection;

use super::packet::Token;
use super::table::Hop;
use super::{PathKind, Paths};
use crate::CloseReason;
use crate::quic::link::Link;
use crate::quic::transport::Inner;

/// TLS exporter label for a connection's [`Token`] (RFC 5705).
const EXPORTER_LABEL: &[u8] = b"EXPORTER-macula-path";

/// The path of a link.
#[derive(Debug)]
pub(crate) struct LinkPath {
    pub(crate) kind: PathKind,
    /// Set if both ends support relaying.
    pub(super) token: Option<Token>,
    /// The real address used at connection setup: the peer's address, or its relay's.
    pub(crate) first_hop: SocketAddr,
    pub(super) opened_at: Timestamp,
    /// Whether a connection on another path has replaced this one. If so, open streams have no drain
    /// deadline.
    pub(crate) is_replaced: AtomicBool,
    /// Whether this node needs the connection even while it is idle.
    pub(super) is_held: AtomicBool,
    /// Whether the peer holds a reservation at this node.
    pub(super) is_reserved: AtomicBool,
    /// Whether the peer is likely to ask for a reservation, and still has time to.
    pub(super) awaits_reservation: AtomicBool,
    pub(super) state: Mutex<PathState>,
}

#[derive(Debug, Default)]
pub(super) struct PathState {
    /// This node's address as the peer sees it.
    pub(super) observed: Option<SocketAddr>,
    pub(super) reservation: Reservation,
    pub(super) pinged_at: Timestamp,
    /// Limits the peer's requests.
    pub(super) requests: RateLimiter,
    /// Limits the peer's reports that this node's address has changed.
    pub(super) moves: RateLimiter,
}

/// The state of this node's reservation at the peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Reservation {
    #[default]
    None,
    Granted,
    Refused {
        until: Timestamp,
    },
}

impl LinkPath {
    /// Creates the path state. `remote` is the peer's address during the TLS handshake.
    pub(crate) fn new(
        paths: &Paths,
        connection: &Connection,
        remote: SocketAddr,
        peer: Capabilities,
    ) -> Self {
        Self {
            kind: PathKind::of(remote),
            token: token_of(connection).filter(|_| paths.is_enabled && peer.contains(Capabilities::PATHS)),
            first_hop: paths.next_hop(remote),
            opened_at: paths.socket.clock.now(),
            is_replaced: AtomicBool::new(false),
            is_held: AtomicBool::new(false),
            is_reserved: AtomicBool::new(false),
            awaits_reservation: AtomicBool::new(false),
            state: Mutex::default(),
        }
    }

    /// Returns the link's token if it can carry relayed packets.
    pub(super) fn leg(&self) -> Option<Token> {
        self.token.filter(|_| self.kind != PathKind::Relayed)
    }

    /// Returns whether the link is exempt from the pool's size limit and idle timeout.
    pub(crate) fn is_pinned(&self) -> bool {
        [&self.is_held, &self.is_reserved, &self.awaits_reservation, &self.is_replaced]
            .iter()
            .any(|it| it.load(Relaxed))
    }
}

pub(super) fn token_of(connection: &Connection) -> Option<Token> {
    let mut bytes = [0; 8];
    connection.export_keying_material(&mut bytes, EXPORTER_LABEL, b"").ok()?;
    Some(Token(u64::from_be_bytes(bytes)))
}

pub(super) fn hop_to(addr: SocketAddr, connection: &Connection) -> Hop {
    Hop { addr, local_ip: connection.local_ip() }
}

impl Inner {
    /// Registers a link that has just joined the pool. `older` are the peer's other links.
    ///
    /// `remote` is the address that the TLS handshake has validated. The connection may have migrated since.
    pub(crate) fn on_path_added(self: &Arc<Self>, link: &Link, remote: SocketAddr, older: &[Arc<Link>]) {
        if link.path.token.is_none() {
            return;
        }
        let socket = &self.paths.socket;
        let hop = hop_to(remote, &link.connection);
        if let Some(token) = link.path.leg() {
            socket.table.lock().add_leg(token, link.id.into(), hop, None);
        }
        let is_on_other_path =
            |older: &Link| older.remote() != hop.addr || older.path.is_replaced.load(Relaxed);
        for older in older.iter().filter(|older| !older.is_closed() && is_on_other_path(older)) {
            // The older path may have failed. Relayed paths need no detour, because they fail over between
            // relays.
            if let Some(token) = older.path.leg() {
                let failed = older.remote();
                socket.change_detours(|detours| detours.insert(failed, token, hop));
            }
            if older.path.kind == PathKind::Tunnelled && link.path.kind == PathKind::Direct {
                self.paths.verdicts.lock().invalidate();
            }
            older.path.is_replaced.store(true, Relaxed);
            self.begin_drain(older, CloseReason::Evicted);
        }
        self.paths.changed.notify_one();
    }
}

impl Paths {
    /// Unregisters a link that has closed.
    pub(crate) fn on_path_closed(&self, link: &Link) {
        let Some(token) = link.path.leg() else { return };
        self.socket.table.lock().remove_leg(token);
        self.socket.change_detours(|detours| detours.remove_link(token));
        self.changed.notify_one();
    }
}
