//! Browsers that are signed in, and the codes with which `macula_ctl console` signs them in.

use std::collections::HashMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use macula::file::replace_own;
use macula_http::ClientUser;
use parking_lot::Mutex;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::secret;
use super::tokens::read;
use crate::request::{millis, now_ms};

/// How long a browser stays signed in.
pub(crate) const LIFETIME: Duration = Duration::from_secs(12 * 3_600);

/// How long a code is good. It works once.
const CODE_LIFETIME: Duration = Duration::from_secs(60);

/// At most so many; of further ones, those end that end first anyway.
const SESSIONS_MAX: usize = 256;
/// Of these, so many of one token: whoever signs in again and again signs out nobody else.
const SESSIONS_OF_ONE_MAX: usize = 64;
const CODES_MAX: usize = 16;

/// How somebody signed in.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Proof {
    /// With the token of this id: the session ends with it.
    Token(String),
    /// With a code, which the node's own user got.
    Code,
}

/// Browsers stay signed in when the node restarts. Codes are forgotten.
#[derive(Default)]
pub(crate) struct Sessions {
    /// `None`: sessions are forgotten, too.
    file: Option<PathBuf>,
    kept: Mutex<Kept>,
    codes: Mutex<HashMap<String, Session>>,
}

/// What the file has.
#[derive(Default, Serialize, Deserialize)]
struct Kept {
    /// The port that was opened for browsers alone.
    port: Option<u16>,
    /// By the hash of the cookie.
    sessions: HashMap<String, Session>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Session {
    pub(super) proof: Proof,
    /// While the node runs, the wall clock does not count: setting it neither signs anybody out nor keeps him signed in.
    #[serde(rename = "expires_ms", serialize_with = "write_end", deserialize_with = "read_end")]
    end: Instant,
    /// The user of this machine whom it is for: browsers send the cookies of a host to all of its ports, also to those of others.
    #[serde(default)]
    user: Option<u32>,
}

impl Session {
    fn is_good(&self, client: ClientUser) -> bool {
        !self.is_over() && self.user.is_none_or(|user| client.may_act_for(user))
    }

    fn is_over(&self) -> bool {
        self.end <= Instant::now()
    }

    /// In milliseconds since 1970, as the wall clock is now.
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
    /// Those of the last run.
    pub(super) fn open(directory: Option<&Path>) -> Self {
        let file = directory.map(|directory| directory.join("sessions.json"));
        let kept =
            file.as_deref().map(|file| read(file, "browsers have to sign in again")).unwrap_or_default();
        Self { file, kept: Mutex::new(kept), codes: Mutex::default() }
    }

    /// Returns the cookie's value, and when it ends.
    pub(crate) fn begin(&self, proof: Proof, client: ClientUser) -> (String, u64) {
        let user = if let ClientUser::Known(user) = client { Some(user) } else { None };
        let mut kept = self.kept.lock();
        let begun = add(&mut kept.sessions, SESSIONS_MAX, (proof, user), LIFETIME);
        self.save(&kept);
        begun
    }

    pub(super) fn find(&self, cookie: &str, client: ClientUser) -> Option<Session> {
        let session = self.kept.lock().sessions.get(&secret::hash(cookie)).cloned();
        session.filter(|session| session.is_good(client))
    }

    pub(crate) fn end(&self, cookie: &str) {
        let mut kept = self.kept.lock();
        if kept.sessions.remove(&secret::hash(cookie)).is_some() {
            self.save(&kept);
        }
    }

    /// Ends them, and forgets the port that was opened for them.
    pub(super) fn end_all(&self) {
        let mut kept = self.kept.lock();
        *kept = Kept::default();
        self.save(&kept);
        self.codes.lock().clear();
    }

    /// Where browsers that are signed in look for a node whose configuration names no port.
    pub(super) fn port(&self) -> Option<u16> {
        let kept = self.kept.lock();
        let is_used = kept.sessions.values().any(|session| !session.is_over());
        kept.port.filter(|_| is_used)
    }

    pub(super) fn keep_port(&self, port: u16) {
        let mut kept = self.kept.lock();
        if kept.port.replace(port) != Some(port) {
            self.save(&kept);
        }
    }

    fn save(&self, kept: &Kept) {
        let Some(file) = &self.file else { return };
        let text = serde_json::to_vec(kept).expect("our documents have string keys only");
        if let Err(error) = replace_own(file, &text) {
            // Nobody who has signed out is to be let in by what was saved before.
            let _ = fs::remove_file(file);
            tracing::warn!(%error, file = %file.display(), "could not save who is signed in; browsers have to sign in again when the node restarts");
        }
    }

    /// A code for the node's own user. If it `opens` a browser, every user of the machine can read it among the arguments of that program, so
    /// it is good for nobody else.
    pub(crate) fn code(&self, opens: bool) -> String {
        let user = opens.then(ClientUser::own);
        add(&mut self.codes.lock(), CODES_MAX, (Proof::Code, user), CODE_LIFETIME).0
    }

