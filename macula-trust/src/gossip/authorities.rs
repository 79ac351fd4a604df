//! Tracks which authorities are trusted: the configured roots, and any authority endorsed by a trusted one.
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

use super::statement::{Fingerprint, SignedStatement, Statement, fingerprint};

/// Maximum number of authorities, including retired ones.
const AUTHORITIES_MAX: usize = 32;

/// A mesh's authorities and the period in which each was trusted. A statement dated within its signer's
/// period stays valid, provided that it was received before the period ended.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Authorities {
    entries: Vec<Entry>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Entry {
    certificate: CertificateDer<'static>,
    fingerprint: Fingerprint,
    /// The id of the authority's key. `None` for keys other than Ed25519, which cannot sign statements.
    key: Option<NodeId>,
    from: UnixMillis,
    until: Option<UnixMillis>,
    /// When the authority was declared compromised.
    compromised: Option<UnixMillis>,
}

impl Entry {
    /// Returns whether the authority is neither retired nor compromised.
    const fn is_active(&self) -> bool {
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
        signed: impl IntoIterator<Item = &'a SignedStatement>,
    ) -> Self {
        let mut authorities = Self::default();
        roots.iter().for_each(|root| authorities.add(root, UnixMillis(0)));
        let mut signed: Vec<&SignedStatement> = signed.into_iter().collect();
        macula_proto::sort::by_key(&mut signed, |signed| (signed.at, signed.by, signed.statement.subject()));
        for signed in signed {
            if !authorities.trusts(signed) {
                continue;
            }
            match &signed.statement {
                Statement::Authority(certificate) => authorities.add(certificate, signed.at),
                Statement::Retired(fingerprint) => authorities.retire(fingerprint, signed.at),
                Statement::Compromised(fingerprint) => authorities.compromise(fingerprint, signed.at),
                Statement::Revoked { .. } | Statement::RealmKeys { .. } | Statement::Closed { .. } => {}
            }
        }
        authorities
    }

    /// Returns whether the signer was trusted at the statement's date.
    pub(super) fn trusts(&self, signed: &SignedStatement) -> bool {
        self.entries.iter().any(|entry| entry.key == Some(signed.by) && entry.covers(signed.at))
    }

    /// Returns when `key` became an authority.
    pub(super) fn since(&self, key: &NodeId) -> Option<UnixMillis> {
        self.entries.iter().find(|entry| entry.key == Some(*key)).map(|entry| entry.from)
    }

    /// Returns whether `key` belongs to a current or former authority.
    pub(super) fn contains(&self, key: &NodeId) -> bool {
        self.entries.iter().any(|entry| entry.key == Some(*key))
    }

    /// Like [`contains`](Self::contains), for an authority's certificate.
    pub(super) fn contains_certificate(&self, fingerprint: &Fingerprint) -> bool {
        self.entries.iter().any(|entry| entry.fingerprint == *fingerprint)
    }

    /// Returns whether `key` belongs to a retired or compromised authority.
    pub(super) fn is_distrusted(&self, key: &NodeId) -> bool {
        let mut entries = self.entries.iter().filter(|entry| entry.key == Some(*key)).peekable();
        entries.peek().is_some() && entries.all(|entry| !entry.is_active())
    }

    /// Returns the earliest compromise date among the authorities that are not retired yet.
    pub(super) fn compromised_since(&self) -> Option<UnixMillis> {
        self.entries.iter().filter(|entry| entry.until.is_none()).filter_map(|entry| entry.compromised).min()
    }

    /// Returns the certificates of the authorities that are not retired.
    pub(super) fn trusted(&self) -> Vec<CertificateDer<'static>> {
        self.entries
            .iter()
            .filter(|entry| entry.until.is_none())
            .map(|entry| entry.certificate.clone())
            .collect()
    }

    /// Returns the certificates of the authorities that are neither retired nor compromised.
    pub(super) fn active(&self) -> Vec<CertificateDer<'static>> {
        self.entries.iter().filter(|entry| entry.is_active()).map(|entry| entry.certificate.clone()).collect()
    }

    fn add(&mut self, certificate: &CertificateDer<'static>, from: UnixMillis) {
        let fingerprint = fingerprint(certificate);
        if let Some(entry) = self.entries.iter_mut().find(|entry| entry.fingerprint == fingerprint) {
            (entry.until, entry.compromised) = (None, None);
        } else if self.entries.len() < AUTHORITIES_MAX {
            let key = certificate_key(certificate).map(|key| key.node_id());
            let certificate = certificate.clone();
            self.entries.push(Entry { certificate, fingerprint, key, from, until: None, compromised: None });
        }
    }

    /// Retires an authority. The last trusted authority is never retired, since no node could be admitted
    /// without it.
    fn retire(&mut self, fingerprint: &Fingerprint, at: UnixMillis) {
        let is_trusted = |entry: &&mut Entry| entry.until.is_none();
        if self.entries.iter_mut().filter(is_trusted).count() < 2 {
            return;
        }
        if let Some(entry) =
            self.entries.iter_mut().filter(is_trusted).find(|entry| entry.fingerprint == *fingerprint)
        {
            entry.until = Some(at);
        }
    }

    /// Marks an authority as compromised, unless it is the last active one.
    fn compromise(&mut self, fingerprint: &Fingerprint, at: UnixMillis) {
        if self.entries.iter().filter(|entry| entry.is_active()).count() < 2 {
            return;
        }
        let mut active = self.entries.iter_mut().filter(|entry| entry.is_active());
        if let Some(entry) = active.find(|entry| entry.fingerprint == *fingerprint) {
            entry.compromised = Some(at);
        }
    }
}
