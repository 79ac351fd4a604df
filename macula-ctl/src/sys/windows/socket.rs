//! Connections to admin sockets. Other users' nodes cannot be found, since their profiles are private.

use std::collections::BTreeSet;
use std::future::ready;
use std::path::{Path, PathBuf};
use std::{env, fmt, io};

use macula_console::pipe::process_id;
pub(crate) use macula_console::pipe::{connect, read_link};

/// The usual directory of admin sockets, for messages.
pub(crate) const DEFAULT_DIR: &str = r"%LOCALAPPDATA%\macula\run";

/// Succeeds if a process listens on the socket, even if it is unresponsive.
pub(crate) fn probe(socket: &Path) -> impl Future<Output = io::Result<()>> {
    ready(process_id(socket).map(drop))
}

/// Returns the id of the process listening on the socket, even if it is unresponsive.
pub(crate) fn listener(socket: &Path) -> impl Future<Output = Option<u32>> {
    ready(process_id(socket).ok())
}

pub(crate) fn is_socket(path: &Path) -> bool {
    process_id(path).is_ok()
}

pub(crate) fn listening() -> BTreeSet<PathBuf> {
    BTreeSet::new()
}

pub(crate) fn runtime_dir() -> Option<PathBuf> {
    None
}

/// Returns whether the sockets in `directory` may be taken for this user's. A temporary directory outside the user's
/// profile, such as that of services, may be writable for everyone.
pub(crate) fn is_trusted(directory: &Path) -> bool {
    !directory.starts_with(env::temp_dir().join("macula"))
        || env::home_dir().is_some_and(|home| directory.starts_with(home))
}

/// Returns the message and the hint for a socket that this user may not open.
pub(crate) fn explain_denial(path: &Path) -> (String, String) {
    (
        format!("{} belongs to another user, or to a node that runs as administrator", path.display()),
        "run the command as that user, or in a terminal that runs as administrator".into(),
    )
}

/// The current user, who is the only one that discovery sees.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct User;

impl User {
    pub(crate) fn current() -> Self {
        Self
    }

    pub(crate) const fn is_root(self) -> bool {
        false
    }
}

impl fmt::Display for User {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&env::var("USERNAME").unwrap_or_default())
    }
}

/// Returns the current user if `path` is accessible.
pub(crate) fn owner(path: &Path) -> Option<User> {
    path.exists().then_some(User)
}
