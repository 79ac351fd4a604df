//! Reading and appending to replicated logs.

use bytes::Bytes;
use juniper::graphql_object;
use macula::authorization::Right;
use macula::coordination::LogOffset;
use macula::pubsub::Payload;
use macula::pubsub::spelling::Spelling;
use macula_http::Failure;

use super::content::Content;
use crate::http::graphql::context::{Caller, Context};
use crate::http::graphql::scalars::{Long, Scalar};

pub(super) struct LogPage {
    entries: Vec<LogEntry>,
    next: u64,
    end: u64,
}

struct LogEntry {
    offset: u64,
    time_ms: u64,
    topic: Option<String>,
    content: Content,
}

/// Reads up to `first` entries from the offset `from`. Returns `None` if the log does not exist.
pub(super) async fn read(
    caller: &Caller,
    name: &str,
    from: u64,
    first: usize,
) -> Result<Option<LogPage>, Failure> {
    let page = open(caller, name)?.read(LogOffset(from)).await?;
    let Some(log) = page.log else { return Ok(None) };
    let spelling = caller.hub.node.operator().spelling();
    let entries: Vec<LogEntry> =
        page.entries.iter().take(first).map(|entry| LogEntry::new(entry, spelling)).collect();
    let next = entries.last().map_or(from.max(log.first.0), |entry| entry.offset + 1);
    Ok(Some(LogPage { entries, next, end: log.next.0 }))
}

/// Appends an entry, and returns its offset.
pub(super) async fn append(caller: &Caller, name: &str, entry: Bytes) -> Result<u64, Failure> {
    Ok(open(caller, name)?.append_all(vec![entry]).await?.0)
}

fn open(caller: &Caller, name: &str) -> Result<macula::Log, Failure> {
    let log = caller.hub.node.log(name)?;
    caller.client.may(Right::Log, name)?;
    Ok(log)
}

impl LogEntry {
    fn new(entry: &macula::coordination::LogEntry, spelling: Spelling) -> Self {
        let offset = entry.offset.0;
        let time_ms = entry.stamp.0;
        let Some(message) = entry.message() else {
            return Self { offset, time_ms, topic: None, content: Content::of_bytes(entry.entry.clone()) };
        };
        let mut payload = Payload::new(message.payload);
        for (name, value) in message.headers {
            payload = payload.header(&name, value);
        }
        let content = Content::of_message(&payload.bytes, &message.content_type, &payload.headers);
        Self { offset, time_ms, topic: Some(spelling.apply(message.topic.as_str()).into_owned()), content }
    }
}

/// Consecutive entries of a log.
#[graphql_object(context = Context, scalar = Scalar)]
impl LogPage {
    fn entries(&self, context: &Context) -> &[LogEntry] {
        context.budget.list("entries", &self.entries)
    }

    /// The `from` argument for the next page.
    fn next(&self) -> Long {
        self.next.into()
    }

    /// The offset that the next appended entry will have. There are more pages while `next` is lower.
    fn end(&self) -> Long {
        self.end.into()
    }
}

/// An entry of a log.
#[graphql_object(context = Context, scalar = Scalar)]
impl LogEntry {
    fn offset(&self) -> Long {
        self.offset.into()
    }

    /// Time of the append in Unix milliseconds.
    fn time_ms(&self) -> Long {
        self.time_ms.into()
    }

    /// The topic of a captured message, or null for an entry that was appended directly.
    fn topic(&self, context: &Context) -> Option<&str> {
        self.topic.as_deref().map(|topic| context.budget.text(topic))
    }

    fn content(&self) -> &Content {
        &self.content
    }
}
