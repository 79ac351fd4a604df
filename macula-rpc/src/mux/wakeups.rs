//! Batched wake-ups of callers whose answers have arrived.
//!
//! Most callers wait on the application's runtime and not on the node's thread. Waking a task on another
//! thread takes a system call, and that thread parks again after each wake-up, which costs more than the rest
//! of a small call. Callers whose answers arrive together are therefore woken by a single task on their own
//! runtime.

use std::future::poll_fn;
use std::ptr;
use std::task::{Poll, RawWakerVTable, Waker};

use tokio::runtime::{Handle, Id};

/// The waker of a waiting caller.
pub(super) struct CallerWaker {
    waker: Waker,
    /// The runtime that the caller was polled on.
    runtime: Option<Handle>,
}

impl CallerWaker {
    /// Captures `waker` and the current runtime.
    pub(super) fn new(waker: &Waker) -> Self {
        Self { waker: waker.clone(), runtime: Handle::try_current().ok() }
    }

    pub(super) fn wake(self) {
        self.waker.wake();
    }
}

/// A batch of callers to wake.
pub(super) struct Wakeups {
    here: Id,
    /// The vtable of Tokio's task wakers. Any other waker may belong to a thread that blocks its runtime
    /// while waiting, and must be woken directly.
    of_tasks: &'static RawWakerVTable,
    /// Wakers of tasks on the runtime `tasks_on`.
    tasks: Vec<Waker>,
    tasks_on: Option<Handle>,
    others: Vec<Waker>,
}

impl Wakeups {
    /// Must be awaited in a task.
    pub(super) async fn new() -> Self {
        let of_tasks = poll_fn(|cx| Poll::Ready(cx.waker().vtable())).await;
        let here = Handle::current().id();
        Self { here, of_tasks, tasks: Vec::new(), tasks_on: None, others: Vec::new() }
    }

    pub(super) fn add(&mut self, CallerWaker { waker, runtime }: CallerWaker) {
        let is_task = ptr::eq(waker.vtable(), self.of_tasks);
        let elsewhere = runtime.filter(|runtime| is_task && runtime.id() != self.here);
        if let Some(runtime) = elsewhere
            && self.tasks_on.get_or_insert_with(|| runtime.clone()).id() == runtime.id()
        {
            self.tasks.push(waker);
        } else {
            self.others.push(waker);
        }
    }

    /// Wakes all callers in the batch.
    pub(super) fn send(&mut self) {
        self.others.drain(..).for_each(Waker::wake);
        if let Some(runtime) = self.tasks_on.take()
            && self.tasks.len() > 1
        {
            let tasks = std::mem::take(&mut self.tasks);
            runtime.spawn(async move { tasks.into_iter().for_each(Waker::wake) });
        }
        self.tasks.drain(..).for_each(Waker::wake);
    }
}

#[cfg(test)]
#[path = "wakeups_test.rs"]
mod tests;
