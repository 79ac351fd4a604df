//! Issues certificates to new nodes that present a ticket, and to members that renew. Runs on nodes that hold
//! the authority's key.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use bytes::Bytes;
use macula_proto::{
    Clock, Domain, Ed25519Verifier, Events, Frame, FrameKind, NodeId, PublicKey, UnixMillis, decode, open,
    report, wire,
};
use macula_transport::tasks::spawn_blocking;
use macula_transport::{Applicant, Authority, CertificateDer, Certified, Claims, Issuer, Refusal};

use super::backup::RecoveryPeriod;
use super::copy_guard::RedemptionContext;
use super::files::MeshFiles;
use super::invitation_store::InvitationStore;
use super::invitations::{Enrollee, Invitations};
use super::metrics::MeshMetrics;
use super::site_names::{NAME_CHARS_MAX, WaitingBoard, note_request};
use super::{Refused, holds_key};
use crate::authority::AUTHORITY_ROLE;
use crate::clock_skew::{LatestIssue, is_postdated};
use crate::gossip::{Notice, Statement, TrustStore};
use crate::policy::{certified_scope, is_renamed, site_names, with_site_names};
use crate::realm_keys::{IssuedKeys, KEY_TRANSITION_MS};
use crate::{MeshError, NodeStatus};

/// How far certificates are backdated, to tolerate slow clocks. Capped at the certificate's lifetime.
const BACKDATED: Duration = Duration::from_secs(24 * 3_600);

/// Issues certificates. Cheap to clone.
#[derive(Clone)]
pub(super) struct CertificateIssuer {
    shared: Arc<Shared>,
}

/// Time limits on the certificates that an issuer signs and renews.
#[derive(Clone, Copy)]
pub(super) struct Limits {
    /// Lifetime of issued certificates.
    pub(super) lifetime: Duration,
    /// How long after its expiry a certificate can still be renewed, or `None` for no limit.
    pub(super) grace: Option<Duration>,
}

struct Shared {
    id: NodeId,
    authority: ArcSwapOption<Authority>,
    /// The previous authority, until it is retired.
    former: ArcSwapOption<Authority>,
    invitations: InvitationStore,
    waiting: parking_lot::Mutex<Vec<WaitingBoard>>,
    store: TrustStore,
    clock: Arc<dyn Clock>,
    limits: Limits,
    latest_issue: LatestIssue,
    recovery: Option<RecoveryPeriod>,
    metrics: MeshMetrics,
    events: Events,
}

impl CertificateIssuer {
    pub(super) fn open(
        files: &MeshFiles,
        id: NodeId,
        store: TrustStore,
        clock: Arc<dyn Clock>,
        limits: Limits,
        metrics: MeshMetrics,
        events: Events,
    ) -> Self {
        let invitations = InvitationStore::open(&files.tickets(), files.data_dir());
        let authority = ArcSwapOption::empty();
        let former = ArcSwapOption::empty();
        let recovery = RecoveryPeriod::start(files, clock.now());
        let shared = Shared {
            id,
            authority,
            former,
            invitations,
            waiting: Default::default(),
            store,
            clock,
            limits,
            latest_issue: LatestIssue::open(files.latest_issue()),
            recovery,
            metrics,
            events,
        };
        Self { shared: Arc::new(shared) }
    }

    pub(super) fn authority(&self) -> Option<Arc<Authority>> {
        self.shared.authority.load_full()
    }

    pub(super) fn set_authority(&self, authority: Authority) {
        let id = authority.id();
        let before = self.shared.authority.swap(Some(Arc::new(authority)));
        if let Some(former) = before.filter(|before| before.id() != id) {
            self.shared.former.store(Some(former));
        }
    }

    pub(super) fn forget_former_authority(&self) {
        self.shared.former.store(None);
    }

    pub(super) fn forget_authorities(&self) {
        self.shared.authority.store(None);
        self.forget_former_authority();
    }

