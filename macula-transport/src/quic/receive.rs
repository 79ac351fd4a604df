//! Delivery of a link's incoming traffic to the handler.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use macula_proto::limits::FRAME_BYTES_MAX;
use macula_proto::{Frame, FrameDecoder, FrameKind, Service, wire};
use quinn::{RecvStream, SendStream};
use tokio::task::coop::consume_budget;
use tokio::task::{JoinError, JoinSet};
use tokio::time::timeout;

use super::link::Link;
use super::stream::{FrameReadError, FrameReader, code, halves};
use super::transport::{Inner, QuicTransport};
use crate::metrics::Dropped;
use crate::{CloseReason, Inbound, LaneId, LaneMemory, PeerEvent, ResetCode};

/// A type-erased handler. It costs one boxed future per link instead of one per frame.
pub(crate) trait Receiver: Send + Sync {
    fn on_peer(&self, event: PeerEvent);
    fn run(self: Arc<Self>, inner: Arc<Inner>, link: Arc<Link>) -> Pin<Box<dyn Future<Output = ()> + Send>>;
}

/// Adapts an [`Inbound`] handler to [`Receiver`].
pub(crate) struct Handler<H>(pub(crate) H);

impl<H: Inbound<QuicTransport>> Receiver for Handler<H> {
    fn on_peer(&self, event: PeerEvent) {
        self.0.on_peer(event);
    }

    fn run(self: Arc<Self>, inner: Arc<Inner>, link: Arc<Link>) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        Box::pin(receive(self, inner, link))
    }
}

/// Reads from a link until it closes, and then delivers the remaining lane frames that QUIC has already
/// acknowledged.
async fn receive<H: Inbound<QuicTransport>>(handler: Arc<Handler<H>>, inner: Arc<Inner>, link: Arc<Link>) {
    let mut lanes = JoinSet::new();
    let mut streams = JoinSet::new();
    let connection = &link.connection;
    let lane = |recv| read_uni(handler.clone(), inner.clone(), link.clone(), recv);
    let stream = |(send, recv)| read_bi(handler.clone(), inner.clone(), link.clone(), send, recv);
    loop {
        tokio::select! {
            uni = connection.accept_uni() => match uni {
                Ok(recv) => { lanes.spawn(lane(recv)); }
                Err(_ended) => break,
            },
            bi = connection.accept_bi() => match bi {
                // Box the large future, to avoid copying it repeatedly while spawning.
                Ok(halves) => { streams.spawn(Box::pin(stream(halves))); }
                Err(_ended) => break,
            },
            datagram = connection.read_datagram() => match datagram {
                Ok(bytes) => on_datagram(&handler.0, &link, bytes),
                Err(_ended) => break,
            },
            Some(done) = lanes.join_next() => close_if_panicked(&link, done),
            Some(done) = streams.join_next() => note_panic(&link, done),
        }
    }
    // The connection is closed, so these calls return any buffered items and then fail without waiting.
    while let Ok(bytes) = connection.read_datagram().await {
        on_datagram(&handler.0, &link, bytes);
    }
    while let Ok(recv) = connection.accept_uni().await {
        lanes.spawn(lane(recv));
    }
    streams.abort_all();
    let handed_over = async { while lanes.join_next().await.is_some() {} };
    if timeout(inner.config.drain, handed_over).await.is_err() {
        tracing::warn!(peer = %link.id.short(), "dropped frames of a closed connection because their handler is too slow");
    }
}

fn on_datagram<H: Inbound<QuicTransport>>(handler: &H, link: &Link, bytes: Bytes) {
    let mut decoder = FrameDecoder::default();
    decoder.feed(bytes);
    match decoder.next_frame() {
        // Pings keep NAT mappings alive, but must not keep an idle connection open.
        Ok(Some(frame)) if frame.kind() == FrameKind::PING => link.count_received_untouched(&frame),
        Ok(Some(frame)) if decoder.pending_bytes() == 0 => {
            link.count_received(&frame);
            if is_deliverable(link, &frame) {
                handler.on_datagram(link.id, frame);
            }
        }
        _ => link.metrics.dropped(Dropped::BadFrame),
    }
}

/// Returns whether the frame belongs to a higher layer. Other frames, except pings, are counted as dropped.
fn is_deliverable(link: &Link, frame: &Frame) -> bool {
    let known = !matches!(frame.kind().service(), Service::Unknown | Service::Transport);
    if !known && frame.kind() != FrameKind::PING {
        link.metrics.dropped(Dropped::UnknownKind);
    }
    known
}

/// Reads a unidirectional stream, which is either a lane or the peer's GO_AWAY.
async fn read_uni<H: Inbound<QuicTransport>>(
    handler: Arc<Handler<H>>,
    inner: Arc<Inner>,
    link: Arc<Link>,
    recv: RecvStream,
) {
    let mut reader = FrameReader::new(recv);
    let Some(first) = first_frame(&inner, &link, &mut reader).await else { return };
    match first.kind() {
        FrameKind::LANE_OPEN => match claim_lane(&link, &first) {
            Some(lane) => {
                link.older.are_read(lane, false).await;
                read_lane(&handler.0, &link, lane, reader).await;
                link.lanes_read.add(lane);
            }
            None => broken(&link, "invalid or duplicate lane"),
        },
        FrameKind::GO_AWAY => read_go_away(&inner, &link, &first, reader).await,
        _ => {
            link.metrics.dropped(Dropped::UnknownKind);
            let _ = reader.source.stop(code(ResetCode::UNKNOWN));
        }
    }
}

