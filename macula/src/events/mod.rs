//! What happened to a node: the last events of each of its layers, and those that follow.
//!
//! ```text
//!   transport ─┐
//!   directory ─┤ macula_proto::report!     ┌─► NodeEvents: a program, `GET /v1/events`
//!   …          ├──────────────────► Feed ──┤
//!   node ──────┘                           └─► the last 150 of each layer
//! ```
//!
//! Single messages and calls are no events of a node: they are in the log at level `trace` or `debug`, and are counted.

mod feed;

use std::collections::VecDeque;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use macula_membership::EventError;
use macula_proto::{Severity, UnixMillis};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::Node;

pub(crate) use feed::Feed;

/// The part of a node in which something happened.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum Layer {
    /// Connections to other nodes.
    Transport,
    /// Who is alive.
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
    /// Clients that are no nodes.
    Gateway,
    /// Everything else: its tasks, policy, certificates, and its way into a mesh.
    Node,
}

impl Layer {
    /// All of them.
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

    /// Its name, as the node's tasks have it.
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

/// There is no layer of this name.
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

/// Something that happened to a node.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeEvent {
    /// Its number among the node's events since the start. Whoever misses one misses an event.
    pub number: u64,
    /// When it happened, by this node's wall clock.
    pub at: UnixMillis,
    /// The part of the node that reported it.
    pub layer: Layer,
    /// How much it matters.
    pub severity: Severity,
    /// What programs know it by, as in `member_dead`. It stays the same in later releases.
    pub name: &'static str,
    /// The same for people.
    pub text: &'static str,
    /// What it is about, by name. Some of it comes from other nodes and from users.
    pub fields: Vec<(&'static str, String)>,
}

/// A node's events: the last ones that it kept, then all that follow. Whoever reads too slowly is told how many were lost.
#[derive(Debug)]
pub struct NodeEvents {
    feed: Feed,
    latest: watch::Receiver<u64>,
    closed: CancellationToken,
    /// The number of the first event that was not fetched.
    position: u64,
    at_hand: VecDeque<Arc<NodeEvent>>,
}

impl NodeEvents {
    pub(crate) fn of(feed: Feed, closed: CancellationToken) -> Self {
        let latest = feed.latest();
        let (kept, position) = feed.since(0);
        Self { feed, latest, closed, position, at_hand: kept.into() }
    }

    /// Waits for the next event. Cancel-safe.
    ///
    /// # Errors
    /// [`EventError::Lagged`] if events were lost, after which others follow; [`EventError::Closed`] once the node is down and all were
    /// received.
    pub async fn recv(&mut self) -> Result<Arc<NodeEvent>, EventError> {
        loop {
            if let Some(event) = self.try_recv()? {
                return Ok(event);
            }
            if self.closed.is_cancelled() {
                return self.try_recv()?.ok_or(EventError::Closed);
            }
            tokio::select! {
                () = self.closed.cancelled() => {}
                // The sender lives as long as the feed, which this has.
                _ = self.latest.changed() => {}
            }
        }
    }

    /// The next event if there is one already.
    ///
    /// # Errors
    /// [`EventError::Lagged`] if events were lost, after which others follow.
    pub fn try_recv(&mut self) -> Result<Option<Arc<NodeEvent>>, EventError> {
        if self.at_hand.is_empty() {
            let (events, next) = self.feed.since(self.position);
            let lost = next - self.position - events.len() as u64;
            self.position = next;
            self.at_hand = events.into();
            if lost > 0 {
                return Err(EventError::Lagged(lost));
            }
        }
        Ok(self.at_hand.pop_front())
    }
}

impl Node {
    /// What happened to this node: the last 150 events of each [`Layer`], and then those that follow.
    ///
    /// ```
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let node = macula::Node::builder().listen("127.0.0.1:0").start().await?;
    /// let mut events = node.events();
    /// let _rooms = node.subscribe("home.*").await?;
    /// let event = loop {
    ///     let event = events.recv().await?;
    ///     if event.name == "subscription_added" {
    ///         break event;
    ///     }
    /// };
    /// assert!(event.fields.contains(&("pattern", "home.*".into())));
    /// # Ok(())
    /// # }
    /// ```
    pub fn events(&self) -> NodeEvents {
        NodeEvents::of(self.inner.core.feed.clone(), self.closed())
    }
}
