//! Where a node keeps what must outlive it, and where its operators reach it.
//!
//! ```text
//!  DATA_DIR/             created with mode 0700
//!  ├── lock              held while a node runs; holds its process id
//!  ├── node.key          the private key, hence the identity
//!  ├── peers.json        the peers of the last run
//!  ├── routing.table     its routing table
//!  ├── notices           the certificates of the mesh's nodes, and what its authorities say
//!  ├── mesh/             its certificate, if it is in a closed mesh: see docs/MESH.md
//!  ├── port              the port of the last run, if nobody chose one
//!  ├── tokens.json       hashes of the tokens that let users in: see docs/CONSOLE.md
//!  ├── sessions.json     browsers that are signed in, by the hashes of their cookies
//!  ├── https.pem         what HTTPS shows, if nobody chose a certificate
//!  ├── groups.redb       what it keeps as a member of groups: elections, locks, logs
//!  ├── groups.redb.journal   the newest of it: both belong together
//!  ├── groups.redb.made  says that both were made: without them the node has lost what it acknowledged
//!  ├── groups.redb.stamp  how new they are: tells a backup that was copied over them
//!  ├── groups.redb.damaged*  what it could not read any more, and was replaced
//!  ├── state.redb        shared state: its own, and what it keeps for others
//!  ├── state.redb.damaged   what it could not read any more, and was replaced
//!  ├── gateway.redb      sessions of clients that are no nodes, and gateway.redb.damaged likewise
//!  └── groups.redb.reserve   room for them when the disk is full; there is nothing in it
//!
//!  $XDG_RUNTIME_DIR/macula/NAME.sock     the operators' socket
//!  ~/.local/state/macula/run/NAME.sock   a link to it, for sessions that have no such variable
//!  $TMPDIR/macula/run/NAME.sock          instead of that where there is no home
//! ```

use std::ffi::OsString;
use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, Read, Seek, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use macula_transport::file::adopt;
use rustix::fs::{StatVfs, statvfs};

use crate::config::Config;

/// Longest path of a Unix socket, in bytes: `sun_path` has 108 with its final zero.
pub const SOCKET_PATH_BYTES_MAX: usize = 107;

/// Most bytes of a lock file that are read: a process id is much shorter.
const LOCK_BYTES_MAX: u64 = 32;

/// With less room than this on its disk, in bytes, a node saves hardly anything.
const ROOM_MIN: u64 = 1024 * 1024;

/// The environment's word on where things belong (XDG Base Directory Specification).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Places {
    /// `$XDG_STATE_HOME`, if it is an absolute path.
    pub state_home: Option<PathBuf>,
    /// `$HOME`, if it is an absolute path.
    pub home: Option<PathBuf>,
    /// `$XDG_RUNTIME_DIR`, if it is an absolute path.
    pub runtime_dir: Option<PathBuf>,
}

/// Why there is no usable data directory, or no place for the socket.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum DataDirError {
    /// Nothing says where to keep data.
    #[error("no place for data: neither $XDG_STATE_HOME nor $HOME is an absolute path; set `node.data_dir`")]
    NoHome,
    /// Another node runs in the directory.
    #[error(
        "{} is in use by another node{}: stop it, or give this one another `node.name` or `node.data_dir`",
        path.display(),
        process(pid)
    )]
    InUse {
        /// The directory.
        path: PathBuf,
        /// The process that holds it, if it said so.
        pid: Option<u32>,
    },
    /// The system refused.
    #[error("{}: {cause}", path.display())]
    Io {
        /// What it is about.
        path: PathBuf,
        /// What the system said.
        cause: Arc<io::Error>,
    },
    /// The socket's path is longer than the system allows.
    #[error(
        "the socket path {} has {bytes} bytes: at most {SOCKET_PATH_BYTES_MAX} are allowed; set `admin.socket` to \
         a shorter one",
        path.display()
    )]
    SocketPath {
        /// The path.
        path: PathBuf,
        /// Its length.
        bytes: usize,
    },
}

fn process(pid: &Option<u32>) -> String {
    pid.map(|pid| format!(" (process {pid})")).unwrap_or_default()
}

impl Places {
    /// Reads the process's environment.
    pub fn from_environment() -> Self {
        Self::from_lookup(|name| std::env::var_os(name))
    }

    /// Reads an environment. Relative paths count as not set, as the specification has it.
    pub fn from_lookup(lookup: impl Fn(&str) -> Option<OsString>) -> Self {
        let absolute = |name| lookup(name).map(PathBuf::from).filter(|path| path.is_absolute());
        Self {
            state_home: absolute("XDG_STATE_HOME"),
            home: absolute("HOME"),
            runtime_dir: absolute("XDG_RUNTIME_DIR"),
        }
    }

