//! The table of notices: each node's newest certificate, and the authorities' statements.
//!
//! Tables that receive the same notices converge, regardless of order and duplicates. The exception is that a
//! notice is rejected if it arrives after its signer was retired or declared compromised. Nothing is dropped
//! because of its age, since the clock may be wrong.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;

use macula_proto::{NodeId, UnixMillis};
use macula_transport::{
    CertificateDer, Certified, ChainChecker, Claims, Refusal, Trust, TrustError, certificate_key,
};

use super::NoticeError;
use super::authorities::Authorities;
use super::notice::{Content, Notice, NoticeHash};
use super::rejection_cache::RejectionCache;
use super::segments::{SegmentChange, Segments};
use super::statement::{Fingerprint, SignedStatement, Statement, Subject};
use super::urgency::Urgency;
use crate::NodeStatus;
use crate::authority::AUTHORITY_ROLE;
use crate::clock_skew::is_postdated;
use crate::policy::{Policy, certified_scope, is_renamed};

/// Number of changes that a returning peer can have missed without having to compare all hashes.
const HISTORY_MAX: usize = 1_024;

/// Maximum number of certificates. At the limit, the certificate that expires first is evicted.
const CERTIFICATES_MAX: usize = 16_384;

/// Maximum number of statements; further ones are rejected. Statements, including revocations, never expire.
const STATEMENTS_MAX: usize = 16_384;

/// The start of the year 4096. Statements with later dates are ignored when choosing the date of a
/// retirement, so that an attacker with a stolen key cannot exhaust the range of dates.
const DATE_MAX: UnixMillis = UnixMillis(67_090_118_400_000);

/// The initial trust configuration of a node, before any gossip is applied.
#[derive(Clone, Debug, Default)]
pub struct TrustAnchors {
    /// The root authorities, or [`Trust::Open`] if there are none.
    pub trust: Trust,
    /// Whether only certified nodes are admitted.
    pub is_closed: bool,
}

impl TrustAnchors {
    /// Creates anchors from `trust`. The mesh counts as closed if `trust` has authorities.
    pub fn of(trust: Trust) -> Self {
        Self { is_closed: matches!(trust, Trust::Authority { .. }), trust }
    }
}

/// The rules for admitting nodes.
#[derive(Clone, Debug)]
pub struct AdmissionRules {
    /// The authorities that a peer's certificate must chain to, or [`Trust::Open`] if the mesh is open.
    pub trust: Trust,
    /// Revocation date of each revoked node. The node's certificates issued up to that date are invalid.
    pub revoked: HashMap<NodeId, UnixMillis>,
    /// Revoked nodes that have no newer certificate.
    pub barred: BTreeSet<NodeId>,
}

/// A table of notices. Performs no I/O.
#[derive(Debug)]
pub(crate) struct Table {
    anchors: TrustAnchors,
    authorities: Authorities,
    /// Verifies chains against all trusted authorities. `None` if there are none.
    checker: Option<ChainChecker>,
    /// Verifies chains against the uncompromised authorities. `None` if none is compromised.
    active: Option<ChainChecker>,
    notices: BTreeMap<NoticeHash, Notice>,
    /// All hashes, combined with XOR.
    sum: u64,
    /// The latest additions and removals, each with the sum that preceded it.
    history: VecDeque<(u64, NoticeHash)>,
    certificates: BTreeMap<NodeId, StoredCertificate>,
    /// Each authority's latest statement on each subject.
    statements: BTreeMap<(Subject, NodeId), StoredStatement>,
    /// Revocation dates, derived from the statements.
    revoked: BTreeMap<NodeId, UnixMillis>,
    is_closed: bool,
    /// Whether an authority closed the mesh, in which case all members gossip their certificates.
    is_closed_by_authority: bool,
    /// Nodes whose certificate is on a revocation list.
    listed: BTreeSet<NodeId>,
    rejected: RejectionCache,
    changes: Changes,
    /// The most urgent change since the last call of `take_gossip_urgency`.
    urgency: Option<Urgency>,
    /// The notices since the last call of `take_additions`, or `None` before the first call and after an urgent change.
    additions: Option<Vec<Notice>>,
    pub(super) segments: Segments,
}

