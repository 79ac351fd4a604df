//! A task that replaces the writer thread in tests with a paused clock.
//!
//! A paused clock skips ahead whenever the runtime is idle, so timeouts would expire while another thread is
//! writing. This task blocks the runtime instead, so a write takes no simulated time.

use std::sync::Arc;

use tokio::time::{Instant, sleep, timeout_at};

use super::{BATCH_DELAY, CLOSED, RETRY_DELAY, Shared, Writer};

/// Writes batches until the store is closed.
pub(super) async fn write_batches(shared: Arc<Shared>, mut writer: Writer) {
    let mut is_closing = false;
    while !is_closing {
        if writer.is_failing {
            sleep(RETRY_DELAY).await;
        }
        wait_until_due(&shared, writer.is_failing).await;
        sleep(BATCH_DELAY).await;
        let batch = {
            let mut pending = shared.pending.lock();
            is_closing = pending.is_closing;
            if pending.is_empty() && !writer.is_failing {
                continue;
            }
            pending.take_batch()
        };
        shared.put(&mut writer, batch);
    }
    writer.close();
    shared.done.send_replace(CLOSED);
}

async fn wait_until_due(shared: &Shared, is_failing: bool) {
    loop {
        let now = Instant::now();
        let due_at = shared.schedule(&mut shared.pending.lock(), is_failing, now);
        match due_at {
            Some(due_at) if due_at <= now => return,
            Some(due_at) => _ = timeout_at(due_at, shared.wake_task.notified()).await,
            None => shared.wake_task.notified().await,
        }
    }
}
