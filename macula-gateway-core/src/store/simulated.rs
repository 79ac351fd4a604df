//! A task that replaces the writer thread in tests with a paused clock.
//!
//! A paused clock skips ahead whenever the runtime is idle, so timeouts would expire while another thread is
//! writing. This task blocks the runtime instead, so a write takes no simulated time.

use std::sync::Arc;

use tokio::time::{sleep, timeout};

use super::{BATCH_DELAY, CLOSED, DEFERRAL, Pending, RETRY_DELAY, Shared, Urgency, Writer};

/// Writes batches until the store is closed.
pub(super) async fn write_batches(shared: Arc<Shared>, mut writer: Writer) {
    let mut is_closing = false;
    while !is_closing {
        let mut is_overdue = false;
        if writer.is_failing {
            sleep(RETRY_DELAY).await;
        } else {
            shared.wake_task.notified().await;
            is_overdue = timeout(DEFERRAL, end_of_deferral(&shared)).await.is_err();
        }
        sleep(BATCH_DELAY).await;
        let batch = {
            let mut pending = shared.pending.lock();
            is_closing = pending.is_closing;
            if pending.is_empty() && !writer.is_failing {
                shared.skip_empty(&mut pending);
                continue;
            }
            // The first message may have arrived during the delay, and has left a notification.
            if pending.urgency == Urgency::Deferred && !writer.is_failing && !is_overdue {
                continue;
            }
            pending.take_batch()
        };
        shared.put(&mut writer, batch);
    }
    drop(writer.database);
    shared.done.send_replace(CLOSED);
}

/// Waits until the pending batch is empty or has to be written promptly.
async fn end_of_deferral(shared: &Shared) {
    let is_deferred = |pending: &Pending| pending.urgency == Urgency::Deferred && !pending.is_empty();
    while is_deferred(&shared.pending.lock()) {
        shared.wake_task.notified().await;
    }
}
