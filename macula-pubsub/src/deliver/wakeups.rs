//! Wakes a local subscriber once for several messages.

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;

use crate::deliver::audience::ToWake;
use crate::deliver::mailbox::Mailbox;

thread_local! {
    /// The mailboxes to wake after the current poll of [`batch_wakeups`], or `None` outside of one.
    static DEFERRED: RefCell<Option<ToWake>> = const { RefCell::new(None) };
}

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

/// Wakes a mailbox's subscriber, now or at the end of the current batch.
pub(super) fn wake(mailbox: &Arc<Mailbox>) {
    let defer =
        |deferred: &RefCell<Option<ToWake>>| deferred.borrow().as_ref().map(|it| mailbox.wake_later(it));
    // The thread-local is unavailable while the thread exits.
    if DEFERRED.try_with(defer).ok().flatten().is_none() {
        mailbox.wake();
    }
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
