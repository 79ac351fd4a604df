//! `debug bundle`: collects diagnostics into one file for a bug report.
//!
//! The file is plain text, so that users can review it before sharing it. It contains admin API responses,
//! metrics and the end of the log. Payloads and stored values are never requested, and secrets are redacted
//! from the rest.

use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use macula_console::api::Status;
use macula_console::redaction;
use serde::Serialize;
use serde_json::Value;
use tokio::time::timeout;

use crate::client::Client;
use crate::error::CliError;
use crate::output::{self, Cell, Row};
use crate::sys::process;

/// Timeout for fetching one section.
const SECTION_TIMEOUT: Duration = Duration::from_secs(20);

/// Maximum number of rows included from a list.
const ROWS_MAX: usize = 1_000;

/// Name, route and description of each section that is fetched from the node.
const SECTIONS: [(&str, &str, &str); 16] = [
    ("status", "/v1/status", "version, addresses, realms, tasks"),
    ("health", "/v1/health", "results of the health checks"),
    ("checks", "/v1/check", "results of the connectivity checks"),
    ("configuration", "/v1/config", "all keys and their sources"),
    ("members", "/v1/members?all=true", "ids, names, addresses and tags"),
    ("connections", "/v1/peers", "addresses and round-trip times"),
    ("seeds", "/v1/seeds?all=true", "nodes to join through"),
    ("routing table", "/v1/routing-table", "contacts of the directory"),
    ("subscriptions", "/v1/subscriptions", "patterns and filters"),
    ("trees", "/v1/trees", "patterns and neighbours"),
    ("procedures", "/v1/registrations", "names and numbers of calls"),
    ("groups", "/v1/groups", "Raft groups for elections, locks and logs"),
    ("mesh", "/v1/mesh", "certificate authority and access mode"),
    ("events", "/v1/events", "recent events"),
    ("metrics", "/metrics", "counters"),
    ("log", "/v1/log", "the last 500 lines"),
];

/// Summary of one section of the bundle.
#[derive(Debug, Serialize)]
struct Part {
    part: &'static str,
    holds: &'static str,
    bytes: usize,
}

/// JSON output of `debug bundle`.
#[derive(Debug, Serialize)]
struct BundleSummary {
    file: PathBuf,
    bytes: usize,
    parts: Vec<Part>,
}

pub(crate) async fn bundle(client: &Client, file: Option<&Path>) -> Result<(), CliError> {
    let status: Status = client.get("/v1/status").await?;
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64;
    let progress = super::progress("collecting diagnostics");
    let mut text = introduction(&status, now);
    let mut parts = Vec::new();
    let mut add = |part, holds, content: &str| {
        let before = text.len();
        text += &format!("\n===== {part}: {holds} =====\n{}\n", content.trim_end());
        parts.push(Part { part, holds, bytes: text.len() - before });
    };
    if !client.is_remote() {
        add("system", "the machine and the node's process", &pretty(&mut process::facts(status.pid)));
    }
    for (part, page, holds) in SECTIONS {
        let content = match timeout(SECTION_TIMEOUT, client.text(page)).await {
            Ok(Ok(response)) => shown(&response),
            Ok(Err(error)) => format!("not available: {error}"),
            Err(_) => format!("not available: no answer within {} s", SECTION_TIMEOUT.as_secs()),
        };
        add(part, holds, &content);
    }
    progress.finish_and_clear();
    if file == Some(Path::new("-")) {
        return output::write(text.as_bytes());
    }
    let name = || format!("macula-debug-{}-{}.txt", status.name, output::date(now) + &time_in_name(now));
    let file = file.map_or_else(|| PathBuf::from(name()), Path::to_owned);
    write(&file, &text)?;
    let done = BundleSummary { file, bytes: text.len(), parts };
    if !output::is_human_readable() {
        return output::one(&done, String::new);
    }
    output::rows(&done.parts)?;
    let file = done.file.display();
    let size = output::size(done.bytes);
    output::say(&format!(
        "wrote {file} ({size}). It contains node names, addresses, topics and procedures, but no keys, \
         tickets, tokens or payloads. Review it before sharing it"
    ));
    Ok(())
}

fn introduction(status: &Status, now: u64) -> String {
    format!(
        "Macula debug bundle\nnode {} ({}), version {}\nmade by macula_ctl {} on {} at {}\n",
        status.name,
        status.id,
        status.version,
        env!("CARGO_PKG_VERSION"),
        output::date(now),
        output::time_of_day(now),
    )
}

/// Formats the time of day for a file name, e.g. `-135900`.
fn time_in_name(now: u64) -> String {
    let digits: String = output::time_of_day(now).chars().filter(char::is_ascii_digit).collect();
    format!("-{digits}")
}

/// Redacts a response and formats it as a JSON document, one row per line, or plain text.
fn shown(response: &str) -> String {
    match serde_json::from_str(response) {
        // Redact log lines together, because a PEM key spans several lines.
        Ok(Value::Array(rows)) if rows.iter().any(Value::is_string) => {
            let lines: Vec<&str> = rows.iter().filter_map(Value::as_str).collect();
            redaction::cleared(&lines.join("\n"))
        }
        Ok(Value::Array(rows)) => {
            let more = rows.len().saturating_sub(ROWS_MAX);
            let mut lines: Vec<String> = rows.into_iter().take(ROWS_MAX).map(row).collect();
            if lines.is_empty() {
                lines.push("none".into());
            }
            if more > 0 {
                lines.push(format!("… and {more} more"));
            }
            lines.join("\n")
        }
        Ok(mut document) => pretty(&mut document),
        // NDJSON or plain text.
        Err(_) => response.lines().map(line).collect::<Vec<_>>().join("\n"),
    }
}

fn row(mut row: Value) -> String {
    redaction::clear(&mut row);
    row.to_string()
}

fn line(line: &str) -> String {
    match serde_json::from_str(line) {
        Ok(document @ Value::Object(_)) => row(document),
        _ => redaction::cleared(line),
    }
}

fn pretty(document: &mut Value) -> String {
    redaction::clear(document);
    format!("{document:#}")
}

/// Creates a new file that only its owner can read.
fn write(file: &Path, text: &str) -> Result<(), CliError> {
    let opened = macula::data_dir::file::create_private_file(file);
    let written = opened.and_then(|mut opened| opened.write_all(text.as_bytes()));
    written.map_err(|error| match error.kind() {
        ErrorKind::AlreadyExists => {
            CliError::usage(format!("{}: the file exists already", file.display()), "choose another name")
        }
        _ => CliError::io(file.display().to_string())(error),
    })
}

impl Row for Part {
    fn cells(&self) -> Vec<Cell> {
        vec![("part", self.part.into()), ("holds", self.holds.into()), ("size", output::size(self.bytes))]
    }
}

#[cfg(test)]
#[path = "bundle_test.rs"]
mod tests;
