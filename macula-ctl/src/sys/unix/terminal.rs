//! Terminal modes and size.

use std::fs::File;
use std::io::{self, Read as _, Write as _};

use rustix::process::{Signal, getpid, kill_process};
use rustix::termios::{
    InputModes, LocalModes, OptionalActions, SpecialCodeIndex, Termios, tcgetattr, tcgetwinsize, tcsetattr,
};

/// Returns the columns and rows of the terminal on stdout.
pub(crate) fn size() -> Option<(usize, usize)> {
    tcgetwinsize(io::stdout()).ok().map(|size| (size.ws_col.into(), size.ws_row.into()))
}

/// Returns whether the terminal on stdout can move its cursor.
pub(crate) fn enable_screen() -> bool {
    !matches!(&*std::env::var("TERM").unwrap_or_default(), "" | "dumb")
}

/// Returns whether the terminal on stderr understands colours.
pub(crate) fn enable_colours() -> bool {
    true
}

/// Suspends the process, like Ctrl-Z.
pub(crate) fn suspend() {
    // The kernel ignores SIGTSTP in an orphaned process group, which could never be resumed.
    let _ = kill_process(getpid(), Signal::TSTP);
}

/// Saved settings of the terminal on stdin.
pub(crate) struct InputMode(Termios);

impl InputMode {
    /// Delivers keys immediately and without echo, including Ctrl-C and Ctrl-Z. Returns the earlier settings.
    pub(crate) fn make_raw() -> io::Result<Self> {
        let before = tcgetattr(io::stdin())?;
        let mut raw = before.clone();
        raw.local_modes.remove(LocalModes::ICANON | LocalModes::ECHO | LocalModes::ISIG | LocalModes::IEXTEN);
        raw.input_modes.remove(InputModes::IXON);
        tcsetattr(io::stdin(), OptionalActions::Now, &raw)?;
        Ok(Self(before))
    }

    pub(crate) fn restore(&self) -> io::Result<()> {
        Ok(tcsetattr(io::stdin(), OptionalActions::Now, &self.0)?)
    }
}

/// The terminal with echo, line editing and signal keys disabled. The settings are restored on drop.
pub(crate) struct RawTerminal {
    terminal: File,
    before: Termios,
}

impl RawTerminal {
    pub(crate) fn open() -> io::Result<Self> {
        let terminal = File::options().read(true).write(true).open("/dev/tty")?;
        let before = tcgetattr(&terminal)?;
        let mut quiet = before.clone();
        quiet.local_modes.remove(LocalModes::ECHO | LocalModes::ICANON | LocalModes::ISIG);
        // Deliver each byte immediately.
        quiet.special_codes[SpecialCodeIndex::VMIN] = 1;
        quiet.special_codes[SpecialCodeIndex::VTIME] = 0;
        tcsetattr(&terminal, OptionalActions::Flush, &quiet)?;
        Ok(Self { terminal, before })
    }

    pub(crate) fn write(&mut self, text: &str) -> io::Result<()> {
        self.terminal.write_all(text.as_bytes())
    }

    /// Reads typed text as UTF-8.
    pub(crate) fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.terminal.read(buffer)
    }
}

impl Drop for RawTerminal {
    fn drop(&mut self) {
        // There is no way to recover from a failure here.
        let _ = tcsetattr(&self.terminal, OptionalActions::Flush, &self.before);
    }
}