    /// Returns the realm keys to deliver with a certificate that has `claims`.
    pub(super) fn realm_keys(&self, claims: &Claims) -> IssuedKeys {
        let (Some(authority), former) = (self.authority(), self.shared.former.load_full()) else {
            return IssuedKeys::default();
        };
        let (number, since) = self.shared.store.realm_keys();
        let is_new = self.shared.clock.unix().0.abs_diff(since.0) < KEY_TRANSITION_MS;
        let before = match &former {
            Some(former) => Some((&**former, number)),
            None => is_new.then(|| (&*authority, number.saturating_sub(1))),
        };
        let sources: Vec<_> = [(&*authority, number)].into_iter().chain(before).collect();
        IssuedKeys::of(claims, &sources)
    }

    pub(super) fn invitations(&self) -> &InvitationStore {
        &self.shared.invitations
    }

    pub(super) fn waiting_boards(&self) -> Vec<WaitingBoard> {
        self.shared.waiting.lock().clone()
    }

    /// Returns the nodes that have the scope `name`, in any case of letters, and are not retired.
    pub(super) fn holders_of(&self, invitations: &Invitations, name: &str) -> Vec<NodeId> {
        let store = &self.shared.store;
        // The store lacks revoked nodes, and those whose request is still in progress.
        let mut holders = invitations.enrolled_as(name);
        holders.retain(|id| !matches!(store.status(id), NodeStatus::Member(_)));
        for (id, claims) in store.members() {
            if certified_scope(&claims.roles).is_some_and(|scope| scope.eq_ignore_ascii_case(name)) {
                holders.push(id);
            }
        }
        holders.retain(|id| !store.is_retired(id));
        holders
    }

    /// Like [`holders_of`](Self::holders_of), with the sites for which `name` is reserved because they have had it.
    pub(super) fn owners_of(&self, invitations: &Invitations, name: &str) -> Vec<NodeId> {
        let mut owners = self.holders_of(invitations, name);
        for (id, claims) in self.shared.store.renamed() {
            if site_names(&claims.roles).any(|it| it.eq_ignore_ascii_case(name)) && !owners.contains(&id) {
                owners.push(id);
            }
        }
        owners
    }

    /// Returns `false` while a restored issuer waits for the sites that its backup lacks.
    pub(super) fn knows_members(&self) -> bool {
        self.shared.recovery.as_ref().is_none_or(RecoveryPeriod::have_members_returned)
    }

    /// Records the date of a node's newest certificate. Blocks on disk I/O.
    pub(super) fn record_issue(&self, id: &NodeId) {
        self.shared.store.issued(id).into_iter().for_each(|date| self.shared.latest_issue.raise(date));
    }

    /// Gives a new or forgotten node of a renamed site all the names of that site.
    fn follow_renaming(&self, mut claims: Claims) -> Claims {
        let Some(scope) = certified_scope(&claims.roles) else { return claims };
        // A board that an operator has named may be about to replace another.
        if is_renamed(&claims.roles) && site_names(&claims.roles).count() > 1 {
            return claims;
        }
        let renamed = self.shared.store.renamed();
        let mut all = renamed.iter().map(|(_, other)| site_names(&other.roles).collect::<Vec<_>>());
        if let Some(names) = all.find(|names| names.len() > 1 && names.contains(&scope)) {
            claims.roles = with_site_names(&claims.roles, &names);
        }
        claims
    }

    /// Returns the latest date of any certificate or ticket that this node has issued.
    pub(super) fn latest_date(&self) -> UnixMillis {
        self.invitations()
            .current()
            .all()
            .iter()
            .map(|it| it.made)
            .fold(self.shared.latest_issue.get(), Ord::max)
    }

