//! [`Answer`], the future that a node's methods return.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use macula_transport::runtime::enter_if_none;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::task::coop::consume_budget;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::{BoxFuture, Error};

/// A future that resolves to `Result<T, Error>`, returned by most methods of [`Node`](crate::Node).
///
/// The operation starts when the future is first polled, and is cancelled when it is dropped. Any executor can poll it.
///
/// # Cancel safety
/// A cancelled operation may or may not have taken effect, and calling the method again starts from the beginning. In a
/// `select!` loop, create the `Answer` outside the loop and poll `&mut answer`, which is cancel safe.
///
/// ```no_run
/// # async fn example(node: macula::Node) -> Result<(), macula::Error> {
/// let asked: macula::Answer<macula::Subscription> = node.subscribe("home.*");
/// let mut rooms = asked.await?;
/// # Ok(())
/// # }
/// ```
// The body of an `async fn` is compiled in every crate that awaits it, which here would add minutes to an
// application's build. Boxing the future compiles it once, in this crate, and keeps the application's future
// types within the compiler's recursion limit.
#[must_use = "the operation does not start until it is awaited"]
pub struct Answer<T>(BoxFuture<'static, Result<T, Error>>);

impl<T> Answer<T> {
    /// Wraps a future that runs on the caller's task.
    pub(crate) fn new(work: impl Future<Output = Result<T, Error>> + Send + 'static) -> Self {
        Self(Box::pin(work))
    }
}

impl<T: Send + 'static> Answer<T> {
    /// Wraps a future that runs on a node's `runtime`, and holds `node` until it completes.
    /// It fails if the node is `closed` first, even if its runtime keeps running.
    pub(crate) fn on_runtime(
        runtime: Handle,
        closed: CancellationToken,
        node: Box<dyn Send>,
        work: BoxFuture<'static, Result<T, Error>>,
    ) -> Self {
        Self::new(async move {
            let _node = node;
            // Returning the result through a slot gives all tasks one type, so `spawn` is instantiated once.
            let answer = Arc::new(Mutex::new(None));
            let slot = answer.clone();
            let task: BoxFuture<'static, ()> = Box::pin(async move { *slot.lock() = Some(work.await) });
            let running = async { AbortOnDropHandle::new(runtime.spawn(task)).await };
            match closed.run_until_cancelled(running).await {
                Some(Ok(())) => answer.lock().take().expect("the task stores its result before it ends"),
                Some(Err(error)) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
                Some(Err(_)) | None => {
                    // A loop that retries must still yield, or it would block its runtime.
                    consume_budget().await;
                    Err(Error::Closed)
                }
            }
        })
    }
}

impl<T> Future for Answer<T> {
    type Output = Result<T, Error>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let _runtime = enter_if_none();
        self.0.as_mut().poll(cx)
    }
}

impl<T> fmt::Debug for Answer<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Answer").finish_non_exhaustive()
    }
}

#[cfg(test)]
#[path = "answer_test.rs"]
mod tests;
