//! Rotation of the authority.
//!
//! The current authority endorses its successor, all nodes renew their certificates, and the former authority
//! is retired after 30 days.
//!
//! In an emergency rotation the successor also declares the former authority compromised. Nothing new signed
//! by the former key is accepted, an old certificate does not entitle a node to the new key, and retirement
//! follows within a minute.
//!
//! Members that have not renewed by then are certified in their absence, and fetch the certificate when they
//! return.

use std::slice;
use std::time::{Duration, SystemTime};

use macula_membership::Membership as _;
use macula_proto::{NodeId, UnixMillis};
use macula_transport::{Authority, CertificateDer, Claims, Transport as _, certificate_key};

use super::files::Enrolled;
use super::notices::{Statement, fingerprint};
use super::{AUTHORITY_ROLE, Keeper, MeshError, name_of};

/// Minimum time for which a replaced authority stays trusted, for the benefit of offline nodes.
const FORMER_FOR: Duration = Duration::from_secs(30 * 24 * 3_600);

/// Maximum time for which a compromised authority stays trusted while members renew.
const COMPROMISED_FOR_MS: u64 = 60_000;

impl Keeper {
    /// Replaces the authority with a new one, after which all nodes renew their certificates. If
    /// `is_compromised` is set, nothing new signed by the old key is accepted.
    pub(super) async fn rotate(&self, is_compromised: bool) -> Result<(), MeshError> {
        let former = self.authority()?;
        if self.notices.is_over(&former.id()) {
            return Err(MeshError::NoKey(self.holders()));
        }
        // A node without live peers does not retire the former authority automatically.
        if !is_compromised && self.has_former_expired() {
            self.retire_all_former().await?;
        }
        {
            let _one_at_a_time = self.changing.lock().await;
            if !is_compromised && self.files.replaced_at().is_some() {
                return Err(MeshError::Rotating);
            }
            let next = Authority::generate(&name_of(former.certificate()));
            let old = former.clone();
            let new = next.clone();
            self.on_disk(move |files| files.replace_authority(&old, &new)).await?;
            self.say(&former, &Statement::Authority(next.certificate().clone()));
            if is_compromised {
                self.repeat(&next);
                for other in self.others_than(&next) {
                    self.say(&next, &Statement::Compromised(fingerprint(&other)));
                }
            }
            self.desk.set_authority(next);
        }
        self.renew().await
    }

    /// Announces the former authority's endorsement again, in case the node crashed before it spread.
    pub(super) fn vouch(&self, former: &Authority) {
        let Some(authority) = self.desk.authority().filter(|authority| authority.id() != former.id()) else {
            return;
        };
        if !self.notices.authorities().contains(authority.certificate()) {
            self.say(former, &Statement::Authority(authority.certificate().clone()));
        }
    }

