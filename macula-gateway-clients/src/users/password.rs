//! Password hashes in the formats of `mosquitto_passwd`.
//!
//! ```text
//!   $7$ITERATIONS$SALT$HASH                             PBKDF2 with HMAC-SHA-512
//!   $6$SALT$HASH                                        SHA-512 of password and salt (older versions)
//!   $argon2id$v=19$m=KIB,t=PASSES,p=LANES$SALT$HASH     Argon2id (2.1), in base64 without padding
//! ```

use std::fmt;
use std::num::NonZeroU32;

use argon2::{Argon2, MIN_SALT_LEN, Params, Version};
use aws_lc_rs::constant_time::verify_slices_are_equal;
use aws_lc_rs::digest::{Context, SHA512, SHA512_OUTPUT_LEN};
use aws_lc_rs::pbkdf2::{self, PBKDF2_HMAC_SHA512};
use data_encoding::{BASE64, BASE64_NOPAD, Encoding};

use crate::hash::hash;

/// PBKDF2 iterations for new passwords, which take about 50 ms of CPU time.
const ITERATIONS: NonZeroU32 = NonZeroU32::new(100_000).expect("it is not zero");

/// Salt length for new passwords. mosquitto 2.0 accepts no other length, and 2.1 accepts it too.
const SALT_BYTES: usize = 12;

/// Maximum memory that an Argon2id hash may need. mosquitto's hashes need 46 MiB.
const MEMORY_KIB_MAX: u32 = 128 * 1024;

const MALFORMED: &str = "its hash is malformed";

/// A salted password hash.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PasswordHash {
    algorithm: Algorithm,
    salt: Vec<u8>,
    hash: Vec<u8>,
    /// The user's second password during a rotation, which follows after a space.
    second: Option<Box<Self>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Algorithm {
    Sha512,
    Pbkdf2 { iterations: NonZeroU32 },
    Argon2id(Params),
}

impl PasswordHash {
    /// Hashes a new password.
    pub(super) fn new(password: &[u8]) -> Self {
        let salt = rand::random::<[u8; SALT_BYTES]>().to_vec();
        let mut hash = vec![0; SHA512_OUTPUT_LEN];
        pbkdf2::derive(PBKDF2_HMAC_SHA512, ITERATIONS, &salt, password, &mut hash);
        Self { algorithm: Algorithm::Pbkdf2 { iterations: ITERATIONS }, salt, hash, second: None }
    }

    /// Returns a hash that matches no password. Verifying unknown users against it prevents user enumeration
    /// by timing.
    pub(super) fn dummy() -> Self {
        let algorithm = Algorithm::Pbkdf2 { iterations: ITERATIONS };
        Self { algorithm, salt: vec![0; SALT_BYTES], hash: vec![0; SHA512_OUTPUT_LEN], second: None }
    }

