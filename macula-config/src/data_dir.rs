//! A node's data directory, and the location of its admin socket. [`macula_files::layout`] lists the directory's entries.
//!
//! ```text
//!  ~/.local/state/macula/.locations/     `node.data_dir` and `node.name` of each configuration file
//!  $XDG_RUNTIME_DIR/macula/NAME.sock     the admin socket
//!  ~/.local/state/macula/run/NAME.sock   a link to it, for sessions without that variable
//!  $TMPDIR/macula/run/NAME.sock          used instead if there is no home directory
//! ```

#[doc(hidden)]
pub mod lineage;
mod reset;
#[doc(hidden)]
pub mod restore_record;
mod scratch;
pub mod upgrade;
#[cfg(test)]
mod upgrade_test;

use std::ffi::OsString;
use std::fs::{File, TryLockError};
use std::io::{self, Read, Seek, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub use macula_files::create_private;
use macula_files::last_good::LastGood;
pub use macula_files::layout::{BACKUP_SCRATCH, GROUPS_BACKUP_MARKER, RESTORE_SCRATCH, is_transient};
use macula_files::sys::DiskSpace;
use macula_files::{adopt, create_adopted, replace_own};

use crate::Sections;
#[allow(deprecated)]
pub use crate::deprecated::Places;
use crate::sys::{self, FileLock};

/// Maximum length of a Unix socket path: 107 bytes on Linux, and 103 on macOS.
pub const SOCKET_PATH_BYTES_MAX: usize = sys::SUN_PATH_BYTES - 1;

/// Maximum number of bytes read from a lock file, which is ample for a process id.
const LOCK_BYTES_MAX: u64 = 32;

/// Free space below which a disk is considered full.
const FREE_BYTES_MIN: u64 = 1024 * 1024;

/// The user's base directories, as defined by the XDG Base Directory Specification.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BaseDirs {
    /// `$XDG_STATE_HOME`, if it is an absolute path. On Windows, it defaults to `%LOCALAPPDATA%`.
    pub state_home: Option<PathBuf>,
    /// `$HOME`, if it is an absolute path. On Windows, it defaults to `%USERPROFILE%`.
    pub home: Option<PathBuf>,
    /// `$XDG_RUNTIME_DIR`, if it is an absolute path.
    pub runtime_dir: Option<PathBuf>,
}

/// An error from locating or opening the data directory or the admin socket.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum DataDirError {
    /// Neither the configuration nor the environment specifies a data directory.
    #[error("cannot locate the data directory: {}; set `node.data_dir`", sys::NO_HOME)]
    NoHome,
    /// Another node has locked the directory.
    #[error(
        "{} is in use by another node{}: stop it, or give this one another `node.name` or `node.data_dir`",
        path.display(),
        process(pid)
    )]
    InUse {
        /// The data directory.
        path: PathBuf,
        /// The process id from the lock file, if it could be read.
        pid: Option<u32>,
    },
    /// A file system operation failed.
    #[error("{}: {cause}", path.display())]
    Io {
        /// The affected file or directory.
        path: PathBuf,
        /// The underlying I/O error.
        cause: Arc<io::Error>,
    },
    /// The socket path exceeds [`SOCKET_PATH_BYTES_MAX`].
    #[error(
        "the socket path {} has {bytes} bytes: at most {SOCKET_PATH_BYTES_MAX} are allowed; set `admin.socket` to \
         a shorter one",
        path.display()
    )]
    SocketPath {
        /// The socket path.
        path: PathBuf,
        /// The length of the path in bytes.
        bytes: usize,
    },
    /// A newer release has converted the directory to a format that this one cannot read.
    #[error(
        "{} holds data of the newer release {version}, which {} cannot read, and was left unchanged: install {version} \
         again, or restore an earlier backup into another directory",
        path.display(),
        upgrade::VERSION
    )]
    Newer {
        /// The data directory.
        path: PathBuf,
        /// The version of that release.
        version: String,
    },
}

fn process(pid: &Option<u32>) -> String {
    pid.map(|pid| format!(" (process {pid})")).unwrap_or_default()
}

impl BaseDirs {
    /// Reads the directories from the process environment.
    pub fn from_environment() -> Self {
        Self::from_lookup(|name| std::env::var_os(name))
    }

