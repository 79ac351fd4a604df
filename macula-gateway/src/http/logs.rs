//! Access to replicated logs and their history.

use std::io;
use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use macula::authorization::Right;
use macula::coordination::{
    APPEND_BYTES_MAX, CoordinationError, FencingToken, HistoryPage, HistoryQuery, LogEntry, LogOffset,
    Refusal,
};
use macula::pubsub::spelling::Spelling;
use macula::{Error, Log};
use macula_gateway_core::client::Client;
use macula_gateway_core::hub::Hub;
use macula_gateway_core::message::is_shown;
use macula_http::answer::Answer;
use macula_http::history::{self, CSV_HEADER, csv_row};
use macula_http::input::{Path, Query};
use macula_http::times::{MessageTime, WrittenTime};
use macula_http::{Failure, JSON, Operation, whole_if_any};
use macula_proto::sort::CollectTree as _;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::content::JsonPayload;
use super::log_usage::LogUsage;
use super::request::Request;

const PAGE_ENTRIES_MAX: u64 = 1_000;

/// The part of a log to read. With `pattern`, `since`, `until` or `csv`, only captured messages are returned.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub(super) struct ReadOptions {
    /// Offset of the first entry. Defaults to the oldest one.
    #[serde(deserialize_with = "whole_if_any")]
    pub(super) from: Option<u64>,
    /// Maximum number of entries on the page, from 1 to 1,000.
    #[serde(deserialize_with = "whole_if_any")]
    pub(super) max: Option<u64>,
    /// A topic or pattern.
    pub(super) pattern: Option<String>,
    /// Earliest time of publication: a date such as `2026-03-01T14:30Z`, an age such as `2h`, or a Unix time.
    pub(super) since: Option<String>,
    /// Time of publication at which the range ends, exclusive.
    pub(super) until: Option<String>,
    /// Whether to return all pages as CSV. Only valid over HTTP, and without `max`.
    pub(super) csv: bool,
}

/// A page of a log.
#[derive(Serialize, JsonSchema)]
pub(super) struct LogPage {
    /// The entries, in the order of the log.
    entries: Vec<JsonEntry>,
    /// The parameter `from` for the next page.
    next: u64,
    /// The end of the log. There are more pages while `next` is lower.
    end: u64,
    /// The oldest retained offset, unless it is 0. If `from` is lower, the entries in between have been deleted.
    #[serde(skip_serializing_if = "Option::is_none")]
    first: Option<u64>,
    /// How `since` or `until` was read, if it has no time zone.
    #[serde(skip_serializing_if = "Option::is_none")]
    note: Option<String>,
}

/// An entry of a log.
#[derive(Serialize, JsonSchema)]
pub(super) struct JsonEntry {
    /// The entry's position in the log.
    offset: u64,
    /// Time of the append in Unix milliseconds.
    appended_ms: u64,
    /// The topic of a captured message.
    #[serde(skip_serializing_if = "Option::is_none")]
    topic: Option<String>,
    #[serde(flatten)]
    content: JsonPayload,
    #[serde(flatten)]
    time: MessageTime,
}

/// A [`LogPage`], or CSV.
pub(super) struct LogResponse(Response);

/// Checks that the client may use the log, and returns it.
pub(super) fn open(hub: &Hub, client: &Client, name: &str) -> Result<Log, Failure> {
    let log = hub.node.log(name)?;
    client.may(Right::Log, name)?;
    Ok(log)
}

/// Appends an entry, and returns its offset.
pub(super) async fn append(
    hub: &Hub,
    client: &Client,
    name: &str,
    token: Option<FencingToken>,
    entry: Bytes,
) -> Result<u64, Failure> {
    let log = open(hub, client, name)?;
    let _pending = hub.quotas.request(client.user(), entry.len())?;
    let entry_bytes = entry.len();
    let admitted = match entry_bytes {
        // The append refuses this without asking the group.
        bytes if bytes > APPEND_BYTES_MAX => None,
        _ => Some(hub.service::<LogUsage>().admit(hub, client.user(), name, entry_bytes).await?),
    };
    let appending = match token {
        Some(token) => log.append_all_fenced(token, vec![entry]),
        None => log.append_all(vec![entry]),
    };
    // The entry may be stored even if the client disconnects, or the append times out.
    if let Some(known) = &admitted {
        known.charge(hub, client.user(), entry_bytes);
    }
    Ok(appending.await?.0)
}

pub(super) async fn read(
    request: Request,
    Path(name): Path<String>,
    Query(options): Query<ReadOptions>,
) -> Result<LogResponse, Failure> {
    let client = request.client()?;
    if options.csv && options.max.is_none() {
        return options.export(&request.hub, client.clone(), name).await.map(LogResponse);
    }
    Ok(LogResponse(Json(options.page(&request.hub, client, &name).await?).into_response()))
}

