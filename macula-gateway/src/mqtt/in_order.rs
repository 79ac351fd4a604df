//! Runs futures concurrently and yields their results in submission order.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use macula_gateway_core::lazy_box::LazyBox;

type Running<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// A queue of concurrently running futures.
pub(super) struct InOrder<T>(LazyBox<VecDeque<Work<T>>>);

enum Work<T> {
    Running(Running<T>),
    Done(T),
}

impl<T> Default for InOrder<T> {
    fn default() -> Self {
        Self(LazyBox::new())
    }
}

impl<T: 'static> InOrder<T> {
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether `predicate` holds for a result that is waiting for earlier futures.
    pub(super) fn has_result(&self, predicate: impl Fn(&T) -> bool) -> bool {
        self.0.iter().any(|work| matches!(work, Work::Done(done) if predicate(done)))
    }

    /// Takes the result of the oldest future, if that is known to have finished.
    pub(super) fn try_next(&mut self) -> Option<T> {
        match self.0.allocated()?.pop_front_if(|work| matches!(work, Work::Done(_)))? {
            Work::Done(done) => Some(done),
            Work::Running(_) => None,
        }
    }

    /// Polls `work` once. Returns its result if it is ready and the queue is empty, and queues it otherwise.
    pub(super) fn begin(&mut self, work: impl Future<Output = T> + Send + 'static) -> Option<T> {
        let mut work: Running<T> = Box::pin(work);
        // A no-op waker is enough, because `next` polls again with a real one.
        match work.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(done) if self.0.is_empty() => return Some(done),
            Poll::Ready(done) => self.0.push_back(Work::Done(done)),
            Poll::Pending => self.0.push_back(Work::Running(work)),
        }
        None
    }

    /// Returns the result of the oldest future. Never completes if the queue is empty. Cancel-safe.
    pub(super) fn next(&mut self) -> impl Future<Output = T> {
        poll_fn(move |context| self.poll_next(context))
    }

    fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<T> {
        if let Some(done) = self.try_next() {
            return Poll::Ready(done);
        }
        let Some(queue) = self.0.allocated() else { return Poll::Pending };
        for work in &mut *queue {
            if let Work::Running(running) = work
                && let Poll::Ready(done) = running.as_mut().poll(context)
            {
                *work = Work::Done(done);
            }
        }
        self.try_next().map_or(Poll::Pending, Poll::Ready)
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn results_are_yielded_in_submission_order() {
        let mut work = InOrder::default();
        assert_eq!(work.begin(async { 0 }), Some(0), "a ready future completes immediately");
        let (first, slow) = oneshot::channel();
        let (second, quick) = oneshot::channel();
        assert_eq!(work.begin(async { slow.await.unwrap() }), None);
        assert_eq!(work.begin(async { quick.await.unwrap() }), None);
        assert_eq!(work.begin(async { 3 }), None, "earlier futures are still pending");
        assert!(work.has_result(|result| *result == 3) && !work.has_result(|result| *result == 0));
        second.send(2).unwrap();
        tokio::select! {
            biased;
            result = work.next() => panic!("{result} came too early"),
            () = tokio::task::yield_now() => {}
        }
        first.send(1).unwrap();
        assert_eq!([work.next().await, work.next().await, work.next().await], [1, 2, 3]);
        assert!(work.is_empty());
    }
}
