//! Users: who they are, how they prove it, and what they may do.

mod authorities;
mod file;
#[cfg(feature = "testing")]
mod fuzzing;
mod guesses;
mod password;
mod proven;
mod rights;

use std::collections::HashMap;
use std::fs;
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::{Instant, SystemTime};

use macula::Node;
use macula_proto::Events;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::error::SignInError;
use crate::metrics::Metrics;
use authorities::Authorities;
use file::Table;
pub use file::{UsersError, UsersFile};
use guesses::Guesses;
pub(crate) use password::Hashed;
use proven::Proven;
pub(crate) use rights::Rights;

/// Passwords that are hashed at the same time. Each takes a processor.
const HASHED_AT_ONCE: usize = 2;

/// Clients that wait for that.
const WAITING_MAX: usize = 1_000;

/// Lines of a file that are named in the log if they are wrong.
const FAULTS_SHOWN: usize = 5;

/// The users of a gateway.
pub(crate) struct Users {
    node: Node,
    read: Mutex<Read>,
    pub(crate) authorities: Authorities,
    /// Of those who are connected, or have something kept.
    rights: Mutex<HashMap<Arc<str>, Weak<Rights>>>,
    metrics: Arc<Metrics>,
    events: Events,
    proven: Proven,
    guesses: Arc<Guesses>,
    hashing: Arc<Semaphore>,
    waiting: Semaphore,
}

/// The file as it was last read.
#[derive(Default)]
struct Read {
    stamp: Option<Stamp>,
    /// `None`: there is no file, and nobody has a password.
    table: Option<Arc<Table>>,
    trouble: Option<String>,
}

/// By what it is seen that another file is there.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Stamp {
    path: PathBuf,
    file: Option<(u64, u64, SystemTime)>,
}

impl Stamp {
    pub(crate) fn of(path: &Path) -> Self {
        let file = fs::metadata(path).ok();
        let file = file.and_then(|file| Some((file.ino(), file.len(), file.modified().ok()?)));
        Self { path: path.into(), file }
    }
}

impl Users {
    pub(crate) fn new(node: &Node, metrics: Arc<Metrics>, events: Events) -> Self {
        let users = Self {
            node: node.clone(),
            read: Mutex::default(),
            authorities: Authorities::default(),
            rights: Mutex::default(),
            metrics,
            events,
            proven: Proven::default(),
            guesses: Arc::default(),
            hashing: Arc::new(Semaphore::new(HASHED_AT_ONCE)),
            waiting: Semaphore::new(WAITING_MAX),
        };
        users.follow();
        users
    }

    /// The configured file, or that of the data directory.
    pub(crate) fn file(&self) -> Option<UsersFile> {
        let configured = self.node.config().gateway.users_file.clone();
        configured.or_else(|| Some(self.node.data_dir()?.join("users"))).map(UsersFile::at)
    }

    /// Reads the files again that have changed, and returns who is no user any more. If the users cannot be read, those that were known count.
    pub(crate) fn follow(&self) -> Vec<String> {
        self.authorities.follow(self.node.config().gateway.client_ca_file.as_ref());
        let file = self.file();
        let stamp = file.as_ref().map(|file| Stamp::of(file.path()));
        let mut read = self.read.lock();
        if read.stamp == stamp && stamp.is_some() {
            return Vec::new();
        }
        let table = file.as_ref().map_or(Ok(None), UsersFile::table);
        read.stamp = stamp;
        let before = read.table.clone();
        match table {
            Ok(table) => {
                read.trouble = table.as_ref().and_then(|table| faults(table, file.as_ref()?.path()));
                read.table = table.map(Arc::new);
                self.guesses.forget();
            }
            Err(error) => read.trouble = Some(format!("the users cannot be read: {error}")),
        }
        if let Some(trouble) = &read.trouble {
            tracing::warn!("{trouble}");
        }
        let is_known =
            |name: &&String| read.table.as_ref().is_some_and(|table| table.users.contains_key(*name));
        let names = before.iter().flat_map(|table| table.users.keys());
        names.filter(|name| !is_known(name)).cloned().collect()
    }

