//! Data on stdout: tables for people, JSON for programs.

use std::borrow::Cow;
use std::io::{self, Write};
use std::os::fd::AsFd as _;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{SystemTime, UNIX_EPOCH};

use comfy_table::{ContentArrangement, Table, presets};
use macula::descriptors;
use macula::mesh::Ticket;
use rustix::termios::tcgetwinsize;
use serde::Serialize;
use tokio::io::Interest;
use tokio::net::unix::pipe;

use crate::cli::Format;
use crate::error::CliError;
use crate::stderr;

/// How data is printed; as tables until the command line has been read.
static FORMAT: OnceLock<Format> = OnceLock::new();

/// Says how all data is to be printed.
pub(crate) fn set_format(format: Format) {
    FORMAT.get_or_init(|| format);
}

pub(crate) fn format() -> Format {
    FORMAT.get().copied().unwrap_or(Format::Table)
}

/// Whether people read the output, and no program.
pub(crate) fn is_for_people() -> bool {
    format() == Format::Table
}

/// A column's heading, and what stands below it.
pub(crate) type Cell = (&'static str, String);

/// Something that can stand in a table.
pub(crate) trait Row: Serialize {
    /// One cell a column.
    fn cells(&self) -> Vec<Cell>;
}

/// Prints rows: a table, an array, or a document a line.
pub(crate) fn rows<R: Row>(rows: &[R]) -> Result<(), CliError> {
    match format() {
        Format::Table if rows.is_empty() => {
            say("none");
            Ok(())
        }
        Format::Table => print(&table(rows)),
        Format::Json => print(&pretty(&rows)),
        Format::Ndjson => rows.iter().try_for_each(line),
    }
}

/// Prints rows that may be long: in a terminal, each ends where its line does.
pub(crate) fn fitted<R: Row>(all: &[R]) -> Result<(), CliError> {
    let width =
        tcgetwinsize(io::stdout()).ok().map(|size| usize::from(size.ws_col)).filter(|width| *width > 1);
    match width.filter(|_| is_for_people() && !all.is_empty()) {
        Some(width) => print(&cut(&table(all), width)),
        None => rows(all),
    }
}

fn cut(text: &str, width: usize) -> String {
    let cut = |line: &str| match line.char_indices().nth(width) {
        Some(_) => line.chars().take(width - 1).chain(['…']).collect(),
        None => line.to_owned(),
    };
    text.lines().map(cut).collect::<Vec<_>>().join("\n")
}

/// Rows that come in pages, printed as if they had come at once.
#[derive(Default)]
pub(crate) struct Pages {
    has_rows: bool,
}

impl Pages {
    /// Prints the next page.
    pub(crate) fn add<R: Row>(&mut self, page: &[R]) -> Result<(), CliError> {
        if page.is_empty() {
            return Ok(());
        }
        let is_first = !std::mem::replace(&mut self.has_rows, true);
        match format() {
            Format::Ndjson => rows(page),
            Format::Table => {
                let table = table(page);
                let (_headings, rows) = table.split_once('\n').unwrap_or_default();
                print(if is_first { &table } else { rows })
            }
            Format::Json => {
                let array = pretty(&page);
                let rows = array.strip_prefix('[').and_then(|array| array.strip_suffix("\n]"));
                write(format!("{}{}", if is_first { '[' } else { ',' }, rows.unwrap_or_default()).as_bytes())
            }
        }
    }

    /// Prints what stands behind the last page.
    pub(crate) fn end(self) -> Result<(), CliError> {
        match (format(), self.has_rows) {
            (Format::Json, true) => print("\n]"),
            (Format::Json, false) => print("[]"),
            (Format::Table, false) => {
                say("none");
                Ok(())
            }
            (Format::Table | Format::Ndjson, _) => Ok(()),
        }
    }
}

/// Prints one thing: `text` for people, or a document.
pub(crate) fn one(value: &impl Serialize, text: impl FnOnce() -> String) -> Result<(), CliError> {
    match format() {
        Format::Table => print(&harmless(&text())),
        Format::Json => print(&pretty(value)),
        Format::Ndjson => line(value),
    }
}

/// Prints one of many things, as they come: `text` for people, or a document, on a line of its own.
pub(crate) fn next(value: &impl Serialize, text: impl FnOnce() -> String) -> Result<(), CliError> {
    if is_for_people() { print(&one_line(&text())) } else { line(value) }
}

/// Says that something was done: to people on stderr, to programs as a document.
pub(crate) fn done(value: &impl Serialize, text: &str) -> Result<(), CliError> {
    if is_for_people() {
        say(text);
        return Ok(());
    }
    one(value, String::new)
}

/// Whether there is anything on stdout, or somebody else writes to it.
static IS_BEGUN: AtomicBool = AtomicBool::new(false);

/// Leaves stdout to a program that this one runs.
pub(crate) fn leave_stdout() {
    IS_BEGUN.store(true, Relaxed);
}

/// Prints a failure as a document, unless what was asked for has begun: a second document would make both unreadable.
pub(crate) fn failed(error: &CliError) {
    if !is_for_people() && !IS_BEGUN.load(Relaxed) {
        let document = error.document();
        let text = if format() == Format::Json { pretty(&document) } else { document.to_string() };
        // Stderr says it all the same, and so does the exit code, whether or not anybody reads this.
        let _ = writeln!(io::stdout(), "{}", Ticket::redact(&text));
    }
}

/// Prints a document on a line of its own.
pub(crate) fn line(value: &impl Serialize) -> Result<(), CliError> {
    print(&serde_json::to_string(value).map_err(CliError::broken)?)
}

/// Prints text and a line end. A reader that went away (`| head`) ends the program quietly.
pub(crate) fn print(text: &str) -> Result<(), CliError> {
    let mut out = io::stdout().lock();
    IS_BEGUN.store(true, Relaxed);
    match writeln!(out, "{text}").and_then(|()| out.flush()) {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => std::process::exit(0),
        outcome => outcome.map_err(CliError::io("stdout")),
    }
}

/// Waits until whoever read stdout has closed it. What is no pipe is never closed.
pub(crate) async fn unread() {
    let stdout = io::stdout().as_fd().try_clone_to_owned().and_then(pipe::Sender::from_owned_fd_unchecked);
    if let Ok(stdout) = stdout {
        while let Ok(ready) = stdout.ready(Interest::ERROR).await {
            if ready.is_error() {
                return;
            }
        }
    }
    std::future::pending::<()>().await;
}

/// Writes bytes as they are, with nothing added.
pub(crate) fn write(bytes: &[u8]) -> Result<(), CliError> {
    let mut out = io::stdout().lock();
    IS_BEGUN.store(true, Relaxed);
    match out.write_all(bytes).and_then(|()| out.flush()) {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => std::process::exit(0),
        outcome => outcome.map_err(CliError::io("stdout")),
    }
}

/// Says something to the person at the terminal.
pub(crate) fn say(text: &str) {
    stderr::write(format!("{}\n", harmless(&Ticket::redact(text))).as_bytes());
}

/// Text without effect on a terminal: what others wrote may hold escape sequences, or characters that turn the direction
/// of what follows. Both are shown as Rust escapes them; line ends and tabs stay.
pub(crate) fn harmless(text: &str) -> Cow<'_, str> {
    if !text.chars().any(is_harmful) {
        return text.into();
    }
    let mut shown = String::with_capacity(text.len());
    for c in text.chars() {
        if is_harmful(c) {
            shown.extend(c.escape_default());
        } else {
            shown.push(c);
        }
    }
    shown.into()
}

