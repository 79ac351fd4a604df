//! Access tokens of the admin API. Only their hashes are stored.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use macula::authorization::Principal;
use macula::data_dir::file::replace_own;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::secret;
use crate::api::{self, ErrorCode};
use crate::failure::Failure;
use crate::fields::now_ms;
use crate::request::millis;

const TOKENS_MAX: usize = 1_000;

/// Length of a token id, which is a prefix of the hash.
const ID_CHARS: usize = 8;

/// Maximum lifetime of an expiring token: ten years.
const LIFETIME_MAX: Duration = Duration::from_secs(10 * 365 * 86_400);

pub(crate) struct Tokens {
    /// `None` if the node has no data directory.
    file: Option<PathBuf>,
    all: Mutex<Vec<StoredToken>>,
    /// Whether the file still contains revoked tokens.
    is_stale: AtomicBool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct StoredToken {
    hash: String,
    #[serde(flatten)]
    about: api::Token,
}

impl StoredToken {
    fn is_valid(&self) -> bool {
        self.about.expires_ms.is_none_or(|end| now_ms() < end)
    }
}

impl Tokens {
    /// Loads the stored tokens.
    pub(super) fn open(directory: Option<&Path>) -> Self {
        let file = directory.map(|directory| directory.join("tokens.json"));
        let refused = "all tokens are invalid; create new ones";
        let all = file.as_deref().map(|file| read(file, refused)).unwrap_or_default();
        Self { file, all: Mutex::new(all), is_stale: AtomicBool::new(false) }
    }

    pub(crate) fn list(&self) -> Vec<api::Token> {
        self.all.lock().iter().map(|stored| stored.about.clone()).collect()
    }

    pub(crate) fn create(&self, params: api::CreateToken) -> Result<api::NewToken, Failure> {
        let api::CreateToken { name, role, expires_ms: lifetime } = params;
        let user = format!("user:{name}").parse::<Principal>();
        user.map_err(|error| Failure::invalid(error).hint(Some("a name looks like anna or prometheus")))?;
        if lifetime.is_some_and(|lifetime| !(1..=millis(LIFETIME_MAX)).contains(&lifetime)) {
            return Err(Failure::invalid(
                "a token's lifetime must be between 1 ms and ten years, or unlimited",
            ));
        }
        let token = secret::new();
        let created_ms = now_ms();
        let hash = secret::hash(&token);
        let id = hash[..ID_CHARS].to_owned();
        let expires_ms = lifetime.map(|lifetime| created_ms + lifetime);
        let about = api::Token { id: id.clone(), name, role, created_ms, expires_ms, used_ms: None };
        let mut all = self.all.lock();
        let mut next: Vec<StoredToken> = all.iter().filter(|stored| stored.is_valid()).cloned().collect();
        if next.len() >= TOKENS_MAX {
            let why = format!("this node already has {TOKENS_MAX} tokens");
            return Err(Failure::new(ErrorCode::Overloaded, why)
                .hint(Some("remove some with `macula_ctl token revoke NAME`")));
        }
        next.push(StoredToken { hash, about });
        self.save(&next).map_err(|error| self.unsaved(&error, "so no token was created"))?;
        *all = next;
        Ok(api::NewToken { token, id, kept: self.file.is_some() })
    }

    /// Revokes tokens. `which` is a user name, a prefix of a token id, or a token's secret.
    pub(crate) fn revoke(&self, which: &str) -> Result<Vec<api::Token>, Failure> {
        let mut all = self.all.lock();
        let is_named = all.iter().any(|stored| stored.about.name == which);
        // Errors show the id of a token, never its secret.
        let hash = secret::hash(which);
        let which = if !is_named && secret::is_secret(which) { &hash[..ID_CHARS] } else { which };
        // A mistyped name must not select another user's token by its id.
        let is_prefix =
            !which.is_empty() && !all.iter().any(|stored| stored.about.name.eq_ignore_ascii_case(which));
        let is_meant = |stored: &StoredToken| match is_named {
            true => stored.about.name == which,
            false => is_prefix && stored.about.id.starts_with(which),
        };
        let (revoked, next): (Vec<StoredToken>, Vec<StoredToken>) = all.iter().cloned().partition(is_meant);
        let hint = Some("`macula_ctl token list` lists the tokens");
        match revoked.len() {
            0 => return Err(Failure::not_found(format!("there is no token `{which}`")).hint(hint)),
            2.. if !is_named => {
                return Err(Failure::invalid(format!("several tokens begin with `{which}`")).hint(hint));
            }
            _ => {}
        }
        // Apply the revocation in memory first, so that it holds even if saving fails.
        all.clone_from(&next);
        self.save(&next).map_err(|error| {
            self.is_stale.store(true, Ordering::Relaxed);
            self.unsaved(&error, "so the revocation will be lost if the node stops before it can be saved")
        })?;
        Ok(revoked.into_iter().map(|stored| stored.about).collect())
    }

