//! The certificate authority of a closed mesh, which admits only nodes that the authority has certified.

use macula_proto::{NodeId, PublicKey, Realm, SecretKey, Signer as _, UnixMillis};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyIdMethod, KeyUsagePurpose, SanType, SerialNumber, date_time_ymd,
};
use rustls::pki_types::CertificateDer;
use sha2::{Digest as _, Sha256};
use webpki::EndEntityCert;

use crate::claims::{Claims, ClaimsError};
use crate::credential::error::CredentialError;
use crate::credential::{self, name};
use crate::hmac::MacKey;
use crate::identity::{CertificateKey, certificate_params};
use crate::quic::certificate::{key_and_subject, key_identifier, may_certify};
use crate::{ChainChecker, RealmKey, Trust};

/// Latest allowed expiry date, in Unix seconds. This is the year 4096, when self-signed certificates expire.
const SECONDS_MAX: u64 = 67_090_118_400;

/// A certificate authority: the key that signs node certificates, and the CA certificate that nodes trust.
///
/// ```
/// use macula_proto::{SecretKey, Signer as _, UnixMillis};
/// use macula_transport::{Authority, ChainChecker, Claims, Trust};
///
/// let authority = Authority::generate("home");
/// let node = SecretKey::generate(&mut rand::rng());
/// let claims = Claims { roles: vec!["sensor".into()], ..Claims::default() };
/// let certificate = authority.certify(&node.public_key(), &claims, UnixMillis(0), UnixMillis(4_000_000_000_000))?;
///
/// let trust = Trust::Authority { roots: vec![authority.certificate().clone()], crls: Vec::new() };
/// let certified = ChainChecker::new(&trust)?.check(&[certificate])?;
/// assert_eq!((certified.id, certified.claims), (node.node_id(), claims));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
pub struct Authority {
    secret: SecretKey,
    certificate: CertificateDer<'static>,
    /// The issuer name and key identifier that are written into issued certificates.
    params: CertificateParams,
}

/// Errors from loading an authority or issuing a certificate.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AuthorityError {
    /// The certificate or key file has unusable content.
    #[error(transparent)]
    Content(#[from] CredentialError),
    /// The certificate does not match the key.
    #[error("the authority's certificate does not match its private key")]
    OtherKey,
    /// The certificate is not a CA certificate.
    #[error("not a CA certificate: `basicConstraints` must be `CA:TRUE`")]
    NoAuthority,
    /// The authority's subject name cannot be copied exactly into the issuer field of new certificates.
    #[error(
        "the authority's name cannot be written into certificates: create an authority whose subject has only a common name"
    )]
    Name,
    /// The claims are invalid.
    #[error(transparent)]
    Claims(#[from] ClaimsError),
    /// The validity period is empty.
    #[error("a certificate must expire after it becomes valid")]
    Dates,
}

