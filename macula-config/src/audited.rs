//! Finds the keys whose values differ from those of the previous start, as after an edit of the configuration file.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use macula_files::{load_or_quarantine, replace_own};

use crate::{Config, Origin, redacted};

const FILE: &str = "audited-config.json";
const FILE_BYTES_MAX: u64 = 4 << 20;

/// The values of this start that the audit trail lacks.
#[derive(Debug)]
#[doc(hidden)]
pub struct ConfigDifference {
    path: PathBuf,
    /// The values that are not defaults, without secrets.
    values: BTreeMap<String, String>,
    /// The new value of each changed key. Empty at the first start.
    pub changed: BTreeMap<String, String>,
}

impl ConfigDifference {
    /// Compares a configuration with the recorded one, and returns `None` if they are equal. Blocks on disk I/O.
    pub fn find(data_dir: &Path, config: &Config) -> Option<Self> {
        let path = data_dir.join(FILE);
        let recorded: Option<BTreeMap<String, String>> =
            load_or_quarantine(&path, "the audited configuration", FILE_BYTES_MAX, |it| {
                serde_json::from_slice(it)
            });
        let mut values = BTreeMap::new();
        let mut changed = BTreeMap::new();
        for entry in config.entries() {
            let key = entry.key.name;
            let value = redacted(&entry.value.to_string());
            if entry.origin != Origin::Default {
                values.insert(key.to_owned(), value.clone());
            }
            if recorded.as_ref().is_some_and(|recorded| recorded.get(key) != values.get(key)) {
                changed.insert(key.to_owned(), value);
            }
        }
        (recorded.is_none() || !changed.is_empty()).then_some(Self { path, values, changed })
    }

    /// Records that the audit trail has the values. Blocks on disk I/O.
    pub fn record(&self) {
        if let Err(error) = replace_own(&self.path, &serde_json::to_vec(&self.values).unwrap_or_default()) {
            tracing::warn!(%error, "could not record the audited configuration; the next start reports it again");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::RawConfig;

    #[test]
    fn a_changed_or_removed_value_is_reported_until_it_is_recorded() {
        let directory = tempfile::tempdir().unwrap();
        let find = |text| {
            ConfigDifference::find(directory.path(), &RawConfig::new().text("file", text).build().unwrap())
        };
        let first = find("node.metered = true").unwrap();
        assert!(first.changed.is_empty());
        first.record();
        assert!(find("node.metered = true").is_none());
        let expected = [("fleet.wills".into(), "true".into()), ("node.metered".into(), "false".into())];
        assert_eq!(find("fleet.wills = true").unwrap().changed, BTreeMap::from(expected));
        find("fleet.wills = true").unwrap().record();
        assert!(find("fleet.wills = true").is_none());
    }
}
