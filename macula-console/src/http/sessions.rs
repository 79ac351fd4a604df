//! Browser sessions, and the one-time codes with which `macula_ctl console` signs a browser in.

use std::collections::HashMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use macula::data_dir::file::replace_own;
use macula_http::ClientUser;
use parking_lot::Mutex;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::secret;
use super::tokens::read;
use crate::fields::now_ms;
use crate::request::millis;

/// Lifetime of a session.
pub(crate) const LIFETIME: Duration = Duration::from_secs(12 * 3_600);

/// Lifetime of a one-time code.
const CODE_LIFETIME: Duration = Duration::from_secs(60);

/// Maximum number of sessions. At the limit, the one that expires first is evicted.
const SESSIONS_MAX: usize = 256;
/// Maximum number of sessions per credential, so that repeated sign-ins cannot evict other users.
const SESSIONS_PER_CREDENTIAL_MAX: usize = 64;
const CODES_MAX: usize = 16;

/// The credential with which a session was created.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Credential {
    /// The token with this id. The session ends when the token does.
    Token(String),
    /// A one-time code issued to the node's user.
    Code,
}

/// The session store. Sessions survive a restart, but codes do not.
#[derive(Default)]
pub(crate) struct Sessions {
    /// `None` if the node has no data directory.
    file: Option<PathBuf>,
    stored: Mutex<StoredSessions>,
    codes: Mutex<HashMap<String, Session>>,
}

/// The content of `sessions.json`.
#[derive(Default, Serialize, Deserialize)]
struct StoredSessions {
    /// The port that was opened on demand for the console.
    port: Option<u16>,
    /// Sessions by cookie hash.
    sessions: HashMap<String, Session>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Session {
    pub(super) proof: Credential,
    /// Monotonic expiry time, so that adjusting the wall clock neither shortens nor extends a session.
    #[serde(rename = "expires_ms", serialize_with = "write_end", deserialize_with = "read_end")]
    end: Instant,
    /// The local user that owns the session. Browsers also send the cookie to other ports of the host, which
    /// other users may own.
    #[serde(default)]
    user: Option<u32>,
}

impl Session {
    fn is_valid(&self, client: ClientUser) -> bool {
        !self.is_expired() && self.user.is_none_or(|user| client.may_act_for(user))
    }

    fn is_expired(&self) -> bool {
        self.end <= Instant::now()
    }

    /// Returns the expiry time in Unix milliseconds, by the current wall clock.
    pub(super) fn expires_ms(&self) -> u64 {
        now_ms() + millis(self.end.saturating_duration_since(Instant::now()))
    }
}

fn write_end<S: Serializer>(end: &Instant, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_u64(now_ms() + millis(end.saturating_duration_since(Instant::now())))
}

fn read_end<'read, D: Deserializer<'read>>(deserializer: D) -> Result<Instant, D::Error> {
    let left = Duration::from_millis(u64::deserialize(deserializer)?.saturating_sub(now_ms()));
    Ok(Instant::now() + left.min(LIFETIME))
}

impl Sessions {
    /// Loads the stored sessions.
    pub(super) fn open(directory: Option<&Path>) -> Self {
        let file = directory.map(|directory| directory.join("sessions.json"));
        let stored =
            file.as_deref().map(|file| read(file, "browsers have to sign in again")).unwrap_or_default();
        Self { file, stored: Mutex::new(stored), codes: Mutex::default() }
    }

    /// Creates a session. Returns the cookie value and the expiry time in Unix milliseconds.
    pub(crate) fn begin(&self, proof: Credential, client: ClientUser) -> (String, u64) {
        let user = if let ClientUser::Known(user) = client { Some(user) } else { None };
        let mut stored = self.stored.lock();
        let begun = add(&mut stored.sessions, SESSIONS_MAX, proof, user, LIFETIME);
        self.save(&stored);
        begun
    }

    pub(super) fn find(&self, cookie: &str, client: ClientUser) -> Option<Session> {
        let session = self.stored.lock().sessions.get(&secret::hash(cookie)).cloned();
        session.filter(|session| session.is_valid(client))
    }

    pub(crate) fn end(&self, cookie: &str) {
        let mut stored = self.stored.lock();
        if stored.sessions.remove(&secret::hash(cookie)).is_some() {
            self.save(&stored);
        }
    }

    /// Ends all sessions, invalidates all codes and clears the saved port.
    pub(super) fn end_all(&self) {
        let mut stored = self.stored.lock();
        *stored = StoredSessions::default();
        self.save(&stored);
        self.codes.lock().clear();
    }

    /// Returns the saved console port if any session is still valid.
    pub(super) fn port(&self) -> Option<u16> {
        let stored = self.stored.lock();
        let is_used = stored.sessions.values().any(|session| !session.is_expired());
        stored.port.filter(|_| is_used)
    }

    pub(super) fn save_port(&self, port: u16) {
        let mut stored = self.stored.lock();
        if stored.port.replace(port) != Some(port) {
            self.save(&stored);
        }
    }

    fn save(&self, stored: &StoredSessions) {
        let Some(file) = &self.file else { return };
        let text = serde_json::to_vec(stored).expect("all map keys are strings");
        if let Err(error) = replace_own(file, &text) {
            // Remove the stale file, or a restart would restore sessions that have ended.
            let _ = fs::remove_file(file);
            tracing::warn!(%error, file = %file.display(), "could not save the sessions; browsers will have to sign in again after a restart");
        }
    }