/// Change counters of a [`TrustStore`](super::TrustStore).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Changes {
    /// Changes to the set of notices.
    pub notices: u64,
    /// Changes to any node's status.
    pub statuses: u64,
    /// Changes to the admission rules.
    pub rules: u64,
    /// Changes to the trusted authorities, after which previously rejected notices may be valid.
    pub authorities: u64,
}

#[derive(Debug)]
struct StoredCertificate {
    hash: NoticeHash,
    claims: Arc<Claims>,
    issued: UnixMillis,
    expires: UnixMillis,
}

#[derive(Debug)]
struct StoredStatement {
    hash: NoticeHash,
    signed: SignedStatement,
}

impl StoredCertificate {
    /// Returns the key by which a node's certificates are ordered. The greatest wins.
    const fn rank(&self, now: UnixMillis) -> (bool, UnixMillis, UnixMillis, NoticeHash) {
        (!is_postdated(self.issued, now), self.issued, self.expires, self.hash)
    }
}

impl Table {
    pub(crate) fn new(anchors: TrustAnchors) -> Result<Self, TrustError> {
        let mut table = Self {
            is_closed: anchors.is_closed,
            is_closed_by_authority: false,
            anchors,
            authorities: Authorities::default(),
            checker: None,
            active: None,
            notices: BTreeMap::new(),
            sum: 0,
            history: VecDeque::new(),
            certificates: BTreeMap::new(),
            statements: BTreeMap::new(),
            revoked: BTreeMap::new(),
            listed: BTreeSet::new(),
            rejected: RejectionCache::default(),
            changes: Changes::default(),
            urgency: None,
            additions: None,
            segments: Segments::default(),
        };
        table.authorities = Authorities::new(table.roots(), []);
        table.checker = table.new_checker(table.authorities.trusted())?;
        Ok(table)
    }

    /// Replaces the trust anchors and verifies all notices again.
    pub(crate) fn set_anchors(&mut self, now: UnixMillis, anchors: TrustAnchors) -> Result<(), TrustError> {
        let fresh = Self::new(anchors)?;
        let old = std::mem::replace(self, fresh);
        let Changes { notices, statuses, rules, authorities } = old.changes;
        self.changes = Changes {
            notices: notices + 1,
            statuses: statuses + 1,
            rules: rules + 1,
            authorities: authorities + 1,
        };
        self.urgency = Some(Urgency::Urgent);
        self.segments.clone_from(&old.segments);
        for notice in old.in_order() {
            // Notices that are no longer trusted are dropped.
            let _ = self.accept(now, notice);
        }
        Ok(())
    }

    /// Inserts a notice and returns whether it was new. Known and previously rejected notices are not
    /// verified again.
    pub(crate) fn accept(&mut self, now: UnixMillis, notice: &Notice) -> Result<bool, NoticeError> {
        if self.has_no_authority() {
            return Err(NoticeError::UnknownAuthority);
        }
        let hash = notice.hash();
        if self.notices.contains_key(&hash) || self.rejected.contains(&hash) {
            return Ok(false);
        }
        let taken = match notice.content()? {
            Content::Chain(chain) => self.accept_chain(now, notice, &chain),
            Content::Statement(signed) => {
                SignedStatement::open(&signed).and_then(|signed| self.accept_statement(notice, signed))
            }
        };
        if taken.is_err() {
            self.rejected.add(hash);
        }
        taken
    }

    pub(crate) fn status(&self, id: &NodeId) -> NodeStatus {
        let revoked = self.revoked.get(id);
        if let Some(known) = self.certificates.get(id)
            && revoked.is_none_or(|at| known.issued > *at)
        {
            NodeStatus::Member(known.claims.clone())
        } else if revoked.is_some() || self.listed.contains(id) {
            NodeStatus::Revoked
        } else if self.is_closed_by_authority {
            NodeStatus::Unknown
        } else {
            NodeStatus::Open
        }
    }

