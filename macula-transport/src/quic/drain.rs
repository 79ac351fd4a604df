//! Graceful close of a connection, which first delivers all frames that either side has queued on its lanes.
//!
//! ```text
//!   this side                                     peer
//!   no new lanes or streams
//!   GO_AWAY on a stream of its own ─────────────▶ no new lanes or streams
//!   lanes flushed and acknowledged                GO_AWAY, lanes flushed and acknowledged
//!   streams ended                                 streams ended
//!   end of the GO_AWAY stream ──────────────────▶
//!                             ◀────────────────── end of its GO_AWAY stream
//!   CONNECTION_CLOSE, by the side that finishes first
//! ```
//!
//! During shutdown, a node does not wait for an unresponsive peer, which may have just crashed.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use macula_proto::erase::boxed;
use macula_proto::{Frame, FrameKind, wire};
use quinn::SendStream;
use tokio::time::{Instant, sleep, timeout};

use super::link::Link;
use super::transport::Inner;
use crate::CloseReason;

/// Delay before the first liveness ping. A live peer has usually acknowledged everything by then.
const ANSWERED_MAX: Duration = Duration::from_millis(200);

/// Minimum time to wait for a ping to be acknowledged before the peer is considered dead. On slow links, the
/// wait is extended to [`SILENT_RTTS`] round trips.
const SILENT_MIN: Duration = Duration::from_secs(1);
const SILENT_RTTS: u32 = 8;

/// Replaces [`SILENT_MIN`] after a change of path. The old connection then depends on a detour or on another
/// relay, and resumes only when its retransmission timer fires.
const REPLACED_SILENT_MIN: Duration = Duration::from_secs(8);

impl Inner {
    /// Starts draining the links that have reached the idle timeout.
    pub(crate) fn close_idle(self: &Arc<Self>) {
        let idle = self.pool.lock().idle(self.config.clock.now(), self.config.idle);
        idle.iter().for_each(|link| self.begin_drain(link, CloseReason::Idle));
    }

    /// Starts a graceful close of `link`. Idempotent.
    pub(crate) fn begin_drain(self: &Arc<Self>, link: &Arc<Link>, reason: CloseReason) {
        self.pool.lock().drain(&link.id, link);
        if !link.stop_lanes() {
            return;
        }
        self.tasks.spawn_on(boxed(drain(self.clone(), link.clone(), reason)), &self.runtime);
    }
}

async fn drain(inner: Arc<Inner>, link: Arc<Link>, reason: CloseReason) {
    if reason == CloseReason::Shutdown {
        tokio::select! {
            () = flush(&inner, &link, reason) => {}
            () = silence(&link) => tracing::debug!(peer = %link.id.short(), "peer is unresponsive; closing without waiting"),
        }
    } else {
        flush(&inner, &link, reason).await;
    }
    link.close(reason);
}

/// Completes once the peer stops answering pings.
pub(super) async fn silence(link: &Link) {
    sleep(ANSWERED_MAX).await;
    let min = if link.path.is_replaced.load(Relaxed) { REPLACED_SILENT_MIN } else { SILENT_MIN };
    let max_wait = min.max(link.connection.rtt() * SILENT_RTTS);
    loop {
        let asked = Instant::now();
        if !link.answers(max_wait).await && asked.elapsed() >= max_wait {
            return;
        }
        sleep(SILENT_MIN).await;
    }
}

async fn flush(inner: &Inner, link: &Link, reason: CloseReason) {
    let deadline = inner.config.drain;
    let flushed = async {
        let go_away = send_go_away(link, reason).await;
        link.writers.wait().await;
        link.retired_acknowledged().await;
        go_away
    };
    // Flushing has a deadline only during shutdown. Otherwise, QUIC's idle timeout closes the connection if
    // the peer stops acknowledging.
    let flushed = match reason {
        CloseReason::Shutdown => timeout(deadline, flushed).await.ok().flatten(),
        _ => flushed.await,
    };
    let both_done = async {
        link.streams_ended().await;
        link.retired_acknowledged().await;
        if let Some(mut go_away) = flushed {
            let _ = go_away.finish();
            tokio::select! {
                () = link.peer_drained.cancelled() => {}
                _ = link.connection.closed() => {}
            }
            // The peer may still be waiting for the end of this stream.
            let _ = go_away.stopped().await;
        }
    };
    let mut both_done = pin!(both_done);
    while timeout(deadline, &mut both_done).await.is_err() {
        // A path change must not interrupt a call, so open streams get no deadline.
        let may_linger = link.path.is_replaced.load(Relaxed) && !link.is_closed();
        if !may_linger || inner.stopping.is_cancelled() {
            return;
        }
    }
}

async fn send_go_away(link: &Link, reason: CloseReason) -> Option<SendStream> {
    let mut stream = link.connection.open_uni().await.ok()?;
    let frame = Frame::new(FrameKind::GO_AWAY, &wire::GoAway { code: reason.code() }, Bytes::new())
        .expect("a header of two bytes is within the limit");
    stream.write_all(&frame.to_bytes()).await.ok()?;
    Some(stream)
}