    /// Parses the hash field of a users file.
    pub(super) fn read(text: &str) -> Result<Self, &'static str> {
        let Some((first, second)) = text.split_once(' ') else { return Self::read_one(text) };
        let first = Self::read_one(first)?;
        Ok(Self { second: Some(Box::new(Self::read_one(second).map_err(|_| MALFORMED)?)), ..first })
    }

    fn read_one(text: &str) -> Result<Self, &'static str> {
        let fields: Vec<&str> = text.split('$').collect();
        let (algorithm, salt, hash) = match *fields {
            ["", "7", iterations, salt, hash] => {
                let iterations =
                    iterations.parse().map_err(|_| "the iteration count must be from 1 to 4294967295")?;
                (Algorithm::Pbkdf2 { iterations }, salt, hash)
            }
            ["", "6", salt, hash] => (Algorithm::Sha512, salt, hash),
            ["", "argon2id", "v=19", costs, salt, hash] => {
                let params = argon2_params(costs).ok_or(MALFORMED)?;
                if params.m_cost() > MEMORY_KIB_MAX {
                    return Err("its hash needs more than 128 MiB of memory: set the password again");
                }
                (Algorithm::Argon2id(params), salt, hash)
            }
            ["", ..] => return Err("unsupported hash format: expected `$7$`, `$6$` or `$argon2id$v=19$`"),
            _ => return Err("it is not hashed"),
        };
        let encoding = algorithm.encoding();
        let salt = encoding.decode(salt.as_bytes()).map_err(|_| MALFORMED)?;
        let hash = encoding.decode(hash.as_bytes()).map_err(|_| MALFORMED)?;
        let has_valid_lengths = match algorithm {
            Algorithm::Argon2id(_) => salt.len() >= MIN_SALT_LEN && hash.len() >= Params::MIN_OUTPUT_LEN,
            Algorithm::Sha512 | Algorithm::Pbkdf2 { .. } => hash.len() == SHA512_OUTPUT_LEN,
        };
        if !has_valid_lengths {
            return Err(MALFORMED);
        }
        Ok(Self { algorithm, salt, hash, second: None })
    }

    /// Returns a number that changes whenever the password is set, even to the same value. It is stored with
    /// sessions, so it must not change between releases.
    pub fn digest(&self) -> u64 {
        self.first_digest().wrapping_add(self.second.as_ref().map_or(0, |second| second.digest()))
    }

    /// Returns whether all passwords of the hash with this [`digest`](Self::digest) are still valid.
    pub fn includes(&self, digest: u64) -> bool {
        digest == self.digest()
            || self
                .second
                .as_ref()
                .is_some_and(|second| [self.first_digest(), second.digest()].contains(&digest))
    }

    fn first_digest(&self) -> u64 {
        let iterations: u32 = match &self.algorithm {
            Algorithm::Sha512 => 0,
            Algorithm::Pbkdf2 { iterations } => iterations.get(),
            Algorithm::Argon2id(params) => params.t_cost(),
        };
        hash(&[&iterations.to_le_bytes(), &self.hash, &self.salt])
    }

    /// Returns whether [`matches`](Self::matches) allocates up to [`MEMORY_KIB_MAX`].
    pub(super) fn is_memory_hard(&self) -> bool {
        matches!(self.algorithm, Algorithm::Argon2id(_))
            || self.second.as_ref().is_some_and(|it| it.is_memory_hard())
    }

    /// Returns whether `password` matches, or `None` if there is not enough memory to find out. Blocks while
    /// it computes the hash.
    pub(super) fn matches(&self, password: &[u8]) -> Option<bool> {
        let verified = match &self.algorithm {
            Algorithm::Sha512 => {
                let mut context = Context::new(&SHA512);
                context.update(password);
                context.update(&self.salt);
                verify_slices_are_equal(context.finish().as_ref(), &self.hash)
            }
            Algorithm::Pbkdf2 { iterations } => {
                pbkdf2::verify(PBKDF2_HMAC_SHA512, *iterations, &self.salt, password, &self.hash)
            }
            Algorithm::Argon2id(params) => {
                let argon2 = Argon2::new(argon2::Algorithm::Argon2id, Version::V0x13, params.clone());
                let mut computed = vec![0; self.hash.len()];
                argon2.hash_password_into(password, &self.salt, &mut computed).ok()?;
                verify_slices_are_equal(&computed, &self.hash)
            }
        };
        match &self.second {
            Some(second) if verified.is_err() => second.matches(password),
            _ => Some(verified.is_ok()),
        }
    }
}

impl fmt::Display for PasswordHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.algorithm {
            Algorithm::Sha512 => f.write_str("$6")?,
            Algorithm::Pbkdf2 { iterations } => write!(f, "$7${iterations}")?,
            Algorithm::Argon2id(params) => {
                write!(
                    f,
                    "$argon2id$v=19$m={},t={},p={}",
                    params.m_cost(),
                    params.t_cost(),
                    params.p_cost()
                )?;
            }
        }
        let encoding = self.algorithm.encoding();
        write!(f, "${}${}", encoding.encode(&self.salt), encoding.encode(&self.hash))?;
        self.second.iter().try_for_each(|second| write!(f, " {second}"))
    }
}

impl Algorithm {
    fn encoding(&self) -> Encoding {
        if matches!(self, Self::Argon2id(_)) { BASE64_NOPAD } else { BASE64 }
    }
}