    /// The data directory of the configured node, which need not exist.
    ///
    /// # Errors
    /// [`DataDirError::NoHome`] if neither the configuration nor the environment says where.
    pub fn data_dir(&self, config: &Config) -> Result<PathBuf, DataDirError> {
        if let Some(path) = &config.node.data_dir {
            return Ok(path.clone());
        }
        let state = self.state_home().ok_or(DataDirError::NoHome)?;
        Ok(state.join("macula").join(&config.node.name))
    }

    /// Where operators' sockets are, by name, so that they are found without a configuration:
    /// `$XDG_RUNTIME_DIR/macula`, else `run` beside the data directories.
    pub fn socket_dir(&self) -> PathBuf {
        match (&self.runtime_dir, self.state_home()) {
            (Some(runtime), _) => runtime.join("macula"),
            (None, Some(state)) => state.join("macula/run"),
            (None, None) => homeless(),
        }
    }

    /// Every directory where a node that this user started may have its socket or a link to it, whatever the session: that of
    /// this one first.
    pub fn socket_dirs(&self) -> Vec<PathBuf> {
        let runtime = self.runtime_dir.iter().map(|runtime| runtime.join("macula"));
        let all = runtime.chain(self.link_dirs()).chain([homeless()]);
        all.fold(vec![self.socket_dir()], |mut distinct, directory| {
            if !distinct.contains(&directory) {
                distinct.push(directory);
            }
            distinct
        })
    }

    /// Where the configured node has links to its socket: a client of another session may know nothing but the user's home.
    pub fn admin_links(&self, config: &Config) -> Vec<PathBuf> {
        let socket = self.admin_socket(config).ok();
        let links = self.link_dirs().map(|directory| directory.join(format!("{}.sock", config.node.name)));
        links.filter(|link| Some(link) != socket.as_ref()).collect()
    }

    /// The directories of sockets that do not depend on the session; never none.
    fn link_dirs(&self) -> impl Iterator<Item = PathBuf> {
        let of_home = self.home.as_ref().map(|home| home.join(".local/state"));
        let own = self.state_home.clone().filter(|state| Some(state) != of_home.as_ref());
        let homeless = self.state_home().is_none().then(homeless);
        own.into_iter().chain(of_home).map(|state| state.join("macula/run")).chain(homeless)
    }

    /// The operators' socket of the configured node: the same answer for the node and for its clients.
    ///
    /// # Errors
    /// [`DataDirError::SocketPath`] if the path is too long.
    pub fn admin_socket(&self, config: &Config) -> Result<PathBuf, DataDirError> {
        let by_name = || self.socket_dir().join(format!("{}.sock", config.node.name));
        let path = config.admin.socket.clone().unwrap_or_else(by_name);
        let bytes = path.as_os_str().len();
        if bytes > SOCKET_PATH_BYTES_MAX { Err(DataDirError::SocketPath { path, bytes }) } else { Ok(path) }
    }

    fn state_home(&self) -> Option<PathBuf> {
        let from_home = || self.home.as_ref().map(|home| home.join(".local/state"));
        self.state_home.clone().or_else(from_home)
    }
}

/// Where sockets are of nodes that were started without a home, as services are.
fn homeless() -> PathBuf {
    std::env::temp_dir().join("macula/run")
}

/// A data directory that this process holds alone, until this is dropped.
///
/// ```
/// use macula::data_dir::{DataDir, DataDirError};
///
/// let place = tempfile::tempdir()?;
/// let dir = DataDir::open(place.path().join("node"))?;
/// assert!(matches!(DataDir::open(dir.path()), Err(DataDirError::InUse { .. })));
/// drop(dir);
/// DataDir::open(place.path().join("node"))?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    /// The system releases the lock with the file, also when the process is killed.
    lock: File,
}

/// A file system that does not tell its size has room.
fn is_full(disk: &StatVfs) -> bool {
    disk.f_blocks > 0 && disk.f_bavail.saturating_mul(disk.f_frsize) < ROOM_MIN
}

impl DataDir {
    /// Creates the directory if need be, with access for its owner alone, and locks it.
    ///
    /// # Errors
    /// [`DataDirError::InUse`] if another node has it, [`DataDirError::Io`] if the system refuses.
    pub fn open(path: impl Into<PathBuf>) -> Result<Self, DataDirError> {
        let path = path.into();
        create_adopted(&path).map_err(|cause| failed(&path, cause))?;
        let lock = lock(&path)?;
        Ok(Self { path, lock })
    }

