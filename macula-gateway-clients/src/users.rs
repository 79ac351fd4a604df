//! Authentication and authorization of users.

mod access;
mod authorities;
mod file;
#[cfg(feature = "testing")]
mod fuzzing;
mod guesses;
mod marker;
mod password;
mod rights;
mod stamp;
mod verifier;
mod withdrawn;

use std::collections::HashMap;
use std::io::ErrorKind;
use std::net::IpAddr;
use std::path::Path;
use std::sync::{Arc, Weak};

use macula::Node;
use macula::config::Anonymous;
use macula_proto::Events;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::error::{GatewayError, SignInError};
use crate::metrics::Metrics;
use authorities::Authorities;
use file::Table;
use marker::UsersMarker;
use rights::UserRights;
use verifier::Verifier;
use withdrawn::WithdrawnPasswords;

pub use access::Access;
pub use access::Credential;
pub use authorities::ClientChain;
pub use file::{ANONYMOUS, UsersError, UsersFile};
pub(crate) use password::PasswordHash;
pub use rights::Rights;
pub use stamp::FileStamp;

/// Maximum number of invalid lines listed in a warning.
const FAULTS_SHOWN: usize = 5;

/// The users of a gateway.
pub struct Users {
    node: Node,
    read: Mutex<LoadedFile>,
    pub authorities: Authorities,
    /// Rights of the users that have a connection or a session.
    rights: Mutex<HashMap<Arc<str>, Weak<UserRights>>>,
    metrics: Arc<Metrics>,
    events: Events,
    verifier: Arc<Verifier>,
}

/// The result of the last read of the users file.
#[derive(Default)]
struct LoadedFile {
    stamp: Option<FileStamp>,
    /// The users as last read successfully; `None` if there has never been a file.
    table: Option<Arc<Table>>,
    /// Whether a users file exists or is configured.
    is_expected: bool,
    /// The error from the last read. No password is accepted while it is set.
    error: Option<LoadError>,
    /// A description of the invalid lines that were skipped.
    faults: Option<String>,
}

/// An error from loading the users file.
#[derive(Clone, PartialEq, Eq)]
struct LoadError {
    /// The path and the cause.
    cause: String,
    /// Whether the configuration names a path that holds no users file.
    is_misconfigured: bool,
}

impl Users {
    pub fn new(node: &Node, metrics: Arc<Metrics>, events: Events) -> Self {
        let users = Self {
            node: node.clone(),
            read: Mutex::default(),
            authorities: Authorities::default(),
            rights: Mutex::default(),
            verifier: Verifier::new(metrics.password_hashes.clone()),
            metrics,
            events,
        };
        users.refresh();
        users
    }

    /// Returns the configured users file, or the default one in the data directory.
    pub fn file(&self) -> Option<UsersFile> {
        let configured = self.node.operator().config().gateway.users_file.clone();
        let Some(directory) = self.node.operator().data_dir() else { return configured.map(UsersFile::at) };
        let file = UsersFile::at(configured.unwrap_or_else(|| directory.join("users")));
        Some(file.without(WithdrawnPasswords::in_directory(directory)))
    }

    /// Makes the next [`reload`](Self::reload) read the users file, whose entries may have been withdrawn without a change to it.
    pub fn invalidate(&self) {
        self.read.lock().stamp = None;
    }

    /// Rereads the files that have changed.
    pub fn refresh(&self) {
        self.authorities.refresh(&self.node.operator().config().gateway);
        self.reload();
    }

    /// Rereads the users file if it has changed or could not be read. This costs one `stat` otherwise.
    pub fn reload(&self) {
        let is_configured = self.node.operator().config().gateway.users_file.is_some();
        let file = self.file();
        let mut read = self.read.lock();
        let stamp = file.as_ref().map(|file| FileStamp::of(file.path()));
        if read.stamp == stamp && read.error.is_none() && (read.is_expected || !is_configured) {
            return;
        }
        read.stamp = stamp;
        match file.as_ref().map_or(Ok(None), |file| load(file, is_configured)) {
            Ok(table) => {
                read.error = None;
                read.is_expected = table.is_some();
                read.faults = table.as_ref().and_then(|table| faults(table, file.as_ref()?.path()));
                if let Some(faults) = &read.faults {
                    tracing::warn!("{faults}");
                }
                if let (Some(table), Some(file), Some(marker)) = (&table, &file, self.marker())
                    && (table.is_whole() || !table.users.is_empty())
                {
                    marker.record(file.path(), !table.users.is_empty());
                }
                // A default file that has vanished is treated like an emptied one.
                let table = table.or_else(|| read.table.as_ref().map(|_| Table::read("")));
                read.table = table.map(|table| Arc::new(table.succeeding(read.table.as_deref())));
                self.verifier.guesses.reset();
            }
            Err(error) => {
                if read.error.as_ref() != Some(&error) {
                    tracing::error!(
                        "no password is accepted until the users file can be read: {}",
                        error.cause
                    );
                }
                read.is_expected = true;
                read.faults = None;
                read.error = Some(error);
            }
        }
    }

