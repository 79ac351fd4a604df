//! [`AnyTransport`], which selects a transport at run time.

use std::fmt;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use macula_proto::erase::BoxFuture;
use macula_proto::{Contact, Frame, NodeId};
use tokio_util::sync::CancellationToken;

use crate::{
    FrameBatch, HangUp, Inbound, LaneId, LaneMemory, LaneSender, PeerEvent, PeerInfo, QuicRx, QuicTransport,
    QuicTx, ResetCode, StreamError, StreamRx, StreamTx, Target, Transport, TransportError,
};

/// Either a [`QuicTransport`] or any other [`Transport`], without a type parameter.
///
/// QUIC is dispatched statically and allocates nothing extra. Other transports are boxed, which costs one
/// allocation per asynchronous operation.
#[derive(Clone)]
pub struct AnyTransport(Dispatch<QuicTransport, Arc<dyn DynTransport>>);

/// The sending half of a stream of an [`AnyTransport`].
pub struct AnyTx(Dispatch<QuicTx, Box<dyn DynTx>>);

/// The receiving half of a stream of an [`AnyTransport`].
pub struct AnyRx(Dispatch<QuicRx, Box<dyn DynRx>>);

#[derive(Clone)]
enum Dispatch<Q, C> {
    Quic(Q),
    Custom(C),
}

/// Evaluates the same expression for either variant.
macro_rules! dispatch {
    ($value:expr, $inner:ident => $body:expr) => {
        match $value {
            Dispatch::Quic($inner) => $body,
            Dispatch::Custom($inner) => $body,
        }
    };
}

impl AnyTransport {
    /// Wraps a custom transport. Use [`From`] for a [`QuicTransport`], which avoids boxing.
    pub fn custom(transport: impl HangUp) -> Self {
        Self(Dispatch::Custom(Arc::new(Boxed(transport))))
    }

    /// Returns the QUIC transport, or `None` for a custom one.
    pub const fn as_quic(&self) -> Option<&QuicTransport> {
        match &self.0 {
            Dispatch::Quic(quic) => Some(quic),
            Dispatch::Custom(_) => None,
        }
    }

    /// Returns the address of the QUIC socket, or the first address that a custom transport advertises.
    ///
    /// Returns `0.0.0.0:0` if a custom transport advertises none.
    pub fn local_addr(&self) -> SocketAddr {
        match &self.0 {
            Dispatch::Quic(quic) => quic.local_addr(),
            Dispatch::Custom(custom) => {
                custom.local().addrs.first().copied().unwrap_or((Ipv4Addr::UNSPECIFIED, 0).into())
            }
        }
    }
}

impl From<QuicTransport> for AnyTransport {
    fn from(quic: QuicTransport) -> Self {
        Self(Dispatch::Quic(quic))
    }
}

impl Transport for AnyTransport {
    type Tx = AnyTx;
    type Rx = AnyRx;

    #[inline]
    fn local(&self) -> Contact {
        dispatch!(&self.0, inner => inner.local())
    }

    async fn serve<H: Inbound<Self>>(&self, handler: H, stop: CancellationToken) {
        match &self.0 {
            Dispatch::Quic(quic) => quic.serve(QuicInbound(handler), stop).await,
            Dispatch::Custom(custom) => custom.serve(Box::new(Boxed(handler)), stop).await,
        }
    }

    async fn connect(&self, target: Target) -> Result<PeerInfo, TransportError> {
        dispatch!(&self.0, inner => inner.connect(target).await)
    }

    async fn reconnect(&self, contact: Contact) -> Result<PeerInfo, TransportError> {
        dispatch!(&self.0, inner => inner.reconnect(contact).await)
    }

    #[inline]
    fn datagram(&self, to: NodeId, frame: Frame) -> Result<(), TransportError> {
        dispatch!(&self.0, inner => inner.datagram(to, frame))
    }

    async fn lane(&self, to: NodeId, lane: LaneId) -> Result<LaneSender, TransportError> {
        dispatch!(&self.0, inner => inner.lane(to, lane).await)
    }

    async fn stream(&self, to: NodeId, first: Frame) -> Result<(AnyTx, AnyRx), TransportError> {
        match &self.0 {
            Dispatch::Quic(quic) => quic.stream(to, first).await.map(|(tx, rx)| quic_halves(tx, rx)),
            Dispatch::Custom(custom) => custom.stream(to, first).await,
        }
    }

    fn peers(&self) -> Vec<PeerInfo> {
        dispatch!(&self.0, inner => inner.peers())
    }

