//! Secrets that let somebody in: tokens, codes, and cookies.

use data_encoding::{BASE64URL_NOPAD, HEXLOWER};
use sha2::{Digest as _, Sha256};

/// What each begins with: those who search for leaked secrets find it by that.
const PREFIX: &str = "macula_";

/// 256 random bits, so nobody has to count guesses.
pub(super) fn new() -> String {
    format!("{PREFIX}{}", BASE64URL_NOPAD.encode(&rand::random::<[u8; 32]>()))
}

/// Returns whether a text looks like the result of [`new`].
pub(super) fn is_secret(text: &str) -> bool {
    text.trim().strip_prefix(PREFIX).is_some_and(|random| random.len() > 32)
}

/// What is remembered of one. Two are compared by this alone, so that the time it takes tells nothing about them.
pub(super) fn hash(secret: &str) -> String {
    HEXLOWER.encode(&Sha256::digest(secret.trim()))
}