    /// Returns the credentials that are currently accepted.
    pub fn access(&self) -> Access {
        let config = self.node.operator().config();
        let mut methods = config.gateway.listeners.iter().filter_map(|listener| listener.methods);
        let has_open_listener = methods.any(|methods| methods.anonymous);
        let anonymous = match config.gateway.anonymous {
            Anonymous::Never if has_open_listener => Anonymous::Local,
            anonymous => anonymous,
        };
        let table = self.read.lock().table.clone();
        let is_whole = table.as_ref().is_some_and(|table| table.is_whole());
        Access { table, is_complete: is_whole && config.gateway.users_file.is_some(), anonymous }
    }

    /// Fails if `gateway.users_file` names a path that holds no users file.
    ///
    /// Missing permissions do not prevent a start, because they can be fixed while the node runs.
    pub fn check_configured(&self) -> Result<(), GatewayError> {
        match self.read.lock().error.clone() {
            Some(LoadError { cause, is_misconfigured: true }) => Err(GatewayError::UsersFile { cause }),
            _ => Ok(()),
        }
    }

    /// Returns why the users file cannot be used, and the fix.
    pub fn failure(&self) -> Option<(String, String)> {
        let error = GatewayError::UsersFile { cause: self.read.lock().error.clone()?.cause };
        Some((error.to_string(), error.hint().to_owned()))
    }

    /// Returns warnings about the users file, the client CAs and their revocation lists.
    pub fn troubles(&self) -> impl Iterator<Item = String> {
        let faults = self.read.lock().faults.clone();
        faults.into_iter().chain(self.loss_warning()).chain(self.authorities.troubles())
    }

    fn loss_warning(&self) -> Option<String> {
        let read = self.read.lock();
        let is_lost = read.error.is_none() && read.table.as_ref().is_none_or(|table| table.is_blank);
        drop(read);
        self.marker().filter(|_| is_lost)?.loss_warning(self.file()?.path())
    }

    fn marker(&self) -> Option<UsersMarker> {
        self.node.operator().data_dir().map(UsersMarker::in_directory)
    }

    /// Returns a message and a fix while an address is blocked for guessing passwords.
    pub fn guessing_warning(&self) -> Option<(String, String)> {
        let (from, user) = self.verifier.guesses.blocked(Instant::now())?;
        let user = user.escape_debug();
        let message = format!("sign-ins as `{user}` from {from} are refused after too many wrong passwords");
        Some((message, "find the client at that address; the block ends within a minute".into()))
    }

    /// Returns the rights of a client of `user`. `client_id` is empty for protocols other than MQTT.
    pub fn rights(&self, user: &str, client_id: &str) -> Arc<Rights> {
        Arc::new(Rights::of(self.user_rights(user)).with_client(client_id))
    }

    fn user_rights(&self, user: &str) -> Arc<UserRights> {
        let mut all = self.rights.lock();
        if let Some(rights) = all.get(user).and_then(Weak::upgrade) {
            return rights;
        }
        if all.len().is_power_of_two() {
            all.retain(|_, rights| rights.strong_count() > 0);
        }
        let rights =
            UserRights::new(&self.node, user).with_reporting(self.metrics.clone(), self.events.clone());
        let rights = Arc::new(rights);
        all.insert(user.into(), Arc::downgrade(&rights));
        rights
    }

    /// Returns whether a users file exists or is configured. Otherwise no user has a password.
    pub fn has_file(&self) -> bool {
        self.read.lock().is_expected
    }

    /// Returns whether the users file is readable, and has no user of this name, not even one that damage has suspended.
    pub fn lacks(&self, name: &str) -> bool {
        let read = self.read.lock();
        read.error.is_none() && read.table.as_ref().is_none_or(|table| table.known(name).is_none())
    }

    /// Returns the password hash of a user.
    pub fn get(&self, name: &str) -> Option<Arc<PasswordHash>> {
        self.read.lock().table.as_ref()?.users.get(name).cloned()
    }

    /// Verifies a password. Returns the hash that it matched, so that the caller can detect a later password
    /// change.
    pub async fn check(
        &self,
        name: &str,
        password: &[u8],
        from: IpAddr,
    ) -> Result<Arc<PasswordHash>, SignInError> {
        if self.read.lock().error.is_some() {
            return Err(SignInError::UsersFile);
        }
        let hashed = self.get(name);
        self.verifier.verify(name, hashed.clone(), password, from).await?;
        hashed.ok_or(SignInError::Wrong)
    }
}

/// Reads the users file. Only the default file may be missing.
fn load(file: &UsersFile, is_configured: bool) -> Result<Option<Table>, LoadError> {
    match file.table() {
        Ok(None) if is_configured => {
            let cause = format!("{}: there is no such file", file.path().display());
            Err(LoadError { cause, is_misconfigured: true })
        }
        Ok(table) => Ok(table),
        Err(error) => {
            let is_denied = matches!(&error, UsersError::File { cause, .. } if cause.kind() == ErrorKind::PermissionDenied);
            Err(LoadError { cause: error.to_string(), is_misconfigured: is_configured && !is_denied })
        }
    }
}

/// Describes the invalid lines of a users file, if there are any.
fn faults(table: &Table, path: &Path) -> Option<String> {
    let shown: Vec<String> =
        table.faults.iter().take(FAULTS_SHOWN).map(|(line, why)| format!("line {line}: {why}")).collect();
    let more = table.faults.len() - shown.len();
    let more = if more > 0 { format!("; and {more} more") } else { String::new() };
    (!shown.is_empty()).then(|| format!("{}: {}{more}", path.display(), shown.join("; ")))
}
