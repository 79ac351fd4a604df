//! [`Answer`], the future that a node's methods return.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use macula_transport::runtime::enter_if_none;
use parking_lot::Mutex;
use tokio::task::coop::consume_budget;
use tokio_util::task::AbortOnDropHandle;

use crate::{BoxFuture, Error, Node};

/// A future that resolves to `Result<T, Error>`, returned by most methods of [`Node`].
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
    /// Wraps a future that runs on the node's thread, and keeps the node alive until it completes.
    /// It fails if the node is closed first, even if its runtime keeps running.
    pub(crate) fn from_node(node: Node, work: BoxFuture<'static, Result<T, Error>>) -> Self {
        Self::new(async move {
            // Returning the result through a slot gives all tasks one type, so `spawn` is instantiated once.
            let answer = Arc::new(Mutex::new(None));
            let slot = answer.clone();
            let task: BoxFuture<'static, ()> = Box::pin(async move { *slot.lock() = Some(work.await) });
            let running = async { AbortOnDropHandle::new(node.inner.runtime.spawn(task)).await };
            match node.inner.closed.run_until_cancelled(running).await {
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
mod tests {
    use std::future::pending;

    use tokio::sync::oneshot;

    use super::*;

    async fn node() -> Node {
        Node::builder().listen("127.0.0.1:0").start().await.unwrap()
    }

    #[tokio::test]
    async fn starts_on_poll_and_cancels_on_drop() {
        let node = node().await;
        let (begun, mut has_begun) = oneshot::channel();
        let (held, is_dropped) = oneshot::channel::<()>();
        let mut answer = node.on_node::<()>(async move {
            let _held = held;
            begun.send(()).unwrap();
            pending().await
        });
        node.on_node(async { Ok(()) }).await.unwrap();
        assert!(has_begun.try_recv().is_err());
        tokio::select! {
            _ = &mut answer => unreachable!("the future is always pending"),
            begun = &mut has_begun => begun.unwrap(),
        }
        drop(answer);
        assert!(is_dropped.await.is_err());
        node.shutdown().await;
    }

    #[tokio::test]
    async fn argument_errors_take_precedence_after_shutdown() {
        let node = node().await;
        node.shutdown().await;
        assert!(matches!(node.on_node::<()>(pending()).await, Err(Error::Closed)));
        assert!(matches!(node.subscribe("a..b").await, Err(Error::Pattern(_))));
    }

    #[tokio::test]
    #[should_panic(expected = "original message")]
    async fn panic_propagates_to_caller() {
        let _ = node().await.on_node::<()>(async { panic!("original message") }).await;
    }
}