impl ReadOptions {
    /// Reads one page. Returns `None` if the log does not exist.
    pub(super) async fn read(&self, log: &Log) -> Result<Option<HistoryPage>, Failure> {
        let from = LogOffset(self.from.unwrap_or(0));
        let max = self.max.unwrap_or(PAGE_ENTRIES_MAX);
        if !(1..=PAGE_ENTRIES_MAX).contains(&max) {
            return Err(Failure::invalid(format!("`max` must be between 1 and {PAGE_ENTRIES_MAX}")));
        }
        if self.pattern.is_some() || self.since.is_some() || self.until.is_some() {
            return match log.history(&self.query()?.page_entries(max as usize), from).await {
                Err(Error::Coordination(CoordinationError::Refused(Refusal::LogUnknown))) => Ok(None),
                page => Ok(Some(page?)),
            };
        }
        let read = log.read(from).await?;
        let Some(info) = read.log else { return Ok(None) };
        let mut page = HistoryPage::default();
        page.entries = read.entries;
        page.entries.truncate(max as usize);
        page.next = page.entries.last().map_or(from.max(info.first), |last| LogOffset(last.offset.0 + 1));
        page.end = info.next;
        page.first = info.first;
        Ok(Some(page))
    }

    /// Reads one page on behalf of `client`.
    pub(super) async fn page(&self, hub: &Hub, client: &Client, name: &str) -> Result<LogPage, Failure> {
        if self.csv {
            return Err(Failure::invalid("`csv` cannot be combined with `max`, or used over WebSocket"));
        }
        let _pending = hub.quotas.request(client.user(), 0)?;
        let page = self.read(&open(hub, client, name)?).await?;
        let page = page.ok_or_else(|| Failure::not_found(format!("there is no log `{name}`")))?;
        let spelling = hub.node.operator().spelling();
        let entries = page.entries.iter().map(|entry| JsonEntry::new(entry, spelling)).collect();
        let note = |name, time: &Option<String>| time.as_ref()?.parse::<WrittenTime>().ok()?.note(name);
        let note = note("since", &self.since).or_else(|| note("until", &self.until));
        let first = Some(page.first.0).filter(|first| *first > 0);
        Ok(LogPage { entries, next: page.next.0, end: page.end.0, first, note })
    }

    /// Streams all pages as CSV. An error after the first one, or the deletion of unread entries, aborts the response.
    async fn export(&self, hub: &Hub, client: Arc<Client>, name: String) -> Result<Response, Failure> {
        let log = open(hub, &client, &name)?;
        let _pending = hub.quotas.request(client.user(), 0)?;
        let query = self.query()?;
        let spelling = hub.node.operator().spelling();
        let first = log.history(&query, LogOffset(self.from.unwrap_or(0))).await?;
        let end = first.end;
        let rest = stream::try_unfold(first.next, move |from| {
            let reading =
                (from < end).then(|| client.may(Right::Log, &name).map(|()| log.history(&query, from)));
            async move {
                let Some(reading) = reading else { return Ok(None) };
                let page = reading?.await?;
                if page.first > from || page.end < end {
                    return Err(Failure::not_found("entries were deleted during the export"));
                }
                let next = if page.next < page.end { page.next } else { end };
                Ok::<_, Failure>(Some((csv_rows(&page, spelling), next)))
            }
        });
        let parts = stream::iter([Ok(CSV_HEADER.to_owned() + &csv_rows(&first, spelling))]).chain(rest);
        let body = Body::from_stream(parts.map_err(|failure| io::Error::other(failure.into_info().message)));
        Ok(([(CONTENT_TYPE, "text/csv; charset=utf-8")], body).into_response())
    }

    fn query(&self) -> Result<HistoryQuery, Failure> {
        history::query(self.pattern.as_deref(), self.since.as_deref(), self.until.as_deref())
    }
}

fn csv_rows(page: &HistoryPage, spelling: Spelling) -> String {
    let row = |entry: &LogEntry| {
        let message = entry.message()?;
        Some(csv_row(
            entry.offset.0,
            message.time.into(),
            &spelling.apply(message.topic.as_str()),
            &message.payload,
        ))
    };
    page.entries.iter().filter_map(row).collect()
}

impl JsonEntry {
    pub(super) fn new(entry: &LogEntry, spelling: Spelling) -> Self {
        let offset = entry.offset.0;
        let appended_ms = entry.stamp.0;
        let Some(message) = entry.message() else {
            return Self {
                offset,
                appended_ms,
                topic: None,
                content: JsonPayload::untyped(&entry.entry),
                time: MessageTime::default(),
            };
        };
        let shown = message.headers.into_iter().filter(|(name, _)| is_shown(name));
        let headers =
            shown.map(|(name, value)| (name, String::from_utf8_lossy(&value).into_owned())).collect_tree();
        Self {
            offset,
            appended_ms,
            topic: Some(spelling.apply(message.topic.as_str()).into_owned()),
            content: JsonPayload::new(&message.payload, &message.content_type, headers),
            time: message.time.into(),
        }
    }
}

impl Answer for LogResponse {
    fn respond(self) -> Response {
        self.0
    }

    fn describe(operation: &mut Operation<'_>) {
        operation.answers::<LogPage>(StatusCode::OK, JSON);
    }
}
