//! Identity keys (Ed25519, RFC 8032) and signed envelopes.

use std::fmt;

use bytes::Bytes;
use ed25519_dalek::pkcs8::{DecodePrivateKey, EncodePrivateKey};
use ed25519_dalek::{Signer as _, SigningKey, VerifyingKey};
use sha2::{Digest, Sha256};

use crate::{NodeId, wire};

/// DER prefix of an Ed25519 SubjectPublicKeyInfo (RFC 8410 §4); the 32 key bytes follow.
const SPKI_PREFIX: [u8; 12] = [0x30, 0x2a, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x03, 0x21, 0x00];

/// An error from parsing a key.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum KeyError {
    /// Not a 32-byte Ed25519 public key.
    #[error("not an Ed25519 public key")]
    Public,
    /// Not an Ed25519 private key in PKCS#8 form.
    #[error("not an Ed25519 private key in PKCS#8 form")]
    Private,
    /// The SubjectPublicKeyInfo contains a key of another algorithm.
    #[error("the certificate's key is not Ed25519")]
    Spki,
}

/// An error from verifying a signed envelope.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SignedError {
    /// A required envelope is absent.
    #[error("the signed envelope is missing")]
    Missing,
    /// The envelope's public key is invalid.
    #[error("signed envelope: {0}")]
    Key(KeyError),
    /// The signature is not 64 bytes long.
    #[error("invalid signature length: {0} bytes (expected 64)")]
    Length(usize),
    /// The signature is not valid for this body, key and domain.
    #[error("the signature does not match")]
    Mismatch,
}

crate::from_causes!(SignedError: Key(KeyError));

/// A domain separation tag. It is signed along with the data, so that a signature made for one purpose is
/// invalid for any other.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Domain(&'static str);

impl Domain {
    /// The handshake's hello message. The signature is bound to the connection.
    pub const HELLO: Self = Self("macula/1 hello");
    /// A member's statement that it is alive, including its tags.
    pub const ALIVE: Self = Self("macula/1 alive");
    /// A member's statement that it is leaving.
    pub const LEAVE: Self = Self("macula/1 leave");
    /// A member's report that another member is not responding.
    pub const SUSPECT: Self = Self("macula/1 suspect");
    /// A directory record, signed by the node that announces it.
    pub const RECORD: Self = Self("macula/1 record");
    /// A message forwarded through a broadcast tree, signed by its publisher.
    pub const TREE: Self = Self("macula/1 tree");
    /// A retained value in shared state, signed by its publisher.
    pub const RETAINED: Self = Self("macula/1 retained");
    /// A statement from a certificate authority to the nodes of its mesh.
    pub const STATEMENT: Self = Self("macula/1 statement");
    /// A certificate request, signed with the key to be certified.
    pub const CERTIFY: Self = Self("macula/1 certify");
    /// A node's list of its durable subscriptions.
    pub const DURABLE: Self = Self("macula/1 durable");
    /// A deployment of a plugin, signed by an operator's node.
    pub const PLUGIN: Self = Self("macula/1 plugin");
    /// A policy for the whole mesh.
    pub const POLICY: Self = Self("macula/1 policy");

    /// Returns the input to the signature: the tag, a zero byte and `bytes`.
    pub fn message(self, bytes: &[u8]) -> Vec<u8> {
        let mut message = Vec::with_capacity(self.0.len() + 1 + bytes.len());
        message.extend_from_slice(self.0.as_bytes());
        message.push(0);
        message.extend_from_slice(bytes);
        message
    }
}

/// An Ed25519 public key.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct PublicKey([u8; 32]);

impl PublicKey {
    /// Parses the 32-byte encoding defined in RFC 8032 §5.1.5.
    ///
    /// # Errors
    /// Returns [`KeyError::Public`] if the length is wrong or the point is not on the curve.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, KeyError> {
        let bytes: [u8; 32] = bytes.try_into().map_err(|_| KeyError::Public)?;
        VerifyingKey::from_bytes(&bytes).map_err(|_| KeyError::Public)?;
        Ok(Self(bytes))
    }

    /// Parses a DER SubjectPublicKeyInfo, as found in a certificate.
    ///
    /// # Errors
    /// Returns [`KeyError::Spki`] for another algorithm and [`KeyError::Public`] for an invalid point.
    pub fn from_spki(der: &[u8]) -> Result<Self, KeyError> {
        Self::from_bytes(der.strip_prefix(&SPKI_PREFIX).ok_or(KeyError::Spki)?)
    }

    /// Returns the raw 32 bytes.
    pub const fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }

    /// Encodes the key as a DER SubjectPublicKeyInfo.
    pub fn to_spki(&self) -> Vec<u8> {
        [SPKI_PREFIX.as_slice(), &self.0].concat()
    }

    /// Returns the node id of this key, the SHA-256 hash of its SubjectPublicKeyInfo.
    /// `openssl pkey -pubin -outform DER | sha256sum` prints the same hash.
    pub fn node_id(&self) -> NodeId {
        NodeId::from_bytes(Sha256::digest(self.to_spki()).into())
    }
}