    /// Retires a former authority whose transition period is over, or that is compromised and no longer
    /// needed.
    pub(super) async fn retire_former(&self) {
        self.forget_former().await;
        self.correct_replacement_date();
        let is_due = || match self.notices.compromised_since() {
            // The date may be in the future, if the clock was ahead.
            Some(since) => {
                self.clock.unix().0.abs_diff(since.0) >= COMPROMISED_FOR_MS || self.outdated(1).is_empty()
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
        elapsed.is_some_and(|elapsed| elapsed > FORMER_FOR.max(self.life))
    }

    /// Returns whether this node's clock roughly agrees with the mesh: a live member's certificate is valid by it.
    fn is_clock_confirmed(&self) -> bool {
        let own = self.core.transport.local().id;
        let is_valid = |id: NodeId| {
            self.notices.chain(&id).is_some_and(|chain| self.notices.certified(&chain).is_some())
        };
        self.core.swim.members().iter().any(|member| member.contact.id != own && is_valid(member.contact.id))
    }

    /// Restarts the transition period if the authority was replaced while the clock was ahead.
    fn correct_replacement_date(&self) {
        let now = SystemTime::now();
        let is_future = |at: SystemTime| at.duration_since(now).is_ok_and(|ahead| ahead > FORMER_FOR / 30);
        if self.files.replaced_at().is_some_and(is_future)
            && self.is_clock_confirmed()
            && let Err(error) = self.files.set_replaced_at(now)
        {
            tracing::warn!(%error, "could not correct the date at which the authority was replaced");
        }
    }

    /// Deletes the former authority's key once any holder has retired it.
    async fn forget_former(&self) {
        let is_over = || self.files.replaced_at().is_some() && self.notices.authorities().len() < 2;
        if !is_over() {
            return;
        }
        let _one_at_a_time = self.changing.lock().await;
        // Another rotation may have started while waiting for the lock.
        if !is_over() {
            return;
        }
        self.desk.forget_former_authority();
        if let Err(error) = self.files.forget_old_authority() {
            tracing::warn!(%error, "cannot remove the key of the former authority");
        }
    }

    /// Retires all authorities except the current one, which first reissues their statements because new
    /// members will not trust them.
    pub(super) async fn retire_all_former(&self) -> Result<(), MeshError> {
        let authority = self.authority()?;
        if !self.holds_current_key() {
            return Err(MeshError::NoKey(self.holders()));
        }
        self.certify_absent(&authority).await;
        self.repeat(&authority);
        for former in self.others_than(&authority) {
            self.say(&authority, &Statement::Retired(fingerprint(&former)));
        }
        self.desk.forget_former_authority();
        self.files.forget_old_authority()
    }

    /// Returns whether the certificate was signed by a retired or compromised authority, as happens when the
    /// issuer missed a rotation.
    pub(super) fn is_behind(&self, enrolled: &Enrolled) -> bool {
        let is_over = |authority: &&CertificateDer<'static>| {
            certificate_key(authority).is_some_and(|key| self.notices.is_over(&key.node_id()))
        };
        let over: Vec<_> = enrolled.authorities.iter().filter(is_over).cloned().collect();
        let checker = if over.is_empty() { None } else { self.checker(&over) };
        checker.is_some_and(|checker| checker.check(enrolled.own.chain()).is_ok())
    }

    /// Deletes the authority's key if this node's certificate no longer has the authority role. A key that is
    /// still valid is deleted only if another live member holds it, so that the mesh retains an issuer.
    pub(super) async fn give_up_key(&self) {
        let is_to_go = |authority: &Authority| {
            let own = self.core.transport.identity();
            let has_role = own.chain().first().and_then(Claims::of).is_some_and(|claims| holds_key(&claims));
            let is_held = || self.holders().iter().any(|id| self.core.swim.is_member(id));
            !has_role && (self.notices.is_over(&authority.id()) || self.holds_current_key() && is_held())
        };
        if !self.desk.authority().is_some_and(|authority| is_to_go(&authority)) {
            return;
        }
        let _one_at_a_time = self.changing.lock().await;
        // A ticket may have delivered another key while waiting for the lock.
        if !self.desk.authority().is_some_and(|authority| is_to_go(&authority)) {
            return;
        }
        match self.files.forget_authorities() {
            Ok(()) => {
                self.close_desk();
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
        self.desk.authority().is_some_and(|authority| current.as_ref() == Some(authority.certificate()))
    }

    fn others_than(&self, authority: &Authority) -> Vec<CertificateDer<'static>> {
        let mut others = self.notices.authorities();
        others.retain(|other| other != authority.certificate());
        others
    }

    /// Signs the closed state, all revocations and the realm key number again with `authority`.
    fn repeat(&self, authority: &Authority) {
        if self.notices.is_closed() {
            self.say(authority, &Statement::Closed { is_lifted: false });
        }
        for node in self.notices.revoked() {
            self.say(authority, &Statement::Revoked { node, is_lifted: false });
        }
        let (number, since) = self.notices.realm_keys();
        if number > 0 {
            self.say(authority, &Statement::RealmKeys { number, since });
        }
    }

    /// Increments the realm key number. Members fetch the new keys by renewing their certificates.
    pub(super) fn replace_realm_keys(&self) -> Result<(), MeshError> {
        let authority = self.authority()?;
        if self.notices.authorities().len() > 1 {
            return Err(MeshError::Rotating);
        }
        let number = self.notices.realm_keys().0 + 1;
        self.tell(&authority, &Statement::RealmKeys { number, since: self.clock.unix() }, UnixMillis(0))
    }

    /// Issues certificates to members that have none from `authority` yet, such as offline nodes. They fetch
    /// them on their return by proving their keys.
    async fn certify_absent(&self, authority: &Authority) {
        let Some(current) = self.checker(slice::from_ref(authority.certificate())) else { return };
        for (id, _) in self.notices.members() {
            // Verifying and signing are slow, and this thread also handles the node's traffic.
            tokio::task::yield_now().await;
            let outdated = self.notices.chain(&id).filter(|chain| current.check(chain).is_err());
            let key = outdated.and_then(|chain| certificate_key(chain.first()?));
            let (Some(key), Ok(claims)) = (key, self.desk.renewed(id, None)) else { continue };
            if let Err(error) = self.desk.issue(&key, &claims) {
                tracing::warn!(node = %id.short(), %error, "could not reissue a node's certificate; it will need a ticket");
            }
        }
    }

    /// Returns the other nodes that hold the authority's key.
    pub(super) fn holders(&self) -> Vec<NodeId> {
        let own = self.core.transport.local().id;
        self.notices.key_holders().into_iter().filter(|id| *id != own).collect()
    }

    /// Returns up to `max` members whose certificate is from a former authority.
    pub(super) fn outdated(&self, max: usize) -> Vec<NodeId> {
        let Some(current) = self.current_authority().and_then(|current| self.checker(&[current])) else {
            return Vec::new();
        };
        let members = self.core.swim.members();
        let is_outdated =
            |id: &NodeId| self.notices.chain(id).is_some_and(|chain| current.check(&chain).is_err());
        members.iter().map(|member| member.contact.id).filter(is_outdated).take(max).collect()
    }
}

/// Returns whether `claims` include the authority role.
pub(super) fn holds_key(claims: &Claims) -> bool {
    claims.roles.iter().any(|role| role == AUTHORITY_ROLE)
}
