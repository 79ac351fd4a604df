//! Password hashes in the formats of `mosquitto_passwd`.
//!
//! ```text
//!   $7$ITERATIONS$SALT$HASH    PBKDF2 with HMAC-SHA-512
//!   $6$SALT$HASH               SHA-512 of password and salt (older versions)
//! ```

use std::fmt;
use std::num::NonZeroU32;

use aws_lc_rs::constant_time::verify_slices_are_equal;
use aws_lc_rs::digest::{Context, SHA512, SHA512_OUTPUT_LEN};
use aws_lc_rs::pbkdf2::{self, PBKDF2_HMAC_SHA512};
use data_encoding::BASE64;

use crate::router::hash;

/// PBKDF2 iterations for new passwords, which take about 50 ms of CPU time.
const ITERATIONS: NonZeroU32 = NonZeroU32::new(100_000).expect("it is not zero");

/// Maximum accepted iteration count. Higher counts would occupy a core for many seconds.
const ITERATIONS_MAX: u32 = 10_000_000;

/// A salted password hash.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PasswordHash {
    /// PBKDF2 iteration count, or `None` for a single round of SHA-512.
    iterations: Option<NonZeroU32>,
    salt: Vec<u8>,
    hash: Vec<u8>,
}

impl PasswordHash {
    /// Hashes a new password.
    pub(super) fn new(password: &[u8]) -> Self {
        let salt = rand::random::<[u8; 16]>().to_vec();
        let mut hash = vec![0; SHA512_OUTPUT_LEN];
        pbkdf2::derive(PBKDF2_HMAC_SHA512, ITERATIONS, &salt, password, &mut hash);
        Self { iterations: Some(ITERATIONS), salt, hash }
    }

    /// Returns a hash that matches no password. Verifying unknown users against it prevents user enumeration
    /// by timing.
    pub(super) fn dummy() -> Self {
        Self { iterations: Some(ITERATIONS), salt: vec![0; 16], hash: vec![0; SHA512_OUTPUT_LEN] }
    }

    /// Parses the hash field of a users file.
    pub(super) fn read(text: &str) -> Result<Self, &'static str> {
        let fields: Vec<&str> = text.split('$').collect();
        let (iterations, salt, hash) = match *fields {
            ["", "7", iterations, salt, hash] => {
                let iterations = iterations.parse::<NonZeroU32>().ok();
                let iterations = iterations.filter(|iterations| iterations.get() <= ITERATIONS_MAX);
                (Some(iterations.ok_or("the iteration count must be from 1 to 10000000")?), salt, hash)
            }
            ["", "6", salt, hash] => (None, salt, hash),
            ["", ..] => return Err("unsupported hash format: expected `$7$` or `$6$`"),
            _ => return Err("it is not hashed"),
        };
        let decoded = |part: &str| BASE64.decode(part.as_bytes()).map_err(|_| "its hash is malformed");
        let salt = decoded(salt)?;
        let hash = decoded(hash)?;
        if hash.len() != SHA512_OUTPUT_LEN {
            return Err("its hash is malformed");
        }
        Ok(Self { iterations, salt, hash })
    }

    /// Returns a number that changes whenever the password is set, even to the same value.
    pub(crate) fn digest(&self) -> u64 {
        let iterations = self.iterations.map_or(0, NonZeroU32::get);
        hash(&[&iterations.to_le_bytes(), &self.hash, &self.salt])
    }

    /// Returns whether `password` matches. May block for a fraction of a second.
    pub(super) fn is(&self, password: &[u8]) -> bool {
        match self.iterations {
            Some(iterations) => {
                pbkdf2::verify(PBKDF2_HMAC_SHA512, iterations, &self.salt, password, &self.hash).is_ok()
            }
            None => {
                let mut context = Context::new(&SHA512);
                context.update(password);
                context.update(&self.salt);
                verify_slices_are_equal(context.finish().as_ref(), &self.hash).is_ok()
            }
        }
    }
}

impl fmt::Display for PasswordHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let salt = BASE64.encode(&self.salt);
        let hash = BASE64.encode(&self.hash);
        match self.iterations {
            Some(iterations) => write!(f, "$7${iterations}${salt}${hash}"),
            None => write!(f, "$6${salt}${hash}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Hashes written by `mosquitto_passwd` 2.0.11, with their passwords.
    const SAMPLES: [(&str, &str); 3] = [
        (
            "$7$101$OeSvI54RJcQo4747$nXsuZH6MCso71llqbtBrjFFH6AXhm+GmI4Xe/8mdHRVE96k3qmUvHQqIaoOqBjTED8x90GgO1zYK/mc6rYKueg==",
            "secret",
        ),
        (
            "$7$101$7V7Jn+XxdHRhpPjw$V52AJGmgWECronJlDpqipomLXCaPOpS5z68khM7vlNv5uLQHF0VeIGbEOov6a9up75+zSngEOj/HcfRqtKQRSA==",
            "pässword with spaces",
        ),
        (
            "$6$9qSZPCk/shbNbnq6$mo6PJDyNnAvf6RFpgIK+JYOdalMS2oLpagpk/V5pKFMEol42lLOCLhx/R9d8o+pRXptr9rdl/p2fAICHXJUx4g==",
            "x",
        ),
    ];

    #[test]
    fn mosquitto_hashes_are_verified() {
        for (hashed, password) in SAMPLES {
            let read = PasswordHash::read(hashed).unwrap();
            assert!(read.is(password.as_bytes()) && !read.is(b"") && !read.is(b"Secret"), "{hashed}");
            assert_eq!(read.to_string(), hashed);
        }
    }

    #[test]
    fn new_hash_round_trips() {
        let hashed = PasswordHash::new(b"secret");
        assert_eq!(PasswordHash::read(&hashed.to_string()), Ok(hashed.clone()));
        assert!(hashed.is(b"secret") && !hashed.is(b"secret "));
        assert_ne!(hashed, PasswordHash::new(b"secret"), "each hash has a fresh salt");
        assert!(!PasswordHash::dummy().is(b""));
    }

    #[test]
    fn invalid_hashes_report_the_cause() {
        let hash = BASE64.encode(&[7; SHA512_OUTPUT_LEN]);
        for (text, why) in [
            ("secret".to_owned(), "it is not hashed"),
            (format!("$7$0$c2FsdA==${hash}"), "the iteration count must be"),
            (format!("$7$99999999$c2FsdA==${hash}"), "the iteration count must be"),
            ("$7$101$c2FsdA==$c2FsdA==".into(), "its hash is malformed"),
            ("$argon2id$v=19$m=1$x$y".into(), "unsupported hash format"),
        ] {
            assert!(PasswordHash::read(&text).unwrap_err().starts_with(why), "{text}");
        }
    }
}