    /// Reads the directories through `lookup`. Relative paths are ignored, as the specification requires.
    pub fn from_lookup(lookup: impl Fn(&str) -> Option<OsString>) -> Self {
        let absolute = |name| lookup(name).map(PathBuf::from).filter(|path| path.is_absolute());
        Self {
            state_home: sys::STATE_VARIABLES.iter().copied().find_map(absolute),
            home: sys::HOME_VARIABLES.iter().copied().find_map(absolute),
            runtime_dir: absolute("XDG_RUNTIME_DIR"),
        }
    }

    /// Returns the data directory for `config`, which need not exist yet.
    ///
    /// # Errors
    /// [`DataDirError::NoHome`] if neither the configuration nor the environment specifies one.
    pub fn data_dir(&self, config: &Sections) -> Result<PathBuf, DataDirError> {
        if let Some(path) = &config.node.data_dir {
            return Ok(path.clone());
        }
        let state = self.state_home().ok_or(DataDirError::NoHome)?;
        Ok(state.join("macula").join(&config.node.name))
    }

    /// Returns the default directory for admin sockets, where clients can find a node by name.
    ///
    /// This is `$XDG_RUNTIME_DIR/macula`, or else `run` next to the default data directories.
    pub fn socket_dir(&self) -> PathBuf {
        match (&self.runtime_dir, self.state_home()) {
            (Some(runtime), _) => runtime.join("macula"),
            (None, Some(state)) => socket_dir_in(&state),
            (None, None) => fallback_socket_dir(),
        }
    }

    /// Returns every directory that may hold a socket or socket link of this user's nodes, starting with that
    /// of the current session.
    pub fn socket_dirs(&self) -> Vec<PathBuf> {
        let runtime = self.runtime_dir.iter().map(|runtime| runtime.join("macula"));
        let all = runtime.chain(self.link_dirs()).chain([fallback_socket_dir()]);
        all.fold(vec![self.socket_dir()], |mut distinct, directory| {
            if !distinct.contains(&directory) {
                distinct.push(directory);
            }
            distinct
        })
    }

    /// Returns the paths at which the node creates links to its admin socket, for clients in other sessions
    /// that know only the user's home directory.
    pub fn admin_links(&self, config: &Sections) -> Vec<PathBuf> {
        let socket = self.admin_socket(config).ok();
        let links = self.link_dirs().map(|directory| directory.join(format!("{}.sock", config.node.name)));
        links.filter(|link| Some(link) != socket.as_ref()).collect()
    }

    /// Returns the socket directories that are independent of the session. There is at least one.
    fn link_dirs(&self) -> impl Iterator<Item = PathBuf> {
        let of_home = self.home.as_ref().map(|home| home.join(sys::STATE_IN_HOME));
        let own = self.state_home.clone().filter(|state| Some(state) != of_home.as_ref());
        let fallback_socket_dir = self.state_home().is_none().then(fallback_socket_dir);
        own.into_iter().chain(of_home).map(|state| socket_dir_in(&state)).chain(fallback_socket_dir)
    }

    /// Returns the path of the admin socket for `config`. The node and its clients both use this.
    ///
    /// # Errors
    /// [`DataDirError::SocketPath`] if the path is too long.
    pub fn admin_socket(&self, config: &Sections) -> Result<PathBuf, DataDirError> {
        let by_name = || self.socket_dir().join(format!("{}.sock", config.node.name));
        let path = config.admin.socket.clone().unwrap_or_else(by_name);
        let bytes = path.as_os_str().len();
        if bytes > SOCKET_PATH_BYTES_MAX { Err(DataDirError::SocketPath { path, bytes }) } else { Ok(path) }
    }

    /// Returns the directory that records which data directory each configuration file selects.
    pub(crate) fn locations_dir(&self) -> Option<PathBuf> {
        Some(self.state_home()?.join("macula").join(".locations"))
    }

    fn state_home(&self) -> Option<PathBuf> {
        let from_home = || self.home.as_ref().map(|home| home.join(sys::STATE_IN_HOME));
        self.state_home.clone().or_else(from_home)
    }
}

/// Returns the socket directory for nodes without a home directory, such as system services.
fn fallback_socket_dir() -> PathBuf {
    socket_dir_in(&std::env::temp_dir())
}

fn socket_dir_in(parent: &Path) -> PathBuf {
    parent.join("macula").join("run")
}

