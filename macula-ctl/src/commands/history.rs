//! `log history`: prints captured messages by topic and time.

use macula::pubsub::spelling::canonical;
use macula::pubsub::{PublicationTime, UnixMillis};
use macula_console::LineWriter;
use macula_console::api::latest::LogEntry;
use macula_console::api::{CSV_HEADER, HistoryPage, MessageTime, csv_row, format_time};
use serde::Serialize;

use super::messages::{query, shown};
use super::sites;
use crate::cli::{HistoryOptions, LogHistory};
use crate::client::Client;
use crate::error::CliError;
use crate::output::{self, Cell, Row};
use crate::spelling;

#[derive(Serialize)]
struct Captured(LogEntry);

fn path_of(args: &LogHistory) -> String {
    let mut path =
        format!("/v1/logs/history?{}&pattern={}", args.named.query(), query(&canonical(&args.pattern)));
    for (name, time) in [("since", args.options.since), ("until", args.options.until)] {
        path.extend(time.map(|time| format!("&{name}={}", format_time(time.at))));
    }
    path
}

/// Returns whether [`print()`] would find a message.
pub(super) async fn has_match(client: &Client, args: &LogHistory) -> Result<bool, CliError> {
    let path = path_of(args);
    let mut page: HistoryPage = client.get(&path).await?;
    let end = page.end;
    while page.entries.is_empty() && page.next < end.min(page.end) {
        page = client.get(&format!("{path}&from={}", page.next)).await?;
    }
    Ok(!page.entries.is_empty())
}

/// Prints the messages page by page, since they may not fit in memory.
pub(super) async fn print(client: &Client, args: &LogHistory) -> Result<(), CliError> {
    let HistoryOptions { since, until, csv, line_protocol } = args.options;
    if (csv || line_protocol) && !output::is_human_readable() {
        let flag = if csv { "--csv" } else { "--line-protocol" };
        return Err(CliError::usage(
            format!("{flag} and --output select different formats"),
            "leave one of them out",
        ));
    }
    let mut lines = if line_protocol {
        Some(LineWriter::new(&args.named.name, &sites::prefix(client).await?))
    } else {
        None
    };
    let path = path_of(args);
    for (name, time) in [("since", since), ("until", until)] {
        if let Some(note) = time.and_then(|time| time.note(&format!("--{name}"))) {
            output::say(&format!("note: {note}"));
        }
    }
    let mut page: HistoryPage = client.get(&path).await?;
    // A fast writer must not keep the command running.
    let end = page.end;
    let mut table = output::Pages::default();
    let mut is_trimmed = false;
    if csv {
        output::write(CSV_HEADER.as_bytes())?;
    }
    loop {
        page.entries.iter_mut().for_each(spelling::apply_to_entry);
        let rows: Vec<Captured> = page.entries.into_iter().map(Captured).collect();
        if csv {
            output::write(rows.iter().map(Captured::to_csv).collect::<Result<String, _>>()?.as_bytes())?;
        } else if let Some(writer) = &mut lines {
            output::write(
                rows.iter().map(|row| row.to_line(writer)).collect::<Result<String, _>>()?.as_bytes(),
            )?;
        } else {
            table.add(&rows)?;
        }
        if page.next >= end.min(page.end) {
            break;
        }
        let from = page.next;
        page = client.get(&format!("{path}&from={from}")).await?;
        if page.end < end {
            let lost = std::io::Error::other("the log was deleted or replaced meanwhile");
            return Err(CliError::io("the history is incomplete")(lost));
        }
        if page.first > from {
            let last = page.first - 1;
            output::say(&format!("warning: entries {from} to {last} were deleted before they could be read"));
            is_trimmed = true;
        }
    }
    if !csv && !line_protocol {
        table.end()?;
    }
    if is_trimmed {
        return Err(CliError::io("the history is incomplete")(std::io::Error::other(
            "the log was trimmed meanwhile",
        )));
    }
    Ok(())
}

impl Captured {
    fn topic(&self) -> &str {
        self.0.message.as_ref().map_or("", |message| &message.topic)
    }

    fn time(&self) -> MessageTime {
        self.0.message.as_ref().map(|message| message.time).unwrap_or_default()
    }

    fn to_line(&self, writer: &mut LineWriter) -> Result<String, CliError> {
        let (payload, _) = self.0.entry.to_bytes().map_err(CliError::broken)?;
        let MessageTime { published_ms, time_uncertain, .. } = self.time();
        let mut time = PublicationTime::uncertain(UnixMillis(published_ms.unwrap_or(self.0.at_ms)));
        time.is_uncertain = time_uncertain;
        Ok(writer.line(self.topic(), time, UnixMillis(self.0.at_ms), &payload))
    }

    fn to_csv(&self) -> Result<String, CliError> {
        let (payload, _) = self.0.entry.to_bytes().map_err(CliError::broken)?;
        Ok(csv_row(self.0.offset, self.time(), self.topic(), &payload))
    }
}

impl Row for Captured {
    fn cells(&self) -> Vec<Cell> {
        let MessageTime { published_ms, time_uncertain, .. } = self.time();
        let time = format_time(UnixMillis(published_ms.unwrap_or(self.0.at_ms)));
        vec![
            ("published", if time_uncertain { time + " (uncertain)" } else { time }),
            ("topic", self.topic().to_owned()),
            ("payload", shown(&self.0.entry)),
        ]
    }
}