    #[inline]
    fn is_connected(&self, id: &NodeId) -> bool {
        dispatch!(&self.0, inner => inner.is_connected(id))
    }

    #[inline]
    fn silent_for(&self, id: &NodeId) -> Option<Duration> {
        dispatch!(&self.0, inner => inner.silent_for(id))
    }

    fn is_ack_late(&self, id: &NodeId) -> bool {
        dispatch!(&self.0, inner => inner.is_ack_late(id))
    }

    fn sent_bytes(&self, id: &NodeId) -> u64 {
        dispatch!(&self.0, inner => inner.sent_bytes(id))
    }

    fn is_in_process(&self) -> bool {
        dispatch!(&self.0, inner => inner.is_in_process())
    }
}

impl HangUp for AnyTransport {
    fn hang_up(&self, id: &NodeId) {
        dispatch!(&self.0, inner => inner.hang_up(id));
    }

    fn hang_up_if_dead(&self, id: &NodeId) {
        dispatch!(&self.0, inner => inner.hang_up_if_dead(id));
    }

    fn is_back(&self, id: &NodeId) {
        dispatch!(&self.0, inner => inner.is_back(id));
    }
}

impl StreamTx for AnyTx {
    async fn send(&mut self, frame: Frame) -> Result<(), StreamError> {
        dispatch!(&mut self.0, inner => inner.send(frame).await)
    }

    async fn send_batch(&mut self, batch: FrameBatch) -> Result<(), StreamError> {
        dispatch!(&mut self.0, inner => inner.send_batch(batch).await)
    }

    #[inline]
    fn draining(&self) -> CancellationToken {
        dispatch!(&self.0, inner => inner.draining())
    }

    #[inline]
    fn finish(&mut self) -> Result<(), StreamError> {
        dispatch!(&mut self.0, inner => inner.finish())
    }

    fn reset(&mut self, code: ResetCode) {
        dispatch!(&mut self.0, inner => inner.reset(code));
    }

    async fn closed(&mut self) -> Result<(), StreamError> {
        dispatch!(&mut self.0, inner => inner.closed().await)
    }
}

impl StreamRx for AnyRx {
    async fn recv(&mut self) -> Result<Option<Frame>, StreamError> {
        dispatch!(&mut self.0, inner => inner.recv().await)
    }

    fn expect_many(&mut self) {
        dispatch!(&mut self.0, inner => inner.expect_many());
    }

    fn stop(&mut self, code: ResetCode) {
        dispatch!(&mut self.0, inner => inner.stop(code));
    }
}

impl fmt::Debug for AnyTransport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Dispatch::Quic(quic) => quic.fmt(f),
            Dispatch::Custom(custom) => write!(f, "AnyTransport({})", custom.local().id.short()),
        }
    }
}

impl fmt::Debug for AnyTx {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AnyTx").finish_non_exhaustive()
    }
}

impl fmt::Debug for AnyRx {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AnyRx").finish_non_exhaustive()
    }
}

#[inline]
const fn quic_halves(tx: QuicTx, rx: QuicRx) -> (AnyTx, AnyRx) {
    (AnyTx(Dispatch::Quic(tx)), AnyRx(Dispatch::Quic(rx)))
}

fn custom_halves(tx: impl StreamTx, rx: impl StreamRx) -> (AnyTx, AnyRx) {
    (AnyTx(Dispatch::Custom(Box::new(Boxed(tx)))), AnyRx(Dispatch::Custom(Box::new(Boxed(rx)))))
}

/// Passes QUIC traffic to a handler without boxing the handler's futures.
struct QuicInbound<H>(H);

impl<H: Inbound<AnyTransport>> Inbound<QuicTransport> for QuicInbound<H> {
    fn on_peer(&self, event: PeerEvent) {
        self.0.on_peer(event);
    }

    fn on_datagram(&self, from: NodeId, frame: Frame) {
        self.0.on_datagram(from, frame);
    }

    fn on_lane(&self, from: NodeId, lane: LaneId, frame: Frame) -> impl Future<Output = ()> + Send {
        self.0.on_lane(from, lane, frame)
    }

    fn on_lane_with(
        &self,
        from: NodeId,
        lane: LaneId,
        frame: Frame,
        memory: &mut LaneMemory,
    ) -> impl Future<Output = ()> + Send {
        self.0.on_lane_with(from, lane, frame, memory)
    }

    fn on_lane_pause(&self, from: NodeId, lane: LaneId) {
        self.0.on_lane_pause(from, lane);
    }