/// A data directory that is exclusively locked until this value is dropped.
///
/// ```
/// use macula_config::data_dir::{DataDir, DataDirError};
///
/// let temp = tempfile::tempdir()?;
/// let dir = DataDir::open(temp.path().join("node"))?;
/// assert!(matches!(DataDir::open(dir.path()), Err(DataDirError::InUse { .. })));
/// drop(dir);
/// DataDir::open(temp.path().join("node"))?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    lock: FileLock,
}

/// A file system that reports no size is never considered full.
fn is_full(disk: DiskSpace) -> bool {
    disk.known_free_bytes().is_some_and(|free| free < FREE_BYTES_MIN)
}

impl DataDir {
    /// Locks the directory, first creating it with owner-only access if necessary.
    ///
    /// # Errors
    /// [`DataDirError::InUse`] if another node holds the lock, [`DataDirError::Newer`] if the data needs a newer
    /// release, or [`DataDirError::Io`] on an I/O error.
    pub fn open(path: impl Into<PathBuf>) -> Result<Self, DataDirError> {
        let path = path.into();
        if let Some(version) = upgrade::newer_release(&path) {
            return Err(DataDirError::Newer { path, version });
        }
        create_adopted(&path).map_err(|cause| failed(&path, cause))?;
        let lock = lock(&path)?;
        scratch::clean_up(&path).map_err(|cause| failed(&path, cause))?;
        Ok(Self { path, lock })
    }

    /// Locks an existing directory in order to read it, even on a disk that is read-only or full.
    ///
    /// # Errors
    /// As for [`open`](Self::open).
    pub fn open_to_read(path: impl Into<PathBuf>) -> Result<Self, DataDirError> {
        let path = path.into();
        match Self::open(&path) {
            Err(DataDirError::Io { .. }) if !scratch::is_restore_unfinished(&path) => {
                let lock = FileLock::acquire_read_only(&path.join("lock"))
                    .map_err(|error| lock_error(&path, error))?;
                Ok(Self { path, lock })
            }
            opened => opened,
        }
    }

    /// Moves the synced files in [`RESTORE_SCRATCH`] into the directory. After a crash, the next
    /// [`open`](Self::open) finds all of them or none.
    ///
    /// # Errors
    /// [`DataDirError::Io`] on an I/O error.
    pub fn commit_restore(&self) -> Result<(), DataDirError> {
        scratch::commit_restore(&self.path).map_err(|cause| failed(&self.path, cause))
    }

    /// Releases the lock before this is dropped. The caller must have closed all files in the directory.
    pub fn unlock(&self) {
        if let Err(error) = self.lock.release() {
            tracing::warn!(path = %self.path.display(), %error, "failed to unlock the data directory");
        }
    }

    /// Returns the path of the directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns whether less than 1 MiB is available on the directory's file system.
    pub fn is_disk_full(&self) -> bool {
        DiskSpace::of(&self.path).is_ok_and(is_full)
    }

    /// Returns the path of the node's private key.
    pub fn key_file(&self) -> PathBuf {
        self.path.join("node.key")
    }

    /// Returns the name under which the node last ran, unless that was an earlier release.
    pub fn last_name(&self) -> Option<String> {
        std::fs::read_to_string(self.path.join("node.name")).ok().filter(|name| !name.is_empty())
    }

    /// Records the name under which the node runs. A failure is only logged.
    pub fn record_name(&self, name: &str) {
        if self.last_name().as_deref() != Some(name)
            && let Err(error) = replace_own(&self.path.join("node.name"), name.as_bytes())
        {
            tracing::debug!(%error, "could not record the node's name");
        }
    }

    /// Returns the directory of the outbox and the durable subscriptions.
    pub fn durable_dir(&self) -> PathBuf {
        self.path.join("durable")
    }

    /// Returns the path of the saved peers.
    pub fn peers_file(&self) -> PathBuf {
        self.path.join("peers.json")
    }

    /// Returns the path of the saved member list.
    pub fn members_file(&self) -> PathBuf {
        self.path.join("members")
    }

    /// Returns the path of the saved routing table.
    pub fn table_file(&self) -> PathBuf {
        self.path.join("routing.table")
    }

