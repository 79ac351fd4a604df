//! Subscriptions by server-sent events, which `curl` and browsers read: `GET /v1/topics/{pattern}` with `Accept: text/event-stream`.
//!
//! Browsers connect again by themselves, and say which event was the last one: they get what came since, or a `gap` event if
//! the gateway no longer has it.

use std::collections::{BTreeSet, VecDeque};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use data_encoding::BASE64URL_NOPAD;
use macula::config::GatewaySection;
use macula_http::answer::{Events, LineSender, stream};
use macula_http::input::Input;
use macula_http::{ErrorCode, Failure, Operation, Received};
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::json;
use sha2::{Digest as _, Sha256};
use tokio::time::timeout;

use super::message::as_event;
use super::request::{Request, pattern};
use super::session::{self, Place, STAYS, Session};
use super::topics::Value;
use crate::client::Client;
use crate::session::{Attached, Promise, Quality, RetainedWanted, Wanted};

/// After this time without a message, there is a comment, so that both sides notice when they have lost contact.
const QUIET_MAX: Duration = Duration::from_secs(20);

/// Events that wait for the client; the session keeps the others.
const WAITING_MAX: usize = 64;

/// Events that may be on their way when a connection breaks, and their bytes: systems keep that much of what a dead line does not take.
const UNSURE_MAX: usize = 5_000;
const UNSURE_BYTES_MAX: usize = 2 * 1024 * 1024;

/// Patterns of one stream.
const PATTERNS_MAX: usize = 64;

/// What may be said of a subscription.
#[derive(Debug, Default, PartialEq, Eq, JsonSchema)]
#[schemars(rename = "SubscribeByEvents")]
pub(super) struct Subscribe {
    /// For events: further patterns, each with a parameter of its own.
    also: BTreeSet<String>,
    /// For events: whether they begin with the retained values that there are.
    retained: bool,
}

impl Input for Subscribe {
    async fn read(request: &mut Received) -> Result<Self, Failure> {
        let mut asked = Self::default();
        for (what, value) in request.query::<Vec<(String, String)>>()? {
            match &*what {
                "also" => _ = asked.also.insert(value),
                "retained" if ["true", "false"].contains(&&*value) => asked.retained = value == "true",
                "retained" => return Err(Failure::invalid("`retained` is `true` or `false`")),
                _ => {}
            }
        }
        if asked.also.len() >= PATTERNS_MAX {
            return Err(Failure::invalid(format!("a stream has at most {PATTERNS_MAX} patterns")));
        }
        Ok(asked)
    }

    fn describe(operation: &mut Operation<'_>) {
        operation.takes_query::<Self>();
    }
}

/// The data of an event.
#[allow(dead_code, reason = "it describes what is put together from parts that clients share")]
#[derive(Serialize, JsonSchema)]
pub(super) struct Event {
    #[serde(flatten)]
    message: Value,
    /// Whether this is a retained value. Absent if not.
    #[serde(skip_serializing_if = "Option::is_none")]
    retained: Option<bool>,
}

pub(super) async fn subscribe(
    request: Request,
    first: &str,
    asked: Subscribe,
) -> Result<Events<Event>, Failure> {
    let client = request.client()?.clone();
    let patterns: BTreeSet<&str> = asked.also.iter().map(String::as_str).chain([first]).collect();
    let fingerprint = fingerprint(&patterns);
    let last_event_id = request.head.headers.get("last-event-id").filter(|id| !id.is_empty());
    let last = last_event_id.and_then(|id| Position::parse(id.to_str().ok()?));
    let last = last.filter(|last| last.fingerprint == fingerprint);
    let place = last.as_ref().map(|last| Place { token: last.token.clone(), after: last.number });
    let Session { token, attached, is_resumed } =
        session::resume(&request.hub, &client, place, Promise::Queued, u16::MAX).await?;
    if !is_resumed {
        // If a subscription is refused, the client never learns the token.
        attached.expire_after(Duration::ZERO);
    }
    let is_session_lost = last_event_id.is_some() && !is_resumed;
    let position =
        last.filter(|_| is_resumed).unwrap_or(Position { token, fingerprint, number: 0, dropped: 0 });

    let retained = if asked.retained { RetainedWanted::IfNew } else { RetainedWanted::No };
    for text in std::iter::once(first).chain(asked.also.iter().map(String::as_str)) {
        let wanted = Wanted {
            pattern: pattern(text)?,
            group: None,
            quality: Quality::AtLeastOnce,
            raises_quality: true,
            no_local: false,
            retained,
            keeps_retain_flag: false,
            identifier: None,
        };
        attached.subscribe(wanted).await?;
    }
    attached.expire_after(STAYS);
    let unsure = Unsure::new(&request.hub.node.config().gateway);
    Ok(Events(stream(request.hub.stop.clone(), WAITING_MAX, |events| async move {
        let writer = Writer { client: client.clone(), attached: attached.clone(), position, unsure };
        let following = writer.run(is_session_lost, events.clone());
        until_refused(&client, &attached, &events, following).await
    })))
}

