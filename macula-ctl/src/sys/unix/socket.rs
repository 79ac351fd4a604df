//! Connections to admin sockets, and the users that own them.

use std::collections::BTreeSet;
pub(crate) use std::fs::read_link;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::{fmt, fs, io};

use rustix::process::getuid;
use tokio::net::UnixStream;

use super::kernel;

/// The usual directory of admin sockets, for messages.
pub(crate) const DEFAULT_DIR: &str = kernel::DEFAULT_SOCKET_DIR;

pub(crate) async fn connect(socket: &Path) -> io::Result<UnixStream> {
    UnixStream::connect(socket).await
}

/// Succeeds if a process listens on the socket, even if it is unresponsive.
pub(crate) async fn probe(socket: &Path) -> io::Result<()> {
    connect(socket).await.map(drop)
}

/// Returns the id of the process listening on the socket, even if it is unresponsive.
pub(crate) async fn listener(socket: &Path) -> Option<u32> {
    u32::try_from(connect(socket).await.ok()?.peer_cred().ok()?.pid()?).ok()
}

pub(crate) fn is_socket(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|meta| meta.file_type().is_socket())
}

/// Returns the paths of the listening admin sockets of all users, if the system lists them.
pub(crate) fn listening() -> BTreeSet<PathBuf> {
    kernel::listening()
}

/// Returns the user's runtime directory, for sessions that do not set `XDG_RUNTIME_DIR`.
pub(crate) fn runtime_dir() -> Option<PathBuf> {
    Some(PathBuf::from(format!("/run/user/{}", getuid().as_raw()))).filter(|path| path.is_dir())
}

/// Returns whether the sockets in `directory` may be taken for this user's.
pub(crate) fn is_trusted(directory: &Path) -> bool {
    let me = User::current();
    owner(directory).is_none_or(|owner| owner.is_root() || owner == me || me.is_root())
}

/// Returns the message and the hint for a socket that this user may not open.
pub(crate) fn explain_denial(path: &Path) -> (String, String) {
    let socket = path.display();
    let owner = owner(path);
    let user = owner.map_or_else(|| "another user".into(), |user| format!("user {user}"));
    let run = owner.map_or_else(|| "USER".into(), |user| user.to_string());
    (
        format!("{socket} belongs to {user}, and only that user may use it"),
        format!("run the command as that user: `sudo -u {run} macula_ctl --node {socket} …`"),
    )
}

/// A user id, displayed as the user name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct User(u32);

impl User {
    pub(crate) fn current() -> Self {
        Self(getuid().as_raw())
    }

    pub(crate) const fn is_root(self) -> bool {
        self.0 == 0
    }
}

impl fmt::Display for User {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match kernel::user_name(self.0) {
            Some(name) => f.write_str(&name),
            None => write!(f, "#{}", self.0),
        }
    }
}

/// Returns the owner of `path`, or of its closest accessible ancestor if permission is denied.
pub(crate) fn owner(path: &Path) -> Option<User> {
    path.ancestors()
        .find_map(|path| match fs::metadata(path) {
            Ok(metadata) => Some(Ok(metadata.uid())),
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => None,
            Err(error) => Some(Err(error)),
        })?
        .ok()
        .map(User)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_path_has_no_owner() {
        assert_eq!(owner(Path::new("/no/such/socket")), None);
        assert_eq!(owner(Path::new("/")), Some(User(0)));
    }
}
