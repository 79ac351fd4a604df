//! Detection of blocked async runtimes, by measuring how long an empty task waits to be run.

use std::time::{Duration, Instant};

use macula_proto::erase::boxed;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::timeout;

/// Delay after which a runtime is considered blocked or overloaded.
pub(crate) const SLOW_AFTER: Duration = Duration::from_secs(2);

/// Delay after which a runtime is not expected to recover.
pub(crate) const STUCK_AFTER: Duration = Duration::from_secs(10);

/// Timeout of a probe. Slightly longer than [`SLOW_AFTER`], so that a probe that times out counts as slow.
const PROBE_TIMEOUT: Duration = SLOW_AFTER.saturating_add(Duration::from_millis(50));

/// Probes for the runtimes that a node depends on.
#[derive(Debug)]
pub struct RuntimeProbes {
    /// Probe for the node's own runtime.
    pub node: RuntimeProbe,
    /// Probe for the runtime of the procedure handlers, if that is a different one.
    pub handlers: Option<RuntimeProbe>,
}

impl RuntimeProbes {
    /// Creates probes for the given runtimes, without spawning anything yet.
    pub fn of(node: Handle, handlers: Option<Handle>) -> Self {
        Self { node: RuntimeProbe::new(node), handlers: handlers.map(RuntimeProbe::new) }
    }

    /// Waits until every runtime has run a probe task, or for about 2 s if one is blocked.
    pub async fn refresh(&self) {
        let handlers = async {
            if let Some(probe) = &self.handlers {
                probe.run().await;
            }
        };
        let _ = timeout(PROBE_TIMEOUT, async { tokio::join!(self.node.run(), handlers) }).await;
    }
}

/// Measures the scheduling delay of one runtime. At most one probe task is pending at a time.
#[derive(Debug)]
pub struct RuntimeProbe {
    runtime: Handle,
    /// Spawn time of the pending probe task, if any.
    pending_since: watch::Sender<Option<Instant>>,
}

impl RuntimeProbe {
    fn new(runtime: Handle) -> Self {
        Self { runtime, pending_since: watch::Sender::new(None) }
    }

    /// Returns how long the pending probe task has been waiting. If there is no such task, spawns one and
    /// returns zero.
    pub fn delay(&self) -> Duration {
        let mut delay = Duration::ZERO;
        let was_idle = self.pending_since.send_if_modified(|pending_since| match pending_since {
            Some(since) => {
                delay = since.elapsed();
                false
            }
            None => {
                *pending_since = Some(Instant::now());
                true
            }
        });
        if was_idle {
            let guard = PendingGuard(self.pending_since.clone());
            self.runtime.spawn(boxed(async move { drop(guard) }));
        }
        delay
    }

    async fn run(&self) {
        self.delay();
        // This cannot fail, because `self` owns the sender.
        let _ = self.pending_since.subscribe().wait_for(Option::is_none).await;
    }
}

/// Completes the probe when dropped, which also happens if the runtime shuts down without running the task.
struct PendingGuard(watch::Sender<Option<Instant>>);

impl Drop for PendingGuard {
    fn drop(&mut self) {
        self.0.send_replace(None);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn blocked_runtime_is_slow_until_it_resumes() {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).build().unwrap();
        let probes = RuntimeProbes::of(runtime.handle().clone(), None);
        let observer = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let measure = || {
            observer.block_on(probes.refresh());
            probes.node.pending_since.borrow().map_or(Duration::ZERO, |since| since.elapsed())
        };
        assert_eq!(measure(), Duration::ZERO);
        let (resume, blocked) = mpsc::sync_channel::<()>(1);
        runtime.spawn(async move { blocked.recv() });
        assert!(measure() >= SLOW_AFTER);
        resume.send(()).unwrap();
        assert!(measure() < SLOW_AFTER, "the runtime should have resumed");
        runtime.shutdown_background();
        observer.block_on(probes.refresh());
        assert_eq!(measure(), Duration::ZERO, "a runtime that has shut down should not count as blocked");
    }
}