/// Runs a stream until the client is disconnected or loses a right. In the second case, the last event gives the reason.
async fn until_refused(
    client: &Client,
    attached: &Attached,
    events: &LineSender<Event>,
    following: impl Future<Output = Option<()>>,
) -> Option<()> {
    let failure = tokio::select! {
        biased;
        () = client.ended().cancelled() => Failure::new(ErrorCode::Forbidden, client.revocation()?),
        withdrawn = attached.withdrawn() => withdrawn.error.into(),
        end = following => return end,
    };
    let data = json!({ "error": failure.into_info() });
    // A client that is too far behind to take this learns the reason when it reconnects.
    events.try_send(format!("event: error\ndata: {data}\n\n").into()).ok()
}

/// Identifies a set of patterns. A session resumes only for the patterns that it has collected messages for.
fn fingerprint(patterns: &BTreeSet<&str>) -> String {
    let hash =
        patterns.iter().fold(Sha256::new(), |hash, pattern| hash.chain_update(pattern).chain_update([0]));
    BASE64URL_NOPAD.encode(&hash.finalize()[..6])
}

/// A client's position in its stream, which is the id of each event: `TOKEN~FINGERPRINT.NUMBER[.DROPPED]`.
struct Position {
    token: String,
    fingerprint: String,
    /// The number of the last message that the client has, or knows that it missed.
    number: u64,
    /// Number of messages dropped from the full queue that the client knows of. As part of the id, it has the report
    /// repeated if that was lost with the connection.
    dropped: u64,
}

impl Position {
    fn parse(id: &str) -> Option<Self> {
        let mut parts = id.split('.');
        let (token, fingerprint) = parts.next()?.split_once('~')?;
        let number = parts.next()?.parse().ok()?;
        let dropped = parts.next().unwrap_or("0").parse().ok()?;
        Some(Self { token: token.to_owned(), fingerprint: fingerprint.to_owned(), number, dropped })
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}~{}.{}", self.token, self.fingerprint, self.number)?;
        if self.dropped > 0 {
            write!(f, ".{}", self.dropped)?;
        }
        Ok(())
    }
}

/// Returns the fields of an event that reports missed messages. `lost` is `None` if their number is unknown.
fn gap(lost: Option<u64>, reason: &str) -> String {
    format!("event: gap\ndata: {}\n", json!({ "lost": lost, "reason": reason }))
}

/// Turns a session's messages into events.
struct Writer {
    client: Arc<Client>,
    attached: Arc<Attached>,
    position: Position,
    unsure: Unsure,
}

impl Writer {
    /// Writes events until the client goes away, or another connection has its session.
    async fn run(mut self, is_session_lost: bool, events: LineSender<Event>) -> Option<()> {
        events.send(self.opening(is_session_lost).into()).await.ok()?;
        let mut deliveries = Vec::new();
        loop {
            if let Some(report) = self.dropped_messages() {
                events.send(report.into()).await.ok()?;
            }
            match timeout(QUIET_MAX, self.attached.next(&mut deliveries, WAITING_MAX)).await {
                Err(_) => events.send(": still there\n\n".into()).await.ok()?,
                Ok(0) => return None,
                Ok(_) => {}
            }
            for delivery in deliveries.drain(..) {
                self.client.count_out(delivery.message.payload.bytes.len());
                self.position.number = delivery.number;
                let text = format!("id: {}\ndata: {}\n\n", self.position, as_event(&delivery));
                let bytes = text.len();
                events.send(text.into()).await.ok()?;
                self.unsure.add(delivery.number, bytes, &self.attached);
            }
        }
    }

    /// Returns the first event. Its id lets the client resume before any message has arrived. It also reports what cannot
    /// be replayed, so that no client gets the new id without the report.
    fn opening(&mut self, is_session_lost: bool) -> String {
        let released = self.attached.last_taken();
        let report = if is_session_lost {
            gap(None, "the stream cannot be resumed: it expired, the node restarted, or the patterns changed")
        } else if released > self.position.number {
            gap(Some(released - self.position.number), "these messages are too old to be sent again")
        } else {
            String::new()
        };
        self.position.number = released;
        format!("id: {}\n: subscribed\n{report}\n", self.position)
    }

    /// Returns an event if the session has dropped messages that the client does not know of.
    fn dropped_messages(&mut self) -> Option<String> {
        let dropped = self.attached.dropped();
        let lost = dropped.checked_sub(self.position.dropped).filter(|lost| *lost > 0)?;
        self.position.dropped = dropped;
        Some(format!("id: {}\n{}\n", self.position, gap(Some(lost), "the client's queue was full")))
    }
}

/// The latest events. Nobody says whether they arrived, so the session has them until further ones are sent: if the connection breaks, its
/// client gets what it lacks.
struct Unsure {
    events: VecDeque<(u64, usize)>,
    bytes: usize,
    events_max: usize,
    bytes_max: usize,
}

impl Unsure {
    /// They take up to half of the room that the session has for messages.
    fn new(config: &GatewaySection) -> Self {
        let events_max = UNSURE_MAX.min(config.queue_messages_max / 2);
        let bytes_max = UNSURE_BYTES_MAX.min(config.queue_bytes_max / 2);
        Self { events: VecDeque::new(), bytes: 0, events_max, bytes_max }
    }

    fn add(&mut self, number: u64, bytes: usize, session: &Attached) {
        self.events.push_back((number, bytes));
        self.bytes += bytes;
        while self.events.len() > self.events_max || self.bytes > self.bytes_max {
            let Some((number, bytes)) = self.events.pop_front() else { return };
            self.bytes -= bytes;
            session.taken(number);
        }
    }
}