impl Authority {
    /// Generates a key and a self-signed CA certificate with the common name `name`, valid until 4096.
    pub fn generate(name: &str) -> Self {
        let secret = SecretKey::generate(&mut rand::rng());
        let mut params = certificate_params(&secret.node_id());
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, name);
        params.subject_alt_names = Vec::new();
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params.not_before = date_time_ymd(1970, 1, 1);
        let certificate = params.self_signed(&CertificateKey::new(&secret));
        let certificate = certificate.expect("fixed fields and an Ed25519 key always encode").der().clone();
        Self { secret, certificate, params }
    }

    /// Loads an authority from its certificate and Ed25519 PKCS#8 key, each in PEM or DER.
    ///
    /// The files may come from this crate or from other tools such as OpenSSL.
    ///
    /// # Errors
    /// Fails if either input is unusable, or if the key does not match the certificate.
    pub fn from_pem(certificate: &[u8], key: &[u8]) -> Result<Self, AuthorityError> {
        Self::from_parts(certificate, credential::private_key(key)?)
    }

    /// Like [`from_pem`](Self::from_pem), but decrypts the key with `passphrase` if it is encrypted.
    ///
    /// # Errors
    /// As for `from_pem`, and [`CredentialError::Passphrase`] if the passphrase is wrong.
    #[cfg(feature = "aws-lc-rs")]
    pub fn from_pem_with(certificate: &[u8], key: &[u8], passphrase: &str) -> Result<Self, AuthorityError> {
        let decrypt = |encrypted: &[u8]| credential::encrypted::decrypt(encrypted, passphrase);
        Self::from_parts(certificate, credential::private_key_with(key, decrypt)?)
    }

    fn from_parts(certificate: &[u8], secret: SecretKey) -> Result<Self, AuthorityError> {
        let matches_key = |found: &CertificateDer<'_>| {
            key_and_subject(found).is_ok_and(|(key, _)| key == secret.public_key())
        };
        let certificate = credential::certificates(certificate)?
            .into_iter()
            .find(matches_key)
            .ok_or(AuthorityError::OtherKey)?;
        if !may_certify(&certificate) {
            return Err(AuthorityError::NoAuthority);
        }
        let subject = EndEntityCert::try_from(&certificate).map_err(|_| AuthorityError::NoAuthority)?;
        let mut params = CertificateParams::default();
        params.distinguished_name = name::read(subject.subject()).ok_or(AuthorityError::Name)?;
        let identifier = key_identifier(&certificate).unwrap_or_default().to_vec();
        params.key_identifier_method = KeyIdMethod::PreSpecified(identifier);
        let authority = Self { secret, certificate, params };
        if authority.issues_valid_certificates() { Ok(authority) } else { Err(AuthorityError::Name) }
    }

    /// Returns whether a sample certificate from this authority verifies. Verification fails unless the
    /// issuer name matches the authority's subject byte for byte.
    fn issues_valid_certificates(&self) -> bool {
        let trust = Trust::Authority { roots: vec![self.certificate.clone()], crls: Vec::new() };
        let sample =
            self.certify(&self.secret.public_key(), &Claims::default(), UnixMillis(0), UnixMillis(1_000));
        let checked = ChainChecker::new(&trust).ok().zip(sample.ok());
        checked.is_some_and(|(checker, sample)| checker.check(&[sample]).is_ok())
    }

    /// Returns the CA certificate, which nodes configure as a trust anchor.
    pub fn certificate(&self) -> &CertificateDer<'static> {
        &self.certificate
    }

    /// Returns the CA certificate as PEM.
    pub fn certificate_pem(&self) -> String {
        credential::pem("CERTIFICATE", &self.certificate)
    }

    /// Returns the private key as PKCS#8 PEM. Keep it secret, because it can certify any node.
    pub fn key_pem(&self) -> String {
        credential::pem("PRIVATE KEY", &self.secret.to_pkcs8())
    }

    /// Returns the private key as encrypted PKCS#8 PEM that OpenSSL can read.
    ///
    /// Key derivation takes a few tenths of a second, to slow down passphrase guessing.
    #[cfg(feature = "aws-lc-rs")]
    pub fn encrypted_key_pem(&self, passphrase: &str) -> String {
        let encrypted = credential::encrypted::encrypt(&self.secret, passphrase);
        credential::pem("ENCRYPTED PRIVATE KEY", &encrypted)
    }

    /// Derives the encryption key for `realm`, which is distributed to the nodes certified for that realm.
    ///
    /// The result depends only on the authority's key and the arguments. Change `number` to rotate the key.
    pub fn realm_key(&self, realm: &Realm, number: u64) -> RealmKey {
        let own = MacKey::new(&Sha256::digest(self.secret.to_pkcs8()));
        let name = realm.as_str().as_bytes();
        RealmKey::from_bytes(own.mac(&[b"macula/1 realm key\0", &number.to_be_bytes(), name]))
    }

    /// Returns the private key, for signing statements that the whole mesh must trust.
    pub fn secret(&self) -> &SecretKey {
        &self.secret
    }

    /// Returns the id of the authority's key.
    pub fn id(&self) -> NodeId {
        self.secret.node_id()
    }

    /// Issues a certificate for `key` that is valid between `from` and `until`, truncated to whole seconds.
    ///
    /// Nodes refuse the certificate while their clock is before `from`, so backdate it to tolerate slow
    /// clocks.
    ///
    /// # Errors
    /// [`AuthorityError::Claims`] or [`AuthorityError::Dates`].
    pub fn certify(
        &self,
        key: &PublicKey,
        claims: &Claims,
        from: UnixMillis,
        until: UnixMillis,
    ) -> Result<CertificateDer<'static>, AuthorityError> {
        claims.check()?;
        let [from, until] = [from, until].map(|date| (date.0 / 1_000).min(SECONDS_MAX));
        if from >= until {
            return Err(AuthorityError::Dates);
        }
        let date = |seconds| time::OffsetDateTime::UNIX_EPOCH + std::time::Duration::from_secs(seconds);
        let mut params = certificate_params(&key.node_id());
        params.not_before = date(from);
        params.not_after = date(until);
        params.serial_number = Some(serial_number());
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        // An authority without a key identifier is matched by name only.
        params.use_authority_key_identifier_extension =
            !matches!(&self.params.key_identifier_method, KeyIdMethod::PreSpecified(id) if id.is_empty());
        let uri = |uri: String| SanType::URI(uri.try_into().expect("checked names are ASCII"));
        params.subject_alt_names.extend(claims.uris().map(uri));
        let issuer = Issuer::from_params(&self.params, CertificateKey::new(&self.secret));
        let certificate = params.signed_by(&Subject(key), &issuer);
        Ok(certificate.expect("checked fields and Ed25519 keys always encode").der().clone())
    }
}

/// Adapts the public key being certified to rcgen.
struct Subject<'a>(&'a PublicKey);

impl rcgen::PublicKeyData for Subject<'_> {
    fn der_bytes(&self) -> &[u8] {
        self.0.as_bytes()
    }

    fn algorithm(&self) -> &'static rcgen::SignatureAlgorithm {
        &rcgen::PKCS_ED25519
    }
}

/// Returns a random positive serial number. Revocation lists require serials to be unique per authority.
fn serial_number() -> SerialNumber {
    let mut serial: [u8; 16] = rand::random();
    serial[0] = serial[0] & 0x7f | 0x40;
    SerialNumber::from(serial.to_vec())
}

#[cfg(test)]
#[path = "authority_test.rs"]
mod tests;