    /// Issues a certificate for `key`, dated so that it supersedes any revocation of the node.
    pub(super) fn issue(
        &self,
        key: &PublicKey,
        claims: &Claims,
    ) -> Result<CertificateDer<'static>, MeshError> {
        self.issue_backdated(key, claims, BACKDATED)
    }

    /// Returns how far a renewal is backdated. After a restore, that is as far as possible, so that the renewal
    /// does not supersede a revocation which this node has yet to learn from a member.
    fn renewal_backdating(&self) -> Duration {
        let Shared { recovery, clock, limits, .. } = &*self.shared;
        match recovery {
            Some(recovery) if !recovery.has_ended(clock.now()) => limits.lifetime,
            _ => BACKDATED,
        }
    }

    fn issue_backdated(
        &self,
        key: &PublicKey,
        claims: &Claims,
        backdated: Duration,
    ) -> Result<CertificateDer<'static>, MeshError> {
        let shared = &self.shared;
        let authority = self.authority().ok_or(MeshError::NoKey(Vec::new()))?;
        let id = key.node_id();
        let now = shared.clock.unix();
        // A certificate dated after a postdated revocation would not be valid yet, so lift the revocation
        // instead.
        if shared.store.revoked_until(&id).is_some_and(|until| is_postdated(until, now)) {
            let lifted = Statement::Revoked { node: id, is_lifted: true };
            let announced = shared.store.announce_statement(&authority, now, &lifted);
            announced.map_err(|refused| MeshError::Unsaid(refused.to_string()))?;
        }
        let previous = shared.store.issued(&id).filter(|issued| !is_postdated(*issued, now));
        let later = previous.max(shared.store.revoked_until(&id));
        let (from, until) = backdated_period(now, shared.limits.lifetime, backdated, later);
        let certificate = authority.certify(key, claims, from, until)?;
        // Announce the certificate, so that other nodes have it before the node connects to them.
        let notice = Notice::certificate(std::slice::from_ref(&certificate));
        if let Err(refused) = notice.and_then(|notice| shared.store.announce(&notice)) {
            tracing::debug!(node = %id.short(), %refused, "could not announce a new certificate; its owner will announce it");
        }
        shared.metrics.issued.inc();
        Ok(certificate)
    }

    /// Handles a certificate request.
    async fn certify(&self, applicant: Applicant, request: Frame) -> Result<wire::Certified, Refused> {
        let (key, name) = self.parse_request(&applicant, &request)?;
        self.check_key()?;
        let id = key.node_id();
        let store = &self.shared.store;
        let is_renewal = applicant.certified.is_some() || applicant.key == id;
        let backdated = if is_renewal { self.renewal_backdating() } else { BACKDATED };
        let claims = match applicant.certified {
            Some(certified) if certified.id == id => self.renewal_claims(id, Some(certified))?,
            Some(_) => return Err(Refused::Other("the request is for another node's key".into())),
            // The node's current certificate is from an authority that was replaced while the node was
            // offline.
            None if applicant.key == id => self.renewal_claims(id, None)?,
            None => {
                let context = RedemptionContext::decode(request.payload());
                let name = self.invitations().current().decisions.name_for(id).unwrap_or(&name).to_owned();
                let redeemed = self.redeem(applicant.key, id, name.clone(), context).await;
                let at = self.shared.clock.unix();
                let address = applicant.from.ip().to_canonical();
                let can_be_renamed = RedemptionContext::follows_name(request.payload());
                let board = WaitingBoard { id, name, address, at, is_name_taken: false, can_be_renamed };
                note_request(&mut self.shared.waiting.lock(), board, redeemed.as_ref().err());
                redeemed?
            }
        };
        let claims = self.follow_renaming(claims);
        let previous = store.issued(&id);
        let chain = self.issue_backdated(&key, &claims, backdated);
        let chain = chain.map_err(|error| Refused::Other(error.to_string()))?;
        if let Some(date) = previous.max(store.issued(&id)) {
            let shared = self.shared.clone();
            let raised = spawn_blocking(move || shared.latest_issue.raise(date)).await;
            raised.map_err(|error| Refused::Other(error.to_string()))?;
        }
        report!(
            self.shared.events,
            Info,
            "node_certified",
            "issued a certificate to a node",
            node = id,
            name = name,
            from = applicant.from,
            roles = claims.roles.join(",")
        );
        let authority_key = match self.authority() {
            Some(authority) if holds_key(&claims) => authority.secret().to_pkcs8().into(),
            _ => Bytes::new(),
        };
        let realm_keys = self.realm_keys(&claims);
        Ok(wire::Certified {
            chain: vec![Bytes::copy_from_slice(&chain)],
            authorities: store.authorities().iter().map(|der| Bytes::copy_from_slice(der)).collect(),
            is_closed: store.is_closed(),
            authority_key,
            realm_keys: realm_keys.to_wire(),
            key_number: realm_keys.number,
            ..Default::default()
        })
    }

    /// Fails if this issuer's key belongs to a retired or compromised authority. The failure is temporary,
    /// because the issuer receives the new key shortly after a rotation.
    fn check_key(&self) -> Result<(), Refused> {
        let is_distrusted =
            self.authority().is_some_and(|authority| self.shared.store.is_distrusted(&authority.id()));
        if is_distrusted { Err(Refused::KeyPending) } else { Ok(()) }
    }

    /// Returns the renewal cutoff: certificates that expired before this time cannot be renewed.
    fn renewable_since(&self) -> UnixMillis {
        let grace = self
            .shared
            .limits
            .grace
            .map_or(u64::MAX, |grace| u64::try_from(grace.as_millis()).unwrap_or(u64::MAX));
        UnixMillis(self.shared.clock.unix().0.saturating_sub(grace))
    }

    /// Returns the claims of the ticket with which node `id` enrolled at this issuer.
    ///
    /// This is a fallback for a node that enrolled just before the former authority was retired, whose
    /// certificate no other node has recorded. The authority role is removed, because the former key may have
    /// leaked.
    fn admitted_claims(&self, id: &NodeId) -> Option<Claims> {
        let since = UnixMillis(
            self.renewable_since().0.saturating_sub(self.shared.limits.lifetime.as_secs() * 1_000),
        );
        let mut claims = self.invitations().current().claims_of(id, since)?;
        claims.roles.retain(|role| role != AUTHORITY_ROLE);
        Some(claims)
    }

    /// Returns the claims for a member's next certificate.
    ///
    /// The claims come from the member's newest known certificate, which may not be the one it presents, so
    /// that an old certificate cannot restore roles or realms that were removed.
    pub(super) fn renewal_claims(&self, id: NodeId, presented: Option<Certified>) -> Result<Claims, Refused> {
        let store = &self.shared.store;
        let now = self.shared.clock.unix();
        if store.status(&id) == NodeStatus::Revoked {
            return Err(Refused::Revoked);
        }
        // The presented certificate could have been forged with a compromised key.
        let presented = presented.filter(|_| store.compromised_since().is_none());
        let rank = |certified: &Certified| (!is_postdated(certified.issued, now), certified.issued);
        let last = presented.into_iter().chain(store.renewable(&id)).max_by_key(rank);
        let Some(last) = last else {
            let unknown = "the authority was replaced and has no record of this node: a ticket is needed";
            return self.admitted_claims(&id).ok_or_else(|| Refused::Other(unknown.into()));
        };
        if last.expires < self.renewable_since() {
            return Err(Refused::Other(
                "the certificate expired longer ago than the issuer's `security.renewal_grace` allows: a new ticket is needed".into(),
            ));
        }
        Ok(last.claims)
    }

    /// Verifies a request, and returns the key to certify and the node's self-reported name.
    fn parse_request(&self, applicant: &Applicant, request: &Frame) -> Result<(PublicKey, String), Refused> {
        let malformed = || Refused::Other("not a certificate request for this node".into());
        if request.kind() != FrameKind::CERTIFY {
            return Err(malformed());
        }
        let asked: wire::Certify = request.header().map_err(|_| malformed())?;
        let signed = asked.signed.as_ref();
        let (_, body) = open(&Ed25519Verifier, Domain::CERTIFY, signed).map_err(|_| malformed())?;
        let body: wire::CertifyBody = decode(body).map_err(|_| malformed())?;
        let key =
            signed.and_then(|signed| PublicKey::from_bytes(&signed.public_key).ok()).ok_or_else(malformed)?;
        // Check the issuer id and connection binding, so that another issuer cannot replay a request that it
        // received.
        if body.issuer != self.shared.id.as_bytes()[..] || body.binding != applicant.binding[..] {
            return Err(malformed());
        }
        let name = body.name.chars().filter(|c| !c.is_control()).take(NAME_CHARS_MAX).collect();
        Ok((key, name))
    }

    /// Redeems a ticket. The use is persisted before the response is sent.
    async fn redeem(
        &self,
        ticket: NodeId,
        node: NodeId,
        name: String,
        context: Option<RedemptionContext>,
    ) -> Result<Claims, Refused> {
        let issuer = self.clone();
        let now = self.shared.clock.unix();
        let revoked_until = self.shared.store.revoked_until(&node);
        let is_revoked = self.shared.store.status(&node) == NodeStatus::Revoked;
        let claims = self.shared.store.renewable(&node).filter(|_| !is_revoked).map(|newest| newest.claims);
        let knows_members = self.knows_members();
        let redeemed = spawn_blocking(move || {
            issuer.invitations().change(|all| {
                let namesakes = knows_members.then(|| issuer.owners_of(all, &name));
                let enrollee = Enrollee { node, name, revoked_until, is_revoked, claims, context, namesakes };
                all.redeem(now, &ticket, enrollee)
            })
        });
        let unsaved = |cause: String| {
            Refused::Other(format!("the issuer cannot record the use of the ticket: {cause}"))
        };
        match redeemed.await {
            Ok(Ok(claims)) => claims,
            Ok(Err(error)) => Err(unsaved(error.to_string())),
            Err(error) => Err(unsaved(error.to_string())),
        }
    }
}

