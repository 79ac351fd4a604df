//! Membership events, and the queue on which a subscriber receives them.

use tokio::sync::broadcast;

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
#[derive(Debug)]
pub struct EventReceiver(broadcast::Receiver<Event>);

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
        Self(receiver)
    }
}

impl EventReceiver {
    /// Waits for the next event. Cancel-safe.
    ///
    /// # Errors
    /// [`EventError`]; after [`EventError::Lagged`] more events may follow.
    pub async fn recv(&mut self) -> Result<Event, EventError> {
        self.0.recv().await.map_err(|error| match error {
            broadcast::error::RecvError::Lagged(lost) => EventError::Lagged(lost),
            broadcast::error::RecvError::Closed => EventError::Closed,
        })
    }

    /// Returns the next event if one is queued, without waiting.
    ///
    /// # Errors
    /// The same as [`recv`](Self::recv).
    pub fn try_recv(&mut self) -> Result<Option<Event>, EventError> {
        match self.0.try_recv() {
            Ok(event) => Ok(Some(event)),
            Err(broadcast::error::TryRecvError::Empty) => Ok(None),
            Err(broadcast::error::TryRecvError::Lagged(lost)) => Err(EventError::Lagged(lost)),
            Err(broadcast::error::TryRecvError::Closed) => Err(EventError::Closed),
        }
    }
}
