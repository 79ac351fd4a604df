//! Membership events, and the queue on which a subscriber receives them.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_core::Stream;
use macula_proto::erase::{FutureSlot, boxed};
use tokio::sync::broadcast;
use tokio::task::coop::consume_budget;
use tokio_util::sync::CancellationToken;

use crate::Member;

/// A change to this node's member list.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Event {
    /// A member joined, restarted, or came back after being declared dead.
    Joined(Member),
    /// A member is suspected to be dead.
    Suspected(Member),
    /// A member refuted a suspicion and is alive again.
    Refuted(Member),
    /// A member was declared dead because it did not refute a suspicion in time.
    Confirmed(Member),
    /// A member left the mesh.
    Left(Member),
    /// A member's contact or tags changed.
    Updated(Member),
}

impl Event {
    /// Returns the member that the event refers to.
    pub const fn member(&self) -> &Member {
        match self {
            Self::Joined(member)
            | Self::Suspected(member)
            | Self::Refuted(member)
            | Self::Confirmed(member)
            | Self::Left(member)
            | Self::Updated(member) => member,
        }
    }
}

/// A bounded queue of membership events. A slow subscriber loses events and receives [`EventError::Lagged`].
///
/// As a [`Stream`], it ends in place of [`EventError::Closed`].
#[derive(Debug)]
pub struct EventReceiver {
    events: broadcast::Receiver<Event>,
    closed: CancellationToken,
    /// Completes when there may be something to receive.
    waiting: FutureSlot<()>,
}

/// An error receiving a membership event.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum EventError {
    /// The queue overflowed and this many events were lost. Take a snapshot to catch up. The next call
    /// returns the oldest queued event.
    #[error("{0} events were lost because their receiver was too slow")]
    Lagged(u64),
    /// The membership was dropped, or its node is down.
    #[error("event stream closed because the node has stopped")]
    Closed,
}

/// Lets implementations of [`Membership`](crate::Membership) create a receiver.
impl From<broadcast::Receiver<Event>> for EventReceiver {
    fn from(receiver: broadcast::Receiver<Event>) -> Self {
        Self { events: receiver, closed: CancellationToken::new(), waiting: FutureSlot::empty() }
    }
}

impl EventReceiver {
    /// Makes the receiver end once `closed` is cancelled and the queue is empty, even if the membership still exists.
    #[must_use]
    pub fn until(self, closed: CancellationToken) -> Self {
        Self { closed, ..Self::from(self.events) }
    }

    /// Waits for the next event.
    ///
    /// # Cancel safety
    /// This method is cancel safe. If it is dropped before it completes, no event is lost.
    ///
    /// # Errors
    /// [`EventError`]; after [`EventError::Lagged`] more events may follow.
    pub async fn recv(&mut self) -> Result<Event, EventError> {
        // A loop that ignores errors must still yield once the receiver has ended.
        consume_budget().await;
        match self.closed.run_until_cancelled(self.events.recv()).await {
            Some(Ok(event)) => Ok(event),
            Some(Err(broadcast::error::RecvError::Lagged(lost))) => Err(EventError::Lagged(lost)),
            Some(Err(broadcast::error::RecvError::Closed)) | None => {
                self.try_recv()?.ok_or(EventError::Closed)
            }
        }
    }

    /// Returns the next event if one is queued, without waiting.
    ///
    /// # Errors
    /// The same as [`recv`](Self::recv).
    pub fn try_recv(&mut self) -> Result<Option<Event>, EventError> {
        let is_closed = self.closed.is_cancelled();
        match self.events.try_recv() {
            Ok(event) => Ok(Some(event)),
            Err(broadcast::error::TryRecvError::Empty) if !is_closed => Ok(None),
            Err(broadcast::error::TryRecvError::Lagged(lost)) => Err(EventError::Lagged(lost)),
            Err(_) => Err(EventError::Closed),
        }
    }
}

impl Stream for EventReceiver {
    type Item = Result<Event, EventError>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        loop {
            // The second receiver is created first, so that it sees any event that `try_recv` misses.
            let mut later = this.events.resubscribe();
            match this.try_recv() {
                Ok(None) => {}
                Err(EventError::Closed) => return Poll::Ready(None),
                received => return Poll::Ready(received.transpose()),
            }
            let closed = &this.closed;
            ready!(this.waiting.poll(cx, || {
                let closed = closed.clone();
                boxed(async move { _ = closed.run_until_cancelled(later.recv()).await })
            }));
        }
    }
}
