//! Non-blocking stderr. While a node runs, a dedicated thread does the writing, so that a paused terminal
//! (Ctrl-S) or a full pipe cannot block the node.

use std::io::{self, Write};
use std::mem::take;
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::Duration;

use macula::mesh::Ticket;
use parking_lot::{Condvar, Mutex};

use crate::log_buffer;

/// Capacity of the queue. Further text is dropped and counted.
const BYTES_MAX: usize = 256 * 1024;

/// Maximum time that a flush waits for the reader.
const FLUSH_MAX: Duration = Duration::from_millis(500);

/// Maximum time for which [`hold`] delays output, so that a slow startup still shows its log.
const HOLD_MAX: Duration = Duration::from_secs(2);

/// The writer thread's queue, once it has been started.
static QUEUE: OnceLock<Arc<Queue>> = OnceLock::new();

/// Starts the writer thread and routes all further output through it.
pub(crate) fn start() -> io::Result<()> {
    let queue = Arc::new(Queue::default());
    let served = queue.clone();
    let body = move || served.write_to(io::stderr(), report_dropped);
    thread::Builder::new().name("macula-stderr".into()).spawn(body)?;
    // If a queue already exists, the new thread stays idle.
    let _ = QUEUE.set(queue);
    Ok(())
}

/// Queues `text`, or writes it directly if there is no writer thread.
pub(crate) fn write(text: &[u8]) {
    match QUEUE.get() {
        Some(queue) => queue.push(text),
        // A failure to write to stderr cannot be reported.
        None => _ = io::stderr().write_all(text),
    }
}

/// Delays output until [`write_first`] or [`flush`] is called, the queue is half full, or [`HOLD_MAX`] has passed.
pub(crate) fn hold() {
    if let Some(queue) = QUEUE.get() {
        queue.state.lock().is_held = true;
    }
}

/// Writes `text` ahead of all queued output, and ends a [`hold`].
pub(crate) fn write_first(text: &[u8]) {
    match QUEUE.get() {
        Some(queue) => queue.push_front(text),
        None => write(text),
    }
}

/// Waits up to [`FLUSH_MAX`] for the queue to drain.
pub(crate) fn flush() {
    if let Some(queue) = QUEUE.get() {
        queue.flush(FLUSH_MAX);
    }
}

fn report_dropped(dropped: usize) {
    tracing::error!(dropped, "dropped log lines because stderr was not read in time");
}

/// Writer for the log. Each write must be one complete line.
pub(crate) struct Log;

impl Write for Log {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(line);
        let redacted = Ticket::redact(&text);
        write(redacted.as_bytes());
        log_buffer::keep(redacted.as_bytes());
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[derive(Default)]
struct Queue {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    waiting: Vec<u8>,
    /// Number of writes dropped since the last report.
    dropped: usize,
    is_writing: bool,
    is_held: bool,
}

impl Queue {
    fn push(&self, text: &[u8]) {
        let mut state = self.state.lock();
        if state.waiting.is_empty() || state.waiting.len() + text.len() <= BYTES_MAX {
            state.waiting.extend_from_slice(text);
            self.changed.notify_all();
        } else {
            state.dropped += 1;
        }
    }

    fn push_front(&self, text: &[u8]) {
        let mut state = self.state.lock();
        state.waiting.splice(..0, text.iter().copied());
        state.is_held = false;
        self.changed.notify_all();
    }

    fn flush(&self, max: Duration) {
        let mut state = self.state.lock();
        state.is_held = false;
        self.changed.notify_all();
        let is_busy = |state: &mut State| state.is_writing || !state.waiting.is_empty();
        self.changed.wait_while_for(&mut state, is_busy, max);
    }

    /// Writes queued text forever, and calls `report_dropped` with the number of dropped writes.
    fn write_to(&self, mut to: impl Write, report_dropped: impl Fn(usize)) {
        loop {
            let mut state = self.state.lock();
            state.is_writing = false;
            self.changed.notify_all();
            self.changed.wait_while(&mut state, |state| state.waiting.is_empty());
            let is_held = |state: &mut State| state.is_held && state.waiting.len() < BYTES_MAX / 2;
            self.changed.wait_while_for(&mut state, is_held, HOLD_MAX);
            state.is_held = false;
            state.is_writing = true;
            let text = take(&mut state.waiting);
            let dropped = take(&mut state.dropped);
            drop(state);
            if dropped > 0 {
                // The queue was just emptied, so the report fits and directly follows `text`.
                report_dropped(dropped);
            }
            // Write line by line, since other processes may share stderr.
            for line in text.split_inclusive(|byte| *byte == b'\n') {
                // A failure to write to stderr cannot be reported.
                let _ = to.write_all(line);
            }
        }
    }
}

#[cfg(test)]
#[path = "stderr_test.rs"]
mod tests;
