//! Handling of links whose peer has stopped acknowledging. Most recover after a network outage, but some are
//! dead because the peer's address has changed.

use std::sync::Arc;
use std::time::Duration;

use macula_proto::NodeId;
use macula_proto::erase::boxed;
use tokio::time::timeout;

use super::attempt::Attempt;
use super::codes::ABANDONED;
use super::transport::Inner;
use crate::CloseReason;

/// How long to wait for an acknowledgement on an existing link after a new handshake with its peer has
/// succeeded. The link is pinged several times during this period.
const PING_TIMEOUT: Duration = Duration::from_secs(3);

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
        let race = Attempt::new(self, Some(id)).race(self.addresses_of(&id));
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
