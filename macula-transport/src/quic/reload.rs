//! Reloading of certificates, authorities and revocation lists at runtime.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use macula_proto::erase::boxed;
use macula_proto::{NodeId, UnixMillis};
use rustls::pki_types::UnixTime;
use tokio::sync::watch;
use tokio::time::timeout;

use super::certificate::{is_self_signed, peer_chain};
use super::certificate_warning::CertificateWarning;
use super::codes::refusal_of;
use super::link::Link;
use super::transport::{Inner, QuicTransport};
use super::trust::{Side, Trust, TrustError};
use crate::{CloseReason, Identity, IdentityError, Refusal};

impl QuicTransport {
    /// Presents `identity` in all future handshakes. Its key must be unchanged, because the key determines
    /// the node id.
    ///
    /// When a CA-issued certificate replaces a self-signed one, existing connections are closed gracefully,
    /// so that peers see the new certificate before they start to require one.
    ///
    /// # Errors
    /// [`IdentityError::OtherKey`].
    pub fn reload_identity(&self, identity: Identity) -> Result<(), IdentityError> {
        if identity.id() != self.inner.id() {
            return Err(IdentityError::OtherKey);
        }
        let is_new = identity.chain() != self.inner.credentials.identity().chain();
        let is_certified = !is_self_signed(&identity.chain()[0]);
        self.inner.credentials.set_identity(identity);
        if is_new {
            self.inner.peer_refusals.forget();
            self.inner.backoff.lock().forget();
        }
        if is_certified {
            let links = self.inner.pool.lock().every();
            let outdated = links.iter().filter(|link| is_self_signed(&link.shown.chain()[0]));
            outdated.for_each(|link| self.inner.replace(link));
        }
        Ok(())
    }

    /// Returns the [`certificate_warnings`](Self::certificate_warnings) as text.
    pub fn warnings(&self) -> Vec<String> {
        self.certificate_warnings().iter().map(ToString::to_string).collect()
    }

    /// Returns non-fatal problems with this node's certificate and revocation lists, such as an expired
    /// certificate that peers will refuse, or an overdue list.
    pub fn certificate_warnings(&self) -> Vec<CertificateWarning> {
        self.inner.credentials.warnings()
    }

    /// Returns a warning if a peer has refused this node's certificate, for example because of a revocation
    /// that this node has not heard of.
    ///
    /// The warning is cleared once the refusing peers accept this node, or when this node's certificate
    /// changes.
    pub fn refused_by_peers(&self) -> Option<CertificateWarning> {
        self.inner.peer_refusals.first()
    }

    /// Records that `peer` refused this node's certificate on a connection outside this transport, such as
    /// one made by [`ask_issuer`](crate::ask_issuer). The refusal is then reported by
    /// [`refused_by_peers`](Self::refused_by_peers).
    pub fn record_refusal(&self, peer: NodeId, refusal: Refusal) {
        self.inner.note_refusal(peer, refusal);
    }

    /// Returns a receiver that is notified when a handshake suggests that this node's credentials are out of
    /// date. This happens when a peer presents a certificate from an unknown authority, or refuses this
    /// node's certificate as expired or not yet valid.
    ///
    /// Any host can trigger a notification, so treat it only as a hint.
    pub fn trust_mismatches(&self) -> watch::Receiver<()> {
        self.inner.credentials.mismatches.subscribe()
    }

    /// Replaces the trust settings and re-verifies all connected peers.
    ///
    /// Connections to revoked peers are closed with [`CloseReason::Revoked`]. If a peer's certificate no
    /// longer chains to an authority, its connection is drained without losing messages, since the peer may
    /// have obtained a new certificate. If it has not, it is refused when it reconnects.
    ///
    /// # Errors
    /// [`TrustError`] if `trust` is unusable. The previous settings then stay in effect.
    pub fn reload_trust(&self, trust: &Trust) -> Result<(), TrustError> {
        self.inner.credentials.set_trust(trust)?;
        self.inner.recheck();
        Ok(())
    }

