//! `events` and `logs`: print a node's past and live events, and its log.

use std::pin::pin;
use std::time::{SystemTime, UNIX_EPOCH};

use macula::NodeId;
use macula_console::api::{EventLevel, NodeEvent};

use super::names;
use crate::client::{Client, Lines};
use crate::error::CliError;
use crate::output::{self, Cell, Format, Row};
use crate::{cli, signals};

/// Number of past events or lines that `--follow` prints by default.
const LAST_FOLLOWED: usize = 10;

pub(crate) async fn events(client: &Client, args: &cli::Events) -> Result<(), CliError> {
    names::refresh(client).await;
    let last = args.last.or(args.follow.then_some(LAST_FOLLOWED));
    let last = last.map(|last| format!("&last={last}")).unwrap_or_default();
    let layers = args.layer.join(",");
    let level = word(args.level);
    let path = format!("/v1/events?follow={}&layer={layers}&level={level}{last}", args.follow);
    let mut events = client.lines(&path).await?;
    if !args.follow {
        return output::rows(&all(events).await?);
    }
    let mut stop_or_stdout_closed = pin!(signals::stop_or_stdout_closed());
    output::say("following the node's events; press Ctrl-C to stop");
    loop {
        let event: NodeEvent = tokio::select! {
            event = events.next() => event?.ok_or_else(CliError::stopped)?,
            outcome = &mut stop_or_stdout_closed => return outcome,
        };
        output::next(&event, || line(&event))?;
    }
}

pub(crate) async fn logs(client: &Client, args: &cli::Logs) -> Result<(), CliError> {
    let print = |line: &String| output::next(line, || output::escape_controls(line).into_owned());
    if !args.follow {
        let mut lines: Vec<String> = client.get("/v1/log").await?;
        lines.drain(..lines.len().saturating_sub(args.last.unwrap_or(usize::MAX)));
        return match output::format() {
            Format::Json => output::one(&lines, String::new),
            _ => lines.iter().try_for_each(print),
        };
    }
    let mut lines =
        client.lines(&format!("/v1/log/follow?last={}", args.last.unwrap_or(LAST_FOLLOWED))).await?;
    let mut stop_or_stdout_closed = pin!(signals::stop_or_stdout_closed());
    output::say("following the node's log; press Ctrl-C to stop");
    loop {
        tokio::select! {
            line = lines.next() => print(&line?.ok_or_else(CliError::stopped)?)?,
            outcome = &mut stop_or_stdout_closed => return outcome,
        }
    }
}

/// Fetches the last `count` events, oldest first.
pub(super) async fn past(client: &Client, count: usize) -> Result<Vec<NodeEvent>, CliError> {
    all(client.lines(&format!("/v1/events?last={count}")).await?).await
}

async fn all(mut events: Lines) -> Result<Vec<NodeEvent>, CliError> {
    let mut past = Vec::new();
    while let Some(event) = events.next().await? {
        past.push(event);
    }
    Ok(past)
}

/// Formats an event as one line.
fn line(event: &NodeEvent) -> String {
    let at = when(event.at_ms);
    let level = word(event.level);
    let layer = &event.layer;
    format!("{at}  {level:5}  {layer:12}  {}  {}", event.text, about(event)).trim_end().to_owned()
}

const fn word(level: EventLevel) -> &'static str {
    match level {
        EventLevel::Debug => "debug",
        EventLevel::Info => "info",
        EventLevel::Warn => "warn",
        EventLevel::Error => "error",
    }
}

/// Formats a timestamp as the time of day, preceded by the date unless it is today.
fn when(at_ms: u64) -> String {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64;
    let today = output::date(now);
    let day = output::date(at_ms);
    let time = output::time_of_day(at_ms);
    if day == today { time } else { format!("{day} {time}") }
}

/// Formats an event's fields, with node ids abbreviated.
fn about(event: &NodeEvent) -> String {
    let shown = |(name, value): (&String, &String)| match value.parse::<NodeId>() {
        Ok(_) => format!("{name}={}", names::short(value)),
        Err(_) => format!("{name}={value}"),
    };
    event.fields.iter().map(shown).collect::<Vec<_>>().join(" ")
}

impl Row for NodeEvent {
    fn cells(&self) -> Vec<Cell> {
        vec![
            ("time", when(self.at_ms)),
            ("level", word(self.level).into()),
            ("layer", self.layer.clone()),
            ("event", self.text.clone()),
            ("about", output::one_line(&about(self))),
        ]
    }
}
