//! Creates the admin socket's file with owner-only access, recreates it if it is deleted, and removes it at
//! shutdown.

pub(crate) use std::fs::read_link;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
pub(crate) use std::os::unix::fs::symlink;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use macula::data_dir::create_private;
use parking_lot::Mutex;
use socket2::{Domain, SockAddr, Socket, Type};
use tokio::net::UnixListener;

use crate::{AdminError, socket_links};

/// Listen backlog. The operating system may cap it.
const BACKLOG: i32 = 1_024;

pub(crate) type Listener = UnixListener;
pub(crate) type Stream = tokio::net::UnixStream;

/// A file descriptor that is held only to be released later.
pub(crate) type Reserve = OwnedFd;

/// Binds the socket, unless another process is listening on it.
pub(crate) fn listen(path: &Path) -> Result<UnixListener, AdminError> {
    let failed = |cause| AdminError::Io { path: path.to_owned(), cause };
    let directory =
        path.parent().filter(|directory| !directory.as_os_str().is_empty()).unwrap_or(Path::new("."));
    // Other programs reject a runtime directory that is accessible to other users.
    if !directory.exists() {
        create_private(directory).map_err(failed)?;
    }
    // Lock the directory, so that the second of two concurrent starts sees the first. Without lock support,
    // they race.
    let _turn = File::open(directory).ok().filter(|directory| directory.lock().is_ok());
    // A symlink belongs to a node of the same name whose socket is elsewhere, so it can be replaced.
    if !path.is_symlink() && probe(path).is_ok() {
        return Err(AdminError::InUse(path.to_owned()));
    }
    match fs::remove_file(path) {
        Err(cause) if cause.kind() != io::ErrorKind::NotFound => return Err(failed(cause)),
        _ => {}
    }
    closed_to_others(path).map_err(failed)
}

/// Sets the mode before listening, so that other users never get a chance to connect.
fn closed_to_others(path: &Path) -> io::Result<UnixListener> {
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    socket.bind(&SockAddr::unix(path)?)?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o600))?;
    socket.listen(BACKLOG)?;
    socket.set_nonblocking(true)?;
    UnixListener::from_std(OwnedFd::from(socket).into())
}

pub(crate) async fn accept(listener: &Listener) -> io::Result<Stream> {
    listener.accept().await.map(|(client, _)| client)
}

/// Allocates a file descriptor, unless the process has none left.
pub(crate) fn reserve(listener: &Listener) -> Option<Reserve> {
    listener.as_fd().try_clone_to_owned().ok()
}

/// Succeeds if a process listens on the socket.
pub(crate) fn probe(path: &Path) -> io::Result<()> {
    UnixStream::connect(path).map(drop)
}

/// The file of a bound socket, and the symlinks to it.
#[derive(Clone)]
pub(crate) struct SocketFile {
    pub(crate) path: PathBuf,
    /// `None` after [`Self::remove`].
    identity: Arc<Mutex<Option<Identity>>>,
    links: Arc<[PathBuf]>,
}

/// Device and inode.
type Identity = (u64, u64);

fn identity(path: &Path) -> io::Result<Identity> {
    fs::symlink_metadata(path).map(|file| (file.dev(), file.ino()))
}

impl SocketFile {
    pub(crate) fn new(_listener: &Listener, path: &Path, links: Vec<PathBuf>) -> Self {
        let identity = Arc::new(Mutex::new(identity(path).ok()));
        Self { path: path.to_owned(), identity, links: links.into() }
    }

    /// Binds the socket again if its file is gone, as when systemd deletes the runtime directory at logout. A
    /// file that another process created is left alone.
    pub(crate) fn restore(&self) -> Result<Option<UnixListener>, AdminError> {
        let mut known = self.identity.lock();
        let is_gone = identity(&self.path).is_err_and(|error| error.kind() == io::ErrorKind::NotFound);
        if known.is_none() || !is_gone {
            return Ok(None);
        }
        let listener = listen(&self.path)?;
        *known = identity(&self.path).ok();
        Ok(Some(listener))
    }

    /// Removes the file and its symlinks permanently, unless another process has replaced the file.
    pub(crate) fn remove(&self) {
        let known = self.identity.lock().take();
        if known.is_some() && identity(&self.path).ok() == known {
            socket_links::remove(&self.links, &self.path);
            // The file may already be gone.
            let _ = fs::remove_file(&self.path);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener as StdUnixListener;

    use super::*;

    #[tokio::test]
    async fn deleted_socket_is_restored_and_foreign_socket_is_kept() {
        let place = tempfile::tempdir().unwrap();
        let run = place.path().join("run");
        let path = run.join("macula/s");
        let deleted = listen(&path).unwrap();
        let file = SocketFile::new(&deleted, &path, Vec::new());
        assert!(file.restore().unwrap().is_none(), "the file still exists");
        fs::remove_dir_all(&run).unwrap();
        let listener = file.restore().unwrap();
        UnixStream::connect(&path).unwrap();
        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
        assert_eq!((mode(&run), mode(&run.join("macula")), mode(&path)), (0o700, 0o700, 0o600));

        drop(listener);
        let elsewhere = place.path().join("other");
        let _other = StdUnixListener::bind(&elsewhere).unwrap();
        fs::rename(&elsewhere, &path).unwrap();
        assert!(file.restore().unwrap().is_none(), "the file belongs to another process");
        file.remove();
        UnixStream::connect(&path).unwrap();
        fs::remove_file(&path).unwrap();
        assert!(file.restore().unwrap().is_none(), "a removed socket is not restored");
    }
}
