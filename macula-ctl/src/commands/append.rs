//! `log append`: appends entries from the command line or from stdin.

use std::pin::pin;
use std::time::Duration;

use hyper::Method;
use macula::coordination::APPEND_BYTES_MAX;
use macula_console::api::{Append, AppendFenced, Appended, ErrorCode, ErrorInfo, Payload};
use serde_json::json;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::group_lookup::warn_of_other_group;
use super::lines::{Lines, other_text};
use crate::client::Client;
use crate::error::CliError;
use crate::{cli, output, signals};

/// Maximum number of entries per request.
const BATCH_ENTRIES: usize = 1_000;

/// Maximum total size of the entries in a request. A single entry may exceed it.
const BATCH_BYTES: usize = 900_000;

/// Time to wait for the outstanding response after a stop signal.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) async fn run(
    client: &Client,
    named: cli::Named,
    token: Option<String>,
    entries: Vec<String>,
) -> Result<(), CliError> {
    let is_piped = entries == ["-"];
    let is_from_stdin = entries.is_empty() || is_piped;
    if !is_from_stdin && entries.iter().any(|entry| entry == "-") {
        return Err(CliError::usage(
            "`-` reads the entries from stdin and cannot be combined with other entries",
            "append the others with a separate command",
        ));
    }
    warn_of_other_group(client, &named.scope).await?;
    let mut appender = Appender { client, named, token, appended: None, uncertain: 0 };
    let stop = CancellationToken::new();
    let signal = {
        let given = (!is_from_stdin).then_some(entries);
        let mut work = pin!(appender.append_all(given, &stop));
        tokio::select! {
            outcome = &mut work => outcome.map(|()| None)?,
            signal = signals::stop_signal() => {
                stop.cancel();
                // On timeout, the outcome of the last batch remains unknown.
                timeout(STOP_TIMEOUT, work).await.unwrap_or(Ok(()))?;
                Some(signal?)
            }
        }
    };
    match (&appender.appended, signal) {
        (Some(appended), None) => {
            let printed = output::one(appended, || match appended.count {
                1 => format!("appended at offset {}", appended.first),
                count => format!("appended {count} entries from offset {} on", appended.first),
            });
            printed.inspect_err(|_| appender.report_progress())
        }
        // Empty input is normal in a pipeline, for example after `grep`.
        (None, None) if is_piped => {
            let none = json!({ "first": null, "count": 0 });
            output::done(&none, "stdin is empty: nothing was appended")
        }
        (None, None) => Err(CliError::usage(
            "no entry was given, and stdin is empty",
            "pass entries after the log name, or `-` to allow empty input",
        )),
        (appended, Some(signal)) => {
            if let Some(appended) = appended
                && !output::is_human_readable()
            {
                output::one(appended, String::new)?;
            }
            Err(CliError::interrupted(
                format!("stopped early: {}", appender.progress()),
                signal.as_raw_value(),
            ))
        }
    }
}

/// State of a running `log append`.
struct Appender<'c> {
    client: &'c Client,
    named: cli::Named,
    token: Option<String>,
    /// Entries confirmed so far.
    appended: Option<Appended>,
    /// Number of entries sent but not confirmed, which may or may not be in the log.
    uncertain: usize,
}

