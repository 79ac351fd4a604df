//! Output formatting: tables and JSON on stdout, status messages on stderr.

use std::borrow::Cow;
use std::io::{self, Write};
use std::sync::OnceLock;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{SystemTime, UNIX_EPOCH};

use clap::ValueEnum;
use comfy_table::{ContentArrangement, Table, presets};
use macula::descriptors;
use macula::mesh::Ticket;
use serde::Serialize;
use time::UtcDateTime;

use crate::error::CliError;
use crate::{stderr, sys};

/// The output format. Unset means tables.
static FORMAT: OnceLock<Format> = OnceLock::new();

/// Sets the output format. Only the first call has an effect.
pub(crate) fn set_format(format: Format) {
    FORMAT.get_or_init(|| format);
}

pub(crate) fn format() -> Format {
    FORMAT.get().copied().unwrap_or(Format::Table)
}

/// Returns whether the output format is for humans rather than programs.
pub(crate) fn is_human_readable() -> bool {
    format() == Format::Table
}

/// A table cell: its column heading and its text.
pub(crate) type Cell = (&'static str, String);

/// A value that can be printed as a table row or as JSON.
pub(crate) trait Row: Serialize {
    /// Returns one cell per column.
    fn cells(&self) -> Vec<Cell>;
}

/// Prints rows as a table, a JSON array or NDJSON.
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

/// Prints like [`rows`], but truncates table lines to the terminal width.
pub(crate) fn fitted<R: Row>(all: &[R]) -> Result<(), CliError> {
    let width = sys::terminal::size().map(|(columns, _)| columns).filter(|width| *width > 1);
    match width.filter(|_| is_human_readable() && !all.is_empty()) {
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

/// Prints successive pages of rows as a single table or array.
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

    /// Finishes the output after the last page.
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

/// Prints a single result, as `text` or as JSON.
pub(crate) fn one(value: &impl Serialize, text: impl FnOnce() -> String) -> Result<(), CliError> {
    match format() {
        Format::Table => print(&escape_controls(&text())),
        Format::Json => print(&pretty(value)),
        Format::Ndjson => line(value),
    }
}

/// Prints one item of a stream on one line, as `text` or as JSON.
pub(crate) fn next(value: &impl Serialize, text: impl FnOnce() -> String) -> Result<(), CliError> {
    if is_human_readable() { print(&one_line(&text())) } else { line(value) }
}

/// Reports a completed action, as `text` on stderr or as JSON on stdout.
pub(crate) fn done(value: &impl Serialize, text: &str) -> Result<(), CliError> {
    if is_human_readable() {
        say(text);
        return Ok(());
    }
    one(value, String::new)
}

/// Whether stdout has been written to, or handed to a child process.
static IS_BEGUN: AtomicBool = AtomicBool::new(false);

/// Marks stdout as used by a child process.
pub(crate) fn leave_stdout() {
    IS_BEGUN.store(true, Relaxed);
}

/// Prints an error as JSON, unless other output has started, since mixing the two would make both unparsable.
pub(crate) fn failed(error: &CliError) {
    if !is_human_readable() && !IS_BEGUN.load(Relaxed) {
        let document = error.document();
        let text = if format() == Format::Json { pretty(&document) } else { document.to_string() };
        // A write error is ignored, since stderr and the exit code also report the failure.
        let _ = writeln!(io::stdout(), "{}", Ticket::redact(&text));
    }
}

/// Prints a JSON document on one line.
pub(crate) fn line(value: &impl Serialize) -> Result<(), CliError> {
    print(&serde_json::to_string(value).map_err(CliError::broken)?)
}

/// Prints a line. Exits successfully if the reader has closed the pipe, as with `| head`.
pub(crate) fn print(text: &str) -> Result<(), CliError> {
    let mut out = io::stdout().lock();
    IS_BEGUN.store(true, Relaxed);
    match writeln!(out, "{text}").and_then(|()| out.flush()) {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => std::process::exit(0),
        outcome => outcome.map_err(CliError::io("stdout")),
    }
}

/// Writes raw bytes to stdout.
pub(crate) fn write(bytes: &[u8]) -> Result<(), CliError> {
    let mut out = io::stdout().lock();
    IS_BEGUN.store(true, Relaxed);
    match out.write_all(bytes).and_then(|()| out.flush()) {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => std::process::exit(0),
        outcome => outcome.map_err(CliError::io("stdout")),
    }
}

/// Prints a status message on stderr, with tickets redacted and control characters escaped.
pub(crate) fn say(text: &str) {
    stderr::write(status_line(text).as_bytes());
}

/// Prints like [`say`], but ahead of any output delayed by [`stderr::hold`].
pub(crate) fn say_first(text: &str) {
    stderr::write_first(status_line(text).as_bytes());
}

fn status_line(text: &str) -> String {
    format!("{}\n", escape_controls(&Ticket::redact(text)))
}

/// Escapes control characters and bidirectional overrides, so that untrusted text cannot manipulate the
/// terminal. Newlines and tabs are preserved.
pub(crate) fn escape_controls(text: &str) -> Cow<'_, str> {
    if !text.chars().any(needs_escape) {
        return text.into();
    }
    let mut shown = String::with_capacity(text.len());
    for c in text.chars() {
        if needs_escape(c) {
            shown.extend(c.escape_default());
        } else {
            shown.push(c);
        }
    }
    shown.into()
}

/// Escapes like [`escape_controls`], including newlines.
pub(crate) fn one_line(text: &str) -> String {
    escape_controls(text).replace('\n', "\\n")
}

fn needs_escape(c: char) -> bool {
    matches!(c, '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
        || (c.is_control() && !matches!(c, '\n' | '\t'))
}

/// Returns a suggested fix for an I/O error.
pub(crate) fn advice(cause: &io::Error) -> &'static str {
    match cause.kind() {
        _ if descriptors::is_shortage(cause) => {
            "raise the open file limit: `ulimit -n`, or `LimitNOFILE=` in a systemd unit"
        }
        io::ErrorKind::PermissionDenied => {
            "this user may not write there: choose another location, or change its owner"
        }
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
            "free some space on that disk, or choose another"
        }
        io::ErrorKind::ReadOnlyFilesystem => "choose a writable location",
        io::ErrorKind::NotADirectory | io::ErrorKind::AlreadyExists => {
            "a file is where the directory should be: choose another location, or move the file"
        }
        _ => "choose another location",
    }
}

/// Formats name-value pairs as two aligned columns.
pub(crate) fn facts(facts: &[(&str, String)]) -> String {
    let width = facts.iter().map(|(what, _)| what.len()).max().unwrap_or(0);
    facts.iter().map(|(what, value)| format!("{what:width$}  {value}")).collect::<Vec<_>>().join("\n")
}

fn table<R: Row>(rows: &[R]) -> String {
    table_of_cells(rows.len(), &|at| rows[at].cells())
}

fn table_of_cells(row_count: usize, cells_of_row: &dyn Fn(usize) -> Vec<Cell>) -> String {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_content_arrangement(ContentArrangement::Disabled);
    for cells in (0..row_count).map(cells_of_row) {
        if table.header().is_none() {
            table.set_header(cells.iter().map(|(heading, _)| heading.to_uppercase()));
        }
        table.add_row(cells.iter().map(|(_, text)| escape_controls(text)));
    }
    table.lines().map(|line| line.trim_end().to_owned()).collect::<Vec<_>>().join("\n")
}

fn pretty(value: &impl Serialize) -> String {
    serde_json::to_string_pretty(value).expect("all documents have string keys")
}

/// Formats a count with a singular or plural noun: `1 node`, `2 nodes`, `2 copies`.
pub(crate) fn count(number: impl TryInto<u64>, what: &str) -> String {
    match number.try_into().unwrap_or(u64::MAX) {
        1 => format!("1 {what}"),
        number => match what.strip_suffix('y') {
            Some(stem) if !stem.ends_with(['a', 'e', 'o', 'u']) => format!("{number} {stem}ies"),
            _ => format!("{number} {what}s"),
        },
    }
}

/// Formats a size in bytes, KiB or MiB.
pub(crate) fn size(bytes: impl TryInto<u64>) -> String {
    let bytes = bytes.try_into().unwrap_or(u64::MAX);
    match bytes {
        0..10_000 => count(bytes, "byte"),
        10_000..10_000_000 => format!("{} KiB", bytes >> 10),
        _ => format!("{} MiB", bytes >> 20),
    }
}

/// Formats a duration using its two largest units.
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

/// Returns the seconds elapsed since a Unix timestamp in milliseconds.
pub(crate) fn seconds_since(unix_ms: u64) -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
    u64::try_from(now).unwrap_or(u64::MAX).saturating_sub(unix_ms) / 1_000
}

