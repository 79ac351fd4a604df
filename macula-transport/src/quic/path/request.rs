//! Transport-level requests between peers, one per stream.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_proto::{Frame, FrameKind, RateLimit, decode_addrs, encode_addrs, wire};
use prost::Message;
use tokio::time::timeout;

use crate::metrics::Dropped;
use crate::quic::link::Link;
use crate::quic::stream::{FrameReader, QuicRx, QuicTx, halves};
use crate::quic::transport::Inner;
use crate::{Refusal, ResetCode, StreamRx as _, StreamTx as _};

/// Per-peer request rate limit. Each request may cause this node to send a few packets to other addresses.
const REQUESTS: RateLimit = RateLimit::new(10, Duration::from_secs(10));

/// Timeout for a response.
pub(super) const TIMEOUT: Duration = Duration::from_secs(5);

pub(super) fn frame(kind: FrameKind, header: &impl Message) -> Option<Frame> {
    Frame::new(kind, header, Bytes::new()).ok()
}

/// Opens a stream and sends a request on it.
pub(super) async fn open(
    link: &Arc<Link>,
    kind: FrameKind,
    request: &impl Message,
) -> Option<(QuicTx, QuicRx)> {
    let (tx, rx) = link.connection.open_bi().await.ok()?;
    let (mut tx, rx) = halves(link, tx, FrameReader::new(rx));
    link.expect_answer_now();
    tx.send(frame(kind, request)?).await.ok()?;
    Some((tx, rx))
}

/// Sends a request and returns its answer, or `None` if none arrives in time.
pub(super) async fn ask(link: &Arc<Link>, kind: FrameKind, request: &impl Message) -> Option<Answer> {
    let exchange = async {
        let (mut tx, mut rx) = open(link, kind, request).await?;
        tx.finish().ok()?;
        Answer::from_frame(&rx.recv().await.ok()??)
    };
    timeout(TIMEOUT, exchange).await.ok()?
}

/// The contents of a [`wire::PathAnswer`].
#[derive(Debug)]
pub(super) struct Answer {
    pub(super) observed: SocketAddr,
    pub(super) result: Result<(), Refusal>,
}

impl Answer {
    pub(super) fn from_frame(frame: &Frame) -> Option<Self> {
        let answer: wire::PathAnswer = frame.header().ok()?;
        let result = match answer.refusal {
            0 => Ok(()),
            code => Err(Refusal::from_code(code, &answer.reason)),
        };
        Some(Self { observed: *decode_addrs(&answer.observed).ok()?.first()?, result })
    }

    pub(super) fn to_frame(&self) -> Option<Frame> {
        let refusal = self.result.as_ref().err();
        let answer = wire::PathAnswer {
            observed: encode_addrs(&[self.observed]),
            refusal: refusal.map_or(0, Refusal::code),
            reason: refusal.map(Refusal::reason_text).unwrap_or_default(),
        };
        frame(FrameKind::PATH_ANSWER, &answer)
    }
}

impl Inner {
    /// Serves a stream whose first frame belongs to the transport.
    pub(crate) async fn on_path_request(
        self: &Arc<Self>,
        link: &Arc<Link>,
        first: Frame,
        mut tx: QuicTx,
        mut rx: QuicRx,
    ) {
        // Introductions are triggered by non-members, so they do not count against the peer's budget. The
        // peer's handshake rate limit bounds them.
        let is_limited = first.kind() != FrameKind::PATH_INTRODUCE;
        if is_limited && !link.path.state.lock().requests.try_acquire(REQUESTS, self.config.clock.now()) {
            return tx.reset(ResetCode::OVERLOADED);
        }
        let is_leg = link.path.leg().is_some();
        let result = match first.kind() {
            FrameKind::PATH_PUNCH if link.path.token.is_some() => {
                return self.on_punch(link, &first, tx, rx).await;
            }
            FrameKind::PATH_OBSERVED if is_leg => return self.on_observed(link, &first),
            FrameKind::PATH_DIAL_BACK if is_leg => self.paths.on_dial_back(link, &first).await,
            FrameKind::PATH_RESERVE if is_leg => self.on_reserve(link),
            FrameKind::PATH_INTRODUCE if is_leg => self.on_introduce(&first),
            _ => {
                link.metrics.dropped(Dropped::UnknownKind);
                tx.reset(ResetCode::UNKNOWN);
                return rx.stop(ResetCode::UNKNOWN);
            }
        };
        if let Some(answer) = (Answer { observed: link.real_remote(), result }).to_frame()
            && tx.send(answer).await.is_ok()
        {
            let _ = tx.finish();
            // Read to the end, to avoid sending STOP_SENDING to the requester.
            let _ = timeout(TIMEOUT, rx.recv()).await;
        }
    }
}
