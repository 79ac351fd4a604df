//! `log`: reads and manages replicated logs.

use std::io::{IsTerminal as _, stdin};
use std::pin::pin;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use hyper::Method;
use macula::config;
use macula::coordination::Refusal;
use macula_console::api::latest::{LogEntry, TailLine};
use macula_console::api::{Log, LogLimits, RetainLog};
use serde::Serialize;
use serde_json::{Value, json};

use super::group_lookup::{refused, warn_of_other_group};
use super::groups::confirm;
use super::inspect::pages;
use super::messages::{millis, shown};
use super::{append, history, log_shares, queues};
use crate::cli::{LogCommand, Named, RealmArg};
use crate::client::{Client, await_with_notice};
use crate::error::CliError;
use crate::output::{self, Cell, Row, count};
use crate::{signals, spelling};

/// Number of deleted entries from which `log retain` asks for confirmation.
const CONFIRM_ENTRIES: u64 = 100;

/// Number of gaps that are pointed out. A log that is shared by site may have thousands.
const GAP_NOTES_MAX: u64 = 5;

pub(crate) async fn log(client: &Client, command: LogCommand) -> Result<(), CliError> {
    match command {
        LogCommand::List(scope) => log_shares::list(client, &scope, all(client, &scope).await?).await,
        LogCommand::Share { named, yes } => log_shares::share(client, &named, yes).await,
        LogCommand::Sites(named) => log_shares::sites(client, &named).await,
        LogCommand::DeleteSite { named, of, yes } => log_shares::delete_site(client, &named, &of, yes).await,
        LogCommand::Append { named, token, entries } => append::run(client, named, token, entries).await,
        LogCommand::Read { named, from, count } => read(client, &named, from, count).await,
        LogCommand::History(args) => history::print(client, &args).await,
        LogCommand::Tail { named, from } => tail(client, &named, from).await,
        LogCommand::Capture { named, pattern } => queues::capture(client, named, pattern).await,
        LogCommand::Captures(scope) => queues::captures(client, &scope).await,
        LogCommand::StopCapture(named) => queues::stop_capture(client, named).await,
        LogCommand::Consume(args) => queues::consume(client, &args).await,
        LogCommand::Consumers(scope) => queues::consumers(client, &scope).await,
        LogCommand::DeleteConsumer { named, consumer } => {
            queues::delete_consumer(client, named, consumer).await
        }
        LogCommand::Retain { named, entries, bytes, age, yes } => {
            let limits = LogLimits { entries, bytes, age_ms: age.map(millis) };
            retain(client, &named, limits, yes).await
        }
        LogCommand::Delete { named, yes } => {
            if !yes {
                if find(client, &named).await?.is_none() {
                    // The list also omits logs that the policy forbids. A read reports those as forbidden.
                    page(client, &named, 0).await?;
                    return Err(refused(Refusal::LogUnknown));
                }
                confirm(&format!("this deletes log {} for all nodes. Continue? [yes/no]", named.name))?;
            }
            let body = json!({ "name": named.name, "realm": named.scope.realm });
            let _: Value = client.send(Method::POST, "/v1/logs/delete", &body).await?;
            output::done(&json!({ "deleted": named.name }), "deleted")
        }
    }
}

pub(super) async fn all(client: &Client, scope: &RealmArg) -> Result<Vec<Log>, CliError> {
    pages(client, "/v1/logs", scope, |log: &Log| &log.log).await
}

/// Returns the current state of the log, or `None` if it does not exist.
async fn find(client: &Client, named: &Named) -> Result<Option<Log>, CliError> {
    Ok(all(client, &named.scope).await?.into_iter().find(|log| log.log == named.name))
}

async fn page(client: &Client, named: &Named, from: u64) -> Result<Vec<LogEntry>, CliError> {
    client.get(&format!("/v1/logs/read?{}&from={from}", named.query())).await
}

/// Formats an entry's content, preceded by its topic if it is a captured message.
pub(super) fn content(entry: &LogEntry) -> String {
    match &entry.message {
        Some(message) => format!("{}  {}", message.topic, shown(&entry.entry)),
        None => shown(&entry.entry),
    }
}

