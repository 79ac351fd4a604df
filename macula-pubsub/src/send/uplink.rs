//! Orders and bounds the messages that are on their way out of a scope.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use macula_proto::NodeId;
use macula_transport::{PeerInfo, Transport};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::Scope;
use crate::send::link::Link;

/// Round-trip time from which local work does not wait for a node.
pub(super) const DISTANT_RTT: Duration = Duration::from_millis(100);

/// Memory for all messages. Further ones stay within the scope, and are counted as dropped.
const BYTES_MAX: usize = 32 * 1024 * 1024;

/// Approximate memory of a message's task.
const OVERHEAD_BYTES: usize = 4 * 1024;

/// Time after startup at which messages stop waiting for the node to join.
const JOIN_TIMEOUT: Duration = Duration::from_secs(15);

pub(crate) struct Uplink {
    room: Arc<Semaphore>,
    /// Cancelled once the last queued message has been sent.
    last: Mutex<Option<CancellationToken>>,
    /// Number of messages that have not been completed promptly, and are still under way.
    pub(super) overdue: AtomicUsize,
    pub(crate) is_joining: watch::Sender<bool>,
    started: Instant,
    /// Abandons all messages.
    pub(crate) stop: CancellationToken,
    /// The links in use, which keep their compressors whether or not a route refers to them.
    links: Mutex<BTreeMap<NodeId, Arc<Link>>>,
}

/// A message's position in the queue. Dropping it releases the next message.
pub(super) struct QueuePosition {
    previous: Option<CancellationToken>,
    _own: DropGuard,
}

impl Scope {
    /// Maximum time for which work within a scope waits for a [prompt uplink](Self::has_prompt_uplink).
    pub const UPLINK_WAIT_MAX: Duration = Duration::from_millis(200);

    /// Returns whether a node outside the scope is connected, responsive and close enough to wait for.
    pub fn has_prompt_uplink(&self, transport: &impl Transport) -> bool {
        let is_prompt = |peer: &PeerInfo| peer.rtt < DISTANT_RTT && transport.silent_for(&peer.id).is_none();
        transport.peers().iter().any(|peer| !self.has_member(&peer.id) && is_prompt(peer))
    }
}

impl Uplink {
    pub(crate) fn new() -> Self {
        Self {
            room: Arc::new(Semaphore::new(BYTES_MAX)),
            last: Mutex::default(),
            overdue: AtomicUsize::new(0),
            is_joining: watch::Sender::new(false),
            started: Instant::now(),
            stop: CancellationToken::new(),
            links: Mutex::default(),
        }
    }

    pub(super) fn keep(&self, link: &Arc<Link>) {
        self.links.lock().entry(link.peer()).or_insert_with(|| link.clone());
    }

    /// Releases the compressors of idle links, and the links without a connection.
    pub(crate) fn sweep(&self) {
        self.links.lock().retain(|_, link| link.release_if_idle());
    }

    /// Sends the messages that have been collected.
    pub(crate) fn flush(&self) {
        self.links.lock().values().for_each(|link| link.flush());
    }

    /// Reserves memory for a message, or returns `None` if there is too little.
    pub(super) fn reserve(&self, message_bytes: usize) -> Option<OwnedSemaphorePermit> {
        self.room.clone().try_acquire_many_owned((message_bytes + OVERHEAD_BYTES).try_into().ok()?).ok()
    }

    /// Returns whether a message whose subscribers are known can bypass the queue.
    pub(super) fn is_clear(&self) -> bool {
        !*self.is_joining.borrow() && self.last.lock().as_ref().is_none_or(CancellationToken::is_cancelled)
    }

    pub(super) fn is_lagging(&self) -> bool {
        self.overdue.load(Relaxed) > 0
    }

    pub(super) fn enqueue(&self) -> QueuePosition {
        let own = CancellationToken::new();
        QueuePosition { previous: self.last.lock().replace(own.clone()), _own: own.drop_guard() }
    }

    /// Waits until `deadline` for a node that has just started to join, and returns whether it has.
    pub(super) async fn joined(&self, deadline: Instant) -> bool {
        let mut is_joining = self.is_joining.subscribe();
        let _ = timeout_at(deadline.min(self.started + JOIN_TIMEOUT), is_joining.wait_for(|it| !it)).await;
        !*self.is_joining.borrow()
    }
}

impl QueuePosition {
    /// Waits until all earlier messages have been sent.
    pub(super) async fn at_front(&self) {
        if let Some(previous) = &self.previous {
            previous.cancelled().await;
        }
    }
}
