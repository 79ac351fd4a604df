//! Carries connections to the admin API between nodes, on streams of [`Service::Admin`](macula_proto::Service::Admin).
//!
//! The node that is asked answers `ADMIN_OPEN` with `ADMIN_OPENED`, whose payload is empty or the reason for a refusal.
//! Both sides then send their bytes in `ADMIN_DATA` frames. The connection ends when either side finishes.

use std::sync::Arc;

use arc_swap::ArcSwapOption;
use bytes::{Bytes, BytesMut};
use macula_proto::erase::boxed;
use macula_proto::{Frame, FrameKind, NodeId};
use macula_transport::{AnyRx, AnyTransport, AnyTx, ResetCode, StreamError, StreamRx, StreamTx, Transport};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex, split};
use tokio::sync::Semaphore;

use crate::layers::reject_stream;

/// Maximum number of connections that other nodes have open at once. Further ones are refused.
const CONNECTIONS_MAX: usize = 64;

/// Maximum number of bytes that are buffered in each direction, and that one frame carries.
const BUFFER_BYTES: usize = 32 * 1024;

/// Maximum length of a peer's reason that is passed on.
const REASON_CHARS_MAX: usize = 512;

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
}

impl AdminService {
    pub(crate) fn new() -> Self {
        Self { accept: Arc::default(), connections: Arc::new(Semaphore::new(CONNECTIONS_MAX)) }
    }

    pub(crate) fn set_handler(&self, accept: Accept) {
        self.accept.store(Some(Arc::new(accept)));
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
        let reason = String::from_utf8_lossy(&reason);
        let printable = reason.chars().filter(|character| !character.is_control());
        return Err(RemoteAdminError::Refused(printable.take(REASON_CHARS_MAX).collect()));
    }
    let (ours, theirs) = duplex(BUFFER_BYTES);
    tokio::spawn(boxed(relay(ours, tx, rx)));
    Ok(theirs)
}

/// Copies bytes in both directions until one side closes the connection.
async fn relay(local: DuplexStream, mut tx: AnyTx, mut rx: AnyRx) {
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