/// A log entry in the command's output.
#[derive(Serialize)]
struct Entry {
    #[serde(flatten)]
    entry: LogEntry,
    /// Number of requested entries before this one that had been deleted.
    #[serde(skip_serializing_if = "Option::is_none")]
    skipped: Option<u64>,
}

impl Entry {
    /// Wraps `entry` and advances the expected offset `next`. Prints a note if entries were skipped.
    fn after(next: &mut Option<u64>, gaps: &mut u64, mut entry: LogEntry) -> Self {
        spelling::apply_to_entry(&mut entry);
        let expected = next.replace(entry.offset + 1).unwrap_or(entry.offset);
        let skipped = entry.offset.checked_sub(expected).filter(|skipped| *skipped > 0);
        if let Some(skipped) = skipped {
            *gaps += 1;
            if *gaps <= GAP_NOTES_MAX {
                let end =
                    if *gaps == GAP_NOTES_MAX { "; only `--output json` shows further gaps" } else { "" };
                output::say(&format!("deleted from offset {expected} on: {}{end}", count(skipped, "entry")));
            }
        }
        Self { entry, skipped }
    }
}

/// Prints a log page by page, since it may not fit in memory.
async fn read(client: &Client, named: &Named, from: u64, count: Option<u64>) -> Result<(), CliError> {
    let mut next = Some(from);
    let mut left = count.unwrap_or(u64::MAX);
    let mut printed = output::Pages::default();
    let mut end = None;
    let mut gaps = 0;
    loop {
        let at = next.unwrap_or(from);
        let mut entries = page(client, named, at).await?;
        if at > from && end.is_none() && !entries.is_empty() {
            // Fix the end offset, or a fast writer could keep this loop running forever.
            end = find(client, named).await?.map(|log| log.next);
        }
        entries.retain(|entry| end.is_none_or(|end| entry.offset < end));
        if entries.is_empty() || left == 0 {
            printed.end()?;
            if !entries.is_empty() {
                output::say(&format!("more entries follow: --from {at}"));
            }
            return Ok(());
        }
        entries.truncate(usize::try_from(left).unwrap_or(usize::MAX));
        left -= entries.len() as u64;
        let entries: Vec<_> =
            entries.into_iter().map(|entry| Entry::after(&mut next, &mut gaps, entry)).collect();
        printed.add(&entries)?;
    }
}

async fn tail(client: &Client, named: &Named, from: u64) -> Result<(), CliError> {
    warn_of_other_group(client, &named.scope).await?;
    let mut entries = client.lines(&format!("/v1/logs/tail?{}&from={from}", named.query())).await?;
    let mut stop_or_stdout_closed = pin!(signals::stop_or_stdout_closed());
    let mut next = Some(from);
    let mut gaps = 0;
    loop {
        let line = tokio::select! {
            line = await_with_notice(client, None, entries.next::<TailLine>()) => line?.ok_or_else(CliError::stopped)?,
            outcome = &mut stop_or_stdout_closed => return outcome,
        };
        let entry = match line {
            TailLine::Entry(entry) => Entry::after(&mut next, &mut gaps, entry),
            TailLine::Rewound { rewound } => {
                next = None;
                output::say(&rewound);
                continue;
            }
            TailLine::Failed { failed } => return Err(CliError::Node(failed)),
        };
        output::next(&entry, || format!("{}  {}", entry.entry.offset, content(&entry.entry)))?;
    }
}

/// JSON output of `log retain`.
#[derive(Serialize)]
struct RetentionChange {
    #[serde(flatten)]
    limits: RetainLog,
    /// Number of entries that were deleted immediately.
    deleted: u64,
}