/// Returns the start and end dates of a new certificate. The start is after `later`, if given.
pub(super) fn validity_period(
    now: UnixMillis,
    lifetime: Duration,
    later: Option<UnixMillis>,
) -> (UnixMillis, UnixMillis) {
    backdated_period(now, lifetime, BACKDATED, later)
}

fn backdated_period(
    now: UnixMillis,
    lifetime: Duration,
    backdated: Duration,
    later: Option<UnixMillis>,
) -> (UnixMillis, UnixMillis) {
    let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    let usual = now.0.saturating_sub(millis(lifetime.min(backdated)));
    // Certificate dates have a resolution of one second.
    let from = later.map_or(usual, |later| usual.max(later.0.saturating_add(1_000)));
    (UnixMillis(from), UnixMillis(now.0.saturating_add(millis(lifetime)).max(from + 1_000)))
}

impl Issuer for CertificateIssuer {
    fn authorities(&self) -> Vec<CertificateDer<'static>> {
        self.shared.store.authorities()
    }

    fn admits(&self, key: NodeId) -> Result<(), Refusal> {
        match self.shared.store.status(&key) {
            NodeStatus::Member(_) => return Ok(()),
            NodeStatus::Revoked => {
                self.shared.metrics.refused.inc();
                return Err(Refusal::Revoked);
            }
            NodeStatus::Open | NodeStatus::Unknown => {}
        }
        if self.admitted_claims(&key).is_some() {
            return Ok(());
        }
        let admitted = self.invitations().current().admits(self.shared.clock.unix(), &key);
        admitted.map_err(|refused| {
            self.shared.metrics.refused.inc();
            refused.in_handshake()
        })
    }

    fn answer(&self, applicant: Applicant, request: Frame) -> Pin<Box<dyn Future<Output = Frame> + Send>> {
        let issuer = self.clone();
        Box::pin(async move {
            let from = applicant.from;
            let answer = issuer.certify(applicant, request).await.unwrap_or_else(|refused| {
                report!(
                    issuer.shared.events,
                    Warn,
                    "node_not_certified",
                    "refused to issue a certificate",
                    from = from,
                    refused = refused
                );
                issuer.shared.metrics.refused.inc();
                refused.to_wire()
            });
            Frame::new(FrameKind::CERTIFIED, &answer, Bytes::new())
                .expect("a few certificates fit in a frame")
        })
    }
}

