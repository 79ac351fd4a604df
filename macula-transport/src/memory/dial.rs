//! Connection establishment on the in-memory network.
//!
//! ```text
//!   dialler ── TLS ──────────► acceptor      two round trips, like QUIC with a hello
//!           ◄───────── TLS ──                the dialler checks the peer's id
//!           ── hello ────────►               the acceptor checks realms, version and capacity
//!           ◄──────── welcome                the dialler registers the connection
//! ```
//!
//! If two nodes dial each other at once, the first hello to arrive creates the connection and the second
//! reuses it.

use std::net::SocketAddr;
use std::sync::Arc;

use macula_proto::erase::boxed;
use macula_proto::{Contact, NodeId};

use super::connection::{Connection, ConnectionEnd};
use super::endpoint::{Endpoint, Stage};
use super::pool::DialKey;
use crate::{CloseReason, Refusal, Target, TransportError};

/// Returns the connection to `target`, dialling if there is none.
pub(super) async fn connect(
    endpoint: &Arc<Endpoint>,
    target: Target,
) -> Result<ConnectionEnd, TransportError> {
    endpoint.check_open()?;
    let (id, addrs) = match target {
        Target::Id(id) => (Some(id), endpoint.config.book.addrs(&id)),
        Target::Addr(addr) => (None, vec![addr]),
        Target::Contact(contact) => (Some(contact.id), contact.addrs),
    };
    if id == Some(endpoint.id()) {
        return Err(TransportError::Myself);
    }
    let key = DialKey { id, addrs };
    let (dial, mine) = {
        let mut pool = endpoint.pool.lock();
        let live = match key.id {
            Some(id) => pool.get(id),
            None => key.addrs.first().and_then(|addr| pool.at(*addr)),
        };
        if let Some(end) = live {
            return Ok(end.clone());
        }
        if key.addrs.is_empty() {
            return Err(TransportError::NoAddress(key.id.unwrap_or_else(|| endpoint.id())));
        }
        pool.dial(&key)
    };
    if mine {
        // Dial in a separate task, so that other callers are unaffected if the first one is cancelled.
        let endpoint = endpoint.clone();
        let dial = dial.clone();
        tokio::spawn(boxed(async move {
            let outcome = run(&endpoint, &key).await;
            endpoint.pool.lock().forget_dial(&key);
            dial.settle(outcome);
        }));
    }
    dial.outcome().await
}

/// Tries the addresses in turn, all within the dial timeout.
async fn run(
    endpoint: &Arc<Endpoint>,
    DialKey { id, addrs }: &DialKey,
) -> Result<ConnectionEnd, TransportError> {
    let waited = endpoint.config.dial_timeout;
    let share = waited / u32::try_from(addrs.len()).unwrap_or(u32::MAX).max(1);
    let mut failure = TransportError::Unreachable { addrs: addrs.clone(), waited };
    for addr in addrs {
        let attempt = tokio::select! {
            biased;
            () = endpoint.dead.cancelled() => return Err(TransportError::Closed),
            end = linked(endpoint, *id) => return Ok(end),
            attempt = tokio::time::timeout(share, handshake(endpoint, *id, *addr)) => attempt,
        };
        endpoint.config.metrics.handshake(true, matches!(attempt, Ok(Ok(_))));
        match attempt {
            Ok(Ok(end)) => {
                // Record the address that worked, even if the peer does not advertise it.
                endpoint.config.book.learn(&Contact::new(end.peer(), *addr));
                return Ok(end);
            }
            Ok(Err(error)) => failure = error,
            Err(_elapsed) => {}
        }
    }
    Err(failure)
}

/// Waits until a connection to `id` exists, whichever side dialled. Never returns if `id` is `None`.
async fn linked(endpoint: &Endpoint, id: Option<NodeId>) -> ConnectionEnd {
    let Some(id) = id else { return std::future::pending().await };
    let live = || endpoint.pool.lock().get(id).cloned();
    loop {
        endpoint.network.until(|| live().is_some()).await;
        if let Some(end) = live() {
            return end;
        }
    }
}

async fn handshake(
    me: &Arc<Endpoint>,
    expected: Option<NodeId>,
    addr: SocketAddr,
) -> Result<ConnectionEnd, TransportError> {
    loop {
        let peer = me.network.until_listening(addr).await;
        let found = peer.id();
        if found == me.id() {
            return Err(TransportError::Myself);
        }
        me.network.travel(me.id(), found).await;
        me.network.travel(found, me.id()).await;
        if let Some(expected) = expected.filter(|expected| *expected != found) {
            return Err(TransportError::WrongPeer { expected, found, addr });
        }
        me.network.travel(me.id(), found).await;
        let end = match peer.stage() {
            Stage::Serving => PendingConnection(accept(me, &peer, addr)?),
            // The peer went away during the handshake, and another node may take over its address.
            Stage::New | Stage::Over => continue,
            Stage::Stopping => {
                let cause = "the peer is shutting down".into();
                return Err(TransportError::Connection { addr, cause });
            }
        };
        me.network.travel(found, me.id()).await;
        me.register(&end.0)?;
        return Ok(end.0.clone());
    }
}

/// Runs the acceptor's checks on a hello and creates the connection.
fn accept(
    me: &Arc<Endpoint>,
    peer: &Arc<Endpoint>,
    addr: SocketAddr,
) -> Result<ConnectionEnd, TransportError> {
    if let Some(connection) = me.network.connection(me.id(), peer.id()) {
        return Ok(connection.end_of(me.id()));
    }
    let refused = |refusal| {
        peer.config.metrics.handshake(false, false);
        peer.config.metrics.refused(&refusal);
        TransportError::Refused { addr, refusal }
    };
    let version = me.config.versions.agree(peer.config.versions).ok_or_else(|| refused(Refusal::Version))?;
    if !me.config.realms.iter().any(|realm| peer.config.realms.contains(realm)) {
        return Err(refused(Refusal::Realm));
    }
    if !me.pool.lock().has_room(peer.id(), me.config.connections_max) {
        return Err(TransportError::PoolFull(me.config.connections_max));
    }
    if !peer.pool.lock().has_room(me.id(), peer.config.connections_max) {
        return Err(refused(Refusal::Full));
    }
    let connection = Connection::open(&me.network, version, me, peer);
    if peer.register(&connection.end(1)).is_err() {
        close_unused(&connection);
        return Err(refused(Refusal::Full));
    }
    peer.config.metrics.handshake(false, true);
    me.network.put_connection(me.id(), peer.id(), &connection);
    Ok(connection.end(0))
}

/// Closes a connection that was never reported to either handler.
fn close_unused(connection: &Arc<Connection>) {
    connection.end(0).close(CloseReason::Lost);
    connection.end(1).close(CloseReason::Lost);
}

/// A connection that only the acceptor has registered. If the dial is abandoned, dropping this guard closes
/// the dialler's side, and the acceptor times out.
struct PendingConnection(ConnectionEnd);

impl Drop for PendingConnection {
    fn drop(&mut self) {
        let registered = self
            .0
            .mine()
            .endpoint
            .upgrade()
            .is_some_and(|endpoint| endpoint.pool.lock().ends().any(|end| end.is_same(&self.0)));
        if !registered {
            self.0.close(CloseReason::Lost);
        }
    }
}
