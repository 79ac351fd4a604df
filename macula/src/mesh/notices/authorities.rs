//! Tracks which authorities are trusted: the configured roots and those that they endorse.
//!
//! ```text
//!   endorsed ──▶ trusted ──────────────────▶ retired     its certificates are invalid
//!                   └──▶ compromised ──────────┘         those already known stay valid
//! ```
//!
//! Nothing new from a retired or compromised authority is accepted, whatever its date, because the key may
//! have leaked.

use macula_proto::{NodeId, UnixMillis};
use macula_transport::{CertificateDer, certificate_key};

use super::statement::{Fingerprint, Said, Statement, fingerprint};

/// Maximum number of authorities, including retired ones.
const AUTHORITIES_MAX: usize = 32;

/// A mesh's authorities and the period in which each was trusted. A statement dated within that period stays
/// valid, provided that it arrived before the period ended.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Authorities {
    terms: Vec<Term>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Term {
    certificate: CertificateDer<'static>,
    fingerprint: Fingerprint,
    /// The id of the authority's key. `None` for keys other than Ed25519, which cannot sign statements.
    key: Option<NodeId>,
    from: UnixMillis,
    until: Option<UnixMillis>,
    /// When the authority was declared compromised.
    compromised: Option<UnixMillis>,
}

impl Term {
    /// Returns whether the authority is neither retired nor compromised.
    const fn is_sound(&self) -> bool {
        self.until.is_none() && self.compromised.is_none()
    }

    /// Returns whether the authority was trusted at `at`.
    fn covers(&self, at: UnixMillis) -> bool {
        self.from <= at && [self.until, self.compromised].into_iter().flatten().all(|end| at <= end)
    }
}

impl Authorities {
    /// Replays the statements about authorities in date order. `roots` are trusted from the start.
    pub(super) fn new<'a>(
        roots: &[CertificateDer<'static>],
        said: impl IntoIterator<Item = &'a Said>,
    ) -> Self {
        let mut authorities = Self::default();
        roots.iter().for_each(|root| authorities.add(root, UnixMillis(0)));
        let mut said: Vec<&Said> = said.into_iter().collect();
        said.sort_by_key(|said| (said.at, said.by, said.statement.subject()));
        for said in said {
            if !authorities.believes(said) {
                continue;
            }
            match &said.statement {
                Statement::Authority(certificate) => authorities.add(certificate, said.at),
                Statement::Retired(fingerprint) => authorities.retire(fingerprint, said.at),
                Statement::Compromised(fingerprint) => authorities.compromise(fingerprint, said.at),
                Statement::Revoked { .. } | Statement::RealmKeys { .. } | Statement::Closed { .. } => {}
            }
        }
        authorities
    }

    /// Returns whether the signer was trusted at the statement's date.
    pub(super) fn believes(&self, said: &Said) -> bool {
        self.terms.iter().any(|term| term.key == Some(said.by) && term.covers(said.at))
    }

    /// Returns when `key` became an authority.
    pub(super) fn since(&self, key: &NodeId) -> Option<UnixMillis> {
        self.terms.iter().find(|term| term.key == Some(*key)).map(|term| term.from)
    }

    /// Returns whether `key` belongs to a current or former authority.
    pub(super) fn know(&self, key: &NodeId) -> bool {
        self.terms.iter().any(|term| term.key == Some(*key))
    }

    /// Returns whether `key` belongs to a retired or compromised authority.
    pub(super) fn is_over(&self, key: &NodeId) -> bool {
        let mut terms = self.terms.iter().filter(|term| term.key == Some(*key)).peekable();
        terms.peek().is_some() && terms.all(|term| !term.is_sound())
    }

    /// Returns the earliest compromise date among the authorities that are not retired yet.
    pub(super) fn compromised_since(&self) -> Option<UnixMillis> {
        self.terms.iter().filter(|term| term.until.is_none()).filter_map(|term| term.compromised).min()
    }

    /// Returns the certificates of the authorities that are not retired.
    pub(super) fn believed(&self) -> Vec<CertificateDer<'static>> {
        self.terms.iter().filter(|term| term.until.is_none()).map(|term| term.certificate.clone()).collect()
    }

    /// Returns the certificates of the authorities that are neither retired nor compromised.
    pub(super) fn sound(&self) -> Vec<CertificateDer<'static>> {
        self.terms.iter().filter(|term| term.is_sound()).map(|term| term.certificate.clone()).collect()
    }

    fn add(&mut self, certificate: &CertificateDer<'static>, from: UnixMillis) {
        let fingerprint = fingerprint(certificate);
        if let Some(term) = self.terms.iter_mut().find(|term| term.fingerprint == fingerprint) {
            (term.until, term.compromised) = (None, None);
        } else if self.terms.len() < AUTHORITIES_MAX {
            let key = certificate_key(certificate).map(|key| key.node_id());
            let certificate = certificate.clone();
            self.terms.push(Term { certificate, fingerprint, key, from, until: None, compromised: None });
        }
    }

    /// Retires an authority, unless it is the last one, without which no node would be admitted.
    fn retire(&mut self, fingerprint: &Fingerprint, at: UnixMillis) {
        let is_believed = |term: &&mut Term| term.until.is_none();
        if self.terms.iter_mut().filter(is_believed).count() < 2 {
            return;
        }
        if let Some(term) =
            self.terms.iter_mut().filter(is_believed).find(|term| term.fingerprint == *fingerprint)
        {
            term.until = Some(at);
        }
    }

    /// Marks an authority as compromised, unless it is the last active one.
    fn compromise(&mut self, fingerprint: &Fingerprint, at: UnixMillis) {
        if self.terms.iter().filter(|term| term.is_sound()).count() < 2 {
            return;
        }
        let mut sound = self.terms.iter_mut().filter(|term| term.is_sound());
        if let Some(term) = sound.find(|term| term.fingerprint == *fingerprint) {
            term.compromised = Some(at);
        }
    }
}
