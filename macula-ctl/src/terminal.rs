//! Full-screen terminal output. The terminal is restored on every exit path, unless the process is killed.

use std::io::{self, IsTerminal as _, Write as _};

use parking_lot::Mutex;

use crate::sys::terminal::{self, InputMode};

/// Switches to the alternate screen, hides the cursor, disables line wrapping and clears the screen.
const ENTER: &str = "\u{1b}[?1049h\u{1b}[?25l\u{1b}[?7l\u{1b}[2J";

/// Undoes [`ENTER`].
const LEAVE: &str = "\u{1b}[?7h\u{1b}[?25h\u{1b}[?1049l";

/// The original terminal settings, saved while the screen is active.
static BEFORE: Mutex<Option<InputMode>> = Mutex::new(None);

/// Returns whether stdin and stdout are a terminal that supports full-screen output.
pub(crate) fn has_screen() -> bool {
    io::stdin().is_terminal() && io::stdout().is_terminal() && terminal::enable_screen()
}

/// Returns the terminal's columns and rows, or 80 × 24 if they are unknown.
pub(crate) fn size() -> (usize, usize) {
    terminal::size().filter(|(columns, rows)| *columns > 0 && *rows > 0).unwrap_or((80, 24))
}

/// Guard for full-screen mode, which restores the terminal when dropped.
pub(crate) struct Screen(());

/// A line on the screen.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Line {
    pub(crate) text: String,
    pub(crate) is_heading: bool,
}

impl Screen {
    pub(crate) fn open() -> io::Result<Self> {
        let screen = Self(());
        screen.enter()?;
        Ok(screen)
    }

    /// Enters full-screen mode. Must be called again after a suspend, because the shell resets the terminal.
    pub(crate) fn enter(&self) -> io::Result<()> {
        let before = InputMode::make_raw()?;
        BEFORE.lock().get_or_insert(before);
        write(ENTER)
    }

    pub(crate) fn draw(&self, lines: &[Line]) -> io::Result<()> {
        let line = |line: &Line| match line.is_heading {
            true => format!("\u{1b}[7m{}\u{1b}[K\u{1b}[0m", line.text),
            false => format!("{}\u{1b}[K", line.text),
        };
        let lines: Vec<_> = lines.iter().map(line).collect();
        write(&format!("\u{1b}[H{}\u{1b}[J", lines.join("\r\n")))
    }

    /// Restores the terminal and suspends the process, like Ctrl-Z. Call [`enter`](Self::enter) after
    /// resuming.
    pub(crate) fn suspend(&self) {
        restore();
        terminal::suspend();
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        restore();
    }
}

/// Restores the terminal if full-screen mode is active.
pub(crate) fn restore() {
    if let Some(before) = BEFORE.lock().take() {
        // Errors are ignored, since the terminal may be gone.
        let _ = write(LEAVE);
        let _ = before.restore();
    }
}

fn write(text: &str) -> io::Result<()> {
    let mut out = io::stdout().lock();
    out.write_all(text.as_bytes())?;
    out.flush()
}
