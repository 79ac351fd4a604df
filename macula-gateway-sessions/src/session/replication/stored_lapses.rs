//! Persists the events that other gateways may have missed, so that they are still reported after a restart.
//!
//! The file changes when a gateway is first seen, and while one is unreachable. Ordinary traffic never writes it.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use macula::NodeId;
use macula::data_dir::file::{JournaledFile, load_or_quarantine};
use macula::tasks::spawn_blocking;
use macula_proto::sort::CollectTree as _;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::protocol::{Lapses, Unreported};

/// Name of the file in the data directory. It maps gateway ids to their [`Unreported`] events, and so does each change in its journal.
const FILE: &str = "gateway-lapses.json";

/// Maximum size of the file when it is read.
const FILE_BYTES_MAX: u64 = 64 * 1024 * 1024;

/// Interval between attempts to repeat a failed write.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// A gateway's [`Lapses`] and their file.
pub(super) struct StoredLapses {
    lapses: Mutex<Lapses>,
    /// Locked for the duration of a write. `None` if the node has no data directory.
    file: Option<Arc<tokio::sync::Mutex<FileState>>>,
    has_changed: Notify,
}

struct FileState {
    file: JournaledFile,
    /// The content of the last write.
    saved: BTreeMap<NodeId, Unreported>,
    /// Version of the report log that the file contains, or `None` if it has the journal of an earlier run.
    version: Option<u64>,
    is_failing: bool,
}

impl StoredLapses {
    /// Restores the events that the previous run left unreported. Blocks on disk I/O.
    pub(super) fn open(data_dir: Option<&Path>) -> Self {
        let file = data_dir.map(|data_dir| JournaledFile::new(data_dir.join(FILE), data_dir));
        let unreported = file.as_ref().and_then(read).unwrap_or_default();
        Self {
            lapses: Mutex::new(Lapses::restore(unreported)),
            file: file.map(|file| Arc::new(tokio::sync::Mutex::new(FileState::new(file)))),
            has_changed: Notify::new(),
        }
    }

    /// Calls `access` with the lapses, and schedules a write if necessary.
    pub(super) fn with<R>(&self, access: impl FnOnce(&mut Lapses) -> R) -> R {
        let mut lapses = self.lapses.lock();
        let before = lapses.report_log().version();
        let result = access(&mut lapses);
        if lapses.report_log().version() != before {
            self.has_changed.notify_one();
        }
        result
    }

    /// Writes changes as they occur, until `closed` is cancelled.
    pub(super) async fn run(self: Arc<Self>, closed: CancellationToken) {
        self.save().await;
        while !closed.is_cancelled() {
            tokio::select! {
                () = closed.cancelled() => {}
                () = self.has_changed.notified() => {}
                () = sleep(RETRY_INTERVAL) => {}
            }
            self.save().await;
        }
    }

    /// Waits until all changes so far are on disk, or the attempt to write them has failed. Cancel safe.
    pub(super) async fn save(&self) {
        let Some(file) = self.file.clone() else { return };
        let mut file = file.lock_owned().await;
        let (version, unreported) = {
            let lapses = self.lapses.lock();
            let report_log = lapses.report_log();
            if Some(report_log.version()) == file.version {
                return;
            }
            (report_log.version(), report_log.unreported().clone())
        };
        let writing = spawn_blocking(move || {
            let result = file.write(unreported);
            match &result {
                Ok(()) => file.version = Some(version),
                Err(_) if file.is_failing => {}
                Err(error) => tracing::warn!(
                    file = %file.file.path().display(), %error,
                    "cannot store the events that other gateways have missed; if this node restarts before it reaches them, their clients will not be notified"
                ),
            }
            file.is_failing = result.is_err();
        });
        let _ = writing.await;
    }
}

impl FileState {
    fn new(file: JournaledFile) -> Self {
        Self { version: (!file.has_journal()).then_some(0), file, saved: BTreeMap::new(), is_failing: false }
    }

    fn write(&mut self, unreported: BTreeMap<NodeId, Unreported>) -> io::Result<()> {
        let has_removal = self.saved.keys().any(|id| !unreported.contains_key(id));
        let change =
            encode(&mut unreported.iter().filter(|(id, events)| self.saved.get(id) != Some(events)))?;
        if has_removal || !self.file.append(&change) {
            self.file.replace(&encode(&mut unreported.iter())?)?;
        }
        self.saved = unreported;
        Ok(())
    }
}

fn read(file: &JournaledFile) -> Option<BTreeMap<NodeId, Unreported>> {
    load_or_quarantine(file.path(), "the events that other gateways have missed", FILE_BYTES_MAX, |content| {
        let mut unreported = BTreeMap::new();
        for part in [content.to_vec()].into_iter().chain(file.changes(content)) {
            let stored: BTreeMap<String, Unreported> = serde_json::from_slice(&part)?;
            unreported.extend(stored.into_iter().filter_map(|(id, events)| Some((id.parse().ok()?, events))));
        }
        Ok::<_, serde_json::Error>(unreported)
    })
}

fn encode(entries: &mut dyn Iterator<Item = (&NodeId, &Unreported)>) -> serde_json::Result<Vec<u8>> {
    let stored: BTreeMap<String, &Unreported> =
        entries.map(|(id, events)| (id.to_string(), events)).collect_tree();
    serde_json::to_vec(&stored)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_change_for_one_of_many_gateways_is_appended() {
        let directory = tempfile::tempdir().unwrap();
        let file = JournaledFile::new(directory.path().join(FILE), directory.path());
        let mut state = FileState::new(file);
        let mut rewrites = |unreported: &BTreeMap<NodeId, Unreported>| {
            let before = fs::read(state.file.path()).ok();
            state.write(unreported.clone()).unwrap();
            assert_eq!(read(&state.file).as_ref(), Some(unreported));
            fs::read(state.file.path()).ok() != before
        };
        let id = |n| NodeId::from_bytes([n; 32]);
        let mut unreported = (0..200).map(|n| (id(n), Unreported::default())).collect();
        assert!(rewrites(&unreported));
        for n in [7, 200] {
            unreported.insert(id(n), serde_json::from_str(r#"{"wills":{"keys":[1],"any":false}}"#).unwrap());
            assert!(!rewrites(&unreported));
        }
        unreported.remove(&id(7));
        assert!(rewrites(&unreported));
    }
}
