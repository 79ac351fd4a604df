//! Passphrase-protected private keys, compatible with OpenSSL: PKCS#8 (RFC 5958 §3) with PBES2 (RFC 8018
//! §6.2).
//!
//! PBKDF2 with HMAC-SHA-256 derives an AES-256-CBC key from the passphrase. No other scheme is supported.

use aws_lc_rs::cipher::{
    AES_256, DecryptionContext, EncryptionContext, PaddedBlockDecryptingKey, PaddedBlockEncryptingKey,
    UnboundCipherKey,
};
use aws_lc_rs::iv::FixedLength;
use aws_lc_rs::pbkdf2::{self, PBKDF2_HMAC_SHA256};
use der::asn1::ObjectIdentifier;
use der::{Decode as _, Tag};
use macula_proto::SecretKey;
use yasna::DERWriter;

use super::asn1::{elements, split};
use super::error::CredentialError;

const PBES2: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.113549.1.5.13");
const PBKDF2: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.113549.1.5.12");
const HMAC_SHA_256: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.113549.2.9");
const AES_256_CBC: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.16.840.1.101.3.4.1.42");

/// PBKDF2 iteration count for new keys. Each passphrase guess costs a few tenths of a second.
const ROUNDS: u32 = 600_000;
/// Maximum accepted iteration count, so that a damaged or malicious file cannot stall the node.
const ROUNDS_MAX: u32 = 20_000_000;

/// The PBES2 parameters of an encrypted key.
pub(crate) struct Scheme<'a> {
    salt: &'a [u8],
    rounds: u32,
    iv: [u8; 16],
}

impl Scheme<'_> {
    fn key(&self, passphrase: &str) -> Option<UnboundCipherKey> {
        let mut key = [0; 32];
        let rounds = self.rounds.try_into().ok()?;
        pbkdf2::derive(PBKDF2_HMAC_SHA256, rounds, self.salt, passphrase.as_bytes(), &mut key);
        UnboundCipherKey::new(&AES_256, &key).ok()
    }
}

/// Encrypts a private key into a DER-encoded `EncryptedPrivateKeyInfo`.
pub(crate) fn encrypt(secret: &SecretKey, passphrase: &str) -> Vec<u8> {
    let salt: [u8; 16] = rand::random();
    let scheme = Scheme { salt: &salt, rounds: ROUNDS, iv: rand::random() };
    let mut key = secret.to_pkcs8();
    let encrypted = scheme.key(passphrase).and_then(|cipher| {
        let cipher = PaddedBlockEncryptingKey::cbc_pkcs7(cipher).ok()?;
        let context = EncryptionContext::Iv128(FixedLength::from(&scheme.iv));
        cipher.less_safe_encrypt(&mut key, context).ok()
    });
    encrypted.expect("key and IV lengths match AES-256-CBC");
    encode(&scheme, &key)
}

fn encode(scheme: &Scheme<'_>, ciphertext: &[u8]) -> Vec<u8> {
    let pbkdf2_parameters = |writer: DERWriter<'_>| {
        writer.write_sequence(|fields| {
            fields.next().write_bytes(scheme.salt);
            fields.next().write_u32(scheme.rounds);
            write_algorithm(fields.next(), HMAC_SHA_256, |writer: DERWriter<'_>| writer.write_null());
        });
    };
    let pbes2_parameters = |writer: DERWriter<'_>| {
        writer.write_sequence(|fields| {
            write_algorithm(fields.next(), PBKDF2, pbkdf2_parameters);
            write_algorithm(fields.next(), AES_256_CBC, |writer| writer.write_bytes(&scheme.iv));
        });
    };
    yasna::construct_der(|writer| {
        writer.write_sequence(|fields| {
            write_algorithm(fields.next(), PBES2, pbes2_parameters);
            fields.next().write_bytes(ciphertext);
        });
    })
}

/// Writes an `AlgorithmIdentifier`.
fn write_algorithm(writer: DERWriter<'_>, oid: ObjectIdentifier, parameters: impl FnOnce(DERWriter<'_>)) {
    let oid = yasna::models::ObjectIdentifier::new(oid.arcs().map(u64::from).collect());
    writer.write_sequence(|fields| {
        fields.next().write_oid(&oid);
        parameters(fields.next());
    });
}

pub(crate) fn decrypt(der: &[u8], passphrase: &str) -> Result<SecretKey, CredentialError> {
    let (scheme, encrypted) = read(der).ok_or(CredentialError::Cipher)?;
    let decrypt_with = |passphrase: &str| {
        let mut key = encrypted.to_vec();
        let cipher = PaddedBlockDecryptingKey::cbc_pkcs7(scheme.key(passphrase)?).ok()?;
        let context = DecryptionContext::Iv128(FixedLength::from(&scheme.iv));
        SecretKey::from_pkcs8(cipher.decrypt(&mut key, context).ok()?).ok()
    };
    // Version 0.1, like OpenSSL, treated a byte order mark in the passphrase file as part of the passphrase,
    // so retry with one.
    let decrypted = decrypt_with(passphrase).or_else(|| decrypt_with(&format!("\u{feff}{passphrase}")));
    decrypted.ok_or(CredentialError::Passphrase)
}

/// Returns the parameters and the ciphertext of an encrypted key, or `None` if it uses another scheme.
pub(crate) fn read(der: &[u8]) -> Option<(Scheme<'_>, &[u8])> {
    let (outer, _) = split(der)?;
    let mut parts = elements(outer.content);
    let scheme = parts.next()?;
    let encrypted = parts.next()?;
    let scheme = parameters(scheme.content, PBES2)?;
    let mut parts = elements(scheme);
    let derivation = parts.next()?;
    let cipher = parts.next()?;
    let iv = parameters(cipher.content, AES_256_CBC)?.try_into().ok()?;
    let mut parts = elements(parameters(derivation.content, PBKDF2)?);
    let salt = parts.next()?;
    let rounds = parts.next()?;
    // Skip the optional key length. If no PRF is given, the default is HMAC-SHA-1, which is not supported.
    let prf = parts.find(|part| part.tag == Tag::Sequence)?;
    let is_supported = elements(prf.content).next()?.is_oid(HMAC_SHA_256);
    let rounds = u32::from_der(rounds.whole).ok().filter(|rounds| *rounds <= ROUNDS_MAX)?;
    is_supported.then_some((Scheme { salt: salt.content, rounds, iv }, encrypted.content))
}

/// Returns the parameters of an `AlgorithmIdentifier` if its algorithm is `wanted`.
fn parameters(identifier: &[u8], wanted: ObjectIdentifier) -> Option<&[u8]> {
    let mut parts = elements(identifier);
    parts.next().filter(|oid| oid.is_oid(wanted))?;
    parts.next().map(|parameters| parameters.content)
}

#[cfg(test)]
mod tests {
    use super::super::documents::documents;
    use super::*;

    #[test]
    fn encoding_matches_openssl() {
        let sample = documents(include_bytes!("samples/encrypted.key")).unwrap().remove(0).der;
        let (scheme, ciphertext) = read(&sample).unwrap();
        assert_eq!(encode(&scheme, ciphertext), sample);
    }
}
