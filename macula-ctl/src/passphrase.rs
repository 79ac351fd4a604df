//! Reads passphrases and passwords from a file, or from the terminal without echo.

use std::io::IsTerminal as _;
use std::path::Path;

use macula::config::first_line;

use crate::error::{CliError, Kind};
use crate::sys::terminal::RawTerminal;

/// Maximum length of a typed passphrase.
const BYTES_MAX: usize = 1_024;

/// Prompts for one line. Returns `None` on an interrupt or end of input.
fn prompt(terminal: &mut RawTerminal, question: &str) -> std::io::Result<Option<String>> {
    terminal.write(&format!("{question}: "))?;
    let mut typed = Vec::new();
    let ended = loop {
        let mut byte = [0];
        if terminal.read(&mut byte)? == 0 {
            break None;
        }
        if !edit(&mut typed, byte[0]) {
            break (!is_interrupt(byte[0])).then_some(typed);
        }
    };
    terminal.write("\n")?;
    Ok(ended.map(|typed| String::from_utf8_lossy(&typed).into_owned()))
}

/// Returns whether `byte` is Ctrl-C, Ctrl-D or Ctrl-\.
const fn is_interrupt(byte: u8) -> bool {
    matches!(byte, 0x03 | 0x04 | 0x1c)
}

/// Applies one input byte to the line. Returns `false` when the line is finished.
fn edit(typed: &mut Vec<u8>, byte: u8) -> bool {
    match byte {
        b'\r' | b'\n' => return false,
        _ if is_interrupt(byte) => return false,
        // Backspace removes a whole UTF-8 character, and Ctrl-U clears the line.
        0x08 | 0x7f => while typed.pop().is_some_and(|removed| removed & 0xc0 == 0x80) {},
        0x15 => typed.clear(),
        _ if typed.len() < BYTES_MAX => typed.push(byte),
        _ => {}
    }
    true
}

/// Reads a passphrase from the first line of `file` (`-` for stdin), or prompts for it. A new one must be
/// typed twice.
pub(crate) fn ask(file: Option<&Path>, question: &str, is_new: bool) -> Result<String, CliError> {
    let passphrase = match file {
        Some(file) => in_file(file)?,
        None => typed(question, is_new)?,
    };
    if passphrase.is_empty() {
        return Err(CliError::usage("the passphrase is empty", "use at least one character"));
    }
    Ok(passphrase)
}

/// Reads a new password from the first line of stdin, or prompts twice if stdin is a terminal.
pub(crate) fn new_password(question: &str) -> Result<String, CliError> {
    let password =
        if std::io::stdin().is_terminal() { typed(question, true)? } else { in_file(Path::new("-"))? };
    if let Some(part) = macula::config::fleet::hidden_part(&password) {
        crate::output::say(&format!("warning: the password {part}, which its devices must send too"));
    }
    Ok(password)
}

fn in_file(file: &Path) -> Result<String, CliError> {
    let is_stdin = file == Path::new("-");
    let name = if is_stdin { "stdin".into() } else { file.display().to_string() };
    let read = match is_stdin {
        true => crate::input::read(std::io::stdin()),
        false => crate::input::read_file(file),
    };
    let bytes = read.map_err(CliError::io(&name))?;
    first_line(&bytes).map_err(|error| CliError::new(Kind::Other, format!("{name}: {error}")))
}

fn typed(question: &str, is_new: bool) -> Result<String, CliError> {
    let no_terminal = |error: std::io::Error| {
        CliError::usage(
            format!("no terminal is available to prompt for a passphrase: {error}"),
            "--passphrase-file FILE reads it from a file, or from stdin if FILE is `-`",
        )
    };
    let mut terminal = RawTerminal::open().map_err(no_terminal)?;
    let interrupted = || CliError::Local {
        kind: Kind::Interrupted { exit_code: 130 },
        message: "interrupted: nothing has changed".into(),
        hint: None,
    };
    let first = prompt(&mut terminal, question).map_err(no_terminal)?.ok_or_else(interrupted)?;
    if is_new
        && prompt(&mut terminal, "Repeat to confirm").map_err(no_terminal)?.ok_or_else(interrupted)? != first
    {
        return Err(CliError::usage("the two entries differ", "enter the same text twice"));
    }
    Ok(first)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_typed_line_is_edited_as_in_a_terminal() {
        let line = |keys: &[u8]| {
            let mut typed = Vec::new();
            let ended = keys.iter().position(|byte| !edit(&mut typed, *byte));
            (String::from_utf8(typed).unwrap(), ended)
        };
        assert_eq!(line("wrong\x15sé\x7fecret\r".as_bytes()), ("secret".into(), Some(15)));
        assert_eq!(line(b"\x7fab\x03"), ("ab".into(), Some(3)));
        assert_eq!(line(&[b'a'; 2 * BYTES_MAX]), ("a".repeat(BYTES_MAX), None));
    }
}
