//! The lines that a guest logs, limited in number and length.

use std::time::{Duration, SystemTime};

use macula::plugin::{LogLevel, LogLine};

/// Maximum number of lines between two calls of [`GuestLog::take`].
const LINES_MAX: usize = 100;
const LINE_BYTES_MAX: usize = 1024;

#[derive(Default)]
pub(super) struct GuestLog {
    lines: Vec<LogLine>,
    /// Whether there were lines beyond [`LINES_MAX`].
    is_truncated: bool,
    /// The unfinished line of standard output or error.
    partial: Option<(LogLevel, Vec<u8>)>,
}

impl GuestLog {
    pub(super) fn push(&mut self, level: LogLevel, text: &[u8]) {
        if self.lines.len() < LINES_MAX {
            self.lines.push(log_line(level, text));
        } else {
            self.is_truncated = true;
        }
    }

    /// Appends text from a stream, in which lines end with a newline.
    pub(super) fn write(&mut self, level: LogLevel, text: &[u8]) {
        for part in text.split_inclusive(|byte| *byte == b'\n') {
            if self.is_truncated {
                return;
            }
            let (_, line) = self.partial.get_or_insert((level, Vec::new()));
            line.extend(part.iter().take(LINE_BYTES_MAX + 1 - line.len()));
            if part.ends_with(b"\n") {
                self.flush();
            }
        }
    }

    /// Ends the unfinished line.
    pub(super) fn flush(&mut self) {
        if let Some((level, line)) = self.partial.take() {
            self.push(level, line.trim_ascii_end());
        }
    }

    pub(super) fn take(&mut self) -> Vec<LogLine> {
        if std::mem::take(&mut self.is_truncated) {
            self.lines.push(log_line(LogLevel::Warning, b"further lines were omitted"));
        }
        std::mem::take(&mut self.lines)
    }
}

/// Creates a line with the current time.
pub(crate) fn log_line(level: LogLevel, text: &[u8]) -> LogLine {
    LogLine { time_ms: unix_time().as_millis() as u64, level, text: printable(text) }
}

/// Converts a guest's bytes to one short line, which cannot forge log entries or control a terminal.
pub(super) fn printable(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(&bytes[..bytes.len().min(LINE_BYTES_MAX)]);
    let mut text = text.replace(char::is_control, " ");
    if bytes.len() > LINE_BYTES_MAX {
        text.push('…');
    }
    text
}

pub(super) fn unix_time() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
}
