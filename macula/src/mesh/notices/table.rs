//! The table of notices: each node's newest certificate, and the authorities' statements.
//!
//! Tables that receive the same notices converge, regardless of order and duplicates. The exception is that a
//! notice is rejected if it arrives after its signer was retired or declared compromised. Nothing is dropped
//! because of its age, since the clock may be wrong.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use macula_proto::{NodeId, UnixMillis};
use macula_transport::{
    CertificateDer, Certified, ChainChecker, Claims, Refusal, Trust, TrustError, certificate_key,
};

use super::Refused;
use super::authorities::Authorities;
use super::ignored::Ignored;
use super::notice::{Content, Notice, NoticeHash};
use super::statement::{Said, Statement, Subject};
use crate::mesh::dates::is_postdated;
use crate::mesh::{AUTHORITY_ROLE, Standing};

/// Maximum number of certificates. Those that expire first are evicted.
const CERTIFICATES_MAX: usize = 16_384;

/// Maximum number of statements; further ones are rejected. Statements, including revocations, never expire.
const STATEMENTS_MAX: usize = 16_384;

/// The year 4096. No wrong clock explains a later date, and a stolen key must not be able to exhaust the dates.
const DATE_MAX: UnixMillis = UnixMillis(67_090_118_400_000);

/// The trust that a node starts from, before any gossip.
#[derive(Clone, Debug, Default)]
pub(crate) struct Base {
    /// The root authorities, or [`Trust::Open`] if there are none.
    pub(crate) trust: Trust,
    /// Whether only certified nodes are admitted.
    pub(crate) is_closed: bool,
}

impl Base {
    /// Creates anchors that are closed if `trust` has authorities.
    pub(crate) fn of(trust: Trust) -> Self {
        Self { is_closed: matches!(trust, Trust::Authority { .. }), trust }
    }
}

/// The rules for admitting nodes.
#[derive(Clone, Debug)]
pub(crate) struct Rules {
    /// The authorities that a peer's certificate must chain to, or [`Trust::Open`] if the mesh is open.
    pub(crate) trust: Trust,
    /// Revocation dates. Certificates issued up to that date are invalid.
    pub(crate) revoked: HashMap<NodeId, UnixMillis>,
    /// Revoked nodes that have no newer certificate.
    pub(crate) barred: BTreeSet<NodeId>,
}

/// A table of notices. Performs no I/O.
#[derive(Debug)]
pub(crate) struct Table {
    base: Base,
    authorities: Authorities,
    /// Verifies chains against all trusted authorities. `None` if there are none.
    checker: Option<ChainChecker>,
    /// Verifies chains against the uncompromised authorities. `None` if none is compromised.
    sound: Option<ChainChecker>,
    notices: BTreeMap<NoticeHash, Notice>,
    /// All hashes, combined with XOR.
    sum: u64,
    certificates: BTreeMap<NodeId, Known>,
    /// Each authority's latest statement on each subject.
    statements: BTreeMap<(Subject, NodeId), Heard>,
    /// Revocation dates, derived from the statements.
    revoked: BTreeMap<NodeId, UnixMillis>,
    is_closed: bool,
    /// Whether an authority closed the mesh, in which case all members gossip their certificates.
    is_closed_by_word: bool,
    /// Nodes whose certificate is on a revocation list.
    listed: BTreeSet<NodeId>,
    ignored: Ignored,
    changes: Changes,
}

/// Change counters of a [`TrustStore`](super::TrustStore).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub(crate) struct Changes {
    /// Changes to the set of notices.
    pub(crate) notices: u64,
    /// Changes to any node's status.
    pub(crate) standings: u64,
    /// Changes to the admission rules.
    pub(crate) rules: u64,
    /// Changes to the trusted authorities, after which rejected notices may be valid.
    pub(crate) authorities: u64,
}

#[derive(Debug)]
struct Known {
    hash: NoticeHash,
    claims: Arc<Claims>,
    issued: UnixMillis,
    expires: UnixMillis,
}

#[derive(Debug)]
struct Heard {
    hash: NoticeHash,
    said: Said,
}

impl Known {
    /// Returns the key by which a node's certificates are ordered. The greatest wins.
    const fn rank(&self, now: UnixMillis) -> (bool, UnixMillis, UnixMillis, NoticeHash) {
        (!is_postdated(self.issued, now), self.issued, self.expires, self.hash)
    }
}

