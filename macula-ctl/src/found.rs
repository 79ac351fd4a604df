//! The sockets of this machine's nodes, whatever session or user started them.
//!
//! A user's own nodes are in a few directories, one of which every session knows. Those of others are named by the system's table of
//! sockets; only root can talk to them.

use std::collections::BTreeSet;
use std::fmt;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use macula::data_dir::Places;
use rustix::process::getuid;
use tokio::net::UnixStream;

use crate::error::CliError;

/// The system's table of sockets.
const TABLE: &str = "/proc/net/unix";

/// The flags of a listening socket in that table.
const LISTENS: &str = "00010000";

/// The admin socket of a node.
#[derive(Debug)]
pub(crate) struct NodeSocket {
    /// What `--node` finds it by.
    pub(crate) name: String,
    pub(crate) path: PathBuf,
    pub(crate) owner: Option<User>,
}

impl NodeSocket {
    /// The socket at a path, or where a link there leads: the path of the link may be too long to connect to.
    fn at(place: PathBuf) -> Self {
        let name = place.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        let path = fs::read_link(&place).unwrap_or(place);
        Self { name, owner: owner(&path), path }
    }
}

/// The sockets, dead ones too, of this user's nodes. For root also those of all others.
pub(crate) fn sockets() -> Result<Vec<NodeSocket>, CliError> {
    let mut found = Vec::new();
    for directory in directories() {
        match fs::read_dir(&directory) {
            // Another user's, where everybody may make directories, or left over in the environment.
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
    // A link and its socket are one.
    let mut seen = BTreeSet::new();
    let all = found.into_iter().map(NodeSocket::at).chain(others);
    Ok(all.filter(|socket| seen.insert(socket.path.clone())).collect())
}

/// The socket of a node of this name that this user started: one that listens before one that a dead node left. Root finds those of
/// others behind its own.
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

/// Where else nodes of this name run, and how to reach them; empty if there are none.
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

/// Whether this user started the node behind a socket.
pub(crate) fn is_own(socket: &Path) -> bool {
    owner(socket) == Some(User(getuid().as_raw()))
}

/// Nodes that other users started.
pub(crate) fn of_others() -> Vec<NodeSocket> {
    let me = getuid().as_raw();
    let is_others = |node: &NodeSocket| node.owner.is_some_and(|owner| owner.0 != me);
    listening().into_iter().filter(is_others).collect()
}

/// Where this user's nodes may have their sockets: first where this session's own have them.
fn directories() -> Vec<PathBuf> {
    let session = Places::from_environment();
    let first = session.socket_dir();
    let of_user = || PathBuf::from(format!("/run/user/{}", getuid().as_raw()));
    // What cron and service managers leave out, the system knows.
    let whole = Places {
        runtime_dir: session.runtime_dir.clone().or_else(|| Some(of_user()).filter(|path| path.is_dir())),
        home: session.home.clone().or_else(std::env::home_dir),
        ..session
    };
    let mut all = vec![first];
    all.extend(
        whole.socket_dirs().into_iter().filter(|directory| !all.contains(directory)).collect::<Vec<_>>(),
    );
    // Others can make directories too, where everybody may write.
    all.retain(|directory| {
        owner(directory)
            .is_none_or(|owner| owner.0 == 0 || owner.0 == getuid().as_raw() || getuid().is_root())
    });
    all
}

/// A user, by number.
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

/// `ada:x:1000:1000:Ada:/ada:/bin/sh`
fn name_of(users: &str, id: u32) -> Option<&str> {
    users.lines().find_map(|line| {
        let mut fields = line.split(':');
        let name = fields.next()?;
        (fields.nth(1)?.parse() == Ok(id)).then_some(name)
    })
}

/// The owner of a path; if it cannot be looked at, that of the directory that prevents it.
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

/// The sockets at which nodes of any user listen.
fn listening() -> Vec<NodeSocket> {
    let table = fs::read_to_string(TABLE).unwrap_or_default();
    let sockets: BTreeSet<_> = table.lines().filter_map(socket_of_node).collect();
    // One that is not there belongs to a container with files of its own.
    sockets.into_iter().map(NodeSocket::at).filter(|node| node.owner.is_some()).collect()
}

/// `0000000000000000: 00000002 00000000 00010000 0001 01 31415 /run/user/7/macula/edge.sock`
fn socket_of_node(line: &str) -> Option<PathBuf> {
    let path = Path::new(&line[line.find('/')?..]);
    let mut fields = line.split_whitespace();
    let directory = path.parent()?;
    let is_ours = directory.ends_with("macula") || directory.ends_with("macula/run");
    if fields.nth(3)? != LISTENS || !is_ours {
        return None;
    }
    // Version 0.1.0 opens `edge.PID.tmp` and renames it.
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
        let found = |path: &str| socket_of_node(&line(LISTENS, path)).map(|path| path.display().to_string());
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
    fn what_is_not_there_is_nobodys() {
        assert_eq!(owner(Path::new("/no/such/socket")), None);
        assert_eq!(owner(Path::new("/")), Some(User(0)));
    }
}
