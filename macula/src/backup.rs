//! Backups of a node's data directory, which docs/reference/backup.md describes for operators.
//!
//! ```
//! use macula::Node;
//! use macula::backup::{BackupReader, RestoreOptions};
//!
//! # #[tokio::main]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let dir = tempfile::tempdir()?;
//! let node = Node::builder().listen("127.0.0.1:0").data_dir(dir.path().join("old")).start().await?;
//! let mut file = Vec::new();
//! node.operator().backup().await?.write_to(&mut file)?;
//! node.shutdown().await;
//!
//! BackupReader::open(file.as_slice())?.restore(&dir.path().join("new"), RestoreOptions::default())?;
//! let restored = Node::builder().listen("127.0.0.1:0").data_dir(dir.path().join("new")).start().await?;
//! assert_eq!(restored.node_id(), node.node_id());
//! # restored.shutdown().await;
//! # Ok(())
//! # }
//! ```

use std::time::Duration;

pub use macula_backup::{
    Backup, BackupError, BackupReader, ExternalFile, Manifest, RestoreOptions, Restored,
};
use macula_platform::storage::snapshot::SnapshotDraft;
use macula_proto::erase::boxed;
use macula_transport::tasks::spawn_blocking;
use tokio::time::timeout;

use crate::{Node, Operator};

/// Time that a backup waits for the stores to write the changes that nobody has been promised yet.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(10);

impl Operator<'_> {
    /// Begins a backup of the data directory, which includes everything that the node has acknowledged so far. The
    /// node keeps serving while the backup is written.
    ///
    /// # Errors
    /// [`BackupError`] if the node has no data directory, a file is unreadable, or another backup is in progress.
    pub fn backup(self) -> impl Future<Output = Result<Backup, BackupError>> + Send + use<> {
        let node = self.node.clone();
        let begun = self.node.on_node(async move { Ok(begin(node).await) });
        boxed(async move { begun.await.map_err(|_| BackupError::Closed)? })
    }
}

async fn begin(node: Node) -> Result<Backup, BackupError> {
    let directory = node.operator().data_dir().ok_or(BackupError::NoDataDirectory)?.to_owned();
    // A failing disk is a reason to take a backup, so failed writes do not prevent one.
    let flushed = async { tokio::join!(node.inner.core.durable.sync(), node.inner.groups.state.flush()) };
    let _ = timeout(FLUSH_TIMEOUT, flushed).await;
    let take = move || {
        if let Err(error) = node.inner.trust_store.save() {
            tracing::warn!(%error, "the backup may lack the latest certificates and revocations");
        }
        let freeze = |draft: SnapshotDraft| node.inner.core.durable.without_writes(|| draft.freeze());
        Backup::take(&node.operator().config(), node.node_id(), &directory, freeze)
    };
    spawn_blocking(take).await.map_err(|_| BackupError::Closed)?
}