#[cfg(test)]
mod tests {
    use macula_proto::{SecretKey, Signer as _, SystemClock};
    use macula_transport::{ChainChecker, Trust};
    use tempfile::TempDir;

    use super::*;
    use crate::certificates::invitations::Invitation;
    use crate::gossip::{TrustAnchors, fingerprint};

    fn issuer_of(authority: &Authority) -> (CertificateIssuer, ChainChecker, TempDir) {
        issuer_with_grace(authority, None)
    }

    fn issuer_with_grace(
        authority: &Authority,
        grace: Option<Duration>,
    ) -> (CertificateIssuer, ChainChecker, TempDir) {
        let dir = tempfile::tempdir().unwrap();
        let trust = Trust::Authority { roots: vec![authority.certificate().clone()], crls: Vec::new() };
        let clock: Arc<dyn Clock> = Arc::new(SystemClock::default());
        let store = TrustStore::new(TrustAnchors::of(trust.clone()), clock.clone(), None).unwrap();
        let files = MeshFiles::of(dir.path());
        let hour = Duration::from_secs(3_600);
        std::fs::create_dir(files.directory()).unwrap();
        let issuer = CertificateIssuer::open(
            &files,
            authority.id(),
            store,
            clock,
            Limits { lifetime: hour, grace },
            MeshMetrics::default(),
            Events::default(),
        );
        issuer.set_authority(authority.clone());
        (issuer, ChainChecker::new(&trust).unwrap(), dir)
    }

