//! What is said on stderr. While a node runs, a thread of its own writes it: a terminal that is stopped (Ctrl-S), or a pipe that nobody
//! reads, holds up nothing else.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::{self, Write};
use std::mem::take;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use std::{panic, thread};

use macula::mesh::Ticket;
use parking_lot::{Condvar, Mutex};
use tracing::Level;

use crate::{logged, output, terminal};

/// Maximum size of the text that waits to be written; what comes then is dropped.
const BYTES_MAX: usize = 256 * 1024;

/// How long the end of the process may wait for a reader.
const FLUSH_MAX: Duration = Duration::from_millis(500);

/// Set once a thread writes.
static QUEUE: OnceLock<Arc<Queue>> = OnceLock::new();

/// Has a thread write to stderr from here on.
pub(crate) fn start() -> io::Result<()> {
    let queue = Arc::new(Queue::default());
    let served = queue.clone();
    let body = move || served.write_to(io::stderr(), tell);
    thread::Builder::new().name("macula-stderr".into()).spawn(body)?;
    // If there is one already, this one has nothing to write.
    let _ = QUEUE.set(queue);
    Ok(())
}

/// Has panics say what they are to whoever runs this program: in the log, if there is one.
pub(crate) fn explain_panics() {
    panic::set_hook(Box::new(|panic| {
        terminal::restore();
        let thread = thread::current();
        let trace = Backtrace::capture();
        let thread = thread.name().unwrap_or("unnamed");
        let trace = match trace.status() {
            BacktraceStatus::Captured => format!("\n{trace}"),
            _ => String::new(),
        };
        let what = "this program has a bug, please report it";
        if tracing::enabled!(Level::ERROR) {
            tracing::error!(thread, "{what}: {panic}{trace}");
        } else {
            output::say(&format!("{what}: thread `{thread}` {panic}{trace}"));
        }
        flush();
    }));
}

/// Writes text, or has it written soon.
pub(crate) fn write(text: &[u8]) {
    match QUEUE.get() {
        Some(queue) => queue.push(text),
        // Nothing useful can be done when stderr is gone.
        None => _ = io::stderr().write_all(text),
    }
}

/// Waits until all is written, for half a second at most.
pub(crate) fn flush() {
    if let Some(queue) = QUEUE.get() {
        queue.flush(FLUSH_MAX);
    }
}

fn tell(dropped: usize) {
    tracing::error!(dropped, "dropped log lines, as nobody read them in time");
}

/// Where the log goes: each write is a line.
pub(crate) struct Log;

impl Write for Log {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(line);
        let redacted = Ticket::redact(&text);
        write(redacted.as_bytes());
        logged::keep(redacted.as_bytes());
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
    /// Texts that found no room since it was last said how many did not.
    dropped: usize,
    is_writing: bool,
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

    fn flush(&self, max: Duration) {
        let is_busy = |state: &mut State| state.is_writing || !state.waiting.is_empty();
        self.changed.wait_while_for(&mut self.state.lock(), is_busy, max);
    }

    /// Writes what comes, for as long as the process runs.
    fn write_to(&self, mut to: impl Write, tell: impl Fn(usize)) {
        loop {
            let mut state = self.state.lock();
            state.is_writing = false;
            self.changed.notify_all();
            self.changed.wait_while(&mut state, |state| state.waiting.is_empty());
            state.is_writing = true;
            let text = take(&mut state.waiting);
            let dropped = take(&mut state.dropped);
            drop(state);
            if dropped > 0 {
                // There is room for it, and it comes behind the last line that was taken.
                tell(dropped);
            }
            // Line by line, as other processes may write there too.
            for line in text.split_inclusive(|byte| *byte == b'\n') {
                // Nothing useful can be done when stderr is gone.
                let _ = to.write_all(line);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn what_nobody_reads_holds_up_nobody_and_is_dropped_and_counted() {
        const LINES: usize = 2_000;
        let (mut pipe, unread) = io::pipe().unwrap();
        let queue = Arc::new(Queue::default());
        let (tell, told) = mpsc::sync_channel(LINES);
        let served = queue.clone();
        thread::spawn(move || served.write_to(unread, |dropped| tell.send(dropped).unwrap()));
        let mut line = [b'x'; 1_024];
        line[1_023] = b'\n';
        (0..LINES).for_each(|_| queue.push(&line));
        queue.flush(Duration::from_millis(1));
        let mut read = 0;
        let mut dropped = 0;
        while read + dropped < LINES {
            pipe.read_exact(&mut line).unwrap();
            read += 1;
            dropped += told.try_iter().sum::<usize>();
        }
        assert!(dropped > 0 && read >= BYTES_MAX / line.len(), "{read} read, {dropped} dropped");
        queue.push(b"last");
        queue.flush(Duration::from_secs(60));
        pipe.read_exact(&mut line[..4]).unwrap();
        assert_eq!(&line[..4], b"last");
    }
}
