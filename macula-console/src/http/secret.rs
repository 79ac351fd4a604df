//! Generation and hashing of tokens, sign-in codes and session cookies.

use data_encoding::{BASE64URL_NOPAD, HEXLOWER};
use sha2::{Digest as _, Sha256};

/// Prefix that lets secret scanners recognize a leaked secret.
const PREFIX: &str = "macula_";

/// Returns a secret with 256 random bits, which makes guessing infeasible.
pub(super) fn new() -> String {
    format!("{PREFIX}{}", BASE64URL_NOPAD.encode(&rand::random::<[u8; 32]>()))
}

/// Returns whether a text looks like the result of [`new`].
pub(super) fn is_secret(text: &str) -> bool {
    text.trim().strip_prefix(PREFIX).is_some_and(|random| random.len() > 32)
}

/// Returns the stored form of a secret. Only hashes are compared, so timing reveals nothing about the secret.
pub(super) fn hash(secret: &str) -> String {
    HEXLOWER.encode(&Sha256::digest(secret.trim()))
}
