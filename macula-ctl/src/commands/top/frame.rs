//! Layout of the `top` screen for any terminal size.

use crate::output::{self, Cell, one_line, size, span, time_of_day};
use crate::terminal::Line;

use super::keys::Key;
use super::names::id_prefix;
use super::sample::{Counts, Sample, View};

/// Maximum column width. Longer cells are truncated.
const COLUMN_MAX: usize = 48;

const HELP: &str = "q quit  Tab or 1-6 switch list  ↑ ↓ PgUp PgDn scroll";

/// Display state of `top`.
#[derive(Debug, Default)]
pub(super) struct Frame {
    pub(super) view: View,
    last: Option<Sample>,
    rates: Counts,
    /// Error from the latest sample, if it failed.
    error: Option<String>,
    /// Scroll offset in rows.
    scroll: usize,
    /// Number of rows that fitted in the last frame.
    visible_rows: usize,
}

impl Frame {
    /// Applies a new sample. On error, the previous sample stays on screen and is marked as stale.
    pub(super) fn update(&mut self, sample: Result<Sample, String>) {
        match sample {
            Ok(sample) => {
                self.rates = self.last.as_ref().map(|last| sample.rates_since(last)).unwrap_or_default();
                self.last = Some(sample);
                self.error = None;
            }
            Err(error) => self.error = Some(error),
        }
    }

    /// Handles a navigation key.
    pub(super) fn press(&mut self, key: Key) {
        let page = self.visible_rows.max(1);
        let views = View::ALL.len();
        let at = View::ALL.iter().position(|view| *view == self.view).unwrap_or_default();
        let view = match key {
            Key::NextView => Some((at + 1) % views),
            Key::PreviousView => Some((at + views - 1) % views),
            Key::View(number) => Some(number).filter(|number| *number < views),
            _ => None,
        };
        if let Some(view) = view {
            self.view = View::ALL[view];
            self.scroll = 0;
        }
        self.scroll = match key {
            Key::Up => self.scroll.saturating_sub(1),
            Key::Down => self.scroll.saturating_add(1),
            Key::PageUp => self.scroll.saturating_sub(page),
            Key::PageDown => self.scroll.saturating_add(page),
            Key::First => 0,
            Key::Last => usize::MAX,
            _ => self.scroll,
        };
    }

    pub(super) fn lines(&mut self, (width, height): (usize, usize), now_ms: u64) -> Vec<Line> {
        let Some(sample) = &self.last else {
            let text = self.error.clone().unwrap_or_else(|| "asking the node".into());
            return vec![Line { text: cut(&text, width), is_heading: false }];
        };
        let mut lines: Vec<_> = summary(sample, &self.rates, now_ms).into_iter().map(plain).collect();
        let tab = |(at, view): (usize, &View)| {
            let name = format!("{} {}", at + 1, view.name());
            if *view == self.view { format!("[{name}]") } else { format!(" {name} ") }
        };
        let tabs: Vec<_> = View::ALL.iter().enumerate().map(tab).collect();
        let has_room = tabs.join(" ").chars().count() <= width;
        let current = View::ALL.iter().position(|view| *view == self.view).filter(|_| !has_room);
        lines.push(plain(tabs[current.unwrap_or_default()..].join(" ")));
        // Reserve two lines for the header and the footer.
        self.visible_rows = height.saturating_sub(lines.len() + 2);
        let rows = if sample.view == self.view { &*sample.rows } else { &[] };
        self.scroll = self.scroll.min(rows.len().saturating_sub(self.visible_rows));
        let below = rows.len().saturating_sub(self.scroll + self.visible_rows);
        lines.extend(table(rows, self.scroll, self.visible_rows));
        lines.truncate(height.saturating_sub(1));
        let rest = if below > 0 { format!("{below} more below  ") } else { String::new() };
        lines.push(plain(match &self.error {
            Some(error) => {
                let age = span(sample.at.elapsed().as_secs());
                format!("lost contact {age} ago: {error}")
            }
            None => rest + HELP,
        }));
        lines.into_iter().map(|line| Line { text: cut(&one_line(&line.text), width), ..line }).collect()
    }
}

fn plain(text: String) -> Line {
    Line { text, is_heading: false }
}

/// Formats the three summary lines.
pub(super) fn summary(sample: &Sample, rates: &Counts, now_ms: u64) -> Vec<String> {
    let status = &sample.status;
    let rate = |name: &str| rates.get(name).copied().unwrap_or_default();
    let each = |name: &str| format!("{:.0}/s", rate(name));
    let bytes = |name: &str| format!("{}/s", size(rate(name) as u64));
    let mesh = format!("{:?}", status.mesh).to_lowercase();
    vec![
        format!(
            "{}  {}  {}  up {}  {}",
            status.name,
            id_prefix(&status.id),
            status.health,
            span(status.uptime_s),
            time_of_day(now_ms)
        ),
        [
            format!("mesh {mesh}"),
            output::count(status.members, "member"),
            output::count(status.connections, "connection"),
            output::count(status.subscriptions, "subscription"),
            output::count(status.registrations, "procedure"),
        ]
        .join("  "),
        format!(
            "messages {} out {} in {} dropped  calls {} out {} in  traffic {} out {} in",
            each("published"),
            each("received"),
            each("dropped"),
            each("calls"),
            each("served"),
            bytes("sent_bytes"),
            bytes("received_bytes"),
        ),
    ]
}

/// Formats the header and the visible rows, omitting empty columns.
fn table(rows: &[Vec<Cell>], scroll: usize, visible_rows: usize) -> Vec<Line> {
    let Some(first) = rows.first() else { return vec![plain("none".into())] };
    let shown: Vec<_> = rows.iter().skip(scroll).take(visible_rows).collect();
    if shown.is_empty() {
        return Vec::new();
    }
    let columns = (0..first.len())
        .filter(|column| shown.iter().any(|row| row.get(*column).is_some_and(|(_, text)| !text.is_empty())));
    let widest = |column: usize| {
        let cells = shown.iter().filter_map(|row| row.get(column));
        let widths = cells.map(|(heading, text)| heading.len().max(one_line(text).chars().count()));
        widths.max().unwrap_or_default().min(COLUMN_MAX)
    };
    let columns: Vec<_> = columns.map(|column| (column, widest(column))).collect();
    let line = |cell: &dyn Fn(usize) -> String| {
        let cells = columns.iter().map(|&(column, width)| format!("{:width$}", cut(&cell(column), width)));
        cells.collect::<Vec<_>>().join("  ").trim_end().to_owned()
    };
    let headings = Line { text: line(&|column| first[column].0.to_uppercase()), is_heading: true };
    let text = |row: &&Vec<Cell>| {
        plain(line(&|column| row.get(column).map(|(_, text)| one_line(text)).unwrap_or_default()))
    };
    std::iter::once(headings).chain(shown.iter().map(text)).collect()
}

/// Truncates `text` to `width` characters, ending with an ellipsis.
fn cut(text: &str, width: usize) -> String {
    match text.char_indices().nth(width) {
        Some(_) => text.chars().take(width.saturating_sub(1)).chain(['…']).take(width).collect(),
        None => text.to_owned(),
    }
}

#[cfg(test)]
#[path = "frame_test.rs"]
mod tests;