    fn announce(issuer: &CertificateIssuer, by: &Authority, at: u64, statement: &Statement) {
        let notice = Notice::statement(by.secret(), UnixMillis(at), statement).unwrap();
        issuer.shared.store.announce(&notice).unwrap();
    }

    fn roles(roles: &[&str]) -> Claims {
        Claims { roles: roles.iter().map(|role| (*role).into()).collect(), ..Claims::default() }
    }

    #[test]
    fn old_certificate_does_not_restore_roles() {
        let (issuer, checker, _dir) = issuer_of(&Authority::generate("home"));
        let key = SecretKey::from_seed([7; 32]).public_key();
        let certified = ["admin", "guest"]
            .map(|role| checker.check(&[issuer.issue(&key, &roles(&[role])).unwrap()]).unwrap());
        for presented in certified {
            assert_eq!(issuer.renewal_claims(presented.id, Some(presented)).unwrap().roles, ["guest"]);
        }
    }

    #[test]
    fn renewal_after_a_restore_does_not_supersede_an_unknown_revocation() {
        const DAY: u64 = 24 * 3_600 * 1_000;
        let authority = Authority::generate("home");
        let (first, _, dir) = issuer_of(&authority);
        let Shared { id, store, clock, .. } = &*first.shared;
        let files = MeshFiles::of(dir.path());
        files.save_authority(&authority).unwrap();
        files.mark_restored().unwrap();
        let limits = Limits { lifetime: Duration::from_millis(30 * DAY), grace: None };
        let (metrics, events) = (MeshMetrics::default(), Events::default());
        let issuer =
            CertificateIssuer::open(&files, *id, store.clone(), clock.clone(), limits, metrics, events);
        issuer.set_authority(authority.clone());

        let key = SecretKey::from_seed([7; 32]).public_key();
        issuer.issue_backdated(&key, &roles(&[]), issuer.renewal_backdating()).unwrap();
        let node = key.node_id();
        announce(
            &issuer,
            &authority,
            clock.unix().0 - 5 * DAY,
            &Statement::Revoked { node, is_lifted: false },
        );
        assert_eq!(store.status(&node), NodeStatus::Revoked);
    }

    #[test]
    fn forged_certificate_gains_no_claims() {
        let old = Authority::generate("home");
        let new = Authority::generate("home");
        let (issuer, checker, _dir) = issuer_of(&old);
        let [known, unknown] = [7, 8].map(|seed| SecretKey::from_seed([seed; 32]).public_key());
        issuer.issue(&known, &roles(&["sensor", AUTHORITY_ROLE])).unwrap();
        let now = issuer.shared.clock.unix();
        let announce_after =
            |by: &Authority, after, statement: &Statement| announce(&issuer, by, now.0 + after, statement);
        announce_after(&old, 0, &Statement::Authority(new.certificate().clone()));
        announce_after(&new, 1, &Statement::Compromised(fingerprint(old.certificate())));
        for (key, expected) in [(&known, Some("sensor")), (&unknown, None)] {
            let from = UnixMillis(now.0 - 1_000);
            let until = UnixMillis(now.0 + 60_000);
            let forged = old.certify(key, &roles(&["admin", AUTHORITY_ROLE]), from, until).unwrap();
            let renewed = issuer.renewal_claims(key.node_id(), Some(checker.check(&[forged]).unwrap()));
            assert_eq!(renewed.ok().map(|claims| claims.roles.join(" ")).as_deref(), expected);
        }
    }