impl Table {
    pub(crate) fn new(base: Base) -> Result<Self, TrustError> {
        let mut table = Self {
            is_closed: base.is_closed,
            is_closed_by_word: false,
            base,
            authorities: Authorities::default(),
            checker: None,
            sound: None,
            notices: BTreeMap::new(),
            sum: 0,
            certificates: BTreeMap::new(),
            statements: BTreeMap::new(),
            revoked: BTreeMap::new(),
            listed: BTreeSet::new(),
            ignored: Ignored::default(),
            changes: Changes::default(),
        };
        table.authorities = Authorities::new(table.roots(), []);
        table.checker = table.new_checker(table.authorities.believed())?;
        Ok(table)
    }

    /// Replaces the trust anchors and verifies all notices again.
    pub(crate) fn set_base(&mut self, now: UnixMillis, base: Base) -> Result<(), TrustError> {
        let fresh = Self::new(base)?;
        let old = std::mem::replace(self, fresh);
        let Changes { notices, standings, rules, authorities } = old.changes;
        self.changes = Changes {
            notices: notices + 1,
            standings: standings + 1,
            rules: rules + 1,
            authorities: authorities + 1,
        };
        for notice in old.in_order() {
            // Notices that are no longer trusted are dropped.
            let _ = self.take(now, notice);
        }
        Ok(())
    }

    /// Inserts a notice and returns whether it was new. Known and previously rejected notices are not
    /// verified again.
    pub(crate) fn take(&mut self, now: UnixMillis, notice: &Notice) -> Result<bool, Refused> {
        if self.is_blind() {
            return Err(Refused::UnknownAuthority);
        }
        let hash = notice.hash();
        if self.notices.contains_key(&hash) || self.ignored.contains(&hash) {
            return Ok(false);
        }
        let taken = match notice.content()? {
            Content::Chain(chain) => self.take_chain(now, notice, &chain),
            Content::Statement(signed) => Said::open(&signed).and_then(|said| self.take_said(notice, said)),
        };
        if taken.is_err() {
            self.ignored.add(hash);
        }
        taken
    }

    pub(crate) fn standing(&self, id: &NodeId) -> Standing {
        let revoked = self.revoked.get(id);
        if let Some(known) = self.certificates.get(id)
            && revoked.is_none_or(|at| known.issued > *at)
        {
            Standing::Member(known.claims.clone())
        } else if revoked.is_some() || self.listed.contains(id) {
            Standing::Revoked
        } else if self.is_closed_by_word {
            Standing::Unknown
        } else {
            Standing::Open
        }
    }

