use std::future::{pending, poll_fn};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::{self, ThreadId};
use std::time::Duration;

use tokio::runtime::Builder;
use tokio::sync::{Notify, mpsc, oneshot};

use super::*;

/// A runtime on a thread of its own, for as long as this lives.
struct Home {
    runtime: Handle,
    thread: ThreadId,
    _stop: oneshot::Sender<()>,
}

impl Home {
    fn new() -> Self {
        let runtime = Builder::new_current_thread().enable_time().build().unwrap();
        let (_stop, stopped) = oneshot::channel();
        let handle = runtime.handle().clone();
        let thread = thread::spawn(move || runtime.block_on(async { stopped.await.unwrap_or(()) }));
        Self { runtime: handle, thread: thread.thread().id(), _stop }
    }

    /// A task that says where it runs each time it is asked, until it has run `until`.
    fn teller(&self, until: ThreadId) -> (Arc<Notify>, mpsc::Receiver<ThreadId>, JoinHandle<()>) {
        let asked = Arc::new(Notify::new());
        let (tell, told) = mpsc::channel(1);
        let asks = asked.clone();
        let task = spawn_shared(&self.runtime, async move {
            loop {
                asks.notified().await;
                tell.send(thread::current().id()).await.unwrap();
                if thread::current().id() == until {
                    return;
                }
            }
        });
        (asked, told, task)
    }
}

#[tokio::test]
async fn whoever_wakes_a_task_can_run_it_to_its_end() {
    let home = Home::new();
    let here = thread::current().id();
    let (asked, mut told, task) = home.teller(here);
    asked.notify_one();
    assert_eq!(told.recv().await, Some(home.thread));
    // At first it may still be running there.
    loop {
        run_here(|| asked.notify_one());
        if told.recv().await == Some(here) {
            break;
        }
    }
    task.await.unwrap();
}

#[tokio::test]
async fn a_task_that_always_goes_on_does_so_at_home() {
    let home = Home::new();
    let here = thread::current().id();
    let runs = Arc::new(AtomicUsize::new(0));
    let asked = Arc::new(Notify::new());
    let count = runs.clone();
    let asks = asked.clone();
    let task = spawn_shared(&home.runtime, async move {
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
async fn a_thread_whose_task_should_pause_leaves_the_work_to_the_nodes_own() {
    const TIMES: usize = 20;
    let home = Home::new();
    let asked = Arc::new(Notify::new());
    let (give, mut given) = mpsc::channel(1);
    let (tell, told) = std::sync::mpsc::sync_channel(1);
    let asks = asked.clone();
    spawn_shared(&home.runtime, async move {
        for _ in 0..TIMES {
            asks.notified().await;
            given.recv().await.unwrap();
            tell.send(()).unwrap();
        }
    });
    let (fill, mut filled) = mpsc::channel(TIMES * 1_000);
    (0..TIMES * 1_000).for_each(|_| fill.try_send(()).unwrap());
    for _ in 0..TIMES {
        give.send(()).await.unwrap();
        poll_fn(|cx| {
            while filled.poll_recv(cx).is_ready() {}
            run_here(|| asked.notify_one());
            // Until then, nothing else happens on this thread.
            told.recv_timeout(Duration::from_secs(10)).unwrap();
            Poll::Ready(())
        })
        .await;
    }
}

#[tokio::test]
async fn what_a_task_holds_goes_with_it() {
    let home = Home::new();
    let (held, is_dropped) = oneshot::channel::<()>();
    let task = spawn_shared(&home.runtime, async move {
        let _held = held;
        pending::<()>().await;
    });
    task.abort();
    assert!(is_dropped.await.is_err());
}
