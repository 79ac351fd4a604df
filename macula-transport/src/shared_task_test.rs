use std::future::{pending, poll_fn};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::{self, ThreadId};
use std::time::Duration;

use tokio::runtime::Builder;
use tokio::sync::{Notify, mpsc, oneshot};

use super::*;

/// A runtime on its own thread, which stops when this is dropped.
struct NodeThread {
    runtime: Handle,
    thread: ThreadId,
    _stop: oneshot::Sender<()>,
}

impl NodeThread {
    fn new() -> Self {
        let runtime = Builder::new_current_thread().enable_time().build().unwrap();
        let (_stop, stopped) = oneshot::channel();
        let handle = runtime.handle().clone();
        let thread = thread::spawn(move || runtime.block_on(async { stopped.await.unwrap_or(()) }));
        Self { runtime: handle, thread: thread.thread().id(), _stop }
    }

    /// Spawns a task that reports its current thread on each notification, and exits once it has run on the
    /// thread `until`.
    fn reporter(&self, until: ThreadId) -> (Arc<Notify>, mpsc::Receiver<ThreadId>, JoinHandle<()>) {
        let asked = Arc::new(Notify::new());
        let (report, reports) = mpsc::channel(1);
        let asks = asked.clone();
        let task = spawn_shared(&self.runtime, async move {
            loop {
                asks.notified().await;
                report.send(thread::current().id()).await.unwrap();
                if thread::current().id() == until {
                    return;
                }
            }
        });
        (asked, reports, task)
    }
}

#[tokio::test]
async fn waking_thread_can_complete_task() {
    let node = NodeThread::new();
    let here = thread::current().id();
    let (asked, mut reports, task) = node.reporter(here);
    asked.notify_one();
    assert_eq!(reports.recv().await, Some(node.thread));
    // The task may still be running on its own runtime at first.
    loop {
        run_here(|| asked.notify_one());
        if reports.recv().await == Some(here) {
            break;
        }
    }
    task.await.unwrap();
}

#[tokio::test]
async fn self_waking_task_returns_to_runtime() {
    let node = NodeThread::new();
    let here = thread::current().id();
    let runs = Arc::new(AtomicUsize::new(0));
    let asked = Arc::new(Notify::new());
    let count = runs.clone();
    let asks = asked.clone();
    let task = spawn_shared(&node.runtime, async move {
        asks.notified().await;
        poll_fn(|cx| {
            if thread::current().id() == here {
                count.fetch_add(1, Ordering::Relaxed);
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            Poll::Ready(())
        })
        .await;
    });
    run_here(|| asked.notify_one());
    task.await.unwrap();
    assert!(runs.load(Ordering::Relaxed) <= RUNS_MAX);
}

#[tokio::test]
async fn exhausted_coop_budget_defers_to_runtime() {
    const TIMES: usize = 20;
    let node = NodeThread::new();
    let asked = Arc::new(Notify::new());
    let (give, mut given) = mpsc::channel(1);
    let (report, reports) = std::sync::mpsc::sync_channel(1);
    let asks = asked.clone();
    spawn_shared(&node.runtime, async move {
        for _ in 0..TIMES {
            asks.notified().await;
            given.recv().await.unwrap();
            report.send(()).unwrap();
        }
    });
    let (fill, mut filled) = mpsc::channel(TIMES * 1_000);
    (0..TIMES * 1_000).for_each(|_| fill.try_send(()).unwrap());
    for _ in 0..TIMES {
        give.send(()).await.unwrap();
        poll_fn(|cx| {
            while filled.poll_recv(cx).is_ready() {}
            run_here(|| asked.notify_one());
            // Block this thread, so that only the node's thread can make progress.
            reports.recv_timeout(Duration::from_secs(10)).unwrap();
            Poll::Ready(())
        })
        .await;
    }
}

#[tokio::test]
async fn abort_drops_task_state() {
    let node = NodeThread::new();
    let (held, is_dropped) = oneshot::channel::<()>();
    let task = spawn_shared(&node.runtime, async move {
        let _held = held;
        pending::<()>().await;
    });
    task.abort();
    assert!(is_dropped.await.is_err());
}
