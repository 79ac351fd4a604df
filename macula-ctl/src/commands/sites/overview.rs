//! The table of sites in a terminal.

use macula_console::api::Site;

use crate::output::{Cell, Row};

/// The columns, of which the last ones are left out if the terminal is too narrow.
const COLUMNS: [&str; 8] =
    ["name", "state", "health", "settings", "last seen", "backlog there", "free disk", "version"];

/// Number of columns that are always shown. The names and the health are shortened to make room for them.
const ESSENTIAL_COLUMNS: usize = 5;

/// Width below which no cell is shortened.
const WIDTH_MIN: usize = 14;

/// Number of spaces that each column adds.
const PADDING: usize = 2;

#[derive(serde::Serialize)]
pub(super) struct Overview(Vec<Cell>);

impl Row for Overview {
    fn cells(&self) -> Vec<Cell> {
        self.0.clone()
    }
}

/// Returns the rows for a terminal that has `width` columns.
pub(super) fn rows(sites: &[Site], width: usize) -> Vec<Overview> {
    let select = |site: &Site| {
        let cells = site.cells();
        COLUMNS.map(|name| {
            cells.iter().find(|cell| cell.0 == name).map(|cell| cell.1.clone()).unwrap_or_default()
        })
    };
    let texts = Vec::from_iter(sites.iter().map(select));
    let widest =
        |at: usize| texts.iter().map(|row| row[at].chars().count()).fold(COLUMNS[at].len(), usize::max);
    let mut widths = Vec::from_iter((0..COLUMNS.len()).map(widest));
    while widths.iter().map(|it| it + PADDING).sum::<usize>() > width {
        if widths.len() > ESSENTIAL_COLUMNS {
            widths.pop();
            continue;
        }
        let flexible = widths.iter_mut().zip(COLUMNS).filter(|(_, name)| ["name", "health"].contains(name));
        match flexible.map(|(width, _)| width).max() {
            Some(widest) if *widest > WIDTH_MIN => *widest -= 1,
            _ => break,
        }
    }
    let row = |texts: [String; COLUMNS.len()]| {
        let cells = COLUMNS.into_iter().zip(texts).zip(&widths);
        Overview(cells.map(|((name, text), width)| (name, shortened(&text, *width))).collect())
    };
    texts.into_iter().map(row).collect()
}

/// Leaves out the middle of a long text, because similar names differ at their ends, and a health ends with its age.
fn shortened(text: &str, width: usize) -> String {
    let length = text.chars().count();
    if length <= width {
        return text.into();
    }
    let tail = width / 3;
    text.chars().take(width - tail - 1).chain(['…']).chain(text.chars().skip(length - tail)).collect()
}
