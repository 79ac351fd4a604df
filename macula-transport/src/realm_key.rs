//! Sealing what members of a realm leave with nodes that may be in others.
//!
//! ```text
//!   0 │ id of the key, 8 bytes │ nonce, 12 bytes │ the value, encrypted with ChaCha20-Poly1305 (RFC 8439) │ tag, 16 bytes
//! ```
//!
//! No value begins with a 0 that is not sealed, since no protobuf message does. The nonce is a code of the value under the key, so that
//! equal values stay equal: whoever keeps them sees that, and no more.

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

/// The key of a realm. Its members have it; the authority that certifies them for the realm hands it out.
#[derive(Clone, PartialEq, Eq)]
pub struct RealmKey([u8; 32]);

impl RealmKey {
    /// A key from its 32 bytes.
    pub const fn from_bytes(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    /// Its 32 bytes. Keep them secret.
    pub const fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }

    /// Seals a value that is left at `place`. Nobody can pass it off as one of another place.
    pub fn seal(&self, place: &Key, value: &[u8]) -> Bytes {
        let code = MacKey::new(&self.0).mac(&[b"nonce", place.as_bytes(), value]);
        let nonce: [u8; NONCE_BYTES] = std::array::from_fn(|at| code[at]);
        let mut sealed = [&[SEALED][..], &self.id(), &nonce, value].concat();
        let (head, body) = sealed.split_at_mut(1 + ID_BYTES + NONCE_BYTES);
        let tag = self.cipher(nonce).encrypt_in_place(0, &associated(place, head), body);
        sealed.extend_from_slice(tag.expect("no value is too long for the cipher").as_ref());
        sealed.into()
    }

    /// Opens what a member has sealed with this key and left at `place`.
    pub fn open(&self, place: &Key, sealed: &[u8]) -> Option<Bytes> {
        let (head, body) = sealed.split_at_checked(1 + ID_BYTES + NONCE_BYTES)?;
        if !Self::is_sealed(sealed) || head[1..=ID_BYTES] != self.id() {
            return None;
        }
        let cipher = self.cipher(head[1 + ID_BYTES..].try_into().ok()?);
        let mut body = body.to_vec();
        let opened = cipher.decrypt_in_place(0, &associated(place, head), &mut body).ok()?;
        Some(Bytes::copy_from_slice(opened))
    }

    /// Whether a value is sealed, with whatever key.
    pub fn is_sealed(value: &[u8]) -> bool {
        value.first() == Some(&SEALED)
    }

    fn id(&self) -> [u8; ID_BYTES] {
        let code = MacKey::new(&self.0).mac(&[b"id"]);
        std::array::from_fn(|at| code[at])
    }

    /// The cipher as TLS has it for QUIC packets: the nonce is combined with a packet number, which is always 0 here.
    fn cipher(&self, nonce: [u8; NONCE_BYTES]) -> Box<dyn PacketKey> {
        let suites = provider().cipher_suites.clone();
        let suite =
            suites.into_iter().find(|suite| suite.suite() == CipherSuite::TLS13_CHACHA20_POLY1305_SHA256);
        let suite = suite.and_then(|suite| suite.tls13()?.quic_suite());
        let suite = suite.expect("all providers that this crate is built with have ChaCha20-Poly1305");
        suite.quic.packet_key(AeadKey::from(self.0), Iv::from(nonce))
    }
}

/// What is authenticated beside the value.
fn associated(place: &Key, head: &[u8]) -> Vec<u8> {
    [place.as_bytes(), head].concat()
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
    fn a_value_opens_with_its_key_at_its_place_alone() {
        let key = RealmKey::from_bytes([1; 32]);
        let other = RealmKey::from_bytes([2; 32]);
        let place = |name| Key::derive("topic", &Realm::default(), name);
        let here = place("a");
        for value in [&b""[..], b"secret", &[7; 1_000]] {
            let sealed = key.seal(&here, value);
            assert!(RealmKey::is_sealed(&sealed) && sealed.len() <= value.len() + SEAL_BYTES_MAX);
            assert!(value.is_empty() || !sealed.windows(value.len()).any(|window| window == value));
            assert_eq!(key.open(&here, &sealed).as_deref(), Some(value));
            assert_eq!(key.seal(&here, value), sealed, "it is announced once");
            assert_eq!((key.open(&place("b"), &sealed), other.open(&here, &sealed)), (None, None));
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
