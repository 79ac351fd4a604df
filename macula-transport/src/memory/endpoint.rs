//! One node on the in-memory network.

use std::net::SocketAddr;
use std::sync::Arc;

use macula_proto::{Contact, Frame, NodeId};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::MemoryConfig;
use super::connection::{ConnectionEnd, Hello};
use super::network::Network;
use super::pool::{Added, Pool};
use crate::{CloseReason, Dropped, TransportError};

/// The lifecycle stage of a node.
///
/// ```text
///   New ── serve ──► Serving ── stop ──► Stopping ── drained ──► Over
///    └───────────────────┴─────── crash, or dropped ───────────────►
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Stage {
    /// The node can dial, but does not accept connections yet.
    New,
    /// The node accepts connections.
    Serving,
    /// The node rejects new work and finishes existing work.
    Stopping,
    /// The node has stopped or crashed.
    Over,
}

pub(super) struct Endpoint {
    pub(super) network: Arc<Network>,
    pub(super) config: MemoryConfig,
    pub(super) contact: Contact,
    pub(super) listen: SocketAddr,
    pub(super) pool: Mutex<Pool>,
    /// Signalled when the pool has a new connection for `serve` to read from.
    pub(super) arrived: Notify,
    pub(super) dead: CancellationToken,
    stage: Mutex<Stage>,
    instance: u64,
}

impl Endpoint {
    pub(super) fn new(
        network: Arc<Network>,
        config: MemoryConfig,
        listen: SocketAddr,
        instance: u64,
    ) -> Self {
        let addrs = if config.advertised.is_empty() { vec![listen] } else { config.advertised.clone() };
        Self {
            contact: Contact { id: config.key.node_id(), addrs },
            network,
            config,
            listen,
            pool: Mutex::default(),
            arrived: Notify::new(),
            dead: CancellationToken::new(),
            stage: Mutex::new(Stage::New),
            instance,
        }
    }

    pub(super) fn id(&self) -> NodeId {
        self.contact.id
    }

    pub(super) fn stage(&self) -> Stage {
        *self.stage.lock()
    }

    pub(super) fn hello(&self) -> Hello {
        Hello {
            contact: self.contact.clone(),
            listen: self.listen,
            realms: self.config.realms.clone(),
            capabilities: self.config.capabilities,
            agent: self.config.agent.clone(),
            instance: self.instance,
        }
    }

    /// Advances to stage `to` unless it has already been reached, and returns whether the stage changed.
    pub(super) fn advance(&self, to: Stage) -> bool {
        let mut stage = self.stage.lock();
        let order = |stage: Stage| stage as u8;
        let later = order(to) > order(*stage);
        if later {
            *stage = to;
        }
        drop(stage);
        self.network.announce_change();
        later
    }

    /// Returns an error if this node is stopping or has stopped.
    pub(super) fn check_open(&self) -> Result<(), TransportError> {
        match self.stage() {
            Stage::New | Stage::Serving => Ok(()),
            Stage::Stopping | Stage::Over => Err(TransportError::Closed),
        }
    }

    /// Adds a connection to the pool, evicting another if necessary. Idempotent.
    pub(super) fn register(&self, end: &ConnectionEnd) -> Result<(), TransportError> {
        self.check_open()?;
        let added = self.pool.lock().insert(end, self.config.connections_max)?;
        if let Added::New(displaced) = added {
            self.config.metrics.opened();
            end.mark_pooled();
            if let Some((old, reason)) = displaced {
                old.close(reason);
            }
        }
        self.config.book.learn(&end.theirs().hello.contact);
        self.arrived.notify_one();
        self.network.announce_change();
        Ok(())
    }

    /// Returns all connections, ordered by peer id.
    pub(super) fn ends(&self) -> Vec<ConnectionEnd> {
        self.pool.lock().ends().cloned().collect()
    }

    /// Removes a closed connection from the pool.
    pub(super) fn on_closed(&self, end: &ConnectionEnd, reason: CloseReason) {
        self.pool.lock().remove(end);
        if end.was_pooled() {
            self.config.metrics.closed(reason);
        }
    }

    /// Terminates the node immediately without notifying its peers.
    pub(super) fn die(&self) {
        if !self.advance(Stage::Over) {
            return;
        }
        self.dead.cancel();
        for end in self.ends() {
            end.close(CloseReason::Lost);
        }
        self.network.forget_endpoint(self.listen);
    }

    pub(super) fn count_sent(&self, frame: &Frame) {
        self.config.metrics.sent(frame.kind(), frame.wire_len());
    }

    pub(super) fn count_received(&self, frame: &Frame) {
        self.config.metrics.received(frame.kind(), frame.wire_len());
    }

    pub(super) fn count_dropped(&self, what: Dropped) {
        self.config.metrics.dropped(what);
    }
}

impl Drop for Endpoint {
    fn drop(&mut self) {
        // The last handle was dropped without a graceful stop, so treat it as a crash.
        self.die();
    }
}
