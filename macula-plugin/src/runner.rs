//! Runs one plugin on a thread of its own.
//!
//! ```text
//!   source ─► throttle ─┐                      ┌─► outlet ── publishes the outputs
//!   procedures ─ calls ─┼─► worker ─► executor ┤
//!   timer ────── ticks ─┘     │         ▲      └─► checkpoint ─► journal: state and progress
//!                        leadership   validator ◄── gateway
//! ```
//!
//! The reconciler sends a [`Plan`], and the runner starts the first version of it that works. After a failure of the
//! disk or the mesh it starts again from the journal, as it does after a crash.

mod checkpoint;
mod executor;
mod journal;
mod leadership;
mod outlet;
mod procedures;
mod progress;
mod source;
mod throttle;
mod validator;
mod worker;

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use std::{io, thread};

use macula::Node;
use macula::authorization::{Principal, Right};
use macula::plugin::{OBJECT_PREFIX, PluginSpec};
use macula::pubsub::spelling::readable;
use macula_proto::Backoff;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::LocalSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};

use self::worker::Worker;
use crate::monitor::Monitor;
use crate::sandbox::{Environment, Fault, Limits};
use crate::storage::{Storage, Version};

pub(crate) use self::validator::Validator;

/// Delays before a failed plugin starts again.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

/// Time that a stopping plugin gets to finish its queued messages, and again to save its state.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// The versions that may run, in order of preference.
pub(crate) type Plan = Vec<Launch>;

/// Everything that determines an instance. A change of any part replaces it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Launch {
    version: Version,
    limits: Limits,
    environment: Environment,
}

/// The reconciler's handle to a plugin's thread. Dropping it stops the plugin.
pub(crate) struct Runner {
    plan: watch::Sender<Plan>,
    attempted: CancellationToken,
    finished: CancellationToken,
    stop: DropGuard,
}

/// The parts of a runner that are the same for all versions.
struct Plugin {
    node: Node,
    storage: Storage,
    monitor: Arc<Monitor>,
    incarnation: u32,
    principal: Principal,
    /// The application's runtime, for tasks that must not wait for the guest.
    runtime: Handle,
}