    /// What is wrong with the files.
    pub(crate) fn troubles(&self) -> impl Iterator<Item = String> {
        self.read.lock().trouble.clone().into_iter().chain(self.authorities.trouble())
    }

    /// What a user may do.
    pub(crate) fn rights(&self, user: &str) -> Arc<Rights> {
        let mut all = self.rights.lock();
        if let Some(rights) = all.get(user).and_then(Weak::upgrade) {
            return rights;
        }
        if all.len().is_power_of_two() {
            all.retain(|_, rights| rights.strong_count() > 0);
        }
        let rights = Rights::new(&self.node, user).telling(self.metrics.clone(), self.events.clone());
        let rights = Arc::new(rights);
        all.insert(rights.user().clone(), Arc::downgrade(&rights));
        rights
    }

    /// Whether there is a file. Without one, nobody has a password.
    pub(crate) fn are_known(&self) -> bool {
        let read = self.read.lock();
        read.table.is_some() || read.trouble.is_some()
    }

    /// What a user's password has to be like.
    pub(crate) fn get(&self, name: &str) -> Option<Arc<Hashed>> {
        self.read.lock().table.as_ref()?.users.get(name).cloned()
    }

    /// Compares a password with the user's. Returns what it was compared with: once that has changed, the password counts no more.
    pub(crate) async fn check(
        &self,
        name: &str,
        password: &[u8],
        from: IpAddr,
    ) -> Result<Arc<Hashed>, SignInError> {
        let known = self.get(name);
        if let Some(hashed) = known.as_ref().filter(|hashed| self.proven.is(name, hashed, password)) {
            return Ok(hashed.clone());
        }
        if !self.guesses.may_try(Instant::now(), from, name) {
            return Err(SignInError::TooManyAttempts);
        }
        let _place = self.waiting.try_acquire().map_err(|_| SignInError::Unavailable)?;
        let turn = self.hashing.clone().acquire_owned().await.map_err(|_| SignInError::Unavailable)?;
        // Others who waited may have been wrong.
        if !self.guesses.may_try(Instant::now(), from, name) {
            return Err(SignInError::TooManyAttempts);
        }
        let attempt = Attempt { name: name.into(), from, password: password.into(), known: known.clone() };
        let guesses = self.guesses.clone();
        // On a thread for that, as it takes a while. It ends, and counts, even if the client does not wait for it.
        let compared = tokio::task::spawn_blocking(move || {
            let _turn = turn;
            attempt.is_right(&guesses)
        });
        let is_right = compared.await.map_err(|_| SignInError::Unavailable)?;
        let hashed = known.filter(|_| is_right).ok_or(SignInError::Wrong)?;
        self.proven.remember(name, &hashed, password);
        Ok(hashed)
    }
}

/// A password that somebody gave.
struct Attempt {
    name: String,
    from: IpAddr,
    password: Vec<u8>,
    /// What the user's is like; `None`: there is no such user.
    known: Option<Arc<Hashed>>,
}

impl Attempt {
    /// It takes a fraction of a second. A wrong one is counted.
    fn is_right(&self, guesses: &Guesses) -> bool {
        let hashed = self.known.clone().unwrap_or_else(|| Arc::new(Hashed::nobodys()));
        let is_right = hashed.is(&self.password);
        if !is_right {
            let count = guesses.note(Instant::now(), self.from, &self.name);
            if count.is_power_of_two() {
                let (from, user) = (self.from, self.name.escape_debug());
                tracing::warn!(%from, %user, attempts_this_minute = count, "a client gave a wrong user name or password");
            }
        }
        is_right
    }
}

/// The lines that cannot be used.
fn faults(table: &Table, path: &Path) -> Option<String> {
    let shown: Vec<String> =
        table.faults.iter().take(FAULTS_SHOWN).map(|(line, why)| format!("line {line}: {why}")).collect();
    let more = table.faults.len() - shown.len();
    let more = if more > 0 { format!("; and {more} more") } else { String::new() };
    (!shown.is_empty()).then(|| format!("{}: {}{more}", path.display(), shown.join("; ")))
}
