//! Persists the events that other gateways may have missed, so that they are still reported after a restart.
//!
//! The file changes when a gateway is first seen, and while one is unreachable. Ordinary traffic never writes it.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use macula::NodeId;
use macula::data_dir::file::{load_or_quarantine, replace_own};
use macula::tasks::spawn_blocking;
use macula_proto::sort::CollectTree as _;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::protocol::{Lapses, Unreported};

/// Name of the file in the data directory. It maps gateway ids to their [`Unreported`] events.
const FILE: &str = "gateway-lapses.json";

/// Maximum size of the file when it is read.
const FILE_BYTES_MAX: u64 = 64 * 1024 * 1024;

/// Interval between attempts to repeat a failed write.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// A gateway's [`Lapses`] and their file.
pub(super) struct StoredLapses {
    lapses: Mutex<Lapses>,
    /// `None` if the node has no data directory.
    path: Option<PathBuf>,
    /// Locked for the duration of a write.
    file: Arc<tokio::sync::Mutex<FileState>>,
    has_changed: Notify,
}

#[derive(Default)]
struct FileState {
    /// Version of the report log that the file contains.
    version: u64,
    is_failing: bool,
}

impl StoredLapses {
    /// Restores the events that the previous run left unreported. Blocks on disk I/O.
    pub(super) fn open(data_dir: Option<&Path>) -> Self {
        let path = data_dir.map(|data_dir| data_dir.join(FILE));
        let unreported = path.as_deref().and_then(read).unwrap_or_default();
        Self {
            lapses: Mutex::new(Lapses::restore(unreported)),
            path,
            file: Arc::default(),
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
        let Some(path) = self.path.clone() else { return };
        let mut file = self.file.clone().lock_owned().await;
        let (version, unreported) = {
            let lapses = self.lapses.lock();
            let report_log = lapses.report_log();
            if report_log.version() == file.version {
                return;
            }
            (report_log.version(), report_log.unreported().clone())
        };
        let writing = spawn_blocking(move || {
            let result = write(&path, &unreported);
            match &result {
                Ok(()) => file.version = version,
                Err(_) if file.is_failing => {}
                Err(error) => tracing::warn!(
                    file = %path.display(), %error,
                    "cannot store the events that other gateways have missed; if this node restarts before it reaches them, their clients will not be notified"
                ),
            }
            file.is_failing = result.is_err();
        });
        let _ = writing.await;
    }
}

fn read(path: &Path) -> Option<BTreeMap<NodeId, Unreported>> {
    let stored: BTreeMap<String, Unreported> =
        load_or_quarantine(path, "the events that other gateways have missed", FILE_BYTES_MAX, |bytes| {
            serde_json::from_slice(bytes)
        })?;
    Some(
        stored
            .into_iter()
            .filter_map(|(id, events)| Some((id.parse::<NodeId>().ok()?, events)))
            .collect_tree(),
    )
}

fn write(path: &Path, unreported: &BTreeMap<NodeId, Unreported>) -> io::Result<()> {
    let stored: BTreeMap<String, &Unreported> =
        unreported.iter().map(|(id, events)| (id.to_string(), events)).collect_tree();
    replace_own(path, &serde_json::to_vec(&stored)?)
}
