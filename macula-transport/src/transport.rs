//! The [`Transport`] trait and its supporting types.

use std::any::Any;
use std::fmt;
use std::future::Future;
use std::net::SocketAddr;
use std::time::Duration;

use macula_proto::{Capabilities, Contact, Frame, NodeId, Realm, Version};
use tokio_util::sync::CancellationToken;

use crate::codes::{CloseReason, ResetCode};
use crate::{FrameBatch, LaneId, LaneSender, StreamError, TransportError};

/// The peer to connect to.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Target {
    /// A node with this id. Its addresses are looked up in the address book.
    Id(NodeId),
    /// Any node at this address. Its id is learned and verified in the handshake.
    Addr(SocketAddr),
    /// A specific node at specific addresses. Connecting fails if a different node answers.
    Contact(Contact),
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Id(id) | Self::Contact(Contact { id, .. }) => f.write_str(&id.short()),
            Self::Addr(addr) => write!(f, "{addr}"),
        }
    }
}

/// A live connection, as seen from this side.
#[derive(Clone, Debug)]
pub struct PeerInfo {
    /// The peer's id, authenticated by its certificate.
    pub id: NodeId,
    /// The current source address of the peer's packets. For a relayed peer, this is its first relay's address.
    pub remote: SocketAddr,
    /// The addresses that the peer advertises.
    pub contact: Contact,
    /// The realms that the peer has joined.
    pub realms: Vec<Realm>,
    /// The optional features that the peer supports.
    pub capabilities: Capabilities,
    /// The negotiated protocol version.
    pub version: Version,
    /// Human-readable software name and version.
    pub agent: String,
    /// A random value that changes whenever the peer's process restarts.
    pub instance: u64,
    /// Smoothed round-trip time.
    pub rtt: Duration,
    /// Whether this side dialled.
    pub dialled: bool,
    /// Frames sent to the peer over this connection.
    pub frames_sent: u64,
    /// Frames received from the peer over this connection.
    pub frames_received: u64,
}

/// A change in the set of connected peers.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum PeerEvent {
    /// A peer connected and completed its hello.
    Up(PeerInfo),
    /// The last connection to a peer closed.
    Down {
        /// The peer's id.
        id: NodeId,
        /// The reason why the connection closed.
        reason: CloseReason,
    },
}

