//! Errors from opening the admin API.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

/// An error from opening the admin socket or the HTTP listener.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AdminError {
    /// Another process already serves this socket.
    #[error("{}: another node is listening on this socket", .0.display())]
    InUse(PathBuf),
    /// The socket could not be created.
    #[error("{}: {cause}", path.display())]
    Io {
        /// Path of the socket.
        path: PathBuf,
        /// The underlying error.
        cause: io::Error,
    },
    /// The address in `admin.http` could not be bound.
    #[error("`admin.http`: {addr}: {cause}")]
    Http {
        /// The configured address.
        addr: SocketAddr,
        /// The underlying error.
        cause: io::Error,
    },
    /// The HTTPS certificate could not be loaded.
    #[error("`admin.https_cert_file`: {0}")]
    Https(String),
}
