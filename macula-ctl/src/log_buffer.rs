//! In-memory buffer of the most recent log lines, for `logs` and `debug bundle`.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use parking_lot::Mutex;

/// Maximum number of buffered lines.
const LINES_MAX: usize = 500;

/// Lines are truncated to this many bytes.
const LINE_BYTES_MAX: usize = 2_000;

static LINES: Mutex<VecDeque<Box<str>>> = Mutex::new(VecDeque::new());

/// Number of all lines so far. It changes only while [`LINES`] is locked.
static COUNT: AtomicU64 = AtomicU64::new(0);

/// Appends a line, evicting the oldest one if the buffer is full.
pub(crate) fn keep(line: &[u8]) {
    let line = String::from_utf8_lossy(&line[..line.len().min(LINE_BYTES_MAX)]);
    let mut lines = LINES.lock();
    if lines.len() == LINES_MAX {
        lines.pop_front();
    }
    lines.push_back(line.trim_end().into());
    COUNT.fetch_add(1, Relaxed);
}

/// Returns the buffered lines without colour codes.
pub(crate) fn last() -> Vec<String> {
    after(0).0
}

/// Like [`last`], without the first `skipped` lines of the process. Also returns the number of all its lines.
pub(crate) fn after(skipped: u64) -> (Vec<String>, u64) {
    let lines = LINES.lock();
    let count = COUNT.load(Relaxed);
    let new = count.saturating_sub(skipped).min(lines.len() as u64) as usize;
    (lines.range(lines.len() - new..).map(|line| plain(line)).collect(), count)
}

/// Strips `ESC [ … m` colour codes.
fn plain(line: &str) -> String {
    let mut pieces = line.split("\u{1b}[");
    let first = pieces.next().unwrap_or_default().to_owned();
    pieces.fold(first, |text, piece| text + piece.split_once('m').map_or("", |(_colour, rest)| rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_lines_are_kept_without_colours() {
        (0..LINES_MAX).for_each(|_| keep(b"old\n"));
        keep("\u{1b}[2m12:00\u{1b}[0m \u{1b}[32m INFO\u{1b}[0m m\u{fc}de\n".as_bytes());
        keep(&[b'x'; LINE_BYTES_MAX * 2]);
        let lines = last();
        assert_eq!((lines.len(), &*lines[LINES_MAX - 2]), (LINES_MAX, "12:00  INFO m\u{fc}de"));
        assert_eq!(lines[LINES_MAX - 1].len(), LINE_BYTES_MAX);
    }
}
