//! Reloading of certificates, authorities and revocation lists at runtime.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use macula_proto::{NodeId, UnixMillis};
use rustls::pki_types::UnixTime;
use tokio::sync::watch;
use tokio::time::timeout;

use super::certificate::{is_self_signed, peer_chain};
use super::codes::refusal_of;
use super::link::Link;
use super::transport::{Inner, QuicTransport};
use super::trust::{Side, Trust, TrustError};
use super::warning::CertificateWarning;
use crate::{CloseReason, Identity, IdentityError, Refusal};

impl QuicTransport {
    /// Presents `identity` in all future handshakes. Its key must be unchanged, because the key determines
    /// the node id.
    ///
    /// If it replaces a self-signed certificate with a CA-issued one, existing connections are gracefully
    /// replaced, so that peers see the new certificate before they start to require it.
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

    /// Returns a warning if a peer has refused this node's certificate, perhaps due to a revocation that is
    /// unknown here.
    ///
    /// The warning clears once those peers accept this node, or its certificate changes.
    pub fn refused_by_peers(&self) -> Option<CertificateWarning> {
        self.inner.peer_refusals.first()
    }

    /// Records that `peer` refused this node's certificate on another connection, such as one of
    /// [`ask_issuer`](crate::ask_issuer). [`refused_by_peers`](Self::refused_by_peers) then reports it.
    pub fn record_refusal(&self, peer: NodeId, refusal: Refusal) {
        self.inner.note_refusal(peer, refusal);
    }

    /// Returns a receiver that is notified when a handshake suggests that this node's credentials are out of
    /// date: a peer presented a certificate of an unknown authority, or refused this node's certificate
    /// because of its dates.
    ///
    /// Any host can cause a notification, so it is only a hint.
    pub fn trust_mismatches(&self) -> watch::Receiver<()> {
        self.inner.credentials.mismatches.subscribe()
    }

    /// Replaces the trust settings and re-verifies all connected peers.
    ///
    /// Revoked peers are closed with [`CloseReason::Revoked`]. Connections whose certificate no longer chains
    /// to an authority are drained without losing messages, since the peer may have a new certificate by now.
    /// If it does not, it is refused when it reconnects.
    ///
    /// # Errors
    /// [`TrustError`] if `trust` is unusable. The previous settings then stay in effect.
    pub fn reload_trust(&self, trust: &Trust) -> Result<(), TrustError> {
        self.inner.credentials.set_trust(trust)?;
        self.inner.recheck();
        Ok(())
    }

    /// Revokes each key's certificates issued up to the given time, regardless of issuer, and closes their
    /// connections immediately. Replaces the previous set.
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
            // A later peer's chain may have revealed the signer of a list that revokes an earlier peer.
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

    /// Closes `link` if its peer is no longer trusted. New links need this too, because trust may have
    /// changed during their handshake.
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

    /// Drains a connection with a deadline, so that both sides present their current certificates on the next
    /// dial.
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
        self.tasks.spawn_on(close, &self.runtime);
    }

    /// Records a peer's refusal of this node, if it concerns the certificate.
    pub(super) fn note_refusal(&self, peer: NodeId, refusal: Refusal) {
        if refusal == Refusal::Expired {
            self.credentials.mismatches.send_replace(());
        }
        self.peer_refusals.refused(peer, refusal, self.config.clock.now());
    }

    /// Records a refusal that closed `link`, unless this node's certificate has changed since the handshake.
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