    /// Returns the metadata of a valid token, and records its use.
    pub(super) fn check(&self, token: &str) -> Option<api::Token> {
        let hash = secret::hash(token);
        let mut all = self.all.lock();
        let stored = all.iter_mut().find(|stored| stored.hash == hash).filter(|stored| stored.is_valid())?;
        stored.about.used_ms = Some(now_ms());
        Some(stored.about.clone())
    }

    /// Returns the token with this id, unless it has expired.
    pub(super) fn get(&self, id: &str) -> Option<api::Token> {
        let all = self.all.lock();
        all.iter()
            .find(|stored| stored.about.id == id && stored.is_valid())
            .map(|stored| stored.about.clone())
    }

    fn save(&self, tokens: &[StoredToken]) -> io::Result<()> {
        let Some(file) = &self.file else { return Ok(()) };
        let text = serde_json::to_vec_pretty(tokens).expect("all map keys are strings");
        replace_own(file, &text)?;
        self.is_stale.store(false, Ordering::Relaxed);
        Ok(())
    }

    fn unsaved(&self, error: &io::Error, so: &str) -> Failure {
        let file = self.file.as_deref().unwrap_or(Path::new("")).display();
        Failure::new(ErrorCode::Internal, format!("{file}: {error}, {so}"))
    }

    /// Retries saving after a revocation could not be saved.
    pub(super) fn retry_save(&self) {
        if self.is_stale.load(Ordering::Relaxed) {
            // The error was already reported to the client that revoked the tokens.
            let _ = self.save(&self.all.lock());
        }
    }
}

/// Reads a JSON file, or returns the default if it is missing. An unreadable file is renamed, and
/// `consequence` is logged.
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
        // If the rename fails, the next save overwrites the file.
        let _ = fs::rename(file, &aside);
        tracing::error!(%error, file = %file.display(), moved_to = %aside.display(), "cannot read a file in the data directory: {consequence}");
        T::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::Role;

    #[test]
    fn token_is_valid_until_revoked_and_stored_hashed() {
        let directory = tempfile::tempdir().unwrap();
        let tokens = Tokens::open(Some(directory.path()));
        let params =
            |name: &str, expires_ms| api::CreateToken { name: name.into(), role: Role::Viewer, expires_ms };
        let made = tokens.create(params("anna", None)).unwrap();
        let other = tokens.create(params("ben", None)).unwrap();
        let short = tokens.create(params("ben", Some(1))).unwrap();
        assert!(tokens.create(params("a\nb", None)).is_err());
        macula_testkit::blocking::wait_until("the token to expire", || tokens.check(&short.token).is_none());

        let stored = fs::read_to_string(directory.path().join("tokens.json")).unwrap();
        assert!(stored.contains("anna") && !stored.contains(&made.token["macula_".len()..]));
        let again = Tokens::open(Some(directory.path()));
        assert_eq!(again.check(&made.token).unwrap().name, "anna");
        assert_eq!(again.revoke("anna").unwrap().len(), 1);
        assert_eq!((again.check(&made.token), again.get(&made.id)), (None, None));
        assert!(again.revoke("anna").is_err(), "the token is already revoked");
        assert_eq!(Tokens::open(Some(directory.path())).check(&made.token), None);
        assert!(again.check(&other.token).is_some());
        assert_eq!(again.revoke(&other.token).unwrap()[0].id, other.id);
        let unknown = again.revoke(&other.token).unwrap_err().into_info().message;
        assert!(!unknown.contains(&other.token), "{unknown}");
    }

    #[test]
    fn mistyped_name_is_not_taken_for_an_id_prefix() {
        let tokens = Tokens::open(None);
        let create = |name: String| {
            tokens.create(api::CreateToken { name, role: Role::Viewer, expires_ms: None }).unwrap()
        };
        let has_letter = |token: &api::NewToken| token.id[..7].contains(char::is_alphabetic);
        let other = std::iter::repeat_with(|| create("anna".into())).find(has_letter).unwrap();
        create(other.id[..7].to_uppercase());
        assert!(tokens.revoke(&other.id[..7]).is_err());
        assert_eq!(tokens.revoke(&other.id[..6]).unwrap()[0].id, other.id);
    }

    #[test]
    fn unsaved_revocation_is_retried() {
        let directory = tempfile::tempdir().unwrap();
        let [data, away] = ["data", "away"].map(|name| directory.path().join(name));
        fs::create_dir(&data).unwrap();
        let tokens = Tokens::open(Some(&data));
        let params = api::CreateToken { name: "anna".into(), role: Role::Viewer, expires_ms: None };
        let made = tokens.create(params.clone()).unwrap();
        fs::rename(&data, &away).unwrap();
        assert!(tokens.create(params).is_err() && tokens.list().len() == 1, "no token was created");
        assert!(tokens.revoke("anna").is_err() && tokens.check(&made.token).is_none());
        tokens.retry_save();
        fs::rename(&away, &data).unwrap();
        assert!(Tokens::open(Some(&data)).check(&made.token).is_some());
        tokens.retry_save();
        assert!(Tokens::open(Some(&data)).check(&made.token).is_none());
    }
}
