//! Carries connections to the admin API between nodes, on streams of [`Service::Admin`](macula_proto::Service::Admin).
//!
//! The node that is asked answers `ADMIN_OPEN` with `ADMIN_OPENED`, whose payload is empty or the reason for a refusal.
//! Both sides then send their bytes in `ADMIN_DATA` frames. The connection ends when either side finishes.
//!
//! `ADMIN_PROBE` is answered in the same way by `ADMIN_PROBED`, after a new handshake with the node that asked.

use std::net::SocketAddr;
use std::sync::Arc;

use arc_swap::ArcSwapOption;
use bytes::{Bytes, BytesMut};
use macula_proto::erase::boxed;
use macula_proto::{Frame, FrameKind, NodeId, decode_addrs, encode_addrs};
use macula_transport::resumable::printable;
use macula_transport::{AnyRx, AnyTransport, AnyTx, ResetCode, StreamError, StreamRx, StreamTx, Transport};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, DuplexStream, duplex, split};
use tokio::sync::Semaphore;

use crate::layers::reject_stream;

/// Maximum number of connections that other nodes have open at once. Further ones are refused.
const CONNECTIONS_MAX: usize = 64;

/// Maximum number of probes that run at once for other nodes. Further ones are refused.
const PROBES_MAX: usize = 4;

/// Maximum number of bytes that are buffered in each direction, and that one frame carries.
const BUFFER_BYTES: usize = 32 * 1024;

/// Time for which a caller's writes are discarded after the other node has closed the connection.
const LINGER: std::time::Duration = std::time::Duration::from_secs(1);

/// An error from connecting to another node's admin API.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RemoteAdminError {
    /// The node does not let this one administer it, for the given reason.
    #[error("{0}")]
    Refused(String),
    /// The node runs an older release, or is a program without the admin API.
    #[error("it runs an older release, or a program without the admin API")]
    Unsupported,
    /// The node already serves the maximum number of connections.
    #[error("it already serves {CONNECTIONS_MAX} remote requests")]
    Overloaded,
    /// The node could not be reached.
    #[error("{0}")]
    Unreachable(String),
}

/// Takes a peer's connection, or returns the reason for refusing it.
pub(crate) type Accept = Box<dyn Fn(NodeId, DuplexStream) -> Result<(), String> + Send + Sync>;

/// The serving side. Clones share the handler and the limit.
#[derive(Clone)]
pub(crate) struct AdminService {
    accept: Arc<ArcSwapOption<Accept>>,
    connections: Arc<Semaphore>,
    probes: Arc<Semaphore>,
}

impl AdminService {
    pub(crate) fn new() -> Self {
        Self {
            accept: Arc::default(),
            connections: Arc::new(Semaphore::new(CONNECTIONS_MAX)),
            probes: Arc::new(Semaphore::new(PROBES_MAX)),
        }
    }

    pub(crate) fn set_handler(&self, accept: Accept) {
        self.accept.store(Some(Arc::new(accept)));
    }

    /// Tests whether this node can connect anew to `from`, and tells it the outcome.
    pub(crate) async fn on_probe(
        &self,
        transport: &AnyTransport,
        from: NodeId,
        request: &Frame,
        mut tx: AnyTx,
        rx: AnyRx,
    ) {
        let Some((quic, addrs)) = transport.as_quic().zip(decode_addrs(request.payload()).ok()) else {
            return reject_stream(tx, rx);
        };
        let Ok(permit) = self.probes.try_acquire() else { return tx.reset(ResetCode::OVERLOADED) };
        let cause = boxed(quic.probe(from, &addrs)).await.err().map(|error| error.to_string());
        drop(permit);
        if tx.send(frame(FrameKind::ADMIN_PROBED, cause.unwrap_or_default().into())).await.is_ok() {
            let _ = tx.finish();
        }
    }