/// Formats the UTC time of day, e.g. `22:13:20Z`.
pub(crate) fn time_of_day(unix_ms: u64) -> String {
    let (hour, minute, second) = utc(unix_ms).as_hms();
    format!("{hour:02}:{minute:02}:{second:02}Z")
}

/// Formats the UTC date, e.g. `2023-11-14`.
pub(crate) fn date(unix_ms: u64) -> String {
    let (year, month, day) = utc(unix_ms).to_calendar_date();
    format!("{year:04}-{:02}-{day:02}", u8::from(month))
}

/// Converts a Unix timestamp in milliseconds, saturating at the latest representable time.
fn utc(unix_ms: u64) -> UtcDateTime {
    UtcDateTime::from_unix_timestamp((unix_ms / 1_000).cast_signed()).unwrap_or(UtcDateTime::MAX)
}

/// Formats microseconds as µs, ms or s.
pub(crate) fn micros(us: u64) -> String {
    match us {
        0..1_000 => format!("{us} µs"),
        1_000..1_000_000 => format!("{:.1} ms", us as f64 / 1e3),
        _ => format!("{:.1} s", us as f64 / 1e6),
    }
}

/// Output format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    /// Human-readable tables
    Table,
    /// One JSON document
    Json,
    /// One JSON document per line
    Ndjson,
}

#[cfg(test)]
#[path = "output_test.rs"]
mod tests;
