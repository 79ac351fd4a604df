//! A node's live connections, one per peer, and its pending dials.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use macula_proto::NodeId;
use tokio_util::sync::CancellationToken;

use super::connection::ConnectionEnd;
use crate::{CloseReason, TransportError};

/// The live connections of one node.
#[derive(Default)]
pub(crate) struct Pool {
    entries: BTreeMap<NodeId, Entry>,
    dials: BTreeMap<DialKey, Arc<Dial>>,
}

struct Entry {
    end: ConnectionEnd,
    /// Whether `serve` is reading from this connection.
    attached: bool,
}

/// Identifies a dial by the expected peer, if any, and the addresses to try.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct DialKey {
    pub(super) id: Option<NodeId>,
    pub(super) addrs: Vec<SocketAddr>,
}

/// The result of adding a connection to the pool.
pub(super) enum Added {
    /// The connection was already in the pool.
    Already,
    /// The connection was added. Contains the connection that it displaced, which the caller must close.
    New(Option<(ConnectionEnd, CloseReason)>),
}

/// A pending dial, shared by all callers that wait for its outcome.
#[derive(Default)]
pub(super) struct Dial {
    outcome: OnceLock<Result<ConnectionEnd, TransportError>>,
    done: CancellationToken,
}

impl Pool {
    pub(super) fn get(&self, peer: NodeId) -> Option<&ConnectionEnd> {
        self.entries.get(&peer).map(|entry| &entry.end).filter(|end| end.is_usable())
    }

    /// Returns the connection to the peer that listens at `addr`.
    pub(super) fn at(&self, addr: SocketAddr) -> Option<&ConnectionEnd> {
        self.ends().find(|end| end.theirs().hello.listen == addr && end.is_usable())
    }

    /// Returns all connections, ordered by peer id.
    pub(super) fn ends(&self) -> impl Iterator<Item = &ConnectionEnd> {
        self.entries.values().map(|entry| &entry.end)
    }

    /// Adds a connection. Fails if the pool is full and every connection is busy.
    pub(super) fn insert(
        &mut self,
        end: &ConnectionEnd,
        connections_max: usize,
    ) -> Result<Added, TransportError> {
        let peer = end.peer();
        let displaced = match self.entries.get(&peer) {
            Some(entry) if entry.end.is_same(end) => return Ok(Added::Already),
            // The peer reconnected, so it has lost the old connection.
            Some(entry) => Some((entry.end.clone(), CloseReason::Lost)),
            None if self.entries.len() < connections_max => None,
            None => {
                let idlest = self.idlest().ok_or(TransportError::PoolFull(connections_max))?;
                self.entries.remove(&idlest.peer());
                Some((idlest, CloseReason::Evicted))
            }
        };
        self.entries.insert(peer, Entry { end: end.clone(), attached: false });
        Ok(Added::New(displaced))
    }

    /// Returns whether a connection to `peer` can be added, if necessary by evicting an unused one.
    pub(super) fn has_room(&self, peer: NodeId, connections_max: usize) -> bool {
        self.entries.len() < connections_max || self.entries.contains_key(&peer) || self.idlest().is_some()
    }

    /// Removes this connection, unless a newer one to the same peer has replaced it.
    pub(super) fn remove(&mut self, end: &ConnectionEnd) {
        let peer = end.peer();
        if self.entries.get(&peer).is_some_and(|entry| entry.end.is_same(end)) {
            self.entries.remove(&peer);
        }
    }

    /// Claims the next connection that `serve` is not reading from yet, considering only peers for which
    /// `may` returns true.
    pub(super) fn attach(&mut self, may: impl Fn(&NodeId) -> bool) -> Option<ConnectionEnd> {
        let (_, entry) = self.entries.iter_mut().find(|(peer, entry)| !entry.attached && may(peer))?;
        entry.attached = true;
        Some(entry.end.clone())
    }

    /// Returns the dial for `key`, and whether it is new and must be run by the caller.
    pub(super) fn dial(&mut self, key: &DialKey) -> (Arc<Dial>, bool) {
        if let Some(dial) = self.dials.get(key) {
            return (dial.clone(), false);
        }
        let dial = Arc::new(Dial::default());
        self.dials.insert(key.clone(), dial.clone());
        (dial, true)
    }

    pub(super) fn forget_dial(&mut self, key: &DialKey) {
        self.dials.remove(key);
    }

    /// Returns the least recently used connection that has no open streams and no data in flight.
    fn idlest(&self) -> Option<ConnectionEnd> {
        self.ends().filter(|end| end.is_quiet()).min_by_key(|end| end.last_used()).cloned()
    }
}

impl Dial {
    /// Waits for the outcome.
    pub(super) async fn outcome(&self) -> Result<ConnectionEnd, TransportError> {
        self.done.cancelled().await;
        self.outcome.get().cloned().unwrap_or(Err(TransportError::Closed))
    }

    /// Publishes the outcome to all waiting callers.
    pub(super) fn settle(&self, outcome: Result<ConnectionEnd, TransportError>) {
        // This cannot fail, because only the task that runs the dial sets the outcome.
        let _ = self.outcome.set(outcome);
        self.done.cancel();
    }
}
