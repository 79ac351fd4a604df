//! Private keys under a passphrase, as openssl writes and reads them: PKCS#8 (RFC 5958 §3) with PBES2 (RFC 8018 §6.2).
//!
//! ```text
//!   passphrase ── PBKDF2 with HMAC-SHA-256, salt, rounds ──▶ key ── AES-256-CBC, its own first block ──▶ the private key
//! ```

use aws_lc_rs::cipher::{
    AES_256, DecryptionContext, EncryptionContext, PaddedBlockDecryptingKey, PaddedBlockEncryptingKey,
    UnboundCipherKey,
};
use aws_lc_rs::iv::FixedLength;
use aws_lc_rs::pbkdf2::{self, PBKDF2_HMAC_SHA256};
use macula_proto::SecretKey;

use super::CredentialError;
use super::der::{INTEGER, NULL, OCTET_STRING, OID, SEQUENCE, elements, split, write};

const PBES2: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x05, 0x0d];
const PBKDF2: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x05, 0x0c];
const HMAC_SHA_256: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x02, 0x09];
const AES_256_CBC: &[u8] = &[0x60, 0x86, 0x48, 0x01, 0x65, 0x03, 0x04, 0x01, 0x2a];

/// What guessing one passphrase costs: some tenths of a second of computing.
const ROUNDS: u32 = 600_000;
/// A file that asks for more is damaged, or there to keep this node busy.
const ROUNDS_MAX: u32 = 20_000_000;

/// How a key is encrypted.
pub(crate) struct Scheme<'a> {
    salt: &'a [u8],
    rounds: u32,
    first_block: [u8; 16],
}

impl Scheme<'_> {
    fn key(&self, passphrase: &str) -> Option<UnboundCipherKey> {
        let mut key = [0; 32];
        let rounds = self.rounds.try_into().ok()?;
        pbkdf2::derive(PBKDF2_HMAC_SHA256, rounds, self.salt, passphrase.as_bytes(), &mut key);
        UnboundCipherKey::new(&AES_256, &key).ok()
    }
}

/// Encrypts a private key; returns the DER document.
pub(crate) fn encrypt(secret: &SecretKey, passphrase: &str) -> Vec<u8> {
    let salt: [u8; 16] = rand::random();
    let scheme = Scheme { salt: &salt, rounds: ROUNDS, first_block: rand::random() };
    let mut key = secret.to_pkcs8();
    let encrypted = scheme.key(passphrase).and_then(|cipher| {
        let cipher = PaddedBlockEncryptingKey::cbc_pkcs7(cipher).ok()?;
        let begin = EncryptionContext::Iv128(FixedLength::from(&scheme.first_block));
        cipher.less_safe_encrypt(&mut key, begin).ok()
    });
    encrypted.expect("the key and the first block have the lengths that the cipher wants");
    let function = write(SEQUENCE, &[&write(OID, &[HMAC_SHA_256]), &write(NULL, &[])]);
    let rounds = write(INTEGER, &[&ROUNDS.to_be_bytes()[1..]]);
    let derivation = write(SEQUENCE, &[&write(OCTET_STRING, &[&salt]), &rounds, &function]);
    let derivation = write(SEQUENCE, &[&write(OID, &[PBKDF2]), &derivation]);
    let cipher =
        write(SEQUENCE, &[&write(OID, &[AES_256_CBC]), &write(OCTET_STRING, &[&scheme.first_block])]);
    let scheme = write(SEQUENCE, &[&write(OID, &[PBES2]), &write(SEQUENCE, &[&derivation, &cipher])]);
    write(SEQUENCE, &[&scheme, &write(OCTET_STRING, &[&key])])
}

/// Decrypts a private key.
pub(crate) fn decrypt(der: &[u8], passphrase: &str) -> Result<SecretKey, CredentialError> {
    let (scheme, encrypted) = read(der).ok_or(CredentialError::Cipher)?;
    let decrypt_with = |passphrase: &str| {
        let mut key = encrypted.to_vec();
        let cipher = PaddedBlockDecryptingKey::cbc_pkcs7(scheme.key(passphrase)?).ok()?;
        let begin = DecryptionContext::Iv128(FixedLength::from(&scheme.first_block));
        SecretKey::from_pkcs8(cipher.decrypt(&mut key, begin).ok()?).ok()
    };
    // Version 0.1, like openssl, took a passphrase file's byte order mark for a part of the passphrase.
    let decrypted = decrypt_with(passphrase).or_else(|| decrypt_with(&format!("\u{feff}{passphrase}")));
    decrypted.ok_or(CredentialError::Passphrase)
}

/// Takes such a document apart; `None` if it is encrypted in another way.
pub(crate) fn read(der: &[u8]) -> Option<(Scheme<'_>, &[u8])> {
    let (outer, _) = split(der)?;
    let mut parts = elements(outer.content);
    let scheme = parts.next()?;
    let encrypted = parts.next()?;
    let scheme = parameters(scheme.content, PBES2)?;
    let mut parts = elements(scheme);
    let derivation = parts.next()?;
    let cipher = parts.next()?;
    let first_block = parameters(cipher.content, AES_256_CBC)?.try_into().ok()?;
    let mut parts = elements(parameters(derivation.content, PBKDF2)?);
    let salt = parts.next()?;
    let rounds = parts.next()?;
    // The length of the key may stand in between. Without a function, it is an older one.
    let function = parts.find(|part| part.tag == SEQUENCE)?;
    let is_known = elements(function.content).next()?.content == HMAC_SHA_256;
    let rounds = rounds.content.iter().try_fold(0_u32, |sum, byte| {
        sum.checked_mul(256)?.checked_add(u32::from(*byte)).filter(|sum| *sum <= ROUNDS_MAX)
    })?;
    is_known.then_some((Scheme { salt: salt.content, rounds, first_block }, encrypted.content))
}

/// What stands behind the name of an algorithm, if it is this one.
fn parameters<'a>(identifier: &'a [u8], wanted: &[u8]) -> Option<&'a [u8]> {
    let mut parts = elements(identifier);
    (parts.next()?.content == wanted).then(|| parts.next()).flatten().map(|found| found.content)
}