async fn retain(client: &Client, named: &Named, limits: LogLimits, yes: bool) -> Result<(), CliError> {
    let before = find(client, named).await?;
    if let Some(log) = before.as_ref().filter(|_| !yes && stdin().is_terminal()) {
        let deleted = count_beyond(client, named, log, limits).await?;
        let all = log.next - log.first;
        if deleted >= CONFIRM_ENTRIES {
            confirm(&format!(
                "log {} would keep {}: this deletes about {deleted} of its {all} entries, for all nodes. \
                 Continue? [yes/no]",
                named.name,
                describe_retention(limits)
            ))?;
        }
    }
    let LogLimits { entries, bytes, age_ms } = limits;
    let name = named.name.clone();
    let realm = named.scope.realm.clone();
    let change = RetainLog { name, realm, entries, bytes, age_ms };
    let limits: RetainLog = client.send(Method::POST, "/v1/logs/retain", &change).await?;
    // The change has been applied, so a failure here must not fail the command.
    let after = find(client, named).await.unwrap_or(None);
    let deleted = before.zip(after).map_or(0, |(before, after)| after.first.saturating_sub(before.first));
    output::one(&RetentionChange { limits: limits.clone(), deleted }, || {
        let RetainLog { entries, bytes, age_ms, .. } = limits;
        let limits = LogLimits { entries, bytes, age_ms };
        let is_coarse = [bytes, age_ms].into_iter().flatten().any(|bound| bound > 0);
        format!(
            "keeps {}{}{}",
            describe_retention(limits),
            if deleted > 0 { format!("; deleted {}", count(deleted, "entry")) } else { String::new() },
            if is_coarse { "; older entries are deleted in batches as new ones arrive" } else { "" }
        )
    })
}

/// Estimates how many entries exceed the given limits. A limit of zero means unlimited.
async fn count_beyond(client: &Client, named: &Named, log: &Log, limits: LogLimits) -> Result<u64, CliError> {
    let all = log.next - log.first;
    let over = |bound: Option<u64>, present: u64| match bound {
        None | Some(0) => 0,
        Some(bound) => present.saturating_sub(bound),
    };
    let by_bytes = u128::from(all) * u128::from(over(limits.bytes, log.bytes)) / u128::from(log.bytes.max(1));
    let by_age = match limits.age_ms {
        None | Some(0) => 0,
        Some(age_ms) => count_older(client, named, log, age_ms).await?,
    };
    Ok(over(limits.entries, all).max(u64::try_from(by_bytes).unwrap_or(all)).max(by_age))
}

/// Counts the entries older than `age_ms` by binary search. Entries are in time order, except after clock
/// jumps.
async fn count_older(client: &Client, named: &Named, log: &Log, age_ms: u64) -> Result<u64, CliError> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let since = millis(now).saturating_sub(age_ms);
    let mut first = log.first;
    let mut end = log.next;
    while first < end {
        let middle = first + (end - first) / 2;
        match page(client, named, middle).await?.first() {
            Some(entry) if entry.at_ms < since => first = middle + 1,
            _ => end = middle,
        }
    }
    Ok(first - log.first)
}

/// Describes a log's retention limits.
fn describe_retention(limits: LogLimits) -> String {
    let LogLimits { entries, bytes, age_ms } = limits;
    let is_limit = |bound: &u64| *bound > 0;
    let span = |millis| config::Value::Duration(Duration::from_millis(millis)).to_string();
    let limits = [
        entries.filter(is_limit).map(|entries| match entries {
            1 => "the newest entry".into(),
            _ => format!("the newest {entries} entries"),
        }),
        bytes.filter(is_limit).map(|bytes| format!("the newest {bytes} bytes")),
        age_ms.filter(is_limit).map(|age| format!("entries younger than {}", span(age).trim_matches('"'))),
    ];
    let limits: Vec<_> = limits.into_iter().flatten().collect();
    if limits.is_empty() { "everything".into() } else { limits.join(", ") }
}

impl Row for Log {
    fn cells(&self) -> Vec<Cell> {
        let [first, next, bytes] = [self.first, self.next, self.bytes].map(|count| count.to_string());
        vec![
            ("log", self.log.clone()),
            ("first", first),
            ("next", next),
            ("bytes", bytes),
            ("keeps", describe_retention(self.retention)),
        ]
    }
}

impl Row for Entry {
    fn cells(&self) -> Vec<Cell> {
        vec![("offset", self.entry.offset.to_string()), ("entry", content(&self.entry))]
    }
}
