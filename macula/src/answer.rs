//! [`Answer`]: what a node was asked for, to be awaited.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use parking_lot::Mutex;
use tokio_util::task::AbortOnDropHandle;

use crate::{Error, Node};

pub(crate) type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// The future that most methods of a [`Node`] return. Awaiting it gives a `Result<T, Error>`. The work begins
/// when it is first polled, and dropping it cancels the work.
///
/// ```no_run
/// # async fn example(node: macula::Node) -> Result<(), macula::Error> {
/// let asked: macula::Answer<macula::Subscription> = node.subscribe("home.*");
/// let mut rooms = asked.await?;
/// # Ok(())
/// # }
/// ```
// The body of an `async fn` is compiled in each crate that awaits it. If the node's methods were such functions, every program
// would compile the directory, the groups and all else that they wait for anew, for minutes. So they are plain functions, and
// this type says nothing about the work: it is compiled once, with this crate. Nor do the futures of programs, which hold this
// one, get nested too deep for the compiler.
#[must_use = "nothing happens before it is awaited"]
pub struct Answer<T>(BoxFuture<'static, Result<T, Error>>);

impl<T> Answer<T> {
    /// Comes from work that is done wherever it is awaited.
    pub(crate) fn new(work: impl Future<Output = Result<T, Error>> + Send + 'static) -> Self {
        Self(Box::pin(work))
    }
}

impl<T: Send + 'static> Answer<T> {
    /// Comes from work that is done on the node's own thread. The node lives at least until the answer is there.
    pub(crate) fn from_node(node: Node, work: BoxFuture<'static, Result<T, Error>>) -> Self {
        Self::new(async move {
            // The answer does not come from the task itself: so all tasks are of one type, and their code is compiled once.
            let answer = Arc::new(Mutex::new(None));
            let place = answer.clone();
            let task: BoxFuture<'static, ()> = Box::pin(async move { *place.lock() = Some(work.await) });
            match AbortOnDropHandle::new(node.inner.runtime.spawn(task)).await {
                Ok(()) => answer.lock().take().expect("the task puts it there before it ends"),
                Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
                Err(_) => Err(Error::Closed),
            }
        })
    }
}

impl<T> Future for Answer<T> {
    type Output = Result<T, Error>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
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
    async fn work_begins_when_it_is_awaited_and_ends_when_nobody_waits() {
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
            _ = &mut answer => unreachable!("it never ends"),
            begun = &mut has_begun => begun.unwrap(),
        }
        drop(answer);
        assert!(is_dropped.await.is_err());
        node.shutdown().await;
    }

    #[tokio::test]
    async fn after_the_end_of_the_node_only_what_is_wrong_with_the_question_is_said() {
        let node = node().await;
        node.shutdown().await;
        assert!(matches!(node.on_node::<()>(pending()).await, Err(Error::Closed)));
        assert!(matches!(node.subscribe("a..b").await, Err(Error::Pattern(_))));
    }

    #[tokio::test]
    #[should_panic(expected = "as it was")]
    async fn a_panic_goes_on_where_the_answer_is_awaited() {
        let _ = node().await.on_node::<()>(async { panic!("as it was") }).await;
    }
}