async fn read_lane<H: Inbound<QuicTransport>>(
    handler: &H,
    link: &Link,
    lane: LaneId,
    mut reader: FrameReader<RecvStream>,
) {
    reader.widen();
    let pause = Pause { handler, link, lane };
    let mut memory = LaneMemory::default();
    loop {
        let next = match reader.buffered() {
            Ok(None) => {
                pause.now();
                reader.next().await
            }
            buffered => buffered.map_err(FrameReadError::Proto),
        };
        match next {
            Ok(Some(frame)) if frame.kind() == FrameKind::LANE_FOLLOWS => {
                link.older.are_read(lane, true).await;
            }
            Ok(Some(frame)) => {
                link.count_received_untouched(&frame);
                if is_deliverable(link, &frame) {
                    handler.on_lane_with(link.id, lane, frame, &mut memory).await;
                }
                // Yield periodically, so that a busy lane cannot starve other connections.
                consume_budget().await;
            }
            Ok(None) | Err(FrameReadError::Read(_)) => return,
            Err(FrameReadError::Proto(error)) => return broken(link, &error.to_string()),
        }
    }
}

/// A guard that calls the handler's `on_lane_pause` whenever `now` is called, and once more on drop.
struct Pause<'a, H: Inbound<QuicTransport>> {
    handler: &'a H,
    link: &'a Link,
    lane: LaneId,
}

impl<H: Inbound<QuicTransport>> Pause<'_, H> {
    fn now(&self) {
        self.link.touch();
        self.handler.on_lane_pause(self.link.id, self.lane);
    }
}

impl<H: Inbound<QuicTransport>> Drop for Pause<'_, H> {
    fn drop(&mut self) {
        self.now();
    }
}

/// Marks a lane as open. Returns `None` if the lane is invalid or was already opened.
fn claim_lane(link: &Link, first: &Frame) -> Option<LaneId> {
    let lane = first.header::<wire::LaneOpen>().ok()?.lane;
    let lane = u8::try_from(lane).ok().filter(|lane| usize::from(*lane) < LaneId::COUNT)?;
    let bit = 1 << lane;
    let taken = link.lanes_in.fetch_or(bit, Relaxed) & bit != 0;
    (!taken).then_some(LaneId(lane))
}

async fn read_go_away(
    inner: &Arc<Inner>,
    link: &Arc<Link>,
    first: &Frame,
    mut reader: FrameReader<RecvStream>,
) {
    let Ok(go_away) = first.header::<wire::GoAway>() else { return broken(link, "malformed GO_AWAY frame") };
    if link.go_away_seen.swap(true, Relaxed) {
        return broken(link, "duplicate GO_AWAY frame");
    }
    inner.begin_drain(link, CloseReason::from_code(u64::from(go_away.code)));
    // The peer ends this stream once it has flushed its lanes and streams.
    while let Ok(Some(_)) = reader.next().await {}
    link.peer_drained.cancel();
}

/// Reads the first frame of a bidirectional stream, and passes the stream to the handler.
async fn read_bi<H: Inbound<QuicTransport>>(
    handler: Arc<Handler<H>>,
    inner: Arc<Inner>,
    link: Arc<Link>,
    send: SendStream,
    recv: RecvStream,
) {
    // Only lanes carry large messages. A peer can open many streams, so each of them may buffer less.
    let (mut tx, mut rx) = halves(&link, send, FrameReader::with_partial_max(recv, 2 * FRAME_BYTES_MAX));
    let Some(first) = first_frame(&inner, &link, rx.reader_mut()).await else { return };
    link.count_received(&first);
    match first.kind().service() {
        Service::Transport => Box::pin(inner.on_path_request(&link, first, tx, rx)).await,
        Service::Unknown => {
            link.metrics.dropped(Dropped::UnknownKind);
            crate::StreamTx::reset(&mut tx, ResetCode::UNKNOWN);
            crate::StreamRx::stop(&mut rx, ResetCode::UNKNOWN);
        }
        Service::Membership | Service::Directory => {
            let _permit = link.control_permits.acquire().await;
            handler.0.on_stream(link.id, first, tx, rx).await;
        }
        _ => handler.0.on_stream(link.id, first, tx, rx).await,
    }
}

async fn first_frame(inner: &Inner, link: &Link, reader: &mut FrameReader<RecvStream>) -> Option<Frame> {
    match timeout(inner.config.first_frame_timeout, reader.next()).await {
        Ok(Ok(Some(frame))) => return Some(frame),
        Ok(Ok(None) | Err(FrameReadError::Read(_))) => {}
        Ok(Err(FrameReadError::Proto(error))) => broken(link, &error.to_string()),
        Err(_elapsed) => link.metrics.dropped(Dropped::SilentStream),
    }
    None
}

fn broken(link: &Link, what: &str) {
    tracing::info!(peer = %link.id.short(), what, "closing a connection after a protocol violation");
    link.metrics.dropped(Dropped::BadFrame);
    link.close(CloseReason::Protocol);
}

/// Closes the link if a lane reader panicked, since its lane would block forever. Reconnecting creates new
/// lanes.
fn close_if_panicked(link: &Link, done: Result<(), JoinError>) {
    if done.as_ref().is_err_and(JoinError::is_panic) {
        link.close(CloseReason::Lost);
    }
    note_panic(link, done);
}

fn note_panic(link: &Link, done: Result<(), JoinError>) {
    if let Err(error) = done
        && error.is_panic()
    {
        tracing::error!(peer = %link.id.short(), %error, "a handler panicked");
    }
}
