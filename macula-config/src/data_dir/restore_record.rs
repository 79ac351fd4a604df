//! The files which show that a data directory was restored or copied.

use std::io::{self, ErrorKind};
use std::path::Path;

use macula_files::replace_own;
use macula_files::sys::file_generation;
use macula_proto::{Clock as _, SystemClock};
use macula_trust::{MeshFiles, Provenance};
use serde::{Deserialize, Serialize};

use crate::data_dir::DataDir;

pub const FILE: &str = "restored.json";

/// Holds the [generation](file_generation) of the node's key, which a copy of that file does not have.
pub const STAMP_FILE: &str = "node.key.stamp";

/// Time after a restore in which each start expects clients that the backup lacks, and the original may merely be offline.
const RECENT_MS: u64 = 24 * 60 * 60 * 1_000;

/// The content of [`FILE`]. Its times are in Unix milliseconds.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[doc(hidden)]
pub struct RestoreRecord {
    pub taken_ms: u64,
    pub restored_ms: u64,
    pub has_resumed: bool,
    /// Whether the files were copied by another program, at an unknown time.
    #[serde(default)]
    pub is_copy: bool,
    /// Whether a member has admitted the node since the restore.
    #[serde(default)]
    pub was_admitted: bool,
    /// Whether an operator has confirmed that the original is gone.
    #[serde(default)]
    pub is_confirmed: bool,
    /// Names of the gateway's users in the backup.
    #[serde(default)]
    pub users: Vec<String>,
    /// Names of the access tokens in the backup.
    #[serde(default)]
    pub tokens: Vec<String>,
    /// Whether the backup contains a fleet file.
    #[serde(default)]
    pub has_fleet_file: bool,
}

impl RestoreRecord {
    pub fn write(&self, directory: &Path) -> io::Result<()> {
        replace_own(&directory.join(FILE), &serde_json::to_vec(self)?)
    }

    /// Returns `None` if there is no record. A damaged one makes the node wait.
    pub fn read(directory: &Path) -> Option<Self> {
        match std::fs::read(directory.join(FILE)) {
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            read => Some(read.ok().and_then(|json| serde_json::from_slice(&json).ok()).unwrap_or_default()),
        }
    }

    /// Returns a new record if the files of a mesh's member have been copied since the last start.
    pub fn of_new_copy(data: &DataDir) -> Option<Self> {
        let is_copied = recorded_generation(data)? != file_generation(&data.key_file())?;
        if !is_copied || !(data.sites_file().exists() || MeshFiles::of(data.path()).is_member()) {
            return None;
        }
        Some(match Self::read(data.path()).filter(|it| !it.has_resumed) {
            Some(waiting) => Self { was_admitted: false, is_confirmed: false, ..waiting },
            None => Self { is_copy: true, restored_ms: SystemClock::default().unix().0, ..Self::default() },
        })
    }

    pub fn is_recent(&self) -> bool {
        let age_ms = SystemClock::default().unix().0.abs_diff(self.restored_ms);
        age_ms < RECENT_MS || !(self.was_admitted || self.has_resumed)
    }

    fn provenance(&self) -> Provenance {
        if self.is_confirmed || !self.is_recent() {
            Provenance::Original
        } else if self.is_copy && !self.has_resumed {
            Provenance::Copy
        } else {
            Provenance::Uncertain
        }
    }
}

/// Returns whether the data directory may come from another machine that is still in use. Blocks on disk I/O.
pub fn provenance(data: &DataDir) -> Provenance {
    let record = RestoreRecord::of_new_copy(data).or_else(|| RestoreRecord::read(data.path()));
    let provenance = record.map_or(Provenance::Original, |record| record.provenance());
    // Without a certificate, the key may be new, which only the issuer can tell.
    if MeshFiles::of(data.path()).is_member() { provenance } else { provenance.min(Provenance::Uncertain) }
}

/// Returns whether an operator has restored the node, and no member has admitted it since. Blocks on disk I/O.
pub fn is_new_restore(data: &DataDir) -> bool {
    RestoreRecord::read(data.path()).is_some_and(|it| !(it.is_copy || it.was_admitted || it.has_resumed))
}

pub fn recorded_generation(data: &DataDir) -> Option<u64> {
    std::fs::read_to_string(data.path().join(STAMP_FILE)).ok()?.parse().ok()
}

pub fn record_generation(data: &DataDir) -> io::Result<()> {
    match file_generation(&data.key_file()).filter(|it| Some(*it) != recorded_generation(data)) {
        Some(generation) => replace_own(&data.path().join(STAMP_FILE), generation.to_string().as_bytes()),
        None => Ok(()),
    }
}
