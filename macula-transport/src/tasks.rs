//! Tasks that all have one type for tokio, which shortens builds.
//!
//! tokio instantiates its task code for each type of closure and of output. These wrappers box both, at the cost of two
//! small allocations per task. Code that spawns for every message or call uses tokio directly.

use std::any::Any;
use std::future::poll_fn;
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use macula_proto::erase::BoxFuture;
use tokio::task::{AbortHandle, JoinError, JoinHandle, JoinSet};

use crate::thread_upkeep::after_blocking_work;
#[doc(hidden)]
pub use crate::thread_upkeep::{set_thread_upkeep, thread_runtime};

type AnyOutput = Box<dyn Any + Send>;

/// Like [`tokio::task::spawn_blocking`].
pub fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Task<T> {
    fn spawn(work: Box<dyn FnOnce() -> AnyOutput + Send>) -> JoinHandle<AnyOutput> {
        tokio::task::spawn_blocking(|| {
            let output = work();
            after_blocking_work();
            output
        })
    }
    Task { handle: spawn(Box::new(|| Box::new(work()))), output: PhantomData }
}

/// Like [`JoinHandle`]. The task continues when this is dropped.
#[derive(Debug)]
pub struct Task<T> {
    handle: JoinHandle<AnyOutput>,
    output: PhantomData<fn() -> T>,
}

impl<T: 'static> Future for Task<T> {
    type Output = Result<T, JoinError>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        Poll::Ready(restore_output(ready!(Pin::new(&mut self.get_mut().handle).poll(cx))))
    }
}

/// Like [`JoinSet`]. The tasks are aborted when this is dropped.
#[derive(Debug)]
pub struct TaskSet<T> {
    tasks: JoinSet<AnyOutput>,
    output: PhantomData<fn() -> T>,
}

impl<T> Default for TaskSet<T> {
    fn default() -> Self {
        Self { tasks: JoinSet::new(), output: PhantomData }
    }
}

impl<T: Send + 'static> TaskSet<T> {
    /// Returns the number of tasks that have not been joined.
    pub fn len(&self) -> usize {
        self.tasks.len()
    }

    /// Returns whether all tasks have been joined.
    pub fn is_empty(&self) -> bool {
        self.tasks.is_empty()
    }

    /// Starts a task on the current runtime.
    pub fn spawn(&mut self, future: BoxFuture<'static, T>) -> AbortHandle {
        self.tasks.spawn(erase_output(future))
    }

    /// Waits for the next task to end, or returns `None` if the set is empty. Cancel safe.
    pub async fn join_next(&mut self) -> Option<Result<T, JoinError>> {
        Some(restore_output(self.tasks.join_next().await?))
    }

    /// Returns the outputs of all tasks in the order in which they end.
    ///
    /// # Panics
    /// Panics if a task has panicked or was aborted.
    pub async fn join_all(self) -> Vec<T> {
        let mut outputs = Vec::with_capacity(self.len());
        for output in self.tasks.join_all().await {
            outputs.push(downcast(output));
        }
        outputs
    }

    /// Removes all tasks from the set, and lets them continue.
    pub fn detach_all(&mut self) {
        self.tasks.detach_all();
    }

    /// Aborts all tasks, and waits until they have ended.
    pub async fn shutdown(&mut self) {
        self.tasks.shutdown().await;
    }
}

fn erase_output<T: Send + 'static>(mut future: BoxFuture<'static, T>) -> BoxFuture<'static, AnyOutput> {
    Box::pin(poll_fn(move |cx| Poll::<AnyOutput>::Ready(Box::new(ready!(future.as_mut().poll(cx))))))
}

fn restore_output<T: 'static>(joined: Result<AnyOutput, JoinError>) -> Result<T, JoinError> {
    Ok(downcast(joined?))
}

fn downcast<T: 'static>(output: AnyOutput) -> T {
    let Ok(output) = output.downcast() else { unreachable!("the task was spawned with this type of output") };
    *output
}

#[cfg(test)]
#[path = "tasks_test.rs"]
mod tests;