    /// Returns whether a node's certificate is known or not required. It is required only after an authority
    /// has closed the mesh, because certificates are not gossiped by nodes of the first release, or in meshes
    /// whose authority makes no statements.
    pub(crate) fn vouches_for(&self, id: &NodeId) -> bool {
        !self.is_closed_by_authority || self.certificates.contains_key(id)
    }

    /// Returns whether a node is revoked by a retirement, or by a revocation list, whose issuer makes no statements.
    pub(crate) fn is_retired(&self, id: &NodeId) -> bool {
        let is_retirement = || self.latest_statement(Subject::Node(*id)).is_some_and(|it| it.is_node_retired);
        self.status(id) == NodeStatus::Revoked && (self.listed.contains(id) || is_retirement())
    }

    pub(crate) fn enrolled(&self) -> Vec<NodeId> {
        self.certificates.keys().filter(|id| !self.is_retired(id)).copied().collect()
    }

    pub(crate) fn revoked_until(&self, id: &NodeId) -> Option<UnixMillis> {
        self.revoked.get(id).copied()
    }

    pub(crate) fn certified(&self, chain: &[CertificateDer<'_>]) -> Option<Certified> {
        let certified = self.checker.as_ref()?.check(chain).ok()?;
        let is_revoked = self.revoked.get(&certified.id).is_some_and(|until| certified.issued <= *until);
        (!certified.is_expired && !is_revoked).then_some(certified)
    }

    pub(crate) fn issued(&self, id: &NodeId) -> Option<UnixMillis> {
        self.certificates.get(id).map(|known| known.issued)
    }

    pub(crate) fn expires(&self, id: &NodeId) -> Option<UnixMillis> {
        self.certificates.get(id).map(|known| known.expires)
    }

    pub(crate) fn members(&self) -> Vec<(NodeId, Arc<Claims>)> {
        let claims = |id: &NodeId| match self.status(id) {
            NodeStatus::Member(claims) => Some((*id, claims)),
            _ => None,
        };
        self.certificates.keys().filter_map(claims).collect()
    }

    pub(crate) fn chain(&self, id: &NodeId) -> Option<Vec<CertificateDer<'static>>> {
        let notice = self.notices.get(&self.certificates.get(id)?.hash)?;
        match notice.content() {
            Ok(Content::Chain(chain)) => Some(chain),
            _ => None,
        }
    }

    /// Returns a node's newest certificate for renewal. A certificate from a compromised authority may be
    /// forged, so the authority role is removed from its claims.
    pub(crate) fn renewable(&self, id: &NodeId) -> Option<Certified> {
        let chain = self.chain(id)?;
        let mut certified = self.checker.as_ref()?.check(&chain).ok()?;
        if !self.is_active(&chain) {
            certified.claims.roles.retain(|role| role != AUTHORITY_ROLE);
        }
        Some(certified)
    }

    pub(crate) fn realm_keys(&self) -> (u64, UnixMillis) {
        match self.latest_statement(Subject::RealmKeys).map(|signed| &signed.statement) {
            Some(Statement::RealmKeys { number, since }) => (*number, *since),
            _ => (0, UnixMillis(0)),
        }
    }

    pub(crate) fn is_distrusted(&self, key: &NodeId) -> bool {
        self.authorities.is_distrusted(key)
    }

    pub(crate) fn compromised_since(&self) -> Option<UnixMillis> {
        self.authorities.compromised_since()
    }

