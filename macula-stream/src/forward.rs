//! Moves entries from a publisher's outbox into a subscriber's queue.
//!
//! ```text
//!   publisher                          subscriber
//!     DURABLE_OPEN ───────────────▶
//!                  ◀─────────────── DURABLE_STORED     once the subscription has room
//!     DURABLE_BATCH … ────────────▶
//!                  ◀─────────────── DURABLE_STORED …   the number of batches that are on disk
//! ```
//!
//! Each subscription has its own stream. A subscriber whose queue is full ends the stream instead of leaving
//! data unread, which would use up the flow control window of the whole connection. The streams of a site's uplink share
//! [one copy](copies) of each message.

mod attach;
mod barrier;
mod batch;
mod copies;
mod merge;
mod receive;
mod route;
mod send;
mod transit;

use std::collections::BTreeMap;
use std::sync::Arc;

use macula_proto::{NodeId, ProtoError};
use macula_transport::{StreamError, TransportError};
use parking_lot::Mutex;
use tokio::sync::Notify;

pub(crate) use self::attach::Attacher;
use self::barrier::Barriers;
#[cfg(feature = "testing")]
pub(crate) use self::batch::Batch;
use self::copies::{KeptCopies, SentCopies};
pub(crate) use self::receive::receive;
pub(crate) use self::send::run;
use crate::DurableError;
use crate::context::DeliveryContext;
use crate::interest::{Registry, Replacement};
use crate::store::ReaderId;
use crate::unclaimed::UnclaimedQueues;

/// The state that all streams of a node share, in both directions.
pub(crate) struct Forwarding {
    context: Arc<DeliveryContext>,
    registry: Arc<Registry>,
    replacement: Arc<Replacement>,
    unclaimed: Arc<UnclaimedQueues>,
    pub(crate) barriers: Barriers,
    /// Size of the largest message in the last batch that did not fit, by local reader and publisher. The publisher is
    /// invited again once it does.
    refused_batches: Mutex<BTreeMap<(ReaderId, NodeId), usize>>,
    sent_copies: SentCopies,
    kept_copies: KeptCopies,
    /// Wakes the forwarders of unreachable nodes when any peer connects.
    pub(crate) peer_connected: Notify,
}

impl Forwarding {
    pub(crate) fn new(
        registry: Arc<Registry>,
        replacement: Arc<Replacement>,
        unclaimed: Arc<UnclaimedQueues>,
    ) -> Self {
        Self {
            context: registry.context.clone(),
            barriers: Barriers::new(registry.context.clone()),
            registry,
            replacement,
            unclaimed,
            refused_batches: Mutex::default(),
            sent_copies: SentCopies::default(),
            kept_copies: KeptCopies::default(),
            peer_connected: Notify::new(),
        }
    }

    /// Frees the [copies] that were not used in time.
    pub(crate) fn expire_copies(&self) {
        self.sent_copies.expire();
        self.kept_copies.expire();
    }
}

/// The reason why a stream was aborted.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SessionError {
    #[error(transparent)]
    Transport(#[from] TransportError),
    #[error(transparent)]
    Stream(#[from] StreamError),
    #[error(transparent)]
    Store(#[from] DurableError),
    #[error("the peer violated the protocol")]
    Protocol,
    #[error("the subscription is unknown or forbidden")]
    Refused,
    #[error("timed out")]
    Timeout,
}

impl From<ProtoError> for SessionError {
    fn from(_: ProtoError) -> Self {
        Self::Protocol
    }
}
