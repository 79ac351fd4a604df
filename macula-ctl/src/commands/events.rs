//! `events`: what happened to a node, and what happens.

use std::pin::pin;
use std::time::{SystemTime, UNIX_EPOCH};

use macula::NodeId;
use macula_console::api::{EventLevel, NodeEvent};

use super::names;
use crate::cli;
use crate::client::{Client, Lines};
use crate::error::CliError;
use crate::output::{self, Cell, Row};
use crate::signals;

/// Past events that `--follow` begins with.
const LAST_FOLLOWED: usize = 10;

pub(crate) async fn events(client: &Client, args: &cli::Events) -> Result<(), CliError> {
    names::learn(client).await;
    let last = args.last.or(args.follow.then_some(LAST_FOLLOWED));
    let last = last.map(|last| format!("&last={last}")).unwrap_or_default();
    let layers = args.layer.join(",");
    let level = word(args.level);
    let path = format!("/v1/events?follow={}&layer={layers}&level={level}{last}", args.follow);
    let mut events = client.lines(&path).await?;
    if !args.follow {
        return output::rows(&all(events).await?);
    }
    let mut unwanted = pin!(signals::unwanted());
    output::say("following the node's events; Ctrl-C ends it");
    loop {
        let event: NodeEvent = tokio::select! {
            event = events.next() => event?.ok_or_else(CliError::stopped)?,
            outcome = &mut unwanted => return outcome,
        };
        output::next(&event, || line(&event))?;
    }
}

/// The last events, the newest one at the end.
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

/// An event on a line of its own.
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

/// The time of day, behind the day if that was another one.
fn when(at_ms: u64) -> String {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64;
    let today = output::date(now);
    let day = output::date(at_ms);
    let time = output::time_of_day(at_ms);
    if day == today { time } else { format!("{day} {time}") }
}

/// What it is about. Ids are as short as in tables.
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