    #[test]
    fn node_admitted_just_before_rotation_renews_by_ticket_record() {
        let old = Authority::generate("home");
        let new = Authority::generate("home");
        let (issuer, _, _dir) = issuer_of(&old);
        let now = issuer.shared.clock.unix();
        let key = SecretKey::from_seed([7; 32]).public_key();
        let ticket = NodeId::from_bytes([1; 32]);
        let node = key.node_id();
        let invitation = Invitation {
            id: ticket,
            claims: roles(&["sensor", AUTHORITY_ROLE]),
            made: now,
            expires: UnixMillis(now.0 + 60_000),
            uses_max: 1,
            used: Vec::new(),
            is_withdrawn: false,
            fleet: None,
            supersedes: Vec::new(),
        };
        let enrollee = Enrollee {
            namesakes: None,
            node,
            name: "late".into(),
            revoked_until: None,
            is_revoked: false,
            claims: None,
            context: None,
        };
        let admitted_claims = issuer
            .invitations()
            .change(|all| all.add(now, invitation) && all.redeem(now, &ticket, enrollee).is_ok());
        assert!(admitted_claims.unwrap());
        issuer.issue(&key, &roles(&["sensor"])).unwrap();
        let announce_after =
            |by: &Authority, after, statement: &Statement| announce(&issuer, by, now.0 + after, statement);
        announce_after(&old, 0, &Statement::Authority(new.certificate().clone()));
        assert_eq!(issuer.check_key(), Ok(()), "the old authority is still trusted");
        announce_after(&new, 1, &Statement::Retired(fingerprint(old.certificate())));
        assert_eq!(issuer.check_key(), Err(Refused::KeyPending), "the old authority is retired");
        issuer.set_authority(new);
        assert_eq!(issuer.check_key(), Ok(()));
        assert!(issuer.admits(node).is_ok() && issuer.admits(NodeId::from_bytes([8; 32])).is_err());
        assert_eq!(issuer.renewal_claims(node, None).unwrap().roles, ["sensor"]);
    }

    #[test]
    fn expired_certificate_is_renewed_unless_revoked_or_past_grace() {
        let authority = Authority::generate("home");
        let key = SecretKey::from_seed([7; 32]).public_key();
        let ancient = authority.certify(&key, &roles(&["sensor"]), UnixMillis(0), UnixMillis(1_000)).unwrap();
        let renew = |issuer: &CertificateIssuer, checker: &ChainChecker| {
            issuer.renewal_claims(key.node_id(), checker.check(std::slice::from_ref(&ancient)).ok())
        };
        let (issuer, checker, _dir) = issuer_of(&authority);
        assert_eq!(renew(&issuer, &checker), Ok(roles(&["sensor"])));
        announce(&issuer, &authority, 1, &Statement::Revoked { node: key.node_id(), is_lifted: false });
        assert_eq!(renew(&issuer, &checker), Err(Refused::Revoked));
        let (issuer, checker, _dir) = issuer_with_grace(&authority, Some(Duration::from_secs(3_600)));
        assert!(renew(&issuer, &checker).unwrap_err().to_string().contains("security.renewal_grace"));
    }

    #[test]
    fn certificates_are_backdated_but_start_after_the_previous_one() {
        const DAY: u64 = 24 * 3_600 * 1_000;
        let now = UnixMillis(100 * DAY);
        let month = Duration::from_secs(30 * 24 * 3_600);
        assert_eq!(validity_period(now, month, None), (UnixMillis(99 * DAY), UnixMillis(130 * DAY)));
        assert_eq!(validity_period(now, month, Some(UnixMillis(3 * DAY))).0, UnixMillis(99 * DAY));
        assert_eq!(validity_period(now, month, Some(now)).0, UnixMillis(100 * DAY + 1_000));
        let short = validity_period(now, Duration::from_secs(10), None);
        assert_eq!(short, (UnixMillis(now.0 - 10_000), UnixMillis(now.0 + 10_000)));
    }
}
