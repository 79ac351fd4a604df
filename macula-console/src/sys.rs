//! The admin socket of each operating system: a Unix socket, or a file that names a pipe on Windows.

#[cfg(windows)]
pub mod pipe;
#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

#[cfg(unix)]
pub(crate) use self::unix::*;
#[cfg(windows)]
pub(crate) use self::windows::*;