    /// Releases the lock before this is dropped. The caller must have closed all files in the directory.
    pub(crate) fn unlock(&self) {
        if let Err(error) = self.lock.unlock() {
            tracing::warn!(path = %self.path.display(), %error, "failed to unlock the data directory");
        }
    }

    /// The directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Whether its disk has next to no room for anything new.
    pub(crate) fn is_disk_full(&self) -> bool {
        statvfs(&self.path).is_ok_and(|disk| is_full(&disk))
    }

    /// The node's private key.
    pub fn key_file(&self) -> PathBuf {
        self.path.join("node.key")
    }

    /// The peers of the last run.
    pub fn peers_file(&self) -> PathBuf {
        self.path.join("peers.json")
    }

    /// The routing table of the last run.
    pub fn table_file(&self) -> PathBuf {
        self.path.join("routing.table")
    }

    /// The certificates of the mesh's nodes, and what its authorities say.
    pub fn notices_file(&self) -> PathBuf {
        self.path.join("notices")
    }

    /// The port of the last run, if nobody chose one.
    pub fn port_file(&self) -> PathBuf {
        self.path.join("port")
    }

    /// What it keeps as a member of groups.
    pub fn groups_file(&self) -> PathBuf {
        self.path.join("groups.redb")
    }

    /// Shared state.
    pub fn state_file(&self) -> PathBuf {
        self.path.join("state.redb")
    }
}

/// Creates a directory, parents included, that only its owner may enter. One that exists keeps its mode, but is
/// reported if others may enter: there may be a reason, such as a group of operators.
///
/// # Errors
/// The system's error if the directory cannot be created or inspected.
pub fn create_private(path: &Path) -> io::Result<()> {
    let mut builder = fs::DirBuilder::new();
    builder.recursive(true);
    #[cfg(unix)]
    {
        use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
        builder.mode(0o700).create(path)?;
        let mode = fs::metadata(path)?.permissions().mode() & 0o777;
        if mode & 0o077 != 0 {
            tracing::warn!(
                path = %path.display(), mode = format!("{mode:o}"),
                "other users can enter this private directory; set its mode to 0700"
            );
        }
        Ok(())
    }
    #[cfg(not(unix))]
    builder.create(path)
}

/// Like [`create_private`]. Directories that root creates inside another user's directory belong to that user.
pub(crate) fn create_adopted(path: &Path) -> io::Result<()> {
    let missing: Vec<&Path> = path.ancestors().take_while(|directory| !directory.exists()).collect();
    create_private(path)?;
    missing.into_iter().rev().for_each(adopt);
    Ok(())
}

fn lock(dir: &Path) -> Result<File, DataDirError> {
    let path = dir.join("lock");
    let open = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(&path);
    let mut file = open.map_err(|cause| failed(&path, cause))?;
    adopt(&path);
    match file.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => {
            return Err(DataDirError::InUse { path: dir.into(), pid: read_pid(&mut file) });
        }
        Err(TryLockError::Error(cause)) => return Err(failed(&path, cause)),
    }
    write_pid(&mut file).map_err(|cause| failed(&path, cause))?;
    Ok(file)
}

fn read_pid(file: &mut File) -> Option<u32> {
    let mut text = String::new();
    file.take(LOCK_BYTES_MAX).read_to_string(&mut text).ok()?;
    text.trim().parse().ok()
}

fn write_pid(file: &mut File) -> io::Result<()> {
    file.set_len(0)?;
    file.rewind()?;
    writeln!(file, "{}", std::process::id())
}