/// A node's endpoint for communicating with peers. Cheap to clone; all clones refer to the same endpoint.
///
/// # Guarantees
/// - Peers are authenticated: a peer's id is the hash of the key that signed its handshake.
/// - There is at most one live connection per peer, even after simultaneous dials.
/// - `connect`, `lane` and `stream` return only after both sides have accepted the hello, so a refusal is
///   reported as an error.
/// - Nothing is retried. If a connection is lost, the loss is reported and undelivered data is not resent.
pub trait Transport: Clone + Send + Sync + 'static {
    /// The sending half of a stream.
    type Tx: StreamTx;
    /// The receiving half of a stream.
    type Rx: StreamRx;

    /// Returns this node's id and advertised addresses.
    fn local(&self) -> Contact;

    /// Accepts connections and delivers their traffic to `handler` until `stop` is cancelled, then drains and
    /// closes them.
    ///
    /// A node calls this again if its task panics. [`QuicTransport`](crate::QuicTransport) supports that. The
    /// in-memory transport can be served only once.
    fn serve<H: Inbound<Self>>(&self, handler: H, stop: CancellationToken)
    -> impl Future<Output = ()> + Send;

    /// Returns the details of the connection to `target`, dialling if necessary.
    ///
    /// # Errors
    /// Fails if no connection can be established. See [`TransportError`].
    fn connect(&self, target: Target) -> impl Future<Output = Result<PeerInfo, TransportError>> + Send;

    /// Connects to a peer that may be reachable again, ignoring the backoff that follows failed dials.
    ///
    /// The caller is responsible for limiting the rate of attempts. Other callers still fail fast while the
    /// peer is in backoff.
    ///
    /// # Errors
    /// As for [`connect`](Self::connect).
    fn reconnect(&self, contact: Contact) -> impl Future<Output = Result<PeerInfo, TransportError>> + Send {
        self.connect(Target::Contact(contact))
    }

    /// Sends a small frame unreliably over the existing connection to `to`. Never blocks or dials.
    ///
    /// # Errors
    /// [`TransportError::NotConnected`], or [`TransportError::TooLarge`] if the frame does not fit in one
    /// packet. A full send buffer is not an error: the oldest datagrams are dropped and counted instead.
    fn datagram(&self, to: NodeId, frame: Frame) -> Result<(), TransportError>;

    /// Returns the sender for a lane to `to`, dialling if necessary. Reuse the sender to avoid repeated
    /// lookups.
    ///
    /// A lane closes with its connection. Call this method again to get a new one.
    ///
    /// # Errors
    /// Fails if no connection can be established, or if `lane` is out of range.
    fn lane(
        &self,
        to: NodeId,
        lane: LaneId,
    ) -> impl Future<Output = Result<LaneSender, TransportError>> + Send;

    /// Opens a stream to `to` and sends its first frame, dialling if necessary.
    ///
    /// # Errors
    /// Fails if the connection or the stream cannot be opened. The first frame is not delivered in that case.
    fn stream(
        &self,
        to: NodeId,
        first: Frame,
    ) -> impl Future<Output = Result<(Self::Tx, Self::Rx), TransportError>> + Send;

    /// Returns the live connections.
    fn peers(&self) -> Vec<PeerInfo>;

    /// Returns whether there is a live connection to `id`.
    fn is_connected(&self, id: &NodeId) -> bool {
        self.peers().iter().any(|peer| peer.id == *id)
    }

    /// Returns how long this node has been waiting for a connected peer to acknowledge data.
    ///
    /// Returns `None` until an acknowledgement is overdue, which takes one second or eight round trips,
    /// whichever is longer.
    fn silent_for(&self, id: &NodeId) -> Option<Duration> {
        let _ = id;
        None
    }

    /// Returns whether a connected peer's acknowledgement is a quarter of a second late. One lost packet can cause that.
    fn is_ack_late(&self, id: &NodeId) -> bool {
        self.silent_for(id).is_some()
    }

    /// Returns the number of bytes that have left for a peer on its current connection, or 0 if that is unknown.
    fn sent_bytes(&self, _id: &NodeId) -> u64 {
        0
    }

    /// Returns whether all peers are in this process and the transport reads only tokio's clock.
    ///
    /// If so, higher layers measure leases on tokio's clock too, so that leases work with paused time.
    fn is_in_process(&self) -> bool {
        false
    }
}

/// Returns whether an acknowledgement is overdue.
pub(crate) fn is_overdue(waited: Duration, rtt: Duration) -> bool {
    waited >= (rtt * 8).max(Duration::from_secs(1))
}

/// A transport that accepts liveness hints from a failure detector, which notices failures much sooner than
/// the transport's own timeouts do.
pub trait HangUp: Transport {
    /// Closes all connections to `id` immediately. Pending operations fail as if the connection had been
    /// lost.
    ///
    /// If the peer is still alive, it sees [`CloseReason::GivenUp`]. Either side may reconnect.
    fn hang_up(&self, id: &NodeId);

    /// Closes the connection if the peer does not respond on it but is reachable by a new handshake, for
    /// example after an address change. During a temporary outage, the connection is kept.
    fn hang_up_if_dead(&self, _id: &NodeId) {}

    /// Clears the dial backoff for `id`, so that the next connection attempt starts immediately.
    fn is_back(&self, _id: &NodeId) {}
}

/// Handler state attached to one lane for the lifetime of its connection.
///
/// ```
/// let mut memory = macula_transport::LaneMemory::default();
/// *memory.of::<u32>() += 2;
/// assert_eq!(*memory.of::<u32>(), 2);
/// ```
#[derive(Debug, Default)]
pub struct LaneMemory(Option<Box<dyn Any + Send>>);

impl LaneMemory {
    /// Returns the stored value. If there is none, or it has a different type, stores `M::default()` first.
    pub fn of<M: Default + Send + 'static>(&mut self) -> &mut M {
        if !self.0.as_ref().is_some_and(|memory| memory.is::<M>()) {
            self.0 = Some(Box::<M>::default());
        }
        let memory = self.0.as_mut().and_then(|memory| memory.downcast_mut());
        memory.expect("the value was just checked or replaced")
    }
}