    /// Returns the path of the members' certificates and the authorities' statements.
    pub fn notices_file(&self) -> PathBuf {
        self.path.join("notices")
    }

    /// Returns the path of the list of sites.
    pub fn sites_file(&self) -> PathBuf {
        self.path.join("sites.json")
    }

    /// Returns the path of the file that describes the node's scope.
    pub fn scope_file(&self) -> PathBuf {
        self.path.join("scope.json")
    }

    /// Returns the path of the policy that an operator deployed to the mesh.
    pub fn deployed_policy_file(&self) -> PathBuf {
        self.path.join("policy.deployed")
    }

    /// Returns the copies of the operator's files.
    pub fn last_good(&self) -> LastGood {
        LastGood::of(&self.path)
    }

    /// Returns the path of the file that records the last port, if none is configured.
    pub fn port_file(&self) -> PathBuf {
        self.path.join("port")
    }

    /// Returns the path of the database for elections, locks and logs.
    pub fn groups_file(&self) -> PathBuf {
        self.path.join("groups.redb")
    }

    /// Returns the path of the database for shared state.
    pub fn state_file(&self) -> PathBuf {
        self.path.join("state.redb")
    }

    /// Returns the path of the file that records the role in shared state of a node behind a NAT.
    pub fn state_role_file(&self) -> PathBuf {
        self.path.join("state.role")
    }
}

fn lock(dir: &Path) -> Result<FileLock, DataDirError> {
    let path = dir.join("lock");
    let locked = FileLock::acquire(&path, write_pid);
    adopt(&path);
    locked.map_err(|error| lock_error(dir, error))
}

fn lock_error(dir: &Path, error: TryLockError) -> DataDirError {
    let path = dir.join("lock");
    match error {
        TryLockError::WouldBlock => DataDirError::InUse { path: dir.into(), pid: read_pid(&path) },
        TryLockError::Error(cause) => failed(&path, cause),
    }
}

fn read_pid(lock: &Path) -> Option<u32> {
    let mut text = String::new();
    File::open(lock).ok()?.take(LOCK_BYTES_MAX).read_to_string(&mut text).ok()?;
    text.trim().parse().ok()
}

/// Records the holder of the lock. The id only serves error messages, so a full disk must not prevent the start.
fn write_pid(file: &mut File) -> io::Result<()> {
    file.set_len(0)?;
    file.rewind()?;
    match writeln!(file, "{}", std::process::id()) {
        Err(error) if matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) => {
            Ok(())
        }
        written => written,
    }
}

