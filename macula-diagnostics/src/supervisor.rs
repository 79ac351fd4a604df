//! One-for-one supervision, in which a failed task is restarted without affecting the others.
//!
//! ```text
//!             spawn
//!               │
//!               ▼      panic, unexpected end, kill
//!          ┌─ Running ───────────────────────────────┐
//!          │    ▲                                    ▼
//!     stop │    │ pause over: fresh task,   failed more than restarts_max
//!          │    │ then on_restart           times within the window?
//!          │    │                             no │        │ yes
//!          │    └───────────────── Restarting ◀──┘        ▼
//!          └──▶ Stopped ◀──── stop ────┘                Failed: stays down, the node is unhealthy
//! ```
//!
//! Each task has its own restart limit.

use std::collections::BTreeMap;
use std::fmt;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use macula_proto::erase::boxed;
use macula_proto::{Clock, Events};
use parking_lot::Mutex;
use rand::SeedableRng;
use rand::rngs::StdRng;
use tokio::sync::{broadcast, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use monitor::Monitor;
use task::{Factory, Hook, Shared, Task};

mod metrics;
mod monitor;
mod restart;
mod shutdown;
mod task;

pub use metrics::{SupervisorMetrics, TaskLabel};
pub use restart::RestartPolicy;
pub use shutdown::{Shutdown, StageReport};
pub use task::{Failure, TaskEvent, TaskEventKind, TaskState, TaskStatus};

/// Capacity of each subscriber's event queue. The oldest events are dropped on overflow.
const EVENTS_MAX: usize = 256;

/// Time to wait for an aborted task, which stops at its next await point.
const ABORT_GRACE: Duration = Duration::from_secs(1);

/// Runs tasks and restarts those that fail. Clones are cheap, and dropping the last one aborts all tasks.
///
/// ```
/// use std::sync::Arc;
/// use std::time::Duration;
/// use macula_diagnostics::supervisor::{RestartPolicy, Supervisor, SupervisorMetrics};
/// use macula_proto::SystemClock;
///
/// # tokio::runtime::Builder::new_current_thread().enable_time().build()?.block_on(async {
/// let clock = Arc::new(SystemClock::default());
/// let supervisor = Supervisor::new(RestartPolicy::default(), clock, 7, SupervisorMetrics::default());
/// supervisor.spawn("heartbeat", |stop| async move { stop.cancelled().await })?;
/// assert_eq!(supervisor.status()[0].restarts, 0);
/// assert!(supervisor.stop(Duration::from_secs(1)).await.is_empty());
/// # Ok::<(), macula_diagnostics::supervisor::SpawnError>(())
/// # }).map_err(std::io::Error::other)?;
/// # Ok::<(), std::io::Error>(())
/// ```
#[derive(Clone, Debug)]
pub struct Supervisor {
    shared: Arc<Shared>,
    /// Aborts the remaining tasks when the last clone is dropped.
    monitors: Arc<Mutex<JoinSet<()>>>,
}

/// An error from spawning a task.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SpawnError {
    /// A task with this name already exists.
    #[error("there is already a task `{0}`")]
    Taken(Arc<str>),
    /// The supervisor is stopping.
    #[error("the supervisor is stopping")]
    Stopping,
}

/// A builder for a supervised task, returned by [`Supervisor::task`].
#[must_use = "the task does not run until `spawn` is called"]
pub struct TaskBuilder<'a> {
    supervisor: &'a Supervisor,
    name: Arc<str>,
    policy: RestartPolicy,
    on_restart: Option<Hook>,
}

impl Supervisor {
    /// Creates a supervisor without tasks. `seed` initialises the jitter of the restart backoff.
    pub fn new(policy: RestartPolicy, clock: Arc<dyn Clock>, seed: u64, metrics: SupervisorMetrics) -> Self {
        let shared = Shared {
            policy,
            clock,
            metrics,
            rng: Mutex::new(StdRng::seed_from_u64(seed)),
            stop: CancellationToken::new(),
            tasks: Mutex::new(BTreeMap::new()),
            failed: watch::channel(vec![]).0,
            events: broadcast::channel(EVENTS_MAX).0,
            reports: Events::default(),
        };
        Self { shared: Arc::new(shared), monitors: Arc::default() }
    }

    /// Starts a task on the current tokio runtime.
    ///
    /// `factory` is called for every start. The task must run until its token is cancelled, and then return
    /// promptly.
    ///
    /// # Errors
    /// [`SpawnError`] if the name is taken or the supervisor is stopping.
    pub fn spawn<F, Fut>(&self, name: impl Into<Arc<str>>, factory: F) -> Result<(), SpawnError>
    where
        F: Fn(CancellationToken) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = ()> + Send + 'static,
    {
        self.task(name).spawn(factory)
    }