    /// Returns the date to give a new statement so that it takes effect despite clock skew between issuers.
    /// The date is at least `now`, after the latest statement on the same subject, and after the signer was
    /// endorsed.
    pub(crate) fn date(&self, now: UnixMillis, by: &NodeId, statement: &Statement) -> UnixMillis {
        let last = match statement {
            // Retiring or compromising an authority invalidates its statements with later dates. Choose a
            // date after all valid statements, including those signed while a clock was ahead.
            Statement::Retired(_) | Statement::Compromised(_) => {
                let all = self.statements.values().map(|stored| &stored.signed);
                all.filter(|signed| signed.at < DATE_MAX && self.authorities.trusts(signed))
                    .map(|signed| signed.at)
                    .max()
            }
            _ => self.latest_statement(statement.subject()).map(|signed| signed.at),
        };
        let before = last.max(self.authorities.since(by));
        before.map_or(now, |before| now.max(UnixMillis(before.0.saturating_add(1))))
    }

    pub(crate) const fn has_no_authority(&self) -> bool {
        self.checker.is_none()
    }

    pub(crate) const fn is_closed(&self) -> bool {
        self.is_closed
    }

    pub(crate) const fn is_closed_by_authority(&self) -> bool {
        self.is_closed_by_authority
    }

    pub(crate) fn authorities(&self) -> Vec<CertificateDer<'static>> {
        self.authorities.trusted()
    }

    pub(crate) fn has_had(&self, authority: &Fingerprint) -> bool {
        self.authorities.contains_certificate(authority)
    }

    pub(crate) fn rules(&self) -> AdmissionRules {
        let trust = if self.is_closed { self.trust_in(self.authorities.trusted()) } else { Trust::Open };
        let is_barred = |id: &&NodeId| self.status(id) == NodeStatus::Revoked;
        let barred = self.revoked.keys().chain(&self.listed).filter(is_barred).copied().collect();
        AdmissionRules { trust, revoked: self.revoked.iter().map(|(id, at)| (*id, *at)).collect(), barred }
    }

    pub(crate) const fn changes(&self) -> Changes {
        self.changes
    }

    pub(crate) const fn take_gossip_urgency(&mut self) -> Option<Urgency> {
        self.urgency.take()
    }

    /// Returns the notices that are new since the last call, or `None` if any change may have taken a right away.
    pub(crate) const fn take_additions(&mut self) -> Option<Vec<Notice>> {
        self.additions.replace(Vec::new())
    }

    /// Returns whether a node's certificate has a scope, and not the authority's role.
    pub(crate) fn is_site(&self, id: &NodeId) -> bool {
        let NodeStatus::Member(claims) = self.status(id) else { return false };
        certified_scope(&claims.roles).is_some() && !claims.roles.iter().any(|role| role == AUTHORITY_ROLE)
    }

    pub(super) fn scope_of(&self, id: &NodeId) -> Option<&str> {
        certified_scope(&self.certificates.get(id)?.claims.roles)
    }

    pub(super) fn claims_of(&self, id: &NodeId) -> Option<Arc<Claims>> {
        Some(self.certificates.get(id)?.claims.clone())
    }

    pub(super) fn renamed(&self) -> Vec<(NodeId, Arc<Claims>)> {
        let renamed =
            self.certificates.iter().filter(|(id, it)| is_renamed(&it.claims.roles) && !self.is_retired(id));
        renamed.map(|(id, it)| (*id, it.claims.clone())).collect()
    }

    pub(super) fn segment_of(&self, id: &NodeId) -> Option<&str> {
        self.segments.of(id, &self.certificates.get(id)?.claims)
    }

    pub(super) fn local_segment(&self) -> Option<&str> {
        self.segment_of(self.segments.local.as_ref()?)
    }

    pub(super) fn expected_segment(&self) -> Option<&str> {
        self.certified_segment().filter(|_| !self.segments.ignores_deployment)
    }

    /// Returns the segment that other nodes assume for this one until they have its member entry.
    pub(super) fn certified_segment(&self) -> Option<&str> {
        let local = self.segments.local.as_ref()?;
        self.segments.candidate(local, &self.certificates.get(local)?.claims)
    }

    pub(super) fn is_hidden_from(&self, id: &NodeId, peer: &NodeId) -> bool {
        self.segment_of(peer).is_some_and(|own| self.segment_of(id).is_some_and(|other| own != other))
    }

    /// Returns the certificates that are hidden from this node or from `peer`, which their synchronization leaves out.
    pub(super) fn hidden_between(&self, peer: &NodeId) -> BTreeSet<NoticeHash> {
        let mut hidden = BTreeSet::new();
        for own in [self.local_segment(), self.segment_of(peer)].into_iter().flatten() {
            for (id, known) in &self.certificates {
                if self.segments.of(id, &known.claims).is_some_and(|other| other != own) {
                    hidden.insert(known.hash);
                }
            }
        }
        hidden
    }

    pub(super) fn preview_policy(&self, policy: Option<&Policy>, sender: &NodeId) -> SegmentChange {
        if self.expected_segment().is_none() {
            return SegmentChange::None;
        }
        let mut next = self.segments.clone();
        next.set_policy(policy);
        let is_limited =
            |id: &NodeId| self.certificates.get(id).and_then(|it| next.of(id, &it.claims)).is_some();
        match self.segments.local.as_ref().is_some_and(is_limited) {
            true if !next.exempts_more_than(&self.segments) => SegmentChange::None,
            false if is_limited(sender) => SegmentChange::BeyondSender,
            _ => SegmentChange::Reveals,
        }
    }

    pub(super) fn set_policy(&mut self, policy: Option<&Policy>) {
        let before = self.segments.clone();
        self.segments.set_policy(policy);
        let is_revealed = |(id, known): (&NodeId, &StoredCertificate)| {
            before.of(id, &known.claims).is_some() && self.segments.of(id, &known.claims).is_none()
        };
        self.segments.generation += u64::from(self.certificates.iter().any(is_revealed));
    }

    pub(super) fn set_exempt(&mut self, id: NodeId, is_exempt: bool) {
        self.segments.generation += u64::from(is_exempt && self.segment_of(&id).is_some());
        self.segments.set_exempt(id, is_exempt);
    }

    /// Returns the XOR of all notice hashes, which is the same for equal tables.
    pub(crate) const fn sum(&self) -> u64 {
        self.sum
    }

    /// Returns the notices added since the table's checksum was `sum`. The result is empty if `sum` is no longer in the
    /// history.
    pub(crate) fn added_since(&self, sum: u64) -> Vec<Notice> {
        let later = self.history.iter().skip_while(|(before, _)| *before != sum);
        let hashes: BTreeSet<NoticeHash> = later.map(|(_, hash)| *hash).collect();
        self.in_order().filter(|notice| hashes.contains(&notice.hash())).cloned().collect()
    }

    pub(crate) fn hashes(&self) -> Vec<NoticeHash> {
        self.notices.keys().copied().collect()
    }

    pub(crate) fn len(&self) -> usize {
        self.notices.len()
    }

    /// Returns the hashes in `theirs` that are neither stored nor known to be rejected.
    pub(crate) fn lacks(&self, theirs: &BTreeSet<NoticeHash>) -> Vec<NoticeHash> {
        let is_new = |hash: &&NoticeHash| !self.notices.contains_key(hash) && !self.rejected.contains(hash);
        theirs.iter().filter(is_new).copied().collect()
    }

    /// Returns all notices in an order that lets another table accept them in one pass: endorsements,
    /// revocations and realm key numbers, certificates, the closing of the mesh (which needs the members to
    /// be known), and finally retirements and compromises.
    pub(crate) fn in_order(&self) -> impl Iterator<Item = &Notice> {
        let mut statements: Vec<&StoredStatement> = self.statements.values().collect();
        let place = |stored: &StoredStatement| match stored.signed.statement {
            Statement::Authority(_) => 0,
            Statement::Revoked { .. } | Statement::RealmKeys { .. } => 1,
            Statement::Closed { .. } => 2,
            Statement::Compromised(_) | Statement::Retired(_) => 3,
        };
        macula_proto::sort::by_key(&mut statements, |stored| (place(stored), stored.signed.at));
        let closing = statements.partition_point(|stored| place(stored) < 2);
        let (first, last) = statements.split_at(closing);
        let hash = |stored: &&StoredStatement| stored.hash;
        let certificates = self.certificates.values().map(|known| known.hash);
        let hashes = first.iter().map(hash).chain(certificates).chain(last.iter().map(hash));
        let hashes: Vec<NoticeHash> = hashes.collect();
        hashes.into_iter().filter_map(|hash| self.notices.get(&hash))
    }

    /// Returns the shortest prefix of `chain` that verifies. Nodes may present more, such as the authority's
    /// own certificate.
    pub(crate) fn minimal_chain(&self, chain: &[CertificateDer<'static>]) -> Vec<CertificateDer<'static>> {
        let suffices =
            |length: &usize| self.checker.as_ref().is_some_and(|it| it.check(&chain[..*length]).is_ok());
        let length = (1..chain.len()).find(suffices).unwrap_or(chain.len());
        chain[..length].to_vec()
    }

    fn accept_chain(
        &mut self,
        now: UnixMillis,
        notice: &Notice,
        chain: &[CertificateDer<'static>],
    ) -> Result<bool, NoticeError> {
        let Some(checker) = &self.checker else { return Err(NoticeError::UnknownAuthority) };
        let Certified { id, claims, issued, expires, .. } = match checker.check(chain) {
            Ok(certified) => certified,
            Err(refusal) => return Err(self.refuse_chain(chain, &refusal)),
        };
        // Reject chains with superfluous certificates, since one certificate could otherwise yield any number
        // of distinct notices.
        if self.minimal_chain(chain).len() < chain.len() {
            return Err(NoticeError::Garbage);
        }
        if !self.is_active(chain) {
            return Err(NoticeError::Outdated);
        }
        let new = StoredCertificate { hash: notice.hash(), claims: Arc::new(claims), issued, expires };
        if let Some(known) = self.certificates.get(&id).filter(|known| known.rank(now) >= new.rank(now)) {
            // A newer certificate ranks lower only if it looks postdated. The local clock may be wrong, so
            // return `Ok(false)` to keep it out of the rejection cache and evaluate it again when it is next
            // offered.
            let is_newer = new.issued > known.issued;
            return if is_newer { Ok(false) } else { Err(NoticeError::Outdated) };
        }
        if !self.certificates.contains_key(&id) && !self.make_room(&new) {
            return Err(NoticeError::Full);
        }
        let before = self.status(&id);
        self.listed.remove(&id);
        if let Some(old) = self.certificates.insert(id, new) {
            let has_moved =
                self.segments.of(&id, &old.claims).is_some_and(|it| self.segment_of(&id) != Some(it));
            self.segments.generation += u64::from(has_moved);
            self.drop_notice(old.hash);
        }
        let urgency = match before {
            NodeStatus::Unknown if self.is_site(&id) => Urgency::NewSite,
            _ if self.is_site(&id) && before == self.status(&id) => Urgency::Renewal,
            _ => Urgency::Urgent,
        };
        self.store_notice(notice, urgency);
        self.note_status(&id, &before);
        Ok(true)
    }

    fn refuse_chain(&mut self, chain: &[CertificateDer<'static>], refusal: &Refusal) -> NoticeError {
        match refusal {
            Refusal::Revoked => {
                let id = chain.first().and_then(certificate_key).map(|key| key.node_id());
                if let Some(id) = id.filter(|id| !self.certificates.contains_key(id)) {
                    let before = self.status(&id);
                    self.listed.insert(id);
                    self.note_status(&id, &before);
                }
                NoticeError::Revoked
            }
            Refusal::UnknownAuthority => NoticeError::UnknownAuthority,
            _ => NoticeError::Forged,
        }
    }

    fn accept_statement(&mut self, notice: &Notice, signed: SignedStatement) -> Result<bool, NoticeError> {
        if !self.authorities.contains(&signed.by) {
            return Err(NoticeError::UnknownAuthority);
        }
        // Reject the statement regardless of its date, because anyone with the key can backdate it.
        if self.authorities.is_distrusted(&signed.by) {
            return Err(NoticeError::Outdated);
        }
        let hash = notice.hash();
        let place = (signed.statement.subject(), signed.by);
        let known = self.statements.get(&place);
        if known.is_some_and(|known| (known.signed.at, known.hash) >= (signed.at, hash)) {
            return Err(NoticeError::Outdated);
        }
        if known.is_none() && self.statements.len() >= STATEMENTS_MAX {
            return Err(NoticeError::Full);
        }
        if let Some(old) = self.statements.insert(place, StoredStatement { hash, signed }) {
            self.drop_notice(old.hash);
        }
        self.store_notice(notice, Urgency::Urgent);
        match place.0 {
            Subject::Node(id) => self.update_revocation(&id),
            Subject::Mesh => self.update_closed(),
            Subject::RealmKeys => {}
            Subject::Authority(_) | Subject::Retired(_) | Subject::Compromised(_) => {
                self.update_authorities();
            }
        }
        Ok(true)
    }

    /// Returns the latest statement on `subject` whose signer was trusted at its date.
    fn latest_statement(&self, subject: Subject) -> Option<&SignedStatement> {
        let places = (subject, NodeId::from_bytes([0; 32]))..=(subject, NodeId::from_bytes([0xff; 32]));
        let stored = self.statements.range(places).map(|(_, stored)| stored);
        let counts = stored.filter(|stored| self.authorities.trusts(&stored.signed));
        counts.max_by_key(|stored| (stored.signed.at, stored.hash)).map(|stored| &stored.signed)
    }

    /// Recomputes whether a node is revoked.
    fn update_revocation(&mut self, id: &NodeId) {
        let latest = self.latest_statement(Subject::Node(*id));
        let is_revoked = |signed: &&SignedStatement| {
            matches!(signed.statement, Statement::Revoked { is_lifted: false, .. })
        };
        let until = latest.filter(is_revoked).map(|signed| signed.at);
        let before = self.status(id);
        match until {
            Some(until) => self.revoked.insert(*id, until),
            None => self.revoked.remove(id),
        };
        self.changes.rules += 1;
        self.note_status(id, &before);
    }

    /// Recomputes whether the mesh is closed.
    fn update_closed(&mut self) {
        let latest = self.latest_statement(Subject::Mesh).map(|signed| &signed.statement);
        let by_authority = latest.map(|latest| matches!(latest, Statement::Closed { is_lifted: false }));
        let before = (self.is_closed, self.is_closed_by_authority);
        self.is_closed = by_authority.unwrap_or(self.anchors.is_closed);
        self.is_closed_by_authority = by_authority.unwrap_or_default();
        if before != (self.is_closed, self.is_closed_by_authority) {
            self.changes.rules += 1;
            self.changes.statuses += 1;
        }
    }

    /// Recomputes the trusted authorities and everything that depends on them.
    fn update_authorities(&mut self) {
        let signed = self.statements.values().map(|stored| &stored.signed);
        let authorities = Authorities::new(self.roots(), signed);
        if authorities == self.authorities {
            return;
        }
        let before = std::mem::replace(&mut self.authorities, authorities).trusted();
        let after = self.authorities.trusted();
        match self.new_checkers() {
            Ok(checkers) => (self.checker, self.active) = checkers,
            Err(error) => {
                tracing::warn!(%error, "cannot load the updated authorities; keeping the previous ones");
            }
        }
        // Previously rejected notices may be valid now.
        self.rejected.clear();
        self.changes.authorities += 1;
        if before.iter().any(|authority| !after.contains(authority)) {
            self.drop_untrusted_certificates();
        }
        let nodes = self.statements.keys().filter_map(|(subject, _)| match subject {
            Subject::Node(id) => Some(*id),
            _ => None,
        });
        let nodes: BTreeSet<NodeId> = nodes.collect();
        nodes.iter().for_each(|id| self.update_revocation(id));
        self.update_closed();
        self.changes.rules += 1;
        self.changes.statuses += 1;
    }

    /// Drops the certificates of authorities that are no longer trusted.
    fn drop_untrusted_certificates(&mut self) {
        let is_trusted = |id: &NodeId| {
            self.chain(id)
                .zip(self.checker.as_ref())
                .is_some_and(|(chain, checker)| checker.check(&chain).is_ok())
        };
        let dropped: Vec<NodeId> = self.certificates.keys().filter(|id| !is_trusted(id)).copied().collect();
        for id in dropped {
            if let Some(known) = self.certificates.remove(&id) {
                self.drop_notice(known.hash);
            }
        }
    }

    /// Returns whether `chain` verifies without relying on a compromised authority.
    fn is_active(&self, chain: &[CertificateDer<'_>]) -> bool {
        self.active.as_ref().is_none_or(|active| active.check(chain).is_ok())
    }

    /// Makes room for `new` if necessary, by evicting a certificate that expires earlier. Returns whether
    /// there is room.
    fn make_room(&mut self, new: &StoredCertificate) -> bool {
        if self.certificates.len() < CERTIFICATES_MAX {
            return true;
        }
        let place = |known: &StoredCertificate| (known.expires, known.hash);
        let first = self.certificates.iter().min_by_key(|(_, known)| place(known));
        let Some((id, _)) = first.filter(|(_, known)| place(known) < place(new)) else { return false };
        let id = *id;
        if let Some(old) = self.certificates.remove(&id) {
            self.drop_notice(old.hash);
            self.changes.statuses += 1;
        }
        true
    }

    fn store_notice(&mut self, notice: &Notice, urgency: Urgency) {
        self.urgency = self.urgency.max(Some(urgency));
        match &mut self.additions {
            Some(additions) if urgency < Urgency::Urgent => additions.push(notice.clone()),
            additions => *additions = None,
        }
        self.update_sum(notice.hash());
        self.notices.insert(notice.hash(), notice.clone());
        self.changes.notices += 1;
    }

    fn drop_notice(&mut self, hash: NoticeHash) {
        if self.notices.remove(&hash).is_some() {
            self.update_sum(hash);
        }
    }

    fn update_sum(&mut self, hash: NoticeHash) {
        if self.history.len() == HISTORY_MAX {
            self.history.pop_front();
        }
        self.history.push_back((self.sum, hash));
        self.sum ^= hash.0;
    }

    fn note_status(&mut self, id: &NodeId, before: &NodeStatus) {
        let after = self.status(id);
        self.changes.statuses += u64::from(after != *before);
        let is_about_revocation = (after == NodeStatus::Revoked) != (*before == NodeStatus::Revoked);
        self.changes.rules += u64::from(is_about_revocation);
    }

    fn roots(&self) -> &[CertificateDer<'static>] {
        match &self.anchors.trust {
            Trust::Authority { roots, .. } => roots,
            _ => &[],
        }
    }

    /// Combines `roots` with the node's configured revocation lists.
    fn trust_in(&self, roots: Vec<CertificateDer<'static>>) -> Trust {
        match &self.anchors.trust {
            Trust::Authority { crls, .. } => Trust::Authority { roots, crls: crls.clone() },
            _ => Trust::Open,
        }
    }

    fn new_checker(&self, roots: Vec<CertificateDer<'static>>) -> Result<Option<ChainChecker>, TrustError> {
        match self.trust_in(roots) {
            Trust::Open => Ok(None),
            trust => ChainChecker::new(&trust).map(Some),
        }
    }

    /// Builds the checkers for all trusted authorities and for the uncompromised ones.
    fn new_checkers(&self) -> Result<(Option<ChainChecker>, Option<ChainChecker>), TrustError> {
        let all = self.new_checker(self.authorities.trusted())?;
        let is_active = self.authorities.compromised_since().is_none();
        Ok((all, if is_active { None } else { self.new_checker(self.authorities.active())? }))
    }
}

#[cfg(test)]
#[path = "table_test.rs"]
mod tests;
