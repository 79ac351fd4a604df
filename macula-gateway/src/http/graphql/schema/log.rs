//! Reading replicated logs.

use juniper::graphql_object;
use macula::pubsub::Payload;
use macula::pubsub::spelling::Spelling;
use macula_http::Failure;
use macula_http::times::MessageTime;

use super::content::Content;
use crate::http::graphql::context::{Caller, Context};
use crate::http::graphql::scalars::{Long, Scalar};
use crate::http::logs::{self, ReadOptions};

pub(super) struct LogPage {
    entries: Vec<LogEntry>,
    next: u64,
    end: u64,
}

struct LogEntry {
    offset: u64,
    time_ms: u64,
    time: MessageTime,
    topic: Option<String>,
    content: Content,
}

/// Returns `None` if the log does not exist.
pub(super) async fn read(
    caller: &Caller,
    name: &str,
    options: &ReadOptions,
) -> Result<Option<LogPage>, Failure> {
    let _pending = caller.hub.quotas.request(caller.client.user(), 0)?;
    let page = options.read(&logs::open(&caller.hub, &caller.client, name)?).await?;
    let spelling = caller.hub.node.operator().spelling();
    Ok(page.map(|page| LogPage {
        entries: page.entries.iter().map(|entry| LogEntry::new(entry, spelling)).collect(),
        next: page.next.0,
        end: page.end.0,
    }))
}

impl LogEntry {
    fn new(entry: &macula::coordination::LogEntry, spelling: Spelling) -> Self {
        let offset = entry.offset.0;
        let time_ms = entry.stamp.0;
        let Some(message) = entry.message() else {
            return Self {
                offset,
                time_ms,
                time: MessageTime::default(),
                topic: None,
                content: Content::of_bytes(entry.entry.clone()),
            };
        };
        let mut payload = Payload::new(message.payload);
        for (name, value) in message.headers {
            payload = payload.header(&name, value);
        }
        let content = Content::of_message(&payload.bytes, &message.content_type, &payload.headers);
        Self {
            offset,
            time_ms,
            time: message.time.into(),
            topic: Some(spelling.apply(message.topic.as_str()).into_owned()),
            content,
        }
    }
}

/// A page of a log.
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

    /// Time of publication of a captured message in Unix milliseconds.
    fn published_ms(&self) -> Option<Long> {
        self.time.published_ms.map(Long::from)
    }

    /// Whether that time comes from a clock that could not be verified.
    fn time_uncertain(&self) -> bool {
        self.time.time_uncertain
    }

    /// The topic of a captured message, or null for an entry that was appended directly.
    fn topic(&self, context: &Context) -> Option<&str> {
        self.topic.as_deref().map(|topic| context.budget.text(topic))
    }

    fn content(&self) -> &Content {
        &self.content
    }
}
