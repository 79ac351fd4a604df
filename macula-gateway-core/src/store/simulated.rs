//! A task that replaces the writer thread in tests with a paused clock.
//!
//! A paused clock skips ahead whenever the runtime is idle, so timeouts would expire while another thread is
//! writing. This task blocks the runtime instead, so a write takes no simulated time.

use std::fs::File;
use std::mem;
use std::sync::Arc;

use tokio::time::sleep;

use super::{BATCH_DELAY, CLOSED, Pending, RETRY_DELAY, Shared, Writer};
use crate::clock;

/// Writes batches until the store is closed.
pub(super) async fn write_batches(shared: Arc<Shared>, mut writer: Writer) {
    let mut is_closing = false;
    while !is_closing {
        if writer.is_failing {
            sleep(RETRY_DELAY).await;
        } else {
            shared.wake_task.notified().await;
        }
        sleep(BATCH_DELAY).await;
        let batch = {
            let mut pending = shared.pending.lock();
            is_closing = pending.is_closing;
            let mut next = Pending { number: pending.number + 1, is_closing, ..Pending::default() };
            if pending.is_empty() && !writer.is_failing {
                next.completed = mem::take(&mut pending.completed);
            }
            mem::replace(&mut *pending, next)
        };
        if batch.is_empty() && !writer.is_failing {
            shared.done.send_replace(batch.number);
        } else {
            shared.put(&mut writer, batch);
        }
    }
    drop(writer.database);
    // A restarted gateway derives the length of its outage from the modification time.
    let _ = File::open(&writer.path).and_then(|file| file.set_modified(clock::now()));
    shared.done.send_replace(CLOSED);
}