/// Parses `m=KIB,t=PASSES,p=LANES`.
fn argon2_params(text: &str) -> Option<Params> {
    let (memory_kib, rest) = text.strip_prefix("m=")?.split_once(",t=")?;
    let (passes, lanes) = rest.split_once(",p=")?;
    Params::new(memory_kib.parse().ok()?, passes.parse().ok()?, lanes.parse().ok()?, None).ok()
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

    /// Hashes of `secret` with the parameters and the 64-byte salts of mosquitto 2.1, computed by libargon2
    /// and OpenSSL.
    const LONG_SALTS: [&str; 3] = [
        "$argon2id$v=19$m=47104,t=1,p=1$QnKA8Z5nRV+beCoKPKd3d2/toOBn1LkNA0myz7SlJrsv5vfvpBkGlLtWWGwDgn+eHsWgQeZpRyvtB///kr/Jlg$MJnHXFHFDSkctZRjquEDY6/9CwuG6WwHH3RE7TDhhl3t+5Sj1hXAIclh0z4118sovodOsojsrrCxrhLwVjo3ig",
        "$7$1000$j1Wcg6QT/NTKJkpqcvga9JVGpo6N7lkdylrRknJQGHK82vKRq5xZkaV5TUFCXgXxk2yGaUY/CfsqsFUOlIkdhQ==$jnRzuJMoqhedC+p8XVeZ5AmV/Mv/48iCRQ8oQs12iBv8m84werTeIb851PyvCIFEWAiQcNSOMWxrwdTGacb8Kw==",
        "$6$j1Wcg6QT/NTKJkpqcvga9JVGpo6N7lkdylrRknJQGHK82vKRq5xZkaV5TUFCXgXxk2yGaUY/CfsqsFUOlIkdhQ==$SA0FUopGsXOGERxLvKoFK3KFQYBgx1xi7S06Puey+4pAtiEtxBt7v72qUg4Fcj+kwryOMIiVxwpiYtN1jMAIKw==",
    ];

    #[test]
    fn a_second_password_keeps_the_first_valid_until_it_is_removed() {
        let [old, new] = [b"old", b"new"].map(|password| PasswordHash::new(password));
        let both = PasswordHash::read(&format!("{new} {old}")).unwrap();
        assert_eq!([b"old", b"new", b"odd"].map(|it| both.matches(it).unwrap()), [true, true, false]);
        assert!(both.includes(old.digest()) && both.includes(new.digest()));
        assert!(!new.includes(old.digest()) && !new.includes(both.digest()));
        assert!(PasswordHash::read(&format!("{both} {old}")).is_err());
    }

    #[test]
    fn mosquitto_hashes_are_verified() {
        for (hashed, password) in SAMPLES.into_iter().chain(LONG_SALTS.map(|hashed| (hashed, "secret"))) {
            let read = PasswordHash::read(hashed).unwrap();
            assert_eq!(read.matches(password.as_bytes()), Some(true), "{hashed}");
            assert_eq!([read.matches(b""), read.matches(b"Secret")], [Some(false); 2], "{hashed}");
            assert_eq!(read.to_string(), hashed);
        }
    }

    #[test]
    fn new_hash_round_trips() {
        let hashed = PasswordHash::new(b"secret");
        assert_eq!(PasswordHash::read(&hashed.to_string()), Ok(hashed.clone()));
        assert_eq!([hashed.matches(b"secret"), hashed.matches(b"secret ")], [Some(true), Some(false)]);
        assert_ne!(hashed, PasswordHash::new(b"secret"), "each hash has a fresh salt");
        assert_eq!(PasswordHash::dummy().matches(b""), Some(false));
    }

    #[test]
    fn new_hash_has_the_field_lengths_of_mosquitto_2_0() {
        let shape = |text: &str| text.split('$').skip(3).map(str::len).collect::<Vec<_>>();
        let written = PasswordHash::new(b"secret").to_string();
        assert!(written.starts_with("$7$"), "{written}");
        assert_eq!(shape(&written), shape(SAMPLES[0].0));
    }

    #[test]
    fn invalid_hashes_report_the_cause() {
        let hash = BASE64.encode(&[7; SHA512_OUTPUT_LEN]);
        for (text, why) in [
            ("secret".to_owned(), "it is not hashed"),
            (format!("$7$0$c2FsdA==${hash}"), "the iteration count must be"),
            (format!("$7$9999999999$c2FsdA==${hash}"), "the iteration count must be"),
            ("$7$101$c2FsdA==$c2FsdA==".into(), "its hash is malformed"),
            ("$argon2id$v=19$m=1$x$y".into(), "its hash is malformed"),
            ("$argon2id$v=19$m=64,t=1,p=1$c2FsdA$c2FsdA".into(), "its hash is malformed"),
            (LONG_SALTS[0].replace("m=47104", "m=2097152"), "its hash needs more than 128 MiB"),
            ("$2y$10$c2FsdA".into(), "unsupported hash format"),
        ] {
            assert!(PasswordHash::read(&text).unwrap_err().starts_with(why), "{text}");
        }
    }
}
