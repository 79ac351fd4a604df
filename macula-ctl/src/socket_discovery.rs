//! Finds the admin sockets of the nodes on this machine, across sessions and users.
//!
//! A user's own sockets are in a few directories, one of which is the same in every session. Other users'
//! sockets are found in the kernel's socket table, and only root can connect to them.

use std::collections::BTreeSet;
use std::fmt;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use macula::data_dir::BaseDirs;
use rustix::process::getuid;
use tokio::net::UnixStream;

use crate::error::CliError;

/// The kernel's table of Unix sockets.
const TABLE: &str = "/proc/net/unix";

/// Flags of a listening socket in that table.
const LISTENING_FLAGS: &str = "00010000";

/// The admin socket of a node.
#[derive(Debug)]
pub(crate) struct NodeSocket {
    /// Name that selects the node with `--node`.
    pub(crate) name: String,
    pub(crate) path: PathBuf,
    pub(crate) owner: Option<User>,
}

impl NodeSocket {
    /// Describes the socket at `entry_path`. A symbolic link is resolved, because its own path may be too long to
    /// connect to.
    fn at(entry_path: PathBuf) -> Self {
        let name = entry_path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        let path = fs::read_link(&entry_path).unwrap_or(entry_path);
        Self { name, owner: owner(&path), path }
    }
}

/// Returns this user's sockets, including stale ones. For root, also returns those of other users.
pub(crate) fn sockets() -> Result<Vec<NodeSocket>, CliError> {
    let mut found = Vec::new();
    for directory in directories() {
        match fs::read_dir(&directory) {
            // The directory may belong to another user, or come from a stale environment variable.
            Err(error)
                if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied) => {}
            entries => {
                let entries = entries.map_err(CliError::io(directory.display().to_string()))?;
                found.extend(entries.filter_map(Result::ok).map(|entry| entry.path()));
            }
        }
    }
    found.retain(|path| path.extension().is_some_and(|extension| extension == "sock"));
    let others = if getuid().is_root() { of_others() } else { Vec::new() };
    // List a socket only once if a link points to it.
    let mut seen = BTreeSet::new();
    let all = found.into_iter().map(NodeSocket::at).chain(others);
    Ok(all.filter(|socket| seen.insert(socket.path.clone())).collect())
}

/// Returns the socket of this user's node `name`, preferring a live socket to a stale one. For root, other
/// users' nodes are tried last.
pub(crate) async fn by_name(name: &str) -> Option<PathBuf> {
    let file = format!("{name}.sock");
    let mut found: Vec<_> =
        directories().into_iter().map(|directory| NodeSocket::at(directory.join(&file)).path).collect();
    found.retain(|socket| socket.exists());
    if getuid().is_root() {
        found.extend(of_others().into_iter().filter(|node| node.name == name).map(|node| node.path));
    }
    for socket in &found {
        let answers = UnixStream::connect(socket).await;
        if !answers.is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused) {
            return Some(socket.clone());
        }
    }
    found.into_iter().next()
}

/// Returns a message suffix that explains how to reach other nodes with this name, or an empty string.
pub(crate) fn elsewhere(name: &str) -> String {
    let same_name = |node: &NodeSocket| node.name == name;
    let others = listening().into_iter().filter(same_name).map(|node| {
        let socket = node.path.display();
        let owner = node.owner;
        match owner.filter(|owner| owner.0 != getuid().as_raw()) {
            Some(owner) => format!("; user {owner} runs one: `sudo -u {owner} macula_ctl --node {socket} …`"),
            None => format!("; one was started with another home directory: `--node {socket}` reaches it"),
        }
    });
    others.collect()
}

/// Returns whether the socket belongs to the current user.
pub(crate) fn is_own(socket: &Path) -> bool {
    owner(socket) == Some(User(getuid().as_raw()))
}

/// Returns the sockets of nodes started by other users.
pub(crate) fn of_others() -> Vec<NodeSocket> {
    let me = getuid().as_raw();
    let is_others = |node: &NodeSocket| node.owner.is_some_and(|owner| owner.0 != me);
    listening().into_iter().filter(is_others).collect()
}

