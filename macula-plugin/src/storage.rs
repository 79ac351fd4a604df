//! The node's files, from which it starts its plugins while it is offline.
//!
//! ```text
//!   DATA_DIR/plugins/deployments.json   the accepted deployments, and the version of each that last started
//!                    HASH.wasm          modules
//!                    NAME.journal       a plugin's state and progress; see `runner/journal.rs`
//! ```
//!
//! All functions block on disk I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{fs, io};

use macula::data_dir::{create_private, file};
use serde::{Deserialize, Serialize};

use crate::deployment::{Deployment, ModuleHash, Release};

const RECORDS_FILE: &str = "deployments.json";
const RECORDS_BYTES_MAX: u64 = 64 << 20;
const FORMAT: u32 = 1;

/// A node's knowledge of one plugin. A removal is recorded too, so that an old deployment cannot be replayed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) deployment: Deployment,
    /// The incarnation whose state and backlog may exist on this node.
    pub(crate) installed: Option<u32>,
    /// The version that last started, which runs if a newer one does not.
    pub(crate) active: Option<Version>,
}

/// A release with the deployment that introduced it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Version {
    pub(crate) number: u32,
    pub(crate) signer: String,
    pub(crate) release: Release,
}

pub(crate) type Records = BTreeMap<String, Record>;

#[derive(Serialize, Deserialize)]
struct RecordsFile {
    format: u32,
    plugins: Records,
}

/// The plugins' directory, which is created with the first file.
#[derive(Clone, Debug)]
pub(crate) struct Storage(PathBuf);

impl Storage {
    pub(crate) fn new(data_dir: &Path) -> Self {
        Self(data_dir.join("plugins"))
    }

    pub(crate) fn load_records(&self) -> Records {
        let parse = |json: &[u8]| match serde_json::from_slice::<RecordsFile>(json) {
            Ok(RecordsFile { format: FORMAT, plugins }) => Ok(plugins),
            Ok(RecordsFile { format, .. }) => Err(format!("unknown format {format}")),
            Err(error) => Err(error.to_string()),
        };
        let path = self.0.join(RECORDS_FILE);
        file::load_or_quarantine(&path, "plugin deployments", RECORDS_BYTES_MAX, parse).unwrap_or_default()
    }

    pub(crate) fn save_records(&self, plugins: Records) -> io::Result<()> {
        self.write(&self.0.join(RECORDS_FILE), &serde_json::to_vec(&RecordsFile { format: FORMAT, plugins })?)
    }

    pub(crate) fn has_module(&self, hash: &ModuleHash) -> bool {
        self.module_path(hash).exists()
    }

    /// Reads a module. A damaged one is deleted, so that it is fetched again.
    pub(crate) fn read_module(&self, hash: &ModuleHash) -> io::Result<Vec<u8>> {
        let module = fs::read(self.module_path(hash))?;
        if ModuleHash::of(&module) != *hash {
            fs::remove_file(self.module_path(hash))?;
            return Err(io::Error::other("the file does not match its hash"));
        }
        Ok(module)
    }

    pub(crate) fn write_module(&self, hash: &ModuleHash, module: &[u8]) -> io::Result<()> {
        self.write(&self.module_path(hash), module)
    }

    /// Deletes all other modules. One that cannot be deleted is tried again next time.
    pub(crate) fn retain_modules(&self, used: &BTreeSet<ModuleHash>) {
        for path in fs::read_dir(&self.0).into_iter().flatten().flatten().map(|entry| entry.path()) {
            let stem = path.file_name().and_then(|name| name.to_str()?.strip_suffix(".wasm"));
            let hash = stem.and_then(|stem| ModuleHash::try_from(stem.to_owned()).ok());
            if hash.is_some_and(|hash| !used.contains(&hash)) {
                let _ = fs::remove_file(path);
            }
        }
    }

    pub(crate) fn journal_path(&self, name: &str) -> PathBuf {
        self.0.join(format!("{name}.journal"))
    }

    fn module_path(&self, hash: &ModuleHash) -> PathBuf {
        self.0.join(format!("{}.wasm", hash.as_str()))
    }

    fn write(&self, path: &Path, content: &[u8]) -> io::Result<()> {
        create_private(&self.0)?;
        file::replace_own(path, content)
    }
}
