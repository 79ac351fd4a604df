//! Limits on password guessing.
//!
//! Only distinct wrong passwords count. A device that repeats an outdated password learns nothing, and must
//! not lock out other clients at its address.

use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher as _, RandomState};
use std::net::IpAddr;
use std::time::Duration;

use macula_http::source;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::error::SignInError;

const MINUTE: Duration = Duration::from_secs(60);

/// Maximum number of wrong passwords per minute for one user from one address.
const PER_USER_MAX: u32 = 10;

/// Maximum number of wrong passwords per minute from one remote address, for all users together.
const PER_SOURCE_MAX: u32 = 100;

/// Maximum attempts per minute during which a blocked address may still use a password it has signed in with before.
const PER_FAMILIAR_MAX: u32 = 1_000;

/// Maximum number of entries in each table. Further counts share one entry, and a full set is cleared.
const ENTRIES_MAX: usize = 65_536;

/// A keyed hash of a user name, the user's stored password hash and the password that a client sent.
pub(super) type Fingerprint = [u8; 32];

/// One attempt to sign in with a password.
pub(super) struct Attempt {
    pub(super) user: Box<str>,
    pub(super) from: IpAddr,
    pub(super) fingerprint: Fingerprint,
}

/// Recent attempts to sign in.
#[derive(Default)]
pub(super) struct Guesses {
    hasher: RandomState,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Start of the minute that `counts` and `blocked` cover.
    since: Option<Instant>,
    counts: HashMap<u64, u32>,
    /// The first address and user that were blocked in this minute.
    blocked: Option<(IpAddr, Box<str>)>,
    /// Pairs of address and credential that have failed.
    failed: HashSet<u64>,
    /// Pairs of address and user that have signed in.
    familiar: HashSet<u64>,
}

impl Guesses {
    /// Decides whether the client may learn the result of `attempt`. `is_right` is set if the password is
    /// already known to be correct.
    pub(super) fn admit(&self, now: Instant, attempt: &Attempt, is_right: bool) -> Result<(), SignInError> {
        let mut state = self.state.lock();
        state.advance(now);
        if state.failed.contains(&self.of_credential(attempt)) {
            return Err(SignInError::Wrong);
        }
        let of_user = self.of_user(attempt);
        let is_source_open =
            attempt.from.is_loopback() || state.count(self.of_source(attempt)) < PER_SOURCE_MAX;
        if is_source_open && state.count(of_user) < PER_USER_MAX {
            return Ok(());
        }
        // Admitting the right password reveals that the others were wrong, so this exception has a limit too.
        if state.familiar.contains(&of_user) {
            if is_right && state.count(of_user) < PER_FAMILIAR_MAX {
                return Ok(());
            }
            state.increment(of_user);
        }
        state.blocked.get_or_insert_with(|| (attempt.from, attempt.user.clone()));
        Err(SignInError::TooManyAttempts)
    }

    /// Returns whether the user has signed in from this address before.
    pub(super) fn is_familiar(&self, attempt: &Attempt) -> bool {
        self.state.lock().familiar.contains(&self.of_user(attempt))
    }

    pub(super) fn note_success(&self, attempt: &Attempt) {
        insert_bounded(&mut self.state.lock().familiar, self.of_user(attempt));
    }

    /// Counts a wrong password, and returns the number for this user and address in the current minute.
    pub(super) fn note_failure(&self, now: Instant, attempt: &Attempt) -> u32 {
        let mut state = self.state.lock();
        state.advance(now);
        state.since.get_or_insert(now);
        insert_bounded(&mut state.failed, self.of_credential(attempt));
        state.increment(self.of_source(attempt));
        state.increment(self.of_user(attempt))
    }

    /// Lifts all blocks, because the passwords have changed.
    pub(super) fn reset(&self) {
        self.state.lock().reset();
    }

    /// Returns an address and a user whose attempts are currently refused.
    pub(super) fn blocked(&self, now: Instant) -> Option<(IpAddr, Box<str>)> {
        let mut state = self.state.lock();
        state.advance(now);
        state.blocked.clone()
    }

    fn of_credential(&self, attempt: &Attempt) -> u64 {
        self.hasher.hash_one((source(attempt.from), attempt.fingerprint))
    }

    fn of_user(&self, attempt: &Attempt) -> u64 {
        self.hasher.hash_one((source(attempt.from), &attempt.user))
    }

    fn of_source(&self, attempt: &Attempt) -> u64 {
        self.hasher.hash_one(source(attempt.from))
    }
}

impl State {
    fn advance(&mut self, now: Instant) {
        if self.since.is_some_and(|since| now - since >= MINUTE) {
            self.reset();
        }
    }

    fn reset(&mut self) {
        self.since = None;
        self.counts = HashMap::new();
        self.blocked = None;
    }