fn failed(path: &Path, cause: io::Error) -> DataDirError {
    DataDirError::Io { path: path.into(), cause: Arc::new(cause) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::RawConfig;

    fn places() -> Places {
        Places::from_lookup(|name| match name {
            "XDG_STATE_HOME" => Some("relative/is/ignored".into()),
            "HOME" => Some("/ada".into()),
            "XDG_RUNTIME_DIR" => Some("/run/user/7".into()),
            _ => None,
        })
    }

    fn config(values: &[(&str, &str)]) -> Config {
        values.iter().fold(RawConfig::new(), |raw, (key, value)| raw.set(key, *value)).build().unwrap()
    }

    #[test]
    fn a_disk_is_full_while_nearly_nothing_is_left_of_it() {
        let mut disk = statvfs("/").unwrap();
        for (blocks, left, full) in [(1_000, 255, true), (1_000, 256, false), (0, 0, false)] {
            (disk.f_blocks, disk.f_frsize, disk.f_bavail) = (blocks, 4_096, left);
            assert_eq!(is_full(&disk), full, "{left} of {blocks}");
        }
    }

    #[test]
    fn the_data_directory_is_the_configured_one_or_follows_the_name() {
        let named = config(&[("node.name", "edge")]);
        assert_eq!(places().data_dir(&named).unwrap(), Path::new("/ada/.local/state/macula/edge"));
        let state = Places { state_home: Some("/var/state".into()), ..places() };
        assert_eq!(state.data_dir(&named).unwrap(), Path::new("/var/state/macula/edge"));
        let set = config(&[("node.data_dir", "/srv/m")]);
        assert_eq!(Places::default().data_dir(&set).unwrap(), Path::new("/srv/m"));
        assert!(matches!(Places::default().data_dir(&named), Err(DataDirError::NoHome)));
    }

    #[test]
    fn the_socket_is_where_node_and_clients_both_look() {
        let socket = |values: &[(&str, &str)], places: &Places| places.admin_socket(&config(values)).unwrap();
        assert_eq!(socket(&[], &places()), Path::new("/run/user/7/macula/node.sock"));
        assert_eq!(socket(&[("admin.socket", "/srv/a")], &places()), Path::new("/srv/a"));
        let no_runtime = Places { runtime_dir: None, ..places() };
        let edge = socket(&[("node.name", "edge")], &no_runtime);
        assert_eq!(edge, Path::new("/ada/.local/state/macula/run/edge.sock"));
        let nothing = socket(&[], &Places::default());
        assert_eq!(nothing, std::env::temp_dir().join("macula/run/node.sock"));
    }

    #[test]
    fn a_socket_is_looked_for_where_any_session_of_the_user_may_have_it() {
        let edge = config(&[("node.name", "edge")]);
        let service = Places { runtime_dir: None, ..places() };
        let whole = Places { state_home: Some("/var/state".into()), ..places() };
        for (node, client) in
            [(&service, &places()), (&places(), &service), (&whole, &service), (&service, &whole)]
        {
            let mut sockets = node.admin_links(&edge);
            sockets.push(node.admin_socket(&edge).unwrap());
            let found = |directory: &PathBuf| sockets.contains(&directory.join("edge.sock"));
            assert!(client.socket_dirs().iter().any(found), "{node:?} from {client:?}");
        }
        assert_eq!(places().socket_dirs()[0], places().socket_dir());
        assert_eq!(Places::default().socket_dirs(), [Places::default().socket_dir()]);
        let moved = config(&[("node.name", "edge"), ("admin.socket", "/srv/a")]);
        assert_eq!(places().admin_links(&moved), [Path::new("/ada/.local/state/macula/run/edge.sock")]);
        assert_eq!(
            Places::default().admin_links(&moved),
            [std::env::temp_dir().join("macula/run/edge.sock")]
        );
    }

    #[test]
    fn a_socket_path_has_at_most_107_bytes() {
        let of = |bytes: usize| config(&[("admin.socket", &format!("/{}", "s".repeat(bytes - 1)))]);
        assert!(places().admin_socket(&of(107)).is_ok());
        let refusal = places().admin_socket(&of(108)).unwrap_err().to_string();
        assert!(refusal.contains("108 bytes") && refusal.contains("admin.socket"), "{refusal}");
    }

    #[test]
    fn two_nodes_never_share_a_directory_and_the_error_names_the_holder() {
        let place = tempfile::tempdir().unwrap();
        let path = place.path().join("a/b");
        let dir = DataDir::open(&path).unwrap();
        let refusal = DataDir::open(&path).unwrap_err();
        let myself = std::process::id();
        assert!(matches!(refusal, DataDirError::InUse { pid: Some(pid), .. } if pid == myself), "{refusal}");
        drop(dir);
        assert!(DataDir::open(&path).is_ok());
    }

    #[cfg(unix)]
    #[test]
    fn a_new_directory_is_for_its_owner_alone() {
        use std::os::unix::fs::PermissionsExt;
        let place = tempfile::tempdir().unwrap();
        let dir = DataDir::open(place.path().join("a/b")).unwrap();
        assert_eq!(fs::metadata(dir.path()).unwrap().permissions().mode() & 0o777, 0o700);
    }

    #[test]
    fn a_path_that_cannot_be_a_directory_is_an_error_that_names_it() {
        let place = tempfile::tempdir().unwrap();
        let file = place.path().join("file");
        fs::write(&file, "").unwrap();
        let refusal = DataDir::open(&file).unwrap_err().to_string();
        assert!(refusal.starts_with(&file.display().to_string()), "{refusal}");
    }
}