/// The same, on one line.
pub(crate) fn one_line(text: &str) -> String {
    harmless(text).replace('\n', "\\n")
}

fn is_harmful(c: char) -> bool {
    matches!(c, '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
        || (c.is_control() && !matches!(c, '\n' | '\t'))
}

/// What to do about a failure of the system.
pub(crate) fn advice(cause: &io::Error) -> &'static str {
    match cause.kind() {
        _ if descriptors::is_shortage(cause) => {
            "let it open more files: `ulimit -n`, or `LimitNOFILE=` in a systemd unit"
        }
        io::ErrorKind::PermissionDenied => {
            "this user may not write there: choose another place, or change its owner"
        }
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
            "free some space on that disk, or choose another"
        }
        io::ErrorKind::ReadOnlyFilesystem => "choose a place that can be written to",
        io::ErrorKind::NotADirectory | io::ErrorKind::AlreadyExists => {
            "a file is where the directory should be: choose another place, or move the file away"
        }
        _ => "choose another place",
    }
}

/// Two columns: names and values.
pub(crate) fn facts(facts: &[(&str, String)]) -> String {
    let width = facts.iter().map(|(what, _)| what.len()).max().unwrap_or(0);
    facts.iter().map(|(what, value)| format!("{what:width$}  {value}")).collect::<Vec<_>>().join("\n")
}

fn table<R: Row>(rows: &[R]) -> String {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_content_arrangement(ContentArrangement::Disabled);
    for cells in rows.iter().map(Row::cells) {
        if table.header().is_none() {
            table.set_header(cells.iter().map(|(heading, _)| heading.to_uppercase()));
        }
        table.add_row(cells.iter().map(|(_, text)| harmless(text)));
    }
    table.lines().map(|line| line.trim_end().to_owned()).collect::<Vec<_>>().join("\n")
}

fn pretty(value: &impl Serialize) -> String {
    serde_json::to_string_pretty(value).expect("our documents have string keys only")
}

/// `1 node`, `2 nodes`; `1 copy`, `2 copies`.
pub(crate) fn count(number: impl TryInto<u64>, what: &str) -> String {
    match number.try_into().unwrap_or(u64::MAX) {
        1 => format!("1 {what}"),
        number => match what.strip_suffix('y') {
            Some(stem) if !stem.ends_with(['a', 'e', 'o', 'u']) => format!("{number} {stem}ies"),
            _ => format!("{number} {what}s"),
        },
    }
}