    pub(crate) async fn on_stream(&self, from: NodeId, first: Frame, mut tx: AnyTx, rx: AnyRx) {
        let Some(accept) = self.accept.load_full().filter(|_| first.kind() == FrameKind::ADMIN_OPEN) else {
            return reject_stream(tx, rx);
        };
        let Ok(permit) = self.connections.try_acquire() else { return tx.reset(ResetCode::OVERLOADED) };
        let (ours, theirs) = duplex(BUFFER_BYTES);
        if let Err(reason) = accept(from, theirs) {
            // A refused peer that does not read must not hold a connection's place.
            drop(permit);
            if tx.send(frame(FrameKind::ADMIN_OPENED, reason.into())).await.is_ok() {
                let _ = tx.finish();
            }
        } else if tx.send(frame(FrameKind::ADMIN_OPENED, Bytes::new())).await.is_ok() {
            relay(ours, tx, rx).await;
        }
    }
}

/// Opens a connection to another node's admin API. Must run on the node's thread.
pub(crate) async fn connect(transport: AnyTransport, to: NodeId) -> Result<DuplexStream, RemoteAdminError> {
    let opened = transport.stream(to, frame(FrameKind::ADMIN_OPEN, Bytes::new())).await;
    let (tx, mut rx) = opened.map_err(|error| RemoteAdminError::Unreachable(error.to_string()))?;
    let reason = match rx.recv().await {
        Ok(Some(answer)) if answer.kind() == FrameKind::ADMIN_OPENED => answer.into_payload(),
        Err(StreamError::Reset(ResetCode::OVERLOADED)) => return Err(RemoteAdminError::Overloaded),
        Ok(_) | Err(StreamError::Reset(ResetCode::UNKNOWN)) => return Err(RemoteAdminError::Unsupported),
        Err(error) => return Err(RemoteAdminError::Unreachable(error.to_string())),
    };
    if !reason.is_empty() {
        return Err(RemoteAdminError::Refused(printable(&reason)));
    }
    let (mut ours, theirs) = duplex(BUFFER_BYTES);
    tokio::spawn(boxed(async move {
        relay(&mut ours, tx, rx).await;
        // A caller whose write fails would not read the response to a request that was refused early.
        let _ = ours.shutdown().await;
        let _ = tokio::time::timeout(LINGER, tokio::io::copy(&mut ours, &mut tokio::io::sink())).await;
    }));
    Ok(theirs)
}

/// Asks `witness` to connect anew to this node, and returns the cause if that fails. If `only_at` is empty, any path
/// will do.
pub(crate) async fn ask_for_probe(
    transport: &AnyTransport,
    witness: NodeId,
    only_at: &[SocketAddr],
) -> Result<(), String> {
    let opened = transport.stream(witness, frame(FrameKind::ADMIN_PROBE, encode_addrs(only_at))).await;
    let (_tx, mut rx) = opened.map_err(|error| error.to_string())?;
    let answer = rx.recv().await.map_err(|error| error.to_string())?;
    let answer =
        answer.filter(|answer| answer.kind() == FrameKind::ADMIN_PROBED).ok_or("it did not answer")?;
    if answer.payload().is_empty() { Ok(()) } else { Err(printable(answer.payload())) }
}

/// Copies bytes in both directions until one side closes the connection.
async fn relay(local: impl AsyncRead + AsyncWrite, mut tx: AnyTx, mut rx: AnyRx) {
    let (mut reader, mut writer) = split(local);
    let outbound = async {
        loop {
            let mut bytes = BytesMut::with_capacity(BUFFER_BYTES);
            if !reader.read_buf(&mut bytes).await.is_ok_and(|read| read > 0) {
                return tx.finish();
            }
            tx.send(frame(FrameKind::ADMIN_DATA, bytes.freeze())).await?;
        }
    };
    let inbound = async {
        while let Some(data) = rx.recv().await.ok().flatten().filter(|it| it.kind() == FrameKind::ADMIN_DATA)
        {
            writer.write_all(data.payload()).await?;
        }
        Ok::<_, std::io::Error>(())
    };
    // A side that has stopped reading may still have sent a response, so a failure to write does not end the other
    // direction.
    tokio::select! {
        Ok(()) = outbound => {}
        Ok(()) = inbound => {}
        else => {}
    }
}

fn frame(kind: FrameKind, payload: Bytes) -> Frame {
    Frame::new(kind, &(), payload).expect("payloads are far below the limit")
}
