//! Certificates, authorities and revocation lists that change while the node runs.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use macula_proto::{NodeId, UnixMillis};
use rustls::pki_types::UnixTime;
use tokio::sync::watch;
use tokio::time::timeout;

use super::certificate::{is_self_signed, shown_by};
use super::codes::refusal_of;
use super::link::Link;
use super::transport::{Inner, QuicTransport};
use super::trust::{Side, Trust, TrustError};
use super::warning::CertificateWarning;
use crate::{CloseReason, Identity, IdentityError, Refusal};

impl QuicTransport {
    /// Shows another certificate from the next handshake on. Its key must be the old one: another key is another node. If it is the first
    /// one that an authority issued, connections are replaced in order, so that peers know it before they believe nothing else.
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
            self.inner.refusers.forget();
            self.inner.backoff.lock().forget();
        }
        if is_certified {
            let links = self.inner.pool.lock().every();
            let outdated = links.iter().filter(|link| is_self_signed(&link.shown.chain()[0]));
            outdated.for_each(|link| self.inner.replace(link));
        }
        Ok(())
    }

    /// The [`certificate_warnings`](Self::certificate_warnings), for people.
    pub fn warnings(&self) -> Vec<String> {
        self.certificate_warnings().iter().map(ToString::to_string).collect()
    }

    /// What is wrong with certificates and lists that can be used all the same: peers with the same authorities refuse this node,
    /// because its certificate has expired for instance, or a revocation list is out of date.
    pub fn certificate_warnings(&self) -> Vec<CertificateWarning> {
        self.inner.credentials.warnings()
    }

    /// That a peer refuses this node's certificate, by its own word: it may know of a revocation that this node has not heard of.
    /// `None` once the peers that said so let this node in, or it shows another certificate.
    pub fn refused_by_peers(&self) -> Option<CertificateWarning> {
        self.inner.refusers.first()
    }

    /// Records that `peer` refused this node's certificate on another connection, such as one of [`ask_issuer`](crate::ask_issuer).
    /// [`refused_by_peers`](Self::refused_by_peers) then reports it.
    pub fn record_refusal(&self, peer: NodeId, refusal: Refusal) {
        self.inner.note_refusal(peer, refusal);
    }

    /// Returns a receiver that is notified when a handshake suggests that this node's credentials are out of date: a peer presented a
    /// certificate of an unknown authority, or refused this node's certificate because of its dates.
    ///
    /// Any host can cause a notification, so it is only a hint.
    pub fn trust_mismatches(&self) -> watch::Receiver<()> {
        self.inner.credentials.mismatches.subscribe()
    }

    /// Believes others from now on. Live connections to those who are revoked close with [`CloseReason::Revoked`]. Those whose peer showed
    /// a certificate that does not lead to an authority are replaced in order, without losing messages, if the peer has a better one to
    /// show by now; a stranger is refused when it dials again.
    ///
    /// # Errors
    /// [`TrustError`]; the old trust then stays.
    pub fn reload_trust(&self, trust: &Trust) -> Result<(), TrustError> {
        self.inner.credentials.set_trust(trust)?;
        self.inner.recheck();
        Ok(())
    }

    /// Believes no certificate of these keys that was issued up to the given time, whoever signed it, and closes their connections at
    /// once. Replaces what was said before.
    pub fn revoke(&self, revoked: HashMap<NodeId, UnixMillis>) {
        self.inner.credentials.set_revoked(revoked);
        self.inner.recheck();
    }
}

impl Inner {
    /// Closes connections to those who are not believed any more.
    fn recheck(self: &Arc<Self>) {
        let links = self.pool.lock().every();
        loop {
            links.iter().for_each(|link| self.recheck_peer(link, UnixTime::now()));
            // The last of them may have shown who signed the revocation list that the first is on.
            if !self.credentials.trust().take_news() {
                return;
            }
        }
    }

    /// Does so if a handshake since the last time showed who signed a revocation list: only then that list counts.
    pub(super) fn recheck_on_news(self: &Arc<Self>) {
        if self.credentials.trust().take_news() {
            self.recheck();
        }
    }

    /// Closes connections to those whose certificates expired between two moments.
    pub(super) fn recheck_expired(self: &Arc<Self>, since: UnixTime, now: UnixTime) {
        let passed = since.as_secs()..now.as_secs();
        let links = self.pool.lock().every();
        let expired = links.iter().filter(|link| link.expiries.iter().any(|end| passed.contains(end)));
        expired.for_each(|link| self.recheck_peer(link, now));
    }

    /// Closes one connection if its peer is not believed any more. One whose handshake was going on while the trust changed is missing
    /// among those that were checked then.
    pub(super) fn recheck_peer(self: &Arc<Self>, link: &Arc<Link>, now: UnixTime) {
        let side = if link.dialled.is_some() { Side::Listener } else { Side::Dialler };
        let chain = shown_by(&link.connection);
        let Some((leaf, intermediates)) = chain.split_first() else { return };
        let Err(refusal) = self.credentials.check(leaf, intermediates, side, now) else { return };
        // The peer may have a better certificate by now.
        let is_replaceable = matches!(refusal, Refusal::Expired | Refusal::UnknownAuthority);
        if link.is_closed() || is_replaceable && link.ends_soon.load(Relaxed) {
            return;
        }
        tracing::info!(peer = %link.id.short(), %refusal, "closing a connection whose certificate is no longer accepted");
        if is_replaceable {
            return self.replace(link);
        }
        self.metrics.refused(&refusal);
        link.close_saying(CloseReason::Revoked, &refusal.words());
    }

    /// Closes a connection in order, but soon: whoever has a newer certificate than it saw, on either side, shows that one at the next
    /// dial.
    fn replace(self: &Arc<Self>, link: &Arc<Link>) {
        if link.ends_soon.swap(true, Relaxed) {
            return;
        }
        self.begin_drain(link, CloseReason::Evicted);
        let link = link.clone();
        let patience = self.config.drain * 2;
        let close = async move {
            let _ = timeout(patience, link.connection.closed()).await;
            link.close(CloseReason::Evicted);
        };
        self.tasks.spawn_on(close, &self.runtime);
    }

    /// Notes that a peer refused this node, in case that was for its certificate.
    pub(super) fn note_refusal(&self, peer: NodeId, refusal: Refusal) {
        if refusal == Refusal::Expired {
            self.credentials.mismatches.send_replace(());
        }
        self.refusers.refused(peer, refusal, self.config.clock.now());
    }

    /// Notes why a peer ended a connection, unless this node has replaced the certificate that it showed there.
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
