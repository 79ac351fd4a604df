//! Verification of certificate chains received outside of a TLS handshake.

use std::sync::Arc;
use std::time::Duration;

use macula_proto::{NodeId, UnixMillis};
use rustls::pki_types::{CertificateDer, UnixTime};

use super::certificate::validity;
use super::crypto::provider;
use super::trust::{Side, Trust, TrustError, TrustStore};
use crate::credential::asn1::Date;
use crate::{Claims, Refusal};

/// Verifies certificate chains against a snapshot of a [`Trust`]. Cheap to clone.
#[derive(Clone, Debug)]
pub struct ChainChecker {
    store: Arc<TrustStore>,
}

/// The contents of a verified node certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Certified {
    /// The id of the certified key. Verification does not prove that the sender possesses this key.
    pub id: NodeId,
    /// The granted realms and roles.
    pub claims: Claims,
    /// Start of the validity period.
    pub issued: UnixMillis,
    /// End of the validity period.
    pub expires: UnixMillis,
    /// Whether any certificate in the chain is currently outside its validity period.
    pub is_expired: bool,
}

impl ChainChecker {
    /// Parses the authorities and revocation lists of `trust`.
    ///
    /// # Errors
    /// [`TrustError`] if they are unusable.
    pub fn new(trust: &Trust) -> Result<Self, TrustError> {
        let algorithms = provider().signature_verification_algorithms.all;
        Ok(Self { store: Arc::new(TrustStore::with_any_lists(trust, &[], algorithms)?) })
    }

    /// Verifies a chain, given leaf first, and returns the contents of the leaf. An expired chain is accepted
    /// and marked as expired.
    ///
    /// # Errors
    /// The refusal that a handshake with this chain would produce, except [`Refusal::Expired`]. With
    /// [`Trust::Open`], the error is always [`Refusal::UnknownAuthority`].
    pub fn check(&self, chain: &[CertificateDer<'_>]) -> Result<Certified, Refusal> {
        self.store.certified(chain, UnixTime::now())
    }
}

impl TrustStore {
    /// See [`ChainChecker::check`].
    pub(super) fn certified(
        &self,
        chain: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<Certified, Refusal> {
        let bad = |why: &str| Refusal::BadCertificate(why.into());
        let (leaf, others) = chain.split_first().ok_or_else(|| bad("the chain is empty"))?;
        if self.is_open() {
            return Err(Refusal::UnknownAuthority);
        }
        let (from, until) = validity(leaf).ok_or_else(|| bad("its dates cannot be read"))?;
        let at = |moment| self.check(leaf, others, Side::Dialler, moment);
        let today = at(now);
        let is_expired = today == Err(Refusal::Expired);
        // Verify an expired chain at both ends of the leaf's validity period, because the CA certificate may
        // be valid at only one of them.
        let id = if is_expired { at(moment(until)).or_else(|_| at(moment(from))) } else { today }?;
        let claims = Claims::of(leaf).unwrap_or_default();
        let millis = |date: Date| UnixMillis(date.unix_seconds() * 1_000);
        Ok(Certified { id, claims, issued: millis(from), expires: millis(until), is_expired })
    }
}

fn moment(date: Date) -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_secs(date.unix_seconds()))
}
