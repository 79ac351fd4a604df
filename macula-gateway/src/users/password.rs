//! Hashed passwords, as `mosquitto_passwd` writes them.
//!
//! ```text
//!   $7$ITERATIONS$SALT$HASH    PBKDF2 with HMAC-SHA-512
//!   $6$SALT$HASH               SHA-512 of password and salt, as old versions write it
//! ```

use std::fmt;
use std::num::NonZeroU32;

use aws_lc_rs::constant_time::verify_slices_are_equal;
use aws_lc_rs::digest::{Context, SHA512, SHA512_OUTPUT_LEN};
use aws_lc_rs::pbkdf2::{self, PBKDF2_HMAC_SHA512};
use data_encoding::BASE64;

use crate::router::hash;

/// For new passwords. It takes a processor about 50 ms.
const ITERATIONS: NonZeroU32 = NonZeroU32::new(100_000).expect("it is not zero");

/// More would keep a processor busy for seconds.
const ITERATIONS_MAX: u32 = 10_000_000;

/// A password of which nobody can tell what it was.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Hashed {
    /// `None`: a single round.
    iterations: Option<NonZeroU32>,
    salt: Vec<u8>,
    hash: Vec<u8>,
}

impl Hashed {
    /// Hashes a new password.
    pub(super) fn new(password: &[u8]) -> Self {
        let salt = rand::random::<[u8; 16]>().to_vec();
        let mut hash = vec![0; SHA512_OUTPUT_LEN];
        pbkdf2::derive(PBKDF2_HMAC_SHA512, ITERATIONS, &salt, password, &mut hash);
        Self { iterations: Some(ITERATIONS), salt, hash }
    }

    /// Nobody's. To compare with it takes as long as with a new one, so that nobody learns which users there are.
    pub(super) fn nobodys() -> Self {
        Self { iterations: Some(ITERATIONS), salt: vec![0; 16], hash: vec![0; SHA512_OUTPUT_LEN] }
    }

    /// Reads one, or says what is wrong.
    pub(super) fn read(text: &str) -> Result<Self, &'static str> {
        let fields: Vec<&str> = text.split('$').collect();
        let (iterations, salt, hash) = match *fields {
            ["", "7", iterations, salt, hash] => {
                let iterations = iterations.parse::<NonZeroU32>().ok();
                let iterations = iterations.filter(|iterations| iterations.get() <= ITERATIONS_MAX);
                (Some(iterations.ok_or("it has no number of iterations from 1 to 10000000")?), salt, hash)
            }
            ["", "6", salt, hash] => (None, salt, hash),
            ["", ..] => return Err("it is hashed in another way than `$7$` and `$6$`"),
            _ => return Err("it is not hashed"),
        };
        let decoded = |part: &str| BASE64.decode(part.as_bytes()).map_err(|_| "its hash is damaged");
        let salt = decoded(salt)?;
        let hash = decoded(hash)?;
        if hash.len() != SHA512_OUTPUT_LEN {
            return Err("its hash is damaged");
        }
        Ok(Self { iterations, salt, hash })
    }

    /// Returns a number that changes whenever the password is set, even to the same value.
    pub(crate) fn digest(&self) -> u64 {
        let iterations = self.iterations.map_or(0, NonZeroU32::get);
        hash(&[&iterations.to_le_bytes(), &self.hash, &self.salt])
    }

    /// Whether this is the password. It may take a fraction of a second.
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

impl fmt::Display for Hashed {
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

    /// Written by `mosquitto_passwd` 2.0.11, with the passwords behind them.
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
    fn passwords_of_mosquitto_are_understood() {
        for (hashed, password) in SAMPLES {
            let read = Hashed::read(hashed).unwrap();
            assert!(read.is(password.as_bytes()) && !read.is(b"") && !read.is(b"Secret"), "{hashed}");
            assert_eq!(read.to_string(), hashed);
        }
    }

    #[test]
    fn a_new_password_can_be_written_and_read() {
        let hashed = Hashed::new(b"secret");
        assert_eq!(Hashed::read(&hashed.to_string()), Ok(hashed.clone()));
        assert!(hashed.is(b"secret") && !hashed.is(b"secret "));
        assert_ne!(hashed, Hashed::new(b"secret"), "each has a salt of its own");
        assert!(!Hashed::nobodys().is(b""));
    }

    #[test]
    fn what_cannot_be_used_says_why() {
        let hash = BASE64.encode(&[7; SHA512_OUTPUT_LEN]);
        for (text, why) in [
            ("secret".to_owned(), "it is not hashed"),
            (format!("$7$0$c2FsdA==${hash}"), "it has no number of iterations"),
            (format!("$7$99999999$c2FsdA==${hash}"), "it has no number of iterations"),
            ("$7$101$c2FsdA==$c2FsdA==".into(), "its hash is damaged"),
            ("$argon2id$v=19$m=1$x$y".into(), "it is hashed in another way"),
        ] {
            assert!(Hashed::read(&text).unwrap_err().starts_with(why), "{text}");
        }
    }
}
