//! Stores the version of the fleet file that each site last had.

use std::collections::HashMap;
use std::io;
use std::path::Path;

use macula::NodeId;
use macula::data_dir::file::{JournaledFile, load_or_quarantine};

use crate::AssignmentStatus;

/// Name of the file. It lists pairs of a node's id and its report, and so does each change in its journal.
const FILE: &str = "fleet-sites.json";

const FILE_BYTES_MAX: u64 = 64 << 20;

/// The sites' reports as they are on disk. All methods block on disk I/O.
pub(super) struct SavedReports {
    file: JournaledFile,
    reports: HashMap<NodeId, AssignmentStatus>,
}

impl SavedReports {
    /// Loads the file if it exists. A damaged file is logged and set aside.
    pub(super) fn open(data_dir: &Path) -> Self {
        let file = JournaledFile::new(data_dir.join(FILE), data_dir);
        let reports = load_or_quarantine(file.path(), FILE, FILE_BYTES_MAX, |content| {
            let mut reports = HashMap::new();
            for part in [content.to_vec()].into_iter().chain(file.changes(content)) {
                let pairs: Vec<(String, AssignmentStatus)> = serde_json::from_slice(&part)?;
                reports.extend(pairs.into_iter().filter_map(|(id, it)| Some((id.parse().ok()?, it))));
            }
            Ok::<_, serde_json::Error>(reports)
        });
        Self { file, reports: reports.unwrap_or_default() }
    }

    pub(super) fn has_journal(&self) -> bool {
        self.file.has_journal()
    }

    pub(super) const fn reports(&self) -> &HashMap<NodeId, AssignmentStatus> {
        &self.reports
    }

    /// Saves all current reports. Those of other nodes may stay in the file until it is next replaced.
    pub(super) fn save(&mut self, reports: HashMap<NodeId, AssignmentStatus>) -> io::Result<()> {
        let encode = |includes: &dyn Fn(&NodeId) -> bool| {
            let selected = reports.iter().filter(|(id, _)| includes(id));
            serde_json::to_vec(&selected.map(|(id, it)| (id.to_string(), it)).collect::<Vec<_>>())
        };
        if !self.file.append(&encode(&|id| self.reports.get(id) != reports.get(id))?) {
            self.file.replace(&encode(&|_| true)?)?;
        }
        self.reports = reports;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_new_report_of_one_of_many_sites_is_appended() {
        let directory = tempfile::tempdir().unwrap();
        let mut saved = SavedReports::open(directory.path());
        let id = |n| NodeId::from_bytes([n; 32]);
        let mut reports: HashMap<_, _> = (0..200).map(|n| (id(n), AssignmentStatus::default())).collect();
        saved.save(reports.clone()).unwrap();
        let content = fs::read(saved.file.path()).unwrap();

        reports.insert(id(7), AssignmentStatus { version: 2, ..Default::default() });
        saved.save(reports.clone()).unwrap();
        assert_eq!(fs::read(saved.file.path()).unwrap(), content);
        assert!(saved.file.changes(&content).concat().len() < content.len() / 100);
        assert_eq!(*SavedReports::open(directory.path()).reports(), reports);
    }
}
