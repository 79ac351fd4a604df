//! The file in the data directory that holds the saved values.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{ErrorKind, Read as _};
use std::path::{Path, PathBuf};

use macula_config::ConfigError;
use macula_transport::file::replace_own;
use serde::{Deserialize, Serialize};

/// Maximum size of the file, which is far more than all keys together need.
const FILE_BYTES_MAX: u64 = 1024 * 1024;

/// The content of the file. Values have the syntax of `config set`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SavedFile {
    pub(super) values: BTreeMap<String, String>,
    /// The keys whose remote change is not confirmed yet.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) trials: BTreeMap<String, SavedTrial>,
    /// The keys that the next start leaves out, each with the error that it caused in the last one.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) skipped: BTreeMap<String, String>,
    /// Description of the last rollback, until the next change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) rollback: Option<String>,
}

/// An unconfirmed change of a saved value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SavedTrial {
    /// Id of the node that requested the change.
    pub(super) requester: String,
    /// The last confirmed value. `None` if the key was not saved.
    pub(super) previous: Option<String>,
    /// Number of starts with the change.
    pub(super) starts: u8,
}

impl SavedFile {
    pub(super) fn path_in(data_dir: &Path) -> PathBuf {
        data_dir.join("saved-config.json")
    }

    /// Reads the file, which need not exist. The error describes the damage without quoting the file.
    pub(super) fn read(path: &Path) -> Result<Self, String> {
        let mut bytes = Vec::new();
        match File::open(path).and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut bytes)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Self::default()),
            Err(error) => Err(format!("{} cannot be read: {error}", path.display())),
            Ok(_) => serde_json::from_slice(&bytes)
                .map_err(|error| format!("{} is damaged in line {}", path.display(), error.line())),
        }
    }

    /// Replaces the file atomically.
    pub(super) fn write(&self, path: &Path) -> Result<(), ConfigError> {
        let text = serde_json::to_string_pretty(self).expect("all keys are strings") + "\n";
        replace_own(path, text.as_bytes())
            .map_err(|error| ConfigError::Storage { cause: format!("{}: {error}", path.display()) })
    }

    /// Restores the last confirmed value of a key, if it is on trial.
    pub(super) fn roll_back(&mut self, key: &str) {
        if let Some(trial) = self.trials.remove(key) {
            put(&mut self.values, key.to_owned(), trial.previous);
        }
    }
}

/// Inserts or removes an entry, and returns its previous value.
pub(super) fn put<K: Ord, V>(map: &mut BTreeMap<K, V>, key: K, value: Option<V>) -> Option<V> {
    match value {
        Some(value) => map.insert(key, value),
        None => map.remove(&key),
    }
}
