//! Serves the admin socket on Windows: a named pipe that only its owner can open, and a file that names it.
//! [`pipe`](super::pipe) describes the file.

use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind, Write as _};
use std::os::windows::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use interprocess::os::windows::named_pipe::PipeListenerOptions;
use interprocess::os::windows::named_pipe::pipe_mode::Bytes;
use interprocess::os::windows::named_pipe::tokio::PipeListener;
use interprocess::os::windows::security_descriptor::SecurityDescriptor;
use macula::data_dir::create_private;
use parking_lot::Mutex;
use widestring::{U16CStr, u16cstr};

use super::pipe::{self, ERROR_SHARING_VIOLATION, Entry, FILE_SHARE_READ, NAME_PREFIX};
pub(crate) use super::pipe::{PipeStream as Stream, read_link};
use crate::{AdminError, socket_links};

/// A protected DACL with one entry, which gives the pipe's owner full access. The default lets everyone read.
const OWNER_ONLY: &U16CStr = u16cstr!("D:P(A;;GA;;;OW)");

/// Size of the pipe's buffer in each direction.
const BUFFER_BYTES: u32 = 64 * 1024;

/// Number of attempts to open the socket file, which a client or a virus scanner may have open for a moment.
const OPEN_ATTEMPTS: u32 = 25;
const OPEN_RETRY_DELAY: Duration = Duration::from_millis(10);

const FILE_FLAG_DELETE_ON_CLOSE: u32 = 0x0400_0000;

/// The open socket file, which is deleted when it is closed.
type HeldFile = Arc<Mutex<Option<File>>>;

pub(crate) struct Listener {
    file: HeldFile,
    pipe: PipeListener<Bytes, Bytes>,
}

/// Windows has no limit on handles that a node could reach, so nothing is reserved.
pub(crate) struct Reserve;

/// Creates the pipe and its file, unless another process is listening on `path`.
pub(crate) fn listen(path: &Path) -> Result<Listener, AdminError> {
    let failed = |cause| AdminError::Io { path: path.to_owned(), cause };
    if path.starts_with(r"\\.\pipe") {
        return Err(failed(io::Error::other(
            "expected the path of a file, in which the node names its pipe",
        )));
    }
    if let Some(directory) = path.parent().filter(|it| !it.as_os_str().is_empty() && !it.exists()) {
        create_private(directory).map_err(failed)?;
    }
    let mut file = claim(path)?;
    let name = format!("{NAME_PREFIX}{:032x}", rand::random::<u128>());
    let pipe = create_pipe(&name).map_err(failed)?;
    let entry = serde_json::to_vec(&Entry::Pipe { pipe: name, pid: std::process::id() });
    entry.map_err(io::Error::from).and_then(|entry| file.write_all(&entry)).map_err(failed)?;
    Ok(Listener { file: Arc::new(Mutex::new(Some(file))), pipe })
}

/// Opens the socket file as its only writer. Replaces a stale file, or a link to another node of the same name.
fn claim(path: &Path) -> Result<File, AdminError> {
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(true);
    options.share_mode(FILE_SHARE_READ).custom_flags(FILE_FLAG_DELETE_ON_CLOSE);
    let mut attempts = 1;
    loop {
        let cause = match options.open(path) {
            Ok(file) => return Ok(file),
            Err(cause) => cause,
        };
        if read_link(path).is_err() && probe(path).is_ok() {
            return Err(AdminError::InUse(path.to_owned()));
        }
        // Access is denied to a file that is about to be deleted.
        let is_transient = cause.raw_os_error() == Some(ERROR_SHARING_VIOLATION)
            || cause.kind() == ErrorKind::PermissionDenied;
        if !is_transient || attempts == OPEN_ATTEMPTS {
            return Err(AdminError::Io { path: path.to_owned(), cause });
        }
        attempts += 1;
        std::thread::sleep(OPEN_RETRY_DELAY);
    }
}

/// Creates the first instance of a pipe. Fails if the name exists.
fn create_pipe(name: &str) -> io::Result<PipeListener<Bytes, Bytes>> {
    PipeListenerOptions::new()
        .path(name)
        .security_descriptor(Some(SecurityDescriptor::deserialize(OWNER_ONLY)?))
        .accept_remote(false)
        .input_buffer_size_hint(BUFFER_BYTES)
        .output_buffer_size_hint(BUFFER_BYTES)
        .create_tokio_duplex()
}

pub(crate) async fn accept(listener: &Listener) -> io::Result<Stream> {
    listener.pipe.accept().await.map(Stream::new)
}

pub(crate) fn reserve(_listener: &Listener) -> Option<Reserve> {
    Some(Reserve)
}

/// Succeeds if a process listens on the socket.
pub(crate) fn probe(path: &Path) -> io::Result<()> {
    pipe::process_id(path).map(drop)
}

/// Creates a file at `link` that refers to `socket`.
pub(crate) fn symlink(socket: &Path, link: &Path) -> io::Result<()> {
    let entry = serde_json::to_vec(&Entry::Link { link: socket.to_owned() })?;
    File::create_new(link)?.write_all(&entry)
}

/// The file of a bound socket, and the links to it.
#[derive(Clone)]
pub(crate) struct SocketFile {
    pub(crate) path: PathBuf,
    file: HeldFile,
    links: Arc<[PathBuf]>,
}

impl SocketFile {
    pub(crate) fn new(listener: &Listener, path: &Path, links: Vec<PathBuf>) -> Self {
        Self { path: path.to_owned(), file: listener.file.clone(), links: links.into() }
    }

    /// Does nothing, because no other process can delete the file while it is open.
    pub(crate) fn restore(&self) -> Result<Option<Listener>, AdminError> {
        Ok(None)
    }

    /// Removes the file and its links permanently.
    pub(crate) fn remove(&self) {
        if let Some(_file) = self.file.lock().take() {
            socket_links::remove(&self.links, &self.path);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[tokio::test]
    async fn socket_is_reached_through_a_link_and_has_one_listener() {
        let place = tempfile::tempdir().unwrap();
        let path = place.path().join("run/a.sock");
        let link = place.path().join("link.sock");
        let listener = listen(&path).unwrap();
        symlink(&path, &link).unwrap();
        assert!(matches!(listen(&path), Err(AdminError::InUse(_))));

        let mut client = pipe::connect(&link).await.unwrap();
        accept(&listener).await.unwrap().write_all(b"last words").await.unwrap();
        let mut received = String::new();
        client.read_to_string(&mut received).await.unwrap();
        assert_eq!(received, "last words");

        SocketFile::new(&listener, &path, vec![link.clone()]).remove();
        assert!(!path.exists() && !link.exists());
    }

    #[tokio::test]
    async fn pipe_of_another_process_is_refused() {
        let place = tempfile::tempdir().unwrap();
        let path = place.path().join("a.sock");
        let name = format!("{NAME_PREFIX}{:032x}", rand::random::<u128>());
        let _impostor = create_pipe(&name).unwrap();
        let entry = |pid| serde_json::to_vec(&Entry::Pipe { pipe: name.clone(), pid }).unwrap();

        fs::write(&path, entry(std::process::id())).unwrap();
        let stale = pipe::connect(&path).await.unwrap_err();
        assert_eq!(stale.kind(), ErrorKind::ConnectionRefused, "no node holds the file");

        let mut held = claim(&path).unwrap();
        held.write_all(&entry(std::process::id() + 4)).unwrap();
        let foreign = pipe::connect(&path).await.unwrap_err();
        assert_eq!(foreign.kind(), ErrorKind::ConnectionRefused, "the file names another process");
    }
}
