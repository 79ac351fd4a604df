//! Tasks that can be polled inline by the thread that wakes them.
//!
//! A node runs on its own thread, so a frame queued by the application would normally wait for that thread to
//! wake up. Inside [`run_here`], the application's thread polls the woken tasks itself: the lane writer, and
//! then the connection driver that sends the packets. The node's thread stays asleep.
//!
//! ```text
//!   program:  run_here(queue a frame) ── wakes ──► writer ── wakes ──► connection ──► socket
//!   node:     polls both tasks for all other wake-ups: timers, packets, further frames
//! ```

use std::cell::RefCell;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio::task::coop::has_budget_remaining;

/// Maximum number of tasks that one call to [`run_here`] polls. The rest are left to the node's thread.
const RUNS_MAX: usize = 8;

thread_local! {
    /// The tasks woken during the current call to [`run_here`], or `None` outside of one.
    static WOKEN: RefCell<Option<Vec<Arc<SharedTask>>>> = const { RefCell::new(None) };
}

type Work = Pin<Box<dyn Future<Output = ()> + Send>>;

struct SharedTask {
    /// The future, or `None` once it has completed.
    work: Mutex<Option<Work>>,
    /// Wakes the runtime task that also polls the future.
    runtime_waker: Mutex<Option<Waker>>,
    runtime: Handle,
}

/// Spawns a task that [`run_here`] may also poll inline.
///
/// The task must not block or yield in a loop, because it may be occupying an application thread.
pub fn spawn_shared(runtime: &Handle, work: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
    let task = SharedTask {
        work: Mutex::new(Some(Box::pin(work))),
        runtime_waker: Mutex::default(),
        runtime: runtime.clone(),
    };
    runtime.spawn(RuntimeTask(Arc::new(task)))
}

/// Calls `wakes`, and then uses the current thread to poll the shared tasks that it woke.
pub fn run_here<R>(wakes: impl FnOnce() -> R) -> R {
    let Some(_collector) = WakeCollector::begin() else { return wakes() };
    let result = wakes();
    for _ in 0..RUNS_MAX {
        let Some(task) = WOKEN.with_borrow_mut(|woken| woken.as_mut()?.pop()) else { break };
        task.run_inline();
    }
    result
}

/// A guard that collects the shared tasks woken by this thread.
struct WakeCollector;

impl WakeCollector {
    /// Starts collecting, or returns `None` if this thread is already doing so.
    fn begin() -> Option<Self> {
        WOKEN.with_borrow_mut(|woken| woken.is_none().then(|| *woken = Some(Vec::new()))).map(|()| Self)
    }
}

impl Drop for WakeCollector {
    fn drop(&mut self) {
        let left = WOKEN.with_borrow_mut(Option::take);
        left.into_iter().flatten().for_each(|task| task.wake_on_runtime());
    }
}

impl Wake for SharedTask {
    fn wake(self: Arc<Self>) {
        let gather = |woken: &RefCell<Option<Vec<Arc<Self>>>>| {
            woken.borrow_mut().as_mut().map(|woken| woken.push(self.clone()))
        };
        // The thread-local is unavailable while the thread exits.
        if WOKEN.try_with(gather).ok().flatten().is_none() {
            self.wake_on_runtime();
        }
    }
}

impl SharedTask {
    fn wake_on_runtime(&self) {
        if let Some(waker) = &*self.runtime_waker.lock() {
            waker.wake_by_ref();
        }
    }

    fn run_inline(self: &Arc<Self>) {
        // Timers and sockets must register with the node's runtime, whichever thread polls.
        let _node = self.runtime.enter();
        let done = self.work.try_lock().map(|mut work| self.poll(&mut work));
        // Wake the runtime's task in three cases:
        // - Another thread holds the lock and may miss this wake-up.
        // - The future has completed, so the runtime's task must finish too.
        // - The cooperative budget is exhausted, so tokio would defer the wake-up until the caller yields.
        if done.is_none_or(|done| done.is_ready()) || !has_budget_remaining() {
            self.wake_on_runtime();
        }
    }

    fn poll(self: &Arc<Self>, work: &mut Option<Work>) -> Poll<()> {
        let Some(running) = work else { return Poll::Ready(()) };
        let polled = running.as_mut().poll(&mut Context::from_waker(&Waker::from(self.clone())));
        if polled.is_ready() {
            *work = None;
        }
        polled
    }
}

/// The future that polls a shared task on its runtime.
struct RuntimeTask(Arc<SharedTask>);

impl Future for RuntimeTask {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        {
            let mut waker = self.0.runtime_waker.lock();
            match &mut *waker {
                Some(waker) => waker.clone_from(cx.waker()),
                none => *none = Some(cx.waker().clone()),
            }
        }
        self.0.poll(&mut self.0.work.lock())
    }
}

impl Drop for RuntimeTask {
    fn drop(&mut self) {
        // The future and its wakers refer to each other, so drop the future explicitly to break the cycle.
        let work = self.0.work.lock().take();
        drop(work);
    }
}

#[cfg(test)]
#[path = "shared_task_test.rs"]
mod tests;