impl fmt::Debug for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "PublicKey(of {})", self.node_id().short())
    }
}

/// An Ed25519 signature.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Signature([u8; 64]);

impl Signature {
    /// Wraps 64 raw bytes.
    pub const fn from_bytes(bytes: [u8; 64]) -> Self {
        Self(bytes)
    }

    /// Returns the raw bytes.
    pub const fn as_bytes(&self) -> &[u8; 64] {
        &self.0
    }
}

impl fmt::Debug for Signature {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Signature(..)")
    }
}

/// Signs on behalf of a node. State machines receive a signer and never hold a private key.
pub trait Signer: Send + Sync + 'static {
    /// Returns the key that verifies this signer's signatures.
    fn public_key(&self) -> PublicKey;

    /// Signs `bytes` for `domain`.
    fn sign(&self, domain: Domain, bytes: &[u8]) -> Signature;
}

/// A message and its signature, for batch verification.
#[derive(Clone, Copy, Debug)]
pub struct SignedBytes<'a> {
    /// The signer's public key.
    pub key: PublicKey,
    /// The domain of the signature.
    pub domain: Domain,
    /// The signed message.
    pub bytes: &'a [u8],
    /// The signature.
    pub signature: Signature,
}

/// Verifies signatures. It is injected so that a simulation of thousands of nodes can use a cheaper scheme.
pub trait Verifier: Send + Sync + 'static {
    /// Returns whether `signature` was made by `key` over `bytes` for `domain`.
    fn verify(&self, key: &PublicKey, domain: Domain, bytes: &[u8], signature: &Signature) -> bool;

    /// Returns whether all signatures are valid. For hundreds of signatures, batch verification takes about a
    /// third of the time.
    ///
    /// The holder of a private key can craft signatures on which this method and [`verify`](Self::verify)
    /// disagree. Neither accepts a forgery.
    fn verify_all(&self, signed: &[SignedBytes<'_>]) -> bool {
        signed.iter().all(|one| self.verify(&one.key, one.domain, one.bytes, &one.signature))
    }
}

/// The production verifier: strict Ed25519, which rejects malleable signatures and small-order keys.
#[derive(Clone, Copy, Debug, Default)]
pub struct Ed25519Verifier;

impl Verifier for Ed25519Verifier {
    fn verify(&self, key: &PublicKey, domain: Domain, bytes: &[u8], signature: &Signature) -> bool {
        let Ok(key) = VerifyingKey::from_bytes(&key.0) else { return false };
        let signature = ed25519_dalek::Signature::from_bytes(&signature.0);
        key.verify_strict(&domain.message(bytes), &signature).is_ok()
    }

    #[cfg(feature = "batch")]
    fn verify_all(&self, signed: &[SignedBytes<'_>]) -> bool {
        let mut keys = Vec::with_capacity(signed.len());
        let mut known = std::collections::BTreeMap::new();
        for SignedBytes { key, .. } in signed {
            let key = *known.entry(key.0).or_insert_with(|| VerifyingKey::from_bytes(&key.0).ok());
            let Some(key) = key.filter(|key| !key.is_weak()) else { return false };
            keys.push(key);
        }
        let messages: Vec<_> = signed.iter().map(|one| one.domain.message(one.bytes)).collect();
        let messages: Vec<_> = messages.iter().map(Vec::as_slice).collect();
        let signature = |one: &SignedBytes<'_>| ed25519_dalek::Signature::from_bytes(&one.signature.0);
        let signatures: Vec<_> = signed.iter().map(signature).collect();
        ed25519_dalek::verify_batch(&messages, &signatures, &keys).is_ok()
    }
}

/// A node's private key. It is zeroed when dropped, and its `Debug` output shows only the node id.
#[derive(Clone)]
pub struct SecretKey(SigningKey);

impl SecretKey {
    /// Generates a random key.
    pub fn generate(rng: &mut impl rand::CryptoRng) -> Self {
        let mut seed = [0; 32];
        rng.fill_bytes(&mut seed);
        Self::from_seed(seed)
    }

    /// Creates the key from a 32-byte seed (RFC 8032 §5.1.5).
    pub fn from_seed(seed: [u8; 32]) -> Self {
        Self(SigningKey::from_bytes(&seed))
    }

    /// Parses a PKCS#8 DER document.
    ///
    /// # Errors
    /// Returns [`KeyError::Private`] unless it contains an Ed25519 key.
    pub fn from_pkcs8(der: &[u8]) -> Result<Self, KeyError> {
        SigningKey::from_pkcs8_der(der).map(Self).map_err(|_| KeyError::Private)
    }

    /// Writes a PKCS#8 DER document (RFC 8410, version 1).
    pub fn to_pkcs8(&self) -> Vec<u8> {
        let without_public =
            ed25519_dalek::pkcs8::KeypairBytes { secret_key: self.0.to_bytes(), public_key: None };
        without_public.to_pkcs8_der().expect("32 bytes always encode").as_bytes().to_vec()
    }