    /// Whether a code is good. It is not any more then.
    pub(crate) fn redeem(&self, code: &str, client: ClientUser) -> bool {
        let hash = secret::hash(code);
        let mut codes = self.codes.lock();
        codes.get(&hash).is_some_and(|code| code.is_good(client)) && codes.remove(&hash).is_some()
    }
}

fn add(
    all: &mut HashMap<String, Session>,
    count_max: usize,
    (proof, user): (Proof, Option<u32>),
    lifetime: Duration,
) -> (String, u64) {
    let secret = secret::new();
    let session = Session { proof, end: Instant::now() + lifetime, user };
    let expires_ms = session.expires_ms();
    all.retain(|_, session| !session.is_over());
    let is_greedy = all.values().filter(|other| other.proof == session.proof).count() >= SESSIONS_OF_ONE_MAX;
    if is_greedy || all.len() >= count_max {
        let may_go = all.iter().filter(|(_, other)| !is_greedy || other.proof == session.proof);
        let first = may_go.min_by_key(|(_, other)| other.end).map(|(hash, _)| hash.clone());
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
    fn browsers_stay_signed_in_over_a_restart_until_they_sign_out() {
        let place = tempfile::tempdir().unwrap();
        let open = || Sessions::open(Some(place.path()));
        let sessions = open();
        let [anna, ben] =
            [Proof::Token("1234abcd".into()), Proof::Code].map(|proof| sessions.begin(proof, Unknown).0);
        let again = open();
        assert_eq!(again.find(&anna, Unknown).unwrap().proof, Proof::Token("1234abcd".into()));
        assert_eq!(again.find(&ben, Unknown).unwrap().proof, Proof::Code);
        again.end(&anna);
        let last = open();
        assert!(last.find(&anna, Unknown).is_none() && last.find(&ben, Unknown).is_some());
        last.keep_port(8080);
        assert_eq!(open().port(), Some(8080));
        let kept = place.path().join("sessions.json");
        let text = fs::read_to_string(&kept).unwrap();
        let (before, behind) = text.split_once("\"expires_ms\":").unwrap();
        let behind = behind.trim_start_matches(|c: char| c.is_ascii_digit());
        for (expires_ms, left_max) in [(1, Duration::ZERO), (u64::MAX, LIFETIME)] {
            fs::write(&kept, format!("{before}\"expires_ms\":{expires_ms}{behind}")).unwrap();
            let end = open().kept.lock().sessions.values().next().unwrap().end;
            assert!(end <= Instant::now() + left_max, "the clock was set between two runs");
        }
        last.end_all();
        assert!(open().find(&ben, Unknown).is_none() && open().port().is_none());
    }

    #[test]
    fn a_code_works_once_and_old_sessions_make_room() {
        let sessions = Sessions::default();
        let code = sessions.code(false);
        assert!(sessions.redeem(&code, Elsewhere) && !sessions.redeem(&code, Elsewhere));
        assert!(!sessions.redeem("", Unknown));

        let (late, _) =
            add(&mut sessions.kept.lock().sessions, SESSIONS_MAX, (Proof::Code, None), Duration::ZERO);
        assert!(sessions.find(&late, Unknown).is_none(), "its time is over");
        let (cookie, _) = sessions.begin(Proof::Code, Unknown);
        assert_eq!(sessions.find(&cookie, Unknown).unwrap().proof, Proof::Code);
        sessions.end(&cookie);
        assert!(sessions.find(&cookie, Unknown).is_none());
        let (other, _) = sessions.begin(Proof::Code, Unknown);
        for _ in 0..2 * SESSIONS_MAX {
            sessions.begin(Proof::Token("greedy".into()), Unknown);
        }
        assert_eq!(sessions.kept.lock().sessions.len(), SESSIONS_OF_ONE_MAX + 1);
        assert!(sessions.find(&other, Unknown).is_some(), "it is somebody else's");
        for number in 0..2 * SESSIONS_MAX {
            sessions.begin(Proof::Token(number.to_string()), Unknown);
        }
        assert_eq!(sessions.kept.lock().sessions.len(), SESSIONS_MAX);
    }

    #[test]
    fn what_other_users_of_the_machine_see_is_of_no_use_to_them() {
        let sessions = Sessions::default();
        let me = Known(ClientUser::own());
        let somebody = Known(ClientUser::own() + 1);
        let code = sessions.code(true);
        assert!(!sessions.redeem(&code, somebody) && !sessions.redeem(&code, Elsewhere));
        assert!(sessions.redeem(&code, me) && !sessions.redeem(&code, me));
        let (cookie, _) = sessions.begin(Proof::Code, somebody);
        let is_let_in = |client| sessions.find(&cookie, client).is_some();
        assert!(is_let_in(somebody) && is_let_in(Known(0)) && !is_let_in(Elsewhere));
        assert!(!is_let_in(Known(ClientUser::own() + 2)));
    }
}
