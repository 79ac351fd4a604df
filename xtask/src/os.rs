//! The Unix interfaces that tasks use. On Windows these tasks fail with an error, and the others still work.

#[cfg(unix)]
pub(crate) use unix::*;
#[cfg(windows)]
pub(crate) use windows::*;

#[cfg(unix)]
mod unix {
    use std::io;
    pub(crate) use std::os::unix::fs::symlink;
    pub(crate) use std::os::unix::net::UnixStream as AdminStream;
    use std::path::Path;

    /// Connects to a node's admin socket.
    pub(crate) fn connect(socket: &Path) -> io::Result<AdminStream> {
        AdminStream::connect(socket)
    }

    pub(crate) fn parent_id() -> io::Result<u32> {
        Ok(std::os::unix::process::parent_id())
    }
}

#[cfg(windows)]
mod windows {
    use std::io;
    pub(crate) use std::net::TcpStream as AdminStream;
    pub(crate) use std::os::windows::fs::symlink_file as symlink;
    use std::path::Path;

    pub(crate) fn connect(_: &Path) -> io::Result<AdminStream> {
        Err(unsupported())
    }

    pub(crate) fn parent_id() -> io::Result<u32> {
        Err(unsupported())
    }

    fn unsupported() -> io::Error {
        io::Error::new(io::ErrorKind::Unsupported, "this task does not run on Windows; use WSL")
    }
}