    /// Returns the node id of this key.
    pub fn node_id(&self) -> NodeId {
        self.public_key().node_id()
    }

    /// Signs without a domain tag. This is meant for TLS, which has its own domain separation.
    pub fn sign_raw(&self, bytes: &[u8]) -> Signature {
        Signature(self.0.sign(bytes).to_bytes())
    }
}

impl Signer for SecretKey {
    fn public_key(&self) -> PublicKey {
        PublicKey(self.0.verifying_key().to_bytes())
    }

    fn sign(&self, domain: Domain, bytes: &[u8]) -> Signature {
        self.sign_raw(&domain.message(bytes))
    }
}

impl fmt::Debug for SecretKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SecretKey(of {})", self.node_id().short())
    }
}

/// Puts `body` into a signed envelope.
pub fn seal(signer: &dyn Signer, domain: Domain, body: Bytes) -> wire::Signed {
    let signature = signer.sign(domain, &body);
    wire::Signed {
        public_key: Bytes::copy_from_slice(signer.public_key().as_bytes()),
        signature: Bytes::copy_from_slice(signature.as_bytes()),
        body,
    }
}

/// Verifies a signed envelope against the exact bytes received, and returns the signer and the body.
///
/// # Errors
/// Returns the first validation error.
pub fn open(
    verifier: &dyn Verifier,
    domain: Domain,
    envelope: Option<&wire::Signed>,
) -> Result<(NodeId, Bytes), SignedError> {
    let envelope = envelope.ok_or(SignedError::Missing)?;
    let key = PublicKey::from_bytes(&envelope.public_key)?;
    let signature: [u8; 64] =
        envelope.signature.as_ref().try_into().map_err(|_| SignedError::Length(envelope.signature.len()))?;
    if !verifier.verify(&key, domain, &envelope.body, &Signature(signature)) {
        return Err(SignedError::Mismatch);
    }
    Ok((key.node_id(), envelope.body.clone()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(seed: u8) -> SecretKey {
        SecretKey::from_seed([seed; 32])
    }

    #[test]
    fn pkcs8_and_spki_round_trip() {
        let secret = key(1);
        let back = SecretKey::from_pkcs8(&secret.to_pkcs8()).unwrap();
        assert_eq!(back.node_id(), secret.node_id());
        let public = secret.public_key();
        assert_eq!(PublicKey::from_spki(&public.to_spki()), Ok(public));
        assert_eq!(PublicKey::from_spki(b"rsa"), Err(KeyError::Spki));
        assert!(SecretKey::from_pkcs8(b"garbage").is_err());
    }

    #[test]
    fn batch_is_valid_only_if_every_signature_is() {
        let keys = [key(1), key(2)];
        let bodies = (0..200).map(|n| [n; 50]).collect::<Vec<_>>();
        let signed = |(n, bytes)| {
            let key: &SecretKey = &keys[n % 2];
            let signature = key.sign(Domain::RETAINED, bytes);
            SignedBytes { key: key.public_key(), domain: Domain::RETAINED, bytes, signature }
        };
        let signed: Vec<_> = bodies.iter().map(|body| &body[..]).enumerate().map(signed).collect();
        assert!(Ed25519Verifier.verify_all(&signed) && Ed25519Verifier.verify_all(&[]));
        let good = signed[100];
        for bad in [
            SignedBytes { bytes: b"other", ..good },
            SignedBytes { domain: Domain::RECORD, ..good },
            SignedBytes { key: keys[1].public_key(), ..good },
            SignedBytes { signature: signed[101].signature, ..good },
        ] {
            let mut signed = signed.clone();
            signed[100] = bad;
            assert!(!Ed25519Verifier.verify_all(&signed));
        }
    }

    #[test]
    fn an_envelope_opens_only_for_its_own_domain_bytes_and_key() {
        let sealed = seal(&key(1), Domain::ALIVE, Bytes::from_static(b"body"));
        let opened = open(&Ed25519Verifier, Domain::ALIVE, Some(&sealed));
        assert_eq!(opened, Ok((key(1).node_id(), Bytes::from_static(b"body"))));

        assert_eq!(open(&Ed25519Verifier, Domain::LEAVE, Some(&sealed)), Err(SignedError::Mismatch));
        assert_eq!(open(&Ed25519Verifier, Domain::ALIVE, None), Err(SignedError::Missing));

        let mut tampered = sealed.clone();
        tampered.body = Bytes::from_static(b"bodY");
        assert_eq!(open(&Ed25519Verifier, Domain::ALIVE, Some(&tampered)), Err(SignedError::Mismatch));

        let mut stolen = sealed.clone();
        stolen.public_key = Bytes::copy_from_slice(key(2).public_key().as_bytes());
        assert_eq!(open(&Ed25519Verifier, Domain::ALIVE, Some(&stolen)), Err(SignedError::Mismatch));

        let mut short = sealed;
        short.signature = Bytes::from_static(b"short");
        assert_eq!(open(&Ed25519Verifier, Domain::ALIVE, Some(&short)), Err(SignedError::Length(5)));
    }
}
