//! Finds the admin sockets of the nodes on this machine, across sessions and users.
//!
//! A user's own sockets are in a few directories, one of which is the same in every session. Other users'
//! sockets are found in the socket table of Linux, and only root can connect to them.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use macula::data_dir::BaseDirs;

use crate::error::CliError;
use crate::sys::socket::{self, User, owner};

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
        let path = socket::read_link(&entry_path).unwrap_or(entry_path);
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
    let others = if User::current().is_root() { of_others() } else { Vec::new() };
    // List a socket only once if a link points to it.
    let mut seen = BTreeSet::new();
    let all = found.into_iter().map(NodeSocket::at).chain(others);
    Ok(all.filter(|socket| seen.insert(socket.path.clone())).collect())
}

/// Returns the socket of this user's node `name`, unless it is stale. For root, other users' nodes are tried last.
pub(crate) async fn by_name(name: &str) -> Option<PathBuf> {
    let file = format!("{name}.sock");
    let mut found: Vec<_> =
        directories().into_iter().map(|directory| NodeSocket::at(directory.join(&file)).path).collect();
    found.retain(|socket| socket.exists());
    if User::current().is_root() {
        found.extend(of_others().into_iter().filter(|node| node.name == name).map(|node| node.path));
    }
    for socket in &found {
        let answers = socket::probe(socket).await;
        if !answers.is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused) {
            return Some(socket.clone());
        }
    }
    None
}

/// Returns a message suffix that explains how to reach other nodes with this name, or an empty string.
pub(crate) fn elsewhere(name: &str) -> String {
    let same_name = |node: &NodeSocket| node.name == name;
    let others = listening().into_iter().filter(same_name).map(|node| {
        let socket = node.path.display();
        let owner = node.owner;
        match owner.filter(|owner| *owner != User::current()) {
            Some(owner) => format!("; user {owner} runs one: `sudo -u {owner} macula_ctl --node {socket} …`"),
            None => format!("; one was started with another home directory: `--node {socket}` reaches it"),
        }
    });
    others.collect()
}

/// Returns whether the socket belongs to the current user.
pub(crate) fn is_own(socket: &Path) -> bool {
    owner(socket) == Some(User::current())
}

/// Returns the sockets of nodes started by other users.
pub(crate) fn of_others() -> Vec<NodeSocket> {
    let is_others = |node: &NodeSocket| node.owner.is_some_and(|owner| owner != User::current());
    listening().into_iter().filter(is_others).collect()
}

/// Returns the directories that may contain this user's sockets, starting with the current session's.
fn directories() -> Vec<PathBuf> {
    let session = BaseDirs::from_environment();
    let first = session.socket_dir();
    // cron and service managers omit these variables, so fall back to the system's values.
    let whole = BaseDirs {
        runtime_dir: session.runtime_dir.clone().or_else(socket::runtime_dir),
        home: session.home.clone().or_else(std::env::home_dir),
        ..session
    };
    let mut all = vec![first];
    all.extend(
        whole.socket_dirs().into_iter().filter(|directory| !all.contains(directory)).collect::<Vec<_>>(),
    );
    // Skip directories that another user may have created in a world-writable location.
    all.retain(|directory| socket::is_trusted(directory));
    all
}

/// Returns the listening admin sockets of all users.
fn listening() -> Vec<NodeSocket> {
    // A path that does not exist belongs to a container with its own file system.
    socket::listening().into_iter().map(NodeSocket::at).filter(|node| node.owner.is_some()).collect()
}