    fn on_stream(
        &self,
        from: NodeId,
        first: Frame,
        tx: QuicTx,
        rx: QuicRx,
    ) -> impl Future<Output = ()> + Send {
        let (tx, rx) = quic_halves(tx, rx);
        self.0.on_stream(from, first, tx, rx)
    }
}

/// Passes a custom transport's traffic to a boxed handler.
struct CustomInbound(Box<dyn DynInbound>);

impl<T: Transport> Inbound<T> for CustomInbound {
    fn on_peer(&self, event: PeerEvent) {
        self.0.on_peer(event);
    }

    fn on_datagram(&self, from: NodeId, frame: Frame) {
        self.0.on_datagram(from, frame);
    }

    async fn on_lane(&self, from: NodeId, lane: LaneId, frame: Frame) {
        self.0.on_lane_with(from, lane, frame, &mut LaneMemory::default()).await;
    }

    async fn on_lane_with(&self, from: NodeId, lane: LaneId, frame: Frame, memory: &mut LaneMemory) {
        self.0.on_lane_with(from, lane, frame, memory).await;
    }

    fn on_lane_pause(&self, from: NodeId, lane: LaneId) {
        self.0.on_lane_pause(from, lane);
    }

    fn on_stream(&self, from: NodeId, first: Frame, tx: T::Tx, rx: T::Rx) -> impl Future<Output = ()> + Send {
        let (tx, rx) = custom_halves(tx, rx);
        self.0.on_stream(from, first, tx, rx)
    }
}

/// Implements the object-safe traits below by boxing the futures of the wrapped value.
struct Boxed<T>(T);

/// Object-safe form of [`Transport`] and [`HangUp`].
trait DynTransport: Send + Sync {
    fn local(&self) -> Contact;
    fn serve(&self, handler: Box<dyn DynInbound>, stop: CancellationToken) -> BoxFuture<'_, ()>;
    fn connect(&self, target: Target) -> BoxFuture<'_, Result<PeerInfo, TransportError>>;
    fn reconnect(&self, contact: Contact) -> BoxFuture<'_, Result<PeerInfo, TransportError>>;
    fn datagram(&self, to: NodeId, frame: Frame) -> Result<(), TransportError>;
    fn lane(&self, to: NodeId, lane: LaneId) -> BoxFuture<'_, Result<LaneSender, TransportError>>;
    fn stream(&self, to: NodeId, first: Frame) -> BoxFuture<'_, Result<(AnyTx, AnyRx), TransportError>>;
    fn peers(&self) -> Vec<PeerInfo>;
    fn is_connected(&self, id: &NodeId) -> bool;
    fn silent_for(&self, id: &NodeId) -> Option<Duration>;
    fn is_ack_late(&self, id: &NodeId) -> bool;
    fn sent_bytes(&self, id: &NodeId) -> u64;
    fn is_in_process(&self) -> bool;
    fn hang_up(&self, id: &NodeId);
    fn hang_up_if_dead(&self, id: &NodeId);
    fn is_back(&self, id: &NodeId);
}

impl<T: HangUp> DynTransport for Boxed<T> {
    fn local(&self) -> Contact {
        self.0.local()
    }

    fn serve(&self, handler: Box<dyn DynInbound>, stop: CancellationToken) -> BoxFuture<'_, ()> {
        Box::pin(self.0.serve(CustomInbound(handler), stop))
    }

    fn connect(&self, target: Target) -> BoxFuture<'_, Result<PeerInfo, TransportError>> {
        Box::pin(self.0.connect(target))
    }

    fn reconnect(&self, contact: Contact) -> BoxFuture<'_, Result<PeerInfo, TransportError>> {
        Box::pin(self.0.reconnect(contact))
    }

    fn datagram(&self, to: NodeId, frame: Frame) -> Result<(), TransportError> {
        self.0.datagram(to, frame)
    }

    fn lane(&self, to: NodeId, lane: LaneId) -> BoxFuture<'_, Result<LaneSender, TransportError>> {
        Box::pin(self.0.lane(to, lane))
    }

    fn stream(&self, to: NodeId, first: Frame) -> BoxFuture<'_, Result<(AnyTx, AnyRx), TransportError>> {
        Box::pin(async move { self.0.stream(to, first).await.map(|(tx, rx)| custom_halves(tx, rx)) })
    }

    fn peers(&self) -> Vec<PeerInfo> {
        self.0.peers()
    }

    fn is_connected(&self, id: &NodeId) -> bool {
        self.0.is_connected(id)
    }

    fn silent_for(&self, id: &NodeId) -> Option<Duration> {
        self.0.silent_for(id)
    }

    fn is_ack_late(&self, id: &NodeId) -> bool {
        self.0.is_ack_late(id)
    }

    fn sent_bytes(&self, id: &NodeId) -> u64 {
        self.0.sent_bytes(id)
    }

    fn is_in_process(&self) -> bool {
        self.0.is_in_process()
    }

    fn hang_up(&self, id: &NodeId) {
        self.0.hang_up(id);
    }

    fn hang_up_if_dead(&self, id: &NodeId) {
        self.0.hang_up_if_dead(id);
    }

    fn is_back(&self, id: &NodeId) {
        self.0.is_back(id);
    }
}