    /// Sets the revoked keys, replacing the previous set. For each key, all certificates issued up to the
    /// given time are refused, regardless of their issuer. Connections that use them are closed immediately.
    pub fn revoke(&self, revoked: HashMap<NodeId, UnixMillis>) {
        self.inner.credentials.set_revoked(revoked);
        self.inner.recheck();
    }
}

impl Inner {
    /// Closes the connections of peers that are no longer trusted.
    fn recheck(self: &Arc<Self>) {
        let links = self.pool.lock().every();
        loop {
            links.iter().for_each(|link| self.recheck_peer(link, UnixTime::now()));
            // Verifying one peer's chain may activate a revocation list that affects peers already checked.
            if !self.credentials.trust().take_new_signer() {
                return;
            }
        }
    }

    /// Re-verifies all peers if a handshake has revealed the signer of a revocation list, which activates
    /// that list.
    pub(super) fn recheck_on_new_signer(self: &Arc<Self>) {
        if self.credentials.trust().take_new_signer() {
            self.recheck();
        }
    }

    /// Re-verifies the peers whose certificates expired between `since` and `now`.
    pub(super) fn recheck_expired(self: &Arc<Self>, since: UnixTime, now: UnixTime) {
        let passed = since.as_secs()..now.as_secs();
        let links = self.pool.lock().every();
        let expired = links.iter().filter(|link| link.expiries.iter().any(|end| passed.contains(end)));
        expired.for_each(|link| self.recheck_peer(link, now));
    }

    /// Closes `link` if its peer is no longer trusted. This also runs for new links, because the trust
    /// settings may have changed during their handshake.
    pub(super) fn recheck_peer(self: &Arc<Self>, link: &Arc<Link>, now: UnixTime) {
        let side = if link.dialled.is_some() { Side::Listener } else { Side::Dialler };
        let chain = peer_chain(&link.connection);
        let Some((leaf, intermediates)) = chain.split_first() else { return };
        let Err(refusal) = self.credentials.check(leaf, intermediates, side, now) else { return };
        // The peer may have obtained a new certificate since it connected.
        let is_replaceable = matches!(refusal, Refusal::Expired | Refusal::UnknownAuthority);
        if link.is_closed() || is_replaceable && link.ends_soon.load(Relaxed) {
            return;
        }
        tracing::info!(peer = %link.id.short(), %refusal, "closing a connection whose certificate is no longer accepted");
        if is_replaceable {
            return self.replace(link);
        }
        self.metrics.refused(&refusal);
        link.close_with_reason(CloseReason::Revoked, &refusal.reason_text());
    }

    /// Drains a connection, and closes it after a deadline. The next connection then uses the current
    /// certificates of both sides.
    fn replace(self: &Arc<Self>, link: &Arc<Link>) {
        if link.ends_soon.swap(true, Relaxed) {
            return;
        }
        self.begin_drain(link, CloseReason::Evicted);
        let link = link.clone();
        let max_wait = self.config.drain * 2;
        let close = async move {
            let _ = timeout(max_wait, link.connection.closed()).await;
            link.close(CloseReason::Evicted);
        };
        self.tasks.spawn_on(boxed(close), &self.runtime);
    }

    /// Records that `peer` refused this node, if the refusal concerns this node's certificate.
    pub(super) fn note_refusal(&self, peer: NodeId, refusal: Refusal) {
        if refusal == Refusal::Expired {
            self.credentials.mismatches.send_replace(());
        }
        self.peer_refusals.refused(peer, refusal, self.config.clock.now());
    }

    /// Records the peer's refusal if one closed `link`, unless this node's certificate has changed since the
    /// handshake.
    pub(super) fn note_end(&self, link: &Link) {
        let is_current = link.shown.chain() == self.credentials.identity().chain();
        if is_current
            && let Some(refusal) = link.connection.close_reason().and_then(|error| refusal_of(&error))
        {
            self.note_refusal(link.id, refusal);
        }
    }
}

#[cfg(test)]
#[path = "reload_test.rs"]
mod tests;