    /// Returns whether a node's certificate is known or not required. Nodes of the first release, and meshes
    /// whose authority makes no statements, do not gossip certificates.
    pub(crate) fn vouches_for(&self, id: &NodeId) -> bool {
        !self.is_closed_by_word || self.certificates.contains_key(id)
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

    pub(crate) fn members(&self) -> Vec<(NodeId, Arc<Claims>)> {
        let claims = |id: &NodeId| match self.standing(id) {
            Standing::Member(claims) => Some((*id, claims)),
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

    /// Returns a node's newest certificate for renewal. One from a compromised authority may be forged, so it
    /// loses the authority role.
    pub(crate) fn renewable(&self, id: &NodeId) -> Option<Certified> {
        let chain = self.chain(id)?;
        let mut certified = self.checker.as_ref()?.check(&chain).ok()?;
        if !self.is_sound(&chain) {
            certified.claims.roles.retain(|role| role != AUTHORITY_ROLE);
        }
        Some(certified)
    }

    pub(crate) fn realm_keys(&self) -> (u64, UnixMillis) {
        match self.last_word(Subject::RealmKeys).map(|said| &said.statement) {
            Some(Statement::RealmKeys { number, since }) => (*number, *since),
            _ => (0, UnixMillis(0)),
        }
    }

    pub(crate) fn is_over(&self, key: &NodeId) -> bool {
        self.authorities.is_over(key)
    }

    pub(crate) fn compromised_since(&self) -> Option<UnixMillis> {
        self.authorities.compromised_since()
    }

    /// Returns the date at which a new statement takes effect despite clock skew between holders: after the
    /// latest statement on its subject, and after its signer was endorsed.
    pub(crate) fn date(&self, now: UnixMillis, by: &NodeId, statement: &Statement) -> UnixMillis {
        let last = match statement {
            // An authority's statements become invalid after this date, which must not undo any made while a
            // clock was ahead.
            Statement::Retired(_) | Statement::Compromised(_) => {
                let all = self.statements.values().map(|heard| &heard.said);
                all.filter(|said| said.at < DATE_MAX && self.authorities.believes(said))
                    .map(|said| said.at)
                    .max()
            }
            _ => self.last_word(statement.subject()).map(|said| said.at),
        };
        let before = last.max(self.authorities.since(by));
        before.map_or(now, |before| now.max(UnixMillis(before.0.saturating_add(1))))
    }

    pub(crate) const fn is_blind(&self) -> bool {
        self.checker.is_none()
    }

    pub(crate) const fn is_closed(&self) -> bool {
        self.is_closed
    }

    pub(crate) const fn is_closed_by_word(&self) -> bool {
        self.is_closed_by_word
    }

    pub(crate) fn authorities(&self) -> Vec<CertificateDer<'static>> {
        self.authorities.believed()
    }

    pub(crate) fn rules(&self) -> Rules {
        let trust = if self.is_closed { self.trust_in(self.authorities.believed()) } else { Trust::Open };
        let is_barred = |id: &&NodeId| self.standing(id) == Standing::Revoked;
        let barred = self.revoked.keys().chain(&self.listed).filter(is_barred).copied().collect();
        Rules { trust, revoked: self.revoked.iter().map(|(id, at)| (*id, *at)).collect(), barred }
    }

    pub(crate) const fn changes(&self) -> Changes {
        self.changes
    }

    /// Returns the XOR of all notice hashes, which is the same for equal tables.
    pub(crate) const fn sum(&self) -> u64 {
        self.sum
    }

    pub(crate) fn hashes(&self) -> Vec<NoticeHash> {
        self.notices.keys().copied().collect()
    }

    pub(crate) fn len(&self) -> usize {
        self.notices.len()
    }

    /// Returns the hashes in `theirs` that are neither stored nor known to be rejected.
    pub(crate) fn lacks(&self, theirs: &BTreeSet<NoticeHash>) -> Vec<NoticeHash> {
        let is_new = |hash: &&NoticeHash| !self.notices.contains_key(hash) && !self.ignored.contains(hash);
        theirs.iter().filter(is_new).copied().collect()
    }

    /// Returns all notices in an order that another table accepts in one pass: authorities, revocations,
    /// certificates, the closing of the mesh (which needs the members to be known), and finally retirements
    /// and compromises.
    pub(crate) fn in_order(&self) -> impl Iterator<Item = &Notice> {
        let mut statements: Vec<&Heard> = self.statements.values().collect();
        let place = |heard: &Heard| match heard.said.statement {
            Statement::Authority(_) => 0,
            Statement::Revoked { .. } | Statement::RealmKeys { .. } => 1,
            Statement::Closed { .. } => 2,
            Statement::Compromised(_) | Statement::Retired(_) => 3,
        };
        statements.sort_by_key(|heard| (place(heard), heard.said.at));
        let closing = statements.partition_point(|heard| place(heard) < 2);
        let (first, last) = statements.split_at(closing);
        let hash = |heard: &&Heard| heard.hash;
        let certificates = self.certificates.values().map(|known| known.hash);
        let hashes = first.iter().map(hash).chain(certificates).chain(last.iter().map(hash));
        let hashes: Vec<NoticeHash> = hashes.collect();
        hashes.into_iter().filter_map(|hash| self.notices.get(&hash))
    }

    /// Returns the shortest prefix of `chain` that verifies. Nodes may present more, such as the authority's
    /// own certificate.
    pub(crate) fn needed_of(&self, chain: &[CertificateDer<'static>]) -> Vec<CertificateDer<'static>> {
        let suffices =
            |length: &usize| self.checker.as_ref().is_some_and(|it| it.check(&chain[..*length]).is_ok());
        let length = (1..chain.len()).find(suffices).unwrap_or(chain.len());
        chain[..length].to_vec()
    }

    fn take_chain(
        &mut self,
        now: UnixMillis,
        notice: &Notice,
        chain: &[CertificateDer<'static>],
    ) -> Result<bool, Refused> {
        let Some(checker) = &self.checker else { return Err(Refused::UnknownAuthority) };
        let Certified { id, claims, issued, expires, .. } = match checker.check(chain) {
            Ok(certified) => certified,
            Err(refusal) => return Err(self.refuse_chain(chain, &refusal)),
        };
        // Otherwise one certificate could yield any number of distinct notices.
        if self.needed_of(chain).len() < chain.len() {
            return Err(Refused::Garbage);
        }
        if !self.is_sound(chain) {
            return Err(Refused::Outdated);
        }
        let new = Known { hash: notice.hash(), claims: Arc::new(claims), issued, expires };
        if let Some(known) = self.certificates.get(&id).filter(|known| known.rank(now) >= new.rank(now)) {
            // This node's clock may be the wrong one, so the certificate is evaluated again when it is next
            // offered.
            let is_newer = new.issued > known.issued;
            return if is_newer { Ok(false) } else { Err(Refused::Outdated) };
        }
        if !self.certificates.contains_key(&id) && !self.make_room(&new) {
            return Err(Refused::Full);
        }
        let before = self.standing(&id);
        self.listed.remove(&id);
        if let Some(old) = self.certificates.insert(id, new) {
            self.drop_notice(old.hash);
        }
        self.keep_notice(notice);
        self.note_standing(&id, &before);
        Ok(true)
    }

    fn refuse_chain(&mut self, chain: &[CertificateDer<'static>], refusal: &Refusal) -> Refused {
        match refusal {
            Refusal::Revoked => {
                let id = chain.first().and_then(certificate_key).map(|key| key.node_id());
                if let Some(id) = id.filter(|id| !self.certificates.contains_key(id)) {
                    let before = self.standing(&id);
                    self.listed.insert(id);
                    self.note_standing(&id, &before);
                }
                Refused::Revoked
            }
            Refusal::UnknownAuthority => Refused::UnknownAuthority,
            _ => Refused::Forged,
        }
    }

    fn take_said(&mut self, notice: &Notice, said: Said) -> Result<bool, Refused> {
        if !self.authorities.know(&said.by) {
            return Err(Refused::UnknownAuthority);
        }
        // The date is irrelevant, because anyone with the key can backdate a statement.
        if self.authorities.is_over(&said.by) {
            return Err(Refused::Outdated);
        }
        let hash = notice.hash();
        let place = (said.statement.subject(), said.by);
        let known = self.statements.get(&place);
        if known.is_some_and(|known| (known.said.at, known.hash) >= (said.at, hash)) {
            return Err(Refused::Outdated);
        }
        if known.is_none() && self.statements.len() >= STATEMENTS_MAX {
            return Err(Refused::Full);
        }
        if let Some(old) = self.statements.insert(place, Heard { hash, said }) {
            self.drop_notice(old.hash);
        }
        self.keep_notice(notice);
        match place.0 {
            Subject::Node(id) => self.judge(&id),
            Subject::Mesh => self.judge_mesh(),
            Subject::RealmKeys => {}
            Subject::Authority(_) | Subject::Retired(_) | Subject::Compromised(_) => self.judge_all(),
        }
        Ok(true)
    }

    /// Returns the latest statement on `subject` whose signer was trusted at its date.
    fn last_word(&self, subject: Subject) -> Option<&Said> {
        let places = (subject, NodeId::from_bytes([0; 32]))..=(subject, NodeId::from_bytes([0xff; 32]));
        let heard = self.statements.range(places).map(|(_, heard)| heard);
        let counts = heard.filter(|heard| self.authorities.believes(&heard.said));
        counts.max_by_key(|heard| (heard.said.at, heard.hash)).map(|heard| &heard.said)
    }

    /// Recomputes whether a node is revoked.
    fn judge(&mut self, id: &NodeId) {
        let word = self.last_word(Subject::Node(*id));
        let is_revoked = |said: &&Said| matches!(said.statement, Statement::Revoked { is_lifted: false, .. });
        let until = word.filter(is_revoked).map(|said| said.at);
        let before = self.standing(id);
        match until {
            Some(until) => self.revoked.insert(*id, until),
            None => self.revoked.remove(id),
        };
        self.changes.rules += 1;
        self.note_standing(id, &before);
    }

    /// Recomputes whether the mesh is closed.
    fn judge_mesh(&mut self) {
        let word = self.last_word(Subject::Mesh).map(|said| &said.statement);
        let by_word = word.map(|word| matches!(word, Statement::Closed { is_lifted: false }));
        let before = (self.is_closed, self.is_closed_by_word);
        self.is_closed = by_word.unwrap_or(self.base.is_closed);
        self.is_closed_by_word = by_word.unwrap_or_default();
        if before != (self.is_closed, self.is_closed_by_word) {
            self.changes.rules += 1;
            self.changes.standings += 1;
        }
    }

    /// Recomputes the trusted authorities and everything that depends on them.
    fn judge_all(&mut self) {
        let said = self.statements.values().map(|heard| &heard.said);
        let authorities = Authorities::new(self.roots(), said);
        if authorities == self.authorities {
            return;
        }
        let before = std::mem::replace(&mut self.authorities, authorities).believed();
        let after = self.authorities.believed();
        match self.new_checkers() {
            Ok(checkers) => (self.checker, self.sound) = checkers,
            Err(error) => tracing::warn!(%error, "cannot use an additional authority of the mesh"),
        }
        // Previously rejected notices may be valid now.
        self.ignored.clear();
        self.changes.authorities += 1;
        if before.iter().any(|authority| !after.contains(authority)) {
            self.judge_certificates();
        }
        let nodes = self.statements.keys().filter_map(|(subject, _)| match subject {
            Subject::Node(id) => Some(*id),
            _ => None,
        });
        let nodes: BTreeSet<NodeId> = nodes.collect();
        nodes.iter().for_each(|id| self.judge(id));
        self.judge_mesh();
        self.changes.rules += 1;
        self.changes.standings += 1;
    }

    /// Drops the certificates of authorities that are no longer trusted.
    fn judge_certificates(&mut self) {
        let is_believed = |id: &NodeId| {
            self.chain(id)
                .zip(self.checker.as_ref())
                .is_some_and(|(chain, checker)| checker.check(&chain).is_ok())
        };
        let dropped: Vec<NodeId> = self.certificates.keys().filter(|id| !is_believed(id)).copied().collect();
        for id in dropped {
            if let Some(known) = self.certificates.remove(&id) {
                self.drop_notice(known.hash);
            }
        }
    }

    /// Returns whether `chain` does not depend on a compromised authority.
    fn is_sound(&self, chain: &[CertificateDer<'_>]) -> bool {
        self.sound.as_ref().is_none_or(|sound| sound.check(chain).is_ok())
    }

    /// Makes room for `new` if necessary, by evicting a certificate that expires earlier. Returns whether
    /// there is room.
    fn make_room(&mut self, new: &Known) -> bool {
        if self.certificates.len() < CERTIFICATES_MAX {
            return true;
        }
        let place = |known: &Known| (known.expires, known.hash);
        let first = self.certificates.iter().min_by_key(|(_, known)| place(known));
        let Some((id, _)) = first.filter(|(_, known)| place(known) < place(new)) else { return false };
        let id = *id;
        if let Some(old) = self.certificates.remove(&id) {
            self.drop_notice(old.hash);
            self.changes.standings += 1;
        }
        true
    }

    fn keep_notice(&mut self, notice: &Notice) {
        self.sum ^= notice.hash().0;
        self.notices.insert(notice.hash(), notice.clone());
        self.changes.notices += 1;
    }

    fn drop_notice(&mut self, hash: NoticeHash) {
        if self.notices.remove(&hash).is_some() {
            self.sum ^= hash.0;
        }
    }

    fn note_standing(&mut self, id: &NodeId, before: &Standing) {
        let after = self.standing(id);
        self.changes.standings += u64::from(after != *before);
        let is_about_revocation = (after == Standing::Revoked) != (*before == Standing::Revoked);
        self.changes.rules += u64::from(is_about_revocation);
    }

    fn roots(&self) -> &[CertificateDer<'static>] {
        match &self.base.trust {
            Trust::Authority { roots, .. } => roots,
            _ => &[],
        }
    }

    /// Combines `roots` with the node's configured revocation lists.
    fn trust_in(&self, roots: Vec<CertificateDer<'static>>) -> Trust {
        match &self.base.trust {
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
        let all = self.new_checker(self.authorities.believed())?;
        let is_sound = self.authorities.compromised_since().is_none();
        Ok((all, if is_sound { None } else { self.new_checker(self.authorities.sound())? }))
    }
}

#[cfg(test)]
#[path = "table_test.rs"]
mod tests;