    fn count(&self, key: u64) -> u32 {
        self.counts.get(&self.entry(key)).copied().unwrap_or_default()
    }

    fn increment(&mut self, key: u64) -> u32 {
        let key = self.entry(key);
        let count = self.counts.entry(key).or_default();
        *count += 1;
        *count
    }

    fn entry(&self, key: u64) -> u64 {
        if self.counts.len() < ENTRIES_MAX || self.counts.contains_key(&key) { key } else { 0 }
    }
}

fn insert_bounded(set: &mut HashSet<u64>, key: u64) {
    if set.len() >= ENTRIES_MAX {
        set.clear();
    }
    set.insert(key);
}

#[cfg(test)]
mod tests {
    use super::*;

    const BLOCKED: Result<(), SignInError> = Err(SignInError::TooManyAttempts);

    /// Returns an attempt with a unique password.
    fn attempt(user: &str, from: &str) -> Attempt {
        Attempt { user: user.into(), from: from.parse().unwrap(), fingerprint: rand::random() }
    }

    fn exhaust(guesses: &Guesses, now: Instant, user: &str, from: &str) {
        for count in 1..=PER_USER_MAX {
            let guess = attempt(user, from);
            assert_eq!(guesses.admit(now, &guess, false), Ok(()));
            assert_eq!(guesses.note_failure(now, &guess), count);
        }
    }

    #[test]
    fn guessing_blocks_one_user_at_one_address_for_a_minute() {
        let guesses = Guesses::default();
        let now = Instant::now();
        let admit = |user, from| guesses.admit(now, &attempt(user, from), false);
        exhaust(&guesses, now, "anna", "192.0.2.1");
        assert_eq!(guesses.blocked(now), None);
        assert_eq!(admit("anna", "192.0.2.1"), BLOCKED);
        assert_eq!(admit("anna", "::ffff:192.0.2.1"), BLOCKED);
        assert_eq!(guesses.blocked(now), Some(("192.0.2.1".parse().unwrap(), "anna".into())));
        assert_eq!(admit("ben", "192.0.2.1"), Ok(()));
        assert_eq!(admit("anna", "192.0.2.2"), Ok(()));
        guesses.reset();
        exhaust(&guesses, now, "anna", "192.0.2.1");
        assert_eq!(guesses.admit(now + MINUTE, &attempt("anna", "192.0.2.1"), false), Ok(()));
    }

    #[test]
    fn a_remote_address_cannot_try_all_users() {
        let guesses = Guesses::default();
        let now = Instant::now();
        for user in 0..PER_SOURCE_MAX {
            guesses.note_failure(now, &attempt(&user.to_string(), "192.0.2.1"));
            guesses.note_failure(now, &attempt(&user.to_string(), "127.0.0.1"));
        }
        assert_eq!(guesses.admit(now, &attempt("ben", "192.0.2.1"), false), BLOCKED);
        assert_eq!(guesses.admit(now, &attempt("ben", "127.0.0.1"), false), Ok(()));
    }

    #[test]
    fn a_repeated_wrong_password_counts_once() {
        let guesses = Guesses::default();
        let now = Instant::now();
        let outdated = attempt("house", "192.0.2.1");
        guesses.note_failure(now, &outdated);
        for _ in 0..2 * PER_SOURCE_MAX {
            assert_eq!(guesses.admit(now, &outdated, false), Err(SignInError::Wrong));
        }
        assert_eq!(guesses.admit(now, &attempt("house", "192.0.2.1"), false), Ok(()));
    }

    #[test]
    fn the_cache_of_right_passwords_does_not_lift_the_limit() {
        let guesses = Guesses::default();
        let now = Instant::now();
        let at_home = attempt("anna", "192.0.2.1");
        guesses.note_success(&at_home);
        exhaust(&guesses, now, "anna", "192.0.2.1");
        exhaust(&guesses, now, "anna", "192.0.2.2");
        assert_eq!(guesses.admit(now, &attempt("anna", "192.0.2.2"), true), BLOCKED);
        for _ in PER_USER_MAX..PER_FAMILIAR_MAX {
            assert_eq!(guesses.admit(now, &at_home, true), Ok(()));
            assert_eq!(guesses.admit(now, &attempt("anna", "192.0.2.1"), false), BLOCKED);
        }
        assert_eq!(guesses.admit(now, &at_home, true), BLOCKED);
    }

    #[test]
    fn the_tables_are_bounded() {
        let guesses = Guesses::default();
        let now = Instant::now();
        for user in 0..ENTRIES_MAX + 10 {
            guesses.note_failure(now, &attempt(&user.to_string(), "127.0.0.1"));
        }
        let state = guesses.state.lock();
        assert!(state.counts.len() <= ENTRIES_MAX + 1 && state.failed.len() <= ENTRIES_MAX);
    }
}
