//! The task that follows the configuration, and keeps the health checks up to date.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use macula::coordination::{LogUsage, captures};
use macula::diagnostics::{Finding, set_history_checks};
use macula::{Node, WeakNode};
use macula_proto::erase::boxed;
use macula_proto::{patterns, spelling};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use crate::export::Export;
use crate::settings::Settings;
use crate::status::{ExportMetrics, ExportStatus};
use crate::{health, progress};

const REVIEW_INTERVAL: Duration = Duration::from_secs(2);

/// Minimum and maximum interval between measurements of the logs. They are repeated early only if a log has grown, so that an
/// idle group stays silent.
const MEASUREMENT_INTERVAL_MIN: Duration = Duration::from_secs(5);
const MEASUREMENT_INTERVAL_MAX: Duration = Duration::from_hours(1);

/// A node's health check `history`, and its export.
///
/// `macula_console::Admin` runs its own. Cheap to clone, and does not keep the node running.
///
/// ```no_run
/// # async fn example(node: macula::Node) -> Result<(), macula::Error> {
/// node.log("readings")?.capture("meter.#").await?;
/// node.operator().set_config("history.export_url", "http://127.0.0.1:8086/write?db=readings").unwrap();
/// tokio::spawn(macula_history::History::new(&node).run());
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct History {
    node: WeakNode,
    changed: Arc<Notify>,
}

/// The state of [`History::run`].
#[derive(Default)]
struct Review {
    export: Option<RunningExport>,
    /// `None` until the first export.
    metrics: Option<ExportMetrics>,
    /// The captured logs, each with the scopes' prefix if it has the topics of several sites.
    logs: Vec<(LogUsage, Option<String>)>,
    /// The time of the last complete measurement, and the number of appends that it has seen.
    measured: Option<(Instant, u64)>,
}

struct RunningExport {
    settings: Settings,
    status: Arc<Mutex<ExportStatus>>,
    usage: Option<LogUsage>,
    /// Aborts the export when it is dropped.
    _task: JoinSet<()>,
}

impl History {
    /// Creates the service for a node, which may have only one.
    pub fn new(node: &Node) -> Self {
        Self { node: node.downgrade(), changed: Arc::default() }
    }

    /// Runs until the node closes.
    pub async fn run(self) {
        let Some(closed) = self.node.upgrade().map(|node| node.closed()) else { return };
        let reviewing = async {
            let mut review = Review::default();
            while let Some(node) = self.node.upgrade() {
                review.follow_config(&node).await;
                review.measure(&node).await;
                set_history_checks(&node, review.findings());
                drop(node);
                if timeout(REVIEW_INTERVAL, self.changed.notified()).await.is_ok() {
                    review.measured = None;
                }
            }
        };
        closed.run_until_cancelled(boxed(reviewing)).await;
    }

    /// Tells [`run`](Self::run) that a log has changed in another way than by its capture.
    pub fn wake(&self) {
        self.changed.notify_one();
    }
}

impl Review {
    async fn follow_config(&mut self, node: &Node) {
        let wanted = Settings::of(&node.operator().config());
        if wanted.as_ref() == self.export.as_ref().map(|export| &export.settings) {
            return;
        }
        self.measured = None;
        self.export = None;
        let Some(settings) = wanted else { return };
        let metrics = self.metrics.get_or_insert_with(|| {
            let metrics = ExportMetrics::default();
            node.operator().add_metrics("history_export", |registry| metrics.register(registry));
            metrics
        });
        let status = Arc::<Mutex<ExportStatus>>::default();
        let mut task = JoinSet::new();
        match node.log(&settings.log) {
            Ok(log) => {
                let export = Export {
                    log,
                    settings: settings.clone(),
                    path: node.operator().data_dir().map(|directory| directory.join(progress::FILE_NAME)),
                    status: status.clone(),
                    metrics: metrics.clone(),
                };
                let saved = export.load().await;
                task.spawn(boxed(export.run(saved)));
            }
            Err(error) => _ = status.lock().fail(&error.to_string()),
        }
        self.export = Some(RunningExport { settings, status, usage: None, _task: task });
        // The first measurement waits for the group.
        set_history_checks(node, self.findings());
    }

    async fn measure(&mut self, node: &Node) {
        let (captured, appends) = captures(node);
        let is_due = self.measured.is_none_or(|(at, seen)| {
            let has_changed = seen != appends || captured.len() != self.logs.len() || self.export.is_some();
            at.elapsed() >= if has_changed { MEASUREMENT_INTERVAL_MIN } else { MEASUREMENT_INTERVAL_MAX }
        });
        if !is_due {
            return;
        }
        self.measured = Some((Instant::now(), appends));
        let prefix = spelling::canonical(&node.operator().config().scope.prefix).into_owned();
        self.logs.clear();
        for (log, pattern) in captured {
            // The check `group` reports a group that does not answer.
            let Ok(usage) = log.usage().await else { continue };
            let includes = |site| {
                patterns::intersection(&pattern, &format!("{prefix}.{site}.#"))
                    .is_some_and(|it| !it.is_empty())
            };
            let has_sites = pattern.starts_with(&prefix) && includes("a") && includes("b");
            self.logs.push((usage, has_sites.then(|| prefix.clone())));
        }
        if let Some(export) = &mut self.export
            && let Ok(log) = node.log(&export.settings.log)
        {
            export.usage = log.usage().await.ok();
        }
    }

    fn findings(&self) -> Vec<Finding<&'static str>> {
        let now = progress::now();
        let mut findings: Vec<_> = self
            .logs
            .iter()
            .flat_map(|(usage, prefix)| health::of_log(usage, prefix.as_deref(), now))
            .collect();
        let mut lag = 0;
        if let Some(RunningExport { status, usage, .. }) = &self.export {
            let status = status.lock().clone();
            lag = usage.as_ref().map_or(0, |usage| progress::lag(usage, status.confirmed.position));
            findings.extend(health::of_export(&status, usage.as_ref(), now));
        }
        if let Some(metrics) = &self.metrics {
            metrics.lag.set(i64::try_from(lag).unwrap_or(i64::MAX));
        }
        findings
    }
}

impl fmt::Debug for History {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("History").finish_non_exhaustive()
    }
}