/// An error that keeps a version from starting, or ends it.
#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error(transparent)]
    Guest(#[from] Fault),
    #[error(transparent)]
    Mesh(#[from] macula::Error),
    #[error("disk error: {0}")]
    Disk(io::Error),
    #[error("{0}")]
    Refused(String),
}

macula_proto::from_causes!(Failure: Disk(io::Error));

pub(crate) fn plan(node: &Node, versions: Vec<Version>) -> Plan {
    let limits = Limits::from(&*node.operator().config());
    let launch =
        |version: Version| Launch { environment: environment(node, &version.release.spec), limits, version };
    versions.into_iter().map(launch).collect()
}

pub(crate) fn environment(node: &Node, spec: &PluginSpec) -> Environment {
    Environment {
        settings: spec.settings.clone(),
        node_name: node.name(),
        tags: (*node.operator().tags()).clone(),
    }
}

/// Returns whether one version can replace another while keeping its subscription and journal.
pub(crate) const fn can_swap(old: &PluginSpec, new: &PluginSpec) -> bool {
    old.durable == new.durable && old.local == new.local && old.single == new.single
}

/// Returns the name of a plugin's durable subscription.
pub(crate) fn subscription_name(plugin: &str) -> String {
    format!("_plugin.{plugin}")
}

/// Returns the name of the election and the log of a plugin that runs on one node at a time.
pub(crate) fn group_object_name(plugin: &str, incarnation: u32) -> String {
    format!("{OBJECT_PREFIX}{plugin}.{incarnation:08x}")
}

impl Runner {
    pub(crate) fn spawn(
        node: Node,
        storage: Storage,
        monitor: Arc<Monitor>,
        incarnation: u32,
        plan: Plan,
    ) -> io::Result<Self> {
        let (sender, plan) = watch::channel(plan);
        let stop = CancellationToken::new();
        let runner = Self {
            plan: sender,
            attempted: CancellationToken::new(),
            finished: CancellationToken::new(),
            stop: stop.clone().drop_guard(),
        };
        let attempted = runner.attempted.clone().drop_guard();
        let finished = runner.finished.clone().drop_guard();
        let thread = thread::Builder::new().name(format!("plugin-{}", monitor.name));
        let principal = macula::plugin::principal(&monitor.name);
        let plugin = Plugin { node, storage, monitor, incarnation, principal, runtime: Handle::current() };
        thread.spawn(move || {
            let _finished = finished;
            crate::sys::lower_thread_priority();
            let runtime = match macula::tasks::thread_runtime() {
                Ok(runtime) => runtime,
                Err(error) => {
                    return plugin.monitor.set_failure(Some(format!("cannot start a runtime: {error}")));
                }
            };
            let supervisor = Supervisor {
                plugin: Rc::new(plugin),
                plan,
                worker: None,
                retry_at: None,
                retry_delay: BACKOFF.min,
            };
            LocalSet::new().block_on(&runtime, supervisor.run(attempted, stop));
        })?;
        Ok(runner)
    }

    pub(crate) fn update(&self, plan: Plan) {
        if *self.plan.borrow() != plan {
            self.plan.send_replace(plan);
        }
    }

    /// Waits until the first plan has been tried.
    pub(crate) fn first_attempt(&self) -> impl Future<Output = ()> + Send + use<> {
        self.attempted.clone().cancelled_owned()
    }

    pub(crate) fn is_finished(&self) -> bool {
        self.finished.is_cancelled()
    }

    pub(crate) async fn stop(self) {
        drop(self.stop);
        self.finished.cancelled().await;
    }
}

impl Plugin {
    /// Returns whether the plugin's user has a right.
    fn allows(&self, right: Right, names: &str) -> bool {
        let operator = self.node.operator();
        // Generation 0 means that there has never been a policy.
        operator.policy_generation() == 0
            || operator.allows(&self.principal, &self.node.realm(), right, names)
    }

    /// Checks a right of the plugin's user.
    fn check(&self, right: Right, names: &str) -> Result<(), Failure> {
        if self.allows(right, names) { Ok(()) } else { Err(self.refusal(right, names)) }
    }

    /// Checks the rights without which the plugin cannot run. Each message's topic is checked when it is read.
    fn check_rights(&self, spec: &PluginSpec) -> Result<(), Failure> {
        let operator = self.node.operator();
        let missing = spec.missing_right(|right, names| {
            self.allows(right, names)
                || !operator.allowed_parts(&self.principal, &self.node.realm(), right, names).is_empty()
        });
        missing.map_or(Ok(()), |(right, names)| Err(self.refusal(right, &names)))
    }

    fn refusal(&self, right: Right, names: &str) -> Failure {
        Failure::Refused(format!(
            "the policy lacks `{} = [\"{}\"]` in `[user.\"plugin:{}\"]`, or denies it",
            right.key(),
            readable(names),
            self.monitor.name
        ))
    }
}

/// Starts, replaces and restarts the worker.
struct Supervisor {
    plugin: Rc<Plugin>,
    plan: watch::Receiver<Plan>,
    worker: Option<Worker>,
    retry_at: Option<Instant>,
    retry_delay: Duration,
}

impl Supervisor {
    async fn run(mut self, attempted: DropGuard, stop: CancellationToken) {
        let work = async {
            self.follow_plan().await;
            drop(attempted);
            while !stop.is_cancelled() {
                self.step(&stop).await;
            }
            if let Some(worker) = &mut self.worker {
                worker.drain().await;
            }
        };
        // Interrupting a step is safe, because a crash is.
        tokio::select! {
            () = work => {}
            () = async { stop.cancelled().await; sleep(STOP_TIMEOUT).await } => {}
        }
        self.close_worker().await;
    }

    async fn step(&mut self, stop: &CancellationToken) {
        let event = tokio::select! {
            () = stop.cancelled() => return,
            Ok(()) = self.plan.changed() => {
                self.retry_delay = BACKOFF.min;
                return self.follow_plan().await;
            }
            () = sleep_until_some(self.retry_at) => return self.follow_plan().await,
            event = or_pending(self.worker.as_mut().map(Worker::next_event)) => event,
        };
        let Some(worker) = &mut self.worker else { return };
        if let Err(failure) = worker.handle(event).await {
            if worker.uptime() > BACKOFF.max {
                self.retry_delay = BACKOFF.min;
            }
            self.fail(failure.to_string());
            self.close_worker().await;
        }
    }

    /// Switches to the first version of the plan that starts. The running version is left only for one that has.
    async fn follow_plan(&mut self) {
        let plan = self.plan.borrow_and_update().clone();
        let mut failure = None;
        for launch in &plan {
            match self.start(launch).await {
                Ok(()) => break,
                Err(error) => {
                    failure
                        .get_or_insert(format!("version {} failed to start: {error}", launch.version.number));
                }
            }
        }
        let is_planned =
            |worker: &Worker| plan.iter().any(|launch| launch.version == worker.launch().version);
        if !self.worker.as_ref().is_none_or(is_planned) {
            self.close_worker().await;
        }
        match failure {
            Some(failure) => self.fail(failure),
            None => {
                self.retry_at = None;
                self.plugin.monitor.set_failure(None);
            }
        }
    }

    async fn start(&mut self, launch: &Launch) -> Result<(), Failure> {
        match &mut self.worker {
            Some(worker) if worker.launch() == launch => return Ok(()),
            Some(worker) => worker.swap(launch.clone()).await?,
            None => self.worker = Some(Worker::start(self.plugin.clone(), launch.clone()).await?),
        }
        self.plugin.monitor.set_running(Some(launch.version.clone()));
        Ok(())
    }

    fn fail(&mut self, failure: String) {
        self.plugin.monitor.set_failure(Some(failure));
        self.retry_at = Some(Instant::now() + self.retry_delay);
        self.retry_delay = BACKOFF.after(self.retry_delay);
    }

    async fn close_worker(&mut self) {
        if let Some(worker) = self.worker.take() {
            let _ = timeout(STOP_TIMEOUT, worker.close()).await;
            self.plugin.monitor.set_running(None);
        }
    }
}

/// Awaits `future`, or never completes if there is none.
async fn or_pending<F: Future>(future: Option<F>) -> F::Output {
    match future {
        Some(future) => future.await,
        None => std::future::pending().await,
    }
}

async fn sleep_until_some(deadline: Option<Instant>) {
    or_pending(deadline.map(sleep_until)).await;
}
