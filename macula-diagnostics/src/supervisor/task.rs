//! The supervised tasks, their states and their events.

use std::collections::BTreeMap;
use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

use macula_proto::{Clock, Events, UnixMillis};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use tokio::sync::{broadcast, watch};
use tokio::task::AbortHandle;
use tokio_util::sync::CancellationToken;

use super::metrics::SupervisorMetrics;
use super::restart::RestartPolicy;

type Work = Pin<Box<dyn Future<Output = ()> + Send>>;

pub(super) type Factory = Arc<dyn Fn(CancellationToken) -> Work + Send + Sync>;

pub(super) type Hook = Arc<dyn Fn() -> Work + Send + Sync>;

/// The state of a supervised task.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum TaskState {
    /// The task is running.
    Running,
    /// The task failed, and will restart after a backoff.
    Restarting,
    /// The task exceeded its restart limit.
    Failed,
    /// The task was stopped on request.
    Stopped,
}

impl fmt::Display for TaskState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Running => "running",
            Self::Restarting => "restarting",
            Self::Failed => "failed",
            Self::Stopped => "stopped",
        })
    }
}

/// The cause of a task's failure.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Failure {
    /// The task panicked with this message.
    #[error("panicked: {0}")]
    Panicked(String),
    /// The task's [restart hook](super::TaskBuilder::on_restart) panicked with this message.
    #[error("its restart hook panicked: {0}")]
    HookPanicked(String),
    /// The task returned without being asked to stop.
    #[error("ended unexpectedly")]
    Ended,
    /// The task was aborted with [`Supervisor::kill`](super::Supervisor::kill).
    #[error("killed")]
    Killed,
}

/// A snapshot of a supervised task.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TaskStatus {
    /// The task's name.
    pub name: Arc<str>,
    /// The task's current state.
    pub state: TaskState,
    /// Total number of restarts.
    pub restarts: u64,
    /// The most recent failure, if any.
    pub last_failure: Option<Failure>,
    /// Time at which the task entered its current state.
    pub since: UnixMillis,
}

/// A failure or restart of a task.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TaskEvent {
    /// The task's name.
    pub task: Arc<str>,
    /// The kind of event.
    pub kind: TaskEventKind,
}

/// The kind of a [`TaskEvent`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum TaskEventKind {
    /// The task failed.
    Failed(Failure),
    /// The task was restarted.
    Restarted,
    /// The task exceeded its restart limit, which makes the node unhealthy.
    GaveUp,
}

/// State shared by the supervisor and its monitors.
pub(super) struct Shared {
    pub(super) policy: RestartPolicy,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) metrics: SupervisorMetrics,
    pub(super) rng: Mutex<StdRng>,
    pub(super) stop: CancellationToken,
    pub(super) tasks: Mutex<BTreeMap<Arc<str>, Task>>,
    pub(super) failed: watch::Sender<Vec<Arc<str>>>,
    pub(super) events: broadcast::Sender<TaskEvent>,
    pub(super) reports: Events,
}

impl fmt::Debug for Shared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let tasks = self.tasks.lock();
        f.debug_map().entries(tasks.iter().map(|(name, task)| (name, task.state))).finish()
    }
}

pub(super) struct Task {
    pub(super) state: TaskState,
    pub(super) restarts: u64,
    pub(super) last_failure: Option<Failure>,
    pub(super) since: UnixMillis,
    pub(super) abort: Option<AbortHandle>,
    /// Cancelled to ask the task to stop.
    pub(super) stop: CancellationToken,
    /// Cancelled once the task has ended permanently.
    pub(super) ended: CancellationToken,
}
