//! Rotation of the authority.
//!
//! The current authority endorses its successor, all nodes renew their certificates, and the former authority
//! is retired after 30 days.
//!
//! In an emergency rotation, the successor also declares the former authority compromised. Nodes then accept
//! nothing new that is signed by the former key, an old certificate does not entitle a node to the new key,
//! and the former authority is retired within a minute.
//!
//! At retirement, the issuer signs new certificates for members that have not renewed yet, so that they can
//! renew when they reconnect.

use std::slice;
use std::time::{Duration, SystemTime};

use macula_proto::{NodeId, UnixMillis};
use macula_transport::{
    Authority, CertificateDer, Claims, Transport as _, certificate_key, certificate_name,
};

use super::CertificateManager;
use super::files::Enrolled;
use crate::MeshError;
use crate::authority::holds_key;
use crate::gossip::{Statement, fingerprint};

/// Minimum time for which a replaced authority stays trusted, so that offline nodes have time to renew.
const TRANSITION_PERIOD: Duration = Duration::from_secs(30 * 24 * 3_600);

/// Maximum time for which a compromised authority stays trusted while members renew.
const COMPROMISED_PERIOD_MS: u64 = 60_000;

impl CertificateManager {
    /// Replaces the authority with a new one, after which all nodes renew their certificates. If
    /// `is_compromised` is set, nothing new signed by the old key is accepted.
    pub async fn rotate(&self, is_compromised: bool) -> Result<(), MeshError> {
        let former = self.authority()?;
        if self.store.is_distrusted(&former.id()) {
            return Err(MeshError::NoKey(self.holders()));
        }
        // Retire an overdue former authority now, since this does not happen automatically on a node without
        // live peers.
        if !is_compromised && self.has_former_expired() {
            self.retire_all_former().await?;
        }
        {
            let _guard = self.change_lock.lock().await;
            if !is_compromised && self.files.replaced_at().is_some() {
                return Err(MeshError::Rotating);
            }
            let next = Authority::generate(&certificate_name(former.certificate()));
            let old = former.clone();
            let new = next.clone();
            self.on_disk(move |files| files.replace_authority(&old, &new)).await?;
            self.announce(&former, &Statement::Authority(next.certificate().clone()));
            if is_compromised {
                self.reissue_statements(&next);
                for other in self.others_than(&next) {
                    self.announce(&next, &Statement::Compromised(fingerprint(&other)));
                }
            }
            self.issuer.set_authority(next);
        }
        self.renew().await
    }

    /// Repeats the former authority's endorsement of the current one, in case this node crashed before
    /// gossiping it.
    pub(super) fn repeat_endorsement(&self, former: &Authority) {
        let Some(authority) = self.issuer.authority().filter(|authority| authority.id() != former.id())
        else {
            return;
        };
        if !self.store.authorities().contains(authority.certificate()) {
            self.announce(former, &Statement::Authority(authority.certificate().clone()));
        }
    }

    /// Retires the former authority once its transition period is over. A compromised authority is retired as
    /// soon as all live members have renewed, or after one minute.
    pub(super) async fn retire_former(&self) {
        self.forget_former().await;
        self.correct_replacement_date();
        let is_due = || match self.store.compromised_since() {
            // Use the absolute difference, because `since` is in the future if the announcing node's clock
            // was ahead.
            Some(since) => {
                self.clock.unix().0.abs_diff(since.0) >= COMPROMISED_PERIOD_MS || self.outdated(1).is_empty()
            }
            None => self.has_former_expired() && self.is_clock_confirmed(),
        };
        if self.holds_current_key()
            && is_due()
            && let Err(error) = self.retire_all_former().await
        {
            tracing::warn!(%error, "could not retire the former authority; will retry");
        }
    }

    fn has_former_expired(&self) -> bool {
        let elapsed = self.files.replaced_at().and_then(|at| at.elapsed().ok());
        elapsed.is_some_and(|elapsed| elapsed > TRANSITION_PERIOD.max(self.lifetime))
    }

    /// Returns whether the local clock roughly agrees with the rest of the mesh, meaning that at least one
    /// live peer's certificate is valid at the local time.
    fn is_clock_confirmed(&self) -> bool {
        let own = self.transport.local().id;
        let is_valid =
            |id: NodeId| self.store.chain(&id).is_some_and(|chain| self.store.certified(&chain).is_some());
        self.hooks.members().into_iter().any(|id| id != own && is_valid(id))
    }

    /// Restarts the transition period if the authority was replaced while the clock was ahead.
    fn correct_replacement_date(&self) {
        let now = SystemTime::now();
        let is_future =
            |at: SystemTime| at.duration_since(now).is_ok_and(|ahead| ahead > TRANSITION_PERIOD / 30);
        if self.files.replaced_at().is_some_and(is_future)
            && self.is_clock_confirmed()
            && let Err(error) = self.files.set_replaced_at(now)
        {
            tracing::warn!(%error, "could not correct the authority rotation timestamp");
        }
    }

    /// Deletes the former authority's key once that authority has been retired, by this node or another.
    async fn forget_former(&self) {
        let is_distrusted = || self.files.replaced_at().is_some() && self.store.authorities().len() < 2;
        if !is_distrusted() {
            return;
        }
        let _guard = self.change_lock.lock().await;
        // Another rotation may have started while waiting for the lock.
        if !is_distrusted() {
            return;
        }
        self.issuer.forget_former_authority();
        if let Err(error) = self.files.forget_old_authority() {
            tracing::warn!(%error, "cannot remove the key of the former authority");
        }
    }

