//! Connects to an admin socket on Windows.
//!
//! The socket's path is a small JSON file with the name of a pipe and the id of the node's process. All users
//! share one namespace for pipes, so the name is random and cannot be taken in advance. The node keeps the file
//! open for writing, and Windows deletes it when the process ends. A client sends nothing unless the file is still
//! open and that process serves the pipe, so another user gains nothing by reusing the name of a dead node's pipe.

use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind, Read as _};
use std::os::windows::fs::OpenOptionsExt as _;
use std::os::windows::io::OwnedHandle;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use interprocess::os::windows::named_pipe::pipe_mode::Bytes;
use interprocess::os::windows::named_pipe::tokio::DuplexPipeStream;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Prefix of the names of all admin pipes.
pub(super) const NAME_PREFIX: &str = r"\\.\pipe\macula-";

/// Maximum number of bytes read from a socket file.
const FILE_BYTES_MAX: u64 = 64 * 1024;

/// Bounds of the delay before connecting again to a node that has not yet accepted the previous client.
const BUSY_DELAY_MIN: Duration = Duration::from_millis(1);
const BUSY_DELAY_MAX: Duration = Duration::from_millis(50);

pub(super) const FILE_SHARE_READ: u32 = 0x1;
const FILE_SHARE_DELETE: u32 = 0x4;
const FILE_FLAG_OVERLAPPED: u32 = 0x4000_0000;
/// Keeps the server from acting with the client's rights.
const SECURITY_IDENTIFICATION: u32 = 0x1_0000;
pub(super) const ERROR_SHARING_VIOLATION: i32 = 32;
const ERROR_PIPE_BUSY: i32 = 231;

/// The content of a socket file.
#[derive(Deserialize, Serialize)]
#[serde(untagged)]
pub(super) enum Entry {
    Pipe {
        pipe: String,
        pid: u32,
    },
    /// Stands in for a symbolic link, which ordinary users may not create.
    Link {
        link: PathBuf,
    },
}

impl Entry {
    fn read(path: &Path) -> io::Result<Self> {
        let mut content = Vec::new();
        File::open(path)?.take(FILE_BYTES_MAX).read_to_end(&mut content)?;
        serde_json::from_slice(&content).map_err(|_| ErrorKind::ConnectionRefused.into())
    }
}

/// Connects to the admin socket at `path`. Waits for as long as the node is running but does not accept.
///
/// # Errors
/// Returns [`ErrorKind::NotFound`] or [`ErrorKind::ConnectionRefused`] if no node listens there, and
/// [`ErrorKind::PermissionDenied`] if the node belongs to another user.
pub async fn connect(path: &Path) -> io::Result<PipeStream> {
    let mut options = OpenOptions::new();
    options.read(true).write(true).custom_flags(FILE_FLAG_OVERLAPPED);
    options.security_qos_flags(SECURITY_IDENTIFICATION);
    let (name, _) = live_pipe(path)?;
    let mut delay = BUSY_DELAY_MIN;
    let pipe = loop {
        match options.open(&name) {
            Err(error) if error.raw_os_error() == Some(ERROR_PIPE_BUSY) => tokio::time::sleep(delay).await,
            opened => break opened?,
        }
        delay = BUSY_DELAY_MAX.min(delay * 2);
    };
    let pipe = DuplexPipeStream::try_from(OwnedHandle::from(pipe))?;
    // Check after connecting, since the node may have exited in the meantime.
    if pipe.server_process_id()? != process_id(path)? {
        return Err(ErrorKind::ConnectionRefused.into());
    }
    Ok(PipeStream::new(pipe))
}

/// Returns the id of the process that listens on the admin socket at `path`, even if it is unresponsive.
///
/// # Errors
/// As for [`connect`].
pub fn process_id(path: &Path) -> io::Result<u32> {
    live_pipe(path).map(|(_, pid)| pid)
}

/// Returns the path of the admin socket to which `link` refers.
///
/// # Errors
/// Fails if `link` is not a link that a node has created.
pub fn read_link(link: &Path) -> io::Result<PathBuf> {
    match Entry::read(link)? {
        Entry::Link { link } => Ok(link),
        Entry::Pipe { .. } => Err(ErrorKind::InvalidInput.into()),
    }
}

/// Returns the pipe's name and its server's process id, if a node holds the socket file.
fn live_pipe(path: &Path) -> io::Result<(String, u32)> {
    let path = read_link(path).unwrap_or_else(|_| path.to_owned());
    match Entry::read(&path)? {
        Entry::Pipe { pipe, pid } if pipe.starts_with(NAME_PREFIX) && has_writer(&path) => Ok((pipe, pid)),
        _ => Err(ErrorKind::ConnectionRefused.into()),
    }
}

/// Returns whether a process has the file open for writing. A file that survived a power failure has no writer.
fn has_writer(path: &Path) -> bool {
    let opened = OpenOptions::new().read(true).share_mode(FILE_SHARE_READ | FILE_SHARE_DELETE).open(path);
    opened.is_err_and(|error| error.raw_os_error() == Some(ERROR_SHARING_VIOLATION))
}

/// A connection to an admin socket, which carries HTTP/1.1.
///
/// As with a Unix socket, flushing and dropping do not wait for the peer to read. Written data stays readable after
/// the pipe is closed.
#[derive(Debug)]
pub struct PipeStream(DuplexPipeStream<Bytes>);

impl PipeStream {
    pub(super) fn new(pipe: DuplexPipeStream<Bytes>) -> Self {
        Self(pipe)
    }
}

impl Drop for PipeStream {
    fn drop(&mut self) {
        self.0.assume_flushed();
    }
}

impl AsyncRead for PipeStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(context, buffer)
    }
}

impl AsyncWrite for PipeStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(context, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
