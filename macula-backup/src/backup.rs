//! Takes a consistent snapshot of a data directory, and writes it as a backup.

use std::io::{ErrorKind, Write};
use std::path::Path;

use macula_config::credentials;
use macula_config::data_dir::{BACKUP_SCRATCH, GROUPS_BACKUP_MARKER, is_transient};
use macula_config::data_dir::{BaseDirs, DataDir};
use macula_config::{Config, Origin};
use macula_files::replace_own;
use macula_platform::storage::snapshot::{Snapshot, SnapshotDraft};
use macula_proto::NodeId;
use macula_trust::{KeyVersion, MeshFiles};

use crate::{BackupError, Manifest, format, manifest};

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

    /// Begins a backup of the node `id`. `freeze` must keep its logs from changing while it freezes the draft.
    #[doc(hidden)]
    pub fn take(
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
#[path = "backup_test.rs"]
mod tests;
