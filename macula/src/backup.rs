//! Backups of a node's data directory, which docs/reference/backup.md describes for operators.
//!
//! ```
//! use macula::Node;
//! use macula::backup::{BackupReader, RestoreOptions};
//!
//! # #[tokio::main]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let dir = tempfile::tempdir()?;
//! let node = Node::builder().listen("127.0.0.1:0").data_dir(dir.path().join("old")).start().await?;
//! let mut file = Vec::new();
//! node.operator().backup().await?.write_to(&mut file)?;
//! node.shutdown().await;
//!
//! BackupReader::open(file.as_slice())?.restore(&dir.path().join("new"), RestoreOptions::default())?;
//! let restored = Node::builder().listen("127.0.0.1:0").data_dir(dir.path().join("new")).start().await?;
//! assert_eq!(restored.node_id(), node.node_id());
//! # restored.shutdown().await;
//! # Ok(())
//! # }
//! ```

mod error;
mod format;
mod manifest;
mod reader;
mod restore;
mod service_files;

use std::io::{ErrorKind, Write};
use std::path::Path;
use std::time::Duration;

use macula_config::credentials;
use macula_config::data_dir::{BACKUP_SCRATCH, GROUPS_BACKUP_MARKER, is_transient};
use macula_files::replace_own;
use macula_platform::storage::snapshot::{Snapshot, SnapshotDraft};
use macula_proto::erase::boxed;
use macula_transport::tasks::spawn_blocking;
use macula_trust::{KeyVersion, MeshFiles};
use tokio::time::timeout;

pub use self::error::BackupError;
pub use self::manifest::{ExternalFile, Manifest};
pub use self::reader::BackupReader;
pub use self::restore::{RestoreOptions, Restored};
use crate::config::{Config, Origin};
use crate::data_dir::{BaseDirs, DataDir};
use crate::{Node, NodeId, Operator};

/// Time that a backup waits for the stores to write the changes that nobody has been promised yet.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(10);

/// A node's files at one instant, ready to be [written](Self::write_to).
///
/// Until it is dropped, the node's disk keeps the old content of every file that changes, and no other backup of the
/// node can begin.
#[derive(Debug)]
pub struct Backup {
    manifest: Manifest,
    snapshot: Snapshot,
    /// The authority's key in the snapshot.
    key: Option<KeyVersion>,
    /// Keeps a stopped node from starting.
    _lock: Option<DataDir>,
}

impl Operator<'_> {
    /// Begins a backup of the data directory, which includes everything that the node has acknowledged so far. The
    /// node keeps serving while the backup is written.
    ///
    /// # Errors
    /// [`BackupError`] if the node has no data directory, a file is unreadable, or another backup is in progress.
    pub fn backup(self) -> impl Future<Output = Result<Backup, BackupError>> + Send + use<> {
        let node = self.node.clone();
        let begun = self.node.on_node(async move { Ok(Backup::of_running(node).await) });
        boxed(async move { begun.await.map_err(|_| BackupError::Closed)? })
    }
}

impl Backup {
    /// Begins a backup of the stopped node that `config` describes. Blocks on disk I/O.
    ///
    /// # Errors
    /// [`BackupError`] if there is no such node, it is running, or a file is unreadable.
    pub fn of_stopped(config: &Config) -> Result<Self, BackupError> {
        let directory = BaseDirs::from_environment().data_dir(config)?;
        let key = config.quic.key_file.clone().unwrap_or_else(|| directory.join("node.key"));
        let exists = |path: &Path| path.try_exists().map_err(BackupError::file(path));
        if !exists(&directory)? || !exists(&key)? {
            return Err(BackupError::NoNode(directory));
        }
        let data = DataDir::open_to_read(&directory)?;
        let identity = credentials::identity(&credentials::files(config, Some(&data)), Some(&data));
        let id = identity.map_err(|error| BackupError::File(error.to_string()))?.id();
        let mut backup = Self::take(config, id, &directory, SnapshotDraft::freeze)?;
        if config.entry("node.name").is_ok_and(|entry| entry.origin == Origin::Default)
            && let Some(name) = data.last_name().or_else(|| implied_name(&directory))
        {
            backup.manifest.node_name = name;
        }
        Ok(Self { _lock: Some(data), ..backup })
    }

    async fn of_running(node: Node) -> Result<Self, BackupError> {
        let directory = node.operator().data_dir().ok_or(BackupError::NoDataDirectory)?.to_owned();
        // A failing disk is a reason to take a backup, so failed writes do not prevent one.
        let flushed = async { tokio::join!(node.inner.core.durable.sync(), node.inner.groups.state.flush()) };
        let _ = timeout(FLUSH_TIMEOUT, flushed).await;
        let take = move || {
            if let Err(error) = node.inner.trust_store.save() {
                tracing::warn!(%error, "the backup may lack the latest certificates and revocations");
            }
            let freeze = |draft: SnapshotDraft| node.inner.core.durable.without_writes(|| draft.freeze());
            Self::take(&node.operator().config(), node.node_id(), &directory, freeze)
        };
        spawn_blocking(take).await.map_err(|_| BackupError::Closed)?
    }

    fn take(
        config: &Config,
        id: NodeId,
        directory: &Path,
        freeze: impl FnOnce(SnapshotDraft) -> std::io::Result<Snapshot>,
    ) -> Result<Self, BackupError> {
        // Read first, so that a key which replaces this one meanwhile does not count as backed up.
        let key = MeshFiles::of(directory).key_version();
        let draft = SnapshotDraft::new(directory, &directory.join(BACKUP_SCRATCH), is_transient);
        let snapshot = draft.and_then(freeze).map_err(|error| match error.kind() {
            ErrorKind::AlreadyExists => BackupError::InProgress,
            _ => BackupError::File(error.to_string()),
        })?;
        let manifest = Manifest::new(config, id, directory, &snapshot, key.is_some());
        Ok(Self { manifest, snapshot, key, _lock: None })
    }

    /// Returns the description of the backup.
    pub const fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// Spells the version so that the `macula_ctl` of releases 0.2 and 0.3 saves the backup, although it is newer.
    #[doc(hidden)]
    pub fn use_legacy_version(&mut self) {
        self.manifest.version.insert_str(0, manifest::LEGACY_VERSION_PREFIX);
    }

    /// Writes the backup as a tar archive, which contains the node's secrets. Blocks on I/O, and needs little memory.
    ///
    /// # Errors
    /// [`BackupError::File`] if one of the node's files cannot be read, or [`BackupError::Stream`] if `output` fails.
    pub fn write_to(self, mut output: impl Write) -> Result<Manifest, BackupError> {
        format::write(&self.manifest, &self.snapshot, &mut output)?;
        if let Some(key) = &self.key {
            MeshFiles::of(&self.manifest.data_dir).record_backup(key);
        }
        let directory = &self.manifest.data_dir;
        if directory.join("groups.redb").exists()
            && let Err(error) = replace_own(&directory.join(GROUPS_BACKUP_MARKER), b"")
        {
            tracing::debug!(%error, "could not record the time of the backup");
        }
        Ok(self.manifest)
    }
}

/// Returns the name of the node that has `directory` by default, on any machine.
fn implied_name(directory: &Path) -> Option<String> {
    let directory = std::path::absolute(directory).ok()?;
    let name = directory.file_name()?.to_str()?;
    let is_valid = Config::builder().set("node.name", name).build().is_ok();
    (is_valid && directory.parent()?.ends_with("macula")).then(|| name.to_owned())
}

#[cfg(test)]
#[path = "backup/backup_test.rs"]
mod tests;
