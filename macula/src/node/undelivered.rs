//! Hands over the acknowledged messages that only this node holds, before it stops or leaves its mesh.

use std::time::Duration;

use macula_discovery::PeersFile;
use macula_proto::NodeId;
use macula_stream::{Backlog, GATEWAY_SUBSCRIPTION, Parked, UNROUTED_QUEUE};
use parking_lot::Mutex;

use crate::data_dir::DataDir;
use crate::{Node, Operator};

/// Time without progress after which the outbox is left as it is.
const STALL_TIMEOUT: Duration = Duration::from_secs(2);

/// Acknowledged messages of which a departing node has the only copy.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Undelivered {
    /// The name of the subscription or the client.
    pub name: String,
    /// The node of the subscription or the client.
    pub owner: NodeId,
    /// Number of messages.
    pub messages: u64,
}

/// The outcome of the last departure.
#[derive(Default)]
pub(crate) struct Departure {
    /// The sessions that no other gateway has completely.
    sessions: Mutex<Vec<Undelivered>>,
    /// Whether the mesh had other members. A lone node is expected to be the only one with its own queues.
    had_peers: Mutex<bool>,
}

impl Departure {
    pub(crate) fn forget_session(&self, name: &str) {
        self.sessions.lock().retain(|session| session.name != name);
    }
}

impl Node {
    /// Waits until another gateway has the backlog of each persistent session, and records those that none has.
    pub(crate) async fn hand_over_sessions(&self) {
        // A node that has left has no peers, and the outcome of its earlier handover still applies.
        if self.operator().has_left() {
            return;
        }
        let had_peers = self.has_had_peers();
        let left = match self.inner.gateway.get().filter(|_| had_peers) {
            Some(gateway) => gateway.hand_over(self.session_handover_timeout()).await,
            None => Vec::new(),
        };
        let undelivered = |(name, messages)| Undelivered { name, owner: self.node_id(), messages };
        *self.inner.departure.sessions.lock() = left.into_iter().map(undelivered).collect();
        *self.inner.departure.had_peers.lock() = had_peers;
    }

    /// Returns whether the node knows of other members, including those that are down.
    fn has_had_peers(&self) -> bool {
        let has_saved_peers = |data: &DataDir| !PeersFile::new(data.peers_file()).load().is_empty();
        self.members().len() > 1
            || !self.inner.core.membership.gone().is_empty()
            || self.inner.data.as_ref().is_some_and(has_saved_peers)
    }

    pub(crate) fn session_handover_timeout(&self) -> Duration {
        self.operator().config().state.handover_timeout / 2
    }

    /// Forwards the outbox to the nodes that are online, for as long as that makes progress.
    pub(crate) async fn drain_outbox(&self) {
        let within = self.operator().config().state.handover_timeout;
        self.inner.core.durable.drain(within, STALL_TIMEOUT).await;
    }
}

impl Operator<'_> {
    /// Returns the acknowledged messages that no other node has after a [`shutdown`](Node::shutdown) or a
    /// [`leave`](Node::leave), largest backlog first. They are delivered when the node returns with its data directory.
    ///
    /// The node's own subscriptions and sessions are listed only if the mesh had other members.
    pub fn undelivered(self) -> Vec<Undelivered> {
        let inner = &self.node.inner;
        let had_peers = *inner.departure.had_peers.lock();
        let is_only_copy = |backlog: &Backlog| match backlog.is_local && backlog.group.is_none() {
            true if backlog.name.starts_with(UNROUTED_QUEUE) => true,
            // Publishers have sent these to the sessions' replicas too.
            true => had_peers && backlog.name != GATEWAY_SUBSCRIPTION,
            false => backlog.parked != Some(Parked::Stopped),
        };
        let backlogs =
            inner.core.durable.backlogs().into_iter().filter(|it| it.messages > 0 && is_only_copy(it));
        let mut all = inner.departure.sessions.lock().clone();
        all.extend(backlogs.map(|Backlog { name, owner, messages, .. }| Undelivered {
            name,
            owner,
            messages,
        }));
        macula_proto::sort::by_key(&mut all, |undelivered| std::cmp::Reverse(undelivered.messages));
        all
    }
}