/// A number of bytes, with the unit that suits.
pub(crate) fn size(bytes: usize) -> String {
    match bytes {
        0..10_000 => count(bytes, "byte"),
        10_000..10_000_000 => format!("{} KiB", bytes >> 10),
        _ => format!("{} MiB", bytes >> 20),
    }
}

/// A span of time, to the two largest units.
pub(crate) fn span(seconds: u64) -> String {
    let d = seconds / 86_400;
    let h = seconds / 3_600 % 24;
    let m = seconds / 60 % 60;
    let s = seconds % 60;
    match (d, h, m) {
        (0, 0, 0) => format!("{s}s"),
        (0, 0, _) => format!("{m}m {s}s"),
        (0, _, _) => format!("{h}h {m}m"),
        _ => format!("{d}d {h}h"),
    }
}

/// Seconds since a moment, given in milliseconds since 1970.
pub(crate) fn seconds_since(unix_ms: u64) -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
    u64::try_from(now).unwrap_or(u64::MAX).saturating_sub(unix_ms) / 1_000
}

/// The time of day in UTC, as the log has it, to the second.
pub(crate) fn time_of_day(unix_ms: u64) -> String {
    let seconds = unix_ms / 1_000;
    format!("{:02}:{:02}:{:02}Z", seconds / 3_600 % 24, seconds / 60 % 60, seconds % 60)
}

/// The day in UTC.
pub(crate) fn date(unix_ms: u64) -> String {
    // Years begin with March, so that a leap day is the last one: <https://howardhinnant.github.io/date_algorithms.html>.
    let days = unix_ms / 86_400_000 + 719_468;
    let era = days / 146_097;
    let day = days % 146_097;
    let year = (day - day / 1_460 + day / 36_524 - day / 146_096) / 365;
    let day = day - (365 * year + year / 4 - year / 100);
    let month = (5 * day + 2) / 153;
    let day = day - (153 * month + 2) / 5 + 1;
    let (year, month) = if month < 10 { (year, month + 3) } else { (year + 1, month - 9) };
    format!("{:04}-{month:02}-{day:02}", era * 400 + year)
}

/// Microseconds, with the unit that suits.
pub(crate) fn micros(us: u64) -> String {
    match us {
        0..1_000 => format!("{us} µs"),
        1_000..1_000_000 => format!("{:.1} ms", us as f64 / 1e3),
        _ => format!("{:.1} s", us as f64 / 1e6),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spans_and_durations() {
        assert_eq!([0, 1, 2].map(|n| count(n, "node")), ["0 nodes", "1 node", "2 nodes"]);
        assert_eq!([1, 2].map(|n| count(n, "copy")), ["1 copy", "2 copies"]);
        assert_eq!(count(2, "key"), "2 keys");
        assert_eq!([1, 60_000, 268_435_456].map(size), ["1 byte", "58 KiB", "256 MiB"]);
        assert_eq!(span(59), "59s");
        assert_eq!(span(61), "1m 1s");
        assert_eq!(span(3_700), "1h 1m");
        assert_eq!(span(90_000), "1d 1h");
        assert_eq!(time_of_day(1_700_000_000_999), "22:13:20Z");
        let days = [0, 951_782_400_000, 951_868_800_000, 1_700_000_000_999, 4_107_542_400_000].map(date);
        assert_eq!(days, ["1970-01-01", "2000-02-29", "2000-03-01", "2023-11-14", "2100-03-01"]);
        assert_eq!(micros(999), "999 µs");
        assert_eq!(micros(1_500), "1.5 ms");
        assert_eq!(micros(2_000_000), "2.0 s");
    }

    #[test]
    fn what_others_wrote_does_nothing_to_a_terminal() {
        assert_eq!(harmless("a\tb\nc é 🏠"), "a\tb\nc é 🏠");
        assert_eq!(harmless("\u{1b}[2J\r\u{7}\u{9b}"), "\\u{1b}[2J\\r\\u{7}\\u{9b}");
        assert_eq!(harmless("\u{202e}txt.exe"), "\\u{202e}txt.exe");
        assert_eq!(one_line("a\nb"), "a\\nb");
    }

    #[test]
    fn long_lines_end_with_the_terminal() {
        assert_eq!(cut("é1234\n12345\n123456", 5), "é1234\n12345\n1234…");
    }

    #[test]
    fn advice_is_about_the_cause() {
        assert!(advice(&io::Error::from_raw_os_error(24)).contains("ulimit -n"), "EMFILE");
        assert!(advice(&io::Error::from_raw_os_error(28)).contains("free some space"), "ENOSPC");
    }

    #[test]
    fn facts_are_aligned() {
        assert_eq!(facts(&[("a", "1".into()), ("long", "2".into())]), "a     1\nlong  2");
    }
}
