//! The reconciler's background tasks, which wait for the mesh and retry until they are dropped.

use std::sync::Arc;
use std::time::Duration;

use macula::{Error, Node};
use macula_proto::erase::boxed;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use crate::catalog::{self, Fields, Report};
use crate::deployment::ModuleHash;
use crate::remote_logs;
use crate::shared::Shared;

const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Time after which a download is reported as a problem. It continues regardless.
const DOWNLOAD_WARNING: Duration = Duration::from_secs(60);

pub(super) type Task = AbortOnDropHandle<()>;

fn spawn(task: impl Future<Output = ()> + Send + 'static) -> Task {
    AbortOnDropHandle::new(tokio::spawn(boxed(task)))
}

/// Follows the catalog, and wakes the reconciler after each change.
pub(super) struct CatalogFollower {
    pub(super) fields: watch::Receiver<Result<Fields, Error>>,
    _task: Task,
}

impl CatalogFollower {
    pub(super) fn spawn(shared: Arc<Shared>, node: Node) -> Self {
        let (sender, fields) = watch::channel(Ok(Fields::new()));
        let publish = move |result| {
            sender.send_modify(|fields| *fields = result);
            shared.changed.notify_one();
        };
        let task = spawn(async move {
            loop {
                match catalog::open(&node).await.map(|catalog| catalog.changes()) {
                    Ok(mut changes) => {
                        while let Some(fields) = changes.next().await {
                            publish(Ok(fields));
                        }
                    }
                    Err(error) => publish(Err(error)),
                }
                sleep(RETRY_DELAY).await;
            }
        });
        Self { fields, _task: task }
    }
}

/// Copies a module from the mesh to the disk, and then wakes the reconciler.
pub(super) struct Download {
    started: Instant,
    error: watch::Receiver<Option<String>>,
    task: Task,
}

impl Download {
    pub(super) fn spawn(shared: Arc<Shared>, node: Node, hash: ModuleHash) -> Self {
        let (sender, error) = watch::channel(None);
        let task = spawn(async move {
            while let Err(error) = download(&shared, &node, hash.clone()).await {
                sender.send_replace(Some(error));
                sleep(RETRY_DELAY).await;
            }
            shared.changed.notify_one();
        });
        Self { started: Instant::now(), error, task }
    }

    pub(super) fn is_finished(&self) -> bool {
        self.task.is_finished()
    }

    /// Returns the end of a sentence about the module, if the download has failed or is slow.
    pub(super) fn problem(&self) -> Option<String> {
        let is_slow = self.started.elapsed() >= DOWNLOAD_WARNING;
        self.error.borrow().clone().or_else(|| is_slow.then(|| "has not arrived yet".into()))
    }
}

async fn download(shared: &Shared, node: &Node, hash: ModuleHash) -> Result<(), String> {
    let module =
        catalog::download_module(node, &hash).await.map_err(|error| format!("cannot be fetched: {error}"))?;
    let written = shared.on_disk(move |storage| storage.write_module(&hash, &module)).await;
    written.map_err(|error| format!("cannot be stored: {error}"))
}

/// Writes the node's latest status report to the mesh.
pub(super) struct Reporter {
    reports: watch::Sender<Option<Report>>,
    _task: Task,
}

impl Reporter {
    pub(super) fn spawn(node: Node) -> Self {
        let (reports, mut latest) = watch::channel(None);
        let task = spawn(async move {
            while latest.changed().await.is_ok() {
                let Some(report) = latest.borrow_and_update().clone() else { continue };
                if catalog::write_report(&node, &report).await.is_err() {
                    sleep(RETRY_DELAY).await;
                    latest.mark_changed();
                }
            }
        });
        Self { reports, _task: task }
    }

    pub(super) fn update(&self, report: Report) {
        if self.reports.borrow().as_ref() != Some(&report) {
            self.reports.send_replace(Some(report));
        }
    }
}

pub(super) fn serve_logs(shared: Arc<Shared>, node: Node) -> Task {
    spawn(async move {
        loop {
            match remote_logs::serve(shared.clone(), node.clone()).await {
                Ok(_registration) => std::future::pending().await,
                Err(_) => sleep(RETRY_DELAY).await,
            }
        }
    })
}
