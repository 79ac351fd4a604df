//! [`BackupError`].

use std::io;
use std::path::{Path, PathBuf};

use macula_config::data_dir::DataDirError;

/// An error from taking, verifying or restoring a backup.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// The running node keeps nothing on disk.
    #[error("this node has no data directory, so there is nothing to back up")]
    NoDataDirectory,
    /// The data directory of a stopped node is missing, or has no key.
    #[error("{} holds no node", .0.display())]
    NoNode(PathBuf),
    /// Another backup of the node has not finished.
    #[error("another backup of this node is in progress")]
    InProgress,
    /// The node has been shut down.
    #[error("the node has stopped")]
    Closed,
    /// The target of a restore is the data directory of a node.
    #[error("{} already holds a node, which a restore never overwrites", .0.display())]
    HoldsNode(PathBuf),
    /// The target of a restore contains this file or directory.
    #[error("{} is in the way: a restore needs an empty directory", .0.display())]
    NotEmpty(PathBuf),

    /// The input is not a backup. The text describes what it is.
    #[error("this is not a Macula backup: {0}")]
    Foreign(&'static str),
    /// The input ends early, after this number of bytes.
    #[error("the backup is truncated: it ends after {0} bytes")]
    Truncated(u64),
    /// The input was changed after it was written. The text says where.
    #[error("the backup is damaged: {0}")]
    Damaged(String),
    /// The backup comes from this later release, whose files this one may misread.
    #[error("the backup is from a newer release, Macula {0}, and this is {own}", own = env!("CARGO_PKG_VERSION"))]
    Newer(String),

    /// The data directory cannot be located, created or locked.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// A file in the data directory cannot be read or written. The text names the file and the cause.
    #[error("{0}")]
    File(String),
    /// The caller's reader or writer has failed.
    #[error(transparent)]
    Stream(io::Error),
}

impl BackupError {
    pub(crate) fn file(path: &Path) -> impl Fn(io::Error) -> Self {
        move |cause| Self::File(format!("{}: {cause}", path.display()))
    }
}
