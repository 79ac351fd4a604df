//! A node's event stream, with a short history for each layer.
//!
//! ```text
//!   transport ─┐
//!   directory ─┤ macula_proto::report!     ┌─► NodeEvents: a program, `GET /v1/events`
//!   …          ├──────────────► EventLog ──┤
//!   node ──────┘                           └─► the last 150 of each layer
//! ```
//!
//! Individual messages and calls are not events. They are counted, and logged at level `trace` or `debug`.

mod log;

use std::collections::VecDeque;
use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::str::FromStr;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures_core::Stream;
use macula_membership::EventError;
use macula_proto::erase::{FutureSlot, boxed};
use macula_proto::{Severity, UnixMillis};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

pub use log::EventLog;

/// The layer that reported an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum Layer {
    /// Connections to other nodes.
    Transport,
    /// Failure detection and the member list.
    Membership,
    /// The distributed hash table.
    Directory,
    /// Topics and subscriptions.
    PubSub,
    /// Procedures and calls.
    Rpc,
    /// Elections, locks and logs.
    Coordination,
    /// Shared state.
    State,
    /// MQTT, HTTP and WebSocket clients.
    Gateway,
    /// The node itself, including its tasks, policy, certificates and join attempts.
    Node,
}

impl Layer {
    /// All layers.
    pub const ALL: [Self; 9] = [
        Self::Transport,
        Self::Membership,
        Self::Directory,
        Self::PubSub,
        Self::Rpc,
        Self::Coordination,
        Self::State,
        Self::Gateway,
        Self::Node,
    ];

    /// Returns the layer's name, which matches the name of its task.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Transport => "transport",
            Self::Membership => "membership",
            Self::Directory => "directory",
            Self::PubSub => "pubsub",
            Self::Rpc => "rpc",
            Self::Coordination => "coordination",
            Self::State => "state",
            Self::Gateway => "gateway",
            Self::Node => "node",
        }
    }
}

impl fmt::Display for Layer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// An error from parsing the name of a [`Layer`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "there is no layer `{0}`: expected transport, membership, directory, pubsub, rpc, coordination, state, gateway or node"
)]
pub struct UnknownLayer(String);

impl FromStr for Layer {
    type Err = UnknownLayer;

    fn from_str(name: &str) -> Result<Self, UnknownLayer> {
        Self::ALL.into_iter().find(|layer| layer.name() == name).ok_or_else(|| UnknownLayer(name.into()))
    }
}

/// An event reported by one of a node's layers.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeEvent {
    /// Consecutive sequence number since the node started. A gap means that events were missed.
    pub number: u64,
    /// The time of the event on this node's wall clock.
    pub at: UnixMillis,
    /// The part of the node that reported it.
    pub layer: Layer,
    /// The event's severity.
    pub severity: Severity,
    /// A machine-readable name such as `member_dead`, which is stable across releases.
    pub name: &'static str,
    /// A human-readable description.
    pub text: &'static str,
    /// Named details of the event. Values may come from peers and users.
    pub fields: Vec<(&'static str, String)>,
}

/// A receiver of a node's recent and future events. A slow receiver gets [`EventError::Lagged`].
///
/// As a [`Stream`], it ends in place of [`EventError::Closed`].
#[derive(Debug)]
pub struct NodeEvents {
    feed: EventLog,
    latest: watch::Receiver<u64>,
    closed: CancellationToken,
    /// The sequence number of the first event that has not been fetched.
    position: u64,
    buffered: VecDeque<Arc<NodeEvent>>,
    /// Completes when there may be something to receive.
    waiting: FutureSlot<()>,
}

impl NodeEvents {
    fn of(feed: EventLog, closed: CancellationToken) -> Self {
        let latest = feed.latest();
        let (history, position) = feed.since(0);
        Self { feed, latest, closed, position, buffered: history.into(), waiting: FutureSlot::empty() }
    }

    /// Waits for the next event.
    ///
    /// # Cancel safety
    /// This method is cancel safe. If it is dropped before it completes, no event is lost.
    ///
    /// # Errors
    /// [`EventError::Lagged`] if events were lost, in which case more may follow. [`EventError::Closed`] once
    /// the node has stopped and all events were received.
    pub async fn recv(&mut self) -> Result<Arc<NodeEvent>, EventError> {
        poll_fn(|cx| Pin::new(&mut *self).poll_next(cx)).await.unwrap_or(Err(EventError::Closed))
    }

    /// Returns the next event without waiting, if there is one.
    ///
    /// # Errors
    /// [`EventError::Lagged`] if events were lost, in which case more may follow.
    pub fn try_recv(&mut self) -> Result<Option<Arc<NodeEvent>>, EventError> {
        if self.buffered.is_empty() {
            let (events, next) = self.feed.since(self.position);
            let lost = next - self.position - events.len() as u64;
            self.position = next;
            self.buffered = events.into();
            if lost > 0 {
                return Err(EventError::Lagged(lost));
            }
        }
        Ok(self.buffered.pop_front())
    }
}

impl Stream for NodeEvents {
    type Item = Result<Arc<NodeEvent>, EventError>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        loop {
            this.latest.mark_unchanged();
            let is_closed = this.closed.is_cancelled();
            let received = this.try_recv().transpose();
            if received.is_some() || is_closed {
                return Poll::Ready(received);
            }
            ready!(this.waiting.poll(cx, || {
                let closed = this.closed.clone();
                let mut latest = this.latest.clone();
                // `changed` cannot fail, because `this.feed` owns the sender.
                boxed(async move { _ = closed.run_until_cancelled(latest.changed()).await })
            }));
        }
    }
}
