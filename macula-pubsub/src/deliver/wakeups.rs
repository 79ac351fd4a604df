//! Wakes a local subscriber once for several messages.

use std::future::poll_fn;
use std::pin::pin;

use super::mailbox::{DEFERRED, ToWake};

/// Runs `publishing`, and wakes the local subscribers of its messages only when it waits or completes.
///
/// A subscriber on another thread would otherwise wake up for each message, which costs more than publishing it. Use
/// this for a loop that publishes messages that are already at hand.
pub async fn batch_wakeups<F: Future>(publishing: F) -> F::Output {
    let mut publishing = pin!(publishing);
    poll_fn(|cx| {
        let _batch = Batch { outer: DEFERRED.replace(Some(ToWake::default())) };
        publishing.as_mut().poll(cx)
    })
    .await
}

/// A guard that wakes the deferred mailboxes.
struct Batch {
    outer: Option<ToWake>,
}

impl Drop for Batch {
    fn drop(&mut self) {
        let deferred = DEFERRED.replace(self.outer.take());
        deferred.into_iter().flat_map(ToWake::into_inner).for_each(|mailbox| mailbox.wake());
    }
}
