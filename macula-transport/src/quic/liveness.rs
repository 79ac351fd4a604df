//! Handling of links whose peer has stopped acknowledging. Most recover after a network outage, but some are
//! dead because the peer's address has changed.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use macula_proto::NodeId;
use macula_proto::erase::boxed;
use tokio::time::timeout;

use super::attempt::Attempt;
use super::codes::{ABANDONED, refusal_of};
use super::path::RelaySearch;
use super::transport::{Inner, QuicTransport};
use crate::{CloseReason, TransportError};

/// How long to wait for an acknowledgement on an existing link after a new handshake with its peer has
/// succeeded. The link is pinged several times during this period.
const PING_TIMEOUT: Duration = Duration::from_secs(3);

/// Minimum time for which a probe waits for the peer to refuse this node's certificate. TLS 1.3 lets the client
/// finish first.
const REFUSAL_WAIT_MIN: Duration = Duration::from_millis(500);

impl QuicTransport {
    /// Checks that a new TLS handshake with `id` succeeds, as if there were no connection to it. Existing connections
    /// are not affected. If `only_at` is empty, any known address or relay will do.
    ///
    /// # Errors
    /// [`TransportError`] if the peer cannot be reached, or if either side refuses the other.
    pub async fn probe(&self, id: NodeId, only_at: &[SocketAddr]) -> Result<(), TransportError> {
        let inner = &self.inner;
        let relays = only_at.is_empty().then_some(RelaySearch::Any);
        let addrs = if only_at.is_empty() { inner.book.addrs(&id) } else { only_at.to_vec() };
        let attempt = Attempt::new(inner, Some(id));
        // Relays and tunnels join the race late.
        let waited = inner.config.handshake_timeout * 3 / 2;
        let raced = timeout(waited, attempt.clone().any_path(addrs.clone(), relays)).await;
        let (connection, dialled) = raced.unwrap_or_else(|_| Err(attempt.timed_out(addrs, waited)))?;
        let closed = timeout(REFUSAL_WAIT_MIN.max(connection.rtt() * 3), connection.closed()).await;
        connection.close(ABANDONED.into(), b"");
        match closed.ok().as_ref().and_then(refusal_of) {
            Some(refusal) => Err(TransportError::Refused { addr: inner.paths.next_hop(dialled), refusal }),
            None => Ok(()),
        }
    }
}

impl Inner {
    /// Pings every peer that has not acknowledged the data sent to it.
    pub(crate) fn ping_silent(&self) {
        let links = self.pool.lock().every();
        links.iter().for_each(|link| link.ping_if_silent());
    }

    /// Closes the link to a peer if the link is unresponsive but a new handshake with the peer succeeds.
    pub(crate) fn hang_up_if_dead(self: &Arc<Self>, id: NodeId) {
        let Some(link) = self.pool.lock().current(&id) else { return };
        let inner = self.clone();
        let probe = async move {
            if inner.is_reachable_by_handshake(id).await && !link.answers(PING_TIMEOUT).await {
                tracing::info!(peer = %id.short(), "closing a dead connection: the peer answers over a new one");
                link.close(CloseReason::GivenUp);
            }
        };
        self.tasks.spawn_on(boxed(probe), &self.runtime);
    }

    /// Returns whether a new TLS handshake succeeds. The connection is closed before its hello, so the peer
    /// never adds it to its pool.
    async fn is_reachable_by_handshake(self: &Arc<Self>, id: NodeId) -> bool {
        let race = Attempt::new(self, Some(id)).race(self.book.addrs(&id));
        let raced = tokio::select! {
            raced = timeout(self.config.handshake_timeout, race) => raced,
            () = self.stopping.cancelled() => return false,
        };
        let Ok(Ok((connection, _))) = raced else { return false };
        connection.close(ABANDONED.into(), b"");
        true
    }
}

#[cfg(test)]
#[path = "liveness_test.rs"]
mod tests;