/// The handler for a transport's incoming traffic. Methods may be called concurrently for different peers.
pub trait Inbound<T: Transport>: Send + Sync + 'static {
    /// Handles a peer connecting or disconnecting. Must not block.
    fn on_peer(&self, event: PeerEvent);

    /// Handles a datagram. Must not block.
    fn on_datagram(&self, from: NodeId, frame: Frame);

    /// Handles a lane frame. The lane's next frame is not read until this completes, so waiting here applies
    /// back-pressure to that lane of that peer only.
    fn on_lane(&self, from: NodeId, lane: LaneId, frame: Frame) -> impl Future<Output = ()> + Send;

    /// Like [`on_lane`](Self::on_lane), with state that persists across the frames of one lane on one
    /// connection.
    ///
    /// Transports call this method, which forwards to `on_lane` by default.
    fn on_lane_with(
        &self,
        from: NodeId,
        lane: LaneId,
        frame: Frame,
        memory: &mut LaneMemory,
    ) -> impl Future<Output = ()> + Send {
        let _ = memory;
        self.on_lane(from, lane, frame)
    }

    /// Signals that a lane has no more buffered frames, so the handler should flush anything that it has
    /// batched.
    ///
    /// Called before the lane waits for more data, and when it ends. Must not block.
    fn on_lane_pause(&self, _from: NodeId, _lane: LaneId) {}

    /// Handles a stream opened by a peer. Runs in its own task, which is dropped when the connection closes.
    fn on_stream(&self, from: NodeId, first: Frame, tx: T::Tx, rx: T::Rx) -> impl Future<Output = ()> + Send;
}

/// The sending half of a stream. Dropping it unfinished resets the stream with [`ResetCode::CANCELLED`].
pub trait StreamTx: Send + 'static {
    /// Sends a frame, waiting while the peer's receive window is full.
    ///
    /// # Errors
    /// [`StreamError::Stopped`] if the peer stopped reading, or [`StreamError::Lost`] if the connection was
    /// lost.
    fn send(&mut self, frame: Frame) -> impl Future<Output = Result<(), StreamError>> + Send;

    /// Sends a batch of frames in order. If the future is dropped or fails, some of them may have been sent.
    ///
    /// # Errors
    /// As for [`send`](Self::send).
    fn send_batch(&mut self, batch: FrameBatch) -> impl Future<Output = Result<(), StreamError>> + Send {
        async {
            for frame in batch.into_frames() {
                self.send(frame).await?;
            }
            Ok(())
        }
    }

    /// Returns a token that is cancelled when the connection starts a graceful close. Callers should then
    /// start no new work on this stream and open another one, which will use a new connection.
    fn draining(&self) -> CancellationToken;

    /// Ends the stream gracefully. Frames that were already sent are still delivered.
    ///
    /// # Errors
    /// [`StreamError`] if the stream is already closed.
    fn finish(&mut self) -> Result<(), StreamError>;

    /// Aborts the stream. The peer sees `code` as soon as possible, and frames in flight may be discarded.
    fn reset(&mut self, code: ResetCode);

    /// Waits until the peer stops reading or has acknowledged everything after `finish`.
    ///
    /// # Errors
    /// [`StreamError::Stopped`] with the peer's code, or [`StreamError::Lost`] if the connection was lost.
    fn closed(&mut self) -> impl Future<Output = Result<(), StreamError>> + Send;
}

/// The receiving half of a stream. Dropping it before the end tells the peer to stop sending.
pub trait StreamRx: Send + 'static {
    /// Receives the next frame, or `None` once the peer has finished the stream.
    ///
    /// # Errors
    /// [`StreamError::Reset`] if the peer aborted the stream, [`StreamError::Lost`] if the connection was
    /// lost, or [`StreamError::Proto`] if a frame is malformed.
    fn recv(&mut self) -> impl Future<Output = Result<Option<Frame>, StreamError>> + Send;

    /// Hints that many small frames will follow, so that the transport can read in larger batches.
    fn expect_many(&mut self) {}

    /// Asks the peer to stop sending.
    fn stop(&mut self, code: ResetCode);
}
