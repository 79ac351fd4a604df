//! Pacing for publishers that publish in a tight loop.
//!
//! The tasks that write to lanes may share the publisher's thread, so the publisher must yield to them. If
//! they run on another thread, the publisher may still outpace them, so it also waits briefly for backlogs to
//! clear instead of overflowing the lanes.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::yield_now;
use tokio::time::timeout;

use crate::send::link::Link;
use crate::{PublishError, Published};

/// Number of bytes a thread publishes between pauses. Larger batches reduce the cost per message.
const YIELD_BYTES: usize = 128 * 1024;

/// Minimum number of bytes that each message counts towards the next pause.
const MESSAGE_BYTES_MIN: usize = 256;

/// Backlog above which a pause waits for a lane to drain. This is half of a lane's capacity.
const BACKLOG_BYTES: usize = 256 * 1024;

/// Maximum length of a pause. If a peer stays behind for longer, messages to it that may not wait are dropped
/// once its lane is full.
pub(crate) const PAUSE_MAX: Duration = Duration::from_millis(10);

thread_local! {
    /// Bytes published by this thread since its last pause.
    static PUBLISHED_BYTES: Cell<usize> = const { Cell::new(0) };
}

/// Adds a message to this thread's byte count, and returns whether the publisher should pause after it.
#[inline]
pub(super) fn is_due(message_bytes: usize) -> bool {
    let published = PUBLISHED_BYTES.get() + message_bytes.max(MESSAGE_BYTES_MIN);
    let is_due = published >= YIELD_BYTES;
    PUBLISHED_BYTES.set(if is_due { 0 } else { published });
    is_due
}

/// Yields, and briefly waits for any of `links` that have a backlog.
pub(super) fn after(
    published: Published,
    links: &[Arc<Link>],
) -> impl Future<Output = Result<Published, PublishError>> + Send + use<> {
    // Do not wait once copies are being dropped, since the peer may be dead.
    let is_behind = |link: &&Arc<Link>| published.dropped == 0 && link.pending_bytes() > Some(BACKLOG_BYTES);
    let behind: Vec<Arc<Link>> = links.iter().filter(is_behind).cloned().collect();
    async move {
        yield_now().await;
        if !behind.is_empty() {
            let taken = async {
                for link in &behind {
                    link.taken().await;
                }
            };
            let _ = timeout(PAUSE_MAX, taken).await;
        }
        Ok(published)
    }
}
