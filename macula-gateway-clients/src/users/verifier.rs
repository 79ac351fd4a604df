//! Password verification. Each distinct credential is hashed once, however many clients present it.

use std::collections::{HashMap, HashSet};
use std::hash::Hash;
use std::net::IpAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use aws_lc_rs::hmac::{Context, HMAC_SHA256, Key};
use macula::tasks::spawn_blocking;
use macula_http::source;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use super::guesses::{Attempt, Fingerprint, Guesses};
use super::password::PasswordHash;
use crate::error::SignInError;

/// Maximum number of passwords that are hashed in parallel. Each occupies a core.
const HASHED_AT_ONCE: usize = 2;

/// Maximum number of distinct credentials that wait to be hashed.
const WAITING_MAX: usize = 1_000;

/// Maximum size of each of the caches of correct and wrong credentials. A full cache is cleared.
const CACHED_MAX: usize = 100_000;

/// Delay before rejecting a blocked client, which slows down retry loops.
const BLOCKED_DELAY: Duration = Duration::from_millis(100);

/// Checks passwords, caches the results and limits guessing.
pub(super) struct Verifier {
    /// Per-process HMAC key for fingerprints. Passwords themselves are never cached.
    key: Key,
    right: Mutex<HashSet<Fingerprint>>,
    wrong: Mutex<HashSet<Fingerprint>>,
    pub(super) guesses: Guesses,
    /// Clients with the same credential wait here for the first one's result.
    credentials: KeyedSemaphore<Fingerprint>,
    /// Limits each address's share of the queue for `hashing`, for fairness between addresses.
    sources: KeyedSemaphore<IpAddr>,
    waiting: Semaphore,
    hashing: Arc<Semaphore>,
    hashes: Counter,
}

impl Verifier {
    /// Creates a verifier that counts the hashes it computes in `hashes`.
    pub(super) fn new(hashes: Counter) -> Arc<Self> {
        Arc::new(Self {
            key: Key::new(HMAC_SHA256, &rand::random::<[u8; 32]>()),
            right: Mutex::default(),
            wrong: Mutex::default(),
            guesses: Guesses::default(),
            credentials: KeyedSemaphore::new(1),
            sources: KeyedSemaphore::new(HASHED_AT_ONCE),
            waiting: Semaphore::new(WAITING_MAX),
            hashing: Arc::new(Semaphore::new(HASHED_AT_ONCE)),
            hashes,
        })
    }

    /// Checks `password` against `hashed`, which is `None` if there is no such user.
    pub(super) async fn verify(
        self: &Arc<Self>,
        user: &str,
        hashed: Option<Arc<PasswordHash>>,
        password: &[u8],
        from: IpAddr,
    ) -> Result<(), SignInError> {
        let hashed = hashed.unwrap_or_else(|| Arc::new(PasswordHash::dummy()));
        let fingerprint = self.fingerprint(user, &hashed, password);
        let attempt = Attempt { user: user.into(), from, fingerprint };
        let result = self.decide(attempt, hashed, password).await;
        if result == Err(SignInError::TooManyAttempts) {
            tokio::time::sleep(BLOCKED_DELAY).await;
        }
        result
    }

    async fn decide(
        self: &Arc<Self>,
        attempt: Attempt,
        hashed: Arc<PasswordHash>,
        password: &[u8],
    ) -> Result<(), SignInError> {
        // Guesses are only counted once hashed, so a cached password must not overtake earlier attempts from
        // the same address.
        let is_right = self.right.lock().contains(&attempt.fingerprint);
        if is_right && !self.guesses.is_familiar(&attempt) {
            drop(self.sources.acquire(source(attempt.from)).await);
        }
        // Check again after waiting: the result may now be cached, or the address may have run out of attempts.
        if let Some(result) = self.without_hashing(&attempt) {
            return result;
        }
        let credential_turn = self.credentials.acquire(attempt.fingerprint).await;
        if let Some(result) = self.without_hashing(&attempt) {
            return result;
        }
        let source_turn = self.sources.acquire(source(attempt.from)).await;
        let _permit = self.waiting.try_acquire().map_err(|_| SignInError::Unavailable)?;
        // A memory-hard hash takes all permits, so that only one is in memory at a time.
        let permits = if hashed.is_memory_hard() { HASHED_AT_ONCE as u32 } else { 1 };
        let core =
            self.hashing.clone().acquire_many_owned(permits).await.map_err(|_| SignInError::Unavailable)?;
        if let Some(result) = self.without_hashing(&attempt) {
            return result;
        }
        let verifier = self.clone();
        let password = password.to_vec();
        // The task finishes and records its result even if the client does not wait for it.
        let hashing = spawn_blocking(move || {
            let _permits = (credential_turn, source_turn, core);
            let is_right = hashed.matches(&password).ok_or(SignInError::Unavailable)?;
            verifier.hashes.inc();
            verifier.cache(attempt.fingerprint, is_right);
            verifier.conclude(&attempt, is_right)
        });
        hashing.await.unwrap_or(Err(SignInError::Unavailable))
    }

    /// Returns the result if the limits or the cache decide it.
    fn without_hashing(&self, attempt: &Attempt) -> Option<Result<(), SignInError>> {
        let is_right = self.right.lock().contains(&attempt.fingerprint);
        if let Err(error) = self.guesses.admit(Instant::now(), attempt, is_right) {
            return Some(Err(error));
        }
        let is_cached = is_right || self.wrong.lock().contains(&attempt.fingerprint);
        is_cached.then(|| self.conclude(attempt, is_right))
    }

    fn cache(&self, fingerprint: Fingerprint, is_right: bool) {
        let mut cache = if is_right { self.right.lock() } else { self.wrong.lock() };
        if cache.len() >= CACHED_MAX {
            cache.clear();
        }
        cache.insert(fingerprint);
    }