    /// Issues a one-time code. If `opens` is set, the code is valid only for the node's user, because other
    /// users can read it from the browser's command line.
    pub(crate) fn code(&self, opens: bool) -> String {
        let user = opens.then(ClientUser::own);
        add(&mut self.codes.lock(), CODES_MAX, Credential::Code, user, CODE_LIFETIME).0
    }

    /// Consumes a code. Returns false if it is not valid for this client.
    pub(crate) fn redeem(&self, code: &str, client: ClientUser) -> bool {
        let hash = secret::hash(code);
        let mut codes = self.codes.lock();
        codes.get(&hash).is_some_and(|code| code.is_valid(client)) && codes.remove(&hash).is_some()
    }
}

fn add(
    all: &mut HashMap<String, Session>,
    count_max: usize,
    proof: Credential,
    user: Option<u32>,
    lifetime: Duration,
) -> (String, u64) {
    let secret = secret::new();
    let session = Session { proof, end: Instant::now() + lifetime, user };
    let expires_ms = session.expires_ms();
    all.retain(|_, session| !session.is_expired());
    let is_at_own_limit =
        all.values().filter(|other| other.proof == session.proof).count() >= SESSIONS_PER_CREDENTIAL_MAX;
    if is_at_own_limit || all.len() >= count_max {
        let evictable = all.iter().filter(|(_, other)| !is_at_own_limit || other.proof == session.proof);
        let first = evictable.min_by_key(|(_, other)| other.end).map(|(hash, _)| hash.clone());
        if let Some(first) = first {
            all.remove(&first);
        }
    }
    all.insert(secret::hash(&secret), session);
    (secret, expires_ms)
}

#[cfg(test)]
mod tests {
    use macula_http::ClientUser::{Elsewhere, Known, Unknown};

    use super::*;

    #[test]
    fn sessions_survive_restart_until_sign_out() {
        let directory = tempfile::tempdir().unwrap();
        let open = || Sessions::open(Some(directory.path()));
        let sessions = open();
        let [anna, ben] = [Credential::Token("1234abcd".into()), Credential::Code]
            .map(|proof| sessions.begin(proof, Unknown).0);
        let again = open();
        assert_eq!(again.find(&anna, Unknown).unwrap().proof, Credential::Token("1234abcd".into()));
        assert_eq!(again.find(&ben, Unknown).unwrap().proof, Credential::Code);
        again.end(&anna);
        let last = open();
        assert!(last.find(&anna, Unknown).is_none() && last.find(&ben, Unknown).is_some());
        last.save_port(8080);
        assert_eq!(open().port(), Some(8080));
        let stored = directory.path().join("sessions.json");
        let text = fs::read_to_string(&stored).unwrap();
        let (before, behind) = text.split_once("\"expires_ms\":").unwrap();
        let behind = behind.trim_start_matches(|c: char| c.is_ascii_digit());
        for (expires_ms, left_max) in [(1, Duration::ZERO), (u64::MAX, LIFETIME)] {
            fs::write(&stored, format!("{before}\"expires_ms\":{expires_ms}{behind}")).unwrap();
            let end = open().stored.lock().sessions.values().next().unwrap().end;
            assert!(
                end <= Instant::now() + left_max,
                "a clock change between runs must not extend the session"
            );
        }
        last.end_all();
        assert!(open().find(&ben, Unknown).is_none() && open().port().is_none());
    }

    #[test]
    fn codes_are_single_use_and_old_sessions_are_evicted() {
        let sessions = Sessions::default();
        let code = sessions.code(false);
        assert!(sessions.redeem(&code, Elsewhere) && !sessions.redeem(&code, Elsewhere));
        assert!(!sessions.redeem("", Unknown));

        let (late, _) =
            add(&mut sessions.stored.lock().sessions, SESSIONS_MAX, Credential::Code, None, Duration::ZERO);
        assert!(sessions.find(&late, Unknown).is_none(), "the session has expired");
        let (cookie, _) = sessions.begin(Credential::Code, Unknown);
        assert_eq!(sessions.find(&cookie, Unknown).unwrap().proof, Credential::Code);
        sessions.end(&cookie);
        assert!(sessions.find(&cookie, Unknown).is_none());
        let (other, _) = sessions.begin(Credential::Code, Unknown);
        for _ in 0..2 * SESSIONS_MAX {
            sessions.begin(Credential::Token("greedy".into()), Unknown);
        }
        assert_eq!(sessions.stored.lock().sessions.len(), SESSIONS_PER_CREDENTIAL_MAX + 1);
        assert!(sessions.find(&other, Unknown).is_some(), "sessions of other credentials are not evicted");
        for number in 0..2 * SESSIONS_MAX {
            sessions.begin(Credential::Token(number.to_string()), Unknown);
        }
        assert_eq!(sessions.stored.lock().sessions.len(), SESSIONS_MAX);
    }

    #[test]
    fn codes_and_cookies_are_bound_to_local_user() {
        let sessions = Sessions::default();
        let me = Known(ClientUser::own());
        let other_user = Known(ClientUser::own() + 1);
        let code = sessions.code(true);
        assert!(!sessions.redeem(&code, other_user) && !sessions.redeem(&code, Elsewhere));
        assert!(sessions.redeem(&code, me) && !sessions.redeem(&code, me));
        let (cookie, _) = sessions.begin(Credential::Code, other_user);
        let is_let_in = |client| sessions.find(&cookie, client).is_some();
        assert!(is_let_in(other_user) && is_let_in(Known(0)) && !is_let_in(Elsewhere));
        assert!(!is_let_in(Known(ClientUser::own() + 2)));
    }
}
