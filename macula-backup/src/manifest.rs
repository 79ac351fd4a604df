//! The description of a backup, which is its first entry.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use macula_config::{Config, Entry, Kind, Origin, Value, expanded};
use macula_platform::storage::snapshot::Snapshot;
use macula_proto::NodeId;
use macula_proto::sort::CollectTree as _;
use macula_proto::{Clock as _, SystemClock};
use macula_trust::MeshFiles;
use serde::{Deserialize, Serialize};

use super::BackupError;

/// Version of the archive's layout. New fields of the manifest do not change it.
const FORMAT: u32 = 1;

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Prefix of a version that releases 0.2 and 0.3 read as their own or an earlier one.
pub(crate) const LEGACY_VERSION_PREFIX: &str = "0.2.0+";

/// The keys whose paths are not files that the node reads.
const OTHER_PATHS: [&str; 2] = ["node.data_dir", "admin.socket"];

/// The description of a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Manifest {
    /// Version of the archive's layout.
    pub format: u32,
    /// The release of Macula that has taken the backup.
    pub version: String,
    /// The instant of the backup, in Unix milliseconds.
    pub created_ms: u64,
    /// The node's id.
    pub node_id: String,
    /// The node's name.
    pub node_name: String,
    /// The name of the node's mesh, if that has an authority.
    pub mesh: Option<String>,
    /// Whether the backup contains the authority's key.
    pub has_authority_key: bool,
    /// The data directory on the original machine.
    #[serde(serialize_with = "lossy")]
    pub data_dir: PathBuf,
    /// Number of the node's files in the backup.
    pub files: u64,
    /// Their total size.
    pub bytes: u64,
    /// The configured files outside the data directory, which the backup does not contain.
    pub external_files: Vec<ExternalFile>,
}

/// A file that a node uses, but that is not in its backup.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ExternalFile {
    /// The configuration key that names the file, or `--config` for the configuration file.
    pub setting: String,
    /// The path on the original machine.
    #[serde(serialize_with = "lossy")]
    pub path: PathBuf,
}

/// The fields that every format has.
#[derive(Deserialize)]
struct Preamble {
    format: u32,
    version: String,
}

impl Manifest {
    pub(crate) fn new(
        config: &Config,
        id: NodeId,
        directory: &Path,
        snapshot: &Snapshot,
        has_authority_key: bool,
    ) -> Self {
        let data_dir = absolute(directory);
        let configured: BTreeSet<ExternalFile> =
            config.entries().iter().flat_map(configured_files).collect_tree();
        Self {
            format: FORMAT,
            version: VERSION.into(),
            created_ms: SystemClock::default().unix().0,
            node_id: id.to_string(),
            node_name: config.node.name.clone(),
            mesh: MeshFiles::of(directory).mesh_name().ok().flatten(),
            has_authority_key,
            files: snapshot.files().count() as u64,
            bytes: snapshot.files().map(|(_, file)| file.metadata().len()).sum(),
            external_files: configured.into_iter().filter(|it| !it.path.starts_with(&data_dir)).collect(),
            data_dir,
        }
    }

    pub(crate) fn parse(json: &[u8]) -> Result<Self, BackupError> {
        let damaged = |error| BackupError::Damaged(format!("its manifest is invalid: {error}"));
        let Preamble { format, version } = serde_json::from_slice(json).map_err(damaged)?;
        if format > FORMAT {
            return Err(BackupError::Newer(format!("{version} (format {format})")));
        }
        let version = version.trim_start_matches(LEGACY_VERSION_PREFIX).to_owned();
        Ok(Self { version, ..serde_json::from_slice(json).map_err(damaged)? })
    }

    /// Fails if the files may have a format that this release does not know. Patch releases change none.
    pub(crate) fn check_release(&self) -> Result<(), BackupError> {
        let release = |version: &str| -> Vec<u64> {
            version.split('.').take(2).map(|number| number.parse().unwrap_or(u64::MAX)).collect()
        };
        match release(&self.version) > release(VERSION) {
            true => Err(BackupError::Newer(self.version.clone())),
            false => Ok(()),
        }
    }
}

/// Returns the file that has set a key, and the file that the key names.
fn configured_files(entry: &Entry) -> impl Iterator<Item = ExternalFile> + use<> {
    let external =
        |setting: &str, path: &Path| ExternalFile { setting: setting.into(), path: absolute(path) };
    let source = match &entry.origin {
        Origin::File { path, .. } => Some(external("--config", path)),
        _ => None,
    };
    let named = match (&entry.key.kind, &entry.value) {
        (Kind::Path, Value::Text(text)) if !OTHER_PATHS.contains(&entry.key.name) => {
            Some(external(entry.key.name, &expanded(text).unwrap_or_else(|_| text.into())))
        }
        _ => None,
    };
    source.into_iter().chain(named)
}

fn absolute(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned())
}

/// Serializes a path that may not be UTF-8.
fn lossy<S: serde::Serializer>(path: &Path, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&path.to_string_lossy())
}
