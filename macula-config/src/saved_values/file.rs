//! The file in the data directory that holds the saved values.

use std::collections::BTreeMap;
use std::path::Path;

use macula_files::last_good::{Mirrored, MirroredFile};
use serde::{Deserialize, Serialize};

use crate::ConfigError;

/// The content of the file. Values have the syntax of `config set`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[doc(hidden)]
pub struct SavedFile {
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

/// The file's format.
#[derive(Serialize, Deserialize)]
struct Checksummed {
    #[serde(flatten)]
    file: SavedFile,
    /// CRC-32 of the values. Damage to a key or a value may leave the JSON valid. Earlier releases write none.
    checksum: Option<u32>,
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
    pub(super) fn in_directory(data_dir: &Path) -> MirroredFile {
        MirroredFile::new(data_dir.join("saved-config.json"))
    }

    /// Reads the file or its copy, which need not exist. The error describes the damage without quoting the file.
    pub(super) fn read(file: &MirroredFile) -> Result<Option<Mirrored<Self>>, ConfigError> {
        let parse = |content: &[u8]| match serde_json::from_slice(content) {
            Ok(Checksummed { file, checksum }) if checksum.is_none_or(|it| it == file.checksum()) => Ok(file),
            Ok(_) => Err("its values do not match their checksum".to_owned()),
            Err(error) => Err(format!("line {} is invalid", error.line())),
        };
        file.read(parse).map_err(|why| ConfigError::Unreadable {
            path: file.path().into(),
            cause: format!("{why}; delete both to start without the saved values, which may allow more"),
        })
    }

    /// Replaces the file and its copy atomically.
    pub(super) fn write(&self, file: &MirroredFile) -> Result<(), ConfigError> {
        let checksummed = Checksummed { file: self.clone(), checksum: Some(self.checksum()) };
        let text = serde_json::to_string_pretty(&checksummed).expect("all keys are strings") + "\n";
        file.write(text.as_bytes())
            .map_err(|error| ConfigError::Storage { cause: format!("{}: {error}", file.path().display()) })
    }

    /// Changes the saved paths inside the data directory `from` to point into `to`. The file is in `directory`.
    pub fn move_paths(directory: &Path, from: &Path, to: &Path) -> Result<(), ConfigError> {
        let file = Self::in_directory(directory);
        // The node reports a damaged file when it starts.
        let Ok(Some(Mirrored { value: before, .. })) = Self::read(&file) else { return Ok(()) };
        let mut saved = before.clone();
        let previous =
            saved.trials.iter_mut().filter_map(|(key, trial)| Some((key, trial.previous.as_mut()?)));
        let defaults = super::Config::default();
        for (key, value) in saved.values.iter_mut().chain(previous) {
            if let Some(moved) = defaults.moved_path(key, value, from, to) {
                *value = moved;
            }
        }
        if saved == before { Ok(()) } else { saved.write(&file) }
    }

    fn checksum(&self) -> u32 {
        crc32fast::hash(&serde_json::to_vec(&self.values).expect("all keys are strings"))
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
