//! Encryption of values that realm members store on nodes outside the realm.
//!
//! ```text
//!   0 │ key id, 8 bytes │ nonce, 12 bytes │ value, encrypted with ChaCha20-Poly1305 (RFC 8439) │ tag, 16 bytes
//! ```
//!
//! The leading 0 marks a sealed value, since no protobuf message starts with that byte. The nonce is an HMAC
//! of the value, so encryption is deterministic: the storing node learns only whether two values are equal.

use std::fmt;

use bytes::Bytes;
use macula_proto::Key;
use macula_proto::limits::SEAL_BYTES_MAX;
use rustls::CipherSuite;
use rustls::crypto::cipher::{AeadKey, Iv};
use rustls::quic::PacketKey;

use crate::hmac::MacKey;
use crate::quic::provider;

const SEALED: u8 = 0;
const ID_BYTES: usize = 8;
const NONCE_BYTES: usize = 12;
const TAG_BYTES: usize = 16;
const _: () = assert!(1 + ID_BYTES + NONCE_BYTES + TAG_BYTES <= SEAL_BYTES_MAX);

/// The symmetric key of a realm. The authority distributes it to the nodes that it certifies for that realm.
#[derive(Clone, PartialEq, Eq)]
pub struct RealmKey([u8; 32]);

impl RealmKey {
    /// Creates a key from its raw bytes.
    pub const fn from_bytes(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    /// Returns the raw key. Keep it secret.
    pub const fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }

    /// Encrypts a value that will be stored at `location`. The result cannot be opened for any other
    /// location.
    pub fn seal(&self, location: &Key, value: &[u8]) -> Bytes {
        let code = MacKey::new(&self.0).mac(&[b"nonce", location.as_bytes(), value]);
        let nonce: [u8; NONCE_BYTES] = std::array::from_fn(|at| code[at]);
        let mut sealed = [&[SEALED][..], &self.id(), &nonce, value].concat();
        let (head, body) = sealed.split_at_mut(1 + ID_BYTES + NONCE_BYTES);
        let tag = self.cipher(nonce).encrypt_in_place(0, &associated(location, head), body);
        sealed.extend_from_slice(tag.expect("values are within the cipher's length limit").as_ref());
        sealed.into()
    }

    /// Decrypts a value, or returns `None` unless it was sealed with this key for `location`.
    pub fn open(&self, location: &Key, sealed: &[u8]) -> Option<Bytes> {
        let (head, body) = sealed.split_at_checked(1 + ID_BYTES + NONCE_BYTES)?;
        if !Self::is_sealed(sealed) || head[1..=ID_BYTES] != self.id() {
            return None;
        }
        let cipher = self.cipher(head[1 + ID_BYTES..].try_into().ok()?);
        let mut body = body.to_vec();
        let opened = cipher.decrypt_in_place(0, &associated(location, head), &mut body).ok()?;
        Some(Bytes::copy_from_slice(opened))
    }

    /// Returns whether a value is marked as sealed, with any key.
    pub fn is_sealed(value: &[u8]) -> bool {
        value.first() == Some(&SEALED)
    }

    fn id(&self) -> [u8; ID_BYTES] {
        let code = MacKey::new(&self.0).mac(&[b"id"]);
        std::array::from_fn(|at| code[at])
    }

    /// Returns the TLS provider's ChaCha20-Poly1305 cipher for QUIC packets. That cipher XORs the nonce with
    /// a packet number, so callers always pass 0.
    fn cipher(&self, nonce: [u8; NONCE_BYTES]) -> Box<dyn PacketKey> {
        let suites = provider().cipher_suites.clone();
        let suite =
            suites.into_iter().find(|suite| suite.suite() == CipherSuite::TLS13_CHACHA20_POLY1305_SHA256);
        let suite = suite.and_then(|suite| suite.tls13()?.quic_suite());
        let suite = suite.expect("all providers that this crate is built with have ChaCha20-Poly1305");
        suite.quic.packet_key(AeadKey::from(self.0), Iv::from(nonce))
    }
}

/// Returns the associated data that is authenticated along with the value.
fn associated(location: &Key, head: &[u8]) -> Vec<u8> {
    [location.as_bytes(), head].concat()
}

impl fmt::Debug for RealmKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RealmKey")
    }
}

#[cfg(test)]
mod tests {
    use macula_proto::Realm;

    use super::*;

    #[test]
    fn value_opens_only_with_same_key_and_location() {
        let key = RealmKey::from_bytes([1; 32]);
        let other = RealmKey::from_bytes([2; 32]);
        let location = |name| Key::derive("topic", &Realm::default(), name);
        let here = location("a");
        for value in [&b""[..], b"secret", &[7; 1_000]] {
            let sealed = key.seal(&here, value);
            assert!(RealmKey::is_sealed(&sealed) && sealed.len() <= value.len() + SEAL_BYTES_MAX);
            assert!(value.is_empty() || !sealed.windows(value.len()).any(|window| window == value));
            assert_eq!(key.open(&here, &sealed).as_deref(), Some(value));
            assert_eq!(key.seal(&here, value), sealed, "sealing is deterministic");
            assert_eq!((key.open(&location("b"), &sealed), other.open(&here, &sealed)), (None, None));
            for at in 0..sealed.len() {
                let mut changed = sealed.to_vec();
                changed[at] ^= 1;
                assert_eq!(key.open(&here, &changed), None, "byte {at}");
            }
            assert_eq!(key.open(&here, &sealed[..sealed.len() - 1]), None);
        }
        assert_eq!(key.open(&here, b""), None);
    }
}
