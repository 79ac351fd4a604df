//! The tokens of a node, with which programs and people get in. It knows their hashes alone.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use macula::authorization::Principal;
use macula::file::replace_own;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::secret;
use crate::api::{self, ErrorCode};
use crate::failure::Failure;
use crate::request::{millis, now_ms};

const TOKENS_MAX: usize = 1_000;

/// Length of an id: the beginning of the hash.
const ID_CHARS: usize = 8;

/// Longest time for which a token is good: ten years.
const LIFETIME_MAX: Duration = Duration::from_secs(10 * 365 * 86_400);

pub(crate) struct Tokens {
    /// `None`: they are forgotten when the node stops.
    file: Option<PathBuf>,
    all: Mutex<Vec<Kept>>,
    /// The file has tokens that were revoked.
    is_stale: AtomicBool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Kept {
    hash: String,
    #[serde(flatten)]
    about: api::Token,
}

impl Kept {
    fn is_good(&self) -> bool {
        self.about.expires_ms.is_none_or(|end| now_ms() < end)
    }
}

impl Tokens {
    /// Those of the last run.
    pub(super) fn open(directory: Option<&Path>) -> Self {
        let file = directory.map(|directory| directory.join("tokens.json"));
        let refused = "none of them lets anybody in; make new ones";
        let all = file.as_deref().map(|file| read(file, refused)).unwrap_or_default();
        Self { file, all: Mutex::new(all), is_stale: AtomicBool::new(false) }
    }

    pub(crate) fn list(&self) -> Vec<api::Token> {
        self.all.lock().iter().map(|kept| kept.about.clone()).collect()
    }

    pub(crate) fn create(&self, asked: api::CreateToken) -> Result<api::NewToken, Failure> {
        let api::CreateToken { name, role, expires_ms: lifetime } = asked;
        let user = format!("user:{name}").parse::<Principal>();
        user.map_err(|error| Failure::invalid(error).hint(Some("a name looks like anna or prometheus")))?;
        if lifetime.is_some_and(|lifetime| !(1..=millis(LIFETIME_MAX)).contains(&lifetime)) {
            return Err(Failure::invalid("a token is good for 1 ms to ten years, or for ever"));
        }
        let token = secret::new();
        let created_ms = now_ms();
        let hash = secret::hash(&token);
        let id = hash[..ID_CHARS].to_owned();
        let expires_ms = lifetime.map(|lifetime| created_ms + lifetime);
        let about = api::Token { id: id.clone(), name, role, created_ms, expires_ms, used_ms: None };
        let mut all = self.all.lock();
        let mut next: Vec<Kept> = all.iter().filter(|kept| kept.is_good()).cloned().collect();
        if next.len() >= TOKENS_MAX {
            let why = format!("this node has {TOKENS_MAX} tokens already");
            return Err(Failure::new(ErrorCode::Overloaded, why)
                .hint(Some("`macula_ctl token revoke NAME` makes room")));
        }
        next.push(Kept { hash, about });
        self.save(&next).map_err(|error| self.unsaved(&error, "so no token was made"))?;
        *all = next;
        Ok(api::NewToken { token, id, kept: self.file.is_some() })
    }

    /// Revokes all tokens of a name, the one whose id begins like this, or the token itself.
    pub(crate) fn revoke(&self, which: &str) -> Result<Vec<api::Token>, Failure> {
        let mut all = self.all.lock();
        let is_named = all.iter().any(|kept| kept.about.name == which);
        // Errors show the id of a token, never its secret.
        let hash = secret::hash(which);
        let which = if !is_named && secret::is_secret(which) { &hash[..ID_CHARS] } else { which };
        let is_meant = |kept: &Kept| match is_named {
            true => kept.about.name == which,
            false => !which.is_empty() && kept.about.id.starts_with(which),
        };
        let (revoked, next): (Vec<Kept>, Vec<Kept>) = all.iter().cloned().partition(is_meant);
        let hint = Some("`macula_ctl token list` shows those that there are");
        match revoked.len() {
            0 => return Err(Failure::not_found(format!("there is no token `{which}`")).hint(hint)),
            2.. if !is_named => {
                return Err(Failure::invalid(format!("several tokens begin with `{which}`")).hint(hint));
            }
            _ => {}
        }
        // It counts at once, whatever the disk says.
        all.clone_from(&next);
        self.save(&next).map_err(|error| {
            self.is_stale.store(true, Ordering::Relaxed);
            self.unsaved(
                &error,
                "and what is revoked is good again if the node stops before this can be saved",
            )
        })?;
        Ok(revoked.into_iter().map(|kept| kept.about).collect())
    }

