//! Multiplexing of small calls on one stream.
//!
//! ```text
//!   Rpc::call ─────────► Session ── NUMBERED_CALL … ──► stream ─── inline, or a task of its own ──► handler
//!                        slots                           running
//!        ◄── answer ──── by number ◄─ NUMBERED_ANSWER …─ outbox  ◄── answer, deadline, panic ────────┘
//! ```
//!
//! Two nodes have one such stream for each calling direction. Queued frames are written in one batch, and
//! frames that arrive together are processed together. The first call opens the stream, and it closes after
//! [`LINGER`] without calls. A call needs one entry in [`slots`] but no task or timer of its own: the session
//! checks all deadlines when the earliest one passes.
//!
//! Handlers answer in any order, so no call waits for another. Requests and answers larger than
//! [`PAYLOAD_BYTES_MAX`] use a dedicated stream. The provider stops reading from a caller once
//! [`QUEUED_BYTES_MAX`] of answers are queued for it. This limit and the handler limits bound the memory that
//! a peer can tie up.

mod frames;
#[cfg(feature = "testing")]
pub mod fuzzing;
#[cfg(test)]
mod mux_test;
mod outbox;
mod serving;
mod session;
mod sessions;
mod slots;
mod wakeups;

use std::future::poll_fn;
use std::pin::pin;
use std::time::Duration;

use macula_proto::Frame;
use macula_transport::{StreamError, StreamRx};

pub(crate) use frames::call_body;
pub(crate) use serving::serve;
pub(crate) use session::{Outcome, PendingCall, Session};
pub(crate) use sessions::Sessions;

/// Maximum payload size on a multiplexed stream, in bytes. A payload of this size takes only a few packets.
pub(crate) const PAYLOAD_BYTES_MAX: usize = 16 * 1024;

/// Maximum number of unanswered calls on one stream. Further calls use dedicated streams.
const IN_FLIGHT_MAX: usize = 1024;

/// Maximum number of bytes queued for one stream. Beyond it, a caller uses dedicated streams and a provider
/// stops reading.
const QUEUED_BYTES_MAX: usize = 256 * 1024;

/// Maximum number of multiplexed streams from one peer. A peer needs one, and a second while the first one's
/// connection drains.
const STREAMS_MAX: usize = 4;

/// Number of frames to read before yielding to other tasks.
///
/// Small batches let some calls be answered while others are still in transit. With 64 calls in flight, both
/// ends then work in parallel, and throughput is about 50 % higher than with batches of 128.
const READ_AT_ONCE: usize = 32;

/// Idle time after which a stream is closed.
const LINGER: Duration = Duration::from_secs(5);

/// Receives the next frame. Calls `pause` whenever no frame is ready, so that batched work can be flushed.
async fn next<Rx: StreamRx>(rx: &mut Rx, mut pause: impl FnMut()) -> Result<Option<Frame>, StreamError> {
    let mut frame = pin!(rx.recv());
    poll_fn(|cx| {
        let polled = frame.as_mut().poll(cx);
        if polled.is_pending() {
            pause();
        }
        polled
    })
    .await
}
