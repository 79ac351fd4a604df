//! One authority after another: an operator replaces it, all nodes renew their certificates, and the former one is retired.
//!
//! ```text
//!   rotate           names the next one ── all nodes renew ───────────────── 30 days ──▶ retired
//!   rotate at once   names the next one, which calls it compromised ── a minute at most ──▶ retired
//!                      │                                                                   members that have not renewed are certified
//!                      └ others may have its key: nothing new that it signs counts,        all the same, and get that when they ask
//!                        and nobody gets the next one's key with an old certificate
//! ```

use std::slice;
use std::time::{Duration, SystemTime};

use macula_membership::Membership as _;
use macula_proto::{NodeId, UnixMillis};
use macula_transport::{Authority, CertificateDer, Claims, Transport as _, certificate_key};

use super::files::Enrolled;
use super::notices::{Statement, fingerprint};
use super::{AUTHORITY_ROLE, Keeper, MeshError, name_of};

/// A replaced authority is believed at least this long, for nodes that are switched off.
const FORMER_FOR: Duration = Duration::from_secs(30 * 24 * 3_600);

/// One whose key others may have is believed this long at most, in milliseconds: members renew their certificates meanwhile.
const COMPROMISED_FOR_MS: u64 = 60_000;

impl Keeper {
    /// Replaces the authority by a new one, for which it vouches. All nodes then renew their certificates. If the old one is compromised,
    /// nothing new that it signs counts from then on.
    pub(super) async fn rotate(&self, is_compromised: bool) -> Result<(), MeshError> {
        let former = self.authority()?;
        if self.notices.is_over(&former.id()) {
            return Err(MeshError::NoKey(self.holders()));
        }
        // A node without live peers has not retired it by itself.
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

    /// Tells the others again that the authority before this one named it: the node may have been killed before anybody heard of it.
    pub(super) fn vouch(&self, former: &Authority) {
        let Some(authority) = self.desk.authority().filter(|authority| authority.id() != former.id()) else {
            return;
        };
        if !self.notices.authorities().contains(authority.certificate()) {
            self.say(former, &Statement::Authority(authority.certificate().clone()));
        }
    }

    /// Ends the belief in an authority that was replaced long ago, or that is compromised and not needed any more.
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
            tracing::warn!(%error, "could not end the belief in the former authority; will try again");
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

    /// Restarts the former authority's time if it was replaced while the clock was ahead.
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

    /// Removes the key of the authority before this one, once some holder has retired that.
    async fn forget_former(&self) {
        let is_over = || self.files.replaced_at().is_some() && self.notices.authorities().len() < 2;
        if !is_over() {
            return;
        }
        let _one_at_a_time = self.changing.lock().await;
        // It may be replaced just now.
        if !is_over() {
            return;
        }
        self.desk.forget_former_authority();
        if let Err(error) = self.files.forget_old_authority() {
            tracing::warn!(%error, "cannot remove the key of the former authority");
        }
    }

    /// Has all nodes believe the current authority alone. What others said before, it says again: newcomers do not know them.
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

    /// Whether somebody has certified this node with the key of an authority that is retired or compromised, as a holder does that was away
    /// when it was replaced.
    pub(super) fn is_behind(&self, enrolled: &Enrolled) -> bool {
        let is_over = |authority: &&CertificateDer<'static>| {
            certificate_key(authority).is_some_and(|key| self.notices.is_over(&key.node_id()))
        };
        let over: Vec<_> = enrolled.authorities.iter().filter(is_over).cloned().collect();
        let checker = if over.is_empty() { None } else { self.checker(&over) };
        checker.is_some_and(|checker| checker.check(enrolled.own.chain()).is_ok())
    }

    /// Removes the authority's key if this node's certificate does not give it the role any more. A key that still counts stays, unless another
    /// member holds it as well: else nobody could be certified.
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
        // A ticket may have given it another one meanwhile.
        if !self.desk.authority().is_some_and(|authority| is_to_go(&authority)) {
            return;
        }
        match self.files.forget_authorities() {
            Ok(()) => {
                self.close_desk();
                tracing::info!("this node certifies no others any more: it gave up the authority's key");
            }
            Err(error) => {
                tracing::warn!(%error, "cannot remove the authority's key, which this node is not to have");
            }
        }
    }

    /// Whether the authority that issues certificates can do so here.
    fn holds_current_key(&self) -> bool {
        let current = self.current_authority();
        self.desk.authority().is_some_and(|authority| current.as_ref() == Some(authority.certificate()))
    }

    fn others_than(&self, authority: &Authority) -> Vec<CertificateDer<'static>> {
        let mut others = self.notices.authorities();
        others.retain(|other| other != authority.certificate());
        others
    }

    /// Says again what holds of the mesh and its nodes, whoever said it first.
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

    /// Has members of each realm seal with new keys, which they get with a new certificate.
    pub(super) fn replace_realm_keys(&self) -> Result<(), MeshError> {
        let authority = self.authority()?;
        if self.notices.authorities().len() > 1 {
            return Err(MeshError::Rotating);
        }
        let number = self.notices.realm_keys().0 + 1;
        self.tell(&authority, &Statement::RealmKeys { number, since: self.clock.unix() }, UnixMillis(0))
    }

    /// Certifies members that have no certificate of this authority yet, as those that are switched off. When they return they prove their
    /// keys, and get it.
    async fn certify_absent(&self, authority: &Authority) {
        let Some(current) = self.checker(slice::from_ref(authority.certificate())) else { return };
        for (id, _) in self.notices.members() {
            // Checking and signing take a while, and this thread carries the node's traffic.
            tokio::task::yield_now().await;
            let outdated = self.notices.chain(&id).filter(|chain| current.check(chain).is_err());
            let key = outdated.and_then(|chain| certificate_key(chain.first()?));
            let (Some(key), Ok(claims)) = (key, self.desk.renewed(id, None)) else { continue };
            if let Err(error) = self.desk.issue(&key, &claims) {
                tracing::warn!(node = %id.short(), %error, "could not certify a node anew: it will need a ticket");
            }
        }
    }

    /// Other nodes that hold the authority's key.
    pub(super) fn holders(&self) -> Vec<NodeId> {
        let own = self.core.transport.local().id;
        self.notices.key_holders().into_iter().filter(|id| *id != own).collect()
    }

    /// Members whose certificate is of a former authority; so many at most.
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

/// Whether a certificate makes its node a holder of the authority's key.
pub(super) fn holds_key(claims: &Claims) -> bool {
    claims.roles.iter().any(|role| role == AUTHORITY_ROLE)
}