    fn conclude(&self, attempt: &Attempt, is_right: bool) -> Result<(), SignInError> {
        if is_right {
            self.guesses.note_success(attempt);
            return Ok(());
        }
        let count = self.guesses.note_failure(Instant::now(), attempt);
        if count.is_power_of_two() {
            let user = attempt.user.escape_debug();
            tracing::warn!(from = %attempt.from, %user, attempts_this_minute = count, "a client gave a wrong user name or password");
        }
        Err(SignInError::Wrong)
    }

    /// Computes the cache key of a credential. It covers the stored hash, so cached results do not outlive a
    /// password change.
    fn fingerprint(&self, user: &str, hashed: &PasswordHash, password: &[u8]) -> Fingerprint {
        let mut context = Context::with_key(&self.key);
        context.update(&hashed.digest().to_le_bytes());
        context.update(&user.len().to_le_bytes());
        context.update(user.as_bytes());
        context.update(password);
        context.sign().as_ref().try_into().expect("HMAC-SHA-256 has 32 bytes")
    }
}

/// One semaphore per key, which exists while it is in use.
struct KeyedSemaphore<K> {
    permits: usize,
    semaphores: Mutex<HashMap<K, Weak<Semaphore>>>,
}

impl<K: Eq + Hash> KeyedSemaphore<K> {
    fn new(permits: usize) -> Self {
        Self { permits, semaphores: Mutex::default() }
    }

    async fn acquire(&self, key: K) -> OwnedSemaphorePermit {
        self.semaphore(key).acquire_owned().await.expect("the semaphore is never closed")
    }

    fn semaphore(&self, key: K) -> Arc<Semaphore> {
        let mut semaphores = self.semaphores.lock();
        if let Some(semaphore) = semaphores.get(&key).and_then(Weak::upgrade) {
            return semaphore;
        }
        if semaphores.len() == semaphores.capacity() {
            semaphores.retain(|_, semaphore| semaphore.strong_count() > 0);
        }
        let semaphore = Arc::new(Semaphore::new(self.permits));
        semaphores.insert(key, Arc::downgrade(&semaphore));
        semaphore
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use futures_util::FutureExt as _;
    use futures_util::future::join_all;

    use super::*;

    const HOME: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));

    #[tokio::test]
    async fn concurrent_clients_cost_one_hash_per_distinct_password() {
        let verifier = Verifier::new(Counter::default());
        let hashed = Arc::new(PasswordHash::new(b"new"));
        // More clients than the hash queue holds, half of them with the old password, from one address and
        // from many.
        let attempts = (0..3_000_u32).map(|n| {
            let from = if n % 4 < 2 { HOME } else { Ipv4Addr::from(0x0A00_0000 + n).into() };
            verifier.verify("house", Some(hashed.clone()), if n % 2 == 0 { b"old" } else { b"new" }, from)
        });
        for (n, result) in join_all(attempts).await.into_iter().enumerate() {
            assert_eq!(result, if n % 2 == 0 { Err(SignInError::Wrong) } else { Ok(()) }, "{n}");
        }
        assert_eq!(verifier.hashes.get(), 2);
    }

    #[tokio::test]
    async fn memory_hard_hash_waits_until_no_other_hash_runs() {
        let verifier = Verifier::new(Counter::default());
        let hashed = PasswordHash::read("$argon2id$v=19$m=64,t=1,p=1$c2FsdHNhbHQ$c2FsdHNhbHQ").unwrap();
        let other = verifier.hashing.acquire().await.unwrap();
        let mut attempt = Box::pin(verifier.verify("anna", Some(Arc::new(hashed)), b"secret", HOME));
        assert_eq!((&mut attempt).now_or_never(), None);
        assert_eq!(verifier.waiting.available_permits(), WAITING_MAX - 1);
        // A hash that had started would own a reference to the verifier, or be counted already.
        assert_eq!((Arc::strong_count(&verifier), verifier.hashes.get()), (1, 0));
        drop(other);
        assert_eq!(attempt.await, Err(SignInError::Wrong));
    }

    #[tokio::test]
    async fn parallel_guesses_cannot_use_the_cache_to_get_past_the_limit() {
        let verifier = Verifier::new(Counter::default());
        let hashed = Arc::new(PasswordHash::new(b"19"));
        assert_eq!(verifier.verify("anna", Some(hashed.clone()), b"19", HOME).await, Ok(()));
        let stranger = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 2));
        let guesses: Vec<String> = (0..20_u32).map(|n| n.to_string()).collect();
        let attempts = guesses
            .iter()
            .map(|guess| verifier.verify("anna", Some(hashed.clone()), guess.as_bytes(), stranger));
        assert_eq!(join_all(attempts).await.pop(), Some(Err(SignInError::TooManyAttempts)));
    }

    #[tokio::test]
    async fn a_cached_result_applies_to_one_user_and_one_stored_password() {
        let verifier = Verifier::new(Counter::default());
        let first = Some(Arc::new(PasswordHash::new(b"first")));
        let second = Some(Arc::new(PasswordHash::new(b"second")));
        assert_eq!(verifier.verify("anna", first.clone(), b"first", HOME).await, Ok(()));
        assert_eq!(verifier.verify("anna", first, b"second", HOME).await, Err(SignInError::Wrong));
        assert_eq!(verifier.verify("ben", None, b"first", HOME).await, Err(SignInError::Wrong));
        assert_eq!(verifier.verify("anna", second.clone(), b"first", HOME).await, Err(SignInError::Wrong));
        assert_eq!(verifier.verify("anna", second, b"second", HOME).await, Ok(()));
    }
}