    /// Whose token this is, if it is good.
    pub(super) fn check(&self, token: &str) -> Option<api::Token> {
        let hash = secret::hash(token);
        let mut all = self.all.lock();
        let kept = all.iter_mut().find(|kept| kept.hash == hash).filter(|kept| kept.is_good())?;
        kept.about.used_ms = Some(now_ms());
        Some(kept.about.clone())
    }

    /// The token with an id, if it is still good.
    pub(super) fn get(&self, id: &str) -> Option<api::Token> {
        let all = self.all.lock();
        all.iter().find(|kept| kept.about.id == id && kept.is_good()).map(|kept| kept.about.clone())
    }

    fn save(&self, tokens: &[Kept]) -> io::Result<()> {
        let Some(file) = &self.file else { return Ok(()) };
        let text = serde_json::to_vec_pretty(tokens).expect("our documents have string keys only");
        replace_own(file, &text)?;
        self.is_stale.store(false, Ordering::Relaxed);
        Ok(())
    }

    fn unsaved(&self, error: &io::Error, so: &str) -> Failure {
        let file = self.file.as_deref().unwrap_or(Path::new("")).display();
        Failure::new(ErrorCode::Internal, format!("{file}: {error}, {so}"))
    }

    /// Tries again to take revoked tokens off the disk.
    pub(super) fn save_again(&self) {
        if self.is_stale.load(Ordering::Relaxed) {
            // What is in the way was told to whoever revoked them.
            let _ = self.save(&self.all.lock());
        }
    }
}

/// What a file of this node's has. If it is damaged, it is set aside, and the log says what follows from that.
pub(super) fn read<T: Default + DeserializeOwned>(file: &Path, consequence: &str) -> T {
    let text = match fs::read(file) {
        Err(error) if error.kind() == ErrorKind::NotFound => return T::default(),
        text => text,
    };
    let read = text.and_then(|bytes| {
        let text = macula::config::decoded(&bytes).map_err(io::Error::other)?;
        serde_json::from_str(&text).map_err(io::Error::from)
    });
    read.unwrap_or_else(|error| {
        let aside = file.with_extension("json.damaged");
        // If it cannot be moved, the next change replaces it.
        let _ = fs::rename(file, &aside);
        tracing::error!(%error, file = %file.display(), moved_to = %aside.display(), "cannot read a file of this node: {consequence}");
        T::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::Role;

    #[test]
    fn a_token_counts_until_it_is_revoked_and_the_disk_does_not_tell_it() {
        let place = tempfile::tempdir().unwrap();
        let tokens = Tokens::open(Some(place.path()));
        let asked =
            |name: &str, expires_ms| api::CreateToken { name: name.into(), role: Role::Viewer, expires_ms };
        let made = tokens.create(asked("anna", None)).unwrap();
        let other = tokens.create(asked("ben", None)).unwrap();
        let short = tokens.create(asked("ben", Some(1))).unwrap();
        assert!(tokens.create(asked("a\nb", None)).is_err());
        while tokens.check(&short.token).is_some() {
            std::thread::yield_now();
        }

        let kept = fs::read_to_string(place.path().join("tokens.json")).unwrap();
        assert!(kept.contains("anna") && !kept.contains(&made.token["macula_".len()..]));
        let again = Tokens::open(Some(place.path()));
        assert_eq!(again.check(&made.token).unwrap().name, "anna");
        assert_eq!(again.revoke("anna").unwrap().len(), 1);
        assert_eq!((again.check(&made.token), again.get(&made.id)), (None, None));
        assert!(again.revoke("anna").is_err(), "there is none");
        assert_eq!(Tokens::open(Some(place.path())).check(&made.token), None);
        assert!(again.check(&other.token).is_some());
        assert_eq!(again.revoke(&other.token).unwrap()[0].id, other.id);
        let unknown = again.revoke(&other.token).unwrap_err().into_info().message;
        assert!(!unknown.contains(&other.token), "{unknown}");
    }

    #[test]
    fn what_was_revoked_on_a_disk_that_takes_nothing_is_taken_off_it_later() {
        let place = tempfile::tempdir().unwrap();
        let [data, away] = ["data", "away"].map(|name| place.path().join(name));
        fs::create_dir(&data).unwrap();
        let tokens = Tokens::open(Some(&data));
        let asked = api::CreateToken { name: "anna".into(), role: Role::Viewer, expires_ms: None };
        let made = tokens.create(asked.clone()).unwrap();
        fs::rename(&data, &away).unwrap();
        assert!(tokens.create(asked).is_err() && tokens.list().len() == 1, "none was made");
        assert!(tokens.revoke("anna").is_err() && tokens.check(&made.token).is_none());
        tokens.save_again();
        fs::rename(&away, &data).unwrap();
        assert!(Tokens::open(Some(&data)).check(&made.token).is_some());
        tokens.save_again();
        assert!(Tokens::open(Some(&data)).check(&made.token).is_none());
    }
}