    /// Retires all authorities except the current one.
    ///
    /// Their statements are first signed again with the current key, because new members will not trust a
    /// retired authority.
    pub async fn retire_all_former(&self) -> Result<(), MeshError> {
        let authority = self.authority()?;
        if !self.holds_current_key() {
            return Err(MeshError::NoKey(self.holders()));
        }
        self.certify_absent(&authority).await;
        self.reissue_statements(&authority);
        for former in self.others_than(&authority) {
            self.announce(&authority, &Statement::Retired(fingerprint(&former)));
        }
        self.issuer.forget_former_authority();
        self.files.forget_old_authority()
    }

    /// Returns whether the certificate was signed by a retired or compromised authority, as happens when the
    /// issuer missed a rotation.
    pub(super) fn is_behind(&self, enrolled: &Enrolled) -> bool {
        let is_distrusted = |authority: &&CertificateDer<'static>| {
            certificate_key(authority).is_some_and(|key| self.store.is_distrusted(&key.node_id()))
        };
        let over: Vec<_> = enrolled.authorities.iter().filter(is_distrusted).cloned().collect();
        let checker = if over.is_empty() { None } else { self.checker(&over) };
        checker.is_some_and(|checker| checker.check(enrolled.own.chain()).is_ok())
    }

    /// Deletes the authority's key if this node's certificate no longer has the authority role. A key that is
    /// still trusted is deleted only if another live member holds it, so that the mesh retains an issuer.
    pub(super) async fn drop_unneeded_key(&self) {
        let should_drop = |authority: &Authority| {
            let own = self.transport.identity();
            let has_role = own.chain().first().and_then(Claims::of).is_some_and(|claims| holds_key(&claims));
            let is_held = || self.holders().iter().any(|id| self.hooks.is_member(id));
            !has_role && (self.store.is_distrusted(&authority.id()) || self.holds_current_key() && is_held())
        };
        if !self.issuer.authority().is_some_and(|authority| should_drop(&authority)) {
            return;
        }
        let _guard = self.change_lock.lock().await;
        // A ticket may have delivered another key while waiting for the lock.
        if !self.issuer.authority().is_some_and(|authority| should_drop(&authority)) {
            return;
        }
        match self.files.forget_authorities() {
            Ok(()) => {
                self.disable_issuer();
                tracing::info!("deleted the authority's key; this node no longer issues certificates");
            }
            Err(error) => {
                tracing::warn!(%error, "cannot delete the authority's key, which this node should no longer hold");
            }
        }
    }

    /// Returns whether this node holds the key of the current authority.
    fn holds_current_key(&self) -> bool {
        let current = self.current_authority();
        self.issuer.authority().is_some_and(|authority| current.as_ref() == Some(authority.certificate()))
    }

    fn others_than(&self, authority: &Authority) -> Vec<CertificateDer<'static>> {
        let mut others = self.store.authorities();
        others.retain(|other| other != authority.certificate());
        others
    }

    /// Re-signs the statements currently in effect with `authority`: the closing of the mesh, all
    /// revocations and the realm key number.
    fn reissue_statements(&self, authority: &Authority) {
        if self.store.is_closed() {
            self.announce(authority, &Statement::Closed { is_lifted: false });
        }
        for node in self.store.revoked() {
            self.announce(authority, &Statement::Revoked { node, is_lifted: false });
        }
        let (number, since) = self.store.realm_keys();
        if number > 0 {
            self.announce(authority, &Statement::RealmKeys { number, since });
        }
    }

    /// Increments the realm key number. Members fetch the new keys by renewing their certificates.
    pub fn replace_realm_keys(&self) -> Result<(), MeshError> {
        let authority = self.authority()?;
        if self.store.authorities().len() > 1 {
            return Err(MeshError::Rotating);
        }
        let number = self.store.realm_keys().0 + 1;
        self.try_announce(
            &authority,
            &Statement::RealmKeys { number, since: self.clock.unix() },
            UnixMillis(0),
        )
    }

    /// Issues certificates to members that have none from `authority` yet, such as offline nodes. When such a
    /// node reconnects, it can renew by proving possession of its private key.
    async fn certify_absent(&self, authority: &Authority) {
        let Some(current) = self.checker(slice::from_ref(authority.certificate())) else { return };
        for (id, _) in self.store.members() {
            // Yield, because verifying and signing are slow and this thread also handles the node's traffic.
            tokio::task::yield_now().await;
            let outdated = self.store.chain(&id).filter(|chain| current.check(chain).is_err());
            let key = outdated.and_then(|chain| certificate_key(chain.first()?));
            let (Some(key), Ok(claims)) = (key, self.issuer.renewal_claims(id, None)) else { continue };
            if let Err(error) = self.issuer.issue(&key, &claims) {
                tracing::warn!(node = %id.short(), %error, "could not reissue a node's certificate; it will need a ticket");
            }
        }
    }

    /// Returns the other nodes that hold the authority's key.
    pub fn holders(&self) -> Vec<NodeId> {
        let own = self.transport.local().id;
        self.store.key_holders().into_iter().filter(|id| *id != own).collect()
    }

    /// Returns up to `max` members whose certificate is from a former authority.
    pub fn outdated(&self, max: usize) -> Vec<NodeId> {
        let Some(current) = self.current_authority().and_then(|current| self.checker(&[current])) else {
            return Vec::new();
        };

        let is_outdated =
            |id: &NodeId| self.store.chain(id).is_some_and(|chain| current.check(&chain).is_err());
        self.hooks.members().into_iter().filter(is_outdated).take(max).collect()
    }
}