fn failed(path: &Path, cause: io::Error) -> DataDirError {
    DataDirError::Io { path: path.into(), cause: Arc::new(cause) }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::{Config, RawConfig};

    fn dirs() -> BaseDirs {
        BaseDirs::from_lookup(|name| match name {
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
    fn disk_is_full_below_free_space_threshold() {
        for (blocks, left, full) in [(1_000, 255, true), (1_000, 256, false), (0, 0, false)] {
            let disk = DiskSpace { total_bytes: blocks * 4_096, free_bytes: left * 4_096 };
            assert_eq!(is_full(disk), full, "{left} of {blocks}");
        }
    }

    #[cfg(unix)]
    #[test]
    fn data_dir_is_configured_or_derived_from_name() {
        let named = config(&[("node.name", "edge")]);
        assert_eq!(dirs().data_dir(&named).unwrap(), Path::new("/ada/.local/state/macula/edge"));
        let state = BaseDirs { state_home: Some("/var/state".into()), ..dirs() };
        assert_eq!(state.data_dir(&named).unwrap(), Path::new("/var/state/macula/edge"));
        let set = config(&[("node.data_dir", "/srv/m")]);
        assert_eq!(BaseDirs::default().data_dir(&set).unwrap(), Path::new("/srv/m"));
        assert!(matches!(BaseDirs::default().data_dir(&named), Err(DataDirError::NoHome)));
    }

    #[cfg(unix)]
    #[test]
    fn socket_path_follows_config_and_environment() {
        let socket = |values: &[(&str, &str)], dirs: &BaseDirs| dirs.admin_socket(&config(values)).unwrap();
        assert_eq!(socket(&[], &dirs()), Path::new("/run/user/7/macula/node.sock"));
        assert_eq!(socket(&[("admin.socket", "/srv/a")], &dirs()), Path::new("/srv/a"));
        let no_runtime = BaseDirs { runtime_dir: None, ..dirs() };
        let edge = socket(&[("node.name", "edge")], &no_runtime);
        assert_eq!(edge, Path::new("/ada/.local/state/macula/run/edge.sock"));
        let nothing = socket(&[], &BaseDirs::default());
        assert_eq!(nothing, std::env::temp_dir().join("macula/run/node.sock"));
    }

    #[cfg(unix)]
    #[test]
    fn socket_is_found_from_any_session() {
        let edge = config(&[("node.name", "edge")]);
        let service = BaseDirs { runtime_dir: None, ..dirs() };
        let whole = BaseDirs { state_home: Some("/var/state".into()), ..dirs() };
        for (node, client) in
            [(&service, &dirs()), (&dirs(), &service), (&whole, &service), (&service, &whole)]
        {
            let mut sockets = node.admin_links(&edge);
            sockets.push(node.admin_socket(&edge).unwrap());
            let found = |directory: &PathBuf| sockets.contains(&directory.join("edge.sock"));
            assert!(client.socket_dirs().iter().any(found), "{node:?} from {client:?}");
        }
        assert_eq!(dirs().socket_dirs()[0], dirs().socket_dir());
        assert_eq!(BaseDirs::default().socket_dirs(), [BaseDirs::default().socket_dir()]);
        let moved = config(&[("node.name", "edge"), ("admin.socket", "/srv/a")]);
        assert_eq!(dirs().admin_links(&moved), [Path::new("/ada/.local/state/macula/run/edge.sock")]);
        assert_eq!(
            BaseDirs::default().admin_links(&moved),
            [std::env::temp_dir().join("macula/run/edge.sock")]
        );
    }

    #[test]
    fn socket_path_is_limited() {
        let of = |bytes: usize| config(&[("admin.socket", &format!("/{}", "s".repeat(bytes - 1)))]);
        assert!(dirs().admin_socket(&of(SOCKET_PATH_BYTES_MAX)).is_ok());
        let error = dirs().admin_socket(&of(sys::SUN_PATH_BYTES)).unwrap_err().to_string();
        assert!(
            error.contains(&format!("{} bytes", sys::SUN_PATH_BYTES)) && error.contains("admin.socket"),
            "{error}"
        );
    }

    #[cfg(windows)]
    #[test]
    fn data_dir_is_in_the_local_application_data() {
        let data_dir = |variable: &str, value: &str| {
            let dirs = BaseDirs::from_lookup(|name| (name == variable).then(|| value.into()));
            dirs.data_dir(&config(&[("node.name", "edge")])).unwrap()
        };
        assert_eq!(data_dir("LOCALAPPDATA", r"D:\Local"), Path::new(r"D:\Local\macula\edge"));
        assert_eq!(data_dir("USERPROFILE", r"C:\ada"), Path::new(r"C:\ada\AppData\Local\macula\edge"));
    }

    #[test]
    fn unlocked_directory_can_be_opened_again() {
        let temp = tempfile::tempdir().unwrap();
        let dir = DataDir::open(temp.path()).unwrap();
        dir.unlock();
        DataDir::open(temp.path()).unwrap();
    }

    #[test]
    fn locked_directory_reports_holder_pid() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("a/b");
        let dir = DataDir::open(&path).unwrap();
        let error = DataDir::open(&path).unwrap_err();
        let myself = std::process::id();
        assert!(matches!(error, DataDirError::InUse { pid: Some(pid), .. } if pid == myself), "{error}");
        drop(dir);
        assert!(DataDir::open(&path).is_ok());
    }

    #[cfg(unix)]
    #[test]
    fn new_directory_is_private() {
        use std::os::unix::fs::PermissionsExt;
        let temp = tempfile::tempdir().unwrap();
        let dir = DataDir::open(temp.path().join("a/b")).unwrap();
        assert_eq!(fs::metadata(dir.path()).unwrap().permissions().mode() & 0o777, 0o700);
    }

    #[test]
    fn unusable_path_is_named_in_error() {
        let temp = tempfile::tempdir().unwrap();
        let file = temp.path().join("file");
        fs::write(&file, "").unwrap();
        let error = DataDir::open(&file).unwrap_err().to_string();
        assert!(error.starts_with(&file.display().to_string()), "{error}");
    }
}
