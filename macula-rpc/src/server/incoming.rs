//! Serving of calls that have a dedicated stream.

use std::time::Duration;

use bytes::Bytes;
use macula_proto::{Frame, FrameKind, NodeId, ProtoError};
use macula_transport::{ResetCode, StreamRx, StreamTx};
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::RpcMetrics;
use crate::message::{self, Failure};
use crate::server::executor::Failed;
use crate::server::host::{Host, Refused};
use crate::server::running::{Running, Step};

/// Timeout for sending the final error to a caller that has reset its half of the stream.
const FINAL_ERROR_TIMEOUT: Duration = Duration::from_secs(1);

/// Serves one stream from its first frame to its end.
pub(crate) async fn serve<Tx: StreamTx, Rx: StreamRx>(
    host: &Host,
    from: NodeId,
    first: Frame,
    mut tx: Tx,
    mut rx: Rx,
) {
    let incoming = match message::read_call(from, first) {
        Ok(incoming) => incoming,
        Err(cause) => {
            host.metrics.frames_dropped.inc();
            tracing::debug!(peer = %from.short(), %cause, "rejected an invalid call");
            return send_failure(&mut tx, Failure::BadRequest(cause), 0).await;
        }
    };
    let streamed = incoming.shape.streamed;
    match host.start(incoming) {
        Ok(mut running) => {
            let parts = running.take_parts();
            let reset = tokio::select! {
                biased;
                () = answer(&mut tx, &mut running, streamed) => false,
                () = reset_by_caller(&mut rx, parts, &host.metrics) => true,
            };
            drop(running);
            if reset {
                let sending = send_failure(&mut tx, Failure::Failed(Failed::Cancelled), 0);
                let _ = timeout(FINAL_ERROR_TIMEOUT, sending).await;
            }
        }
        Err(refused) => {
            let load = match refused {
                Refused::Overloaded { load } => load,
                _ => 0,
            };
            send_failure(&mut tx, Failure::Refused(refused), load).await;
        }
    }
}

/// Sends an ERROR frame, ignoring failure if the caller is gone.
async fn send_failure<Tx: StreamTx>(tx: &mut Tx, failure: Failure, load: u32) {
    send_last(tx, message::failure_frame(failure, load)).await;
}

/// Forwards the handler's responses until it finishes or the caller stops reading.
async fn answer<Tx: StreamTx>(tx: &mut Tx, running: &mut Running, streamed: bool) {
    if streamed && !send(tx, message::accepted_frame()).await {
        return;
    }
    loop {
        let step = tokio::select! {
            biased;
            step = running.next() => step,
            _ = tx.closed() => return,
        };
        match step {
            Step::Progress(part) => {
                if !send(tx, message::progress_frame(part)).await {
                    return;
                }
            }
            Step::Done(Ok(reply)) => {
                let last = message::last_frame(reply, running.load(), running.cache_for());
                return send_last(tx, last).await;
            }
            Step::Done(Err(failed)) => {
                return send_failure(tx, Failure::Failed(failed), running.load()).await;
            }
        }
    }
}

async fn send_last<Tx: StreamTx>(tx: &mut Tx, frame: Result<Frame, ProtoError>) {
    if send(tx, frame).await {
        // This fails only if the caller is gone.
        let _ = tx.finish();
    }
}

/// Sends a frame and returns whether the stream is still usable.
async fn send<Tx: StreamTx>(tx: &mut Tx, frame: Result<Frame, ProtoError>) -> bool {
    match frame {
        Ok(frame) => tx.send(frame).await.is_ok(),
        Err(error) => {
            // Encoding should not fail, because replies have already been checked against the frame limits.
            tracing::error!(%error, "could not encode an answer");
            tx.reset(ResetCode::PROTOCOL);
            false
        }
    }
}

/// Forwards request parts to the handler. Returns when the caller resets the stream or the connection is
/// lost.
async fn reset_by_caller<Rx: StreamRx>(
    rx: &mut Rx,
    mut parts: Option<mpsc::Sender<Bytes>>,
    metrics: &RpcMetrics,
) {
    loop {
        match rx.recv().await {
            Ok(Some(frame)) => match &parts {
                Some(to_handler) if frame.kind() == FrameKind::CALL_PART => {
                    if to_handler.send(frame.into_payload()).await.is_err() {
                        // The handler has stopped reading parts, but it may keep running.
                        parts = None;
                    }
                }
                _ => {
                    metrics.frames_dropped.inc();
                }
            },
            Ok(None) => {
                drop(parts);
                return std::future::pending().await;
            }
            Err(_) => return,
        }
    }
}