/// Returns the directories that may contain this user's sockets, starting with the current session's.
fn directories() -> Vec<PathBuf> {
    let session = BaseDirs::from_environment();
    let first = session.socket_dir();
    let of_user = || PathBuf::from(format!("/run/user/{}", getuid().as_raw()));
    // cron and service managers omit these variables, so fall back to the system's values.
    let whole = BaseDirs {
        runtime_dir: session.runtime_dir.clone().or_else(|| Some(of_user()).filter(|path| path.is_dir())),
        home: session.home.clone().or_else(std::env::home_dir),
        ..session
    };
    let mut all = vec![first];
    all.extend(
        whole.socket_dirs().into_iter().filter(|directory| !all.contains(directory)).collect::<Vec<_>>(),
    );
    // Skip directories that another user created in a world-writable location.
    all.retain(|directory| {
        owner(directory)
            .is_none_or(|owner| owner.0 == 0 || owner.0 == getuid().as_raw() || getuid().is_root())
    });
    all
}

/// A user id, displayed as the user name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct User(u32);

impl fmt::Display for User {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let users = fs::read_to_string("/etc/passwd").unwrap_or_default();
        match name_of(&users, self.0) {
            Some(name) => f.write_str(name),
            None => write!(f, "#{}", self.0),
        }
    }
}

/// Looks up a user name in `/etc/passwd` lines such as `ada:x:1000:1000:Ada:/ada:/bin/sh`.
fn name_of(users: &str, id: u32) -> Option<&str> {
    users.lines().find_map(|line| {
        let mut fields = line.split(':');
        let name = fields.next()?;
        (fields.nth(1)?.parse() == Ok(id)).then_some(name)
    })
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

/// Returns the listening admin sockets of all users.
fn listening() -> Vec<NodeSocket> {
    let table = fs::read_to_string(TABLE).unwrap_or_default();
    let sockets: BTreeSet<_> = table.lines().filter_map(socket_of_node).collect();
    // A path that does not exist belongs to a container with its own file system.
    sockets.into_iter().map(NodeSocket::at).filter(|node| node.owner.is_some()).collect()
}

/// Extracts an admin socket path from a line of the socket table, such as `0000000000000000: 00000002
/// 00000000 00010000 0001 01 31415 /run/user/7/macula/edge.sock`.
fn socket_of_node(line: &str) -> Option<PathBuf> {
    let path = Path::new(&line[line.find('/')?..]);
    let mut fields = line.split_whitespace();
    let directory = path.parent()?;
    let is_ours = directory.ends_with("macula") || directory.ends_with("macula/run");
    if fields.nth(3)? != LISTENING_FLAGS || !is_ours {
        return None;
    }
    // Version 0.1.0 binds `edge.PID.tmp` and then renames it.
    let named = match path.file_name()?.to_str()?.strip_suffix(".tmp") {
        Some(before) => path.with_file_name(format!("{}.sock", before.rsplit_once('.')?.0)),
        None => path.to_owned(),
    };
    named.extension().is_some_and(|extension| extension == "sock").then_some(named)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_are_recognised_among_all_sockets() {
        let line = |flags: &str, path: &str| {
            format!("0000000000000000: 00000002 00000000 {flags} 0001 01 314 {path}")
        };
        let found =
            |path: &str| socket_of_node(&line(LISTENING_FLAGS, path)).map(|path| path.display().to_string());
        assert_eq!(found("/run/user/7/macula/edge.sock").unwrap(), "/run/user/7/macula/edge.sock");
        assert_eq!(found("/a b/macula/run/e.7.sock").unwrap(), "/a b/macula/run/e.7.sock");
        assert_eq!(found("/run/user/7/macula/e.7.812.tmp").unwrap(), "/run/user/7/macula/e.7.sock");
        for other in ["/run/dbus/system_bus_socket", "/run/macula/x", "@/x", ""] {
            assert_eq!(found(other), None, "{other}");
        }
        assert_eq!(socket_of_node(&line("00000000", "/run/user/7/macula/edge.sock")), None);
    }

    #[test]
    fn users_have_names() {
        let users = "root:x:0:0:root:/root:/bin/sh\nada:x:1000:1000::/ada:/bin/sh\n";
        assert_eq!(name_of(users, 1000), Some("ada"));
        assert_eq!(name_of(users, 7), None);
    }

    #[test]
    fn missing_path_has_no_owner() {
        assert_eq!(owner(Path::new("/no/such/socket")), None);
        assert_eq!(owner(Path::new("/")), Some(User(0)));
    }
}
