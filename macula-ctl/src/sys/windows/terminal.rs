//! Console modes and size.

use std::fs::File;
use std::io::{self, IsTerminal as _, Read as _, Write as _};

use winapi_util::console::{mode, screen_buffer_info, set_mode};
use winapi_util::{AsHandleRef, HandleRef};

/// `ENABLE_PROCESSED_INPUT`, `ENABLE_LINE_INPUT` and `ENABLE_ECHO_INPUT`.
const COOKED_INPUT: u32 = 0x1 | 0x2 | 0x4;
const ENABLE_VIRTUAL_TERMINAL_INPUT: u32 = 0x200;
const ENABLE_VIRTUAL_TERMINAL_PROCESSING: u32 = 0x4;

/// Returns the columns and rows of the console on stdout.
pub(crate) fn size() -> Option<(usize, usize)> {
    let window = screen_buffer_info(HandleRef::stdout()).ok()?.window_rect();
    let span = |first: i16, last: i16| usize::try_from(last - first + 1).ok();
    span(window.left, window.right).zip(span(window.top, window.bottom))
}

/// Makes the console on stdout interpret escape sequences, and returns whether it does.
pub(crate) fn enable_screen() -> bool {
    enable_escapes(&HandleRef::stdout()).is_ok()
}

/// Makes the console on stderr interpret escape sequences, and returns whether it does.
pub(crate) fn enable_colours() -> bool {
    enable_escapes(&HandleRef::stderr()).is_ok()
}

fn enable_escapes(output: &impl AsHandleRef) -> io::Result<()> {
    set_mode(output, mode(output)? | ENABLE_VIRTUAL_TERMINAL_PROCESSING)
}

/// Does nothing, because Windows has no job control.
pub(crate) fn suspend() {}

/// Saved settings of the console on stdin.
pub(crate) struct InputMode(u32);

impl InputMode {
    /// Delivers keys immediately and without echo, including Ctrl-C. Returns the earlier settings.
    pub(crate) fn make_raw() -> io::Result<Self> {
        let before = mode(HandleRef::stdin())?;
        set_mode(HandleRef::stdin(), before & !COOKED_INPUT | ENABLE_VIRTUAL_TERMINAL_INPUT)?;
        Ok(Self(before))
    }

    pub(crate) fn restore(&self) -> io::Result<()> {
        set_mode(HandleRef::stdin(), self.0)
    }
}

/// The console with echo, line editing and Ctrl-C disabled. The settings are restored on drop.
pub(crate) struct RawTerminal {
    input: File,
    output: File,
    before: u32,
}

impl RawTerminal {
    pub(crate) fn open() -> io::Result<Self> {
        let open = |name| File::options().read(true).write(true).open(name);
        let input = open("CONIN$")?;
        let output = open("CONOUT$")?;
        let before = mode(&input)?;
        set_mode(&input, before & !COOKED_INPUT)?;
        Ok(Self { input, output, before })
    }

    pub(crate) fn write(&mut self, text: &str) -> io::Result<()> {
        // Unlike a file, stderr converts the text for the console.
        match io::stderr().is_terminal() {
            true => io::stderr().write_all(text.as_bytes()),
            false => self.output.write_all(text.as_bytes()),
        }
    }

    /// Reads typed text as UTF-8.
    pub(crate) fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if io::stdin().is_terminal() {
            return io::stdin().read(buffer);
        }
        // A file delivers the console's code page, which would make the passphrase differ between machines.
        let read = self.input.read(buffer)?;
        match buffer[..read].is_ascii() {
            true => Ok(read),
            false => Err(io::Error::other("only ASCII can be typed while stdin is redirected")),
        }
    }
}

impl Drop for RawTerminal {
    fn drop(&mut self) {
        // There is no way to recover from a failure here.
        let _ = set_mode(&self.input, self.before);
    }
}
