//! A shutdown sequence with a deadline for each stage.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

use tokio::time::{Instant, timeout};

/// An ordered shutdown. Stages run sequentially, and a stage that misses its deadline is dropped.
///
/// ```
/// use std::time::Duration;
/// use macula_diagnostics::supervisor::Shutdown;
///
/// # tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build()?.block_on(async {
/// let reports = Shutdown::new()
///     .stage("leave", Duration::from_secs(2), async {})
///     .stage("drain", Duration::from_secs(5), std::future::pending())
///     .run()
///     .await;
/// assert!(reports[0].finished && !reports[1].finished);
/// # });
/// # Ok::<(), std::io::Error>(())
/// ```
#[derive(Default)]
#[must_use = "no stage runs until `run` is called"]
pub struct Shutdown<'a> {
    stages: Vec<Stage<'a>>,
}

struct Stage<'a> {
    name: &'static str,
    deadline: Duration,
    work: Pin<Box<dyn Future<Output = ()> + Send + 'a>>,
}

/// The outcome of one shutdown stage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StageReport {
    /// The stage's name.
    pub name: &'static str,
    /// The stage's duration.
    pub took: Duration,
    /// Whether the stage completed before its deadline.
    pub finished: bool,
}

impl<'a> Shutdown<'a> {
    /// Creates a shutdown without stages.
    pub fn new() -> Self {
        Self::default()
    }

    /// Appends a stage. `work` is first polled after all earlier stages have ended, and is dropped at its
    /// deadline.
    pub fn stage(
        mut self,
        name: &'static str,
        deadline: Duration,
        work: impl Future<Output = ()> + Send + 'a,
    ) -> Self {
        self.stages.push(Stage { name, deadline, work: Box::pin(work) });
        self
    }

    /// Runs all stages and returns their outcomes.
    pub async fn run(self) -> Vec<StageReport> {
        let mut reports = Vec::with_capacity(self.stages.len());
        for Stage { name, deadline, work } in self.stages {
            let begun = Instant::now();
            let finished = timeout(deadline, work).await.is_ok();
            let took = begun.elapsed();
            if finished {
                tracing::debug!(stage = name, ?took, "shutdown stage done");
            } else {
                tracing::warn!(stage = name, ?deadline, "shutdown stage did not end in time; continuing");
            }
            reports.push(StageReport { name, took, finished });
        }
        reports
    }
}

impl fmt::Debug for Shutdown<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.stages.iter().map(|stage| (stage.name, stage.deadline))).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use parking_lot::Mutex;

    #[tokio::test(start_paused = true)]
    async fn stages_run_in_order_within_deadlines() {
        let order = Mutex::new(vec![]);
        let reports = Shutdown::new()
            .stage("intake", Duration::from_secs(1), async { order.lock().push("intake") })
            .stage("leave", Duration::from_secs(2), async {
                order.lock().push("leave");
                std::future::pending::<()>().await;
            })
            .stage("close", Duration::from_secs(3), async {
                tokio::time::sleep(Duration::from_secs(1)).await;
                order.lock().push("close");
            })
            .run()
            .await;
        assert_eq!(*order.lock(), ["intake", "leave", "close"]);
        let reported: Vec<_> = reports.iter().map(|r| (r.name, r.took.as_secs(), r.finished)).collect();
        assert_eq!(reported, [("intake", 0, true), ("leave", 2, false), ("close", 1, true)]);
    }
}
