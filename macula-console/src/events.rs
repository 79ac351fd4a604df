//! Handlers for the node's event log and the process log.

use std::time::Duration;

use macula::diagnostics::Layer;
use macula::membership::EventError;
use schemars::JsonSchema;
use serde::Deserialize;

use crate::answer::{Document, LINES_MAX, Stream, json, send};
use crate::api::{EventLevel, NodeEvent};
use crate::failure::Failure;
use crate::fields::now_ms;
use crate::input::Query;
use crate::request::Request;

/// Interval at which new log lines are sent. It bounds the traffic if sending them is logged too.
const LOG_INTERVAL: Duration = Duration::from_millis(250);

/// Query of `GET /v1/events`.
#[derive(Deserialize, JsonSchema)]
pub(crate) struct EventsQuery {
    /// Whether to keep streaming new events.
    #[serde(default)]
    follow: bool,
    /// Comma-separated layer names. Defaults to all layers.
    #[serde(default)]
    layer: String,
    /// Minimum severity.
    #[serde(default)]
    level: EventLevel,
    /// Maximum number of past events.
    last: Option<usize>,
}

pub(crate) async fn events(
    request: Request,
    Query(EventsQuery { follow, layer, level, last }): Query<EventsQuery>,
) -> Stream<NodeEvent> {
    let names = layer.split(',').map(str::trim).filter(|name| !name.is_empty());
    let layers: Vec<Layer> =
        names.map(str::parse::<Layer>).collect::<Result<_, _>>().map_err(Failure::invalid)?;
    let is_wanted = move |event: &macula::diagnostics::NodeEvent| {
        (layers.is_empty() || layers.contains(&event.layer)) && EventLevel::from(event.severity) >= level
    };
    let mut events = request.node.operator().events();
    let mut past = Vec::new();
    while let Ok(Some(event)) = events.try_recv() {
        past.push(event);
    }
    let mut number = past.last().map_or(0, |event| event.number);
    past.retain(|event| is_wanted(event));
    past.drain(..past.len().saturating_sub(last.unwrap_or(usize::MAX)));
    let spelling = request.node.operator().spelling();
    request.stream(LINES_MAX, |lines| async move {
        for event in past {
            send(&lines, &NodeEvent::with_spelling(&event, spelling)).await?;
        }
        if !follow {
            return Some(());
        }
        loop {
            match events.recv().await {
                Ok(event) => {
                    number = event.number;
                    if is_wanted(&event) {
                        send(&lines, &NodeEvent::with_spelling(&event, spelling)).await?;
                    }
                }
                Err(EventError::Lagged(lost)) => {
                    number += lost;
                    send(&lines, &gap(number, lost)).await?;
                }
                Err(_) => return None,
            }
        }
    })
}

/// Returns the last lines of the process's log.
pub(crate) async fn log(request: Request) -> Document<Vec<String>> {
    json((request.shared.control.last_lines)())
}

/// Query of `GET /v1/log/follow`.
#[derive(Deserialize, JsonSchema)]
pub(crate) struct LogQuery {
    /// Maximum number of past lines.
    #[serde(default)]
    last: usize,
}

pub(crate) async fn follow_log(
    request: Request,
    Query(LogQuery { last }): Query<LogQuery>,
) -> Stream<String> {
    let lines_after = request.shared.control.lines_after.clone();
    let lines_after = lines_after.ok_or_else(|| Failure::not_found("this program does not share its log"))?;
    request.stream(LINES_MAX, move |output| async move {
        let (mut lines, mut count) = lines_after(0);
        lines.drain(..lines.len().saturating_sub(last));
        loop {
            for line in &lines {
                send(&output, line).await?;
            }
            tokio::time::sleep(LOG_INTERVAL).await;
            let previous = count;
            (lines, count) = lines_after(previous);
            if let skipped @ 1.. = count.saturating_sub(previous + lines.len() as u64) {
                lines.insert(0, format!("({skipped} lines were skipped)"));
            }
        }
    })
}

/// Returns the event that replaces events which a slow client missed.
fn gap(number: u64, lost: u64) -> NodeEvent {
    NodeEvent {
        number,
        at_ms: now_ms(),
        layer: Layer::Node.to_string(),
        event: "events_lost".into(),
        level: EventLevel::Warn,
        text: "events were lost because this client reads too slowly".into(),
        fields: [("lost".to_owned(), lost.to_string())].into(),
    }
}