    /// Returns a builder for a task with its own restart policy or a restart hook.
    pub fn task(&self, name: impl Into<Arc<str>>) -> TaskBuilder<'_> {
        TaskBuilder { supervisor: self, name: name.into(), policy: self.shared.policy, on_restart: None }
    }

    /// Aborts a running task as if it had crashed. Returns whether it was running.
    pub fn kill(&self, name: &str) -> bool {
        let tasks = self.shared.tasks.lock();
        let running = tasks.get(name).filter(|task| task.state == TaskState::Running);
        let Some(abort) = running.and_then(|task| task.abort.as_ref()) else { return false };
        abort.abort();
        true
    }

    /// Returns the status of all tasks, sorted by name.
    pub fn status(&self) -> Vec<TaskStatus> {
        let tasks = self.shared.tasks.lock();
        let status = tasks.iter().map(|(name, task)| TaskStatus {
            name: name.clone(),
            state: task.state,
            restarts: task.restarts,
            last_failure: task.last_failure.clone(),
            since: task.since,
        });
        status.collect()
    }

    /// Watches the names of the tasks that exceeded their restart limit. Any such task makes the node
    /// unhealthy.
    pub fn failed(&self) -> watch::Receiver<Vec<Arc<str>>> {
        self.shared.failed.subscribe()
    }

    /// Subscribes to task events. A receiver that falls more than 256 events behind loses the oldest.
    pub fn events(&self) -> broadcast::Receiver<TaskEvent> {
        self.shared.events.subscribe()
    }

    /// Returns the source that reports task events to the node's event stream.
    pub fn reports(&self) -> &Events {
        &self.shared.reports
    }

    /// Stops one task, and aborts it at the deadline. Returns whether it stopped in time.
    pub async fn stop_task(&self, name: &str, deadline: Duration) -> bool {
        let stop = self.shared.tasks.lock().get(name).map(|task| task.stop.clone());
        if let Some(stop) = stop {
            stop.cancel();
        }
        self.join(deadline, |task| task == name).await.is_empty()
    }

    /// Stops all tasks concurrently, and returns the names of those that were aborted at the deadline. No
    /// tasks can be spawned afterwards.
    pub async fn stop(&self, deadline: Duration) -> Vec<Arc<str>> {
        // Hold the lock that `start` takes, so that every task is either stopped here or rejected there.
        {
            let _tasks = self.shared.tasks.lock();
            self.shared.stop.cancel();
        }
        self.join(deadline, |_| true).await
    }

    /// Waits for stopping tasks, aborts those that miss the deadline, and returns their names.
    async fn join(&self, deadline: Duration, which: impl Fn(&str) -> bool) -> Vec<Arc<str>> {
        let ended = |names: &[Arc<str>]| {
            let tasks = self.shared.tasks.lock();
            names.iter().filter_map(|name| tasks.get(name)).map(|task| task.ended.clone()).collect::<Vec<_>>()
        };
        let all: Vec<_> = self.shared.tasks.lock().keys().filter(|name| which(name)).cloned().collect();
        let _ = timeout(deadline, all_ended(ended(&all))).await;
        let late: Vec<_> = {
            let tasks = self.shared.tasks.lock();
            let is_late = |name: &&Arc<str>| tasks.get(*name).is_some_and(|task| !task.ended.is_cancelled());
            let late: Vec<_> = all.iter().filter(is_late).cloned().collect();
            late.iter().filter_map(|name| tasks.get(name)?.abort.as_ref()).for_each(AbortHandle::abort);
            late
        };
        for task in &late {
            tracing::warn!(%task, ?deadline, "task did not stop in time; aborted");
        }
        if timeout(ABORT_GRACE, all_ended(ended(&late))).await.is_err() {
            tracing::error!(tasks = ?late, "aborted tasks are still running, because they block their thread");
        }
        late
    }

    fn start(
        &self,
        name: Arc<str>,
        policy: RestartPolicy,
        hook: Option<Hook>,
        factory: Factory,
    ) -> Result<(), SpawnError> {
        let shared = &self.shared;
        let mut tasks = shared.tasks.lock();
        if shared.stop.is_cancelled() {
            return Err(SpawnError::Stopping);
        }
        if tasks.contains_key(&name) {
            return Err(SpawnError::Taken(name));
        }
        let task = Task {
            state: TaskState::Running,
            restarts: 0,
            last_failure: None,
            since: shared.clock.unix(),
            abort: None,
            stop: shared.stop.child_token(),
            ended: CancellationToken::new(),
        };
        let stop = task.stop.clone();
        let ended = task.ended.clone();
        tasks.insert(name.clone(), task);
        drop(tasks);
        shared.metrics.running.inc();
        shared.metrics.init_counters(&name);
        let monitor = Monitor { shared: shared.clone(), name, policy, factory, hook, stop, ended };
        let mut monitors = self.monitors.lock();
        while monitors.try_join_next().is_some() {}
        monitors.spawn(boxed(monitor.run()));
        Ok(())
    }
}

async fn all_ended(ended: Vec<CancellationToken>) {
    for task in ended {
        task.cancelled().await;
    }
}

impl TaskBuilder<'_> {
    /// Overrides the supervisor's restart policy for this task.
    pub fn policy(mut self, policy: RestartPolicy) -> Self {
        self.policy = policy;
        self
    }

    /// Sets a hook that runs alongside the task after each restart, for example to repeat earlier requests.
    ///
    /// A panic in the hook counts as a failure of the task. If the task fails first, the hook is aborted.
    pub fn on_restart<F, Fut>(mut self, hook: F) -> Self
    where
        F: Fn() -> Fut + Send + Sync + 'static,
        Fut: Future<Output = ()> + Send + 'static,
    {
        self.on_restart = Some(Arc::new(move || Box::pin(hook())));
        self
    }

    /// Starts the task, like [`Supervisor::spawn`].
    ///
    /// # Errors
    /// [`SpawnError`] if the name is taken or the supervisor is stopping.
    pub fn spawn<F, Fut>(self, factory: F) -> Result<(), SpawnError>
    where
        F: Fn(CancellationToken) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = ()> + Send + 'static,
    {
        let factory: Factory = Arc::new(move |stop| Box::pin(factory(stop)));
        self.supervisor.start(self.name, self.policy, self.on_restart, factory)
    }
}

impl fmt::Debug for TaskBuilder<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TaskBuilder")
            .field("name", &self.name)
            .field("policy", &self.policy)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
#[path = "supervisor/supervisor_test.rs"]
mod tests;