impl Appender<'_> {
    /// Appends the `given` entries, or else the lines of stdin until end of input or `stop`.
    async fn append_all(
        &mut self,
        given: Option<Vec<String>>,
        stop: &CancellationToken,
    ) -> Result<(), CliError> {
        if let Some(entries) = given {
            return self.append(&entries.into_iter().map(String::into_bytes).collect::<Vec<_>>()).await;
        }
        let mut lines = Lines::of_text("stdin", tokio::io::stdin(), BATCH_BYTES);
        let mut is_noted = false;
        while let Some(entries) = stop.run_until_cancelled(lines.next()).await {
            let entries = entries.inspect_err(|_| self.report_progress())?;
            if entries.is_empty() {
                break;
            }
            let odd = entries.iter().find_map(|entry| other_text(entry));
            if let Some(what) = odd.filter(|_| !std::mem::replace(&mut is_noted, true)) {
                output::say(&format!(
                    "note: a line of stdin seems to be {what}, and is appended byte for byte. To append text, save it as UTF-8"
                ));
            }
            self.append(&entries).await?;
        }
        Ok(())
    }

    async fn append(&mut self, entries: &[Vec<u8>]) -> Result<(), CliError> {
        if let Some(entry) = entries.iter().find(|entry| entry.len() > APPEND_BYTES_MAX) {
            self.report_progress();
            return Err(CliError::usage(
                format!("an entry of {} bytes or more: the maximum is {APPEND_BYTES_MAX}", entry.len()),
                "store large content elsewhere and append a reference to it",
            ));
        }
        for entries in batches(entries, BATCH_BYTES) {
            self.append_batch(entries).await?;
        }
        Ok(())
    }

    async fn append_batch(&mut self, entries: &[Vec<u8>]) -> Result<(), CliError> {
        let shown = entries.iter().map(|entry| Payload::show(entry, "")).collect();
        let body =
            Append { log: self.named.name.clone(), realm: self.named.scope.realm.clone(), entries: shown };
        self.uncertain = entries.len();
        let next: Result<Appended, _> = match &self.token {
            Some(token) => {
                let body = AppendFenced { append: body, token: token.clone() };
                self.client.send(Method::POST, "/v1/logs/append_fenced", &body).await
            }
            None => self.client.send(Method::POST, "/v1/logs/append", &body).await,
        };
        let next =
            next.inspect_err(|error| {
                let is_refused = match error {
                    CliError::Node(ErrorInfo {
                        code:
                            ErrorCode::Invalid
                            | ErrorCode::Forbidden
                            | ErrorCode::Conflict
                            | ErrorCode::Overloaded,
                        ..
                    }) => true,
                    // No group was reachable, and no earlier batch was accepted.
                    CliError::Node(info) => info.code == ErrorCode::Unreachable && self.appended.is_none(),
                    _ => false,
                };
                if is_refused {
                    self.uncertain = 0;
                }
                self.report_progress();
            })?;
        self.uncertain = 0;
        self.appended.get_or_insert(Appended { first: next.first, count: 0 }).count += next.count;
        Ok(())
    }

    /// Describes how many entries have been appended.
    fn progress(&self) -> String {
        let more = match self.uncertain {
            0 => String::new(),
            uncertain => format!(", and perhaps {uncertain} more"),
        };
        match self.appended {
            Some(Appended { first, count }) => {
                format!("appended {} from offset {first} on{more}", output::count(count, "entry"))
            }
            None if self.uncertain > 0 => {
                "the entries may be in the log, now or soon: check with `log read`".into()
            }
            None => "nothing was appended".into(),
        }
    }

    /// Prints the progress so far, ahead of an error message.
    fn report_progress(&self) {
        if self.appended.is_some() {
            output::say(&format!("{}; then:", self.progress()));
        } else if self.uncertain > 0 {
            output::say(&self.progress());
        }
    }
}

/// Splits `entries` into batches of at most [`BATCH_ENTRIES`] entries and `bytes_max` bytes.
pub(super) fn batches(mut entries: &[Vec<u8>], bytes_max: usize) -> impl Iterator<Item = &[Vec<u8>]> {
    std::iter::from_fn(move || {
        let mut room = bytes_max;
        let fits = |entry: &&Vec<u8>| {
            let fits = entry.len() <= room;
            room = room.saturating_sub(entry.len());
            fits
        };
        let count = entries.iter().take(BATCH_ENTRIES).take_while(fits).count();
        // An oversized entry forms a batch of its own.
        let (batch, rest) = entries.split_at(count.max(1).min(entries.len()));
        entries = rest;
        (!batch.is_empty()).then_some(batch)
    })
}