/// Object-safe form of [`Inbound`].
trait DynInbound: Send + Sync {
    fn on_peer(&self, event: PeerEvent);
    fn on_datagram(&self, from: NodeId, frame: Frame);
    fn on_lane_with<'a>(
        &'a self,
        from: NodeId,
        lane: LaneId,
        frame: Frame,
        memory: &'a mut LaneMemory,
    ) -> BoxFuture<'a, ()>;
    fn on_lane_pause(&self, from: NodeId, lane: LaneId);
    fn on_stream(&self, from: NodeId, first: Frame, tx: AnyTx, rx: AnyRx) -> BoxFuture<'_, ()>;
}

impl<H: Inbound<AnyTransport>> DynInbound for Boxed<H> {
    fn on_peer(&self, event: PeerEvent) {
        self.0.on_peer(event);
    }

    fn on_datagram(&self, from: NodeId, frame: Frame) {
        self.0.on_datagram(from, frame);
    }

    fn on_lane_with<'a>(
        &'a self,
        from: NodeId,
        lane: LaneId,
        frame: Frame,
        memory: &'a mut LaneMemory,
    ) -> BoxFuture<'a, ()> {
        Box::pin(self.0.on_lane_with(from, lane, frame, memory))
    }

    fn on_lane_pause(&self, from: NodeId, lane: LaneId) {
        self.0.on_lane_pause(from, lane);
    }

    fn on_stream(&self, from: NodeId, first: Frame, tx: AnyTx, rx: AnyRx) -> BoxFuture<'_, ()> {
        Box::pin(self.0.on_stream(from, first, tx, rx))
    }
}

/// Object-safe form of [`StreamTx`].
trait DynTx: Send {
    fn send(&mut self, frame: Frame) -> BoxFuture<'_, Result<(), StreamError>>;
    fn send_batch(&mut self, batch: FrameBatch) -> BoxFuture<'_, Result<(), StreamError>>;
    fn draining(&self) -> CancellationToken;
    fn finish(&mut self) -> Result<(), StreamError>;
    fn reset(&mut self, code: ResetCode);
    fn closed(&mut self) -> BoxFuture<'_, Result<(), StreamError>>;
}

impl<T: StreamTx> DynTx for Boxed<T> {
    fn send(&mut self, frame: Frame) -> BoxFuture<'_, Result<(), StreamError>> {
        Box::pin(self.0.send(frame))
    }

    fn send_batch(&mut self, batch: FrameBatch) -> BoxFuture<'_, Result<(), StreamError>> {
        Box::pin(self.0.send_batch(batch))
    }

    fn draining(&self) -> CancellationToken {
        self.0.draining()
    }

    fn finish(&mut self) -> Result<(), StreamError> {
        self.0.finish()
    }

    fn reset(&mut self, code: ResetCode) {
        self.0.reset(code);
    }

    fn closed(&mut self) -> BoxFuture<'_, Result<(), StreamError>> {
        Box::pin(self.0.closed())
    }
}

/// Object-safe form of [`StreamRx`].
trait DynRx: Send {
    fn recv(&mut self) -> BoxFuture<'_, Result<Option<Frame>, StreamError>>;
    fn expect_many(&mut self);
    fn stop(&mut self, code: ResetCode);
}

impl<T: StreamRx> DynRx for Boxed<T> {
    fn recv(&mut self) -> BoxFuture<'_, Result<Option<Frame>, StreamError>> {
        Box::pin(self.0.recv())
    }

    fn expect_many(&mut self) {
        self.0.expect_many();
    }

    fn stop(&mut self, code: ResetCode) {
        self.0.stop(code);
    }
}

/// Aborts a stream that has no handler.
pub fn reject_stream(mut tx: AnyTx, mut rx: AnyRx) {
    tx.reset(ResetCode::UNKNOWN);
    rx.stop(ResetCode::UNKNOWN);
}
